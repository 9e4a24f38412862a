//! Verification and proposal of a new collateral bundle, which this node fetched or an operator imported.
//!
//! Never: decides what may be pinned; `apply` does. Source: ADR 0010.

use std::sync::Arc;
use std::time::Duration;

use dstack_actors::ports::{Log, Now, read};
use dstack_ledger::ClusterDefinition;
use dstack_ledger::commands::collateral::{PinContext, check_pin};
use dstack_ledger::commands::upgrade;
use dstack_protocol::collateral::Pin;
use dstack_protocol::command::{Command, CommandAnswer};
use dstack_protocol::{Refusal, RefusalCode};

use super::pinned_collateral::Pinned;

const PATIENCE: Duration = Duration::from_secs(8);

#[derive(Clone)]
pub(crate) struct CollateralProposer {
    pub(crate) definition: Arc<ClusterDefinition>,
    pub(crate) log: Arc<dyn Log>,
    pub(crate) pinned: Arc<Pinned>,
    pub(crate) now: Now,
}

impl CollateralProposer {
    /// Verifies a bundle at this node's time and stages it for connections between nodes.
    ///
    /// # Errors
    /// The first check that fails.
    pub(crate) async fn stage(&self, pin: &Pin) -> Result<(), Refusal> {
        let context = read(&*self.log, PinContext::of)?.at((self.now)());
        let bundle = self.verify(context, pin).await?;
        self.pinned.stage(bundle);
        Ok(())
    }

    /// Verifies a bundle at log time and proposes it, so that an invalid one costs no log entry.
    ///
    /// # Errors
    /// The first check that fails, or the refusal of the proposal.
    pub(crate) async fn propose(&self, pin: Pin) -> Result<CommandAnswer, Refusal> {
        let context = read(&*self.log, PinContext::of)?;
        self.verify(context, &pin).await?;
        let answer = self.log.propose(Command::Collateral(pin), PATIENCE).await?;
        match answer.outcomes.first().and_then(|outcome| RefusalCode::from_number(outcome.code)) {
            None => Ok(answer),
            Some(code) => Err(Refusal::new(code, "collateral that the log accepts", "rejected; it is recorded")),
        }
    }

    /// Verifies on a blocking thread, guarded against the parsers' panics.
    async fn verify(&self, context: PinContext, pin: &Pin) -> Result<dstack_attest::CollateralBundle, Refusal> {
        let (definition, pin) = (Arc::clone(&self.definition), pin.clone());
        let verify =
            tokio::task::spawn_blocking(move || dstack_runtime::guard::run(|| check_pin(&context, definition.roots(), &pin))).await;
        match verify {
            Ok(Ok(verdict)) => verdict,
            _ => Err(Refusal::new(RefusalCode::InternalParser, "a verdict", "the parser failed on this bundle")),
        }
    }

    /// Takes a pin from an operator.
    ///
    /// # Errors
    /// The first rule broken; [`RefusalCode::NotYet`] where it is good and the log cannot take it at once: then this node goes on trying.
    pub(crate) async fn import(&self, pin: Pin) -> Result<CommandAnswer, Refusal> {
        // Two builds might judge an odd bundle differently, which would be a fork. The bundles that nodes fetch and compose are not held up,
        // so that one node cannot let the collateral expire by a false statement of its build.
        if read(&*self.log, upgrade::is_mixed)? {
            return Err(Refusal::new(RefusalCode::BuildsMixed, "nodes that all run one release", "builds of different formats"));
        }
        self.stage(&pin).await?;
        let proposed = self.propose(pin).await;
        proposed.map_err(|refusal| match refusal.code {
            RefusalCode::CollateralInvalid | RefusalCode::NoLeader | RefusalCode::NoQuorum | RefusalCode::DeadlineExceeded => {
                let got = format!("kept here and proposed again: {}: {}", refusal.code, refusal.got);
                Refusal::new(RefusalCode::NotYet, "the log takes the bundle", got).retry_after(2_000)
            }
            _ => refusal,
        })
    }
}
