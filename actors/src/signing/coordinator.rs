//! Coordinator of signing runs.
//!
//! It picks `t` holders, drives a run, and tries other holders when one is late, silent or faulty.
//!
//! Never: sees a key share; it handles only commitments, signature shares and signatures.
//! Source: threshold.md §5.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use dstack_protocol::limits::SIGN_RUN_MS_MAX;
use dstack_protocol::rpc::{PATH_PEER_SIGN_COMMIT, PATH_PEER_SIGN_RUN, PATH_PEER_SIGN_SHARE};
use dstack_protocol::{NodeIndex, Refusal, RefusalCode, Seat, Wire};
use dstack_runtime::blocking;
use dstack_threshold::group::Edwards25519;
use dstack_threshold::sign::Holders;
use dstack_threshold::sign::frost::{self, FrostError};
use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use tracing::{debug, warn};

use super::Signing;
use super::signer::Signer;
use super::subject::{Algorithm, Subject};
use super::wire::{RunAsk, ShareAsk};
use crate::metrics;
use crate::ports::read;

/// Time limit for all attempts at one signature.
const SIGN_TIMEOUT: Duration = Duration::from_secs(30);
/// A second attempt with other signers starts when the first is late.
const CONCURRENT_ATTEMPTS_MAX: usize = 2;
const HEDGE_FROST: Duration = Duration::from_millis(700);
const HEDGE_ECDSA: Duration = Duration::from_millis(2500);
const STEP_TIMEOUT: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(150);

/// The cause of a failed attempt.
struct Failure {
    signers: Vec<NodeIndex>,
    /// Signers that were provably wrong or did not answer.
    avoid: Vec<NodeIndex>,
    refusal: Refusal,
}

/// Penalty points of holders. A holder with more points is picked later.
type Penalties = BTreeMap<NodeIndex, u32>;

impl Signing {
    /// Runs attempts until one succeeds, and returns the bytes to store in the log.
    pub(super) async fn sign_now(&self, subject: Subject, claim: &[u8]) -> Result<Vec<u8>, Refusal> {
        let mut subject = Arc::new(subject);
        let hedge = if subject.algorithm() == Algorithm::Frost { HEDGE_FROST } else { HEDGE_ECDSA };
        let until = tokio::time::Instant::now() + SIGN_TIMEOUT;
        let mut penalties = Penalties::new();
        let mut running = FuturesUnordered::new();
        let mut sets: Vec<Vec<NodeIndex>> = Vec::new();
        let mut last = Refusal::new(RefusalCode::NotEnoughPartials, format!("{} signers", subject.threshold), "none answered");
        let mut begin = true;
        loop {
            if begin && running.len() < CONCURRENT_ATTEMPTS_MAX {
                if let Some(newer) = self.of_newer_epoch(&subject) {
                    subject = Arc::new(newer);
                    penalties.clear();
                }
                let signers = self.choose(&subject, &penalties)?;
                sets.push(signers.clone());
                let subject = Arc::clone(&subject);
                running.push(async move { self.attempt(&subject, claim, signers).await });
            }
            tokio::select! {
                biased;
                ended = running.next(), if !running.is_empty() => match ended {
                    Some(Ok(bytes)) => return Ok(bytes),
                    Some(Err(failure)) => {
                        debug!(signers = ?failure.signers, avoid = ?failure.avoid, code = %failure.refusal.code, got = failure.refusal.got, "signing attempt failed");
                        sets.retain(|set| *set != failure.signers);
                        for index in failure.signers.iter().chain(failure.avoid.iter().flat_map(|index| [index; 4])) {
                            *penalties.entry(*index).or_default() += 1;
                        }
                        last = failure.refusal;
                        begin = true;
                        tokio::time::sleep(PAUSE).await;
                    }
                    None => begin = true,
                },
                () = tokio::time::sleep(hedge) => {
                    // The signers of a late attempt are picked last.
                    for index in sets.iter().flatten() {
                        *penalties.entry(*index).or_default() += 1;
                    }
                    begin = true;
                }
                () = tokio::time::sleep_until(until) => return Err(last.retry_after(500)),
            }
            if tokio::time::Instant::now() >= until {
                return Err(last.retry_after(500));
            }
        }
    }

    /// The same request after a resharing, if there was one. Signers refuse to begin runs of an earlier epoch.
    fn of_newer_epoch(&self, subject: &Subject) -> Option<Subject> {
        let newer = read(&*self.signer.parts().log, |state| {
            (state.epoch > subject.sharing.epoch)
                .then(|| Subject::of(state, &subject.cluster_id, &subject.ask.object.key(), subject.ask.pos))
        });
        newer.ok()??.ok()
    }

    /// Picks `t` holders: by fewest penalties, then this node first, then by latency.
    fn choose(&self, subject: &Subject, penalties: &Penalties) -> Result<Vec<NodeIndex>, Refusal> {
        let parts = self.signer.parts();
        let distance = |seat: Seat| {
            if seat == parts.seat { Some(Duration::ZERO) } else { parts.peers.latency(seat) }
        };
        let root = subject.sharing.root;
        let shares = parts.shares.of(subject.sharing.generation);
        let own_signs = self.can_sign_with(&shares, root);
        // This node has no usable pair with these peers, so a run with them would fail.
        let apart = if own_signs { [shares.expelled(root), shares.pairs_missing(root).unwrap_or_default()].concat() } else { Vec::new() };
        let mut holders: Vec<(bool, u32, bool, Option<Duration>, NodeIndex)> = subject
            .seats
            .iter()
            .map(|(index, seat)| {
                let lost = *seat == parts.seat && !own_signs || apart.contains(index);
                let distance = distance(*seat);
                (lost, penalties.get(index).copied().unwrap_or(0), distance.is_none(), distance, *index)
            })
            .collect();
        holders.sort_unstable();
        let mut signers: Vec<NodeIndex> = holders.into_iter().take(usize::from(subject.threshold)).map(|(.., index)| index).collect();
        signers.sort_unstable();
        if signers.len() < usize::from(subject.threshold) {
            let expected = format!("{} holders with a seat", subject.threshold);
            return Err(Refusal::new(RefusalCode::NotEnoughPartials, expected, signers.len().to_string()).retry_after(1000));
        }
        Ok(signers)
    }

    async fn attempt(&self, subject: &Subject, claim: &[u8], signers: Vec<NodeIndex>) -> Result<Vec<u8>, Failure> {
        let failed = |avoid: Vec<NodeIndex>, refusal: Refusal| Failure { signers: signers.clone(), avoid, refusal };
        let attempt = self.next_attempt().map_err(|refusal| failed(Vec::new(), refusal))?;
        let ask = RunAsk {
            key: subject.ask.object.key(),
            ask_pos: subject.ask.pos,
            epoch: subject.sharing.epoch,
            attempt,
            signers: signers.clone(),
            claim: claim.to_vec(),
        };
        let outcome = match subject.algorithm() {
            Algorithm::Frost => self.frost(subject, &ask).await,
            Algorithm::Ecdsa => self.ecdsa(subject, &ask).await,
        };
        let stored = outcome.and_then(|signature| subject.stored(&signature).map_err(|refusal| (Vec::new(), refusal)));
        let checked = stored.and_then(|bytes| subject.check_stored(&bytes).map(|()| bytes).map_err(|refusal| (Vec::new(), refusal)));
        metrics::signing_attempt(subject.sharing.root, checked.is_ok());
        checked.map_err(|(avoid, refusal)| failed(avoid, refusal))
    }

    /// Two rounds: commitments of all signers, then their shares.
    async fn frost(&self, subject: &Subject, ask: &RunAsk) -> Result<Vec<u8>, (Vec<NodeIndex>, Refusal)> {
        let run = subject.run(ask.epoch, ask.attempt, &ask.signers).map_err(|refusal| (Vec::new(), refusal))?;
        let holders = Holders::<Edwards25519>::new(subject.threshold, &subject.public_key, &subject.verification_keys)
            .map_err(|error| (Vec::new(), Refusal::new(RefusalCode::Internal, "a root's public side", error.to_string())))?;
        let commitments = self.call_all(subject, &ask.signers, PATH_PEER_SIGN_COMMIT, ask.encode()).await?;
        let of_frost = |error: &FrostError| {
            let culprit: Vec<NodeIndex> = error.culprit().into_iter().collect();
            for index in &culprit {
                metrics::misbehaved(subject.sharing.root);
                warn!(root = subject.sharing.root.name(), peer_id = index.0, %error, "signer named");
            }
            (culprit, Refusal::new(RefusalCode::SignRun, "a FROST run to its end", error.to_string()))
        };
        let package = frost::package(&run, &commitments).map_err(|error| of_frost(&error))?;
        let share = ShareAsk { sign_id: run.id(), package: package.clone() };
        let shares = self.call_all(subject, &ask.signers, PATH_PEER_SIGN_SHARE, share.encode()).await?;
        let message = subject.content.message().to_vec();
        let signature = blocking::spawn(move || frost::aggregate(&holders, &run, &message, &package, &shares)).await;
        let internal = |what: String| (Vec::new(), Refusal::new(RefusalCode::Internal, "a combined signature", what));
        signature.map_err(|error| internal(error.to_string()))?.map(|bytes| bytes.to_vec()).map_err(|error| of_frost(&error))
    }

    /// Collects the answers of all signers. A failure names those that gave none.
    async fn call_all(
        &self,
        subject: &Subject,
        signers: &[NodeIndex],
        path: &'static str,
        body: Vec<u8>,
    ) -> Result<Vec<(NodeIndex, Vec<u8>)>, (Vec<NodeIndex>, Refusal)> {
        let asked = signers.iter().map(|index| {
            let body = body.clone();
            async move { (*index, self.call(subject, *index, path, body, STEP_TIMEOUT).await) }
        });
        let mut answers = Vec::new();
        let (mut silent, mut why) = (Vec::new(), None);
        for (index, answer) in join_all(asked).await {
            match answer {
                Ok(bytes) => answers.push((index, bytes)),
                Err(refusal) => {
                    silent.push(index);
                    why = Some(refusal);
                }
            }
        }
        match why {
            None => Ok(answers),
            Some(refusal) => Err((silent, refusal)),
        }
    }

    /// Asks every signer to take part, and takes the signature from the first that finishes.
    async fn ecdsa(&self, subject: &Subject, ask: &RunAsk) -> Result<Vec<u8>, (Vec<NodeIndex>, Refusal)> {
        let body = ask.encode();
        let mut asked: FuturesUnordered<_> = ask
            .signers
            .iter()
            .map(|index| {
                let body = body.clone();
                async move { (*index, self.call(subject, *index, PATH_PEER_SIGN_RUN, body, Duration::from_millis(SIGN_RUN_MS_MAX)).await) }
            })
            .collect();
        // A run needs all its signers: the first that fails ends the wait, and those that still run are not to blame.
        let none = || (Vec::new(), Refusal::new(RefusalCode::SignRun, "signers", "none"));
        let (index, answer) = asked.next().await.ok_or_else(none)?;
        match answer {
            Ok(signature) if subject.stored(&signature).and_then(|bytes| subject.check_stored(&bytes)).is_ok() => Ok(signature),
            Ok(_) => {
                metrics::misbehaved(subject.sharing.root);
                warn!(root = subject.sharing.root.name(), peer_id = index.0, "signer gives a signature that does not verify");
                Err((vec![index], Refusal::new(RefusalCode::SignatureInvalid, "a signature", "one that does not verify")))
            }
            Err(refusal) => {
                // An immediate refusal or a failed connection blames that node. An abort during the run may be any signer's fault.
                let alone = matches!(
                    refusal.code,
                    RefusalCode::NotReady | RefusalCode::Overloaded | RefusalCode::ShareLost | RefusalCode::NotYet | RefusalCode::ClockSkew
                );
                Err((if alone { vec![index] } else { Vec::new() }, refusal))
            }
        }
    }

    async fn call(
        &self,
        subject: &Subject,
        index: NodeIndex,
        path: &'static str,
        body: Vec<u8>,
        timeout: Duration,
    ) -> Result<Vec<u8>, Refusal> {
        let signer: &Arc<Signer> = &self.signer;
        let parts = signer.parts();
        let no_seat = || Refusal::new(RefusalCode::SignRun, "a signer with a seat", index.to_string());
        let seat = *subject.seats.get(&index).ok_or_else(no_seat)?;
        if seat != parts.seat {
            return parts.peers.post(seat, path, body, timeout).await;
        }
        self.answer(index, path, &body).await
    }
}
