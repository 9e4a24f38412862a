//! Tests of the rules for rosters, and of directories that get their proofs from anybody.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a panic fails the test")]

use dstack_policy::directory::Directory;
use dstack_policy::roster::check;
use dstack_protocol::genesis::{AllowedNode, Authority, CaAlgorithm, Genesis, SeatGrant};
use dstack_protocol::governance::{Action, ActionKind, Approval, Mono, Object, OperatorsBody};
use dstack_protocol::roster::{Roster, RosterProof, Spread};
use dstack_protocol::state::ProofRow;
use dstack_protocol::{ClusterId, NodeIndex, Platform, RefusalCode, Seat, UnixMillis, Wire as _};
use ed25519_dalek::{Signer as _, SigningKey};

fn grants(seats: &[u16]) -> Vec<SeatGrant> {
    let grant = |&seat: &u16| SeatGrant { seat: Seat(seat), address: "a:1".to_owned(), platform_identity: vec![seat as u8], hosts: vec![] };
    seats.iter().map(grant).collect()
}

fn roster(seats: &[u16]) -> Roster {
    Roster::founding(0, &grants(seats))
}

fn public_keys(seeds: [u8; 3]) -> Vec<[u8; 32]> {
    let mut keys = seeds.map(|seed| SigningKey::from_bytes(&[seed; 32]).verifying_key().to_bytes());
    keys.sort_unstable();
    keys.to_vec()
}

/// Three seats, and two of the operators 1, 2 and 3.
fn genesis() -> Genesis {
    Genesis {
        random: [7; 32],
        n: 3,
        t: 2,
        f: 0,
        ca_algorithm: CaAlgorithm::Ed25519,
        authority: Authority::OperatorQuorum,
        chain_settings: vec![],
        k: 2,
        r: 1,
        timelock_s: 0,
        operators: public_keys([1, 2, 3]),
        allowed_nodes: vec![AllowedNode { platform: Platform::Tdx, measurement: vec![1] }],
        software_roots: vec![],
        seats: grants(&[1, 2, 3]),
        collateral_id: [0; 32],
    }
}

fn action(kind: ActionKind, object: Object, base_version: u64, body: Vec<u8>) -> Action {
    Action { cluster_id: genesis().cluster_id(), kind, object, base_version, body, not_after: UnixMillis(1) }
}

fn listing(base_version: u64, roster: &Roster) -> Action {
    action(ActionKind::SetRoster, Object::Roster, base_version, roster.encode())
}

/// The action with the approvals of `seeds`, in the name of the operators after that many changes.
fn approved(action: Action, operators: u32, seeds: &[u8]) -> ProofRow {
    let keys = seeds.iter().map(|seed| SigningKey::from_bytes(&[*seed; 32]));
    let approvals = keys.map(|key| Approval { operator: key.verifying_key().to_bytes(), sig: key.sign(&action.encode()).to_bytes() });
    ProofRow { approvals: approvals.collect(), action, operators, monos: vec![] }
}

fn handover(to: [u8; 3], by: &[u8]) -> ProofRow {
    let body = OperatorsBody { k: 2, r: 1, operators: public_keys(to) }.encode();
    approved(action(ActionKind::SetOperators, Object::Operators, 0, body), 0, by)
}

fn proof(operator_changes: &[ProofRow], actions: &[ProofRow]) -> RosterProof {
    RosterProof { operator_changes: operator_changes.to_vec(), actions: actions.to_vec() }
}

#[test]
fn a_roster_keeps_machines_on_their_seats_and_gives_no_number_twice() {
    let code = |f, seats: &[u16], change: fn(&mut Roster)| {
        let mut next = roster(seats);
        change(&mut next);
        check(&roster(&[1, 2, 4, 5]), Seat(6), f, &next).err().map(|refusal| refusal.code)
    };
    assert_eq!(code(0, &[1, 2, 7], |next| next.seats[0].grant.address = "b:1".to_owned()), None);
    assert_eq!(code(1, &[7, 8, 9, 10], |_| {}), None);
    for refused in [
        code(0, &[1, 2], |_| {}),
        code(1, &[1, 2, 4], |_| {}),
        code(0, &[1, 2, 4], |next| next.seats[2].is_spare = true),
        code(0, &[1, 2, 3], |_| {}),
        code(0, &[1, 2, 6], |_| {}),
        code(0, &[1, 2, 4], |next| next.seats[0].grant.platform_identity = vec![9]),
        code(0, &[1, 2, 4], |next| next.lineage = 1),
        check(&roster(&[1]), Seat(1), 0, &roster(&[1, 2, 3])).err().map(|refusal| refusal.code),
    ] {
        assert_eq!(refused, Some(RefusalCode::BadRoster));
    }
}

#[test]
fn t_seats_in_one_domain_are_a_warning_or_a_refusal() {
    // Five members and a spare.
    let judged = |spread, regions: [&str; 6]| {
        let mut next = Roster { spread, ..roster(&[1, 2, 3, 4, 5, 6]) };
        next.seats[5].is_spare = true;
        next.seats.iter_mut().zip(regions).for_each(|(listing, region)| region.clone_into(&mut listing.labels.region));
        (next.concentrations().len(), check(&roster(&[1, 2, 3]), Seat(3), 0, &next).err().map(|refusal| refusal.code))
    };
    let refused = Some(RefusalCode::Concentrated);
    assert_eq!(judged(Spread::Refuse, ["a", "a", "b", "b", "c", "c"]), (0, None));
    assert_eq!(judged(Spread::Refuse, [""; 6]), (0, None));
    assert_eq!(judged(Spread::Warn, ["a", "a", "a", "b", "c", "c"]), (1, None));
    assert_eq!(judged(Spread::Refuse, ["a", "a", "a", "b", "c", "c"]), (1, refused));
    assert_eq!(judged(Spread::Refuse, ["a", "a", "b", "b", "c", "a"]), (1, refused), "the spare may replace seat 5");
    assert_eq!(judged(Spread::Refuse, ["a", "a", "b", "b", "c", ""]), (0, refused), "a missing label may hide one");
}

#[test]
fn a_directory_follows_signed_rosters_and_never_goes_back() {
    let (first, second) = (listing(0, &roster(&[1, 2, 4])), listing(1, &roster(&[4, 5, 6])));
    let allow = action(ActionKind::AllowNodeMeasurement, Object::Measurement(vec![2]), 0, vec![Platform::Tdx.byte()]);
    let newest = proof(&[handover([4, 5, 6], &[1, 2])], &[approved(second, 1, &[4, 6]), approved(allow, 0, &[1, 3])]);
    let mut directory = Directory::new(&genesis());
    assert_eq!([(); 2].map(|()| directory.extend(&newest)), [Ok(true), Ok(false)]);
    assert!(directory.extend(&proof(&[], &[approved(first, 0, &[1, 2])])).is_ok());
    assert_eq!((directory.roster(), directory.version(), directory.allowed_nodes().count()), (&roster(&[4, 5, 6]), 2, 2));
    assert_eq!(directory.grant_of(&[5]).map(|grant| grant.seat), Some(Seat(5)));

    let mut copy = Directory::new(&genesis());
    assert_eq!((copy.extend(&RosterProof::decode(&directory.proof().encode()).unwrap()), &copy), (Ok(true), &directory));
}

#[test]
fn a_directory_refuses_what_its_operators_did_not_sign_and_stays_as_it_was() {
    let action = listing(0, &roster(&[4, 5, 6]));
    let good = approved(action.clone(), 0, &[1, 2]);
    let next = listing(1, &roster(&[7, 8, 9]));
    for bad in [
        approved(next.clone(), 0, &[1]),
        approved(next.clone(), 0, &[1, 1]),
        approved(next.clone(), 0, &[1, 9]),
        approved(next.clone(), 1, &[1, 2]),
        approved(Action { cluster_id: ClusterId([9; 32]), ..next.clone() }, 0, &[1, 2]),
        approved(Action { kind: ActionKind::Revoke, object: Object::Seat(Seat(1)), body: vec![], ..action }, 0, &[1, 2]),
        ProofRow { action: next, ..good.clone() },
    ] {
        let mut directory = Directory::new(&genesis());
        assert!(directory.extend(&proof(&[], &[good.clone(), bad.clone()])).is_err(), "{bad:?}");
        assert_eq!(directory, Directory::new(&genesis()));
    }
    assert_eq!(Directory::new(&genesis()).extend(&proof(&[handover([4, 5, 6], &[4, 5])], &[])), Err(RefusalCode::NotEnoughApprovals));
}

#[test]
fn a_source_cannot_pad_the_records_that_a_directory_keeps() {
    let records = |seeds: &[u8], readings| {
        let rows = [handover([4, 5, 6], seeds), approved(listing(0, &roster(&[1, 2, 4])), 0, seeds)];
        let monos = vec![Mono { index: NodeIndex(1), elapsed_ms: 0, sig: [0; 64] }; readings];
        let [change, action] = rows.map(|row| ProofRow { monos: monos.clone(), ..row });
        proof(&[change], &[action])
    };
    let mut directory = Directory::new(&genesis());
    assert_eq!(directory.extend(&records(&[[1, 2]; 33].concat(), 0)), Err(RefusalCode::Malformed));
    assert_eq!(directory.extend(&records(&[1, 2, 1, 9], 100)), Ok(true));
    assert_eq!(directory.proof(), records(&[1, 2], 0));
}

#[test]
fn former_operators_cannot_outbid_a_roster_of_their_successors() {
    let mut directory = Directory::new(&genesis());
    let change = [handover([4, 5, 6], &[1, 2])];
    let ours = Roster { operators: 1, ..roster(&[1, 2, 4]) };
    assert_eq!(directory.extend(&proof(&change, &[approved(listing(0, &ours), 1, &[4, 5])])), Ok(true));
    let in_our_name = listing(99, &Roster { operators: 1, ..roster(&[7, 8, 9]) });
    assert_eq!(directory.extend(&proof(&change, &[approved(in_our_name, 0, &[1, 2])])), Err(RefusalCode::Malformed));
    let theirs = listing(99, &roster(&[7, 8, 9]));
    assert_eq!(directory.extend(&proof(&change, &[approved(theirs.clone(), 1, &[1, 2])])), Err(RefusalCode::NotEnoughApprovals));
    assert_eq!(directory.extend(&proof(&[handover([1, 2, 7], &[1, 2])], &[])), Err(RefusalCode::Fork));
    assert!(directory.extend(&proof(&[], &[approved(theirs, 0, &[1, 2])])).is_ok());
    assert_eq!(directory.roster(), &ours);
}

#[test]
fn a_recovery_voids_the_rosters_before_it() {
    let old = approved(listing(0, &roster(&[4, 5, 6])), 0, &[1, 2]);
    let mut recovered = Directory::of_lineage(&genesis(), 1, &grants(&[1, 2, 3]));
    assert_eq!(recovered.extend(&proof(&[], std::slice::from_ref(&old))), Ok(false));

    let new = approved(listing(1, &Roster::founding(1, &grants(&[1, 2, 7]))), 0, &[1, 2]);
    let mut client = Directory::new(&genesis());
    assert_eq!((client.extend(&proof(&[], &[old, new])), client.grants()), (Ok(true), grants(&[1, 2, 7]).as_slice()));
}
