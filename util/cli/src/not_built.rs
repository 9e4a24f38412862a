//! The stand-in for commands whose Cargo feature this build lacks.
//!
//! Source: ADR 0071.

use clap::Args;

use crate::failure::Failure;

/// Takes any words, so that the failure names the feature and not an argument.
#[derive(Args)]
pub(crate) struct Arguments {
    #[arg(hide = true, trailing_var_arg = true, allow_hyphen_values = true)]
    _words: Vec<String>,
}

pub(crate) fn failure(feature: &str) -> Failure {
    let what = format!("expected a build of dstack with feature `{feature}`, got one without it");
    Failure::usage(what, "use the package dstack-cli, or `cargo build -p dstack-cli` with its default features")
}
