//! Human-readable description of a recovery document, shown before an operator signs it or a custodian deals.

use dstack_protocol::genesis::SeatGrant;
use dstack_protocol::governance::Object;
use dstack_protocol::printable::line;
use dstack_protocol::recovery::RecoveryFile;
use dstack_protocol::state::State;

use crate::policy::description::{headline, utc};

/// Number of governance actions shown.
const ACTIONS_SHOWN: usize = 10;

/// Every field of the document, and the latest decisions in `state`, which is the exported or the recovered one.
pub(crate) fn describe(file: &RecoveryFile, state: &State) -> String {
    let (recover, governance) = (&file.recover, &state.governance);
    let (head, last) = (&recover.head, &recover.last_head);
    let banner = crate::rehearsal::banner(&state.genesis);
    let mut text = format!("{banner}RECOVER cluster {} as lineage {}\n", recover.cluster_id, recover.lineage);
    let mut row = |name: &str, value: String| text += &format!("  {name:<13} {}\n", line(&value));
    row("document", hex::encode(recover.id()));
    row("valid", format!("from {} to {}", utc(recover.made), utc(recover.not_after)));
    row("state of", format!("{}, size {}, state root {}", utc(state.log_time), head.size, hex::encode(head.state_root)));
    row("old log", format!("cosigned up to size {}, root {}", last.size, hex::encode(last.log_root)));
    row("package", recover.package.to_string());
    let (newest, package) = (state.newest_generation(), state.packages.get(&recover.package));
    if package.is_some_and(|package| !dstack_ledger::commands::backup::has(package, newest)) {
        row(
            "GIVES UP",
            format!("generation {newest}, which this package lacks; sign only if no app has moved to it, and no file is sealed for it"),
        );
    } else {
        row("roots", format!("up to generation {newest}; if the cluster had a later one, all data under its keys is LOST"));
    }
    row("collateral", hex::encode(recover.collateral_id));
    for grant in &recover.seats {
        let was_revoked =
            |old: &SeatGrant| old.platform_identity == grant.platform_identity && governance.revoked.contains(&Object::Seat(old.seat));
        let lifted = if state.grants().iter().any(was_revoked) { ", NO LONGER REVOKED" } else { "" };
        let machine = hex::encode(&grant.platform_identity);
        row(&format!("seat {}", grant.seat), format!("{}, machine {machine}, hosts [{}]{lifted}", grant.address, grant.hosts.join(" ")));
    }
    for old in unretired(state) {
        match recover.seats.iter().find(|new| new.platform_identity == old.platform_identity) {
            None => row("LEAVES OUT", format!("former seat {} at {}; a recovery has {} seats", old.seat, old.address, recover.seats.len())),
            Some(new) if new.seat != old.seat => {
                row("RENUMBERS", format!("former seat {} as {}; change its `node.seat`", old.seat, new.seat))
            }
            Some(_) => {}
        }
    }
    // The state does not record when an action was applied. Actions expire a week after they are signed, unless the operator chose otherwise.
    let mut applied: Vec<_> = governance.proofs.values().chain(governance.revocations.values()).map(|proof| &proof.action).collect();
    applied.retain(|action| !recover.revocations.contains(action));
    applied.sort_by_key(|action| action.not_after);
    for action in applied.iter().rev().take(ACTIONS_SHOWN).rev() {
        row("keeps", format!("{} (signed as valid until {})", headline(action), utc(action.not_after)));
    }
    governance.pending.values().for_each(|pending| row("drops pending", headline(&pending.action)));
    recover.revocations.iter().for_each(|action| row("applies", headline(action)));
    if recover.revocations.iter().any(|action| matches!(action.object, Object::Platform(_) | Object::Measurement(_))) {
        row("warning", "this also revokes NODES of that platform or measurement; if the new ones are such, the recovery fails".to_owned());
    }
    file.signatures.keys().for_each(|operator| row("signed by", hex::encode(operator)));
    text
}

/// The seats of the last roster that were not retired.
pub(super) fn unretired(state: &State) -> impl Iterator<Item = &SeatGrant> {
    state.seating.roster.seats.iter().map(|listing| &listing.grant).filter(|grant| !state.seating.retired.contains_key(&grant.seat))
}
