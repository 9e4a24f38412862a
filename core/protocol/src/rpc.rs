//! Paths and bodies of the native API.
//!
//! The API serves clients, and nodes among themselves. A refusal is sent as [`crate::Refusal`] with its HTTP status and the content type
//! `application/x-dkms`.

use crate::authorization::{LaunchTicket, TICKET_BYTES_MAX};
use crate::codec::{DecodeError, Reader, Wire, Writer, ascending};
use crate::genesis::Genesis;
use crate::ids::{ClusterId, Generation, NodeIndex, Seat, UnixMillis};
use crate::layout::Field;
use crate::limits::{FRAME_BYTES_MAX, GENESIS_BYTES_MAX, NODES_MAX, RELEASE_REQUEST_BYTES_MAX};
use crate::receipt::Receipt;
use crate::release::{Out, ReleaseRequest};
use crate::roster::RosterProof;
use crate::wire_layout;

/// Media type of every binary body.
pub const MEDIA_TYPE: &str = "application/x-dkms";
/// Request id header, from the agent to the audit record.
pub const REQUEST_ID_HEADER: &str = "x-dkms-request-id";

/// Client: latest beacon with a cosigned tree head. GET, anonymous. Answer [`BeaconAnswer`].
pub const PATH_BEACON: &str = "/v1/beacon";
/// Client: the cluster's nodes. GET, anonymous. Answer [`NodesAnswer`].
pub const PATH_NODES: &str = "/v1/nodes";
/// Client: release. POST [`ReleaseAsk`], session certificate. Answer [`ReleaseAnswer`].
pub const PATH_RELEASE: &str = "/v1/release";
/// Client: signature over an app's secp256k1 key. POST [`crate::sign::AppPkClaim`], which authenticates the request. Answer: `r(32) ‖ s(32)
/// ‖ recid(1)` by root `id`.
pub const PATH_APP_KEY: &str = "/v1/app-key";
/// Client: certificate of root `ca`, DER; `/{generation}` selects one. GET, anonymous. The client compares its key with the pinned one.
pub const PATH_ROOT_CA: &str = "/v1/root-ca";
/// Client: `/{app_id}/{generation}` gives the app's generation, and the successors of that one. GET, anonymous. Answer
/// [`crate::generation::Succession`].
pub const PATH_SUCCESSION: &str = "/v1/succession";
/// Largest answer of [`PATH_ROOT_CA`].
pub const ROOT_CA_BYTES_MAX: usize = 8 * 1024;
/// Client: genesis attestation of root `prf`. GET. Answer [`crate::genesis::GenesisAttestation`].
pub const PATH_GENESIS_ATTESTATION: &str = "/v1/genesis-certificate";
/// Client: governance entry. POST [`crate::governance::Entry`]. Answer [`crate::command::CommandAnswer`].
pub const PATH_GOVERNANCE: &str = "/v1/governance";
/// Client: collateral from an operator. POST [`crate::collateral::PinRequest`]. Answer [`crate::command::CommandAnswer`].
pub const PATH_COLLATERAL: &str = "/v1/collateral";
/// Client: pending actions. GET. Answer JSON. `/v1/action/{id}`, with the id in hex, returns one action with its approvals as
/// [`crate::governance::Entry::Propose`].
pub const PATH_ACTION: &str = "/v1/action";
/// Client: registered apps, paged by `?after={app_id}`. `/v1/policy/{object}` returns the governance state of the object with that
/// [`path_name`](crate::governance::Object::path_name), including an app's policy. Answer JSON.
pub const PATH_POLICY: &str = "/v1/policy";
/// Client: state of an app's env key: `/v1/env-key/{app_id}`. GET. Answer JSON.
pub const PATH_ENV_KEY: &str = "/v1/env-key";
/// Client: an attempt to compute an app's env key, signed by an operator. POST [`crate::env::EnvAttempt`]. Answer
/// [`crate::command::CommandAnswer`].
pub const PATH_ENV_ATTEMPT: &str = "/v1/env-attempt";
/// Client: an operator's request that a node which stopped on a fork joins anew. POST [`crate::rejoin::Rejoin`]. Answer: empty.
pub const PATH_REJOIN: &str = "/v1/rejoin";
/// Client: an operator's consent that a restarted node goes on. POST [`crate::resume::Resume`]. Answer: empty.
pub const PATH_RESUME: &str = "/v1/resume";
/// Client: an operator's request that the leader hands over. POST [`crate::step_down::StepDown`]. Answer: empty, once another node leads.
pub const PATH_STEP_DOWN: &str = "/v1/step-down";
/// Client: a custodian's Prove, Complain or Deal. POST [`crate::ceremony::Message`]. Answer [`crate::command::CommandAnswer`]. GET returns a
/// [`crate::state::State`] that is reduced to the rows about backup and recovery.
pub const PATH_CUSTODIAN: &str = "/v1/custodian";
/// Client: summary of the state. GET. Answer [`crate::recovery::Landmark`].
pub const PATH_LANDMARK: &str = "/v1/landmark";
/// Client: the newest state export. GET. Answer [`crate::log::CosignedTreeHead`]. `/v1/export/{size}/{part}` returns the state with that
/// head, in parts of [`crate::recovery::EXPORT_PART_BYTES`].
pub const PATH_EXPORT: &str = "/v1/export";
/// Client: `/v1/audit/records/{from}/{count}`, at most `count` records of the audit log. GET. Answer [`crate::audit::AuditPage`].
pub const PATH_AUDIT_RECORDS: &str = "/v1/audit/records";
/// Client: `/v1/audit/proof/{pos}`, the inclusion proof of a record. GET. Answer [`crate::audit::AuditProof`].
pub const PATH_AUDIT_PROOF: &str = "/v1/audit/proof";
/// Client: `/v1/audit/signers/{members_version}`, the node keys that cosign the heads of that version. GET. Answer JSON.
pub const PATH_AUDIT_SIGNERS: &str = "/v1/audit/signers";
/// Client: status. GET. Answer JSON.
pub const PATH_STATUS: &str = "/v1/status";
/// Client: the key requests that this node answered in the last hour, by app and outcome. GET, anonymous. Answer JSON.
pub const PATH_ACTIVITY: &str = "/v1/activity";

/// Node: hand a request to a holder. POST [`crate::release::Ask`]. Answer: empty.
pub const PATH_PEER_ASK: &str = "/peer/ask";
/// Node: the intent is committed. POST [`crate::release::Go`]. Answer [`crate::release::Out`].
pub const PATH_PEER_GO: &str = "/peer/go";
/// Node: ask and go in one request, from format 3 on. POST [`crate::release::Ask`]. The answer waits for the intent's commit. It is a
/// [`crate::release::Out`] in client mode, and else a [`crate::release::PartialPlain`], because the sender combines. It is empty if the
/// holder wants a `go`.
pub const PATH_PEER_PARTIAL: &str = "/peer/partial";
/// Node: as [`PATH_PEER_PARTIAL`], for a sender that knows the hashes of the outputs. The proof in a `PartialPlain` is then zero.
pub const PATH_PEER_UNPROVEN: &str = "/peer/unproven";
/// Node: propose at the leader. POST [`crate::command::Command`]. Answer [`crate::command::CommandAnswer`].
pub const PATH_PEER_PROPOSE: &str = "/peer/propose";
/// Node: signed tree head. POST [`crate::log::SignedTreeHead`]. Answer: empty.
pub const PATH_PEER_HEAD: &str = "/peer/head";
/// Node: cosigned tree head. GET `/peer/certificate/{size}`. Answer [`crate::log::CosignedTreeHead`].
pub const PATH_PEER_COSIGNED_HEAD: &str = "/peer/certificate";
/// Node: the head that a node signed at its latest checkpoint, for a node that lost its state. POST, empty. Answer: lp([`crate::log::Head`]) ‖
/// lp(the two transcripts of the sharings that it trusts its own state with).
pub const PATH_PEER_CHECKPOINT: &str = "/peer/checkpoint";
/// `POST`: a nonce of 32 bytes → a holder's confirmation of its state, proven with its shares (threshold.md §11).
pub const PATH_PEER_CONFIRM: &str = "/peer/confirm";
/// Node: clock reading. POST [`ClockAsk`]. Answer: one reading's encoding.
pub const PATH_PEER_CLOCK: &str = "/peer/clock";
/// Node: monotonic reading for an action. POST action id (16 bytes). Answer [`crate::governance::Mono`] as `i ‖ elapsed_ms ‖ sig`.
pub const PATH_PEER_MONO: &str = "/peer/mono";
/// Node: confirmation of an app's epoch. POST `app_id(20) ‖ app_epoch(4)`. Answer `sig(64)` for [`crate::generation::AppEpochProof`].
pub const PATH_PEER_APP_EPOCH: &str = "/peer/app-epoch";
/// Node: confirmation of a view of the chain. POST [`crate::chain::View`]. Answer `sig(64)` for [`crate::chain::SignedView`].
pub const PATH_PEER_VIEW: &str = "/peer/view";
/// Node: the trie nodes and code that the peer has used for an app at a block. POST `block_hash(32) ‖ app_id(20)`. Answer
/// `count(2) ‖ { lp4(bytes) }*`, which the receiver looks up by hash only.
pub const PATH_PEER_PROOFS: &str = "/peer/proofs";
/// Node: whether the peer reaches this node by its address in the genesis document, and holds a share. POST, empty. Answer:
/// `reached(1) ‖ holds(1) ‖ leader(2) ‖ lp(reason)`.
pub const PATH_PEER_REACH: &str = "/peer/reach";
/// Node: the signed records of the roster, also for a key that is not admitted. POST, empty. Answer [`crate::roster::RosterProof`].
pub const PATH_PEER_ROSTER: &str = "/peer/roster";
/// Node: request for a signature. POST [`crate::roster::Retirement`] without signatures. Answer: the same with this node's.
pub const PATH_PEER_RETIRE: &str = "/peer/retire";
/// Node: request for a signature that this node serves. POST [`crate::removal::RemovalRequest`]. Answer: `sig(64)`.
pub const PATH_PEER_REMOVAL: &str = "/peer/removal";
/// Node: request for the peer's next signing key. POST [`crate::renewal::Occasion`]. Answer [`crate::renewal::Offer`].
pub const PATH_PEER_OFFER: &str = "/peer/offer";
/// Node: request for a signature of a renewal. POST [`crate::renewal::RenewalRequest`]. Answer: `sig(64)`.
pub const PATH_PEER_RENEW: &str = "/peer/renew";
/// Node: report to the leader. POST [`crate::collateral::MissingCollateral`].
pub const PATH_PEER_WANTS: &str = "/peer/wants";
/// Node: message of the pairwise setup of an ECDSA root.
pub const PATH_PEER_SIGN_SETUP: &str = "/peer/sign/setup";
/// Node: request for a new pairwise setup, when the sender's secrets of the pair are missing or differ from the peer's.
pub const PATH_PEER_SIGN_PAIR: &str = "/peer/sign/pair";
/// Node: query whether the peer uses the result of that setup.
pub const PATH_PEER_SIGN_PAIR_DONE: &str = "/peer/sign/pair/done";
/// Node: request for a signer's FROST commitments.
pub const PATH_PEER_SIGN_COMMIT: &str = "/peer/sign/commit";
/// Node: request for a signer's FROST signature share.
pub const PATH_PEER_SIGN_SHARE: &str = "/peer/sign/share";
/// Node: request to take part in an ECDSA run. Answer: the signature.
pub const PATH_PEER_SIGN_RUN: &str = "/peer/sign/run";
/// Node: message between two signers of an ECDSA run.
pub const PATH_PEER_SIGN_ROUND: &str = "/peer/sign/round";

/// The latest beacon that a cosigned tree head covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BeaconAnswer {
    /// Cluster of the answering node.
    pub cluster_id: ClusterId,
    /// Newest generation in use.
    pub generation: Generation,
    /// Leaf number of the beacon.
    pub beacon_pos: u64,
    /// Value of the beacon: the log root after its leaf.
    pub beacon: [u8; 32],
    /// Log time of the beacon.
    pub log_time: UnixMillis,
}

wire_layout! {
    BeaconAnswer, label "DKMS-V1-BEACON", max 128;
    cluster_id,
    generation,
    beacon_pos,
    beacon,
    log_time,
}

/// The cluster's nodes, as one of them reports them.
///
/// The cluster id authenticates the genesis document, and its operators the roster and thus the addresses. Nothing authenticates `own` and
/// `seats`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodesAnswer {
    /// The genesis document, which has the addresses of the first seats.
    pub genesis: Genesis,
    /// The changes of operators, seats and measurements since.
    pub proof: RosterProof,
    /// The seat of the node that answers.
    pub own: Seat,
    /// Seats that are filled and not revoked, and whose address the two fields above prove; ascending.
    pub seats: Vec<Seat>,
}

impl Wire for NodesAnswer {
    const BYTES_MAX: usize = GENESIS_BYTES_MAX + RosterProof::BYTES_MAX + 2 * NODES_MAX + 64;
    fn write(&self, w: &mut Writer) {
        w.label_v1("DKMS-V1-NODES").lp4(&self.genesis.encode()).value(&self.proof).u16(self.own.0).count1(self.seats.len());
        for seat in &self.seats {
            w.u16(seat.0);
        }
    }
    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        r.label_v1("DKMS-V1-NODES")?;
        let genesis = Genesis::decode(r.lp4("genesis", GENESIS_BYTES_MAX)?)?;
        let (proof, own) = (RosterProof::read(r)?, Seat::read("own", r)?);
        let count = r.count1("seats", NODES_MAX)?;
        let seats = r.list("seats", count, 2, |r| Seat::read("seat", r))?;
        ascending("seats", seats.iter())?;
        Ok(Self { genesis, proof, own, seats })
    }
}

const _: () = assert!(NodesAnswer::BYTES_MAX <= FRAME_BYTES_MAX);

/// A client's release request. SPKI, evidence and session position come from its certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReleaseAsk {
    /// The request that `sig` covers.
    pub request: ReleaseRequest,
    /// `r ‖ s` by the session key over `req_hash`.
    pub sig: [u8; 64],
    /// Share holders that the coordinator must skip, because the client found their partials invalid.
    pub exclude: Vec<NodeIndex>,
    /// The guest's launch ticket. It is a bearer secret, so `sig` need not cover it.
    pub ticket: Option<LaunchTicket>,
}

impl Wire for ReleaseAsk {
    const BYTES_MAX: usize = RELEASE_REQUEST_BYTES_MAX + TICKET_BYTES_MAX + 256 + 2 * NODES_MAX;
    fn write(&self, w: &mut Writer) {
        w.label_v1("DKMS-V1-RELASK").lp(&self.request.encode()).raw(&self.sig).count1(self.exclude.len());
        for i in &self.exclude {
            w.u16(i.0);
        }
        self.ticket.write_field(w);
    }
    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        r.label_v1("DKMS-V1-RELASK")?;
        Ok(Self {
            request: ReleaseRequest::decode(r.lp("request", RELEASE_REQUEST_BYTES_MAX)?)?,
            sig: r.array("sig")?,
            exclude: {
                let count = r.count1("exclude", NODES_MAX)?;
                r.list("exclude", count, 2, |r| NodeIndex::read("i", r))?
            },
            ticket: Field::read_field("ticket", r)?,
        })
    }
}

/// Answer to a release: receipt and sealed partials, one per holder.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReleaseAnswer {
    /// Proof that the intent is in the log.
    pub receipt: Receipt,
    /// Sealed partials.
    pub outs: Vec<Out>,
}

impl Wire for ReleaseAnswer {
    const BYTES_MAX: usize = Receipt::BYTES_MAX + NODES_MAX * (Out::BYTES_MAX + 2) + 64;
    fn write(&self, w: &mut Writer) {
        w.label_v1("DKMS-V1-RELANS").lp(&self.receipt.encode()).count1(self.outs.len());
        for out in &self.outs {
            w.lp(&out.encode());
        }
    }
    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        r.label_v1("DKMS-V1-RELANS")?;
        Ok(Self {
            receipt: Receipt::decode(r.lp("receipt", Receipt::BYTES_MAX)?)?,
            outs: {
                let count = r.count1("outs", NODES_MAX)?;
                r.list("outs", count, 2, |r| Out::decode(r.lp("out", Out::BYTES_MAX)?))?
            },
        })
    }
}

/// The leader's request for a voter's clock reading.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClockAsk {
    /// Latest beacon's position, 0 before the first.
    pub prev_beacon_pos: u64,
    /// Value of that beacon; the cluster id before the first.
    pub prev_beacon: [u8; 32],
}

wire_layout! {
    ClockAsk, label "DKMS-V1-CLKASK", max 64;
    prev_beacon_pos,
    prev_beacon,
}
