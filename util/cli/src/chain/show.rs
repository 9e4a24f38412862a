//! `dstack chain show` and `owners`: the owners of contracts, their delays, and the calls that wait.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use dstack_chain::{Member, Owner};
use dstack_onchain::abi::{Manager, Ownable};
use dstack_onchain::functions::{Role, selector};
use dstack_onchain::{Address, address, keccak256};
use dstack_protocol::UnixMillis;
use dstack_protocol::printable::line;
use dstack_protocol::rpc::PATH_STATUS;
use futures::StreamExt as _;
use serde_json::Value;

use super::reading::{Providers, Reading, chain_of, settings_of};
use crate::failure::CommandResult;
use crate::nodes::{NodeArguments, Nodes, Reply, block_on};
use crate::policy::description::{chain_fields, utc};
use crate::table::table;

/// The shortest delay that gives no warning, seconds.
pub(super) const DELAY_S_MIN: u32 = 86_400;
/// The role that every account has.
const PUBLIC: u64 = u64::MAX;

#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Apps whose contracts are shown too.
    #[arg(long, value_parser = address, value_delimiter = ',')]
    app_id: Vec<Address>,
    #[command(flatten)]
    nodes: NodeArguments,
    #[command(flatten)]
    providers: Providers,
}

#[derive(clap::Args)]
pub(crate) struct OwnersArguments {
    /// Addresses of DstackKms or DstackApp contracts, or of their managers.
    #[arg(value_parser = address, required = true)]
    contract: Vec<Address>,
    #[command(flatten)]
    providers: Providers,
}

pub(super) fn run(arguments: &Arguments) -> CommandResult {
    let nodes = Nodes::new(&arguments.nodes)?;
    let settings = settings_of(&nodes)?;
    let mut rows = block_on(async { Ok(nodes.get_each(PATH_STATUS).map(row).collect::<Vec<_>>().await) })?;
    rows.sort();
    let fields = String::from_iter(chain_fields(&settings).iter().map(|field| format!("{field}\n")));
    let out = format!("chain\n{fields}\n{}", table(["NODE", "VIEW", "OF", "PROVIDERS"], rows));
    let contracts = [&[settings.kms_contract.into()], &arguments.app_id[..]].concat();
    let reading = chain_of(&arguments.providers.provider).and_then(|chain| Reading::new(chain, Some(settings.chain_id), settings.grant));
    reading
        .and_then(|reading| describe(&reading, &contracts))
        .map(|owners| format!("{out}{owners}"))
        .map_err(|failure| failure.with_stdout(out))
}

pub(super) fn owners(arguments: &OwnersArguments) -> CommandResult {
    describe(&Reading::of(&arguments.providers)?, &arguments.contract).map(|out| out.trim_start().to_owned())
}

/// What one node says of itself.
fn row(reply: Reply<'_>) -> [String; 4] {
    let status: Value = reply.outcome.ok().and_then(|answer| serde_json::from_slice(&answer.body).ok()).unwrap_or_default();
    let (number, text) =
        (|path| status.pointer(path).and_then(Value::as_u64), |value: Option<&Value>| value.and_then(Value::as_str).map(line));
    let providers = status.pointer("/authority/providers").and_then(Value::as_array).into_iter().flatten().map(|provider| {
        let deviations = provider.get("deviations").and_then(Value::as_u64).filter(|count| *count > 0);
        let deviations = deviations.map(|count| format!(" (outvoted {count} times)")).unwrap_or_default();
        format!(
            "{} {}{deviations}",
            text(provider.get("host")).unwrap_or_default(),
            text(provider.get("problem")).unwrap_or_else(|| "ok".to_owned())
        )
    });
    let mut state = Vec::from_iter(text(status.pointer("/authority/failure")).into_iter().chain(providers)).join("; ");
    if state.is_empty() {
        (if status.is_null() { "the node does not answer" } else { "none in section [authority]" }).clone_into(&mut state);
    }
    let view = number("/chain/head/number").map_or_else(|| "-".to_owned(), |number| format!("block {number}"));
    [reply.address.to_owned(), view, number("/chain/head/time").map_or_else(|| "-".to_owned(), time), state]
}

fn time(unix_s: u64) -> String {
    utc(UnixMillis(unix_s.saturating_mul(1000)))
}

fn words(account: Owner) -> String {
    match account {
        Owner::Key(address) => format!("the key {address}"),
        Owner::Safe { address, threshold, owners } => format!("the Safe {address}, {threshold} of {owners}"),
        Owner::Manager(address) => format!("the AccessManager {address}"),
        Owner::Contract(address) => format!("the unknown contract {address}"),
    }
}

/// Whoever chose a contract's code can have kept a way round its owner.
pub(super) fn code_of(reading: &Reading, contract: Address) -> CommandResult {
    let implementation = reading.panel.implementation(&reading.view.head, contract)?;
    Ok(format!("at {implementation}, Keccak-256 {}", keccak256(reading.panel.code(&reading.view.head, implementation)?)))
}

/// Why an account is unfit to allow code.
pub(super) fn weakness(account: Owner) -> Option<&'static str> {
    match account {
        Owner::Key(_) | Owner::Safe { threshold: 0 | 1, .. } => Some("obeys one key"),
        Owner::Safe { threshold, owners, .. } => {
            (threshold.saturating_mul(3) < 2 * owners as u64).then_some("obeys fewer than two thirds of its owners")
        }
        Owner::Manager(_) | Owner::Contract(_) => Some("has rules that this tool does not know"),
    }
}

fn describe(reading: &Reading, contracts: &[Address]) -> CommandResult {
    let (panel, head, mut out, mut managers) = (&reading.panel, &reading.view.head, "\n".to_owned(), Vec::<(_, Vec<_>)>::new());
    for &contract in contracts {
        let owner = match panel.identify(head, contract)? {
            manager @ Owner::Manager(_) => Some(manager),
            _ => panel.owner_of(head, contract)?,
        };
        let _ = writeln!(out, "{contract} belongs to {}", owner.map_or_else(|| "nobody".to_owned(), words));
        let _ = writeln!(out, "  code      {}", code_of(reading, contract)?);
        match owner {
            None => out += "warning: nobody can revoke what it allows\n",
            Some(Owner::Manager(manager)) => match managers.iter_mut().find(|(known, _)| *known == manager) {
                Some((_, owned)) => owned.push(contract),
                None => managers.push((manager, vec![contract])),
            },
            Some(Owner::Key(_)) => out += "warning: one key can allow any code at once; see `dstack chain govern`\n",
            Some(Owner::Safe { .. }) => out += "warning: its owners can allow any code at once; see `dstack chain govern`\n",
            Some(Owner::Contract(_)) => out += "warning: this tool cannot tell who can allow code, or how soon\n",
        }
        if let Some(next) = panel.read(head, contract, &Ownable::pendingOwnerCall)?.filter(|next| !next.is_zero()) {
            let _ = writeln!(out, "warning: {} can take it over at any time", words(panel.identify(head, next)?));
        }
    }
    managers.iter().try_fold(out, |out, (manager, owned)| Ok(out + &describe_manager(reading, *manager, owned)?))
}

fn describe_manager(reading: &Reading, manager: Address, owned: &[Address]) -> CommandResult {
    let (panel, head, history) = (&reading.panel, &reading.view.head, reading.history(manager)?);
    let (members, mut out) = (history.members(panel, head)?, format!("\nAccessManager {manager}\n"));
    let role =
        |member: &Member| member.known_role().map_or_else(|| format!("role {}", member.role), |role| format!("{role:?}").to_lowercase());
    for member in &members {
        let _ = writeln!(out, "  {:<9} {}, delay {} s", role(member), words(member.account), member.delay_s);
    }
    for call in history.waiting() {
        let _ = writeln!(out, "  WAITS     {} of {}, due {}, id {}", call.describe(), call.target, time(call.due_s), call.id);
    }
    // The roles that can allow more are those of the functions, whatever their numbers suggest.
    let mut powerful = BTreeSet::from([Role::Admin as u64]);
    for target in owned.iter().copied().filter(|target| *target != manager) {
        for signature in Role::Governor.functions().chain(Role::Upgrader.functions()) {
            powerful.extend(panel.read(
                head,
                manager,
                &Manager::getTargetFunctionRoleCall { target, selector: selector(signature).into() },
            )?);
        }
    }
    let mut warnings = BTreeSet::from_iter(history.gap().iter().map(|gap| format!("{gap}, so members and waiting calls may be missing")));
    warnings.extend(
        (!history.has_known_origin).then(|| "it is not known to come from `dstack chain govern`, so it may have hidden members".to_owned()),
    );
    warnings.extend(powerful.contains(&PUBLIC).then(|| "anybody can allow code at once".to_owned()));
    for member in members.iter().filter(|member| powerful.contains(&member.role)) {
        warnings.extend(weakness(member.account).map(|weakness| format!("{} {weakness}", member.account.address())));
        warnings.extend((member.delay_s < DELAY_S_MIN).then(|| format!("the {} waits less than a day", role(member))));
        let guardian = panel.read(head, manager, &Manager::getRoleGuardianCall { role: member.role })?;
        let is_guarded = members.iter().any(|other| Some(other.role) == guardian && other.account != member.account);
        warnings.extend(
            (!is_guarded && member.role != Role::Admin as u64).then(|| format!("nobody else can cancel the calls of the {}", role(member))),
        );
    }
    Ok(out + &String::from_iter(warnings.iter().map(|warning| format!("warning: {warning}\n"))))
}
