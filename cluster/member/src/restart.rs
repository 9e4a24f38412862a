//! The wait of a node that starts on its own records, and the operators' consent that ends it.
//!
//! The host may have put an older disk in place. Until the other voters have told where the log stands and this node has applied that much,
//! it serves, signs and deals nothing. Source: ADR 0056.

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use dstack_actors::ports::read;
use dstack_ledger::start::Step;
use dstack_protocol::resume::Resume;
use dstack_protocol::{Refusal, RefusalCode};
use dstack_raft::{Electorate, Restart};
use dstack_threshold::node_key::verify;
use tokio::time::Instant;
use tracing::{info, warn};

use crate::member::Member;

const READ_PATIENCE: Duration = Duration::from_secs(2);
const READ_PAUSE: Duration = Duration::from_millis(50);
/// Time after which the wait is logged. An ordinary restart is over sooner.
const WARN_AFTER: Duration = Duration::from_secs(1);

/// The state of a node that waits for the confirmation of its records.
#[derive(Debug, Clone)]
pub struct Waiting {
    /// Random, so that a consent holds for this start only.
    pub start_id: [u8; 32],
    /// A description for operators.
    pub waits_for: String,
    /// The operators who have consented.
    pub approvals: BTreeSet<[u8; 32]>,
    since: Instant,
    logged: String,
}

/// The details of the wait. The phase tells whether it lasts.
pub(crate) struct Wait(Mutex<Waiting>);

impl Wait {
    pub(crate) fn new() -> anyhow::Result<Self> {
        let mut start_id = [0; 32];
        getrandom::fill(&mut start_id).map_err(|error| anyhow::anyhow!("randomness: {error}"))?;
        let waits_for = "the reports of the other nodes".to_owned();
        let waiting = Waiting { start_id, waits_for, approvals: BTreeSet::new(), since: Instant::now(), logged: String::new() };
        Ok(Self(Mutex::new(waiting)))
    }

    fn lock(&self) -> MutexGuard<'_, Waiting> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Member {
    /// `Some` until this node knows that its records are not those of an older disk.
    pub fn waiting(&self) -> Option<Waiting> {
        self.raft.phase().is_restarting().then(|| self.wait.lock().clone())
    }

    /// Takes an operator's consent to go on with the reports of a bare majority.
    ///
    /// # Errors
    /// [`RefusalCode::StaleVersion`] unless this start of this node waits; [`RefusalCode::BadApproval`].
    pub fn resume(&self, consent: &Resume) -> Result<(), Refusal> {
        let is_operator = read(&*self.log, |state| state.governance.operators.keys.contains(&consent.operator))?;
        let signed = Resume::signed_bytes(self.definition.cluster_id(), consent.seat, &consent.start_id);
        if !is_operator || !verify(&consent.operator, &signed, &consent.sig) {
            return Err(Refusal::new(RefusalCode::BadApproval, "a signature by an operator in force", hex::encode(consent.operator)));
        }
        let mut waiting = self.wait.lock();
        if !self.raft.phase().is_restarting() || (consent.seat, consent.start_id) != (self.seat, waiting.start_id) {
            return Err(Refusal::new(RefusalCode::StaleVersion, "a start of this node that waits", "another"));
        }
        if waiting.approvals.insert(consent.operator) {
            warn!(operator = hex::encode(consent.operator), "an operator consents that this node goes on, although its disk may be old");
        }
        Ok(())
    }

    /// Returns once this node votes, and has applied everything that was committed before its start.
    pub(crate) async fn confirm_records(&self, once_voting: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<()> {
        self.raft.confirm_records(self).await?;
        once_voting.await?;
        while let Err(error) = self.raft.linearizable_read(READ_PATIENCE).await {
            self.waits(format!("a leader: {error}"));
            tokio::time::sleep(READ_PAUSE).await;
        }
        self.raft.advance(Step::CaughtUp);
        let waited = self.wait.lock().since.elapsed();
        info!(elapsed_ms = waited.as_millis(), "the others confirmed this node's records");
        Ok(())
    }
}

impl Restart for Member {
    fn electorate(&self) -> Electorate {
        self.known.get().electorate()
    }

    fn has_consent(&self) -> bool {
        let approvals = self.waiting().map(|waiting| waiting.approvals).unwrap_or_default();
        let suffice = |operators: &dstack_protocol::state::Operators| operators.keys.intersection(&approvals).count() >= operators.k.into();
        !approvals.is_empty() && read(&*self.log, |state| suffice(&state.governance.operators)).unwrap_or(false)
    }

    fn waits(&self, reason: String) {
        let mut waiting = self.wait.lock();
        let class: String = reason.chars().filter(|char| !char.is_ascii_digit()).collect();
        if waiting.since.elapsed() >= WARN_AFTER && waiting.logged != class {
            warn!(reason, "this node may have started on an old disk, and waits; start the other nodes, or see `dstack cluster resume`");
            waiting.logged = class;
        }
        waiting.waits_for = reason;
    }
}
