//! App policy and its canonical encoding.
//!
//! Owns: the layout and its consistency rules. Never: authorizes a request (crate `policy` does).

use std::collections::BTreeMap;

use crate::codec::{DecodeError, Reader, Wire, Writer, ascending, text};
use crate::file::read_name;
use crate::ids::{Platform, TcbStatus};
use crate::limits::{
    ADVISORY_BYTES_MAX, PATH_BYTES_MAX, POLICY_ADVISORIES_MAX, POLICY_BYTES_MAX, POLICY_FILES_MAX, POLICY_HASHES_MAX, POLICY_PATHS_MAX,
    SESSION_MS_MAX, TCB_GRACE_S_MAX,
};
use crate::release::KeyClass;

/// Rule that allows paths of key class `custom`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum PathRule {
    /// Exactly this path.
    Exact(String),
    /// Every path with this prefix; the empty prefix allows all.
    Prefix(String),
}

impl PathRule {
    /// Whether `path` is allowed by this rule.
    #[must_use]
    pub fn allows(&self, path: &str) -> bool {
        match self {
            Self::Exact(exact) => path == exact,
            Self::Prefix(prefix) => path.starts_with(prefix),
        }
    }
}

/// Rate of committed intents, counted in log time by `apply`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rate {
    /// Intents per second, at least 1.
    pub per_second: u32,
    /// Bucket size, at least 1.
    pub burst: u32,
}

impl Rate {
    /// 100 per second, 30 s worth of burst (threshold.md §2.4).
    pub const DEFAULT: Self = Self { per_second: 100, burst: 3000 };
    /// Legacy-mode releases of one node: 600 per second, with a burst of 30 s (threshold.md §2.4).
    pub const LEGACY_NODE: Self = Self { per_second: 600, burst: 18_000 };
    /// Client-mode releases that one node records: 2000 per second, with a burst of 30 s. A malicious node can thus fabricate about
    /// 300,000 open intents (30 MB of state), which expire after two minutes.
    pub const CLIENT_NODE: Self = Self { per_second: 2000, burst: 60_000 };
    /// Adoptions of apps by one node because a guest of them booted: 5 per second, 60 s worth of burst.
    pub const ADOPTED_BOOTED: Self = Self { per_second: 5, burst: 300 };
    /// Adoptions by one node for env key requests. Each costs [`Self::ADOPTED_ASKED_COST`] tokens: 6 per minute, with a burst of 60.
    pub const ADOPTED_ASKED: Self = Self { per_second: 1, burst: 600 };
    /// Tokens that one adoption for an env key request costs.
    pub const ADOPTED_ASKED_COST: u32 = 10;
}

/// An app's policy.
///
/// ```text
/// "DKMS-V1-APPPOL" ‖ version(1)=1 ‖ lp(name) ‖ count(1) ‖ { platform(1) }* ‖ count(2) ‖ { compose_hash(32) }*
///  ‖ any_os_image(1) ‖ count(2) ‖ { os_image(32) }* ‖ count(1) ‖ { tcb_status(1) }* ‖ count(1) ‖ { class(1) }*
///  ‖ count(1) ‖ { match(1: 0 exact, 1 prefix) ‖ lp(path) }* ‖ per_second(4) ‖ burst(4) ‖ session_ms(8) ‖ allow_legacy(1)
/// version 2 adds: ‖ tcb_grace_s(4) ‖ min_evaluation(4) ‖ count(1) ‖ { lp(advisory) }* ‖ accept_vlek(1)
/// version 3: as version 2, whose additions may be at their defaults then; the authority is asked
/// version 4: as version 2, whose additions may be at their defaults then: ‖ ask_authority(1) ‖ count(1) ‖ { boot_only class(1) }*
/// version 5: as version 4, whose additions may be at their defaults then: ‖ count(2) ‖ { gpu_policy_hash(32) }* ‖ gpus_min(1)
/// version 6: as version 5, whose additions may be at their defaults then: ‖ min_firmware_svn(4) ‖ accept_unmeasured_arguments(1)
/// version 7: as version 6, whose additions may be at their defaults then: ‖ count(1) ‖ { lp(file name) ‖ min_version(8) }*
/// ```
/// A policy with minimum versions of files is version 7. Any other with rules for Google Cloud is version 6, and any other with GPU rules is version 5.
/// Any other is version 4 exactly when it has boot-only classes, else version 3 exactly when the authority is asked, else version 2 exactly
/// when one of its additions is not at its default, so that each policy has one encoding and those of older versions keep their hash. Lists
/// ascend. `os_image` is SHA-256(MRTD ‖ RTMR0 ‖ RTMR1 ‖ RTMR2) on TDX and SHA-256(PCR0 ‖ PCR1 ‖ PCR2) on Nitro.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AppPolicy {
    /// Display name, 1 to 64 bytes.
    pub name: String,
    /// Platforms allowed.
    pub platforms: Vec<Platform>,
    /// Allowed compose hashes; on Nitro, image hashes. With `ask_authority` the list may be empty, which leaves them to the authority.
    pub compose_hashes: Vec<[u8; 32]>,
    /// Any OS image is allowed: then `os_images` is empty. Takes effect only where [`AppPolicy::vouches_for_os`].
    pub any_os_image: bool,
    /// OS images allowed.
    pub os_images: Vec<[u8; 32]>,
    /// TCB statuses allowed where the platform has one.
    pub tcb_allowed: Vec<TcbStatus>,
    /// Classes of derived keys allowed. Sealed files need no entry, because their owners name the app.
    pub classes: Vec<KeyClass>,
    /// Paths allowed for class `custom`.
    pub paths: Vec<PathRule>,
    /// Rate of releases.
    pub rate: Rate,
    /// Longest session, ms of log time, at most 3 600 000.
    pub session_ms: u64,
    /// Whether legacy mode is allowed.
    pub allow_legacy: bool,
    /// Further requirements on the TCB.
    pub tcb: TcbRules,
    /// Whether each node also needs the permission of its own webhook authority (ADR 0024).
    pub ask_authority: bool,
    /// Those of `classes` that are refused once evidence shows that the guest has booted ([`Platform::shows_boot`]).
    pub boot_only: Vec<KeyClass>,
    /// Requirements on the guest's GPUs.
    pub gpu: GpuRules,
    /// By name, the oldest version of a sealed file that still opens. Raising it completes the rotation of a secret.
    pub min_file_versions: BTreeMap<String, u64>,
}

/// Requirements on the GPU events of a guest's boot (ADR 0050). The default requires nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GpuRules {
    /// Allowed values of `gpu-policy-hash`, ascending; an empty list requires no such event.
    pub policy_hashes: Vec<[u8; 32]>,
    /// Least number of confidential GPUs in `gpu-attestation`; 0 requires no such event. The request for the boot keys precedes the event,
    /// so only the GPU policy protects those.
    pub devices_min: u8,
}

/// Requirements on the TCB in addition to its status.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TcbRules {
    /// Grace period of an outdated platform, seconds; 0 refuses it at once.
    pub grace_s: u32,
    /// Minimum TCB evaluation number of the collateral; 0 accepts any.
    pub min_evaluation: u32,
    /// Advisories that may not apply to the platform, ascending.
    pub refused_advisories: Vec<String>,
    /// Whether SEV-SNP reports signed by a VLEK are accepted.
    pub accept_vlek: bool,
    /// Requirements on the boot of a guest on Google Cloud.
    pub gcp: GcpRules,
}

/// Requirements on the firmware and the boot stub of a guest on Google Cloud (ADR 0078).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct GcpRules {
    /// Minimum security version in Google's endorsement of the firmware. With 0, only an image id or a boot id needs an endorsement.
    pub min_firmware_svn: u32,
    /// Whether a guest whose RTMR2 is zero is accepted, although its host can have replaced the kernel's arguments.
    pub accept_unmeasured_arguments: bool,
}

impl TcbRules {
    fn check(&self) -> Result<(), DecodeError> {
        if self.grace_s > TCB_GRACE_S_MAX {
            return Err(DecodeError::Field { field: "tcb_grace_s", reason: "at most two years" });
        }
        let plain = |id: &String| !id.is_empty() && id.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
        match self.refused_advisories.iter().all(plain) {
            true => Ok(()),
            false => Err(DecodeError::Field { field: "refused_advisories", reason: "letters, digits and dashes" }),
        }
    }

    fn write(&self, w: &mut Writer) {
        w.u32(self.grace_s).u32(self.min_evaluation).count1(self.refused_advisories.len());
        for id in &self.refused_advisories {
            w.lp(id.as_bytes());
        }
        w.u8(u8::from(self.accept_vlek));
    }

    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let (grace_s, min_evaluation) = (r.u32("tcb_grace_s")?, r.u32("min_evaluation")?);
        let count = r.count1("refused_advisories", POLICY_ADVISORIES_MAX)?;
        let refused_advisories = r.list("refused_advisories", count, 3, |r| text("advisory", r.lp("advisory", ADVISORY_BYTES_MAX)?))?;
        ascending("refused_advisories", refused_advisories.iter())?;
        Ok(Self { grace_s, min_evaluation, refused_advisories, accept_vlek: r.flag("accept_vlek")?, gcp: GcpRules::default() })
    }
}

fn hashes(field: &'static str, r: &mut Reader<'_>) -> Result<Vec<[u8; 32]>, DecodeError> {
    let count = r.count2(field, POLICY_HASHES_MAX)?;
    let list = r.list(field, count, 32, |r| r.array(field))?;
    ascending(field, list.iter())?;
    Ok(list)
}

fn write_classes(classes: &[KeyClass], w: &mut Writer) {
    w.count1(classes.len());
    for class in classes {
        w.u8(class.byte());
    }
}

fn read_classes(field: &'static str, r: &mut Reader<'_>) -> Result<Vec<KeyClass>, DecodeError> {
    let count = usize::from(r.u8(field)?);
    let classes = r.list(field, count, 1, KeyClass::read)?;
    ascending(field, classes.iter())?;
    Ok(classes)
}

impl AppPolicy {
    fn check(&self) -> Result<(), DecodeError> {
        let field = |field, reason| Err(DecodeError::Field { field, reason });
        if self.name.is_empty() || self.name.len() > 64 {
            return field("name", "1 to 64 bytes");
        }
        if self.platforms.is_empty() {
            return field("platforms", "at least one platform");
        }
        if self.compose_hashes.is_empty() && !self.ask_authority {
            return field("compose_hashes", "at least one compose hash where no authority is asked");
        }
        if self.any_os_image != self.os_images.is_empty() {
            return field("os_images", "either any image or a list, not both");
        }
        if self.classes.is_empty() {
            return field("classes", "at least one key class");
        }
        if self.classes.contains(&KeyClass::File) {
            return field("classes", "only classes of derived keys; an app opens the files that are sealed for it");
        }
        if self.tcb_allowed.iter().any(|s| matches!(s, TcbStatus::Revoked | TcbStatus::None)) {
            return field("tcb_allowed", "neither revoked nor none can be allowed");
        }
        if self.tcb_allowed.is_empty() {
            return field("tcb_allowed", "at least one status");
        }
        if self.classes.contains(&KeyClass::Custom) == self.paths.is_empty() {
            return field("paths", "paths exactly when class custom is allowed");
        }
        if self.rate.per_second == 0 || self.rate.burst == 0 {
            return field("rate", "at least 1 per second and a burst of 1");
        }
        if self.session_ms == 0 || self.session_ms > SESSION_MS_MAX {
            return field("session_ms", "1 to 3600000");
        }
        if !self.boot_only.iter().all(|class| self.classes.contains(class)) {
            return field("boot_only", "classes that the policy allows");
        }
        if !self.boot_only.is_empty() && !self.platforms.iter().any(|platform| platform.shows_boot()) {
            return field("boot_only", "needs a platform whose evidence shows the end of the boot: tdx, gcp-tdx, nitro-tpm, azure-tdx");
        }
        if !self.gpu.policy_hashes.is_empty() && !self.platforms.iter().all(|platform| platform.binds_events()) {
            return field("gpu_policy_hashes", "evidence of nitro shows no GPU policy");
        }
        if self.gpu.devices_min > 0 && !self.platforms.iter().all(|platform| platform.shows_boot()) {
            return field("gpus", "evidence of sev-snp shows no gpu-attestation event: require the GPU policy hash alone");
        }
        self.tcb.check()
    }

    /// Whether the operating system of every guest that this policy admits is authenticated: by a list of images, by a platform that
    /// measures the app as part of its image (Nitro Enclaves), or by the authority, which receives the proven image.
    ///
    /// The operating system measures app id and compose hash, so an unauthenticated one could impersonate any app.
    #[must_use]
    pub fn vouches_for_os(&self) -> bool {
        !self.any_os_image || self.ask_authority || self.platforms.iter().all(|platform| platform.measures_app())
    }

    /// Reads only the name of an encoded policy, at a cost that does not grow with the policy's lists.
    #[must_use]
    pub fn name_in(encoded: &[u8]) -> Option<&str> {
        let mut r = Reader::new(encoded);
        r.label("DKMS-V1-APPPOL").and_then(|()| r.u8("version")).ok()?;
        std::str::from_utf8(r.lp("name", 64).ok()?).ok()
    }

    /// `policy_hash` of the canonical bytes.
    #[must_use]
    pub fn hash(&self) -> [u8; 32] {
        crate::governance::policy_hash(&self.encode())
    }
}

impl Wire for AppPolicy {
    const BYTES_MAX: usize = POLICY_BYTES_MAX;

    fn write(&self, w: &mut Writer) {
        let version = match (self.boot_only.is_empty(), self.ask_authority, self.tcb == TcbRules::default()) {
            _ if !self.min_file_versions.is_empty() => 7,
            _ if self.tcb.gcp != GcpRules::default() => 6,
            _ if self.gpu != GpuRules::default() => 5,
            (false, _, _) => 4,
            (true, true, _) => 3,
            (true, false, false) => 2,
            (true, false, true) => 1,
        };
        w.raw(b"DKMS-V1-APPPOL").u8(version);
        w.lp(self.name.as_bytes()).count1(self.platforms.len());
        for platform in &self.platforms {
            w.u8(platform.byte());
        }
        w.count2(self.compose_hashes.len());
        for hash in &self.compose_hashes {
            w.raw(hash);
        }
        w.u8(u8::from(self.any_os_image)).count2(self.os_images.len());
        for hash in &self.os_images {
            w.raw(hash);
        }
        w.count1(self.tcb_allowed.len());
        for status in &self.tcb_allowed {
            w.u8(*status as u8);
        }
        write_classes(&self.classes, w);
        w.count1(self.paths.len());
        for rule in &self.paths {
            match rule {
                PathRule::Exact(path) => w.u8(0).lp(path.as_bytes()),
                PathRule::Prefix(path) => w.u8(1).lp(path.as_bytes()),
            };
        }
        w.u32(self.rate.per_second).u32(self.rate.burst).u64(self.session_ms).u8(u8::from(self.allow_legacy));
        if version > 1 {
            self.tcb.write(w);
        }
        if version > 3 {
            w.u8(u8::from(self.ask_authority));
            write_classes(&self.boot_only, w);
        }
        if version > 4 {
            w.count2(self.gpu.policy_hashes.len()).raw(self.gpu.policy_hashes.as_flattened()).u8(self.gpu.devices_min);
        }
        if version > 5 {
            w.u32(self.tcb.gcp.min_firmware_svn).u8(u8::from(self.tcb.gcp.accept_unmeasured_arguments));
        }
        if version > 6 {
            w.count1(self.min_file_versions.len());
            self.min_file_versions.iter().for_each(|(name, min)| _ = w.lp(name.as_bytes()).u64(*min));
        }
    }

    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        r.label("DKMS-V1-APPPOL")?;
        let version = match r.u8("version")? {
            version @ 1..=7 => version,
            got => return Err(DecodeError::Version { format: "DKMS-V1-APPPOL", got }),
        };
        let name = text("name", r.lp("name", 64)?)?;
        let count = usize::from(r.u8("platforms")?);
        let platforms = r.list("platforms", count, 1, Platform::read)?;
        ascending("platforms", platforms.iter())?;
        let compose_hashes = hashes("compose_hashes", r)?;
        let any_os_image = r.flag("any_os_image")?;
        let os_images = hashes("os_images", r)?;
        let count = usize::from(r.u8("tcb_allowed")?);
        let tcb_allowed = r.list("tcb_allowed", count, 1, TcbStatus::read)?;
        ascending("tcb_allowed", tcb_allowed.iter())?;
        let classes = read_classes("classes", r)?;
        let count = r.count1("paths", POLICY_PATHS_MAX)?;
        let paths = r.list("paths", count, 3, |r| {
            let prefix = r.flag("match")?;
            let path = text("path", r.lp("path", PATH_BYTES_MAX)?)?;
            Ok(if prefix { PathRule::Prefix(path) } else { PathRule::Exact(path) })
        })?;
        ascending("paths", paths.iter())?;
        let mut policy = Self {
            name,
            platforms,
            compose_hashes,
            any_os_image,
            os_images,
            tcb_allowed,
            classes,
            paths,
            rate: Rate { per_second: r.u32("per_second")?, burst: r.u32("burst")? },
            session_ms: r.u64("session_ms")?,
            allow_legacy: r.flag("allow_legacy")?,
            tcb: if version > 1 { TcbRules::read(r)? } else { TcbRules::default() },
            ask_authority: version == 3,
            boot_only: Vec::new(),
            gpu: GpuRules::default(),
            min_file_versions: BTreeMap::new(),
        };
        if version > 3 {
            policy.ask_authority = r.flag("ask_authority")?;
            policy.boot_only = read_classes("boot_only", r)?;
            if version == 4 && policy.boot_only.is_empty() {
                return Err(DecodeError::Field { field: "version", reason: "at most 3 without boot-only classes" });
            }
        }
        if version > 4 {
            policy.gpu = GpuRules { policy_hashes: hashes("gpu_policy_hashes", r)?, devices_min: r.u8("gpus")? };
            if policy.gpu.policy_hashes.is_empty() && (version == 5 || policy.gpu.devices_min > 0) {
                return Err(DecodeError::Field { field: "gpu_policy_hashes", reason: "at least one where GPUs are required" });
            }
        }
        if version > 5 {
            policy.tcb.gcp = GcpRules {
                min_firmware_svn: r.u32("min_firmware_svn")?,
                accept_unmeasured_arguments: r.flag("accept_unmeasured_arguments")?,
            };
            if version == 6 && policy.tcb.gcp == GcpRules::default() {
                return Err(DecodeError::Field { field: "version", reason: "at most 5 without rules for Google Cloud" });
            }
        }
        if version > 6 {
            let count = r.count1("min_file_versions", POLICY_FILES_MAX)?;
            let rows = r.list("min_file_versions", count, 11, |r| Ok((read_name(r)?, r.u64("min_version")?)))?;
            ascending("min_file_versions", rows.iter().map(|(name, _)| name))?;
            if rows.is_empty() {
                return Err(DecodeError::Field { field: "version", reason: "at most 6 without minimum versions of files" });
            }
            policy.min_file_versions = rows.into_iter().collect();
        }
        if version == 2 && policy.tcb == TcbRules::default() {
            return Err(DecodeError::Field { field: "version", reason: "1 where version 2 adds nothing" });
        }
        policy.check()?;
        Ok(policy)
    }
}
