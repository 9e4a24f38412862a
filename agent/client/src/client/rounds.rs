//! Rounds of one release request: the first answer, and further ones after bad partials.
//!
//! Never: combines partials that came through different nodes.
//! Source: threshold.md §2.2.

use std::collections::BTreeSet;
use std::collections::btree_map::{BTreeMap, Entry};
use std::ops::Range;

use dstack_audit::{CommittedIntent, verify_receipt};
use dstack_protocol::release::{Intent, KeyClass, Out, ReleaseRequest};
use dstack_protocol::rpc::{PATH_RELEASE, ReleaseAnswer, ReleaseAsk};
use dstack_protocol::{NodeIndex, RefusalCode, Wire as _};
use dstack_threshold::answer::RecipientKey;
use hyper::Method;

use super::KmsClient;
use crate::channel::NodeRequest;
use crate::error::{BadPartial, ClientError, NodeFault};
use crate::failover::first_answer;
use crate::metrics;
use crate::nodes::NODES_MAX;
use crate::partials::{Collected, Collector};
use crate::pin::Pin;
use crate::release::ReleasedKeys;
use crate::session::Session;

/// Most rounds for one release request: the first, and those after bad partials.
const ROUNDS_MAX: usize = 16;
/// After this many answers without keys a node is left out, so that its answers no longer hide the faults of the others.
const ANSWERS_PER_NODE_MAX: usize = 4;

/// One signed release request, sent in several rounds with the same bytes.
pub(super) struct PendingRelease<'a> {
    pub(super) client: &'a KmsClient,
    pub(super) session: &'a Session,
    pub(super) request: &'a ReleaseRequest,
    pub(super) sig: [u8; 64],
    pub(super) own: Intent,
    pub(super) request_id: &'a str,
}

/// The partials that came through one node. It can forge them in any holder's name, so they never affect what other nodes are asked.
struct Relayed<'a> {
    collector: Collector<'a>,
    /// The holders that its answers named, in the order of their first appearance.
    holders: Vec<NodeIndex>,
    /// The positions in `holders` that are excluded although their partials are valid by themselves. They wrap around.
    suspects: Range<usize>,
    /// The number of its answers whose partials did not combine.
    failures: usize,
}

impl Relayed<'_> {
    fn take(&mut self, mut outs: Vec<Out>, committed: &CommittedIntent) -> Result<Collected, ClientError> {
        for out in &outs {
            if self.holders.len() < NODES_MAX && !self.holders.contains(&out.index) {
                self.holders.push(out.index);
            }
        }
        outs.retain(|out| self.holders.contains(&out.index));
        let bad_before = self.collector.bad().len();
        let collected = self.collector.take(&outs, committed)?;
        if matches!(collected, Collected::Short { .. }) {
            self.failures += 1;
            // If no further partial is invalid by itself, one more holder is excluded each time.
            self.suspects.end += usize::from(self.collector.bad().len() == bad_before);
        }
        Ok(collected)
    }

    /// The holders that this node is asked to leave out.
    fn exclude(&self) -> Vec<NodeIndex> {
        let suspects = self.holders.iter().copied().cycle().skip(self.suspects.start).take(self.suspects.len());
        suspects.chain(self.collector.bad().iter().map(|one| one.index)).collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// Replaces the suspects by the next holder, because the node gave no answer without them.
    fn suspect_next(&mut self) {
        if !self.suspects.is_empty() {
            self.suspects = self.suspects.end..self.suspects.end + 1;
        }
    }
}

impl PendingRelease<'_> {
    pub(super) async fn run(&self, recipient: &RecipientKey, pin: &Pin) -> Result<ReleasedKeys, ClientError> {
        let client = self.client;
        let mut relays: BTreeMap<usize, Relayed<'_>> = BTreeMap::new();
        // The nodes that are left out, and the faults of the others if none of them answered in the latest round.
        let (mut left_out, mut refused) = (BTreeMap::new(), Vec::new());
        let mut last = None;
        for _round in 0..ROUNDS_MAX {
            let order: Vec<usize> = client.nodes.order().into_iter().filter(|index| !left_out.contains_key(index)).collect();
            let outcome = self.ask(&order, &relays).await;
            let answerer = outcome.as_ref().ok().map(|(index, _)| index);
            for index in order.iter().take_while(|index| Some(*index) != answerer) {
                relays.entry(*index).and_modify(Relayed::suspect_next);
            }
            let (index, (mut answer, committed)) = match outcome {
                Ok(answered) => answered,
                Err(faults) => {
                    refused = faults;
                    let has_suspects = |index| relays.get(index).is_some_and(|relayed| !relayed.suspects.is_empty());
                    if refused.iter().any(|(index, fault)| fault.refusal().is_some() && !fault.is_final() && has_suspects(index)) {
                        continue;
                    }
                    break;
                }
            };
            refused.clear();
            let relayed = match relays.entry(index) {
                Entry::Occupied(entry) => entry.into_mut(),
                Entry::Vacant(entry) => {
                    let collector = Collector::new(self.request, recipient, pin)?;
                    entry.insert(Relayed { collector, holders: Vec::new(), suspects: 0..0, failures: 0 })
                }
            };
            match relayed.take(std::mem::take(&mut answer.outs), &committed)? {
                Collected::Keys(keys, holders) => {
                    let bad = bad_partials(&relays, &holders);
                    return self.finish(keys, holders, answer, committed, bad);
                }
                Collected::ReceiptContradicted(error) => {
                    tracing::warn!(node = client.nodes.name(index), reason = %error, "receipt contradicted by the holders");
                    left_out.insert(index, client.reject_answer(index, NodeFault::Receipt(error)));
                }
                Collected::Short { pool, source } => {
                    let (node, exclude) = (client.nodes.name(index), relayed.exclude());
                    tracing::warn!(node, ?exclude, ?pool, reason = %source, "partials do not combine, asking others");
                    if relayed.failures >= ANSWERS_PER_NODE_MAX {
                        left_out.insert(index, client.reject_answer(index, NodeFault::Partials(source.clone())));
                    }
                    last = Some(source);
                }
            }
        }
        // Like a refusal, bad partials are final only if two nodes relayed them and have no better ones.
        let may_recover = |index| refused.iter().any(|(other, fault)| *other == index && !is_too_few(fault));
        let exhausted = relays.iter().filter(|(index, relayed)| relayed.failures > 0 && !may_recover(**index)).count();
        Err(match last {
            Some(source) if exhausted >= client.nodes.order().len().min(2) => {
                ClientError::Partials { bad: bad_partials(&relays, &[]), source }
            }
            _ => client.failed(left_out.into_iter().chain(refused).collect()),
        })
    }

    /// The first answer whose receipt verifies.
    async fn ask(
        &self,
        order: &[usize],
        relays: &BTreeMap<usize, Relayed<'_>>,
    ) -> Result<(usize, (ReleaseAnswer, CommittedIntent)), Vec<(usize, NodeFault)>> {
        let client = self.client;
        first_answer(order, client.settings.hedge_after, |index| async move {
            let exclude = relays.get(&index).map(Relayed::exclude).unwrap_or_default();
            let ask = ReleaseAsk { request: self.request.clone(), sig: self.sig, exclude, ticket: client.ticket.clone() };
            let node_request = NodeRequest {
                method: Method::POST,
                path: PATH_RELEASE,
                body: ask.encode().into(),
                request_id: self.request_id,
                timeout: client.settings.request_timeout,
            };
            let answer: ReleaseAnswer = self.session.channel.ask(&client.nodes, index, &node_request).await?;
            match verify_receipt(&answer.receipt, &self.own) {
                Ok(committed) => Ok((answer, committed)),
                Err(error) => Err(client.reject_answer(index, NodeFault::Receipt(error))),
            }
        })
        .await
    }

    fn finish(
        &self,
        keys: Vec<dstack_threshold::keys::TypedKey>,
        holders: Vec<NodeIndex>,
        answer: ReleaseAnswer,
        committed: CommittedIntent,
        bad: Vec<BadPartial>,
    ) -> Result<ReleasedKeys, ClientError> {
        let generation = self.request.generation;
        if !bad.is_empty() {
            metrics::bad_partials(bad.len());
            for one in &bad {
                tracing::error!(holder = %one.index, reason = %one.fault, "bad partial dropped: a holder or a relay lies");
            }
        }
        // threshold.md §1.4: a consumer that holds a KCV refuses a key whose KCV differs.
        let is_derived = keys.iter().all(|key| key.class() != KeyClass::File);
        if let Some(store) = self.client.kcvs.as_ref().filter(|_| is_derived && generation == self.client.pin().generation) {
            store.admit(generation, &self.request.key_requests, &keys)?;
        }
        let (key_requests, request_id) = (self.request.key_requests.clone(), self.request_id.to_owned());
        Ok(ReleasedKeys { keys, key_requests, generation, receipt: answer.receipt, committed, holders, bad, request_id })
    }
}

/// One bad partial for each holder that has any, except the holders whose partials were `used` in the end.
fn bad_partials(relays: &BTreeMap<usize, Relayed<'_>>, used: &[NodeIndex]) -> Vec<BadPartial> {
    let bad = relays.values().flat_map(|relayed| relayed.collector.bad()).filter(|one| !used.contains(&one.index));
    bad.map(|one| (one.index, one)).collect::<BTreeMap<_, _>>().into_values().collect()
}

fn is_too_few(fault: &NodeFault) -> bool {
    fault.refusal().is_some_and(|refusal| refusal.code == RefusalCode::NotEnoughPartials)
}
