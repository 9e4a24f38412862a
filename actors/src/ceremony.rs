//! Actor for distributed key generation.
//!
//! Every node takes part in an attempt, and the Raft leader also opens and closes it. Outside the log, only the finished share is
//! persisted: it is sealed before `Ready`. A restart before `Ready` therefore fails the attempt, and a later one does not.
//!
//! Owns: this node's secrets of the open attempt, the polling of the state.
//! Never: decides what is valid (`apply` and the threshold core do).
//! Source: threshold.md §3, §6.

mod attempt;
mod observation;
mod participation;
mod parts;
mod shares;

use std::time::Duration;

use actix::{Actor, ActorFutureExt, AsyncContext, Context, Handler, Message, WrapFuture};
use dstack_protocol::ceremony::{CeremonyKind, Open};
use dstack_protocol::command::Command;
use dstack_protocol::{Epoch, Generation, Refusal, RefusalCode};
use tracing::{info, warn};

use self::observation::{Observation, observe};
use self::participation::Participation;
#[cfg(feature = "insecure-test-export")]
pub use self::parts::Export;
use self::parts::propose;
pub use self::parts::{Parts, ShareFiles, VerifyNodeEvidence};
use crate::ports::read;

/// The state is polled at this interval and after every change.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Limit on the attempts that the leader opens without the operators. Each abort lets the last dealer bias the key by one bit (threshold.md
/// §3).
pub const ATTEMPTS_UNATTENDED_MAX: u32 = 8;

/// The key generation actor of one node.
pub struct Ceremony {
    parts: Parts,
    participation: Option<Participation>,
    busy: bool,
}

impl Ceremony {
    #[must_use]
    pub fn new(parts: Parts) -> Self {
        Self { parts, participation: None, busy: false }
    }

    fn poll(&mut self, context: &mut Context<Self>) {
        if self.busy {
            return;
        }
        self.busy = true;
        let (parts, participation) = (self.parts.clone(), self.participation.take());
        let step = async move {
            let mut participation = participation;
            let outcome = advance(&parts, &mut participation).await;
            (participation, outcome)
        };
        context.spawn(step.into_actor(self).map(|(participation, outcome), this, _context| {
            this.participation = participation;
            this.busy = false;
            if let Err(refusal) = outcome
                && !refusal.code.retryable()
                && refusal.code != RefusalCode::Duplicate
                && refusal.code != RefusalCode::OutOfOrder
            {
                warn!(code = %refusal.code, expected = refusal.expected, got = refusal.got, "ceremony step refused");
            }
        }));
    }
}

impl Actor for Ceremony {
    type Context = Context<Self>;

    fn started(&mut self, context: &mut Self::Context) {
        context.set_mailbox_capacity(64);
        context.run_interval(POLL_INTERVAL, |this, context| this.poll(context));
    }
}

impl actix::Supervised for Ceremony {
    fn restarting(&mut self, _context: &mut Self::Context) {
        // This node's secrets of the attempt are dropped, so the attempt will time out.
        self.participation = None;
        self.busy = false;
    }
}

/// Makes the actor poll the state at once.
#[derive(Message)]
#[rtype(result = "()")]
pub struct StateChanged;

impl Handler<StateChanged> for Ceremony {
    type Result = ();
    fn handle(&mut self, _message: StateChanged, context: &mut Self::Context) {
        self.poll(context);
    }
}

async fn advance(parts: &Parts, participation: &mut Option<Participation>) -> Result<(), Refusal> {
    let observation = read(&*parts.log, |state| observe(parts, state))?;
    for root in &observation.roots {
        shares::take(parts, participation, &observation, root)?;
    }
    match &observation.attempt {
        Some(open) => attempt::take_part(parts, participation, &observation, open).await,
        None => {
            // The attempt has completed or was aborted, so its secrets are wiped.
            *participation = None;
            open_next(parts, &observation).await
        }
    }
}

/// Opens one attempt for all missing roots: every root at genesis, and later those that a newer release introduced.
async fn open_next(parts: &Parts, observation: &Observation) -> Result<(), Refusal> {
    let ready = parts.log.leads() && observation.beacon.is_some() && !observation.signers.is_empty();
    if observation.missing_roots.is_empty() || !ready || observation.attempts_failed >= ATTEMPTS_UNATTENDED_MAX {
        return Ok(());
    }
    let open = Open {
        generation: Generation(0),
        what: CeremonyKind::Dkg,
        old_epoch: Epoch(0),
        new_epoch: observation.new_epoch,
        attempt: observation.attempts.saturating_add(1),
        t: observation.t,
        roots: observation.missing_roots.clone(),
        dealers: observation.signers.clone(),
        holders: observation.signers.clone(),
    };
    let roots: Vec<&str> = open.roots.iter().map(|root| root.name()).collect();
    info!(attempt = open.attempt, ?roots, "opening key generation");
    propose(parts, Command::Open(open)).await
}
