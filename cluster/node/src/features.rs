//! The optional parts of this program, and the refusal of whatever needs one that the build lacks.
//!
//! Never: ignores a setting because its feature is missing. Source: ADR 0071.

use dstack_tee::{SharedDevice, TeeError};

/// A Cargo feature of this crate that a configuration or a genesis document can need.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Feature {
    Chain,
    Sled,
    SoftwareTee,
    Tpm,
    Traces,
}

impl Feature {
    const ALL: [Self; 5] = [Self::Chain, Self::Sled, Self::SoftwareTee, Self::Tpm, Self::Traces];

    const fn name(self) -> &'static str {
        match self {
            Self::Chain => "chain",
            Self::Sled => "sled",
            Self::SoftwareTee => "software-tee",
            Self::Tpm => "tpm",
            Self::Traces => "traces",
        }
    }

    pub(crate) const fn is_built(self) -> bool {
        match self {
            Self::Chain => cfg!(feature = "chain"),
            Self::Sled => cfg!(feature = "sled"),
            Self::SoftwareTee => cfg!(feature = "software-tee"),
            Self::Tpm => cfg!(feature = "tpm"),
            Self::Traces => cfg!(feature = "traces"),
        }
    }

    /// Refuses `setting` if this build lacks the feature.
    pub(crate) const fn require(self, setting: &'static str) -> Result<(), MissingFeature> {
        if self.is_built() { Ok(()) } else { Err(MissingFeature { feature: self, setting }) }
    }

    const fn remedy(self) -> &'static str {
        match self {
            Self::Chain => "use the package dstack-kms, or an image from `cargo xtask node-parts --chain`",
            Self::Sled => "use a package's node, or engine redb in a new data folder",
            Self::SoftwareTee => "use a package's node, or the device of this machine's hardware",
            Self::Tpm => "use a node of a package or of an image",
            Self::Traces => "use a package's node, or remove the section",
        }
    }
}

/// A setting needs a feature that this build lacks. The operator must choose another build or setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{setting}: expected a build with feature `{}`, got one with [{}]; {}", feature.name(), built().join(", "), feature.remedy())]
pub(crate) struct MissingFeature {
    feature: Feature,
    setting: &'static str,
}

/// The names of this build's features.
pub(crate) fn built() -> Vec<&'static str> {
    Feature::ALL.into_iter().filter(|feature| feature.is_built()).map(Feature::name).collect()
}

/// Opens the configured device. Without `software-tee` nothing refers to that device's client, so the linker leaves it out.
pub(crate) fn open_device(config: &str) -> Result<SharedDevice, TeeError> {
    #[cfg(feature = "software-tee")]
    return dstack_tee::open(config);
    #[cfg(not(feature = "software-tee"))]
    return dstack_tee::open_hardware(config);
}

#[cfg(feature = "traces")]
pub(crate) use dstack_traces::{TracesConfig, continue_trace};

/// Section `[traces]` is read only to be refused by name.
#[cfg(not(feature = "traces"))]
pub(crate) type TracesConfig = serde_json::Value;

#[cfg(not(feature = "traces"))]
pub(crate) fn continue_trace(_span: &tracing::Span, _headers: &axum::http::HeaderMap) {}
