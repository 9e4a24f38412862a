//! Tests of pair renewal (ADR 0029).

use super::*;

#[test]
fn a_lost_pair_is_made_anew_between_its_two_ends() {
    // Node 300 lost its secrets. The third holder takes no part and keeps its pairs.
    let members = indices(&[2, 300, 0x7fff]);
    let mut cluster = Cluster::<Secp256k1>::new(2, &members);
    let inst = cluster.pairwise[&NodeIndex(2)].inst();
    cluster.pairwise.insert(NodeIndex(300), Pairwise::lost(inst, NodeIndex(300), &members).unwrap());
    let lost = &cluster.pairwise[&NodeIndex(300)];
    assert_eq!(lost.missing(), indices(&[2, 0x7fff]));
    for peer in [2, 0x7fff] {
        let pair = if peer < 300 { [peer, 300] } else { [300, peer] };
        let error = cluster.begin(NodeIndex(300), &run(0, &indices(&pair)), DIGEST).unwrap_err();
        assert_eq!(error, EcdsaError::NoPair(NodeIndex(peer)));
    }
    let mut redone = setups::<Secp256k1>(0x44, &indices(&[2, 300]));
    redone.settle(|_| 0);
    assert_eq!(redone.errors, []);
    let of = |redone: &mut Network<Setup<Secp256k1>>, i: u16| redone.done.remove(&NodeIndex(i)).unwrap();
    assert_eq!(cluster.pairwise.get_mut(&NodeIndex(300)).unwrap().adopt(of(&mut redone, 300)), Ok(NodeIndex(2)));

    // For a moment one end has new secrets and the other old ones. This is detected before any is used.
    let begun = [2, 300].map(|i| (NodeIndex(i), cluster.begin(NodeIndex(i), &run(1, &indices(&[2, 300])), DIGEST).unwrap()));
    let mut post = Network::new(begun);
    post.settle(|_| 0);
    assert!(post.done.is_empty() && post.errors.iter().all(|(_, error)| error.must_renew_pair().is_some()), "{:?}", post.errors);

    assert_eq!(cluster.pairwise.get_mut(&NodeIndex(2)).unwrap().adopt(of(&mut redone, 2)), Ok(NodeIndex(300)));
    assert_eq!(cluster.pairwise[&NodeIndex(300)].missing(), indices(&[0x7fff]));
    for (attempt, pair) in [[2, 300], [2, 0x7fff]].into_iter().enumerate() {
        let mut post = cluster.runs(&run(2 + u32::try_from(attempt).unwrap(), &indices(&pair)));
        post.settle(|_| 0);
        assert_eq!(post.errors, []);
        cluster.assert_signed(&post);
    }
    // The encoding preserves this state, including the pair that is still missing.
    let again = Pairwise::from_secret(&cluster.pairwise[&NodeIndex(300)].to_secret().unwrap()).unwrap();
    assert_eq!(again.missing(), indices(&[0x7fff]));
    cluster.pairwise.insert(NodeIndex(300), again);
    let mut post = cluster.runs(&run(4, &indices(&[2, 300])));
    post.settle(|_| 0);
    cluster.assert_signed(&post);

    // A setup is refused if it is of other holders, of more than two, or with an expelled peer.
    let mut three = set_up::<Secp256k1>(&members);
    let mut foreign = set_up::<Secp256k1>(&indices(&[2, 9]));
    let two = cluster.pairwise.get_mut(&NodeIndex(2)).unwrap();
    assert_eq!(two.adopt(three.remove(&NodeIndex(2)).unwrap()).unwrap_err(), EcdsaError::OtherHolders);
    assert_eq!(two.adopt(foreign.remove(&NodeIndex(9)).unwrap()).unwrap_err(), EcdsaError::OtherHolders);
    assert_eq!(two.adopt(foreign.remove(&NodeIndex(2)).unwrap()).unwrap_err(), EcdsaError::OtherHolders);
    assert!(two.expel(NodeIndex(300)) && !two.expel(NodeIndex(2)) && !two.expel(NodeIndex(9)));
    let mut again = set_up::<Secp256k1>(&indices(&[2, 300]));
    assert_eq!(two.adopt(again.remove(&NodeIndex(2)).unwrap()).unwrap_err(), EcdsaError::Expelled(NodeIndex(300)));
    assert!(two.missing().is_empty());
}

#[test]
fn holders_that_stay_sign_with_their_old_pair_under_new_ranks() {
    let mut cluster = Cluster::<Secp256k1>::new(2, &indices(&[1, 2, 3]));
    let (members, staying) = (indices(&[2, 3, 4]), indices(&[2, 3]));
    cluster.shares = dealt(2, &members).into_iter().map(|share| (share.index(), share)).collect();
    assert_eq!(cluster.pairwise.get_mut(&NodeIndex(1)).unwrap().carry([9; 32], &members), Err(EcdsaError::NotAMember(NodeIndex(1))));
    cluster.pairwise.get_mut(&NodeIndex(2)).unwrap().expel(NodeIndex(1));
    for index in &staying {
        let pairs = cluster.pairwise.get_mut(index).unwrap();
        pairs.carry([9; 32], &members).unwrap();
        assert_eq!((pairs.missing(), pairs.expelled()), (indices(&[4]), vec![]));
    }
    let mut post = cluster.runs(&run(0, &staying));
    post.settle(|_| 0);
    cluster.assert_signed(&post);

    // Node 1 returns an epoch later. Its secrets are gone, and its expulsion is not.
    for (index, missing, expelled) in [(2, indices(&[]), indices(&[1])), (3, indices(&[1]), indices(&[]))] {
        let pairs = cluster.pairwise.get_mut(&NodeIndex(index)).unwrap();
        pairs.carry([10; 32], &indices(&[1, 2, 3])).unwrap();
        assert_eq!((pairs.missing(), pairs.expelled()), (missing, expelled));
    }
}
