//! Draft of an app policy, from flags or a TOML file.
//!
//! Owns: field names and defaults.
//! Never: has a default for the code that may run.

use std::collections::BTreeMap;

use dstack_protocol::file::check_name;
use dstack_protocol::governance::Object;
use dstack_protocol::limits::{
    ADVISORY_BYTES_MAX, PATH_BYTES_MAX, POLICY_ADVISORIES_MAX, POLICY_FILES_MAX, POLICY_HASHES_MAX, POLICY_PATHS_MAX, SESSION_MS_MAX,
};
use dstack_protocol::policy::{AppPolicy, GcpRules, GpuRules, PathRule, Rate, TcbRules};
use dstack_protocol::release::KeyClass;
use dstack_protocol::{Platform, TcbStatus, Wire};
use serde::{Deserialize, Serialize};

use crate::failure::Failure;
use crate::{args, gpu_policy};

/// An unvalidated policy, as the file or the flags give it.
#[derive(Deserialize, Serialize, Debug, Clone, Default)]
#[serde(deny_unknown_fields)]
pub(crate) struct Draft {
    #[serde(default)]
    pub(crate) app_id: String,
    /// Whether the policy applies to all unregistered apps instead of one app.
    #[serde(default)]
    pub(crate) delegation: bool,
    pub(crate) name: String,
    pub(crate) platforms: Vec<String>,
    #[serde(default)]
    pub(crate) compose_hashes: Vec<String>,
    #[serde(default)]
    pub(crate) any_os_image: bool,
    #[serde(default)]
    pub(crate) os_images: Vec<String>,
    /// Empty: `UpToDate` only.
    #[serde(default)]
    pub(crate) tcb: Vec<String>,
    /// A duration such as `30d`. By default an out-of-date platform is refused at once.
    pub(crate) tcb_grace: Option<String>,
    #[serde(default)]
    pub(crate) min_evaluation: u32,
    #[serde(default)]
    pub(crate) refuse_advisories: Vec<String>,
    #[serde(default)]
    pub(crate) accept_vlek: bool,
    #[serde(default)]
    pub(crate) min_firmware_svn: u32,
    #[serde(default)]
    pub(crate) accept_unmeasured_arguments: bool,
    pub(crate) classes: Vec<String>,
    #[serde(default)]
    pub(crate) paths: Vec<String>,
    pub(crate) rate: Option<u32>,
    pub(crate) burst: Option<u32>,
    pub(crate) session_s: Option<u64>,
    #[serde(default)]
    pub(crate) allow_legacy: bool,
    #[serde(default)]
    pub(crate) ask_authority: bool,
    /// Classes released only during boot. The default is disk and env, if the policy allows them; `none` or an empty list means no class.
    pub(crate) boot_only: Option<Vec<String>>,
    /// Least number of attested GPUs.
    #[serde(default)]
    pub(crate) gpus: u8,
    /// With `gpus`, the default is the GPU policy that requires as many.
    #[serde(default)]
    pub(crate) gpu_policy_hashes: Vec<String>,
    /// By name, the oldest version of a sealed file that still opens; `dstack secret require` raises it.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) min_file_versions: BTreeMap<String, u64>,
}

impl Draft {
    /// Reads a policy file.
    pub(crate) fn parse(text: &str) -> Result<Self, Failure> {
        toml::from_str(text).map_err(|error| bad(error.to_string()))
    }

    /// The draft that gives exactly this policy.
    pub(crate) fn of(object: &Object, policy: &AppPolicy) -> Self {
        let hashes = |hashes: &[[u8; 32]]| hashes.iter().map(hex::encode).collect();
        let classes = |classes: &[KeyClass]| classes.iter().map(|class| class.name().to_owned()).collect();
        let path = |rule: &PathRule| match rule {
            PathRule::Exact(path) => format!("exact:{path}"),
            PathRule::Prefix(path) => format!("prefix:{path}"),
        };
        Self {
            app_id: if let Object::App(app_id) = object { app_id.to_string() } else { String::new() },
            delegation: *object == Object::Delegation,
            name: policy.name.clone(),
            platforms: policy.platforms.iter().map(|platform| platform.name().to_owned()).collect(),
            compose_hashes: hashes(&policy.compose_hashes),
            any_os_image: policy.any_os_image,
            os_images: hashes(&policy.os_images),
            tcb: policy.tcb_allowed.iter().map(|status| status.name().to_owned()).collect(),
            tcb_grace: (policy.tcb.grace_s > 0).then(|| format!("{}s", policy.tcb.grace_s)),
            min_evaluation: policy.tcb.min_evaluation,
            refuse_advisories: policy.tcb.refused_advisories.clone(),
            accept_vlek: policy.tcb.accept_vlek,
            min_firmware_svn: policy.tcb.gcp.min_firmware_svn,
            accept_unmeasured_arguments: policy.tcb.gcp.accept_unmeasured_arguments,
            classes: classes(&policy.classes),
            paths: policy.paths.iter().map(path).collect(),
            rate: Some(policy.rate.per_second),
            burst: Some(policy.rate.burst),
            session_s: Some(policy.session_ms / 1000),
            allow_legacy: policy.allow_legacy,
            ask_authority: policy.ask_authority,
            boot_only: Some(classes(&policy.boot_only)),
            gpus: policy.gpu.devices_min,
            gpu_policy_hashes: hashes(&policy.gpu.policy_hashes),
            min_file_versions: policy.min_file_versions.clone(),
        }
    }

    /// Builds the policy and its object. Lists are sorted, and the policy's decoder validates the result.
    pub(crate) fn policy(&self) -> Result<(Object, AppPolicy), Failure> {
        let object = match (self.delegation, self.app_id.is_empty()) {
            (true, true) => Object::Delegation,
            (true, false) => return Err(bad("either an app id or the delegation")),
            (false, _) => Object::App(args::app_id(&self.app_id).map_err(|why| bad(format!("app id: {why}")))?),
        };
        if self.delegation && !self.ask_authority {
            return Err(bad("a delegation asks the authority (ask_authority), else it would admit anybody"));
        }
        for (what, count, max) in [
            ("compose hashes", self.compose_hashes.len(), POLICY_HASHES_MAX),
            ("os images", self.os_images.len(), POLICY_HASHES_MAX),
            ("GPU policy hashes", self.gpu_policy_hashes.len(), POLICY_HASHES_MAX),
            ("paths", self.paths.len(), POLICY_PATHS_MAX),
            ("minimum versions of files", self.min_file_versions.len(), POLICY_FILES_MAX),
        ] {
            if count > max {
                return Err(bad(format!("{count} {what}, at most {max}")));
            }
        }
        if let Some(path) = self.paths.iter().find(|path| path.len() > PATH_BYTES_MAX) {
            return Err(bad(format!("a path has {} bytes, at most {PATH_BYTES_MAX}", path.len())));
        }
        self.min_file_versions.keys().try_for_each(|name| check_name(name)).map_err(|error| bad(format!("min_file_versions: {error}")))?;
        if self.name.len() > 64 {
            return Err(bad("a name has 1 to 64 bytes"));
        }
        let tcb_allowed = match self.tcb.is_empty() {
            true => vec![TcbStatus::UpToDate],
            false => list("tcb status", &self.tcb, args::tcb_status)?,
        };
        let grace_s = self.tcb_grace.as_deref().map(args::duration).transpose().map_err(|why| bad(format!("tcb grace: {why}")))?;
        let grace_s = u32::try_from(grace_s.unwrap_or_default().as_secs()).map_err(|_| bad("tcb grace: at most two years"))?;
        if let Some(id) = self.refuse_advisories.iter().find(|id| id.len() > ADVISORY_BYTES_MAX) {
            return Err(bad(format!("an advisory has {} bytes, at most {ADVISORY_BYTES_MAX}", id.len())));
        }
        if self.refuse_advisories.len() > POLICY_ADVISORIES_MAX {
            return Err(bad(format!("{} refused advisories, at most {POLICY_ADVISORIES_MAX}", self.refuse_advisories.len())));
        }
        let session_ms = match self.session_s {
            Some(seconds) => seconds.checked_mul(1000).ok_or_else(|| bad("session_s is too long"))?,
            None => SESSION_MS_MAX,
        };
        let platforms = list("platform", &self.platforms, args::platform)?;
        let classes = list("class", &self.classes, class)?;
        let boot_only = match &self.boot_only {
            Some(names) if *names == [NONE] => Vec::new(),
            Some(names) => list("boot-only class", names, class)?,
            // Keys that the boot stores in the keys file are not released a second time.
            None if platforms.iter().any(|platform| platform.shows_boot()) => {
                classes.iter().copied().filter(|class| matches!(class, KeyClass::Disk | KeyClass::Env)).collect()
            }
            None => Vec::new(),
        };
        // On Nitro Enclaves the compose hash is the hash of the image.
        let any_os_image = self.any_os_image || (self.os_images.is_empty() && platforms.iter().all(|platform| platform.measures_app()));
        if !any_os_image && self.os_images.is_empty() {
            return Err(unlisted(&platforms));
        }
        let mut policy_hashes = list("GPU policy hash", &self.gpu_policy_hashes, args::hash)?;
        if policy_hashes.is_empty() && self.gpus > 0 {
            policy_hashes.push(gpu_policy::hash(&gpu_policy::requiring(self.gpus))?);
        }
        let policy = AppPolicy {
            name: self.name.clone(),
            platforms,
            compose_hashes: list("compose hash", &self.compose_hashes, args::hash)?,
            any_os_image,
            os_images: list("os image", &self.os_images, args::hash)?,
            tcb_allowed,
            classes,
            paths: list("path", &self.paths, path_rule)?,
            rate: Rate {
                per_second: self.rate.unwrap_or(Rate::DEFAULT.per_second),
                burst: self.burst.unwrap_or(self.rate.map_or(Rate::DEFAULT.burst, |rate| rate.saturating_mul(30))),
            },
            session_ms,
            allow_legacy: self.allow_legacy,
            ask_authority: self.ask_authority,
            boot_only,
            gpu: GpuRules { policy_hashes, devices_min: self.gpus },
            min_file_versions: self.min_file_versions.clone(),
            tcb: TcbRules {
                grace_s,
                min_evaluation: self.min_evaluation,
                refused_advisories: list("advisory", &self.refuse_advisories, |id| Ok(id.to_ascii_uppercase()))?,
                accept_vlek: self.accept_vlek,
                gcp: GcpRules { min_firmware_svn: self.min_firmware_svn, accept_unmeasured_arguments: self.accept_unmeasured_arguments },
            },
        };
        let policy = AppPolicy::decode(&policy.encode()).map_err(|error| bad(error.to_string()))?;
        Ok((object, policy))
    }
}

/// Value of `--boot-only` for an empty list.
const NONE: &str = "none";

/// The failure for a policy that leaves the OS image unrestricted.
pub(crate) fn unlisted(platforms: &[Platform]) -> Failure {
    let open: Vec<&str> = platforms.iter().filter(|platform| !platform.measures_app()).map(|platform| platform.name()).collect();
    let what = format!("policy: no OS image is named for {}: anybody's own system could name this app and get its keys", open.join(", "));
    Failure::usage(what, "take it from a guest that you trust: --os-evidence FILE; `dstack policy propose --help` says how to get one")
}

fn bad(why: impl Into<String>) -> Failure {
    Failure::usage(format!("policy: {}", why.into()), "`dstack policy propose --help` shows flags and file")
}

/// Parses and sorts a list, and refuses duplicates.
fn list<T: Ord>(what: &str, texts: &[String], parse: impl Fn(&str) -> Result<T, String>) -> Result<Vec<T>, Failure> {
    let parsed: Result<Vec<T>, Failure> =
        texts.iter().map(|text| parse(text).map_err(|why| bad(format!("{what} {text}: {why}")))).collect();
    let mut parsed = parsed?;
    parsed.sort();
    if parsed.windows(2).any(|pair| pair.first() == pair.last()) {
        return Err(bad(format!("a {what} stands twice")));
    }
    Ok(parsed)
}

fn class(text: &str) -> Result<KeyClass, String> {
    KeyClass::from_name(text).ok_or_else(|| format!("want one of {}", KeyClass::DERIVED.map(KeyClass::name).join(", ")))
}

fn path_rule(text: &str) -> Result<PathRule, String> {
    match text.split_once(':') {
        Some(("exact", path)) => Ok(PathRule::Exact(path.to_owned())),
        Some(("prefix", path)) => Ok(PathRule::Prefix(path.to_owned())),
        _ => Err("want exact:PATH or prefix:PATH".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use dstack_protocol::AppId;

    use super::*;

    fn draft() -> Draft {
        let text = format!(
            "app_id = \"{}\"\nname = \"web\"\nplatforms = [\"nitro\", \"tdx\"]\ncompose_hashes = [\"{}\", \"{}\"]\nos_images = [\"{}\"]\n\
             classes = [\"custom\", \"disk\"]\npaths = [\"prefix:/b\", \"exact:/a:b\"]\nrate = 5\n",
            "03".repeat(20),
            "bb".repeat(32),
            "aa".repeat(32),
            "cc".repeat(32)
        );
        Draft::parse(&text).unwrap()
    }

    #[test]
    fn lists_are_sorted_and_defaults_are_the_strict_ones() {
        let (object, policy) = draft().policy().unwrap();
        assert_eq!(object, Object::App(AppId([3; 20])));
        assert_eq!(policy.platforms, [Platform::Tdx, Platform::Nitro]);
        assert_eq!(policy.compose_hashes, [[0xaa; 32], [0xbb; 32]]);
        assert_eq!(policy.tcb_allowed, [TcbStatus::UpToDate]);
        assert_eq!(policy.classes, [KeyClass::Disk, KeyClass::Custom]);
        assert_eq!(policy.paths, [PathRule::Exact("/a:b".to_owned()), PathRule::Prefix("/b".to_owned())]);
        assert_eq!(policy.rate, Rate { per_second: 5, burst: 150 });
        assert_eq!((policy.session_ms, policy.allow_legacy), (SESSION_MS_MAX, false));
        assert_eq!(policy.tcb, TcbRules::default());
    }

    #[test]
    fn an_exported_policy_is_proposed_unchanged() {
        let (platforms, tcb_grace, boot_only) = (vec!["tdx".to_owned()], Some("30d".to_owned()), Some(Vec::new()));
        let rich =
            Draft { platforms, tcb_grace, boot_only, gpus: 2, allow_legacy: true, accept_vlek: true, session_s: Some(60), ..draft() };
        let delegation = Draft { app_id: String::new(), delegation: true, ask_authority: true, ..draft() };
        for draft in [draft(), rich, delegation] {
            let (object, policy) = draft.policy().unwrap();
            let file = toml::to_string(&Draft::of(&object, &policy)).unwrap();
            assert_eq!(Draft::parse(&file).unwrap().policy().unwrap(), (object, policy));
        }
    }

    #[test]
    fn disk_and_env_are_for_guests_that_boot_unless_the_draft_says_otherwise() {
        let boot_only = |change: fn(&mut Draft)| {
            let mut draft = draft();
            draft.classes.push("env".to_owned());
            change(&mut draft);
            draft.policy().unwrap().1.boot_only
        };
        assert_eq!(boot_only(|_| {}), [KeyClass::Disk, KeyClass::Env]);
        assert_eq!(boot_only(|d| d.boot_only = Some(vec!["disk".to_owned()])), [KeyClass::Disk]);
        assert_eq!(boot_only(|d| d.boot_only = Some(vec!["none".to_owned()])), []);
        assert_eq!(boot_only(|d| d.boot_only = Some(vec![])), []);
        assert_eq!(boot_only(|d| d.platforms = vec!["nitro".to_owned()]), [], "an enclave's evidence does not show its boot");
    }

    #[test]
    fn an_enclaves_image_is_its_compose_hash() {
        let enclaves = Draft { platforms: vec!["nitro".to_owned()], os_images: vec![], ..draft() };
        assert!(enclaves.policy().unwrap().1.any_os_image);
    }

    #[test]
    fn gpus_imply_the_gpu_policy_that_requires_them() {
        let gpu = |lines: &str| {
            let read = Draft::parse(&format!("name = \"web\"\nplatforms = [\"tdx\"]\nclasses = []\n{lines}")).unwrap();
            Draft { gpus: read.gpus, gpu_policy_hashes: read.gpu_policy_hashes, platforms: read.platforms, ..draft() }
                .policy()
                .unwrap()
                .1
                .gpu
        };
        assert_eq!(gpu(""), GpuRules::default());
        assert_eq!(gpu_policy::effect(&gpu("gpus = 8").policy_hashes[0]), "the boot stops unless it attests 8 or more GPUs");
        let own = gpu(&format!("gpus = 1\ngpu_policy_hashes = [\"{}\"]", "55".repeat(32)));
        assert_eq!(own, GpuRules { policy_hashes: vec![[0x55; 32]], devices_min: 1 });
    }

    #[test]
    fn tcb_rules_are_read() {
        let mut draft = draft();
        draft.tcb_grace = Some("30d".to_owned());
        draft.min_evaluation = 18;
        draft.refuse_advisories = vec!["intel-sa-00002".to_owned(), "INTEL-SA-00001".to_owned()];
        draft.accept_vlek = true;
        (draft.min_firmware_svn, draft.accept_unmeasured_arguments) = (3, true);
        let gcp = GcpRules { min_firmware_svn: 3, accept_unmeasured_arguments: true };
        let refused_advisories = vec!["INTEL-SA-00001".to_owned(), "INTEL-SA-00002".to_owned()];
        let expected = TcbRules { grace_s: 2_592_000, min_evaluation: 18, refused_advisories, accept_vlek: true, gcp };
        assert_eq!(draft.policy().unwrap().1.tcb, expected);
    }

    #[test]
    fn a_delegation_names_no_app_and_asks_the_authority() {
        let delegation = Draft { app_id: String::new(), delegation: true, ask_authority: true, compose_hashes: vec![], ..draft() };
        let (object, policy) = delegation.policy().unwrap();
        assert_eq!((object, policy.ask_authority, policy.compose_hashes.len()), (Object::Delegation, true, 0));
        assert!(Draft { ask_authority: false, ..delegation.clone() }.policy().is_err());
        assert!(Draft { app_id: "03".repeat(20), ..delegation.clone() }.policy().is_err());
        assert!(Draft { delegation: false, ..delegation }.policy().is_err());
    }

    #[test]
    fn wrong_fields_are_named() {
        let wrong = |change: fn(&mut Draft), part: &str| {
            let mut draft = draft();
            change(&mut draft);
            let mut report = Vec::new();
            draft.policy().unwrap_err().report(&mut report).unwrap();
            let report = String::from_utf8(report).unwrap();
            assert!(report.contains(part), "{part} in {report}");
        };
        wrong(|d| d.app_id = "03".to_owned(), "app id");
        wrong(|d| d.platforms.push("tdx".to_owned()), "platform stands twice");
        wrong(|d| d.platforms.push("sgx".to_owned()), "sgx");
        wrong(|d| d.any_os_image = true, "os_images");
        wrong(|d| d.os_images.clear(), "no OS image is named for tdx:");
        wrong(|d| d.boot_only = Some(vec!["k256".to_owned()]), "boot_only");
        wrong(|d| d.paths.push("/c".to_owned()), "exact:PATH");
        wrong(|d| d.classes.clear(), "classes");
        wrong(|d| d.compose_hashes.clear(), "compose_hashes");
        wrong(|d| d.tcb_grace = Some("1000d".to_owned()), "tcb_grace_s");
        wrong(|d| d.tcb_grace = Some("soon".to_owned()), "tcb grace");
        wrong(|d| d.refuse_advisories = vec!["x".repeat(33)], "33 bytes");
        wrong(|d| d.refuse_advisories = vec!["A".to_owned(), "a".to_owned()], "advisory stands twice");
        wrong(|d| d.session_s = Some(u64::MAX), "session_s");
        wrong(|d| d.compose_hashes = vec!["aa".repeat(32); 257], "at most 256");
        assert!(Draft::parse("unknown = 1").is_err());
    }
}
