//! The replicated state.
//!
//! Owns: the data that `state_root` hashes and snapshots carry, including the signatures that justify it. Never: changes it (crates
//! `ledger` and `policy` do), or contains a secret or a cosigned tree head. Source: threshold.md §2.6.
//!
//! Nothing in a snapshot can vouch for the snapshot, so each list names who does. The *cosigners* are the quorum that signed the tree head
//! over `state_root`. They vouch for every field, and only they vouch that no row is missing which the receiver has not seen. A receiver
//! without state knows no signers, and waits until enough attested seats confirm its head (architecture.md §7, "Snapshots").

mod apps;
mod canonical;
mod generations;
mod intents;
mod shares;
mod sign;
mod table;

use std::collections::{BTreeMap, BTreeSet};

use crate::adopt::{Adopt, AdoptBasis};
use crate::ceremony::Message;
use crate::chain::{ChainSettings, View};
use crate::codec::{DecodeError, Reader, Wire as _, Writer, sha256};
use crate::genesis::{Genesis, SeatGrant};
use crate::governance::{Action, Approval, Mono, Object};
use crate::ids::{AppId, ClusterId, Epoch, Generation, NodeIndex, RootTag, Seat, UnixMillis};
use crate::limits::{APPROVALS_MAX, COLLATERAL_BYTES_MAX, COMMAND_BYTES_MAX, NODES_MAX, POLICY_BYTES_MAX};
use crate::release::{KeyClass, Mode};
use crate::renewal::Renewal;
use crate::roster::{Retirement, Roster};
use crate::sign::SignKey;
use crate::upgrade::{Format, Support};

use canonical::state_struct;
pub use canonical::{Blob, Canonical, FieldMap, FieldSpan, Outline};
pub use generations::{DestroyedRow, Rotation};
pub use intents::OpenIntents;
pub use shares::{AttemptRow, OldSharesRow, PackageRow, Resharing, RootRow, Sources};
pub use sign::{AskRow, EnvRow, SignRow, SignedRow};
pub use table::Table;

state_struct!(
    /// A beacon in the state.
    BeaconRow {
        /// `log_root` at size `pos + 1`.
        value: [u8; 32],
        /// Log time after the beacon.
        log_time: UnixMillis,
    }
);
state_struct!(
    /// The Raft log entry of the last applied command. It prevents a leader from presenting a valid snapshot under a later index.
    #[derive(Copy)]
    EntryRow {
        /// Term of the leader that wrote it.
        term: u64,
        /// Seat of that leader.
        leader: u64,
        /// Raft log index.
        index: u64,
    }
);
state_struct!(
    /// Signers of one members version.
    Members {
        /// Log size from which the version holds.
        from_size: u64,
        /// Signing key of each signer. Vouched for by the signers of the version before, through an admission or a renewal.
        signers: BTreeMap<NodeIndex, [u8; 32]>,
    }
);
state_struct!(
    /// The node in a seat.
    SeatRow {
        /// Share index of the node.
        index: NodeIndex,
        /// The key of the node's Admit. It names the process, also after a renewal has replaced it as the signing key.
        node_key: [u8; 32],
        /// Incarnation in the node's Admit.
        incarnation: u64,
    }
);
state_struct!(
    /// An applied renewal of signing keys.
    RenewalRow {
        /// The keys, and the signatures that vouch for them.
        renewal: Renewal,
        /// Log time at which it was applied.
        since: UnixMillis,
    }
);
state_struct!(
    /// An Admit with the vouches for it so far.
    AdmitRow {
        /// The node's signed Admit message.
        admit: Message,
        /// Log time at which it was applied.
        since: UnixMillis,
        /// Vouches by their author. Vouched for by those authors in an admission after genesis, else by the cosigners alone.
        vouches: BTreeMap<NodeIndex, Message>,
    }
);
state_struct!(
    /// The adoption of an app that only the authority knows.
    AdoptedRow {
        /// The adopting node's signed command.
        adopt: Adopt,
        /// Log time when it was applied.
        since: UnixMillis,
    }
);
state_struct!(
    /// A registered or adopted app.
    AppRow {
        /// Policy in force.
        policy_hash: [u8; 32],
        /// The adoption; `None` if operators registered the app.
        adopted: Option<AdoptedRow>,
    }
);
state_struct!(
    /// A row of the table of open intents (threshold.md §2.2).
    IntentRow {
        /// Leaf number.
        pos: u64,
        /// Log size at the end of the intent's Raft entry.
        size: u64,
        /// Log root at that size.
        log_root: [u8; 32],
        /// Log time when it was applied.
        log_time: UnixMillis,
        /// Policy in force for its app.
        policy_hash: [u8; 32],
        /// Collateral in force.
        collateral_id: [u8; 32],
        /// Version of the signer set in force.
        members_version: u64,
        /// Generation of the root.
        generation: Generation,
        /// The app that all requested keys belong to.
        app_id: AppId,
        /// Determines the party that combines the partials.
        mode: Mode,
        /// 0 in client mode, else the combining node.
        coordinator: NodeIndex,
        /// Key classes asked for. Vouched for by the cosigners alone.
        classes: BTreeSet<KeyClass>,
    }
);
state_struct!(
    /// Token bucket that refills with log time.
    BucketRow {
        /// Tokens, in thousandths.
        tokens_milli: u64,
        /// Log time of the last refill.
        refilled: UnixMillis,
    }
);
state_struct!(
    /// An action that waits for approvals or its timelock.
    PendingRow {
        /// The proposed action.
        action: Action,
        /// Approvals by operator. Vouched for by their signers; only the cosigners vouch that these are operators.
        approvals: Vec<Approval>,
        /// Log time when it had all approvals.
        ready_since: Option<UnixMillis>,
    }
);
state_struct!(
    /// An applied action with the signatures that authorized it.
    ProofRow {
        /// The applied action.
        action: Action,
        /// Selects the operators in force at that time: the number of earlier changes of the operators.
        operators: u32,
        /// Approvals at activation. Vouched for by the operators of that time.
        approvals: Vec<Approval>,
        /// Monotonic readings that ended its timelock. Vouched for by the admitted nodes that signed them.
        monos: Vec<Mono>,
    }
);
state_struct!(
    /// Operators in force.
    Operators {
        /// Approvals that an action needs.
        k: u8,
        /// Approvals that a revocation needs.
        r: u8,
        /// Ed25519 public keys. Vouched for by the genesis document, through [`Governance::operator_changes`].
        keys: BTreeSet<[u8; 32]>,
    }
);
state_struct!(
    /// State of the operator quorum.
    Governance {
        /// Operators in force.
        operators: Operators,
        /// Timelock, seconds.
        timelock_s: u64,
        /// Version of each object that an action has changed. Vouched for by the operators: one above the receiver's own must follow
        /// from a stored action.
        versions: Table<Object, u64>,
        /// Revoked objects. Vouched for by the operators: it must equal the objects whose row of `revocations` is a `Revoke`.
        revoked: BTreeSet<Object>,
        /// Pending actions by id. Vouched for by the cosigners; ids and signatures are verified, but not that the signers are operators.
        pending: BTreeMap<[u8; 16], PendingRow>,
        /// Every applied change of the operators, oldest first. Vouched for by the operators before each change, back to the genesis
        /// document; it must extend the receiver's own list.
        operator_changes: Vec<ProofRow>,
        /// Every applied roster, oldest first. Vouched for by `k` operators of its time; it must extend the receiver's own list.
        rosters: Vec<ProofRow>,
        /// The action that set the present state of each object. Vouched for by `k` operators of its time; at an unchanged version it must
        /// equal the receiver's own.
        proofs: Table<Object, ProofRow>,
        /// The last `Revoke` or `Unrevoke` of each object. Vouched for by `r` or `k` operators of its time; only a later one may replace
        /// the receiver's own.
        revocations: BTreeMap<Object, ProofRow>,
        /// Node measurements allowed: platform byte and measurement. Vouched for by the genesis document, or by the operators through
        /// `proofs`.
        allowed_nodes: BTreeSet<(u8, Vec<u8>)>,
    }
);
state_struct!(
    /// The recovery that began the present lineage.
    LineageRow {
        /// Number of recoveries so far.
        number: u32,
        /// [`crate::recovery::RecoveryFile::lineage_id`].
        id: [u8; 32],
        /// Number of indices that earlier lineages used.
        indices_used: u16,
        /// Latest time of the first beacon.
        not_after: UnixMillis,
        /// Replaces the seats of the genesis document. Vouched for by the operators who signed the recovery.
        seats: Vec<SeatGrant>,
    }
);
state_struct!(
    /// The seats that the cluster should have, and those that it had.
    Seating {
        /// The roster in force. Vouched for by the operators: it is recomputed from [`Governance::rosters`].
        roster: Roster,
        /// Log time of its activation, or of a later retirement. Vouched for by the cosigners alone.
        since: UnixMillis,
        /// The last grant of every seat of this lineage, ascending. Vouched for like `roster`.
        grants: Vec<SeatGrant>,
        /// The seats that have left. Vouched for by a quorum of the members version before each.
        retired: BTreeMap<Seat, Retirement>,
    }
);
state_struct!(
    /// The replicated state after genesis.
    State {
        /// The format in force. It stays the first field in all formats. Vouched for by the cosigners; it never decreases.
        format: Format,
        /// The statements of nodes whose builds know or knew a newer format. Vouched for by their authors.
        builds: BTreeMap<NodeIndex, Support>,
        /// The genesis document. Vouched for by the receiver's own copy, which it must equal.
        genesis: Genesis,
        /// `None` before the first recovery. Vouched for by the receiver's own recovery file, which it must match.
        lineage: Option<LineageRow>,
        /// Collateral bundles by id; one in force and those that open intents name. Vouched for by the cosigners; each bundle must hash to
        /// its id.
        collaterals: BTreeMap<[u8; 32], Blob>,
        /// Collateral in force.
        collateral_id: [u8; 32],
        /// Log time at which each `tcbDate` was first pinned; 0 for the dates of the genesis bundle. Only the latest
        /// [`TCB_DATES_MAX`](crate::limits::TCB_DATES_MAX) dates are kept. Vouched for by the cosigners alone.
        tcb_known: BTreeMap<UnixMillis, UnixMillis>,
        /// The last applied Raft entry.
        entry: EntryRow,
        /// Number of leaves in the audit log.
        size: u64,
        /// Merkle frontier: peaks, largest first. Vouched for by the cosigners, who sign the log root.
        peaks: Vec<[u8; 32]>,
        /// Log time, 0 before the first beacon.
        log_time: UnixMillis,
        /// Seconds that log time may still leap ahead without operators.
        leaps: BucketRow,
        /// Epoch of the newest generation, 0 before its `Switched`.
        epoch: Epoch,
        /// Beacons of the last 4000 s by position. Vouched for by the cosigners alone.
        beacons: BTreeMap<u64, BeaconRow>,
        /// Position of the latest beacon.
        latest_beacon: Option<u64>,
        /// Signers of every members version of this lineage. Vouched for by earlier signers: the keys are recomputed from `admissions`.
        members: BTreeMap<u64, Members>,
        /// Members version in force; meaningless before the first.
        members_version: u64,
        /// The roster, and the seats that have left.
        seating: Seating,
        /// Seats that are filled. Vouched for by earlier signers: they are recomputed from `admissions` and the retirements.
        seats: BTreeMap<Seat, SeatRow>,
        /// Admits that wait for vouches. They are keyed by seat and node key, because anybody may propose one for any seat. Vouched for by
        /// the cosigners alone.
        admits: BTreeMap<(Seat, [u8; 32]), AdmitRow>,
        /// Every admission with its vouches, by index. Vouched for by a quorum of the members version before each; they must include the
        /// receiver's own. The first `n` have no earlier signers, and rest on the receiver's own state or on the seats that confirm its
        /// head.
        admissions: BTreeMap<NodeIndex, AdmitRow>,
        /// Next unused index.
        next_index: NodeIndex,
        /// The open attempt. Vouched for by the cosigners alone.
        attempt: Option<AttemptRow>,
        /// Attempts opened so far.
        attempts: u32,
        /// Roots in force. Vouched for by the participants: they are recomputed from `ceremonies`, and must keep the public keys that the
        /// receiver knows.
        roots: BTreeMap<(Generation, RootTag), RootRow>,
        /// Attempts that roots in force came from, by their number, with every signed message; one attempt may have made several roots.
        /// Vouched for by the admitted nodes that signed the messages.
        ceremonies: BTreeMap<u32, AttemptRow>,
        /// Renewal and erasure of shares.
        resharing: Resharing,
        /// Backup packages by the number of their attempt: the newest, and the newest that counts. Vouched for by the dealers that signed
        /// them; their commitments must give the public keys of `roots`.
        packages: BTreeMap<u32, PackageRow>,
        /// Operators, pending actions and revocations.
        governance: Governance,
        /// Registered and adopted apps. Vouched for by the operators, who signed the app's policy or the delegation; an adoption also by
        /// the admitted node that signed it.
        apps: Table<AppId, AppRow>,
        /// Policies by hash: those in force and those that open intents name. Vouched for by the operators if in force, else by the
        /// cosigners; each must match its hash.
        policies: Table<[u8; 32], Blob>,
        /// Open intents by id. Vouched for by the cosigners alone.
        intents: OpenIntents,
        /// Requested and stored signatures of the roots `ca` and `id`. Vouched for by the root that made each signature; open requests by
        /// the cosigners alone.
        signatures: Table<SignKey, SignRow>,
        /// Env public keys, and the attempts to compute them. Vouched for by the cosigners, and a published key by the node that its
        /// attempt names. A registered app keeps the key that the receiver knows, unless operators acted on the app.
        env_keys: Table<(Generation, AppId), EnvRow>,
        /// Log time at which evidence first appeared in legacy mode, by app and statement id (ADR 0033). Vouched for by the cosigners
        /// alone.
        sightings: Table<AppId, Table<[u8; 32], UnixMillis>>,
        /// Release rate limits by app and node, so that a node that fabricates intents drains only its own bucket. Full buckets are
        /// omitted. Vouched for by the cosigners alone.
        release_rates: BTreeMap<(AppId, NodeIndex), BucketRow>,
        /// Release rate limits over all apps, by node and mode, which bound the open intents. Full buckets are omitted. Vouched for by the
        /// cosigners alone.
        node_rates: BTreeMap<(NodeIndex, Mode), BucketRow>,
        /// Hash of the policy for apps that only the webhook authority knows; `None` without a delegation. Vouched for by the operators,
        /// through [`Governance::proofs`].
        delegation: Option<[u8; 32]>,
        /// Adoption rate limits by node and basis. Full buckets are omitted. Vouched for by the cosigners alone.
        adopt_rates: BTreeMap<(NodeIndex, AdoptBasis), BucketRow>,
    }
    since Format::GENERATIONS {
        /// The move of the apps, destroyed generations, and env keys of later app epochs.
        rotation: Rotation,
    }
    since Format::COMPACT_INTENTS {
        /// The result of the last [`State::count_app_bytes`]. Vouched for by the cosigners alone.
        app_bytes: u64,
    }
    since Format::COMPACT_INTENTS {
        /// The newest view of the chain. Vouched for by the cosigners; a holder uses it only once its own providers show it.
        chain_view: Option<View>,
    }
    since Format::SIGNED_VERSIONS {
        /// The last `ForgetAppKeys` of each app. Vouched for by `k` operators of its time.
        forgotten: BTreeMap<AppId, ProofRow>,
    }
    since Format::SIGNED_VERSIONS {
        /// The random value of each dealer of the last attempt that was opened. A dealer relies only on its own, which it remembers.
        challenges: BTreeMap<NodeIndex, [u8; 32]>,
    }
    since Format::SIGNED_VERSIONS {
        /// Every renewal, by its lineage and the members version that it ended. Vouched for by a quorum of that version; they must include
        /// the receiver's own.
        renewals: BTreeMap<(u32, u64), RenewalRow>,
    }
    since Format::OLD_SHARES {
        /// The past epochs of which shares may still exist. Vouched for by the cosigners alone.
        old_shares: BTreeMap<Epoch, OldSharesRow>,
    }
);

impl Seating {
    /// The seating with which a lineage begins.
    #[must_use]
    pub fn founding(lineage: u32, founders: &[SeatGrant]) -> Self {
        Self { roster: Roster::founding(lineage, founders), since: UnixMillis(0), grants: founders.to_vec(), retired: BTreeMap::new() }
    }

    /// The highest seat number that was given.
    #[must_use]
    pub fn highest(&self) -> Seat {
        self.grants.last().map_or(Seat(0), |grant| grant.seat)
    }
}

/// Largest snapshot accepted, bytes. Half of it is for the apps, and the rest for first sightings, open intents and admissions.
pub const STATE_BYTES_MAX: usize = 512 * 1024 * 1024;
/// From this value of [`State::app_bytes`] on, the log takes no new app.
pub const APP_BYTES_FOR_NEW_MAX: u64 = 128 * 1024 * 1024;
/// From this value on, known apps get no further signatures or env keys.
pub const APP_BYTES_MAX: u64 = 256 * 1024 * 1024;

const _: () = assert!(POLICY_BYTES_MAX <= COMMAND_BYTES_MAX && COLLATERAL_BYTES_MAX <= COMMAND_BYTES_MAX);
const _: () = assert!(APPROVALS_MAX <= 255 && NODES_MAX <= 255);

impl State {
    /// The canonical bytes.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut w = Writer::default();
        w.label_v1("DKMS-V1-STATE");
        self.put(&mut w);
        w.into_bytes()
    }

    /// Decodes exactly `bytes`; only the canonical encoding is accepted.
    ///
    /// # Errors
    /// [`DecodeError`] names the field.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, DecodeError> {
        if bytes.len() > STATE_BYTES_MAX {
            return Err(DecodeError::TooLong { field: "state", max: STATE_BYTES_MAX, got: bytes.len() });
        }
        let mut r = Reader::new(bytes);
        r.label_v1("DKMS-V1-STATE")?;
        let state = Self::take(&mut r)?;
        r.finish()?;
        if !state.intents.is_of(state.format) {
            return Err(DecodeError::Field { field: "intents", reason: "not in the encoding of the state's format" });
        }
        Ok(state)
    }

    /// The format of an encoded state, also of one that this build cannot decode.
    #[must_use]
    pub fn format_of(bytes: &[u8]) -> Option<Format> {
        let mut r = Reader::new(bytes);
        r.label_v1("DKMS-V1-STATE").and_then(|()| Format::take(&mut r)).ok()
    }

    /// Machine and address of every seat that this lineage has had, ascending.
    #[must_use]
    pub fn grants(&self) -> &[SeatGrant] {
        &self.seating.grants
    }

    /// Machine and address of the seats with which this lineage began.
    #[must_use]
    pub fn founders(&self) -> &[SeatGrant] {
        self.lineage.as_ref().map_or(&self.genesis.seats, |lineage| &lineage.seats)
    }

    /// The chain that the operators have set, and the hash of their action. Each action has another, so no view outlives its settings.
    #[must_use]
    pub fn chain(&self) -> Option<(ChainSettings, [u8; 32])> {
        let action = &self.governance.proofs.get(&Object::Chain)?.action;
        Some((ChainSettings::decode(&action.body).ok()?, sha256(&[&action.encode()])))
    }

    /// Number of recoveries so far.
    #[must_use]
    pub fn lineage_number(&self) -> u32 {
        self.lineage.as_ref().map_or(0, |lineage| lineage.number)
    }

    /// Identifier of the lineage, which is the cluster id before the first recovery.
    #[must_use]
    pub fn lineage_id(&self, cluster_id: &ClusterId) -> ClusterId {
        self.lineage.as_ref().map_or(*cluster_id, |lineage| ClusterId(lineage.id))
    }

    /// Number of indices that earlier lineages used.
    #[must_use]
    pub fn indices_used(&self) -> u16 {
        self.lineage.as_ref().map_or(0, |lineage| lineage.indices_used)
    }

    /// Index of the first node on `seat` in this lineage.
    #[must_use]
    pub fn founder_index(&self, seat: Seat) -> NodeIndex {
        NodeIndex(self.indices_used().saturating_add(seat.0))
    }

    /// `state_root` of threshold.md §2.6.
    #[must_use]
    pub fn root(&self) -> [u8; 32] {
        self.freeze().root
    }

    /// The state as it is now. From format 3 on, this hashes only the pages that have changed, and the fields outside the tables.
    #[must_use]
    pub fn freeze(&self) -> FrozenState {
        let mut outline = Outline::default();
        outline.bytes.label_v1("DKMS-V1-STATE");
        self.outline(&mut outline);
        let root = if self.format >= Format::COMPACT_INTENTS { outline.digest() } else { sha256(&[&outline.encode()]) };
        FrozenState { root, outline }
    }
}

/// The state at one position of the log. It shares its tables with the live state, and is encoded only when somebody needs the bytes.
pub struct FrozenState {
    /// `state_root` of threshold.md §2.6.
    pub root: [u8; 32],
    outline: Outline,
}

impl FrozenState {
    /// The canonical bytes. They take time in proportion to the apps, so do not call this on a thread that serves requests.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        self.outline.encode()
    }
}

impl std::fmt::Debug for FrozenState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "FrozenState({})", hex::encode(self.root))
    }
}
