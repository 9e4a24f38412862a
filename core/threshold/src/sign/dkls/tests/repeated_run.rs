//! Test of a run id that is used again, as a coordinator can arrange after a signer has forgotten it.

use std::collections::BTreeSet;

use super::*;

/// Repeats one run with the same shares, pairwise secrets, signers and digest. Nonces that were derived from those would repeat.
fn repeats_with_fresh_nonces<G: EcdsaGroup>() {
    let cluster = Cluster::<G>::new(2, &indices(&[1, 2, 3]));
    let run = run(7, &indices(&[1, 3]));
    let (mut signatures, mut messages) = (Vec::new(), BTreeSet::new());
    for _ in 0..3 {
        let mut post = cluster.runs(&run);
        while let Some(packet) = post.queue.pop_front() {
            // Each signer's own randomness must be fresh, from its first message on: the other one may be the attacker.
            assert!(messages.insert(packet.bytes.clone()), "node {} has sent this message before", packet.from);
            post.deliver(&packet).unwrap();
        }
        // Under one key and digest, equal nonces give equal signatures.
        let signature = cluster.assert_signed(&post);
        assert!(!signatures.contains(&signature), "a nonce was used twice");
        signatures.push(signature);
    }
}

#[test]
fn a_repeated_run_id_gives_fresh_nonces_and_valid_signatures() {
    repeats_with_fresh_nonces::<Secp256k1>();
    repeats_with_fresh_nonces::<NistP256>();
}
