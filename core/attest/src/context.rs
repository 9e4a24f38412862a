//! Inputs of a verification other than the evidence.

use dstack_protocol::UnixMillis;

use crate::{CollateralBundle, TcbPolicy, TrustRoots};

/// What evidence is judged against.
#[derive(Debug, Clone, Copy)]
pub struct VerifyContext<'a> {
    /// The time of judgement.
    pub now: UnixMillis,
    /// Roots a chain may end at.
    pub roots: &'a TrustRoots,
    /// Collateral of the platforms that are served.
    pub collateral: &'a CollateralBundle,
    /// TCB statuses that are good enough.
    pub tcb: &'a TcbPolicy,
}
