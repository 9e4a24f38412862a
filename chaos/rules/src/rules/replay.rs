//! Rule 8: equality of every answer with that of a replay of the log.
//!
//! Answers name their positions, so linearizability needs no search: the order of the log must agree with real time.
//! Source: Herlihy and Wing, "Linearizability: A Correctness Condition for Concurrent Objects"; architecture.md §9; threshold.md §3.

use std::collections::{BTreeMap, BTreeSet};

use dstack_protocol::RefusalCode;
use dstack_protocol::ceremony::{AdmitBody, Admitted, Message, MessageKind};
use dstack_protocol::log::{BeaconBody, RecordKind};
use dstack_protocol::release::Intent;
use dstack_protocol::renewal::Renewal;

use crate::history::{Answer, Call, Receipt};
use crate::index::{Index, Operation};
use crate::violation::{Verdict, require};

pub(super) fn writes(index: &Index<'_>) -> Verdict {
    for &Operation { op, called, call, returned, answer } in index.trusted_operations() {
        let (Call::Write { body_hash, .. }, &Answer::Written { pos: pos @ 1.., outcome }) = (call, answer) else { continue };
        let record = index.trusted_leaf(pos).map(|leaf| leaf.record).filter(|record| record.body_hash == *body_hash);
        let logged = record.map_or(outcome, |record| record.outcome);
        require!(logged == outcome, returned, "write {op} has outcome {outcome}, but leaf {pos} has {logged}");
        // A repeated intent or signing request gets the position of the first.
        let is_repeated = index.calls(body_hash).first() != Some(&called)
            && record.is_none_or(|record| matches!(record.kind, RecordKind::Intent | RecordKind::Signature));
        let size = index.size_min(called);
        require!(pos >= size || is_repeated, returned, "write {op} became leaf {pos}, but the log had {size} leaves before its call");
    }
    Ok(())
}

pub(super) fn reads(index: &Index<'_>) -> Verdict {
    for &Operation { op, called, returned, answer, .. } in index.trusted_operations() {
        if let Answer::Size(size) = *answer {
            let (min, max) = (index.size_min(called), index.size_max(returned).unwrap_or(u64::MAX));
            require!(size >= min, returned, "read {op} saw {size} leaves, but the log had {min} before its call");
            require!(size <= max, returned, "read {op} saw {size} leaves, but leaf {max} was proposed after its answer");
        } else if let Answer::Policy { app, version, revoked } = *answer
            && let Some(possible) = index.versions(app, called, returned)
        {
            let possible = possible.iter().map(|version| (version.number, version.revoked));
            require!(
                possible.clone().any(|state| state == (version, revoked)),
                returned,
                "read {op} saw (version, revoked) = ({version}, {revoked}) of app {app}, but the replay allows {:?}",
                possible.collect::<Vec<_>>()
            );
        }
    }
    Ok(())
}

pub(super) fn releases(index: &Index<'_>) -> Verdict {
    let mut served = BTreeSet::new();
    for &Operation { op, called, call, returned, answer } in index.trusted_operations() {
        let Call::Release { app, .. } = *call else { continue };
        if let Answer::Keys { receipt: Some(Receipt { intent_id, pos, .. }), .. } = answer {
            // An intent that is sent again keeps the position that its first request got.
            let size = index.size_min(index.calls(intent_id).first().map_or(called, |first| called.min(*first)));
            let is_in_order = !served.insert(intent_id) || *pos >= size;
            require!(is_in_order, returned, "release {op} became leaf {pos}, but the log had {size} leaves before its call");
        } else if answer.is_refusal_as_revoked() {
            // A node that lags refuses by an old state, so any earlier revocation justifies the refusal.
            let was_revoked = index.versions(app, 0, returned).is_none_or(|versions| versions.iter().any(|version| version.revoked));
            require!(was_revoked, returned, "release {op} was refused as revoked before any revocation of app {app}");
        }
    }
    Ok(())
}

pub(super) fn governance(index: &Index<'_>) -> Verdict {
    for leaf in &index.log.agreed {
        let Some(Intent { app_id, .. }) = leaf.decode(RecordKind::Intent, RefusalCode::AppRevoked.number()) else { continue };
        let pos = leaf.record.pos;
        require!(index.was_revoked(app_id, pos) != Some(false), leaf.event, "leaf {pos} refuses app {app_id}, which is not revoked");
    }
    index.governance.as_ref().map_or(Ok(()), |model| model.verdict.clone())
}

/// A signer's Vouch counts once. No leaf marks a completed admission, but the `i`-th one shows when index `i` signs a clock reading.
pub(super) fn admissions(index: &Index<'_>) -> Verdict {
    let (mut admits, mut latest, mut vouched) = (BTreeMap::new(), BTreeMap::new(), BTreeSet::new());
    for leaf in &index.log.agreed {
        let pos = leaf.record.pos;
        if let Some(BeaconBody { readings, .. }) = leaf.accepted(RecordKind::Beacon) {
            let signer = readings.last().map_or(0, |reading| reading.index.0);
            let is_admitted = signer <= index.history.nodes || usize::from(signer) <= vouched.len();
            require!(is_admitted, leaf.event, "index {signer} signs in leaf {pos}, but only {} Admits have a quorum", vouched.len());
        }
        // A renewal withdraws all vouches, because their keys have ended.
        if leaf.accepted::<Renewal>(RecordKind::Renewal).is_some() {
            latest.clear();
            admits.values_mut().for_each(|(_, _, signers): &mut (_, _, BTreeSet<_>)| signers.clear());
        }
        let Some(Message { kind, index: signer, body, .. }) = leaf.accepted(RecordKind::Admission) else { continue };
        if kind == MessageKind::Admit {
            admits.extend(Admitted::of(&body).map(|node| (AdmitBody::digest(&body).to_vec(), (pos, node.seat, BTreeSet::new()))));
        } else if let Some((admit, seat, signers)) = admits.get_mut(&body) {
            // A Vouch for another node of the seat withdraws the earlier one, which may then be given again.
            let is_new = latest.insert((*seat, signer), *admit) != Some(*admit);
            require!(is_new, leaf.event, "leaf {pos} accepts a second Vouch of index {signer} for the Admit of leaf {admit}");
            signers.insert(signer);
            vouched.extend((signers.len() >= index.quorums.signers(pos)).then_some(*admit));
        }
    }
    Ok(())
}
