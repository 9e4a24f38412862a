//! `dstack chain explain`: the question that a node would ask about a guest.

use dstack_authority::chain::ChainView;
use dstack_authority::{Api, Authority, AuthorityError, BootInfo, Operation, Query, Settings};
use dstack_onchain::{Address, address};
use dstack_protocol::chain::ChainSettings;
use dstack_protocol::rpc::PATH_STATUS;
use dstack_protocol::{Platform, TcbStatus, UnixMillis};
use serde_json::Value;

use super::reading::{Providers, Reading, TIMEOUT, chain_of, majority, settings_of};
use crate::args;
use crate::failure::{CommandResult, Failure};
use crate::nodes::{COMMAND_TIMEOUT, NodeArguments, Nodes, block_on};

#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// The app's id, which is the address of its contract.
    #[arg(long, value_parser = address)]
    app_id: Address,
    /// The guest's compose hash.
    #[arg(long, value_parser = hash)]
    compose_hash: [u8; 32],
    /// The hash of its OS image, as the contract lists it.
    #[arg(long, value_parser = hash)]
    os_image: [u8; 32],
    /// Its device id [default: zeros]
    #[arg(long, value_parser = hash)]
    device_id: Option<[u8; 32]>,
    /// Its platform.
    #[arg(long, default_value = "tdx", value_parser = args::platform)]
    platform: Platform,
    /// Its TCB status. An enclave has none.
    #[arg(long, default_value = "UpToDate", value_parser = args::tcb_status)]
    tcb_status: TcbStatus,
    /// Ask as nodes with `api = "boot-auth"` do.
    #[arg(long)]
    boot_auth: bool,
    #[command(flatten)]
    nodes: NodeArguments,
    #[command(flatten)]
    providers: Providers,
}

fn hash(text: &str) -> Result<[u8; 32], String> {
    args::hash(text.trim_start_matches("0x"))
}

pub(super) fn run(arguments: &Arguments) -> CommandResult {
    let nodes = Nodes::new(&arguments.nodes)?;
    let settings = settings_of(&nodes)?;
    let Reading { chain, view, .. } = Reading::new(chain_of(&arguments.providers.provider)?, Some(settings.chain_id), settings.grant)?;
    let hosts = Vec::from_iter(chain.providers().iter().map(|provider| provider.host().to_owned()));
    let (kms, settings) = (Address::from(settings.kms_contract), ChainSettings { quorum: majority(hosts.len()), hosts, ..settings });
    let tee_variant = arguments.platform.tee_variant().ok_or_else(|| Failure::usage("dstack's contracts do not know this platform", ""))?;
    let info = BootInfo {
        tee_variant,
        mr_aggregated: hex::encode([0; 32]),
        os_image_hash: hex::encode(arguments.os_image),
        mr_system: hex::encode([0; 32]),
        app_id: hex::encode(arguments.app_id),
        compose_hash: hex::encode(arguments.compose_hash),
        instance_id: String::new(),
        device_id: hex::encode(arguments.device_id.unwrap_or_default()),
        key_provider_info: String::new(),
        tcb_status: if tee_variant.ends_with("enclave") { "" } else { arguments.tcb_status.name() },
        advisory_ids: Vec::new(),
        snp_tcb: None,
    };
    let api = if arguments.boot_auth { Api::BootAuth } else { Api::Auto };
    let authority = Settings { url: None, api, timeout: TIMEOUT, lease: TIMEOUT, token: None, roots: Vec::new(), plain_http: false };
    let query = Query::new(info.clone(), Operation::AppGetKey, None, root_hashes(&nodes)?).at(Some(ChainView { settings, view }));
    let (what, hint) = match Authority::new(authority)?.with_chain(chain).ask(&query, UnixMillis(0)) {
        Ok(_) => return Ok(format!("block={}\nallowed=yes\n", view.head.number)),
        Err(AuthorityError::Denied { reason }) => (reason.clone(), remedy(&reason, &info, kms)),
        Err(error @ AuthorityError::Root { .. }) => (
            format!("the contract does not have this cluster's roots: {error}"),
            format!(
                "give what `dstack cluster root-epoch` prints to: dstack chain propose register-root-epoch CA K256 '' --contract {kms}"
            ),
        ),
        Err(error) => return Err(error.into()),
    };
    Err(Failure::wrong(what, hint).with_stdout(format!("block={}\nallowed=no\n", view.head.number)))
}

fn root_hashes(nodes: &Nodes) -> Result<Vec<[u8; 32]>, Failure> {
    let read = |body: &[u8]| {
        let status: Value = serde_json::from_slice(body).ok()?;
        let hashes = status.pointer("/authority/root_epoch_hashes").and_then(Value::as_array).into_iter().flatten();
        hashes.map(|text| hash(text.as_str()?).ok()).collect()
    };
    block_on(async { nodes.agreed(PATH_STATUS, COMMAND_TIMEOUT, read).await.map_err(|error| error.failure()) })
}

/// The call that answers a reason of dstack's contracts.
fn remedy(reason: &str, info: &BootInfo, kms: Address) -> String {
    let of_app = |call: &str| format!("dstack chain propose {call} --app-id {} --out call.json", info.app_id);
    match reason {
        "Compose hash not allowed" => of_app(&format!("add-compose-hash {}", info.compose_hash)),
        "Device not allowed" => of_app(&format!("add-device {}", info.device_id)),
        "TEE variant not allowed" => of_app(&format!("set-allowed-tee-variants '[{}]'", info.tee_variant)),
        "TCB status is not up to date" => format!("update the host, or: {}", of_app("set-require-tcb-up-to-date false")),
        "OS image is not allowed" => format!("dstack chain propose add-os-image {} --contract {kms} --out call.json", info.os_image_hash),
        "App not registered" => format!("anybody can call registerApp(0x{}) of {kms}", info.app_id),
        _ if reason.starts_with("allowed now") => "wait until its block is settled".to_owned(),
        _ => "ask the owner of the app's contract".to_owned(),
    }
}
