//! Confirmation of a received state by the other seats.
//!
//! A node that starts without its own state knows no signer of the log, so the sender of a log or a snapshot could have forged both,
//! signers included. Evidence is the one thing that it can verify alone. It therefore asks the other seats, over attested connections, for
//! the tree head of their latest checkpoint, and trusts its state once `n − majority + 1` of them report its own. At least one of these
//! took part in every majority. Until then it serves nothing and signs no tree head, clock reading or vouch.
//!
//! The voters are those of the received state, which may be forged too. A share therefore needs more: see [`crate::sharings`].
//!
//! Source: architecture.md §7 "Snapshots"; ADR 0055.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::bail;
use dstack_actors::ports::read;
use dstack_ledger::start::{Step, Tenure, confirmations_needed, counts_in_raft};
use dstack_protocol::command::Command;
use dstack_protocol::log::Head;
use dstack_protocol::rpc::PATH_PEER_CHECKPOINT;
use dstack_protocol::state::State;
use dstack_protocol::{Refusal, RefusalCode, Seat, Wire as _};
use tracing::{error, info};

use crate::member::Member;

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

/// The answer to [`PATH_PEER_CHECKPOINT`]: the head of this node's latest checkpoint.
///
/// # Errors
/// [`RefusalCode::NotReady`] while this node does not trust its own state; [`RefusalCode::NoCert`] if that state has no checkpoint.
pub(crate) fn answer(member: &Member) -> Result<Head, Refusal> {
    // The phase changes under the lock of the state, so it is the phase of this very state.
    let latest = member.raft.with_state(|machine| member.raft.phase().trusts_state().then(|| machine.checkpoints().back().copied()));
    let unconfirmed = || Refusal::new(RefusalCode::NotReady, "a node that trusts its state", "one that was not confirmed yet");
    let latest = latest.ok().flatten().ok_or_else(|| unconfirmed().retry_after(500))?;
    latest.ok_or_else(|| Refusal::new(RefusalCode::NoCert, "a checkpoint", "none yet").retry_after(500))
}

/// Waits until enough other voters name this node's own head at a checkpoint.
///
/// # Errors
/// They agree on another one: the received state must go.
pub(crate) async fn confirm(member: &Member) -> anyhow::Result<()> {
    let (mut polls, mut has_taken_over) = (0, false);
    loop {
        if !has_taken_over && take_over(member).await {
            // That has made a checkpoint, so the next one is not due yet.
            (polls, has_taken_over) = (2, true);
        }
        let voters = member.known.get().voters();
        // A new seat has had no process that anybody counts.
        let may_confirm = has_taken_over || member.is_newcomer(member.seat);
        if poll(member, &voters, confirmations_needed(voters.len()), may_confirm).await? {
            info!(voters = voters.len(), "the others confirmed this node's state");
            return Ok(());
        }
        pause(member, &mut polls).await;
    }
}

/// Has an entry committed after this key's admission, without this seat. False if the key is not admitted yet, or the attempt failed.
///
/// A candidate counts the keys of its applied state. One that has the admission in its log, but has not heard of its commit, would still
/// count the earlier process of this seat; with five nodes, each process could then complete a majority of its own. This entry reaches
/// a node only together with that commit, and no candidate wins without it.
async fn take_over(member: &Member) -> bool {
    if read(&*member.log, |state| Tenure::of(state, member.seat, &member.node_key.public())) != Ok(Tenure::Holds) {
        return false;
    }
    // A new leader may not know of the commit itself. One that has answered a read does.
    let term = member.raft.status().leadership.term;
    if member.raft.linearizable_read(ASK_TIMEOUT).await.is_err() {
        return false;
    }
    member.raft.propose(Command::Checkpoint.encode(), PATIENCE).await.is_ok_and(|committed| committed.term == term)
}

/// Asks `seats` once and notes those that agree. If `need` of them do and `may_confirm`, the state is confirmed, and the result is true.
async fn poll(member: &Member, seats: &BTreeSet<Seat>, need: usize, may_confirm: bool) -> anyhow::Result<bool> {
    let received = || member.raft.with_state(|machine| machine.received().copied()).ok().flatten();
    let own = member.raft.with_state(|machine| (machine.received().copied(), Vec::from(machine.checkpoints().clone())));
    let (judged, own) = own.unwrap_or_default();
    let asked = seats.iter().filter(|seat| **seat != member.seat).map(|seat| async move {
        let answer = member.network.ask_host(*seat, PATH_PEER_CHECKPOINT, ASK_TIMEOUT).await?;
        Some((answer.host, (*seat, answer.node_key, Head::decode(&answer.body).ok()?)))
    });
    let mut answers: BTreeMap<_, _> = futures::future::join_all(asked).await.into_iter().flatten().collect();
    let judge =
        |answers: &BTreeMap<_, (_, _, Head)>| compare(&own, &answers.iter().map(|(host, (_, _, head))| (*host, *head)).collect(), need);
    // Any key may expose a forged state, because such a state names the keys that its forger chose.
    if let Verdict::Other(other) = judge(&answers) {
        error!(size = other.size, theirs = hex::encode(other.state_root), "received a forged state");
        bail!("the state that this node was sent is not the cluster's: {need} other seats signed another head at size {}", other.size);
    }
    answers.retain(|_, (seat, key, _)| read(&*member.log, |state| counts_in_raft(state, *seat, key)) == Ok(true));
    let is_confirmed = may_confirm && judge(&answers) == Verdict::Same;
    // A snapshot that arrived in the meantime was not compared, and any later one needs a cosigned tree head.
    let concluded = member.raft.between_snapshots(|| {
        let counts = received() == judged && (is_confirmed || member.confirmed());
        if counts {
            member.raft.advance(Step::HeadConfirmed);
        }
        counts
    });
    Ok(concluded == Some(true))
}

/// Peers report only their latest checkpoint, and only to admitted nodes and to those of new seats. So a new checkpoint may be needed.
pub(crate) async fn pause(member: &Member, polls: &mut u32) {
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
