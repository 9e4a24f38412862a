//! Peer messages of signing runs and pair renewals.
//!
//! No message carries bytes to sign. A run names a request in the log, from which each signer rebuilds them.
//!
//! ```text
//! run   = "DKMS-V1-SIGNRUN" ‖ version(1)=1 ‖ key ‖ ask_pos(8) ‖ epoch(8) ‖ attempt(4) ‖ count(2) ‖ { i(2) }* ascending ‖ lp4(claim)
//! share = "DKMS-V1-SIGNSHR" ‖ version(1)=1 ‖ sign_id(32) ‖ lp4(package)
//! round = "DKMS-V1-SIGNRND" ‖ version(1)=1 ‖ lp4(run) ‖ lp4(message)
//! ask   = "DKMS-V1-PAIRASK" ‖ version(1)=1 ‖ root_tag(1) ‖ inst(32) ‖ nonce_i(32)
//! done  = "DKMS-V1-PAIRDONE" ‖ version(1)=1 ‖ root_tag(1) ‖ name(32)
//! ```
//! `claim` is the basis of the signature request: the app's own claim (threshold.md §5.1), which the log names by its hash, or a release
//! request, which the log names by its intent. It is empty if the object follows from the state, and in a `round`.

use dstack_protocol::codec::{DecodeError, Reader, Wire, Writer, ascending};
use dstack_protocol::limits::{FRAME_BYTES_MAX, NODES_MAX};
use dstack_protocol::release::Ask;
use dstack_protocol::sign::{AppPkClaim, SignKey};
use dstack_protocol::wire_layout;
use dstack_protocol::{Epoch, NodeIndex, RootTag};

const CLAIM_BYTES_MAX: usize = Ask::BYTES_MAX;
const _: () = assert!(AppPkClaim::BYTES_MAX <= CLAIM_BYTES_MAX && RoundMessage::BYTES_MAX + 4096 <= FRAME_BYTES_MAX);
/// Limit on a message of an ECDSA run. The second round has the largest.
const MESSAGE_BYTES_MAX: usize = 128 * 1024;

/// Describes one run for one signature request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunAsk {
    /// The key of the signature request in the state.
    pub key: SignKey,
    /// The position of that request in the log.
    pub ask_pos: u64,
    /// Epoch of the shares.
    pub epoch: Epoch,
    /// `coordinator(2) ‖ count(2)`: no two coordinators name the same run.
    pub attempt: u32,
    /// In ascending order.
    pub signers: Vec<NodeIndex>,
    /// The claim or release request that is the basis of the signature request, or empty.
    pub claim: Vec<u8>,
}

impl RunAsk {
    /// The node that drives the run.
    #[must_use]
    pub fn coordinator(&self) -> NodeIndex {
        NodeIndex(u16::try_from(self.attempt >> 16).unwrap_or(0))
    }
}

impl Wire for RunAsk {
    const BYTES_MAX: usize = CLAIM_BYTES_MAX + 2 * NODES_MAX + 128;
    fn write(&self, w: &mut Writer) {
        w.label_v1("DKMS-V1-SIGNRUN");
        self.key.write(w);
        w.u64(self.ask_pos).u64(self.epoch.0).u32(self.attempt).count2(self.signers.len());
        for index in &self.signers {
            w.u16(index.0);
        }
        w.lp4(&self.claim);
    }
    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        r.label_v1("DKMS-V1-SIGNRUN")?;
        let key = SignKey::read(r)?;
        let (ask_pos, epoch, attempt) = (r.u64("ask_pos")?, Epoch::read("epoch", r)?, r.u32("attempt")?);
        let count = usize::from(r.u16("signers")?);
        if count == 0 || count > NODES_MAX {
            return Err(DecodeError::Field { field: "signers", reason: "1 to 64 nodes" });
        }
        let signers = r.list("signers", count, 2, |r| NodeIndex::read("i", r))?;
        ascending("signers", signers.iter())?;
        Ok(Self { key, ask_pos, epoch, attempt, signers, claim: r.lp4("claim", CLAIM_BYTES_MAX)?.to_vec() })
    }
}

/// Asks for the signature share of a run that the signer has committed to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShareAsk {
    pub sign_id: [u8; 32],
    /// Commitments of all signers.
    pub package: Vec<u8>,
}

wire_layout! {
    ShareAsk, label "DKMS-V1-SIGNSHR", max 8 * 1024;
    sign_id,
    package: lp4(6 * 1024),
}

/// A message of an ECDSA run, from signer to signer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RoundMessage {
    /// Lets a signer start a run that it first learns of from another signer.
    pub run: RunAsk,
    /// The engine's envelope.
    pub message: Vec<u8>,
}

wire_layout! {
    RoundMessage, label "DKMS-V1-SIGNRND", max RunAsk::BYTES_MAX + MESSAGE_BYTES_MAX + 64;
    run: lp4(RunAsk::BYTES_MAX),
    message: lp4(MESSAGE_BYTES_MAX),
}

/// Asks a holder to renew a pair (ADR 0029).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PairAsk {
    pub root: RootTag,
    /// Names the root's key generation.
    pub inst: [u8; 32],
    /// The initiator's nonce.
    pub nonce: [u8; 32],
}

wire_layout! {
    PairAsk, label "DKMS-V1-PAIRASK", max 128;
    root,
    inst,
    nonce,
}

/// Asks whether the responder has installed the result of a setup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PairDone {
    pub root: RootTag,
    /// The name of the setup.
    pub name: [u8; 32],
}

wire_layout! {
    PairDone, label "DKMS-V1-PAIRDONE", max 96;
    root,
    name,
}

#[cfg(test)]
mod tests {
    use dstack_protocol::{AppId, Generation};

    use super::*;

    fn run() -> RunAsk {
        RunAsk {
            key: SignKey::AppKey(Generation(0), AppId([3; 20]), 0),
            ask_pos: 77,
            epoch: Epoch(1),
            attempt: 3 << 16 | 5,
            signers: vec![NodeIndex(1), NodeIndex(3)],
            claim: vec![9; 40],
        }
    }

    #[test]
    fn layouts_are_read_as_they_are_written_and_nothing_else_is() {
        let share = ShareAsk { sign_id: [4; 32], package: vec![1, 2, 3] };
        let round = RoundMessage { run: run(), message: vec![5; 300] };
        assert_eq!(RunAsk::decode(&run().encode()), Ok(run()));
        assert_eq!(ShareAsk::decode(&share.encode()), Ok(share.clone()));
        assert_eq!(RoundMessage::decode(&round.encode()), Ok(round.clone()));
        assert_eq!(run().coordinator(), NodeIndex(3));
        for bytes in [run().encode(), share.encode(), round.encode()] {
            for cut in 0..bytes.len() {
                assert!(RunAsk::decode(&bytes[..cut]).is_err());
                assert!(ShareAsk::decode(&bytes[..cut]).is_err());
                assert!(RoundMessage::decode(&bytes[..cut]).is_err());
            }
            let long = [bytes.as_slice(), &[0]].concat();
            assert!(RunAsk::decode(&long).is_err() && ShareAsk::decode(&long).is_err() && RoundMessage::decode(&long).is_err());
        }
        for signers in [vec![], vec![NodeIndex(3), NodeIndex(1)], vec![NodeIndex(1), NodeIndex(1)]] {
            assert!(RunAsk::decode(&RunAsk { signers, ..run() }.encode()).is_err());
        }
    }

    #[test]
    fn seeds_of_the_fuzzer_are_messages_as_nodes_write_them() {
        fn check_seed<F: Wire>(name: &str, selector: u8) {
            let file = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../fuzz/seeds/sign").join(name);
            let bytes = std::fs::read(file).unwrap();
            assert_eq!(bytes[..2], [5, selector], "{name}");
            assert_eq!(F::decode(&bytes[2..]).unwrap().encode(), bytes[2..], "{name}");
        }
        check_seed::<PairAsk>("pair-ask", 0);
        check_seed::<PairDone>("pair-done", 1);
        check_seed::<RunAsk>("run-ask", 2);
        check_seed::<ShareAsk>("share-ask", 3);
        check_seed::<RoundMessage>("round-message", 4);
    }
}
