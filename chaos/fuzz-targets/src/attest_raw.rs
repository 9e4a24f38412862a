//! Fuzz target that gives the whole input to every evidence parser.
//!
//! There is no selector byte, so published evidence of real machines can serve as the corpus. Such evidence may verify; only a panic is a
//! finding.

use dstack_attest::azure;
use dstack_attest::eventlog::{self, ccel};
use dstack_attest::tdx::Quote;
use dstack_attest::wire::{AppInfo, Attestation};
use dstack_attest::x509ext::CertificateClaims;
use dstack_attest::{CollateralBundle, TcbPolicy, TrustRoots, VerifyContext, verify};
use dstack_protocol::UnixMillis;

/// 2026-01-01.
const NOW: UnixMillis = UnixMillis(1_767_225_600_000);

pub(crate) fn run(bytes: &[u8]) {
    let (roots, tcb) = (TrustRoots::production(), TcbPolicy::default());
    let none = CollateralBundle::parse(br#"{"format":1,"tdx":{}}"#).expect("an empty bundle is a bundle");
    let _ = verify(bytes, &VerifyContext { now: NOW, roots: &roots, collateral: &none, tcb: &tcb });
    let _ = dstack_attest::nitro::verify(bytes, &roots, NOW);
    drop(Quote::parse(bytes));
    drop(azure::claimed_report(bytes));
    drop(CollateralBundle::parse_any(bytes));
    drop(CertificateClaims::read(bytes));
    drop(ccel::replay(bytes));
    drop(eventlog::prove_json(bytes, &[[0; 48]; 4]));
    drop(AppInfo::decode(bytes));
    drop(Attestation::decode(bytes));
}
