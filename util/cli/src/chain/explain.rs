//! `dstack chain explain`: the question that a node would ask about a guest.

use std::sync::Arc;

use dstack_authority::chain::ChainView;
use dstack_authority::{Api, Authority, AuthorityError, BootInfo, Operation, Query, Settings};
use dstack_chain::Panel;
use dstack_onchain::abi::{App, Ownable};
use dstack_onchain::{Address, address};
use dstack_protocol::chain::{Block, ChainSettings};
use dstack_protocol::genesis::CaAlgorithm;
use dstack_protocol::rpc::PATH_STATUS;
use dstack_protocol::{Platform, TcbStatus, UnixMillis};
use serde_json::Value;

use super::propose::trial;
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
    let Reading { chain, panel, view, .. } =
        Reading::new(chain_of(&arguments.providers.provider)?, Some(settings.chain_id), settings.grant)?;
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
    let query = Query::new(info, Operation::AppGetKey, None, root_hashes(&nodes)?).at(Some(ChainView { settings, view }));
    let (what, hint) = match Authority::new(authority)?.with_chain(Arc::new(chain)).ask(&query, UnixMillis(0)) {
        Ok(_) => return Ok(format!("block={}\nallowed=yes\n", view.head.number)),
        Err(AuthorityError::Denied { reason }) => {
            let (first, further) = (remedy(&reason, arguments, kms), further_reasons(&panel, &view.head, arguments, kms));
            let further = further.filter(|other| *other != reason).map(|other| format!("\nand: {}", remedy(other, arguments, kms)));
            (reason.clone(), first + &String::from_iter(further))
        }
        Err(error @ AuthorityError::Root { registered }) => {
            let remedy = root_remedy(nodes.folder.genesis.ca_algorithm, registered.is_some(), kms);
            (format!("the contract does not have this cluster's roots: {error}"), remedy)
        }
        Err(error) => return Err(error.into()),
    };
    Err(Failure::wrong(what, hint).with_stdout(format!("block={}\nallowed=no\n", view.head.number)))
}

fn root_remedy(ca_algorithm: CaAlgorithm, has_other_roots: bool, kms: Address) -> String {
    if ca_algorithm != CaAlgorithm::P256 {
        return "it takes only a P-256 root CA, and this cluster has none; set api = \"boot-auth\" in section [authority] of the nodes, and \
                repeat this with --boot-auth"
            .to_owned();
    }
    if has_other_roots {
        return "an active root epoch cannot be replaced; name the contract of this cluster, or a new one, with `dstack chain set`"
            .to_owned();
    }
    format!(
        "publish the genesis folder and the pin at a URL, and give the keys of `dstack cluster root-epoch` to: \
         dstack chain propose register-root-epoch CA_PUBKEY K256_PUBKEY URL --contract {kms} --out register-root-epoch.json"
    )
}

fn root_hashes(nodes: &Nodes) -> Result<Vec<[u8; 32]>, Failure> {
    let read = |body: &[u8]| {
        let status: Value = serde_json::from_slice(body).ok()?;
        let hashes = status.pointer("/authority/root_epoch_hashes").and_then(Value::as_array).into_iter().flatten();
        hashes.map(|text| hash(text.as_str()?).ok()).collect()
    };
    block_on(async { nodes.agreed(PATH_STATUS, COMMAND_TIMEOUT, read).await.map_err(|error| error.failure()) })
}

/// The reasons that the contracts would give after their first one, which spares the owner a delay for each. A list lacks a value if adding
/// it would change the contract. Nothing is said about a contract that refuses such a trial.
fn further_reasons(panel: &Panel, head: &Block, arguments: &Arguments, kms: Address) -> impl Iterator<Item = &'static str> {
    let app = arguments.app_id;
    let lacks = |contract, command, value: [u8; 32]| {
        let owner = panel.read(head, contract, &Ownable::ownerCall).ok().flatten();
        owner.is_some_and(|owner| {
            trial(panel, head, (owner, contract), (command, &[hex::encode(value)]), None).is_ok_and(|trial| !trial.changes_nothing)
        })
    };
    let lists_devices = matches!(panel.read(head, app, &App::allowAnyDeviceCall), Ok(Some(false)));
    let reasons = [
        lacks(kms, "add-os-image", arguments.os_image).then_some(OS_IMAGE),
        lacks(app, "add-compose-hash", arguments.compose_hash).then_some(COMPOSE_HASH),
        (lists_devices && arguments.device_id.is_none_or(|device_id| lacks(app, "add-device", device_id))).then_some(DEVICE),
    ];
    reasons.into_iter().flatten()
}

/// The call that answers a reason of dstack's contracts.
fn remedy(reason: &str, arguments: &Arguments, kms: Address) -> String {
    let app = hex::encode(arguments.app_id);
    let call = |command, value: &str, target: &str| format!("dstack chain propose {command} {value} {target} --out {command}.json");
    let of_app = |command, value: &str| call(command, value, &format!("--app-id {app}"));
    match (reason, arguments.device_id) {
        (OS_IMAGE, _) => call("add-os-image", &hex::encode(arguments.os_image), &format!("--contract {kms}")),
        (COMPOSE_HASH, _) => of_app("add-compose-hash", &hex::encode(arguments.compose_hash)),
        (DEVICE, Some(device_id)) => of_app("add-device", &hex::encode(device_id)),
        (DEVICE, None) => "give --device-id, because this app allows only the devices that it lists".to_owned(),
        ("TEE variant not allowed", _) => {
            of_app("set-allowed-tee-variants", &format!("'[{}]'", arguments.platform.tee_variant().unwrap_or_default()))
        }
        ("TCB status is not up to date", _) => format!("update the host, or: {}", of_app("set-require-tcb-up-to-date", "false")),
        ("App not registered", _) => format!("dstack chain register-app --contract {kms} --app-id {app} --send-with KEY_FILE"),
        _ if reason.starts_with("allowed now") => "wait until its block is settled".to_owned(),
        _ => "ask the owner of the app's contract".to_owned(),
    }
}

const OS_IMAGE: &str = "OS image is not allowed";
const COMPOSE_HASH: &str = "Compose hash not allowed";
const DEVICE: &str = "Device not allowed";
