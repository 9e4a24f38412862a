//! Checks of an app's claim to its secp256k1 key (client mode).
//!
//! A signer makes all of them, verifies the evidence and asks the policy before the KMS identity signs the key. Each check refuses with
//! [`RefusalCode::ClaimInvalid`]. Source: threshold.md §5.1.

use dstack_certificates::identity;
use dstack_protocol::limits::BEACON_FRESH_MS_MAX;
use dstack_protocol::release::{KeyClass, KeyRequest, Mode, ReleaseRequest};
use dstack_protocol::sign::AppPkClaim;
use dstack_protocol::state::BeaconRow;
use dstack_protocol::{ClusterId, Refusal, RefusalCode, UnixMillis, binding};

/// Checks that the claimed key signed the claim.
pub fn check_signature(claim: &AppPkClaim, cluster_id: &ClusterId) -> Result<(), Refusal> {
    identity::verify_plain(&claim.app_pk, &claim.digest(cluster_id), &claim.sig).map_err(|error| invalid("a signature by the key", error))
}

/// Checks that the claim names a fresh beacon. `beacon` is the row at the claim's position in the signer's own state.
pub fn check_beacon(claim: &AppPkClaim, beacon: Option<&BeaconRow>, log_time: UnixMillis) -> Result<(), Refusal> {
    let beacon = beacon.filter(|row| row.value == claim.beacon);
    let beacon = beacon.ok_or_else(|| invalid("a beacon of this log", format!("position {}", claim.beacon_pos)))?;
    let age_ms = log_time.since(beacon.log_time);
    if age_ms > BEACON_FRESH_MS_MAX {
        return Err(invalid("a beacon at most 120 s old", format!("{age_ms} ms")));
    }
    Ok(())
}

/// Checks that the `report_data` of the verified evidence commits to this claim.
pub fn check_binding(claim: &AppPkClaim, cluster_id: &ClusterId, report_data: &[u8; 64]) -> Result<(), Refusal> {
    if *report_data != claim.report_data(cluster_id) {
        return Err(invalid("evidence that binds this claim", "evidence of something else"));
    }
    Ok(())
}

/// The request for the claimed key. The policy decides on a claim as it would on this request.
pub fn as_request(claim: &AppPkClaim, cluster_id: &ClusterId) -> Result<ReleaseRequest, Refusal> {
    Ok(ReleaseRequest {
        cluster_id: *cluster_id,
        generation: claim.generation,
        beacon_pos: claim.beacon_pos,
        beacon: claim.beacon,
        mode: Mode::Client,
        evidence_hash: binding::evidence_hash(&claim.evidence),
        epk: [0; 32],
        nonce: [0; 32],
        app_id: claim.app_id,
        key_requests: vec![KeyRequest::new(KeyClass::K256, Vec::new())?],
    })
}

fn invalid(expected: &str, got: impl ToString) -> Refusal {
    Refusal::new(RefusalCode::ClaimInvalid, expected, got.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use dstack_protocol::{AppId, Generation};
    use k256::ecdsa::Signature;

    const CLUSTER: ClusterId = ClusterId([7; 32]);
    const NOW: UnixMillis = UnixMillis(1_800_000_000_000);

    fn claim() -> AppPkClaim {
        let key = k256::ecdsa::SigningKey::from_slice(&[5; 32]).unwrap();
        let app_pk = key.verifying_key().to_sec1_point(true).as_bytes().try_into().unwrap();
        let unsigned = AppPkClaim {
            generation: Generation(0),
            app_id: AppId([1; 20]),
            app_pk,
            beacon_pos: 4,
            beacon: [3; 32],
            sig: [0; 64],
            evidence: vec![8; 20],
            ticket: None,
        };
        let (signature, _) = key.sign_prehash_recoverable(&unsigned.digest(&CLUSTER));
        AppPkClaim { sig: signature.to_bytes().into(), ..unsigned }
    }

    fn code(claim: &AppPkClaim, row: Option<&BeaconRow>, log_time: UnixMillis, report_data: &[u8; 64]) -> Option<RefusalCode> {
        let checked =
            check_signature(claim, &CLUSTER).and(check_beacon(claim, row, log_time)).and(check_binding(claim, &CLUSTER, report_data));
        checked.err().map(|refusal| refusal.code)
    }

    #[test]
    fn a_claim_is_fresh_bound_and_signed_by_what_it_claims() {
        let good = claim();
        let row = BeaconRow { value: [3; 32], log_time: NOW };
        let data = good.report_data(&CLUSTER);
        assert_eq!(code(&good, Some(&row), NOW, &data), None);
        assert_eq!(code(&good, Some(&row), NOW.plus_ms(120_000), &data), None);
        assert_eq!(code(&good, Some(&row), NOW.plus_ms(120_001), &data), Some(RefusalCode::ClaimInvalid));
        assert_eq!(code(&good, None, NOW, &data), Some(RefusalCode::ClaimInvalid));
        let other = BeaconRow { value: [4; 32], log_time: NOW };
        assert_eq!(code(&good, Some(&other), NOW, &data), Some(RefusalCode::ClaimInvalid));
        assert_eq!(code(&good, Some(&row), NOW, &[0; 64]), Some(RefusalCode::ClaimInvalid), "evidence of something else");
        // The evidence is not bound to another app, key or generation.
        for changed in [
            AppPkClaim { app_id: AppId([2; 20]), ..good.clone() },
            AppPkClaim { generation: Generation(1), ..good.clone() },
            AppPkClaim {
                app_pk: {
                    let mut key = good.app_pk;
                    key[0] ^= 1;
                    key
                },
                ..good.clone()
            },
        ] {
            assert_eq!(code(&changed, Some(&row), NOW, &data), Some(RefusalCode::ClaimInvalid));
            // A correct binding does not replace the signature by the key.
            assert_eq!(code(&changed, Some(&row), NOW, &changed.report_data(&CLUSTER)), Some(RefusalCode::ClaimInvalid));
        }
    }

    #[test]
    fn a_signature_has_one_form() {
        let good = claim();
        let row = BeaconRow { value: [3; 32], log_time: NOW };
        let data = good.report_data(&CLUSTER);
        let with = |sig| code(&AppPkClaim { sig, ..good.clone() }, Some(&row), NOW, &data);
        let signature = Signature::from_slice(&good.sig).unwrap();
        let high = Signature::from_scalars(signature.r().to_bytes(), (-*signature.s()).to_bytes()).unwrap();
        assert_eq!(with(high.to_bytes().into()), Some(RefusalCode::ClaimInvalid));
        assert_eq!(with([0; 64]), Some(RefusalCode::ClaimInvalid));
        assert_eq!(with([0xff; 64]), Some(RefusalCode::ClaimInvalid));
        let mut flipped = good.sig;
        flipped[9] ^= 1;
        assert_eq!(with(flipped), Some(RefusalCode::ClaimInvalid));
        let off_curve = AppPkClaim { app_pk: [0xff; 33], ..good.clone() };
        assert_eq!(code(&off_curve, Some(&row), NOW, &off_curve.report_data(&CLUSTER)), Some(RefusalCode::ClaimInvalid));
    }
}
