//! HELLO exchange, which names the processes at both ends of a TLS connection, and proves that their TEEs run now.
//!
//! Never: checks that the log has admitted the node key for the seat. The code that serves the connection does.
//! Source: architecture.md §2; ADR 0076.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use dstack_attest::VerifiedIdentity;
use dstack_protocol::hello::{EXPORTER_LABEL_CLIENT, EXPORTER_LABEL_SERVER, HELLO_BYTES, Hello, HelloProof, signed_bytes};
use dstack_protocol::{ClusterId, Seat, Wire};
use dstack_secret::Secret;
use ed25519_dalek::{Signature, Signer as _, SigningKey, VerifyingKey};
use rustls::ConnectionCommon;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::Instant;

use crate::Now;
use crate::error::HelloError;
use crate::handshake_verifier::HandshakeVerifier;
use crate::peer_verifier::PeerVerifyError;

/// Time for which one challenge is used. Stolen keys open new connections for at most this long.
pub const CHALLENGE_AGE_MAX: Duration = Duration::from_secs(600);
/// Peers for which the last answer is kept.
const ANSWERS_MAX: usize = 64;

/// Makes this node's evidence over report data. It may block.
pub type Attest = Arc<dyn Fn([u8; 64]) -> Result<Vec<u8>, String> + Send + Sync>;

/// This node's identity on node connections. Clones share the challenge and the answers.
#[derive(Clone)]
pub struct HelloIdentity {
    cluster_id: ClusterId,
    seat: Seat,
    node_key: [u8; 32],
    attest: Attest,
    memory: Arc<Mutex<Memory>>,
}

#[derive(Default)]
struct Memory {
    challenge: Option<([u8; 32], Instant)>,
    /// The last answer to each machine. A device takes up to a second for one, and a node that starts gets many connections at once.
    answers: BTreeMap<Vec<u8>, Arc<tokio::sync::Mutex<Option<Answer>>>>,
}

/// Evidence over a peer's challenge, with the seed of the key that it covers.
struct Answer {
    challenge: [u8; 32],
    seed: Secret<32>,
    evidence: Vec<u8>,
}

impl HelloIdentity {
    /// `attest` must give evidence of the same machine as the node's certificates.
    pub fn new(cluster_id: ClusterId, seat: Seat, node_key: [u8; 32], attest: Attest) -> Self {
        Self { cluster_id, seat, node_key, attest, memory: Arc::default() }
    }

    fn hello(&self) -> Result<Hello, HelloError> {
        let mut memory = self.memory.lock().unwrap_or_else(PoisonError::into_inner);
        let (challenge, _) = match memory.challenge.filter(|(_, drawn)| drawn.elapsed() < CHALLENGE_AGE_MAX) {
            Some(current) => current,
            None => *memory.challenge.insert((random()?.expose(|bytes| *bytes), Instant::now())),
        };
        Ok(Hello { cluster_id: self.cluster_id, seat: self.seat, node_key: self.node_key, challenge })
    }

    /// Answers the challenge of `peer`. The work goes on if the connection times out, so the next one finds the evidence ready.
    async fn prove(&self, own: Hello, peer: &VerifiedIdentity, challenge: [u8; 32], exporter: [u8; 32]) -> Result<HelloProof, HelloError> {
        let slot = {
            let answers = &mut self.memory.lock().unwrap_or_else(PoisonError::into_inner).answers;
            if answers.len() >= ANSWERS_MAX {
                answers.clear();
            }
            Arc::clone(answers.entry(peer.platform_identity().to_vec()).or_default())
        };
        // Connections wait here and not on a thread, so one machine occupies one thread however many it opens.
        let (mut slot, attest) = (slot.lock_owned().await, Arc::clone(&self.attest));
        let prove = move || {
            let answer = match slot.take().filter(|last| last.challenge == challenge) {
                Some(last) => last,
                None => {
                    let seed = random()?;
                    let key = seed.expose(|seed| SigningKey::from_bytes(seed).verifying_key().to_bytes());
                    let evidence = attest(own.report_data(&challenge, &key)).map_err(|reason| HelloError::Device { reason })?;
                    Answer { challenge, seed, evidence }
                }
            };
            let Answer { seed, evidence, .. } = slot.insert(answer);
            let key = seed.expose(SigningKey::from_bytes);
            let sig = key.sign(&signed_bytes(&own.cluster_id, own.seat, &exporter)).to_bytes();
            Ok(HelloProof { key: key.verifying_key().to_bytes(), sig, evidence: evidence.clone() })
        };
        tokio::task::spawn_blocking(prove).await.map_err(|error| HelloError::Device { reason: error.to_string() })?
    }
}

fn random() -> Result<Secret<32>, HelloError> {
    Secret::try_from_fn(|bytes: &mut [u8; 32]| aws_lc_rs::rand::fill(bytes))
        .map_err(|_| HelloError::Device { reason: "no randomness".to_owned() })
}

impl std::fmt::Debug for HelloIdentity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("HelloIdentity").field("cluster_id", &self.cluster_id).field("seat", &self.seat).finish_non_exhaustive()
    }
}

/// A verified HELLO: the TEE at the other end of this connection has just stated `seat` and `node_key`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerHello {
    /// Claimed seat, `≥ 1` and not ours. The caller must check that the peer is the machine of that seat.
    pub seat: Seat,
    /// The name of the process. The caller must check that the log admits it for `seat`.
    pub node_key: [u8; 32],
}

/// Constraints on the peer's HELLO.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ExpectedPeer {
    /// Set if we dialled a particular seat.
    pub seat: Option<Seat>,
    /// Set if the log already has a key for the seat.
    pub node_key: Option<[u8; 32]>,
}

/// Both exporters of one connection, one for each side's HELLO.
#[derive(Clone, Copy)]
pub(crate) struct Exporters {
    client: [u8; 32],
    server: [u8; 32],
}

impl Exporters {
    pub(crate) fn of<Side>(connection: &ConnectionCommon<Side>) -> Result<Self, HelloError> {
        // The context is empty (architecture.md §2).
        let export =
            |label: &str| connection.export_keying_material([0u8; 32], label.as_bytes(), Some(&[])).map_err(|_error| HelloError::Exporter);
        Ok(Self { client: export(EXPORTER_LABEL_CLIENT)?, server: export(EXPORTER_LABEL_SERVER)? })
    }
}

/// Our side of the TLS connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Side {
    Client,
    Server,
}

/// All that one node needs for its HELLO exchanges.
#[derive(Clone)]
pub(crate) struct Greeter {
    pub(crate) ours: HelloIdentity,
    pub(crate) verifier: HandshakeVerifier,
    pub(crate) now: Now,
    pub(crate) timeout: Duration,
}

impl Greeter {
    /// Exchanges HELLOs and then proofs. `peer` is the identity in the peer's certificate.
    pub(crate) async fn exchange<IO: AsyncRead + AsyncWrite + Unpin>(
        &self,
        io: &mut IO,
        side: Side,
        exporters: &Exporters,
        peer: &VerifiedIdentity,
        expected: ExpectedPeer,
    ) -> Result<PeerHello, HelloError> {
        let (mine, theirs) = match side {
            Side::Client => (exporters.client, exporters.server),
            Side::Server => (exporters.server, exporters.client),
        };
        let (mut reader, mut writer) = tokio::io::split(io);
        let exchange = async {
            let own = self.ours.hello()?;
            send(&mut writer, &own.encode()).await?;
            let hello = check_hello(&receive(&mut reader, HELLO_BYTES).await?, &own, expected)?;

            let prove = async {
                let proof = self.ours.prove(own.clone(), peer, hello.challenge, mine).await?.encode();
                send(&mut writer, &[&u32::try_from(proof.len()).unwrap_or(u32::MAX).to_be_bytes(), proof.as_slice()].concat()).await
            };
            let read_proof = async {
                let length = reader.read_u32().await.map_err(missing)? as usize;
                if length > HelloProof::BYTES_MAX {
                    return Err(malformed(format!("a proof of {length} bytes, the limit is {}", HelloProof::BYTES_MAX)));
                }
                let proof = HelloProof::decode(&receive(&mut reader, length).await?).map_err(malformed)?;
                self.check_proof(&hello, proof, &own.challenge, &theirs, peer)
            };
            // The caller goes first, so that a stolen certificate alone cannot keep the listener's device busy.
            if side == Side::Client {
                prove.await?;
                read_proof.await?;
            } else {
                read_proof.await?;
                prove.await?;
            }
            Ok(PeerHello { seat: hello.seat, node_key: hello.node_key })
        };
        tokio::time::timeout(self.timeout, exchange).await.map_err(|_elapsed| HelloError::Timeout { waited: self.timeout })?
    }

    fn check_proof(
        &self,
        hello: &Hello,
        proof: HelloProof,
        challenge: &[u8; 32],
        exporter: &[u8; 32],
        peer: &VerifiedIdentity,
    ) -> Result<(), HelloError> {
        check_signature(hello, &proof, exporter)?;
        let refused = |error| HelloError::Evidence { seat: hello.seat, error };
        let report_data = hello.report_data(challenge, &proof.key);
        let proved = self.verifier.verify_hello(proof.evidence, report_data, (self.now)()).map_err(refused)?;

        // All later checks are about the certificate. Whoever stole it could otherwise answer the challenge on a machine of their own.
        if (proved.platform_identity(), proved.device_id()) != (peer.platform_identity(), peer.device_id()) {
            return Err(refused(PeerVerifyError::NotAccepted { reason: "evidence of another machine than the certificate's".to_owned() }));
        }
        Ok(())
    }
}

fn missing(error: std::io::Error) -> HelloError {
    HelloError::Missing { reason: error.to_string() }
}

fn malformed(reason: impl ToString) -> HelloError {
    HelloError::Malformed { reason: reason.to_string() }
}

async fn send(io: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> Result<(), HelloError> {
    io.write_all(bytes).await.map_err(missing)?;
    io.flush().await.map_err(missing)
}

async fn receive(io: &mut (impl AsyncRead + Unpin), length: usize) -> Result<Vec<u8>, HelloError> {
    let mut bytes = vec![0; length];
    io.read_exact(&mut bytes).await.map_err(missing)?;
    Ok(bytes)
}

fn check_hello(received: &[u8], ours: &Hello, expected: ExpectedPeer) -> Result<Hello, HelloError> {
    let hello = Hello::decode(received).map_err(malformed)?;
    if hello.cluster_id != ours.cluster_id {
        return Err(HelloError::Cluster { expected: ours.cluster_id, got: hello.cluster_id });
    }
    match expected.seat {
        Some(seat) if seat != hello.seat => return Err(HelloError::Seat { expected: seat.to_string(), got: hello.seat }),
        _ if hello.seat == ours.seat || hello.seat == Seat(0) => {
            return Err(HelloError::Seat { expected: format!("a seat from 1 other than ours ({})", ours.seat), got: hello.seat });
        }
        _ => {}
    }
    if expected.node_key.is_some_and(|key| key != hello.node_key) {
        return Err(HelloError::NodeKey { seat: hello.seat });
    }
    Ok(hello)
}

/// Checks that the proof was made for this connection and this direction.
fn check_signature(hello: &Hello, proof: &HelloProof, exporter: &[u8; 32]) -> Result<(), HelloError> {
    let message = signed_bytes(&hello.cluster_id, hello.seat, exporter);
    // Strict: canonical encodings, no key of small order (threshold.md §0, Sign).
    let verified = VerifyingKey::from_bytes(&proof.key).and_then(|key| key.verify_strict(&message, &Signature::from_bytes(&proof.sig)));
    verified.map_err(|_error| HelloError::Signature { seat: hello.seat })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hello(seat: u16) -> Hello {
        Hello { cluster_id: ClusterId([9; 32]), seat: Seat(seat), node_key: [3; 32], challenge: [4; 32] }
    }

    #[test]
    fn seat_0_and_the_own_seat_are_refused() {
        let code = |seat| check_hello(&hello(seat).encode(), &hello(1), ExpectedPeer::default()).err().map(|error| error.code());
        assert_eq!([0, 1, 2].map(code), [Some("hello.seat"), Some("hello.seat"), None]);
    }

    #[test]
    fn signatures_of_another_connection_and_weak_keys_are_refused() {
        let key = SigningKey::from_bytes(&[5; 32]);
        let sig = key.sign(&signed_bytes(&ClusterId([9; 32]), Seat(2), &[1; 32])).to_bytes();
        let proof = HelloProof { key: key.verifying_key().to_bytes(), sig, evidence: Vec::new() };
        assert_eq!(check_signature(&hello(2), &proof, &[1; 32]), Ok(()));
        assert_eq!(check_signature(&hello(2), &proof, &[2; 32]), Err(HelloError::Signature { seat: Seat(2) }));

        // Under the identity as key, (R = identity, s = 0) satisfies the bare equation for any message.
        let weak =
            HelloProof { key: std::array::from_fn(|at| u8::from(at == 0)), sig: std::array::from_fn(|at| u8::from(at == 0)), ..proof };
        assert_eq!(check_signature(&hello(2), &weak, &[1; 32]), Err(HelloError::Signature { seat: Seat(2) }));
    }

    #[test]
    fn evidence_covers_all_that_a_hello_states_and_the_peers_challenge() {
        let others = [Hello { cluster_id: ClusterId([8; 32]), ..hello(2) }, hello(3), Hello { node_key: [0; 32], ..hello(2) }];
        let all = others.map(|other| other.report_data(&[1; 32], &[2; 32]));
        let all =
            all.into_iter().chain([([0; 32], [2; 32]), ([1; 32], [0; 32])].map(|(challenge, key)| hello(2).report_data(&challenge, &key)));
        assert!(all.into_iter().all(|data| data != hello(2).report_data(&[1; 32], &[2; 32])));
    }
}
