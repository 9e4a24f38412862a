//! Rule 2: one leader for each term, and votes, terms and positions that never go back.
//!
//! Source: Ongaro and Ousterhout, "In Search of an Understandable Consensus Algorithm", figures 2 (persistent state) and 3 (Election
//! Safety).

use std::collections::BTreeMap;

use dstack_protocol::Seat;

use crate::history::Event;
use crate::index::Index;
use crate::violation::{Verdict, require};

/// Only one leader of a term commits. More may be elected, because openraft orders votes by term and then by node (`leader_id_adv`).
pub(super) fn unique(index: &Index<'_>) -> Verdict {
    let (mut latest, mut leaders) = (BTreeMap::new(), BTreeMap::new());
    for (at, event) in index.trusted_events() {
        if let Event::Started { node, .. } = event {
            latest.remove(node);
        } else if let Event::Status { node, term, is_leader: true, committed, .. } = *event
            && latest.insert(node, (term, committed)).is_some_and(|before| before.0 == term && before.1 < committed)
        {
            let first = *leaders.entry(term).or_insert(node);
            require!(first == node, at, "nodes {first} and {node} both commit as leaders of term {term}");
        }
    }
    Ok(())
}

/// Term and positions only grow within one process.
pub(super) fn progress(index: &Index<'_>) -> Verdict {
    let mut latest = BTreeMap::new();
    for (at, event) in index.events() {
        if let Event::Started { node, .. } = event {
            latest.remove(node);
        } else if let Event::Status { node, term, committed, applied, .. } = *event {
            let now = [term, committed, applied];
            let before = latest.insert(node, now).unwrap_or_default();
            for ((what, before), now) in ["term", "commit index", "applied index"].into_iter().zip(before).zip(now) {
                require!(now >= before, at, "the {what} of node {node} went back from {before} to {now}");
            }
        }
    }
    Ok(())
}

/// A vote survives a restart. The votes of one process are not compared, because its answers may be observed out of order.
pub(super) fn votes(index: &Index<'_>) -> Verdict {
    let (mut highest, mut inherited) = (BTreeMap::<Seat, (u64, Seat)>::new(), BTreeMap::new());
    for (at, event) in index.events() {
        if let Event::Started { node, kept_records } = *event {
            if !kept_records {
                highest.remove(&node);
            }
            inherited.insert(node, highest.get(&node).copied().unwrap_or_default());
        }
        if let Event::Voted { node, term, leader } | Event::VoteLoaded { node, term, leader } = *event {
            let (old_term, old_leader) = inherited.get(&node).copied().unwrap_or_default();
            require!(
                (term, leader) >= (old_term, old_leader),
                at,
                "the vote of node {node} went back from node {old_leader} in term {old_term} to node {leader} in term {term}"
            );
        }
        if let Event::Voted { node, term, leader } = *event {
            let vote = highest.entry(node).or_default();
            *vote = (term, leader).max(*vote);
        }
    }
    Ok(())
}
