//! The actor that takes part in key generation, and leads it when this node leads the log.
//!
//! Owns: this node's secrets of the open attempt, in memory only; when it looks at the state. Never: decides what is valid (`apply`
//! and the threshold core do). Of an attempt nothing is persisted outside the log but the finished share, sealed, before `Ready`: a
//! restart before `Ready` makes the attempt fail, one after it does not. Source: threshold.md §3, §6.

mod attempt;
mod observation;
mod participation;
mod parts;
mod shares;

use std::time::Duration;

use actix::{Actor, ActorFutureExt, AsyncContext, Context, Handler, Message, WrapFuture};
use dstack_protocol::ceremony::{Open, What};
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

/// How often the state is looked at, beside every change.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Attempts that the leader opens by itself. Each aborted one leaves its last dealer one bit of choice (threshold.md §3), so after
/// these the operators decide.
pub const ATTEMPTS_UNATTENDED_MAX: u32 = 8;

/// See the module text.
pub struct Ceremony {
    parts: Parts,
    participation: Option<Participation>,
    busy: bool,
}

impl Ceremony {
    /// An actor that knows nothing of earlier attempts.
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
        // The state says where the attempt is; what this node held for it is gone, and the attempt times out.
        self.participation = None;
        self.busy = false;
    }
}

/// The state changed: look now.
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
            // What an attempt left behind is wiped with it, once its roots are in use or it was aborted.
            *participation = None;
            open_next(parts, &observation).await
        }
    }
}

/// Opens an attempt for every root that the cluster lacks: all of them at genesis, later those that its first release did not have.
async fn open_next(parts: &Parts, observation: &Observation) -> Result<(), Refusal> {
    let ready = parts.log.leads() && observation.beacon.is_some() && !observation.signers.is_empty();
    if observation.missing_roots.is_empty() || !ready || observation.attempts_failed >= ATTEMPTS_UNATTENDED_MAX {
        return Ok(());
    }
    let open = Open {
        generation: Generation(0),
        what: What::Dkg,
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
