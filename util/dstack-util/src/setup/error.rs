//! Errors of the boot sequence, each with the step that failed.
//!
//! Never: contains a secret.

use super::agent::AgentError;
use super::compose::ComposeError;
use super::disk::DiskError;
use super::environment::ProvisionError;
use super::host_shared::HostSharedError;
use super::identity::IdentityError;
use super::images::ImagesError;
use super::measure::MeasureError;
use super::provider::ProviderError;
use super::provider::kms::KmsError;
use super::provider::local::LocalError;
use super::requirements::RequirementError;
use super::time::TimeError;
use super::verify_app::VerifyAppError;
use crate::dstack_kms::DstackKmsError;
use crate::files::FileError;
use crate::gateway::GatewayError;
use crate::host_api::HostError;
use crate::machine::MachineError;
use crate::pinned::PinnedError;

/// Cause of a failed step.
#[non_exhaustive]
#[derive(Debug, thiserror::Error)]
pub enum Fault {
    #[error(transparent)]
    HostShared(#[from] HostSharedError),
    #[error(transparent)]
    Compose(#[from] ComposeError),
    #[error(transparent)]
    Requirement(#[from] RequirementError),
    #[error(transparent)]
    Time(#[from] TimeError),
    #[error(transparent)]
    Machine(#[from] MachineError),
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    Measure(#[from] MeasureError),
    #[error(transparent)]
    Provider(#[from] ProviderError),
    #[error(transparent)]
    VerifyApp(#[from] VerifyAppError),
    #[error(transparent)]
    File(#[from] FileError),
    #[error(transparent)]
    Disk(#[from] DiskError),
    #[error(transparent)]
    Environment(#[from] ProvisionError),
    #[error(transparent)]
    Agent(#[from] AgentError),
    #[error(transparent)]
    Gateway(#[from] GatewayError),
    #[error(transparent)]
    Pin(#[from] dstack_client::PinError),
    #[error(transparent)]
    Pinned(#[from] PinnedError),
    #[error(transparent)]
    Images(#[from] ImagesError),
    #[error("the disk is not formatted, because the host did not store the seed of its key (instance.info): {0}; check host_api_url")]
    SeedNotStored(HostError),
    #[error("{0}")]
    Other(String),
}

impl Fault {
    /// Whether the provider is not the pinned one. dstack reports this as step 7, although it is detected while keys are fetched.
    pub(super) fn is_foreign_provider(&self) -> bool {
        matches!(
            self,
            Self::Pinned(PinnedError::Other { .. })
                | Self::Provider(
                    ProviderError::Kms(KmsError::Dstack(DstackKmsError::Pinned { .. }))
                        | ProviderError::Local(LocalError::Pinned(PinnedError::Other { .. }))
                )
        )
    }
}

/// Steps of a boot, in their order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    HostShared = 1,
    Requirements = 2,
    Time = 3,
    Measure = 4,
    Keys = 5,
    MeasureImage = 6,
    VerifyApp = 7,
    WriteKeys = 8,
    Disk = 9,
    Notify = 10,
    Environment = 11,
}

impl Step {
    /// As messages name it.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::HostShared => "host-shared files",
            Self::Requirements => "requirements",
            Self::Time => "secure time",
            Self::Measure => "measured events",
            Self::Keys => "keys",
            Self::MeasureImage => "image hash",
            Self::VerifyApp => "verify app",
            Self::WriteKeys => "write keys",
            Self::Disk => "data disk",
            Self::Notify => "notify host",
            Self::Environment => "environment, agent and gateway",
        }
    }
}

#[derive(Debug, thiserror::Error)]
#[error("setup step {} ({}): {fault}", *step as u8, step.name())]
pub struct SetupError {
    pub step: Step,
    /// Its message is included in this error's message.
    pub fault: Box<Fault>,
}

/// Attaches the failed step to an error.
pub(crate) trait InStep<T> {
    fn step(self, step: Step) -> Result<T, SetupError>;
}

impl<T, F: Into<Fault>> InStep<T> for Result<T, F> {
    fn step(self, step: Step) -> Result<T, SetupError> {
        self.map_err(|fault| SetupError { step, fault: Box::new(fault.into()) })
    }
}
