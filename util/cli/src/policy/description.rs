//! Human-readable description of an action, shown before an operator signs it.
//!
//! Never: omits a field, since operators must see everything that they sign.

use std::fmt;

use dstack_protocol::chain::ChainSettings;
use dstack_protocol::custodians::Custodians;
use dstack_protocol::generation::{Move, Pace};
use dstack_protocol::governance::{Action, ActionKind, HostsBody, Object, OperatorsBody, refreshed_epoch, resumed_until};
use dstack_protocol::log::CosignedTreeHead;
use dstack_protocol::policy::{AppPolicy, PathRule};
use dstack_protocol::roster::Roster;
use dstack_protocol::{Platform, UnixMillis, Wire};

use super::roster;
use crate::gpu_policy;

/// A named part of a description. Its values are escaped for a terminal.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
pub(crate) struct Field {
    pub(crate) name: &'static str,
    pub(crate) values: Vec<String>,
}

impl Field {
    pub(crate) fn new(name: &'static str, values: impl IntoIterator<Item = impl Into<String>>) -> Self {
        Self { name, values: values.into_iter().map(Into::into).collect() }
    }

    fn one(name: &'static str, value: impl Into<String>) -> Self {
        Self::new(name, [value])
    }
}

/// One line for each value, the first of them with the name.
impl fmt::Display for Field {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "  {:<13} {}", self.name, self.values.join(&format!("\n{}", " ".repeat(16))))
    }
}

/// One-line summary of an action.
pub(crate) fn headline(action: &Action) -> String {
    format!("{} {}", verb(action.kind), object(&action.object))
}

/// Full description, one field per line.
pub(crate) fn describe(action: &Action) -> String {
    let mut lines = vec![
        headline(action),
        format!("  cluster       {}", action.cluster_id),
        format!("  action        {}", hex::encode(action.id())),
        format!("  builds on     version {}", action.base_version),
        format!("  void after    {} (unix ms {})", utc(action.not_after), action.not_after),
    ];
    lines.extend(body(action).iter().map(Field::to_string));
    if action.kind == ActionKind::SetRoster {
        lines.extend(Roster::decode(&action.body).iter().flat_map(roster::warnings));
    }
    lines.iter().map(|line| format!("{line}\n")).collect()
}

fn verb(kind: ActionKind) -> &'static str {
    match kind {
        ActionKind::SetAppPolicy => "set the policy of",
        ActionKind::Revoke => "REVOKE at once",
        ActionKind::Unrevoke => "undo the revocation of",
        ActionKind::SetOperators => "replace the",
        ActionKind::SetCustodians => "GIVE A BACKUP OF THE ROOTS to these",
        ActionKind::Refresh => "refresh the",
        ActionKind::PruneAuditLog => "DELETE at every node the old records of the",
        ActionKind::SetRoster => "replace the",
        ActionKind::SetSettings => "change the",
        ActionKind::AllowNodeMeasurement => "allow nodes of",
        ActionKind::NewGeneration => "begin",
        ActionKind::DestroyGeneration => "DESTROY",
        ActionKind::MoveApps => "CHANGE EVERY KEY of the",
        ActionKind::SetChain => "CHANGE WHO DECIDES about all apps that ask an authority: set the",
        ActionKind::Resume => "resume after a long stop with the",
        ActionKind::ForgetAppKeys => "forget which keys the roots signed of",
        ActionKind::SetSeatHosts => "set the hosts of",
        ActionKind::SetDelegation => "LEAVE TO THE AUTHORITY whatever app it allows: set the policy of the",
    }
}

pub(crate) fn object(object: &Object) -> String {
    match object {
        Object::App(app) => format!("app {app}"),
        Object::Measurement(bytes) => format!("measurement {}", hex::encode(bytes)),
        Object::Platform(platform) => format!("platform {}", platform.name()),
        Object::Seat(seat) => format!("seat {seat}"),
        Object::Operators => "operators".to_owned(),
        Object::Custodians => "custodians".to_owned(),
        Object::Roster => "roster".to_owned(),
        Object::Apps => "apps".to_owned(),
        Object::Chain => "chain".to_owned(),
        Object::Shares => "shares".to_owned(),
        Object::AuditLog => "audit log".to_owned(),
        Object::Settings => "settings".to_owned(),
        Object::Generation(generation) => format!("generation {generation}"),
        Object::Delegation => "delegation".to_owned(),
    }
}

/// The fields of an action's body.
pub(super) fn body(action: &Action) -> Vec<Field> {
    let raw = || vec![Field::one("body", format!("{} (not known to this build)", hex::encode(&action.body)))];
    match action.kind {
        ActionKind::SetAppPolicy | ActionKind::SetDelegation => {
            AppPolicy::decode(&action.body).map_or_else(|_| raw(), |body| policy_fields(&body))
        }
        ActionKind::SetOperators => OperatorsBody::decode(&action.body).map_or_else(|_| raw(), |body| operators(&body)),
        ActionKind::SetRoster => Roster::decode(&action.body).map_or_else(|_| raw(), |body| roster::fields(&body)),
        ActionKind::SetCustodians => Custodians::decode(&action.body).map_or_else(|_| raw(), |body| custodians(&body)),
        ActionKind::SetSeatHosts => HostsBody::decode(&action.body).map_or_else(|_| raw(), |body| vec![Field::new("may name", body.0)]),
        ActionKind::AllowNodeMeasurement => match action.body.as_slice() {
            [byte] => Platform::from_byte(*byte).map_or_else(raw, |platform| vec![Field::one("platform", platform.name())]),
            _ => raw(),
        },
        ActionKind::Resume => {
            resumed_until(&action.body).map_or_else(raw, |until| vec![Field::one("log time", format!("may leap up to {}", utc(until)))])
        }
        ActionKind::Refresh => {
            refreshed_epoch(&action.body).map_or_else(raw, |epoch| vec![Field::one("replaces", format!("epoch {epoch}"))])
        }
        ActionKind::PruneAuditLog => CosignedTreeHead::decode(&action.body).map_or_else(|_| raw(), |body| pruned(&body)),
        ActionKind::MoveApps => Move::decode(&action.body).map_or_else(|_| raw(), |body| moved(&body)),
        ActionKind::SetChain if action.body.is_empty() => vec![Field::one("chain", "none; each node asks its own webhook")],
        ActionKind::SetChain => ChainSettings::decode(&action.body).map_or_else(|_| raw(), |body| chain_fields(&body)),
        ActionKind::DestroyGeneration => {
            vec![Field::one(
                "loses",
                "all data that only its keys open, such as disks that have not booted since the move, and its sealed files",
            )]
        }
        _ if action.body.is_empty() => Vec::new(),
        _ => raw(),
    }
}

pub(crate) fn chain_fields(settings: &ChainSettings) -> Vec<Field> {
    let ChainSettings { chain_id, kms_contract, age_s, renew_s, grant, quorum, hosts } = settings;
    let believed = if *quorum == 1 { "ANY ONE of these hosts".to_owned() } else { format!("{quorum} equal answers of these hosts") };
    // The mixed case of EIP-55 needs the chain's library.
    #[cfg(feature = "chain")]
    let contract = dstack_onchain::Address::from(*kms_contract);
    #[cfg(not(feature = "chain"))]
    let contract = format!("0x{}", hex::encode(kms_contract));
    vec![
        Field::one("contract", format!("{contract} on chain {chain_id}")),
        Field::new("believes", [believed].into_iter().chain(hosts.iter().cloned())),
        Field::one("allows", format!("by the {} block", grant.name())),
        Field::one("freshness", format!("looks for a new block after {renew_s} s, and stops after {age_s} s without one")),
    ]
}

fn moved(body: &Move) -> Vec<Field> {
    let pace = match body.pace {
        Pace::NextBoot => "at the next boot; running guests keep the old keys and root CA",
        Pace::AtOnce => "AT ONCE: running guests get no old keys or certificates, and guests that pin the old root CA cannot boot",
    };
    let pinned = if body.pinned.is_empty() { vec!["none".to_owned()] } else { body.pinned.iter().map(ToString::to_string).collect() };
    let roots = format!("{}, with pk_prf {}", body.generation, body.pk_prf.map_or_else(|| "not named".to_owned(), hex::encode));
    let of_pins =
        (!body.pinned.is_empty()).then(|| Field::one("pins", "give only the OLD keys; an app that has moved already CANNOT OPEN ITS DISK"));
    [Field::one("generation", roots), Field::one("when", pace), Field::new("pinned apps", pinned)].into_iter().chain(of_pins).collect()
}

/// Every rule of a policy, in words.
pub(super) fn policy_fields(policy: &AppPolicy) -> Vec<Field> {
    let mut fields = vec![
        Field::one("name", format!("\"{}\"", policy.name.escape_debug())),
        Field::new("platforms", policy.platforms.iter().map(|platform| platform.name())),
        if policy.compose_hashes.is_empty() {
            Field::one("compose hash", "ANY that the authority allows")
        } else {
            Field::new("compose hash", policy.compose_hashes.iter().map(hex::encode))
        },
        match (policy.any_os_image, policy.ask_authority) {
            (false, _) => Field::new("os image", policy.os_images.iter().map(hex::encode)),
            (true, true) => Field::one("os image", "ANY that the authority allows"),
            (true, false) if policy.vouches_for_os() => Field::one("os image", "the enclave's, which the compose hash is of"),
            (true, false) => Field::one("os image", "ANY: no guest gets a key, propose it again with --os-evidence"),
        },
        Field::new("tcb status", policy.tcb_allowed.iter().map(|status| status.name())),
        Field::one("tcb grace", grace(policy.tcb.grace_s)),
        match policy.tcb.min_evaluation {
            0 => Field::one("tcb evaluation", "any"),
            least => Field::one("tcb evaluation", format!("{least} or later")),
        },
        match policy.tcb.refused_advisories.as_slice() {
            [] => Field::one("no advisory", "any may apply"),
            refused => Field::new("no advisory", refused),
        },
        Field::one("VLEK", if policy.tcb.accept_vlek { "ACCEPTED" } else { "no" }),
        Field::new("key classes", policy.classes.iter().map(|class| class.name())),
        Field::one("boot only", boot_only(policy)),
    ];
    if policy.tcb.gcp.min_firmware_svn > 0 {
        fields.push(Field::one("gcp firmware", format!("security version {} or later", policy.tcb.gcp.min_firmware_svn)));
    }
    if policy.tcb.gcp.accept_unmeasured_arguments {
        fields.push(Field::one("gcp arguments", "UNMEASURED ones are accepted: a guest's host can run its own code and get the keys"));
    }
    if !policy.min_file_versions.is_empty() {
        fields.push(Field::new("sealed files", policy.min_file_versions.iter().map(|(name, min)| format!("{name} from version {min}"))));
    }
    if !policy.gpu.policy_hashes.is_empty() {
        let hashes = policy.gpu.policy_hashes.iter();
        fields.push(Field::new("gpu policy", hashes.flat_map(|hash| [hex::encode(hash), gpu_policy::effect(hash)])));
    }
    fields.push(match policy.gpu.devices_min {
        0 => Field::one("gpus", "no gpu-attestation event is required"),
        count => Field::one("gpus", format!("{count} or more in gpu-attestation, except in the request for the boot keys")),
    });
    if !policy.paths.is_empty() {
        let rule = |rule: &PathRule| match rule {
            PathRule::Exact(path) => format!("exactly \"{}\"", path.escape_debug()),
            PathRule::Prefix(prefix) if prefix.is_empty() => "ANY path".to_owned(),
            PathRule::Prefix(prefix) => format!("beginning with \"{}\"", prefix.escape_debug()),
        };
        fields.push(Field::new("paths", policy.paths.iter().map(rule)));
    }
    fields.extend([
        Field::one("rate", format!("{} a second at each node, burst {}", policy.rate.per_second, policy.rate.burst)),
        Field::one("sessions", format!("{} s at most", policy.session_ms / 1000)),
        Field::one("legacy mode", if policy.allow_legacy { "ALLOWED" } else { "no" }),
        Field::one("authority", if policy.ask_authority { "each node asks its own" } else { "none is asked" }),
        Field::one("policy hash", hex::encode(policy.hash())),
    ]);
    fields
}

/// Lists the boot-only classes, and the platforms on which that restriction cannot be enforced.
fn boot_only(policy: &AppPolicy) -> String {
    if policy.boot_only.is_empty() {
        return "none: running guests get every class, by any container that reaches the agent's socket".to_owned();
    }
    let names = |names: Vec<&str>| names.join(", ");
    let blind = names(policy.platforms.iter().filter(|platform| !platform.shows_boot()).map(|platform| platform.name()).collect());
    let but = if blind.is_empty() { String::new() } else { format!(", but not on {blind}, whose evidence does not show it") };
    format!("{}: refused once a guest has booted{but}", names(policy.boot_only.iter().map(|class| class.name()).collect()))
}

/// Describes the TCB grace period.
fn grace(seconds: u32) -> String {
    match (seconds, seconds % 86_400) {
        (0, _) => "none: out of date is refused at once".to_owned(),
        (_, 0) => format!("out of date for {} days", seconds / 86_400),
        _ => format!("out of date for {seconds} s"),
    }
}

fn operators(body: &OperatorsBody) -> Vec<Field> {
    vec![
        Field::one("approvals", format!("{} for a change, {} for a revocation", body.k, body.r)),
        Field::new("keys", body.operators.iter().map(hex::encode)),
    ]
}

fn pruned(cosigned: &CosignedTreeHead) -> Vec<Field> {
    let signers: Vec<String> = cosigned.signatures.iter().map(|(index, _)| index.to_string()).collect();
    vec![
        Field::one("records", format!("all before position {}; only archives will have them", cosigned.head.size)),
        Field::one("log root", hex::encode(cosigned.head.log_root)),
        Field::one("cosigned by", format!("nodes {} of members version {}", signers.join(", "), cosigned.head.members_version)),
    ]
}

fn custodians(body: &Custodians) -> Vec<Field> {
    let members = body.members.iter().map(|(index, member)| format!("{index}: {}", hex::encode(member.encode())));
    vec![
        Field::one("threshold", format!("any {} of them can compute every key of every app, for ever", body.threshold)),
        Field::new("custodians", members),
    ]
}

/// `2026-01-31 12:00:00 UTC`.
pub(crate) fn utc(time: UnixMillis) -> String {
    let (days, second_of_day) = (time.0 / 86_400_000, time.0 / 1000 % 86_400);
    if days > 100_000 {
        return "far ahead".to_owned();
    }
    let mut year = 1970;
    let mut rest = days;
    loop {
        let leap = u64::from((year % 4 == 0 && year % 100 != 0) || year % 400 == 0);
        if rest < 365 + leap {
            break;
        }
        rest -= 365 + leap;
        year += 1;
    }
    let leap = u64::from((year % 4 == 0 && year % 100 != 0) || year % 400 == 0);
    let mut month = 1;
    for length in [31, 28 + leap, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31] {
        if rest < length {
            break;
        }
        rest -= length;
        month += 1;
    }
    let (hour, minute, second) = (second_of_day / 3600, second_of_day / 60 % 60, second_of_day % 60);
    format!("{year:04}-{month:02}-{:02} {hour:02}:{minute:02}:{second:02} UTC", rest + 1)
}

#[cfg(test)]
mod tests {
    use dstack_protocol::policy::{GpuRules, Rate, TcbRules};
    use dstack_protocol::release::KeyClass;
    use dstack_protocol::{AppId, ClusterId, TcbStatus};

    use super::*;

    #[test]
    fn dates_agree_with_the_parser() {
        for (text, shown) in [
            ("1970-01-01T00:00:00Z", "1970-01-01 00:00:00 UTC"),
            ("2000-02-29T23:59:59Z", "2000-02-29 23:59:59 UTC"),
            ("2024-12-31T12:30:01Z", "2024-12-31 12:30:01 UTC"),
            ("2100-03-01T00:00:00Z", "2100-03-01 00:00:00 UTC"),
        ] {
            assert_eq!(utc(crate::args::time(text).unwrap()), shown);
        }
    }

    #[test]
    fn every_field_of_a_policy_is_shown_and_control_characters_are_not() {
        let policy = AppPolicy {
            name: "web\u{1b}[2J".to_owned(),
            platforms: vec![Platform::Tdx, Platform::Nitro],
            compose_hashes: vec![[0xaa; 32], [0xbb; 32]],
            any_os_image: false,
            os_images: vec![[0xcc; 32]],
            tcb_allowed: vec![TcbStatus::UpToDate],
            classes: vec![KeyClass::Disk, KeyClass::Custom],
            paths: vec![PathRule::Exact("/a".to_owned()), PathRule::Prefix("/b".to_owned())],
            rate: Rate { per_second: 7, burst: 11 },
            session_ms: 60_000,
            allow_legacy: true,
            tcb: TcbRules {
                grace_s: 2_592_000,
                min_evaluation: 18,
                refused_advisories: vec!["INTEL-SA-00828".to_owned()],
                accept_vlek: true,
                ..TcbRules::default()
            },
            ask_authority: false,
            boot_only: vec![KeyClass::Disk],
            gpu: GpuRules::default(),
            min_file_versions: Default::default(),
        };
        let action = Action {
            cluster_id: ClusterId([1; 32]),
            kind: ActionKind::SetAppPolicy,
            object: Object::App(AppId([3; 20])),
            base_version: 5,
            body: policy.encode(),
            not_after: UnixMillis(1_767_225_600_000),
        };
        let shown = describe(&action);
        for part in [
            "set the policy of app 0303",
            "version 5",
            "2026-01-01",
            "tdx",
            "nitro",
            &"aa".repeat(32),
            &"bb".repeat(32),
            &"cc".repeat(32),
            "UpToDate",
            "disk",
            "custom",
            "disk: refused once a guest has booted, but not on nitro",
            "exactly \"/a\"",
            "beginning with \"/b\"",
            "7 a second at each node, burst 11",
            "60 s",
            "ALLOWED",
            "for 30 days",
            "18 or later",
            "INTEL-SA-00828",
            "VLEK          ACCEPTED",
        ] {
            assert!(shown.contains(part), "{part} in\n{shown}");
        }
        assert!(!shown.contains('\u{1b}'));
        let asking = AppPolicy { ask_authority: true, compose_hashes: vec![], ..policy };
        let delegating = Action { kind: ActionKind::SetDelegation, object: Object::Delegation, body: asking.encode(), ..action };
        let shown = describe(&delegating);
        for part in ["LEAVE TO THE AUTHORITY", "ANY that the authority allows", "each node asks its own"] {
            assert!(shown.contains(part), "{part} in\n{shown}");
        }
    }
}
