//! Generators of policies of every version, and of the labels of sealed files.

use std::collections::BTreeSet;

use dstack_protocol::Platform;
use dstack_protocol::file::{Label, WrappedKey};
use dstack_protocol::policy::{AppPolicy, GcpRules, GpuRules, PathRule, Rate, TcbRules};
use dstack_protocol::release::KeyClass;

use super::{Make, Source, Variants};

impl Make for PathRule {
    fn make(s: &mut Source<'_>) -> Self {
        if bool::make(s) { Self::Prefix(s.text(0, 20)) } else { Self::Exact(s.text(1, 20)) }
    }
}

impl Make for AppPolicy {
    fn make(s: &mut Source<'_>) -> Self {
        let any_os_image = bool::make(s);
        let classes: Vec<KeyClass> = s.set(5);
        let paths: BTreeSet<PathRule> = if classes.contains(&KeyClass::Custom) { s.set(3).into_iter().collect() } else { BTreeSet::new() };
        let mut policy = Self {
            name: s.text(1, 64),
            platforms: s.set(6),
            compose_hashes: s.set(3),
            any_os_image,
            os_images: if any_os_image { Vec::new() } else { s.set(3) },
            tcb_allowed: s.set(6),
            classes,
            paths: paths.into_iter().collect(),
            rate: Rate { per_second: 1 + u32::from(u16::make(s)), burst: 1 + u32::from(u16::make(s)) },
            session_ms: 1 + u64::from(u32::make(s)) % 3_600_000,
            allow_legacy: Make::make(s),
            tcb: if bool::make(s) { Make::make(s) } else { TcbRules::default() },
            ask_authority: Make::make(s),
            boot_only: Vec::new(),
            gpu: GpuRules::default(),
            min_file_versions: Default::default(),
        };
        if policy.platforms.iter().any(|platform| platform.shows_boot()) && bool::make(s) {
            policy.boot_only = policy.classes.iter().copied().take(2).collect();
        }
        if policy.ask_authority && bool::make(s) {
            policy.compose_hashes.clear();
        }
        policy
    }
}

impl Variants for AppPolicy {
    /// Variant 0 uses the webhook authority; variant 1 has a boot-only class; variant 2 has GPU rules; variant 3 has rules for
    /// Google Cloud; variant 4 has minimum versions of files.
    fn variant(s: &mut Source<'_>, which: usize) -> Self {
        let made = Self::make(s);
        match which {
            0 => Self { ask_authority: true, boot_only: Vec::new(), ..made },
            2 => Self { platforms: vec![Platform::Tdx], gpu: GpuRules { policy_hashes: s.set(3), devices_min: Make::make(s) }, ..made },
            3 => {
                let gcp = GcpRules { min_firmware_svn: 1 + u32::from(u16::make(s)), accept_unmeasured_arguments: Make::make(s) };
                Self { tcb: TcbRules { gcp, ..made.tcb.clone() }, ..made }
            }
            4 => Self { min_file_versions: [("env".to_owned(), Make::make(s)), ("weights".to_owned(), Make::make(s))].into(), ..made },
            _ => Self { platforms: vec![Platform::Tdx], boot_only: made.classes.iter().copied().take(1).collect(), ..made },
        }
    }
}

impl Make for TcbRules {
    fn make(s: &mut Source<'_>) -> Self {
        let advisories: BTreeSet<u16> = s.set(3).into_iter().collect();
        Self {
            grace_s: 1 + u32::make(s) % 31_000_000,
            min_evaluation: u32::make(s),
            refused_advisories: advisories.into_iter().map(|number| format!("INTEL-SA-{number:05}")).collect(),
            accept_vlek: Make::make(s),
            gcp: GcpRules::default(),
        }
    }
}

impl Make for WrappedKey {
    fn make(s: &mut Source<'_>) -> Self {
        let label = Label {
            cluster_id: Make::make(s),
            generation: Make::make(s),
            pk_enc: Make::make(s),
            app_id: Make::make(s),
            name: format!("file-{}", u16::make(s)),
            signer: Some(Make::make(s)).filter(|signer| *signer != [0; 32]),
            version: Make::make(s),
            not_after_s: Some(Make::make(s)).filter(|second| *second != 0),
            compose_hashes: s.set(3),
            os_images: s.set(3),
        };
        Self { label, ct: Make::make(s), u: Make::make(s), u2: Make::make(s), e: Make::make(s), f: Make::make(s) }
    }
}
