//! The way from a pin to the generation that an app has moved to (`GET /v1/succession`).
//!
//! Each root CA signs the public keys of the next generation, so no node can name roots of its own. Which generation is current is only a
//! hint of the nodes. The client prefers one on which two agree, and the holders refuse a guest's first release under any other.
//!
//! Source: ADR 0059.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use dstack_certificates::{PublicKey, issue};
use dstack_protocol::generation::{PublicRoots, Succession};
use dstack_protocol::genesis::CaAlgorithm;
use dstack_protocol::release::KeyRequest;
use dstack_protocol::rpc::PATH_SUCCESSION;
use dstack_protocol::{AppId, Generation, RefusalCode};
use hyper::Method;

use crate::channel::NodeRequest;
use crate::client::KmsClient;
use crate::error::{ClientError, NodeFault};
use crate::failover::first_answer;
use crate::pin::{CaPub, Pin};
use crate::release::ReleasedKeys;

/// The pins of all generations from the configured one up to that of the app.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Pins {
    /// Ascending, never empty.
    all: Vec<Pin>,
    /// The generation and key of the root CA that the nodes present.
    ca: (Generation, Option<CaPub>),
}

/// A client's knowledge of generations.
#[derive(Debug)]
pub(crate) struct Following {
    pins: Mutex<Pins>,
    /// Whether the nodes are yet to be asked.
    is_due: AtomicBool,
    /// Whether the generation may still change, which ends with the first release.
    is_open: AtomicBool,
}

impl Following {
    pub(crate) fn of(pin: Pin) -> Self {
        Self { pins: Mutex::new(Pins::of(pin)), is_due: AtomicBool::new(false), is_open: AtomicBool::new(false) }
    }

    fn pins(&self) -> MutexGuard<'_, Pins> {
        self.pins.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether a release under `pin` is to demand the app's current generation.
    pub(crate) fn wants_current(&self, pin: &Pin) -> bool {
        self.is_open.load(Ordering::Acquire) && self.pins().current() == *pin
    }

    /// Keeps the generation from now on.
    pub(crate) fn settle(&self) {
        self.is_open.store(false, Ordering::Release);
    }

    /// Corrects the generation after a refusal, and returns whether to try again at once. The configured one is never given up.
    pub(crate) fn steps_back_after(&self, error: &ClientError, was_named: bool) -> bool {
        match error.refusal().filter(|_| self.is_open.load(Ordering::Acquire)).map(|refusal| refusal.code) {
            Some(RefusalCode::GenerationAhead | RefusalCode::AuthorityEpoch) if !was_named => {
                let all = &mut self.pins().all;
                all.len() > 1 && all.pop().is_some()
            }
            Some(RefusalCode::GenerationBehind) => {
                self.is_due.store(true, Ordering::Release);
                false
            }
            _ => false,
        }
    }
}

impl Pins {
    fn of(pin: Pin) -> Self {
        Self { all: vec![pin], ca: (pin.generation, pin.ca_pub) }
    }

    fn current(&self) -> Pin {
        *self.all.last().expect("the configured pin is never removed")
    }

    fn at(&self, generation: Generation) -> Option<Pin> {
        self.all.iter().find(|pin| pin.generation == generation).copied()
    }

    /// Verifies a node's answer under `first`. Hints beyond the statements count as far as those reach.
    fn following(first: Pin, answer: &Succession) -> Option<Self> {
        let mut all = vec![first];
        for (roots, sig) in &answer.successors {
            all.push(successor(all.last()?, roots, sig)?);
        }
        let up_to = |hint: Generation| all.iter().take_while(move |pin| pin.generation <= hint.max(first.generation)).copied();
        let ca = up_to(answer.of_ca).last().map(|pin| (pin.generation, pin.ca_pub))?;
        Some(Self { all: up_to(answer.of_app).collect(), ca })
    }
}

fn successor(pin: &Pin, roots: &PublicRoots, sig: &[u8; 64]) -> Option<Pin> {
    let (signer, ca_pub) = match pin.ca_pub? {
        CaPub::Ed25519(key) => (PublicKey::root(CaAlgorithm::Ed25519, &key), CaPub::Ed25519(roots.ca.as_slice().try_into().ok()?)),
        CaPub::P256(key) => (PublicKey::root(CaAlgorithm::P256, &key), CaPub::P256(roots.ca.as_slice().try_into().ok()?)),
    };
    issue::assemble(&issue::generation_statement(&pin.cluster_id, pin.generation, &roots.hash()), &signer.ok()?, sig).ok()?;
    let generation = Generation(pin.generation.0.checked_add(1)?);
    Some(Pin { cluster_id: pin.cluster_id, generation, pk_prf: roots.prf, ca_pub: Some(ca_pub), id_pub: Some(roots.id) })
}

impl KmsClient {
    /// Makes the first release find the generation that its app has moved to. The client then stays with it, so that a running guest keeps
    /// its keys. A pin without `ca_pub` cannot be followed.
    #[must_use]
    pub fn following_generations(self) -> Self {
        for flag in [&self.following.is_due, &self.following.is_open] {
            flag.store(self.pin().ca_pub.is_some(), Ordering::Release);
        }
        self
    }

    /// The pin that releases are verified against: the configured one, or that of the generation which it has led to.
    #[must_use]
    pub fn pin(&self) -> Pin {
        self.following.pins().current()
    }

    fn configured_pin(&self) -> Pin {
        *self.following.pins().all.first().expect("the configured pin is never removed")
    }

    /// The generation and the key of the root CA that the nodes present to guests.
    #[must_use]
    pub fn presented_ca(&self) -> (Generation, Option<CaPub>) {
        self.following.pins().ca
    }

    /// The pin of `generation`, if it lies between the configured one and [`Self::pin`].
    ///
    /// # Errors
    /// [`ClientError::Generation`].
    pub fn pin_at(&self, generation: Generation) -> Result<Pin, ClientError> {
        let pins = self.following.pins();
        let (first, last) = (pins.all.first().map_or(generation, |pin| pin.generation), pins.current().generation);
        pins.at(generation).ok_or(ClientError::Generation { requested: generation, first, last })
    }

    /// As [`Self::release`], under an earlier generation, so that a guest can open its data and wrap it anew.
    ///
    /// # Errors
    /// As [`Self::release`] and [`Self::pin_at`].
    pub async fn release_of(
        &self,
        generation: Generation,
        app_id: &AppId,
        key_requests: &[KeyRequest],
    ) -> Result<ReleasedKeys, ClientError> {
        self.pin_of(app_id, &self.begin()?).await?;
        self.release_under(Some(self.pin_at(generation)?), app_id, key_requests).await
    }

    /// The pin of the app's generation. The nodes are asked for it once.
    pub(crate) async fn pin_of(&self, app_id: &AppId, request_id: &str) -> Result<Pin, ClientError> {
        if self.following.is_due.load(Ordering::Acquire) {
            let pins = self.ask_for_pins(self.configured_pin(), app_id, request_id).await?;
            if self.following.is_due.swap(false, Ordering::AcqRel) {
                *self.following.pins() = pins;
            }
        }
        Ok(self.pin())
    }

    /// Asks nodes until two agree. If none do, the newest generation that any has named is tried first.
    async fn ask_for_pins(&self, first: Pin, app_id: &AppId, request_id: &str) -> Result<Pins, ClientError> {
        let (path, timeout) = (format!("{PATH_SUCCESSION}/{app_id}/{}", first.generation), self.settings().request_timeout);
        let node_request = &NodeRequest { method: Method::GET, path: &path, body: Vec::new().into(), request_id, timeout };
        let ask = |index| async move {
            match self.anonymous().ask(self.nodes(), index, node_request).await {
                Ok(answer) => Pins::following(first, &answer).ok_or_else(|| self.reject_answer(index, NodeFault::Succession)),
                // A node of release 0.1.0 has one generation.
                Err(fault) if fault.refusal().is_some_and(|refusal| refusal.code == RefusalCode::UnknownMethod) => Ok(Pins::of(first)),
                Err(fault) => Err(fault),
            }
        };
        let (mut order, mut seen) = (self.nodes().order(), Vec::new());
        loop {
            match first_answer(&order, self.settings().hedge_after, ask).await {
                Ok((_, pins)) if seen.contains(&pins) => return Ok(pins),
                Ok((index, pins)) => {
                    order.retain(|other| *other != index);
                    seen.push(pins);
                }
                Err(faults) => return seen.into_iter().max_by_key(|pins| pins.all.len()).ok_or_else(|| self.failed(faults)),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use dstack_protocol::ClusterId;
    use ed25519_dalek::{Signer as _, SigningKey};

    use super::*;

    const CLUSTER: ClusterId = ClusterId([7; 32]);

    fn ca(generation: u8) -> SigningKey {
        SigningKey::from_bytes(&[generation + 1; 32])
    }

    fn first() -> Pin {
        let ca_pub = Some(CaPub::Ed25519(ca(0).verifying_key().to_bytes()));
        Pin { cluster_id: CLUSTER, pk_prf: [0; 32], generation: Generation(0), ca_pub, id_pub: None }
    }

    /// The roots of `generation`, as the CA of `signer` states them.
    fn stated(generation: u8, signer: u8) -> (PublicRoots, [u8; 64]) {
        let roots = PublicRoots { prf: [generation; 32], ca: ca(generation).verifying_key().to_bytes().into(), id: [2; 33] };
        let statement = issue::generation_statement(&CLUSTER, Generation(u32::from(generation) - 1), &roots.hash());
        (roots, ca(signer).sign(&statement).to_bytes())
    }

    fn follow(pin: Pin, of_app: u32, successors: Vec<(PublicRoots, [u8; 64])>) -> Option<Pins> {
        Pins::following(pin, &Succession { of_app: Generation(of_app), of_ca: Generation(1), successors })
    }

    #[test]
    fn a_pin_leads_as_far_as_the_app_has_moved_and_statements_reach() {
        let both = || vec![stated(1, 0), stated(2, 1)];
        let pins = follow(first(), 2, both()).unwrap();
        assert_eq!((pins.current().pk_prf, pins.at(Generation(0)), pins.ca.0), ([2; 32], Some(first()), Generation(1)));
        assert_eq!(follow(first(), 0, both()).unwrap().current(), first());
        assert_eq!(follow(first(), 9, both()).unwrap().current().generation, Generation(2));
    }

    #[test]
    fn a_node_cannot_name_roots_of_its_own() {
        let (roots, sig) = stated(1, 0);
        for forged in [
            vec![stated(1, 1)],
            vec![stated(2, 0)],
            vec![stated(1, 0), stated(2, 0)],
            vec![(PublicRoots { prf: [9; 32], ..roots.clone() }, sig)],
            vec![(PublicRoots { id: [3; 33], ..roots }, sig)],
        ] {
            assert_eq!(follow(first(), 2, forged), None);
        }
        assert_eq!(follow(Pin { cluster_id: ClusterId([8; 32]), ..first() }, 1, vec![stated(1, 0)]), None);
    }
}
