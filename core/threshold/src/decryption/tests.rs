//! Tests of threshold decryption, from the owner's wrapping to the guest's combination.

use dstack_protocol::release::{KeyClass, KeyRequest};
use dstack_protocol::{AppId, ClusterId, Epoch, Generation, NodeIndex};

use super::*;
use crate::combine::PartialFault;
use crate::keys::derive;
use crate::prf::PrfError;
use crate::testing::{scalar, subsets};

const FILE_KEY: [u8; 16] = *b"sixteen byte key";

/// A sharing of a root with threshold 2, and a label under it.
fn root() -> (Vec<EncShare>, Label) {
    let [secret, slope] = [0, 1].map(|number| scalar::<Ristretto255>(b"enc", number));
    let share = |index: u16| {
        let mut share = slope.times(u64::from(index).into());
        share.accumulate(&secret);
        EncShare(
            PrfShare::new(NodeIndex(index), Generation(0), Epoch(1), share.to_secret(), &Ristretto255::encode(&share.public())).unwrap(),
        )
    };
    let label = Label {
        cluster_id: ClusterId([1; 32]),
        generation: Generation(0),
        pk_enc: Ristretto255::encode(&secret.public()),
        app_id: AppId([2; 20]),
        name: "weights".to_owned(),
        signer: Some([3; 32]),
        version: 4,
        not_after_s: Some(5),
        compose_hashes: vec![[6; 32]],
        os_images: vec![[7; 32]],
    };
    ((1..=3).map(share).collect(), label)
}

fn wrapped(label: &Label) -> WrappedKey {
    wrap(label, &Secret::take(&mut { FILE_KEY }), &Secret::take(&mut [8; 64])).unwrap()
}

fn is_accepted(bytes: &[u8]) -> bool {
    WrappedKey::decode(bytes).is_ok_and(|wrapped| VerifiedKey::verify(&wrapped).is_ok())
}

#[test]
fn every_two_holders_open_the_key_and_one_does_not() {
    let (shares, label) = root();
    let wrapped = wrapped(&label);
    let verified = || VerifiedKey::verify(&wrapped).unwrap();
    for holders in subsets(3, 2) {
        let mut combiner = verified().into_combiner().unwrap();
        let add = |combiner: &mut Combiner, index: NodeIndex| {
            combiner.add(&shares[usize::from(index.0) - 1].evaluate(&verified(), &[9; 64]).into_plain(0, 1, [0; 32])).unwrap()
        };
        let group = add(&mut combiner, holders[0]);
        assert!(matches!(combiner.combine(&group, 2, None), Err(CombineError::TooFew { .. })));

        add(&mut combiner, holders[1]);
        let output = combiner.combine(&group, 2, None).unwrap().outputs.remove(0);
        let key = derive(&KeyRequest::for_file(&wrapped), &label.app_id, &output).unwrap();
        assert_eq!(unwrap(&wrapped, key.bytes()).unwrap().expose(|key| *key), FILE_KEY);
    }
    assert_eq!(unwrap(&wrapped, &Secret::take(&mut [0; 32])).map(drop), Err(WrapError::Ciphertext));
}

#[test]
fn no_flipped_bit_and_no_other_length_is_accepted() {
    let bytes = wrapped(&root().1).encode();
    assert!(is_accepted(&bytes) && !is_accepted(&[&bytes[..], &[0]].concat()) && !is_accepted(&bytes[..bytes.len() - 1]));
    for bit in 0..8 * bytes.len() {
        let mut altered = bytes.clone();
        altered[bit / 8] ^= 1 << (bit % 8);
        assert!(!is_accepted(&altered), "bit {bit}");
    }
}

#[test]
fn an_app_cannot_put_the_point_of_another_file_or_of_a_derived_key_under_its_own_label() {
    let label = root().1;
    let (victim, own) = (wrapped(&label), wrapped(&Label { app_id: AppId([9; 20]), ..label.clone() }));
    let disk_key = KeyRequest::new(KeyClass::Disk, Vec::new()).unwrap();
    let of_prf = Batch::new(&label.cluster_id, &label.app_id, &[disk_key]).unwrap().encoded()[0];
    for forged in [
        WrappedKey { label: own.label.clone(), ..victim.clone() },
        WrappedKey { u: victim.u, u2: victim.u2, ..own.clone() },
        WrappedKey { u: of_prf, ..own.clone() },
    ] {
        assert_eq!(VerifiedKey::verify(&forged).map(drop), Err(WrapError::Proof));
    }
}

#[test]
fn the_identity_and_non_canonical_scalars_are_named() {
    let good = wrapped(&root().1);
    for (name, bad) in [
        ("U", WrappedKey { u: [0; 32], ..good.clone() }),
        ("U2", WrappedKey { u2: [0xff; 32], ..good.clone() }),
        ("e", WrappedKey { e: [0xff; 32], ..good.clone() }),
        ("f", WrappedKey { f: [0xff; 32], ..good.clone() }),
    ] {
        assert_eq!(VerifiedKey::verify(&bad).map(drop), Err(WrapError::Encoding(name)));
    }
    let to_identity = wrap(&Label { pk_enc: [0; 32], ..good.label }, &Secret::take(&mut [0; 16]), &Secret::take(&mut [0; 64]));
    assert_eq!(to_identity, Err(WrapError::Encoding("pk_enc")));
}

#[test]
fn a_partial_for_another_file_names_its_holder() {
    let (shares, label) = root();
    let other = VerifiedKey::verify(&wrapped(&Label { version: 5, ..label.clone() })).unwrap();
    let mut combiner = VerifiedKey::verify(&wrapped(&label)).unwrap().into_combiner().unwrap();
    let error = combiner.add(&shares[1].evaluate(&other, &[9; 64]).into_plain(0, 1, [0; 32])).unwrap_err();
    assert_eq!((error.index, error.fault), (NodeIndex(2), PartialFault::Proof));
}

#[test]
fn root_prf_evaluates_no_file() {
    let label = root().1;
    assert_eq!(Batch::new(&label.cluster_id, &label.app_id, &[KeyRequest::for_file(&wrapped(&label))]), Err(PrfError::FileKey));
}
