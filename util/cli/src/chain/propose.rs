//! `dstack chain propose`: a call of a contract's owner, in the form that the contract's version and its owner need.

use dstack_chain::{Owner, Panel};
use dstack_onchain::abi::{App, Kms, Manager};
use dstack_onchain::evm::Outcome;
use dstack_onchain::functions::{self, Role};
use dstack_onchain::transaction::Call;
use dstack_onchain::{Address, B256, SolCall as _, U256, address};
use dstack_protocol::chain::Block;

use super::destination::{Destination, failure_of, write};
use super::reading::{Providers, Reading};
use crate::failure::{CommandResult, Failure};

pub(super) const HELP: &str = r#"FUNCTION is a function of DstackKms, DstackApp or their AccessManager, written with hyphens. The usual ones are:

  add-compose-hash HASH    remove-compose-hash HASH    add-device ID    remove-device ID    set-allow-any-device BOOL
  add-os-image HASH        remove-os-image HASH        register-root-epoch CA_PUBKEY K256_PUBKEY URL
  transfer-ownership ADDRESS                           upgrade-to-and-call ADDRESS 0x
  cancel [ID]              cancels one call that waits, or all that the guardian can

A function that this tool does not know is written as its signature, such as 'setSevSnpTcbRequirements(string)'. Under a
manager only the admin may call it, and nobody can cancel that, until it has a role:

  assign-role SIGNATURE ROLE      ROLE is governor, guardian or upgrader

A removal covers all epochs. A call that must wait gives two files: FILE schedules it, and the one that ends in
.execute.json makes it after the delay. With --send-with, repeat the command with --execute instead.

Example: dstack chain propose add-compose-hash HASH --app-id APP --out add.json"#;

#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// The function to call.
    function: String,
    /// Its arguments, without epochs.
    arguments: Vec<String>,
    /// Address of the contract. An app's id is that of its contract.
    #[arg(long, visible_alias = "app-id", value_parser = address, value_name = "ADDRESS")]
    contract: Address,
    /// The epoch for which something is added [default: the current one]
    #[arg(long)]
    epoch: Option<u32>,
    /// Send the call that was scheduled.
    #[arg(long, conflicts_with = "out")]
    execute: bool,
    #[command(flatten)]
    destination: Destination,
    #[command(flatten)]
    providers: Providers,
}

pub(super) fn run(arguments: &Arguments) -> CommandResult {
    let (name, target, signatures) = (arguments.function.as_str(), arguments.contract, functions::named(&arguments.function));
    if name == "assign-role" {
        return assign_role(arguments);
    }
    if signatures.is_empty() && name != "cancel" {
        let hint = "`dstack chain propose --help` lists some; write any other as its signature, without blanks or names of parameters";
        return Err(Failure::usage(format!("no contract of dstack has the function {name:?}"), hint));
    }
    let gives_up = |signature: &&str| match functions::name(signature) {
        "transferOwnership" => arguments.arguments.iter().any(|next| address(next).is_ok_and(|next| next.is_zero())),
        name => name == "renounceOwnership",
    };
    if signatures.iter().any(gives_up) {
        return Err(Failure::usage("without an owner nobody could ever revoke anything", "transfer the contract to a new owner"));
    }
    let reading = Reading::of(&arguments.providers)?;
    let (panel, head) = (&reading.panel, &reading.view.head);
    let owner = match panel.identify(head, target)? {
        manager @ Owner::Manager(_) => manager,
        _ => panel.owner_of(head, target)?.ok_or_else(|| Failure::wrong(format!("{target} has no owner"), "check the address"))?,
    };
    let encode = |owner| {
        let Trial { call, changes_nothing } = trial(panel, head, (owner, target), (name, &arguments.arguments), arguments.epoch)?;
        // A mistyped removal must not pass for one that has worked.
        if changes_nothing {
            eprintln!("warning: this call would change nothing in block {}; check the value and the address", head.number);
        }
        Ok::<_, Failure>(call)
    };
    let Owner::Manager(manager) = owner else {
        if name == "cancel" || arguments.execute {
            return Err(Failure::wrong(format!("no AccessManager owns {target}, so no call waits"), "`dstack chain govern` makes one"));
        }
        return arguments.destination.deliver(&reading, name, &[encode(owner.address())?]);
    };
    if name == "cancel" {
        return arguments.destination.deliver(&reading, name, &cancellations(&reading, manager, &arguments.arguments)?);
    }
    through_manager(arguments, &reading, manager, encode(manager)?)
}

/// Gives a role to a function of the contract, by a call of its manager.
fn assign_role(arguments: &Arguments) -> CommandResult {
    let wrong = || Failure::usage("assign-role takes a signature and a role", "example: assign-role 'setLimit(uint256)' governor");
    let [signature, role_name] = arguments.arguments.as_slice() else { return Err(wrong()) };
    let role = match role_name.as_str() {
        _ if !functions::is_signature(signature) => return Err(wrong()),
        "governor" => Role::Governor,
        "guardian" => Role::Guardian,
        "upgrader" => Role::Upgrader,
        _ => return Err(wrong()),
    };
    let selector = functions::selector(signature);
    if functions::signature_of(&selector).is_some() && !role.functions().any(|own| own == signature) {
        return Err(Failure::usage(
            format!("{signature} does not belong to the {role_name}"),
            "give the role that `dstack chain govern` gives it",
        ));
    }
    if role == Role::Guardian {
        eprintln!("warning: the guardian will call {signature} without any delay; make sure that it can allow nothing");
    }

    let (reading, target) = (Reading::of(&arguments.providers)?, arguments.contract);
    let Some(Owner::Manager(manager)) = reading.panel.owner_of(&reading.view.head, target)? else {
        return Err(Failure::wrong(format!("no AccessManager owns {target}, so it has no roles"), "`dstack chain govern` makes one"));
    };
    let data = Manager::setTargetFunctionRoleCall { target, selectors: vec![selector.into()], role: role as u64 }.abi_encode();
    let meaning = format!("{}, which gives {signature} to the {role_name},", functions::describe(&data));
    through_manager(arguments, &reading, manager, Call { to: manager, data, meaning })
}

/// Has the manager make a call, at once or in two steps around its delay.
fn through_manager(arguments: &Arguments, reading: &Reading, manager: Address, inner: Call) -> CommandResult {
    let (name, Call { to: target, data, meaning }) = (arguments.function.as_str(), inner);
    let call = |verb, outer| [Call { to: manager, data: outer, meaning: format!("{verb} {meaning} of {target}") }];
    let execute = call("execute", Manager::executeCall { target, data: data.clone().into() }.abi_encode());
    let delay_s = delay_s(reading, manager, target, &data)?;
    if delay_s == 0 || arguments.execute {
        return arguments.destination.deliver(reading, name, &execute);
    }
    let schedule = call("schedule", Manager::scheduleCall { target, data: data.clone().into(), ..Default::default() }.abi_encode());
    let second = arguments.destination.out.as_ref().map(|path| path.with_extension("execute.json"));
    // The first file must not get the second one of another call.
    if let Some(path) = second.as_ref().filter(|path| path.exists()) {
        return Err(Failure::unable(format!("{} exists", path.display()), "name a new file; nothing is overwritten"));
    }
    let mut out = arguments.destination.deliver(reading, name, &schedule)?;
    if let Some(path) = &second {
        out += &write(reading, path, name, &execute)?;
    }
    Ok(format!("{out}delay_s={delay_s}\n"))
}

/// The shortest delay of those who may make the call.
fn delay_s(reading: &Reading, manager: Address, target: Address, data: &[u8]) -> Result<u32, Failure> {
    let selector = data.first_chunk::<4>().copied().unwrap_or_default().into();
    let assigned = reading.panel.read(&reading.view.head, manager, &Manager::getTargetFunctionRoleCall { target, selector })?;
    let role = assigned.filter(|_| target != manager).unwrap_or(Role::Admin as u64);
    // A removal must not depend on old logs.
    if role == Role::Guardian as u64 {
        return Ok(0);
    }
    let members = reading.history(manager)?.members(&reading.panel, &reading.view.head)?;
    let delay_s = members.iter().filter(|member| member.role == role).map(|member| member.delay_s).min();
    delay_s.ok_or_else(|| Failure::wrong(format!("the logs name nobody with the role {role}"), "use providers that give old logs"))
}

fn cancellations(reading: &Reading, manager: Address, ids: &[String]) -> Result<Vec<Call>, Failure> {
    let history = reading.history(manager)?;
    history.gap().iter().for_each(|gap| eprintln!("warning: {gap}"));
    // One refused call would undo all others.
    for call in history.waiting().filter(|call| ids.is_empty() && !call.is_guarded) {
        eprintln!("warning: only the Safe can cancel {}, by its id {}", call.describe(), call.id);
    }
    let is_named = |id: &B256| ids.iter().any(|text| text.parse() == Ok(*id));
    let chosen = history.waiting().filter(|call| if ids.is_empty() { call.is_guarded } else { is_named(&call.id) });
    let calls = Vec::from_iter(chosen.map(|call| Call {
        to: manager,
        data: Manager::cancelCall { caller: call.caller, target: call.target, data: call.data.clone().into() }.abi_encode(),
        meaning: format!("cancel {} of {}", call.describe(), call.target),
    }));
    match calls.len() >= ids.len().max(1) {
        true => Ok(calls),
        false => Err(Failure::wrong("no such call waits", format!("`dstack chain owners {manager}` lists those that do"))),
    }
}

/// A call that a contract takes from its owner.
pub(super) struct Trial {
    call: Call,
    pub(super) changes_nothing: bool,
}

/// Finds the form of a command such as `add-device` that the contract has, by trying each in the name of its owner.
pub(super) fn trial(
    panel: &Panel,
    head: &Block,
    (owner, target): (Address, Address),
    (command, arguments): (&str, &[String]),
    epoch: Option<u32>,
) -> Result<Trial, Failure> {
    for signature in functions::named(command) {
        let mut values = arguments.to_vec();
        if functions::name(signature).ends_with("AtEpochs") {
            let Some((current, last)) = epochs(panel, head, target)? else { continue };
            let wanted = epoch.map_or(current, U256::from);
            let range = if signature.starts_with("remove") { [U256::ZERO, last] } else { [wanted, wanted] };
            values.splice(..0, range.map(|epoch| epoch.to_string()));
        }
        let data = functions::encode(signature, &values)?;
        let call = Call { to: target, meaning: functions::describe_as(signature, &data), data };
        // A manager's own functions admit no trial before their delay.
        if target == owner {
            return if Role::Admin.functions().any(|own| own == signature) { Ok(Trial { call, changes_nothing: false }) } else { break };
        }
        let run = panel.run(head, owner, target, &call.data)?;
        if run.outcome != Outcome::Reverted(Vec::new()) {
            return failure_of(&run.outcome).map_or(Ok(Trial { call, changes_nothing: !run.changes_storage }), Err);
        }
    }
    let hint = "check the address: compose hashes belong to an app, and OS images to the KMS";
    Err(Failure::wrong(format!("{target} has no function {command}, or refuses it without a reason"), hint))
}

/// The current epoch of a contract, and the last one that can be written.
fn epochs(panel: &Panel, head: &Block, contract: Address) -> Result<Option<(U256, U256)>, Failure> {
    if let Some(current) = panel.read(head, contract, &App::currentAppEpochCall)? {
        return Ok(Some((current, current.saturating_add(U256::ONE))));
    }
    let Some(count) = panel.read(head, contract, &Kms::rootEpochCountCall)? else { return Ok(None) };
    // The lists of epoch 0 can be written before that epoch is registered, when there is no current one.
    let current = panel.read(head, contract, &Kms::currentRootEpochCall)?.map_or(U256::ZERO, |current| current.epoch);
    Ok(Some((current, count.saturating_sub(U256::ONE))))
}
