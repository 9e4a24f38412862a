//! The GPU events of a guest's boot: `gpu-policy-hash` and `gpu-attestation`.
//!
//! Never: verifies a GPU. The guest's operating system does, so these facts are only as trustworthy as its image.
//!
//! Source: dstack/0.6.7.md §11 ("GPUs"); ADR 0050.

use serde::Deserialize;

use crate::eventlog::ProvenEvents;

/// Longest reason that is kept for messages, characters.
const SHOWN_CHARACTERS_MAX: usize = 120;

/// The facts that evidence proves about a guest's GPUs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GpuFacts {
    /// Hash of the GPU policy that the boot enforced.
    pub policy_hash: Option<[u8; 32]>,
    /// The measured result.
    pub attestation: GpuAttestation,
}

/// State of the event `gpu-attestation`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum GpuAttestation {
    /// The boot measured none, or the platform binds no events.
    #[default]
    Absent,
    /// The guest is requesting its boot keys, and measures the event afterwards if it has GPUs.
    Pending,
    /// This many GPUs were attested in confidential mode, and the event shows no development setting.
    Confidential(u32),
    /// The event shows a development setting, or is of an unknown form.
    Unacceptable(String),
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Payload {
    version: u32,
    provider: String,
    devices: u32,
    cc_mode: String,
    devtools: bool,
    /// Since version 3, as is `secboot`.
    dbgstat: Option<String>,
    secboot: Option<bool>,
    #[serde(rename = "evidence_sha256")]
    _evidence_sha256: String,
}

impl GpuFacts {
    /// Reads the events at the positions where the operating system measures them. An app can append events of the same names.
    pub(crate) fn of(events: &ProvenEvents) -> Self {
        let mut boot = events.all().iter().take_while(|event| !matches!(event.event.as_str(), "key-provider" | "system-ready"));
        let is_pending = boot.clone().count() == events.all().len();
        let policy = boot.find(|event| matches!(event.event.as_str(), "gpu-policy-hash" | "boot-mr-done"));
        let policy_hash =
            policy.filter(|event| event.event == "gpu-policy-hash").and_then(|event| event.payload.as_slice().try_into().ok());
        // The policy is measured before it is enforced. Only `boot-mr-done` shows that the GPUs satisfied it.
        if policy_hash.is_none() || !boot.clone().any(|event| event.event == "boot-mr-done") {
            return Self::default();
        }
        let attestation = match boot.find(|event| event.event == "gpu-attestation").map(|event| devices(&event.payload)) {
            Some(Ok(count)) => GpuAttestation::Confidential(count),
            Some(Err(why)) => GpuAttestation::Unacceptable(why.escape_debug().take(SHOWN_CHARACTERS_MAX).collect()),
            None if is_pending => GpuAttestation::Pending,
            None => GpuAttestation::Absent,
        };
        Self { policy_hash, attestation }
    }
}

/// The number of confidential GPUs in a payload, or the reason why none counts.
fn devices(payload: &[u8]) -> Result<u32, String> {
    match serde_json::from_slice(payload).map_err(|error| error.to_string())? {
        Payload { version: version @ (..=1 | 4..), .. } => Err(format!("unknown version {version}")),
        Payload { provider, .. } if provider != "nvidia" => Err(format!("unknown provider {provider}")),
        Payload { cc_mode, .. } if cc_mode != "on" => Err(format!("cc_mode {cc_mode}")),
        Payload { devtools: true, .. } => Err("devtools on".to_owned()),
        Payload { dbgstat: Some(state), .. } if state != "disabled" => Err(format!("dbgstat {state}")),
        Payload { secboot: Some(false), .. } => Err("secboot off".to_owned()),
        Payload { version: 3, dbgstat: None, .. } | Payload { version: 3, secboot: None, .. } => {
            Err("dbgstat or secboot missing".to_owned())
        }
        Payload { devices, .. } => Ok(devices),
    }
}

impl std::fmt::Display for GpuAttestation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Absent => f.write_str("none measured during the boot"),
            Self::Pending => f.write_str("not measured yet"),
            Self::Confidential(count) => write!(f, "{count} in confidential mode"),
            Self::Unacceptable(why) => write!(f, "not acceptable: {why}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::GpuAttestation::{Absent, Confidential, Pending, Unacceptable};
    use super::*;
    use crate::eventlog::{prove, replay_runtime};
    use crate::wire::{EventVersion, RuntimeEvent};

    const TWO: &str = r#"{"version":3,"provider":"nvidia","devices":2,"cc_mode":"on","devtools":false,"dbgstat":"disabled","secboot":true,"evidence_sha256":"00"}"#;

    /// The facts of a log that is written as one letter for each event.
    fn facts(log: &str, attestation: &str) -> GpuFacts {
        let event = |letter| {
            let (name, payload): (&str, &[u8]) = match letter {
                'p' => ("gpu-policy-hash", &[5; 32]),
                's' => ("gpu-policy-hash", &[5; 31]),
                'a' => ("gpu-attestation", attestation.as_bytes()),
                'd' => ("boot-mr-done", &[]),
                'k' => ("key-provider", b"{}"),
                _ => ("system-ready", &[]),
            };
            RuntimeEvent { event: name.to_owned(), payload: payload.to_vec(), version: EventVersion::V1 }
        };
        let events: Vec<_> = log.chars().map(event).collect();
        GpuFacts::of(&prove(&events, &replay_runtime(&events)).unwrap())
    }

    #[test]
    fn gpu_events_count_only_where_the_boot_measures_them() {
        for (logs, attestation) in [("pd apd", Pending), ("pad padkr pda pdakr", Confidential(2)), ("pdk pdkr pdkar pdkra pdra", Absent)] {
            for log in logs.split(' ') {
                assert_eq!(facts(log, TWO), GpuFacts { policy_hash: Some([5; 32]), attestation: attestation.clone() }, "{log}");
            }
        }
        for log in ["", "p", "pa", "dpad", "dakr", "dkrpad", "rpad", "prd", "spad"] {
            assert_eq!(facts(log, TWO), GpuFacts::default(), "{log}");
        }
    }

    #[test]
    fn gpus_with_development_settings_or_unknown_members_are_named() {
        let additions = r#""dbgstat":"disabled","secboot":true,"#;
        assert_eq!(facts("pad", &TWO.replace(additions, "").replace(":3", ":2")).attestation, Confidential(2));
        for (old, new, named) in [
            (":3", ":4", "version 4"),
            ("nvidia", "other", "provider other"),
            (r#""on""#, r#""off""#, "cc_mode off"),
            ("false", "true", "devtools"),
            ("disabled", "enabled", "dbgstat enabled"),
            ("true", "false", "secboot"),
            (additions, "", "missing"),
            ("{", r#"{"fabric":1,"#, "fabric"),
        ] {
            let got = facts("pad", &TWO.replace(old, new)).attestation;
            assert!(matches!(&got, Unacceptable(why) if why.contains(named)), "{got}");
        }
    }

    proptest! {
        #[test]
        fn events_of_the_app_change_no_gpu_fact(boot in "[psadk]{0,6}r", app in "[psadkr]{0,6}") {
            prop_assert_eq!(facts(&format!("{boot}{app}"), TWO), facts(&boot, TWO));
        }

        #[test]
        fn any_gpu_payload_gives_a_short_printable_text(at in 0..TWO.len(), text in "(?s).{0,200}") {
            let mut payload = TWO.to_owned();
            payload.insert_str(at, &text);
            let shown = facts("pad", &payload).attestation.to_string();
            prop_assert!(shown.chars().count() < 2 * SHOWN_CHARACTERS_MAX && !shown.contains(char::is_control));
        }
    }
}
