//! The conditions that the owner of a sealed file has set, in addition to those of the app's policy.
//!
//! Never: lets a policy widen the lists or the lifetime in a label. The owner need not trust the operators for those.
//! Source: docs/spec/sealed-files.md.

use dstack_protocol::file::Label;
use dstack_protocol::policy::GcpRules;
use dstack_protocol::release::{Mode, ReleaseRequest};
use dstack_protocol::{Refusal, RefusalCode};

use crate::decide::{Facts, Rules, listed};

/// Checks that `label` names this guest. The caller has compared the request's cluster with its own, and its app with the attested one.
pub(crate) fn check(label: &Label, facts: &Facts, request: &ReleaseRequest, rules: &Rules<'_>) -> Result<(), Refusal> {
    let refuse = |code, expected: String, got: String| Err(Refusal::new(code, format!("for `{}`: {expected}", label.name), got));

    // In the other modes a node combines the partials, and would see the key.
    if request.mode != Mode::Client {
        return refuse(RefusalCode::ModeUnsupported, "client mode".to_owned(), request.mode.name().to_owned());
    }
    if (label.cluster_id, label.generation) != (request.cluster_id, request.generation) {
        let got = format!("generation {} of cluster {}", request.generation, request.cluster_id);
        return refuse(RefusalCode::FileOtherRoot, format!("generation {} of cluster {}", label.generation, label.cluster_id), got);
    }
    if label.app_id != request.app_id {
        return refuse(RefusalCode::FileOtherCode, format!("app {}", label.app_id), format!("app {}", request.app_id));
    }

    let compose_hash = facts.compose_hash.unwrap_or_default();
    if !label.compose_hashes.is_empty() && !label.compose_hashes.contains(&compose_hash) {
        return refuse(RefusalCode::FileOtherCode, format!("compose hash {}", listed(&label.compose_hashes)), hex::encode(compose_hash));
    }
    if !label.os_images.is_empty() && !runs_one_of(facts, &label.os_images) {
        return refuse(RefusalCode::FileOtherCode, format!("OS image {}", listed(&label.os_images)), hex::encode(facts.os_image()));
    }
    // Outside an enclave the OS reports the compose hash, so operators could allow an OS that reports any.
    if !label.compose_hashes.is_empty() && label.os_images.is_empty() && !facts.platform.measures_app() {
        let got = format!("{}, where a compose hash counts only together with an OS image", facts.platform.name());
        return refuse(RefusalCode::FileOtherCode, "a Nitro Enclave".to_owned(), got);
    }

    let now_s = rules.log_time.0 / 1000;
    if let Some(not_after_s) = label.not_after_s.filter(|last| now_s > *last) {
        return refuse(RefusalCode::FileExpired, format!("a time up to {not_after_s} (Unix seconds)"), now_s.to_string());
    }
    if let Some(min) = rules.policy.min_file_versions.get(&label.name).filter(|min| label.version < **min) {
        return refuse(RefusalCode::FileTooOld, format!("version {min} or later"), format!("version {}", label.version));
    }
    Ok(())
}

/// On Google Cloud a policy can accept two things that let the host take over a guest: kernel arguments that are not measured, and an image
/// id, which does not cover the firmware's variables (ADR 0078). Neither satisfies a label.
fn runs_one_of(facts: &Facts, os_images: &[[u8; 32]]) -> bool {
    let endorsed_boot_id = facts.boot_id().filter(|_| facts.firmware_svn.is_some());
    let is_listed = [Some(facts.os_image()), endorsed_boot_id].iter().flatten().any(|name| os_images.contains(name));
    is_listed && facts.check_gcp_boot(GcpRules::default()).is_ok()
}
