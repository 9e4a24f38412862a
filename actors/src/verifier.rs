//! Thread pool for evidence verification.
//!
//! Verification is CPU-bound, so it has its own threads and a bounded queue that refuses early.
//!
//! Never: caches a result (the verification function does), decides policy.
//! Source: architecture.md §6.

use std::sync::Arc;
use std::time::Instant;

use actix::Message;
use dstack_attest::VerifiedIdentity;
use dstack_protocol::Refusal;

use crate::mailbox::{Gate, of_mailbox};
use crate::metrics;
use crate::pool::{Pool, Serve};
use crate::ports::{Now, VerifyEvidence};

const NAME: &str = "verifier";

/// One thread of the pool.
struct Verifier {
    verify_evidence: VerifyEvidence,
    now: Now,
}

#[derive(Message)]
#[rtype(result = "Result<Arc<VerifiedIdentity>, Refusal>")]
struct Verify {
    evidence: Arc<[u8]>,
    collateral_id: [u8; 32],
}

impl Serve<Verify> for Verifier {
    fn serve(&mut self, message: Verify) -> Result<Arc<VerifiedIdentity>, Refusal> {
        let began = Instant::now();
        let verdict = (self.verify_evidence)(&message.evidence, &message.collateral_id, (self.now)());
        metrics::stage("verify", began.elapsed());
        verdict
    }
}

/// Handle to the pool.
#[derive(Clone)]
pub struct VerifierPool {
    pool: Pool<Verifier>,
    gate: Gate,
}

impl VerifierPool {
    /// Starts `threads` threads with room for `capacity` jobs, including queued ones. Must be called inside an actix system.
    #[must_use]
    pub fn start(threads: usize, capacity: usize, verify_evidence: VerifyEvidence, now: Now) -> Self {
        let pool = Pool::start(threads, move || Verifier { verify_evidence: Arc::clone(&verify_evidence), now: Arc::clone(&now) });
        Self { pool, gate: Gate::new(NAME, capacity) }
    }

    /// Verifies evidence with the collateral bundle of that id.
    ///
    /// # Errors
    /// The reason why verification failed, or [`dstack_protocol::RefusalCode::Overloaded`] at once if the pool is full.
    pub async fn verify(&self, evidence: Arc<[u8]>, collateral_id: [u8; 32]) -> Result<Arc<VerifiedIdentity>, Refusal> {
        let _place = self.gate.enter()?;
        self.pool.send(Verify { evidence, collateral_id }).await.map_err(|error| of_mailbox(NAME, error))?
    }

    /// The remaining capacity.
    #[must_use]
    pub fn free(&self) -> usize {
        self.gate.free()
    }
}
