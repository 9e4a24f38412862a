//! The errors of this crate. Each says which input is at fault, and what to do.

#[non_exhaustive]
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DeployError {
    /// The compose file is at fault. `line` counts from 1.
    #[error("compose file{}: {why}", .line.map(|line| format!(", line {line}")).unwrap_or_default())]
    Compose { line: Option<usize>, why: String, fix: &'static str },
    /// A container image is at fault, or the place that it came from.
    #[error("image {image}: {why}")]
    Image { image: String, why: String, fix: &'static str },
    /// A registry or a folder did not deliver. Trying again may help.
    #[error("{place}: {why}")]
    Unavailable { place: String, why: String, fix: &'static str },
    /// Another input is at fault: a setting, the kernel, a program or the OS package.
    #[error("{input}: {why}")]
    Input { input: String, why: String, fix: &'static str },
}

impl DeployError {
    /// The remedy.
    #[must_use]
    pub const fn fix(&self) -> &'static str {
        match self {
            Self::Compose { fix, .. } | Self::Image { fix, .. } | Self::Unavailable { fix, .. } | Self::Input { fix, .. } => fix,
        }
    }

    pub(crate) fn image(image: impl ToString, why: impl ToString, fix: &'static str) -> Self {
        Self::Image { image: image.to_string(), why: why.to_string(), fix }
    }

    pub(crate) fn unavailable(place: impl ToString, why: impl ToString, fix: &'static str) -> Self {
        Self::Unavailable { place: place.to_string(), why: why.to_string(), fix }
    }

    pub(crate) fn input(input: impl ToString, why: impl ToString, fix: &'static str) -> Self {
        Self::Input { input: input.to_string(), why: why.to_string(), fix }
    }
}
