//! Sampler that follows callers up to a rate.
//!
//! A caller chooses its trace id and its sampled flag, so a ratio over trace ids does not limit it.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use opentelemetry::trace::{Link, SpanKind, TraceContextExt as _, TraceId, TraceState};
use opentelemetry::{Context, KeyValue};
use opentelemetry_sdk::trace::{Sampler, SamplingDecision, SamplingResult, ShouldSample};

/// The spans that may begin a trace. Background work uses the other ones too, and is not traced.
const ROOTS: [&str; 3] = ["client.release", "node.release", "node.get_app_key"];
/// The span that continues another node's trace.
const OF_NODES: &str = "holder.answer";
/// Traces continued in a second: of all guests together, and of all other nodes together.
const OF_GUESTS_MAX: u32 = 20;
const OF_NODES_MAX: u32 = 500;

#[derive(Debug, Clone)]
pub(crate) struct BoundedSampler {
    own: Sampler,
    of_guests: Arc<Allowance>,
    of_nodes: Arc<Allowance>,
}

impl BoundedSampler {
    pub(crate) fn new(ratio: f64) -> Self {
        Self { own: Sampler::TraceIdRatioBased(ratio), of_guests: Allowance::of(OF_GUESTS_MAX), of_nodes: Allowance::of(OF_NODES_MAX) }
    }
}

impl ShouldSample for BoundedSampler {
    fn should_sample(
        &self,
        parent: Option<&Context>,
        trace_id: TraceId,
        name: &str,
        kind: &SpanKind,
        attributes: &[KeyValue],
        links: &[Link],
    ) -> SamplingResult {
        let parent = parent.map(|context| context.span().span_context().clone()).filter(|parent| parent.is_valid());
        let is_sampled = match parent {
            None if ROOTS.contains(&name) => return self.own.should_sample(None, trace_id, name, kind, attributes, links),
            None => false,
            Some(parent) if parent.is_remote() => {
                let allowance = if name == OF_NODES { &self.of_nodes } else { &self.of_guests };
                parent.is_sampled() && allowance.take(Instant::now())
            }
            Some(parent) => parent.is_sampled(),
        };
        let decision = if is_sampled { SamplingDecision::RecordAndSample } else { SamplingDecision::Drop };
        SamplingResult { decision, attributes: Vec::new(), trace_state: TraceState::default() }
    }
}

/// A number that is granted anew each second.
#[derive(Debug)]
struct Allowance {
    per_second: u32,
    /// The start of the current second, and what was taken since.
    taken: Mutex<(Instant, u32)>,
}

impl Allowance {
    fn of(per_second: u32) -> Arc<Self> {
        Arc::new(Self { per_second, taken: Mutex::new((Instant::now(), 0)) })
    }

    fn take(&self, now: Instant) -> bool {
        let (since, taken) = &mut *self.taken.lock().unwrap_or_else(PoisonError::into_inner);
        if now.duration_since(*since) >= Duration::from_secs(1) {
            (*since, *taken) = (now, 0);
        }
        *taken = taken.saturating_add(1);
        *taken <= self.per_second
    }
}

#[cfg(test)]
mod tests {
    use opentelemetry::trace::{SpanContext, SpanId, TraceFlags};

    use super::*;

    fn samples(sampler: &BoundedSampler, name: &str, flags: Option<TraceFlags>) -> bool {
        // The ratio sampler takes this id at any ratio above 0.
        let id = TraceId::from(1);
        let parent = flags.map(|flags| SpanContext::new(id, SpanId::from(1), flags, true, TraceState::default()));
        let parent = parent.map(|parent| Context::new().with_remote_span_context(parent));
        sampler.should_sample(parent.as_ref(), id, name, &SpanKind::Server, &[], &[]).decision == SamplingDecision::RecordAndSample
    }

    #[test]
    fn guests_force_traces_only_up_to_their_allowance_and_take_none_from_nodes() {
        let (began, sampler) = (Instant::now(), BoundedSampler::new(0.5));
        assert!(!samples(&sampler, "node.release", Some(TraceFlags::NOT_SAMPLED)));
        let forced = (0..1000).map(|_| u64::from(samples(&sampler, "node.release", Some(TraceFlags::SAMPLED)))).sum::<u64>();
        let allowed = u64::from(OF_GUESTS_MAX);
        assert!((allowed..=allowed * (began.elapsed().as_secs() + 1)).contains(&forced), "{forced}");
        assert!(samples(&sampler, OF_NODES, Some(TraceFlags::SAMPLED)));
        assert!(sampler.of_guests.take(Instant::now() + Duration::from_secs(1)));
    }

    #[test]
    fn only_a_key_request_begins_a_trace() {
        assert!(samples(&BoundedSampler::new(1.0), "node.release", None));
        assert!(!samples(&BoundedSampler::new(0.0), "node.release", None));
        assert!(!samples(&BoundedSampler::new(1.0), "peer.call", None));
    }
}
