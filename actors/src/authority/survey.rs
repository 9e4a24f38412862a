//! Periodic check of the authority, so that an operator learns of a fault before a guest does.
//!
//! A node can have its share and a quorum, and still refuse every app: its authority is silent, has the roots of another KMS, or does not
//! allow the node. The survey asks the questions that do not depend on an app, and keeps their refusal for the status document.
//!
//! Never: makes a view, because an idle cluster must write nothing to its log; decides about a guest.
//! Source: ADR 0024; ADR 0069.

use std::time::Duration;

use dstack_authority::chain::ChainView;
use dstack_protocol::{Refusal, RefusalCode};
use dstack_runtime::blocking;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use super::{OwnAuthority, Views, internal, lock, node_refusal, refusal_of};
use crate::metrics;

const INTERVAL: Duration = Duration::from_secs(30);
/// The interval after a refusal, when an operator is likely to be waiting for the effect of a remedy.
const INTERVAL_AFTER_REFUSAL: Duration = Duration::from_secs(10);
/// How often the applied state is looked at for a change that makes the last result obsolete.
const STATE_INTERVAL: Duration = Duration::from_secs(1);

impl OwnAuthority {
    /// The refusal that every app which asks the authority would get from this node, as of the last survey.
    #[must_use]
    pub fn obstacle(&self) -> Option<Refusal> {
        lock(&self.0.obstacle).clone()
    }

    /// Surveys the authority for the life of the node.
    pub async fn watch(self) {
        loop {
            let premises = self.premises();
            let result = self.survey().await;
            let due = Instant::now() + if result.is_ok() { INTERVAL } else { INTERVAL_AFTER_REFUSAL };
            self.record(result.err());

            while Instant::now() < due && self.premises() == premises {
                sleep(STATE_INTERVAL).await;
            }
        }
    }

    /// The parts of the applied state on which a survey depends: the roots, and the action that set the chain.
    fn premises(&self) -> (Vec<[u8; 32]>, Option<[u8; 32]>) {
        (self.root_hashes(), self.views().and_then(|views| views.chain_action()))
    }

    fn record(&self, obstacle: Option<Refusal>) {
        // These say nothing about the authority: the cluster is still forming, or anonymous lookups have taken all slots.
        let unrelated = [RefusalCode::RootMissing, RefusalCode::NoGenesis, RefusalCode::Overloaded];
        if obstacle.as_ref().is_some_and(|refusal| unrelated.contains(&refusal.code)) {
            return;
        }
        let before = std::mem::replace(&mut *lock(&self.0.obstacle), obstacle.clone()).map(|refusal| refusal.code);
        match obstacle {
            Some(Refusal { code, expected, got, .. }) if before != Some(code) => {
                warn!(%code, expected, got, "apps that ask the authority are refused once their leases end");
            }
            None if before.is_some() => info!("the authority can approve apps again"),
            Some(_) | None => {}
        }
    }

    async fn survey(&self) -> Result<(), Refusal> {
        let Some(views) = self.views().filter(|views| views.has_chain()) else {
            self.0.authority.chain().inspect(|chain| chain.end_survey());
            self.check(None).await?;
            return self.check_node().await;
        };
        let view = self.survey_chain(views).await?;
        self.check(Some(view.clone())).await?;

        // `check_node` would wait for a view in the log.
        let Some(info) = self.attested_node().await? else { return Ok(()) };
        let (query, this) = (self.node_query(info.clone()).at(Some(view)), self.clone());
        let asked = blocking::spawn(move || this.0.authority.ask(&query, (this.0.now)())).await.map_err(|error| internal(&error))?;
        asked.map(drop).map_err(|error| node_refusal(refusal_of(error, &self.root_hashes()), &info))
    }

    async fn check(&self, view: Option<ChainView>) -> Result<(), Refusal> {
        let (this, is_webhook) = (self.clone(), view.is_none());
        let checked = blocking::spawn(move || this.0.authority.check(view.as_ref(), &this.root_hashes()));
        let checked = checked.await.map_err(|error| internal(&error))?;
        // A success must not hide that the logs of a chain could not be read.
        if is_webhook || checked.is_err() {
            self.note(&checked);
        }
        checked.map_err(|error| refusal_of(error, &self.root_hashes()))
    }

    /// Reads the calls that wait, and returns the newest blocks of this node's providers. Unreadable logs keep no app from its keys.
    async fn survey_chain(&self, views: &Views) -> Result<ChainView, Refusal> {
        let (known, view) = (views.waiting_calls(), views.observe_alone().await);
        let surveyed = match &view {
            Ok(view) => views.update_survey(view.clone()).await,
            Err(refusal) => Err(refusal.clone()),
        };
        metrics::view(metrics::outcome(&surveyed));
        match surveyed {
            Ok(()) => self.note(&Ok(())),
            Err(refusal) => {
                warn!(code = %refusal.code, expected = refusal.expected, got = refusal.got, "the chain cannot be read");
                self.note_failure(&refusal);
            }
        }
        for call in views.waiting_calls().iter().filter(|call| !known.contains(call)) {
            warn!(id = %call.id, target = %call.target, due_s = call.due_s, call = call.call, "a call to a contract waits for its delay");
        }
        view
    }
}
