//! Confirmation of a received state by the other seats.
//!
//! A node that starts without its own state knows no signer of the log, so the sender of a log or a snapshot could have forged both,
//! signers included. Evidence is the one thing that it can verify alone. It therefore asks the other seats, over attested connections, for
//! the tree head of their latest checkpoint, and trusts its state once `n − majority + 1` of them report its own. At least one of these
//! took part in every majority. Until then it serves nothing and signs no tree head, clock reading or vouch.
//!
//! The voters are those of the received state, which may be forged too. A share therefore needs more: see [`crate::share_trust`].
//!
//! Source: architecture.md §7 "Snapshots"; ADR 0055.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;
use dstack_actors::ports::read;
use dstack_protocol::command::Command;
use dstack_protocol::log::Head;
use dstack_protocol::rpc::PATH_PEER_CHECKPOINT;
use dstack_protocol::state::State;
use dstack_protocol::{Seat, Wire, wire_layout};
use dstack_raft::intersecting;
use tracing::{error, info};

use crate::member::Member;
use crate::share_trust::Transcripts;

const ASK_EVERY: Duration = Duration::from_millis(250);
const ASK_TIMEOUT: Duration = Duration::from_secs(1);
const PATIENCE: Duration = Duration::from_secs(5);
/// Polls without a common checkpoint after which this node proposes one.
const POLLS_PER_CHECKPOINT: u32 = 8;

/// The latest checkpoints by host identity. A host that answers for several seats counts once (ADR 0045).
type Latest = BTreeMap<[u8; 32], Head>;

/// Result of comparing the peers' latest checkpoints with this node's history.
#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    /// Enough of them are in this node's own history.
    Same,
    /// Enough of them agree on a head that is not in it: the received state is forged.
    Other(Box<Head>),
    /// Too few answered, or this node has not reached their checkpoints yet.
    Unknown,
}

/// Compares `own`, this node's heads at checkpoints, with the `latest` checkpoint of each seat. `need` is `n − majority + 1`.
///
/// Only the latest checkpoints count: an old state is authentic too, but lacks the revocations since.
fn compare(own: &[Head], latest: &Latest, need: usize) -> Verdict {
    if latest.values().filter(|head| own.contains(head)).count() >= need {
        return Verdict::Same;
    }
    let denied = |head: &Head| own.iter().any(|mine| mine.size == head.size && mine != head);
    let agreed = |head: &Head| latest.values().filter(|other| *other == head).count() >= need;
    latest.values().find(|head| denied(head) && agreed(head)).map_or(Verdict::Unknown, |head| Verdict::Other(Box::new(*head)))
}

/// The heads that a confirmation may rest on. Heads from before a snapshot prove nothing about it: its sender may have sent a true log
/// first.
fn of_this_state(checkpoints: Vec<Head>, received: Option<Head>) -> Vec<Head> {
    let later = |head: &Head| received.is_none_or(|received| head.size > received.size);
    checkpoints.into_iter().filter(later).chain(received).collect()
}

/// A seat's answer: the head of its latest checkpoint, and the sharings that it trusts its state with.
pub(crate) struct Witness {
    pub(crate) head: Head,
    pub(crate) trusted: Transcripts,
}

wire_layout! {
    Witness, max Head::BYTES_MAX + Transcripts::BYTES_MAX + 4;
    head: lp(Head::BYTES_MAX),
    trusted: lp(Transcripts::BYTES_MAX),
}

/// Asks the holders of a sharing for a confirmation whenever a share waits for one.
pub(crate) async fn confirm_with_holders(member: Arc<Member>) {
    let (trust, mut polls) = (&member.share_trust, 0);
    let mut awaited = trust.awaited.subscribe();
    while awaited.changed().await.is_ok() {
        let sharing = awaited.borrow_and_update().clone();
        if trust.is_trusted(&sharing) {
            continue;
        }
        if let Err(error) = poll(&member, &sharing.holders, usize::from(sharing.t).max(2)).await {
            error!(reason = format!("{error:#}"), "this node does not use its share");
            tokio::time::sleep(PATIENCE).await;
        }
        if trust.is_trusted(&sharing) {
            polls = 0;
        } else {
            pause(&member, &mut polls).await;
        }
    }
}

/// Waits until enough other voters name this node's own head at a checkpoint.
///
/// # Errors
/// They agree on another one: the received state must go.
pub(crate) async fn confirm(member: &Member) -> anyhow::Result<()> {
    let mut polls = 0;
    loop {
        let voters = member.known.get().voters();
        // One liar could otherwise forge a state with two voters, and confirm it alone.
        if poll(member, &voters, intersecting(voters.len()).max(2)).await? {
            info!(voters = voters.len(), "the others confirmed this node's state");
            return Ok(());
        }
        pause(member, &mut polls).await;
    }
}

/// Asks `seats` once and notes those that agree. If `need` of them do, the state is confirmed, and the result is true.
async fn poll(member: &Member, seats: &BTreeSet<Seat>, need: usize) -> anyhow::Result<bool> {
    let received = || member.raft.with_state(|machine| machine.received().copied()).ok().flatten();
    let judged = received();
    let own = of_this_state(member.heads.checkpoints(), judged);
    let asked = seats.iter().filter(|seat| **seat != member.seat).map(|seat| async move {
        let answer = member.network.ask_host(*seat, PATH_PEER_CHECKPOINT, ASK_TIMEOUT).await?;
        Some((answer.host, (*seat, Witness::decode(&answer.body).ok()?)))
    });
    let answers: BTreeMap<_, _> = futures::future::join_all(asked).await.into_iter().flatten().collect();
    let verdict = compare(&own, &answers.iter().map(|(host, (_, witness))| (*host, witness.head)).collect(), need);
    if let Verdict::Other(other) = &verdict {
        error!(size = other.size, theirs = hex::encode(other.state_root), "received a forged state");
        bail!("the state that this node was sent is not the cluster's: {need} other seats signed another head at size {}", other.size);
    }
    // A snapshot that arrived in the meantime was not compared, and any later one needs a cosigned tree head.
    let concluded = member.raft.between_snapshots(|| {
        let counts = received() == judged && (verdict == Verdict::Same || member.confirmed.get());
        if counts {
            let agreeing = answers.values().filter(|(_, witness)| own.contains(&witness.head));
            member.share_trust.note_witnesses(agreeing.map(|(seat, witness)| (*seat, witness.trusted)).collect());
            member.confirmed.set();
        }
        counts
    });
    Ok(concluded == Some(true))
}

/// Peers keep only the heads of their current run, and report them only to admitted nodes and to those of new seats. So a new checkpoint may
/// be needed.
async fn pause(member: &Member, polls: &mut u32) {
    let holds = |state: &State| state.seats.get(&member.seat).is_some_and(|row| row.node_key == member.node_key.public());
    let is_heard = read(&*member.log, |state| !state.members.is_empty() && holds(state)) == Ok(true) || member.is_newcomer(member.seat);
    *polls = polls.wrapping_add(is_heard.into());
    if is_heard && *polls % POLLS_PER_CHECKPOINT == 2 {
        let _proposed_or_again = member.log.propose(Command::Checkpoint, PATIENCE).await;
    }
    tokio::time::sleep(ASK_EVERY).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    fn head(mark: u8) -> Head {
        Head { members_version: 0, size: 9, log_root: [1; 32], state_root: [mark; 32] }
    }

    fn latest(answers: impl IntoIterator<Item = Head>) -> Latest {
        (1..).map(|host| [host; 32]).zip(answers).collect()
    }

    fn check(n: usize, answers: &[u8]) -> Verdict {
        compare(&[head(1)], &latest(answers.iter().map(|mark| head(*mark))), n - n / 2)
    }

    #[test]
    fn an_old_state_is_confirmed_by_nobody_who_has_gone_on() {
        let (old, new) = (head(1), Head { size: 12, ..head(5) });
        assert_eq!(compare(&[old], &latest([old, new]), 2), Verdict::Unknown, "one lies about where it is");
        assert_eq!(compare(&[old], &latest([new, new]), 2), Verdict::Unknown, "it still catches up");
        assert_eq!(compare(&[new, old], &latest([old, new]), 2), Verdict::Same);
    }

    #[test]
    fn k1_a_true_log_before_a_forged_snapshot_confirms_nothing_of_it() {
        let (shared, forged, later) = (head(1), Head { size: 12, ..head(7) }, Head { size: 15, ..head(8) });
        let others = latest([shared, shared]);
        assert_eq!(compare(&of_this_state(vec![shared], None), &others, 2), Verdict::Same);
        assert_eq!(compare(&of_this_state(vec![shared], Some(forged)), &others, 2), Verdict::Unknown);
        // A state of the same size that is not the one before.
        assert_eq!(compare(&of_this_state(vec![shared], Some(head(7))), &others, 2), Verdict::Other(Box::new(shared)));
        assert_eq!(of_this_state(vec![later, shared], Some(forged)), [later, forged]);
    }

    #[test]
    fn one_liar_confirms_no_forged_state_and_condemns_no_true_one() {
        assert_eq!(check(3, &[1]), Verdict::Unknown);
        assert_eq!(check(3, &[1, 2]), Verdict::Unknown, "one of them lies: nobody knows which");
        assert_eq!(check(3, &[1, 1]), Verdict::Same);
        assert_eq!(check(3, &[2, 2]), Verdict::Other(Box::new(head(2))));
        assert_eq!(check(5, &[1, 1]), Verdict::Unknown);
        assert_eq!(check(5, &[1, 2, 1, 1]), Verdict::Same);
        assert_eq!(check(5, &[2, 1, 2, 2]), Verdict::Other(Box::new(head(2))));
        assert_eq!(check(4, &[1, 1]), Verdict::Same);
        assert_eq!(check(2, &[1]), Verdict::Same);
    }
}
