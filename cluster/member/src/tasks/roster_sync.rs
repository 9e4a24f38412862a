//! Upkeep of [`KnownSeats`](crate::known_seats::KnownSeats): from the applied state, and from the peers while this node has no leader.
//!
//! A node that was away may not know the seat of the present leader, and would refuse it. Any peer that it still knows can prove that seat.

use std::sync::Arc;
use std::time::Duration;

use dstack_actors::ports::read;
use dstack_ledger::seating::{self, Standing};
use dstack_policy::directory::proof_of;
use dstack_protocol::Wire as _;
use dstack_protocol::roster::RosterProof;
use dstack_protocol::rpc::PATH_PEER_ROSTER;
use tokio::time::Instant;
use tracing::{info, warn};

use crate::known_seats::ROSTER_FILE;
use crate::member::Member;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const FETCH_EVERY: Duration = Duration::from_secs(2);
/// Time behind one leader after which the state has every action that was activated.
const CAUGHT_UP: Duration = Duration::from_secs(60);

pub(crate) async fn follow_state(member: Arc<Member>) {
    let (mut adopted, mut stored) = ((RosterProof::default(), false), member.known.get().directory().proof());
    let (mut followed_since, mut standing) = (Instant::now(), None);
    loop {
        if !member.follows_leader() {
            followed_since = Instant::now();
        }
        member.refresh_known();
        if let Ok((proof, own)) = read(&*member.log, |state| (proof_of(state), seating::standing(state, member.seat))) {
            let next = (proof, member.confirmed() && followed_since.elapsed() >= CAUGHT_UP);
            if next != adopted {
                if let Err(code) = if next.1 { member.known.reset(&next.0) } else { member.known.extend(&next.0) } {
                    warn!(%code, "the operators of this node's state are not those of its roster.bin");
                }
                adopted = next;
            }
            if standing.replace(own) != Some(own) && own == Standing::Retired {
                member.raft.stand_no_more();
                info!("this seat is retired; the node serves nothing any more and may be switched off");
            }
        }
        let proof = member.known.get().directory().proof();
        if proof != stored {
            if let Err(error) = member.files.write(ROSTER_FILE, &proof.encode()) {
                warn!(reason = format!("{error:#}"), "the roster is not kept on disk");
            }
            stored = proof;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

pub(crate) async fn ask_peers(member: Arc<Member>) {
    let mut has_warned = false;
    loop {
        let known = member.known.get();
        if !member.follows_leader() {
            let member = &*member;
            let asked = known.others(member.seat).into_iter().map(|seat| async move {
                let answer = member.network.probe(seat, PATH_PEER_ROSTER, FETCH_EVERY).await;
                // A peer that sends anything but signed records achieves what a silent one does.
                let _ignored = answer.map(|bytes| member.known.learn(&bytes));
            });
            futures::future::join_all(asked).await;
        }
        if member.known.get().grant(member.seat).is_none() && !std::mem::replace(&mut has_warned, true) {
            warn!(
                node_id = member.seat.0,
                "no roster that this node knows lists its seat; it waits until `dstack cluster join` is active, and needs that command's \
                 roster.bin beside the genesis document if no seat that it knows still runs"
            );
        }
        tokio::time::sleep(FETCH_EVERY).await;
    }
}
