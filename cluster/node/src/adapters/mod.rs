//! Implementations of the ports of the member and the actors over RA-TLS, files and the attestation verifier.

pub(crate) mod collateral_proposer;
pub(crate) mod files;
pub(crate) mod peers;
pub(crate) mod pinned_collateral;
pub(crate) mod trust;
