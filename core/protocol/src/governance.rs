//! Governance actions, approvals and log entries.
//!
//! Never: verifies an approval (crate `policy` does). Source: architecture.md §9.

use crate::codec::{DecodeError, Reader, Wire, Writer, sha256};
use crate::enums::enum_bytes;
use crate::hosts::{read_hosts, write_hosts};
use crate::ids::{AppId, ClusterId, Epoch, Generation, NodeIndex, Platform, Seat, UnixMillis};
use crate::layout::impl_field;
use crate::limits::{ACTION_BYTES_MAX, APPROVALS_MAX, HOST_BYTES_MAX, MEASUREMENT_BYTES_MAX, NODES_MAX, POLICY_BYTES_MAX, SEAT_HOSTS_MAX};
use crate::wire_layout;

/// Kind of governance action.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum ActionKind {
    /// Set an app's policy; the first registers the app.
    SetAppPolicy = 0x01,
    /// Revoke at once.
    Revoke = 0x02,
    /// Undo a revocation.
    Unrevoke = 0x03,
    /// Set operators, k, r.
    SetOperators = 0x04,
    /// Replace the list of seats by the body, a [`crate::roster::Roster`].
    SetRoster = 0x05,
    /// Set n, t, f, timelock, quotas.
    SetSettings = 0x06,
    /// Allow a node measurement.
    AllowNodeMeasurement = 0x07,
    /// Begin a new generation.
    NewGeneration = 0x08,
    /// Destroy a generation.
    DestroyGeneration = 0x09,
    /// Allow log time to leap after a long outage.
    Resume = 0x0a,
    /// Set the policy of apps that only the authority knows (ADR 0024).
    SetDelegation = 0x0b,
    /// Discard the roots' signatures over an app's keys, so that a wrongly pinned key can be replaced.
    ForgetAppKeys = 0x0c,
    /// Set the hosts that a seat's server certificate may name, in place of the genesis document's.
    SetSeatHosts = 0x0d,
    /// Name the custodians of the backup and their threshold, in place of the present ones.
    SetCustodians = 0x0e,
    /// Replace the shares of an epoch now, instead of when they are a day old.
    Refresh = 0x0f,
    /// Let the nodes delete the audit records that the body, a [`crate::log::CosignedTreeHead`], covers (ADR 0051).
    PruneAuditLog = 0x10,
    /// Move the apps to the newest generation; the body is a [`crate::generation::Move`].
    MoveApps = 0x11,
    /// Name the contract that decides in place of webhooks; the body is a [`crate::chain::ChainSettings`], or empty for none.
    SetChain = 0x12,
}

enum_bytes! {
    ActionKind as "kind", else "unknown action";
    SetAppPolicy, Revoke, Unrevoke, SetOperators, SetRoster, SetSettings, AllowNodeMeasurement, NewGeneration, DestroyGeneration,
    Resume, SetDelegation, ForgetAppKeys, SetSeatHosts, SetCustodians, Refresh, PruneAuditLog, MoveApps, SetChain,
}

impl ActionKind {
    /// Whether the action waits for the timelock.
    #[must_use]
    pub fn has_timelock(self) -> bool {
        !matches!(self, Self::Revoke | Self::Resume | Self::ForgetAppKeys | Self::Refresh)
    }
}

/// Target of an action. Each object has its own version number.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Object {
    /// An app with its policy.
    App(AppId),
    /// A measurement: of a node, or an app's compose hash or image hash.
    Measurement(Vec<u8>),
    /// All nodes and guests on a platform.
    Platform(Platform),
    /// A seat with its host names.
    Seat(Seat),
    /// The operators' keys and their quorums `k` and `r`.
    Operators,
    /// Cluster-wide settings.
    Settings,
    /// A generation of root secrets.
    Generation(Generation),
    /// The delegation of apps to the authority.
    Delegation,
    /// The custodians of the backup. They are replaced as a whole, and cannot be revoked.
    Custodians,
    /// The nodes' shares of the roots.
    Shares,
    /// The records that the nodes keep of the audit log.
    AuditLog,
    /// The list of seats.
    Roster,
    /// The generation of all apps.
    Apps,
    /// The chain whose contracts are the authority.
    Chain,
}

impl Object {
    fn type_byte(&self) -> u8 {
        match self {
            Self::App(_) => 1,
            Self::Measurement(_) => 2,
            Self::Platform(_) => 3,
            Self::Seat(_) => 4,
            Self::Operators => 5,
            Self::Settings => 6,
            Self::Generation(_) => 7,
            Self::Delegation => 8,
            Self::Custodians => 9,
            Self::Shares => 10,
            Self::AuditLog => 11,
            Self::Roster => 12,
            Self::Apps => 13,
            Self::Chain => 14,
        }
    }

    /// `object_id` bytes.
    #[must_use]
    pub fn id(&self) -> Vec<u8> {
        match self {
            Self::App(app) => app.0.to_vec(),
            Self::Measurement(bytes) => bytes.clone(),
            Self::Platform(platform) => vec![platform.byte()],
            Self::Seat(seat) => seat.0.to_be_bytes().to_vec(),
            Self::Operators
            | Self::Settings
            | Self::Delegation
            | Self::Custodians
            | Self::Shares
            | Self::AuditLog
            | Self::Roster
            | Self::Apps
            | Self::Chain => Vec::new(),
            Self::Generation(generation) => generation.0.to_be_bytes().to_vec(),
        }
    }

    /// The object as a path segment of the native API: an app's id, `delegation`, or `object-` followed by the encoding in hex.
    #[must_use]
    pub fn path_name(&self) -> String {
        match self {
            Self::App(app_id) => app_id.to_string(),
            Self::Delegation => "delegation".to_owned(),
            other => {
                let mut w = Writer::default();
                other.write(&mut w);
                format!("object-{}", hex::encode(w.into_bytes()))
            }
        }
    }

    /// Parses the output of [`Object::path_name`].
    #[must_use]
    pub fn from_path_name(name: &str) -> Option<Self> {
        if name == "delegation" {
            return Some(Self::Delegation);
        }
        let Some(encoded) = name.strip_prefix("object-") else { return AppId::from_hex(name).map(Self::App) };
        let bytes = hex::decode(encoded).ok()?;
        let mut r = Reader::new(&bytes);
        let object = Self::read(&mut r).ok()?;
        r.finish().ok().map(|()| object)
    }

    /// Appends `object_type ‖ lp(object_id)`.
    pub fn write(&self, w: &mut Writer) {
        w.u8(self.type_byte()).lp(&self.id());
    }

    /// Reads `object_type ‖ lp(object_id)`.
    ///
    /// # Errors
    /// [`DecodeError::Field`] when the id does not fit the type.
    pub fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let bad = DecodeError::Field { field: "object_id", reason: "does not fit the object type" };
        let kind = r.u8("object_type")?;
        let id = r.lp("object_id", MEASUREMENT_BYTES_MAX)?;
        match kind {
            1 => id.try_into().map(|b| Self::App(AppId(b))).map_err(|_| bad),
            2 if !id.is_empty() => Ok(Self::Measurement(id.to_vec())),
            3 => match id {
                [byte] => Platform::from_byte(*byte).map(Self::Platform).ok_or(bad),
                _ => Err(bad),
            },
            4 => id.try_into().map(|b| Self::Seat(Seat(u16::from_be_bytes(b)))).map_err(|_| bad),
            5 if id.is_empty() => Ok(Self::Operators),
            6 if id.is_empty() => Ok(Self::Settings),
            7 => id.try_into().map(|b| Self::Generation(Generation(u32::from_be_bytes(b)))).map_err(|_| bad),
            8 if id.is_empty() => Ok(Self::Delegation),
            9 if id.is_empty() => Ok(Self::Custodians),
            10 if id.is_empty() => Ok(Self::Shares),
            11 if id.is_empty() => Ok(Self::AuditLog),
            12 if id.is_empty() => Ok(Self::Roster),
            13 if id.is_empty() => Ok(Self::Apps),
            14 if id.is_empty() => Ok(Self::Chain),
            _ => Err(bad),
        }
    }
}

impl_field!(Object);

/// A change that operators approve by signing its encoding.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Action {
    /// Binds the value to one cluster.
    pub cluster_id: ClusterId,
    /// Determines the layout of `body` and the allowed types of `object`.
    pub kind: ActionKind,
    /// Target of the action.
    pub object: Object,
    /// Version of the object that the action builds on.
    pub base_version: u64,
    /// Encoded argument, such as a policy or an [`OperatorsBody`]; empty for a revocation.
    pub body: Vec<u8>,
    /// Void after this log time.
    pub not_after: UnixMillis,
}

impl Action {
    /// Identifier of the action: the first 16 bytes of SHA-256 over its encoding. Receivers of an action compute it themselves, so that no
    /// node can show one action and have another one approved.
    #[must_use]
    pub fn id(&self) -> [u8; 16] {
        *sha256(&[&self.encode()]).first_chunk().expect("a digest has 32 bytes")
    }

    fn check(&self) -> Result<(), DecodeError> {
        let fits = match self.kind {
            ActionKind::SetAppPolicy => matches!(self.object, Object::App(_)),
            ActionKind::Revoke | ActionKind::Unrevoke => {
                !matches!(
                    self.object,
                    Object::Operators
                        | Object::Settings
                        | Object::Custodians
                        | Object::Shares
                        | Object::AuditLog
                        | Object::Roster
                        | Object::Apps
                        | Object::Chain
                ) && self.body.is_empty()
            }
            ActionKind::SetOperators => matches!(self.object, Object::Operators),
            ActionKind::SetRoster => matches!(self.object, Object::Roster),
            ActionKind::SetSettings | ActionKind::Resume => {
                matches!(self.object, Object::Settings)
            }
            ActionKind::AllowNodeMeasurement => matches!(self.object, Object::Measurement(_)),
            ActionKind::NewGeneration | ActionKind::DestroyGeneration => {
                matches!(self.object, Object::Generation(_))
            }
            ActionKind::SetDelegation => matches!(self.object, Object::Delegation),
            ActionKind::ForgetAppKeys => matches!(self.object, Object::App(_)) && self.body.is_empty(),
            ActionKind::SetSeatHosts => matches!(self.object, Object::Seat(_)),
            ActionKind::SetCustodians => matches!(self.object, Object::Custodians),
            ActionKind::Refresh => matches!(self.object, Object::Shares),
            ActionKind::PruneAuditLog => matches!(self.object, Object::AuditLog),
            ActionKind::MoveApps => matches!(self.object, Object::Apps),
            ActionKind::SetChain => matches!(self.object, Object::Chain),
        };
        if fits { Ok(()) } else { Err(DecodeError::Field { field: "object", reason: "does not fit the action" }) }
    }
}

wire_layout! {
    Action, label "DKMS-V1-GOV", max ACTION_BYTES_MAX, check Self::check;
    cluster_id,
    kind,
    object,
    base_version,
    body: lp(POLICY_BYTES_MAX),
    not_after,
}

/// `approval = operator_pk(32) ‖ Sign(operator, Action)(64)`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Approval {
    /// Ed25519 public key of the operator.
    pub operator: [u8; 32],
    /// Ed25519 over the action's encoding.
    pub sig: [u8; 64],
}

/// A node's signed measurement of an action's timelock, taken with its monotonic clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Mono {
    /// The measuring node.
    pub index: NodeIndex,
    /// Time that the node has measured, ms.
    pub elapsed_ms: u64,
    /// Ed25519 over [`Mono::signed_bytes`].
    pub sig: [u8; 64],
}

impl Mono {
    /// `"DKMS-V1-MONO" ‖ cluster_id ‖ action_id ‖ i ‖ elapsed_ms`.
    #[must_use]
    pub fn signed_bytes(&self, cluster_id: &ClusterId, action_id: &[u8; 16]) -> Vec<u8> {
        let mut w = Writer::labelled("DKMS-V1-MONO");
        w.raw(&cluster_id.0).raw(action_id).u16(self.index.0).u64(self.elapsed_ms);
        w.into_bytes()
    }
}

/// A governance entry of the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Entry {
    /// Proposes an action, with its first approvals.
    Propose {
        /// The proposed action.
        action: Action,
        /// At most [`APPROVALS_MAX`] approvals.
        approvals: Vec<Approval>,
    },
    /// Adds approvals to a pending action.
    Approve {
        /// [`Action::id`] of the pending action.
        action_id: [u8; 16],
        /// At most [`APPROVALS_MAX`] approvals.
        approvals: Vec<Approval>,
    },
    /// Ends the timelock.
    Activate {
        /// [`Action::id`] of the pending action.
        action_id: [u8; 16],
        /// Monotonic readings.
        monos: Vec<Mono>,
    },
}

fn write_approvals(w: &mut Writer, approvals: &[Approval]) {
    w.count1(approvals.len());
    for approval in approvals {
        w.raw(&approval.operator).raw(&approval.sig);
    }
}

fn read_approvals(r: &mut Reader<'_>) -> Result<Vec<Approval>, DecodeError> {
    let count = r.count1("approvals", APPROVALS_MAX)?;
    r.list("approvals", count, 96, |r| Ok(Approval { operator: r.array("operator")?, sig: r.array("sig")? }))
}

impl Wire for Entry {
    const BYTES_MAX: usize = ACTION_BYTES_MAX + 96 * APPROVALS_MAX + 74 * NODES_MAX + 64;
    fn write(&self, w: &mut Writer) {
        match self {
            Self::Propose { action, approvals } => {
                w.u8(1).lp4(&action.encode());
                write_approvals(w, approvals);
            }
            Self::Approve { action_id, approvals } => {
                w.u8(2).raw(action_id);
                write_approvals(w, approvals);
            }
            Self::Activate { action_id, monos } => {
                w.u8(3).raw(action_id).count2(monos.len());
                for mono in monos {
                    w.u16(mono.index.0).u64(mono.elapsed_ms).raw(&mono.sig);
                }
            }
        }
    }
    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        match r.u8("entry")? {
            1 => Ok(Self::Propose { action: Action::decode(r.lp4("action", ACTION_BYTES_MAX)?)?, approvals: read_approvals(r)? }),
            2 => Ok(Self::Approve { action_id: r.array("action_id")?, approvals: read_approvals(r)? }),
            3 => Ok(Self::Activate {
                action_id: r.array("action_id")?,
                monos: {
                    let count = r.count2("monos", NODES_MAX)?;
                    r.list("monos", count, 74, |r| {
                        Ok(Mono { index: NodeIndex::read("i", r)?, elapsed_ms: r.u64("elapsed_ms")?, sig: r.array("sig")? })
                    })?
                },
            }),
            _ => Err(DecodeError::Field { field: "entry", reason: "unknown governance entry" }),
        }
    }
}

/// Body of [`ActionKind::SetOperators`]: `k ‖ r ‖ count ‖ { operator_pk }* ascending`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OperatorsBody {
    /// Approvals that an action needs.
    pub k: u8,
    /// Approvals that a revocation needs.
    pub r: u8,
    /// Keys, ascending.
    pub operators: Vec<[u8; 32]>,
}

impl Wire for OperatorsBody {
    const BYTES_MAX: usize = 3 + 32 * APPROVALS_MAX;
    fn write(&self, w: &mut Writer) {
        w.u8(self.k).u8(self.r).count1(self.operators.len());
        for key in &self.operators {
            w.raw(key);
        }
    }
    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let (k, r_quorum) = (r.u8("k")?, r.u8("r")?);
        let count = usize::from(r.u8("operators")?);
        let operators: Vec<[u8; 32]> = r.list("operators", count, 32, |r| r.array("operator_pk"))?;
        crate::codec::ascending("operators", operators.iter())?;
        if k == 0 || usize::from(k) > operators.len() || r_quorum == 0 || r_quorum > k {
            return Err(DecodeError::Field { field: "k", reason: "1 <= r <= k <= operators" });
        }
        Ok(Self { k, r: r_quorum, operators })
    }
}

/// Body of [`ActionKind::Resume`]: the moment up to which log time may leap at once, unix ms (8).
#[must_use]
pub fn resumed_until(body: &[u8]) -> Option<UnixMillis> {
    body.try_into().ok().map(|bytes| UnixMillis(u64::from_be_bytes(bytes)))
}

/// Body of [`ActionKind::Refresh`]: the epoch whose shares are to be replaced (8).
#[must_use]
pub fn refreshed_epoch(body: &[u8]) -> Option<Epoch> {
    body.try_into().ok().map(|bytes| Epoch(u64::from_be_bytes(bytes)))
}

/// Body of [`ActionKind::SetSeatHosts`]: `count(1) ‖ { lp(host) }* ascending`, 1 to 8.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostsBody(pub Vec<String>);

impl Wire for HostsBody {
    const BYTES_MAX: usize = 1 + (2 + HOST_BYTES_MAX) * SEAT_HOSTS_MAX;
    fn write(&self, w: &mut Writer) {
        write_hosts(w, &self.0);
    }
    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        read_hosts(r, 1).map(Self)
    }
}

/// `policy_hash = SHA-256("DKMS-V1-POLICY" ‖ body)`.
#[must_use]
pub fn policy_hash(body: &[u8]) -> [u8; 32] {
    sha256(&[b"DKMS-V1-POLICY", body])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_object_has_a_name_in_paths() {
        let objects = [
            Object::App(AppId([1; 20])),
            Object::Measurement(vec![2; 224]),
            Object::Platform(Platform::Tdx),
            Object::Seat(Seat(3)),
            Object::Operators,
            Object::Settings,
            Object::Generation(Generation(0)),
            Object::Delegation,
            Object::Custodians,
            Object::Shares,
            Object::AuditLog,
            Object::Roster,
            Object::Apps,
            Object::Chain,
        ];
        for object in objects {
            let name = object.path_name();
            assert!(name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-'), "{name}");
            assert_eq!(Object::from_path_name(&name), Some(object));
        }
        for name in ["", "seat", "object-", "object-0400", "object-04000200030000", "object-zz"] {
            assert_eq!(Object::from_path_name(name), None, "{name}");
        }
    }
}
