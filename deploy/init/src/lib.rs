//! The parts of `dstack-init` that others use: the [`plan`] that `dstack build` writes for it, and the start of a [`machine`].
#![forbid(unsafe_code)]

pub mod machine;
pub mod plan;
