//! Tests of resharing, backup and recovery runs.

use std::collections::BTreeMap;

use dstack_protocol::genesis::CaAlgorithm;

use super::*;
use crate::dkg::deal::reshare;

/// A root with all its shares.
struct Shared {
    root: (RootTag, CaAlgorithm),
    sharing: PublicSharing,
    shares: BTreeMap<NodeIndex, Secret<32>>,
}

impl Shared {
    fn generated<G: Group>(root: RootTag, ca: CaAlgorithm, t: u16, n: u16) -> Self {
        let (sharing, shares) = complete::<G>(root, t, n);
        Self { root: (root, ca), sharing: PublicSharing::of(&sharing), shares: members(n).into_iter().zip(shares).collect() }
    }

    fn prf() -> Self {
        Self::generated::<Ristretto255>(RootTag::Prf, CaAlgorithm::Ed25519, 2, 3)
    }

    /// A run in which every present holder may deal.
    fn open(&self, what: CeremonyKind, t: u16, to: impl Iterator<Item = u16>) -> Result<RootRun, InstanceError> {
        let (dealers, holders) = (self.shares.keys().copied().collect(), to.map(NodeIndex).collect());
        let open = Open { what, old_epoch: Epoch(1), new_epoch: Epoch(2), dealers, holders, ..open(self.root.0, t, 3) };
        let joined: Vec<_> = open.holders.iter().map(|&index| InstHolder { index, key_hash: [0; 32], ek: key(index).public() }).collect();
        RootRun::new(&CLUSTER, &open, self.root.0, self.root.1, &joined, Some(&self.sharing))
    }

    fn deal(&self, run: &RootRun, dealer: u16) -> Vec<u8> {
        run.reshare(NodeIndex(dealer), &self.shares[&NodeIndex(dealer)], seed("reshare", NodeIndex(dealer))).unwrap()
    }

    /// An honest run, in which the last holders deal.
    fn passed_on(&self, what: CeremonyKind, t: u16, to: impl Iterator<Item = u16>) -> Self {
        let mut run = self.open(what, t, to).unwrap();
        for dealer in self.shares.keys().rev().take(self.sharing.threshold.into()) {
            run.apply(MessageKind::Deal, *dealer, &self.deal(&run, dealer.0)).unwrap();
        }
        let mut shares = BTreeMap::new();
        for holder in run.members() {
            let Ok((Checked::Ready(ready), Some(share))) = run.receive(holder, &key(holder), seed("check", holder)) else {
                panic!("a complaint")
            };
            assert_eq!(run.apply(MessageKind::Ready, holder, &ready.encode()).is_ok(), what != CeremonyKind::Backup);
            shares.insert(holder, share);
        }
        Self { root: self.root, sharing: run.switched().unwrap(), shares }
    }
}

/// The public key of the secret that `shares` interpolate to.
fn public_key<'a, G: Group>(shares: impl Iterator<Item = (&'a NodeIndex, &'a Secret<32>)>) -> Vec<u8> {
    let (indices, values): (Vec<NodeIndex>, Vec<G::Scalar>) =
        shares.map(|(index, share)| (*index, share.expose(G::decode_scalar).unwrap())).unzip();
    let terms = lagrange_at_zero::<G>(&indices).unwrap().into_iter().zip(values);
    G::encode(&G::mul_base(&terms.fold(G::scalar_from_u64(0), |sum, (weight, value)| sum + weight * value))).as_ref().to_vec()
}

fn every_change_of_scheme<G: Group>(root: RootTag, ca: CaAlgorithm) {
    const SCHEMES: [(u16, u16); 4] = [(2, 3), (3, 4), (3, 5), (4, 7)];
    for (old_t, old_n) in SCHEMES {
        let old = Shared::generated::<G>(root, ca, old_t, old_n);
        let expected = &old.sharing.public_key;
        for (t, n) in SCHEMES {
            let new = old.passed_on(CeremonyKind::Reshare, t, 2..n + 2);
            let t = usize::from(t);
            assert_eq!(new.sharing.public_key, *expected);
            assert_eq!(public_key::<G>(new.shares.iter().take(t)), *expected);
            assert_eq!(public_key::<G>(new.shares.iter().rev().take(t)), *expected);
            assert_ne!(public_key::<G>(new.shares.iter().take(t - 1)), *expected, "too few shares");
            assert_ne!(public_key::<G>(old.shares.iter().take(1).chain(new.shares.iter().take(t - 1))), *expected, "shares of two epochs");
        }
        let recovered = old.passed_on(CeremonyKind::Backup, 3, 0x8000..0x8005).passed_on(CeremonyKind::Recovery, 2, 11..14);
        assert_eq!(public_key::<G>(recovered.shares.iter().take(2)), *expected);
    }
}

#[test]
fn every_change_of_scheme_keeps_the_root_in_every_group() {
    every_change_of_scheme::<Ristretto255>(RootTag::Prf, CaAlgorithm::Ed25519);
    every_change_of_scheme::<Edwards25519>(RootTag::Ca, CaAlgorithm::Ed25519);
    every_change_of_scheme::<NistP256>(RootTag::Ca, CaAlgorithm::P256);
    every_change_of_scheme::<Secp256k1>(RootTag::Id, CaAlgorithm::P256);
}

#[test]
fn a_dealer_of_another_value_is_convicted() {
    let (old, liar) = (Shared::prf(), NodeIndex(2));
    let mut run = old.open(CeremonyKind::Reshare, 2, 1..4).unwrap();
    assert_eq!(run.reshare(liar, &old.shares[&NodeIndex(1)], seed("lie", liar)), None);
    let RootRun::Prf(typed) = &run else { unreachable!() };
    let body = reshare(typed.instance(), liar, scalar(b"another", 1), &mut Stream::new(seed("lie", liar), b""));
    assert_eq!(run.apply(MessageKind::Deal, liar, &body), ended(2, Misbehaviour::Deal(DealFault::NotItsShare)));
}

/// The victim's complaint would publish the key of the honest sub-share. With `t` = 2 that gives the liar a second share, and so the root.
#[test]
fn a_copied_ephemeral_key_is_refused_before_anybody_complains() {
    let old = Shared::prf();
    let mut run = old.open(CeremonyKind::Reshare, 2, 1..4).unwrap();
    let [honest, own] = [1, 2].map(|dealer| DealBody::decode(&old.deal(&run, dealer), 32).unwrap());
    run.apply(MessageKind::Deal, NodeIndex(1), &honest.encode()).unwrap();
    let mut one_copied = own.clone();
    one_copied.shares[2].ephemeral = honest.shares[2].ephemeral;
    for forged in [one_copied, DealBody { commitments: own.commitments, ..honest }] {
        assert_eq!(
            run.clone().apply(MessageKind::Deal, NodeIndex(2), &forged.encode()),
            ended(2, Misbehaviour::Deal(DealFault::Possession))
        );
    }
}

#[test]
fn parties_and_source_are_checked() {
    let mut old = Shared::prf();
    assert_eq!(old.open(CeremonyKind::Reshare, 2, 0x8000..0x8003).err(), Some(InstanceError::Members));
    assert_eq!(old.open(CeremonyKind::Backup, 2, 1..4).err(), Some(InstanceError::Members));
    assert_eq!(old.open(CeremonyKind::Backup, 1, 0x8000..0x8003).err(), Some(InstanceError::Threshold { t: 1, n: 3 }));
    let mut run = old.open(CeremonyKind::Reshare, 2, 2..5).unwrap();
    assert_eq!(run.apply(MessageKind::Deal, NodeIndex(4), &old.deal(&run, 1)), Err(CeremonyError::NotAMember(NodeIndex(4))));
    old.sharing.public_key.clone_from(&old.sharing.verification_keys[0].1);
    assert_eq!(old.open(CeremonyKind::Reshare, 2, 1..4).err(), Some(InstanceError::Source));
}

/// A complaint about such a Deal would publish the key of the honest dealer's true sub-share.
#[test]
fn a_deal_that_somebody_else_has_altered_is_unproven() {
    let old = Shared::prf();
    let unproven = |change: fn(&mut DealBody)| {
        let mut run = old.open(CeremonyKind::Reshare, 2, 1..4).unwrap();
        let mut deal = DealBody::decode(&old.deal(&run, 1), 32).unwrap();
        change(&mut deal);
        for (dealer, body) in [(1, deal.encode()), (2, old.deal(&run, 2))] {
            run.apply(MessageKind::Deal, NodeIndex(dealer), &body).unwrap();
        }
        run.unproven_dealers()
    };
    assert_eq!(unproven(|_| {}), []);
    assert_eq!(unproven(|deal| deal.shares[2].ct[0] ^= 1), [NodeIndex(1)]);
    assert_eq!(unproven(|deal| deal.commitments[1] = deal.commitments[0].clone()), [NodeIndex(1)]);
}

/// A forged state can name any verification key for a dealer.
#[test]
fn nobody_becomes_the_author_of_anothers_ephemeral_keys() {
    let (old, dealer) = (Shared::prf(), NodeIndex(1));
    let forged = old.passed_on(CeremonyKind::Reshare, 2, 1..4);
    let [real_run, mut run] = [&old, &forged].map(|shared| shared.open(CeremonyKind::Reshare, 2, 1..4).unwrap());
    let [honest, own] = [old.deal(&real_run, 1), forged.deal(&run, 1)].map(|body| DealBody::decode(&body, 32).unwrap());

    let copied = DealBody { commitments: own.commitments, ..honest }.encode();
    let copied = run.authored_again(dealer, &forged.shares[&dealer], &copied, seed("author", dealer)).unwrap();
    assert_eq!(run.apply(MessageKind::Deal, dealer, &copied), ended(1, Misbehaviour::Deal(DealFault::Possession)));
}
