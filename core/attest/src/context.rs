//! Inputs of a verification other than the evidence.

use dstack_protocol::UnixMillis;

use crate::{CollateralBundle, TcbPolicy, TrustRoots};

/// The time, roots, collateral and TCB policy against which evidence is verified.
#[derive(Debug, Clone, Copy)]
pub struct VerifyContext<'a> {
    /// The verification time.
    pub now: UnixMillis,
    /// Roots a chain may end at.
    pub roots: &'a TrustRoots,
    /// Collateral of the platforms that are supported.
    pub collateral: &'a CollateralBundle,
    /// Policy for accepting a platform's TCB.
    pub tcb: &'a TcbPolicy,
}
