//! Limits on concurrent queries to the authority.
//!
//! A guest can vary its measurements, app id and ticket, and a node can replay a request with other tickets. Queries are therefore counted
//! by the attested device and the authenticated sender. A query queues at its narrowest limit first, so a flood waits behind itself.
//!
//! Source: ADR 0048.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use dstack_protocol::{NodeIndex, Refusal, RefusalCode};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Limit on concurrent queries for which requests wait.
const QUERIES_MAX: usize = 64;
/// Limit on those of one origin.
const ORIGIN_QUERIES_MAX: usize = 32;
/// Limit on those of one origin about one device.
const DEVICE_QUERIES_MAX: usize = 8;
/// Separate limit on concurrent renewals of guests' leases.
const RENEWALS_MAX: usize = 16;
/// How long a request waits for a slot. It is shorter than a coordinator's wait for a holder.
const WAIT_MAX: Duration = Duration::from_secs(2);

/// The account to which a query is charged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Origin {
    /// The node whose connection delivered the request, or index 0 for this node's own clients.
    Sender(NodeIndex),
    /// A later step of a request that the authority has approved, after its lease has ended.
    Recheck,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Scope {
    Device(Origin, String),
    Origin(Origin),
    All,
    Renewals,
}

/// The right to one query, released on drop.
pub(super) type Slot = Vec<OwnedSemaphorePermit>;

/// A semaphore for each scope that is in use.
#[derive(Default)]
pub(super) struct Slots(Mutex<BTreeMap<Scope, Arc<Semaphore>>>);

impl Slots {
    /// Waits for a slot in order of arrival.
    pub(super) async fn take(&self, origin: Origin, device_id: &str) -> Result<Slot, Refusal> {
        let (deadline, mut slot) = (tokio::time::Instant::now() + WAIT_MAX, Slot::new());
        for (scope, limit, which) in [
            (Scope::Device(origin, device_id.to_owned()), DEVICE_QUERIES_MAX, "about one device"),
            (Scope::Origin(origin), ORIGIN_QUERIES_MAX, "for one node"),
            (Scope::All, QUERIES_MAX, "in total"),
        ] {
            let Ok(Ok(permit)) = tokio::time::timeout_at(deadline, self.semaphore(scope, limit).acquire_owned()).await else {
                let expected = format!("at most {limit} concurrent queries to the authority {which}");
                return Err(Refusal::new(RefusalCode::Overloaded, expected, "more").retry_after(1000));
            };
            slot.push(permit);
        }
        Ok(slot)
    }

    pub(super) fn try_take_for_renewal(&self) -> Option<Slot> {
        self.semaphore(Scope::Renewals, RENEWALS_MAX).try_acquire_owned().ok().map(|permit| vec![permit])
    }

    fn semaphore(&self, scope: Scope, limit: usize) -> Arc<Semaphore> {
        let mut scopes = self.0.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        // Each permit and each waiter holds a reference.
        scopes.retain(|_, semaphore| Arc::strong_count(semaphore) > 1);
        Arc::clone(scopes.entry(scope).or_insert_with(|| Arc::new(Semaphore::new(limit))))
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn no_device_or_node_takes_all_slots() {
        let (slots, mut held) = (Slots::default(), Vec::new());
        let mut flood = |sender: u16, devices: usize| {
            let origin = Origin::Sender(NodeIndex(sender));
            let take = |number: usize| tokio::task::unconstrained(slots.take(origin, &(number % devices).to_string())).now_or_never();
            held.extend((0..100).filter_map(take).flatten());
            held.len()
        };
        assert_eq!([flood(1, 1), flood(1, 2), flood(1, 100), flood(2, 100), flood(3, 100)], [8, 16, 32, 64, 64]);
        let began = tokio::time::Instant::now();
        assert_eq!(slots.take(Origin::Recheck, "0").await.unwrap_err().code, RefusalCode::Overloaded);
        assert_eq!(began.elapsed(), WAIT_MAX);
        drop(slots.try_take_for_renewal().unwrap());
        held.clear();
        let _slot = slots.try_take_for_renewal();
        assert_eq!(slots.0.lock().unwrap().len(), 1, "unused scopes are forgotten");
    }
}
