//! `dstack chain govern`: one transaction of a Safe that puts contracts under a threshold and a delay.

use std::collections::BTreeSet;
use std::time::Duration;

use dstack_chain::Owner;
use dstack_onchain::abi::{Manager, Ownable};
use dstack_onchain::functions::Role;
use dstack_onchain::governance::{DEPLOYER, Governed, Plan, managers_of};
use dstack_onchain::{Address, address};

use super::destination::Destination;
use super::reading::{Providers, Reading};
use super::show::{DELAY_S_MIN, code_of, weakness};
use crate::args;
use crate::failure::{CommandResult, Failure};

#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// The DstackKms and DstackApp contracts. The Safe must own each, or have been offered it.
    #[arg(long, value_parser = address, value_delimiter = ',', value_name = "ADDRESS", required = true)]
    contract: Vec<Address>,
    /// The Safe that makes these calls, and all later additions and upgrades.
    #[arg(long, value_parser = address, value_name = "ADDRESS")]
    safe: Address,
    /// Another Safe, which can remove at once, and cancel what waits.
    #[arg(long, value_parser = address, value_name = "ADDRESS")]
    guardian: Address,
    /// How long additions wait.
    #[arg(long, default_value = "48h", value_parser = args::duration)]
    delay: Duration,
    /// How long upgrades and changes of owners and roles wait.
    #[arg(long, default_value = "7d", value_parser = args::duration)]
    admin_delay: Duration,
    #[command(flatten)]
    destination: Destination,
    #[command(flatten)]
    providers: Providers,
}

pub(super) fn run(arguments: &Arguments) -> CommandResult {
    const ADMIN_DELAY_S_MAX: u32 = 90 * 86_400;
    let Arguments { safe, guardian, .. } = *arguments;
    let [delay_s, admin_delay_s] = [arguments.delay, arguments.admin_delay].map(|delay| u32::try_from(delay.as_secs()).unwrap_or(u32::MAX));
    if !(delay_s..=ADMIN_DELAY_S_MAX).contains(&admin_delay_s) {
        return Err(Failure::usage(
            "--admin-delay must be at least --delay, and at most 90d",
            "an upgrade could otherwise pass an addition",
        ));
    }
    if safe == guardian || guardian.is_zero() {
        return Err(Failure::usage("the guardian must be another account than the Safe", "whoever steals one must not have the other"));
    }
    let reading = Reading::of(&arguments.providers)?;
    let (panel, head) = (&reading.panel, &reading.view.head);
    panel
        .require_contract(head, DEPLOYER)
        .map_err(|error| Failure::wrong(error.to_string(), "the chain needs the deterministic deployment proxy"))?;
    let governed = |contract: Address| {
        panel.require_contract(head, contract)?;
        let (owner, pending) = (panel.read(head, contract, &Ownable::ownerCall)?, panel.read(head, contract, &Ownable::pendingOwnerCall)?);
        if owner != Some(safe) && pending != Some(safe) {
            let hint = format!("its owner runs: dstack chain propose transfer-ownership {safe} --contract {contract}");
            return Err(Failure::wrong(format!("{contract} belongs to {}, and not to the Safe", owner.unwrap_or_default()), hint));
        }
        eprintln!("check that you trust the code of {contract}: {}", code_of(&reading, contract)?);
        Ok(Governed { contract, has_two_steps: pending.is_some(), is_offered: owner != Some(safe) })
    };
    let contracts = BTreeSet::from_iter(&arguments.contract).into_iter().copied().map(governed).collect::<Result<_, _>>()?;
    let plan = Plan { manager: unused_manager(&reading, safe)?, contracts, safe, guardian, delay_s, admin_delay_s };
    if let Some(weakness) = weakness(panel.identify(head, safe)?) {
        eprintln!("warning: {safe} {weakness}");
    }
    if matches!(panel.identify(head, guardian)?, Owner::Key(_)) {
        eprintln!("warning: the guardian {guardian} has no code; make sure that somebody has its key");
    }
    if delay_s < DELAY_S_MIN {
        eprintln!("warning: a delay below a day leaves little time to notice stolen keys");
    }
    let calls = plan.calls(!panel.code(head, plan.manager.1)?.is_empty());
    Ok(format!("{}manager={}\n", arguments.destination.deliver(&reading, "Govern dstack's contracts", &calls)?, plan.manager.1))
}

/// A manager is in use once its admin has a delay, or is another one.
fn unused_manager(reading: &Reading, safe: Address) -> Result<(u16, Address), Failure> {
    for (number, manager) in managers_of(safe) {
        let admin = reading.panel.read(&reading.view.head, manager, &Manager::hasRoleCall { role: Role::Admin as u64, account: safe })?;
        if admin.is_none_or(|admin| admin.isMember && admin.delay == 0) {
            return Ok((number, manager));
        }
    }
    Err(Failure::wrong("this Safe has made all managers that it can", "use another Safe"))
}
