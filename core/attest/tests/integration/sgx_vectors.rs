//! Tests of the SGX verifier on a real quote, against `dcap-qvl`.

use dstack_attest::tdx::verify_enclave;
use dstack_attest::{TdxCollateral, TrustRoots, Vendor};
use dstack_vectors::cross_check_enclave;

use crate::common;

#[test]
fn accepts_a_real_quote_and_no_change_of_it_that_the_second_verifier_refuses() {
    let Some(vectors) = common::vectors() else { return };
    let vector = vectors.of("sgx").find(|vector| vector["kind"] == "real").unwrap();
    let (quote, collateral) = (vectors.file(vector, "quote"), vectors.file(vector, "collateral"));
    let (first_ms, last_ms) = common::moments_ms(&collateral);
    let collateral = TdxCollateral::parse(&collateral).unwrap();
    let roots = TrustRoots::production();
    let root = roots.serving(Vendor::Intel).next().unwrap().der();

    let verified = verify_enclave(&quote, &collateral, first_ms, &roots).unwrap();
    assert_eq!(cross_check_enclave(&quote, &collateral, first_ms, root, &verified), Ok(()));
    assert!(!verified.software_root());
    assert!(verify_enclave(&quote, &collateral, first_ms - 1000, &roots).is_err());
    assert!(verify_enclave(&quote, &collateral, last_ms + 1, &roots).is_err());

    // Every byte before the PEM chain is signed, bound by a hash, or a length. The text of the chain has some freedom.
    let chain_at = quote.windows(10).position(|bytes| bytes == b"-----BEGIN").unwrap();
    for at in (0..chain_at).chain((chain_at..quote.len()).step_by(13)) {
        let mut changed = quote.clone();
        changed[at] ^= 1;
        if let Ok(verified) = verify_enclave(&changed, &collateral, first_ms, &roots) {
            assert!(at >= chain_at, "byte {at}");
            assert_eq!(cross_check_enclave(&changed, &collateral, first_ms, root, &verified), Ok(()), "byte {at}");
        }
    }
}
