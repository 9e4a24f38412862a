//! Tests of signature requests and stored signatures.

use dstack_protocol::governance::HostsBody;
use dstack_protocol::sign::{ServerForm, ServerRequest, Signed};
use dstack_protocol::state::AskRow;

use super::*;
use crate::commands::{env_key, signature};

/// A formed world whose roots `ca` and `id` are whole keys, unlike those of a real cluster.
pub(super) struct Roots {
    pub(super) w: World,
    beat: u64,
}

impl Roots {
    pub(super) fn new() -> Self {
        let mut w = World::formed(Rate { per_second: 100, burst: 1000 });
        signing_roots::insert(w.machine.state.as_mut().unwrap());
        Self { w, beat: T0 }
    }

    pub(super) fn state(&self) -> &State {
        self.w.state()
    }

    /// Moves log time by `ms`.
    pub(super) fn wait(&mut self, ms: u64) {
        self.beat += ms;
        assert_eq!(self.w.beacon(&[self.beat, self.beat]), None);
    }

    /// Requests a signature, and returns its position or the refusal code.
    fn ask(&mut self, node: usize, object: &SignObject, basis: Basis) -> Result<u64, RefusalCode> {
        let command = self.w.sign_ask(node, object, basis);
        let outcome = self.w.apply(&command).outcomes[0];
        RefusalCode::from_number(outcome.code).map_or(Ok(outcome.pos), Err)
    }

    /// Records a legacy-mode release of these classes by `node`, and returns a reference to its intent.
    fn release(&mut self, node: usize, nonce: u8, classes: &[KeyClass]) -> Basis {
        let mut intent = self.w.intent(nonce);
        intent.mode = Mode::Legacy;
        intent.coordinator = NodeIndex(node as u16 + 1);
        intent.key_requests = classes.iter().map(|class| (*class, [0; 32])).collect();
        let command = self.w.recorded(vec![intent.clone()]);
        assert_eq!(self.w.code(&command), None);
        Basis::Release { intent_id: intent.id() }
    }

    fn make(&self, asked: &AskRow) -> Vec<u8> {
        signing_roots::sign(self.state(), asked)
    }

    /// Stores the signature for the request at `pos`.
    fn bring(&mut self, object: &SignObject, pos: u64) -> Option<RefusalCode> {
        let asked = self.state().asked_at(&object.key(), pos).cloned();
        let bytes = asked.map_or_else(|| vec![0; 65], |asked| self.make(&asked));
        self.w.code(&Command::Signed(Signed { ask_pos: pos, key: object.key(), bytes }))
    }

    fn signed(&mut self, node: usize, object: &SignObject, basis: Basis) -> u64 {
        let pos = self.ask(node, object, basis).unwrap();
        assert_eq!(self.bring(object, pos), None);
        pos
    }
}

fn p256(byte: u8) -> [u8; 33] {
    let key = dstack_certificates::P256Key::from_scalar(&Secret::from_fn(|b| b.fill(byte))).unwrap();
    key.public().p256_compressed().unwrap()
}

fn k256(byte: u8) -> [u8; 33] {
    let key = k256::ecdsa::SigningKey::from_slice(&[byte; 32]).unwrap();
    key.verifying_key().to_sec1_point(true).as_bytes().try_into().unwrap()
}

fn app_key(byte: u8) -> SignObject {
    SignObject::AppKey { generation: GENERATION, app_id: APP, app_epoch: 0, app_pk: k256(byte) }
}

fn app_ca(byte: u8) -> SignObject {
    SignObject::AppCa { generation: GENERATION, app_id: APP, app_epoch: 0, public_key: p256(byte) }
}

pub(super) fn server(node: u16, byte: u8) -> SignObject {
    naming(node, byte, &["kms.example"])
}

fn claim(byte: u8) -> Basis {
    Basis::Claim { claim_hash: [byte; 32] }
}

#[test]
fn the_root_certifies_itself_once() {
    let mut r = Roots::new();
    let root = SignObject::RootCa { generation: GENERATION };
    let pos = r.ask(0, &root, Basis::State).unwrap();
    assert_eq!(pos, r.w.machine.size() - 1);
    // Each repeated request makes a leaf and counts an attempt, but gets the same position.
    assert_eq!(r.ask(1, &root, Basis::State), Ok(pos));
    assert_eq!(r.state().asked(&root).map(|asked| (asked.pos, asked.attempts, asked.author)), Some((pos, 2, NodeIndex(1))));
    assert_eq!(r.w.machine.size(), pos + 2);
    assert!(r.state().signed(&root).is_none());
    assert_eq!(r.bring(&root, pos), None);
    assert!(r.state().asked(&root).is_none());
    let row = r.state().signed(&root).unwrap();
    assert_eq!((row.ask.pos, row.pos), (pos, pos + 2));
    dstack_certificates::read::RootCa::read(&row.bytes.0).unwrap();
    assert_eq!(r.ask(2, &root, Basis::State), Ok(pos), "asked again: the first position");
    assert_eq!(r.bring(&root, pos), Some(RefusalCode::SignUnknown), "it has its signature");
}

#[test]
fn an_ask_is_its_authors_and_fresh() {
    let mut r = Roots::new();
    let root = SignObject::RootCa { generation: GENERATION };
    let Command::Sign(good) = r.w.sign_ask(0, &root, Basis::State) else { unreachable!() };
    let mut change = |change: &dyn Fn(&mut SignAsk)| {
        let mut ask = good.clone();
        change(&mut ask);
        r.w.code(&Command::Sign(ask))
    };
    assert_eq!(change(&|ask| ask.sig[5] ^= 1), Some(RefusalCode::BadMessageSignature));
    assert_eq!(change(&|ask| ask.author = NodeIndex(2)), Some(RefusalCode::BadMessageSignature));
    assert_eq!(change(&|ask| ask.author = NodeIndex(9)), Some(RefusalCode::SignAuthor));
    assert_eq!(change(&|ask| ask.beacon_pos += 1), Some(RefusalCode::BadMessageSignature));
    assert_eq!(change(&|ask| ask.object = server(1, 3)), Some(RefusalCode::BadMessageSignature));
    assert_eq!(change(&|ask| ask.basis = claim(1)), Some(RefusalCode::BadMessageSignature));
    r.wait(120_001);
    assert_eq!(r.w.code(&Command::Sign(good)), Some(RefusalCode::BeaconStale));
    assert_eq!(r.ask(0, &root, claim(1)), Err(RefusalCode::SignBasis));
    let statement = SignObject::Generation { generation: Generation(1), successor: [1; 32] };
    assert_eq!(r.ask(0, &statement, Basis::State), Err(RefusalCode::SignUnsupported));
    assert_eq!(r.ask(0, &SignObject::RootCa { generation: Generation(1) }, Basis::State), Err(RefusalCode::RootMissing));
    assert!(r.state().signatures.is_empty());
}

#[test]
fn an_apps_keys_rest_on_a_release_to_the_author() {
    let mut r = Roots::new();
    assert_eq!(r.ask(0, &app_key(1), Basis::State), Err(RefusalCode::SignBasis));
    assert_eq!(r.ask(0, &app_key(1), Basis::Release { intent_id: [1; 32] }), Err(RefusalCode::SignBasis));
    let k256_release = r.release(0, 1, &[KeyClass::K256]);
    assert_eq!(r.ask(1, &app_key(1), k256_release), Err(RefusalCode::SignBasis), "another node's release");
    assert_eq!(r.ask(0, &app_ca(1), k256_release), Err(RefusalCode::SignBasis), "another class");
    assert_eq!(r.ask(0, &app_ca(1), claim(1)), Err(RefusalCode::SignBasis));
    // A client-mode release names no node.
    let intent = r.w.intent(50);
    let command = r.w.recorded(vec![intent.clone()]);
    assert_eq!(r.w.code(&command), None);
    assert_eq!(r.ask(0, &app_key(1), Basis::Release { intent_id: intent.id() }), Err(RefusalCode::SignBasis));
    let stranger = SignObject::AppKey { generation: GENERATION, app_id: AppId([9; 20]), app_epoch: 0, app_pk: k256(1) };
    assert_eq!(r.ask(0, &stranger, k256_release), Err(RefusalCode::AppUnknown));
    let mut off_curve = [0xff; 33];
    off_curve[0] = 2;
    let no_point = SignObject::AppKey { generation: GENERATION, app_id: APP, app_epoch: 0, app_pk: off_curve };
    assert_eq!(r.ask(0, &no_point, k256_release), Err(RefusalCode::Malformed));
    let no_point = SignObject::AppCa { generation: GENERATION, app_id: APP, app_epoch: 0, public_key: off_curve };
    let both = r.release(0, 2, &[KeyClass::Disk, KeyClass::K256, KeyClass::P256]);
    assert_eq!(r.ask(0, &no_point, both), Err(RefusalCode::Malformed));

    r.signed(0, &app_key(1), both);
    r.signed(0, &app_ca(1), both);
    dstack_certificates::read::AppCa::read(&r.state().signed(&app_ca(1)).unwrap().bytes.0).unwrap();
    // The row of the release is gone after 240 s.
    let old = r.release(1, 3, &[KeyClass::P256]);
    r.wait(241_000);
    assert_eq!(r.ask(1, &app_ca(2), old), Err(RefusalCode::SignBasis));
    assert_eq!(r.ask(1, &app_ca(1), old).ok(), r.state().signed(&app_ca(1)).map(|row| row.ask.pos), "the same key needs no release");
}

#[test]
fn a_release_older_than_its_row_proves_nothing() {
    let mut r = Roots::new();
    let old = r.release(0, 1, &[KeyClass::K256]);
    r.wait(120_000);
    assert!(r.ask(0, &app_key(1), old).is_ok());
    let mut r = Roots::new();
    let old = r.release(0, 1, &[KeyClass::K256]);
    r.wait(120_001);
    assert_eq!(r.ask(0, &app_key(1), old), Err(RefusalCode::SignBasis));
}

fn replaced(r: &Roots) -> Option<signature::Replaced> {
    r.w.effects.iter().find_map(|effect| match effect {
        Effect::AppKeyReplaced(replaced) => Some(*replaced),
        _ => None,
    })
}

/// The signers' checks are out of scope here: every request that the log allows gets its signature.
#[test]
fn s4_a_key_is_pinned_by_two_seats_and_until_then_yields_to_another_nodes_release() {
    for key in [app_ca as fn(u8) -> SignObject, app_key] {
        let mut r = Roots::new();
        let classes = [KeyClass::K256, KeyClass::P256];
        let [first, second, liar] = [0, 1, 2].map(|node| r.release(node, node as u8 + 1, &classes));
        // An unsigned request blocks no other request.
        let lie = r.ask(2, &key(9), liar).unwrap();
        let honest = r.ask(0, &key(1), first).unwrap();
        assert_eq!(r.bring(&key(9), lie), None, "a guest called the liar, which then states a key of its own");
        assert_eq!(r.bring(&key(1), honest), None);
        let (from, to) = match (key(9), key(1)) {
            (SignObject::AppKey { app_pk: from, .. }, SignObject::AppKey { app_pk: to, .. })
            | (SignObject::AppCa { public_key: from, .. }, SignObject::AppCa { public_key: to, .. }) => (from, to),
            other => panic!("{other:?}"),
        };
        assert_eq!(replaced(&r), Some(signature::Replaced { generation: GENERATION, app_id: APP, author: NodeIndex(3), from, to }));
        // It may do so again, as long as only one node vouches for the other key; a node does not contradict itself.
        r.signed(2, &key(9), liar);
        r.signed(0, &key(1), first);
        assert_eq!(r.ask(0, &key(2), first), Err(RefusalCode::SignPinned));
        assert!(r.state().needs_confirmation(&key(1).key(), Seat(2)) && !r.state().needs_confirmation(&key(1).key(), Seat(1)));
        assert_eq!(r.ask(1, &key(1), second).ok(), r.state().signed(&key(1)).map(|row| row.ask.pos));
        assert_eq!(r.ask(2, &key(9), liar), Err(RefusalCode::SignPinned), "two seats stated the other one");
        assert!(!r.state().needs_confirmation(&key(1).key(), Seat(3)));
        assert_eq!(signature::check_snapshot(r.state(), &r.w.cluster_id), Ok(()));

        // A forged state opens the request for the pinned key again, and the leader replays its signature.
        let asked = r.state().signed(&key(1)).unwrap().ask.clone();
        r.w.machine.state.as_mut().unwrap().signatures.get_or_default(key(1).key()).open.insert(asked.author, asked.clone());
        assert_eq!(r.bring(&key(1), asked.pos), Some(RefusalCode::SignPinned));
        assert_eq!(r.ask(2, &key(9), liar), Err(RefusalCode::SignPinned));
    }
}

#[test]
fn s4_a_seat_is_one_witness_under_whatever_index_its_node_comes_back() {
    let mut r = Roots::new();
    let liar = r.release(2, 1, &[KeyClass::P256]);
    r.signed(2, &app_ca(9), liar);
    let state = r.w.machine.state.as_mut().unwrap();
    state.seats.get_mut(&Seat(3)).unwrap().index = NodeIndex(4);
    let signers = &mut state.members.get_mut(&state.members_version).unwrap().signers;
    let key = signers.remove(&NodeIndex(3)).unwrap();
    signers.insert(NodeIndex(4), key);
    let Command::Sign(ask) = r.w.sign_ask(2, &app_ca(9), liar) else { unreachable!() };
    let mut again = SignAsk { author: NodeIndex(4), ..ask };
    again.sig = r.w.nodes[2].sign(&again.signed_bytes(&r.w.cluster_id)).to_bytes();
    assert_eq!(r.w.code(&Command::Sign(again)), None);
    let honest = r.release(0, 2, &[KeyClass::P256]);
    r.signed(0, &app_ca(1), honest);
}

#[test]
fn s4_operators_have_a_wrongly_pinned_key_forgotten() {
    let mut r = Roots::new();
    let classes = [KeyClass::K256, KeyClass::P256];
    let [first, second, third] = [0, 1, 2].map(|node| r.release(node, node as u8 + 1, &classes));
    for object in [app_ca(9), app_key(9)] {
        r.signed(0, &object, first);
        r.ask(1, &object, second).unwrap();
        let right = if object == app_ca(9) { app_ca(1) } else { app_key(1) };
        assert_eq!(r.ask(2, &right, third), Err(RefusalCode::SignPinned));
    }
    r.signed(1, &server(2, 2), Basis::State);
    let policy = r.state().apps[&APP].policy_hash;
    assert_eq!(r.w.govern(ActionKind::ForgetAppKeys, Object::App(APP), 1, vec![], 9), None);
    assert_eq!(r.state().signatures.keys().copied().collect::<Vec<_>>(), [server(2, 2).key()], "of that app alone");
    assert_eq!(r.state().apps[&APP].policy_hash, policy);
    r.signed(2, &app_ca(1), third);
    r.signed(2, &app_key(1), third);
    // The resulting state still passes the snapshot checks.
    assert_eq!(r.w.govern(ActionKind::ForgetAppKeys, Object::App(APP), 1, vec![], 10), Some(RefusalCode::StaleVersion));
    assert_eq!(signature::check_snapshot(r.state(), &r.w.cluster_id), Ok(()));
}

#[test]
fn s4_a_wrong_env_key_is_forgotten_with_the_rest_and_another_node_computes_it() {
    let mut r = Roots::new();
    let attempt = |attempt| Command::Env(EnvAttempt { app_id: APP, generation: GENERATION, app_epoch: 0, attempt, operator: None });
    let publish = |r: &Roots, attempt: u8, envpub: [u8; 32]| {
        let named = r.state().env_keys[&(GENERATION, APP)].combiner.0;
        let body = EnvPubBody { app_id: APP, generation: GENERATION, app_epoch: 0, attempt, envpub, sealed_envpub: [10; 32] }.encode();
        r.w.message(named, MessageKind::EnvPub, [0; 32], body)
    };
    assert_eq!(r.w.code(&attempt(1)), None);
    assert_eq!(r.w.code(&publish(&r, 1, [9; 32])), None);
    r.signed(0, &SignObject::EnvKey { generation: GENERATION, app_id: APP, envpub: [9; 32] }, Basis::State);
    assert_eq!(r.w.code(&attempt(2)), Some(RefusalCode::EnvKeyPinned));
    assert_eq!(r.w.govern(ActionKind::ForgetAppKeys, Object::App(APP), 1, vec![], 9), None);
    assert!(r.state().signatures.is_empty(), "the identity says nothing of it any more");
    assert_eq!(r.state().env_key(GENERATION, &APP).unwrap_err().code, RefusalCode::EnvKeyMissing);
    assert_eq!(env_key::due(r.state()).first().map(|due| due.attempt), Some(2), "at once, and by another's turn");
    assert_eq!(r.w.code(&publish(&r, 1, [9; 32])), Some(RefusalCode::EnvNotNamed), "its attempt is over");
    assert_eq!(r.w.code(&attempt(2)), None);
    assert_eq!(r.w.code(&publish(&r, 2, [7; 32])), None);
    assert_eq!(r.state().env_key(GENERATION, &APP), Ok([7; 32]));
}

#[test]
fn a_claim_replaces_a_releases_key_once_and_nothing_replaces_a_claims() {
    let mut r = Roots::new();
    let by_first = r.release(0, 1, &[KeyClass::K256]);
    let first = r.signed(0, &app_key(1), by_first);
    // The app's claim to the same key changes nothing: its signature would be the same bytes, and prove nothing new.
    assert_eq!(r.ask(1, &app_key(1), claim(1)), Ok(first));
    // After a claim to another key, the old key serves until a signature shows that the signers verified the evidence.
    let claimed = r.ask(1, &app_key(3), claim(3)).unwrap();
    assert_eq!(r.state().latest_signed(&app_key(3).key()).unwrap().ask.object, app_key(1));
    assert_eq!(r.bring(&app_key(3), claimed), None);
    let expected = signature::Replaced { generation: GENERATION, app_id: APP, author: NodeIndex(1), from: k256(1), to: k256(3) };
    assert_eq!(replaced(&r), Some(expected));
    assert_eq!(r.state().signed(&app_key(3)).unwrap().ask.basis, claim(3));
    assert!(r.state().signed(&app_key(1)).is_none());
    // Any other change is refused.
    let by_second = r.release(1, 2, &[KeyClass::K256]);
    assert_eq!(r.ask(0, &app_key(1), by_first), Err(RefusalCode::SignPinned));
    assert_eq!(r.ask(1, &app_key(1), by_second), Err(RefusalCode::SignPinned));
    assert_eq!(r.ask(2, &app_key(4), claim(4)), Err(RefusalCode::SignPinned));
    assert_eq!(r.ask(2, &app_key(3), claim(5)), Ok(claimed));
}

#[test]
fn a_claim_that_nobody_signs_stands_in_nobodys_way() {
    let mut r = Roots::new();
    // A malicious node claims a key for an app, and no signer signs it.
    let lie = r.ask(2, &app_key(9), claim(9)).unwrap();
    let honest = r.ask(1, &app_key(1), claim(1)).unwrap();
    assert_ne!(lie, honest);
    // Another claim to the same key is a separate request, because signers verify its evidence.
    let other_guest = r.ask(0, &app_key(1), claim(2)).unwrap();
    assert_ne!(other_guest, honest);
    assert_eq!(r.state().signatures[&app_key(1).key()].open.len(), 3);
    let release = r.release(0, 1, &[KeyClass::K256]);
    let released = r.ask(0, &app_key(5), release).unwrap();
    assert_eq!(r.bring(&app_key(5), released), None, "claims pin when they are signed");
    assert_eq!(r.bring(&app_key(1), honest), None);
    assert!(r.w.effects.iter().any(|effect| matches!(effect, Effect::AppKeyReplaced(_))));
    assert!(r.state().signatures[&app_key(1).key()].open.is_empty());
    assert_eq!(r.bring(&app_key(9), lie), Some(RefusalCode::SignUnknown));
}

#[test]
fn revoked_apps_and_generations_get_no_signature() {
    let mut r = Roots::new();
    let release = r.release(0, 1, &[KeyClass::K256]);
    assert_eq!(r.w.govern(ActionKind::Revoke, Object::App(APP), 1, vec![], 9), None);
    assert_eq!(r.ask(0, &app_key(1), release), Err(RefusalCode::AppRevoked));
    assert_eq!(r.w.govern(ActionKind::Revoke, Object::Generation(GENERATION), 0, vec![], 10), None);
    assert_eq!(r.ask(0, &SignObject::RootCa { generation: GENERATION }, Basis::State), Err(RefusalCode::GenerationRevoked));
}

#[test]
fn a_node_can_neither_choose_nor_withhold_what_is_signed_of_a_published_sealed_env_key() {
    let mut r = Roots::new();
    let envpub = r.w.publish_env(APP);
    let now_s = r.state().log_time.0 / 1000;
    let sealed =
        |envpub, timestamp_s| SignObject::SealedEnvKeyAt { generation: GENERATION, app_id: APP, app_epoch: 0, envpub, timestamp_s };
    for other in [[8; 32], envpub] {
        assert_eq!(r.ask(0, &sealed(other, now_s), Basis::State), Err(RefusalCode::SignPinned));
    }
    assert_eq!(r.ask(0, &sealed([10; 32], now_s + 1), Basis::State), Err(RefusalCode::SignTimestamp));
    // The first node takes this minute's request and never completes it.
    let pos = r.ask(0, &sealed([10; 32], now_s), Basis::State).unwrap();
    r.wait(30_000);
    assert_eq!(r.ask(1, &sealed([10; 32], now_s + 30), Basis::State), Err(RefusalCode::SignTooSoon));
    let due = |r: &Roots| {
        r.state()
            .dated_env_key(
                dstack_protocol::env::EnvFormat::Sealed,
                dstack_protocol::env::EnvKeyId { generation: GENERATION, app_id: APP, app_epoch: 0 },
            )
            .unwrap()
    };
    let object = due(&r);
    assert_eq!(r.signed(1, &object, Basis::State), pos);
    r.wait(30_000);
    assert_eq!(due(&r), sealed([10; 32], now_s + 60));
}

#[test]
fn env_keys_are_signed_as_published_and_dated_by_the_log() {
    let mut r = Roots::new();
    let undated = |envpub| SignObject::EnvKey { generation: GENERATION, app_id: APP, envpub };
    assert_eq!(r.ask(0, &undated([9; 32]), Basis::State), Err(RefusalCode::EnvKeyMissing));
    let envpub = r.w.publish_env(APP);
    assert_eq!(r.ask(0, &undated([8; 32]), Basis::State), Err(RefusalCode::SignPinned));
    r.signed(0, &undated(envpub), Basis::State);

    let dated = |r: &Roots, plus: u64| SignObject::EnvKeyAt {
        generation: GENERATION,
        app_id: APP,
        envpub,
        timestamp_s: r.state().log_time.0 / 1000 + plus,
    };
    let early = dated(&r, 1);
    assert_eq!(r.ask(0, &early, Basis::State), Err(RefusalCode::SignTimestamp));
    let now = dated(&r, 0);
    let pos = r.signed(0, &now, Basis::State);
    assert_eq!(r.ask(1, &now, Basis::State), Ok(pos));
    r.wait(59_000);
    let soon = dated(&r, 0);
    assert_eq!(r.ask(1, &soon, Basis::State), Err(RefusalCode::SignTooSoon));
    r.wait(1_000);
    let later = dated(&r, 0);
    let open = r.ask(1, &later, Basis::State).unwrap();
    // The old one serves while the new one is made; whoever missed its run tries the next.
    assert_eq!(r.state().latest_signed(&later.key()).unwrap().ask.object, now);
    r.wait(61_000);
    let last = dated(&r, 0);
    let newest = r.ask(2, &last, Basis::State).unwrap();
    assert_eq!(r.bring(&later, open), Some(RefusalCode::SignUnknown));
    assert_eq!(r.bring(&last, newest), None);
    assert_eq!(r.state().latest_signed(&last.key()).unwrap().ask.object, last);
    assert_eq!(r.state().signatures.len(), 2, "one row for each kind, however often it is asked for");
}

#[test]
fn a_node_gets_server_certificates_for_itself_and_few() {
    let mut r = Roots::new();
    assert_eq!(r.ask(0, &server(2, 1), Basis::State), Err(RefusalCode::SignAuthor));
    for byte in 1..=6 {
        r.signed(0, &server(1, byte), Basis::State);
        r.wait(1000);
    }
    let row = r.state().signed(&server(1, 6)).unwrap();
    assert_eq!(dstack_certificates::read::Certificate::read(&row.bytes.0).unwrap().extension(8), Some(&[6][..]));
    assert_eq!(r.ask(0, &server(1, 7), Basis::State), Err(RefusalCode::SignTooSoon));
    r.signed(1, &server(2, 7), Basis::State);
    r.wait(3_600_000);
    r.signed(0, &server(1, 7), Basis::State);
    let old = r.ask(0, &server(1, 8), Basis::State).unwrap();
    // A new request replaces a pending one; the certificate in force stays.
    r.signed(0, &server(1, 9), Basis::State);
    assert_eq!(r.bring(&server(1, 8), old), Some(RefusalCode::SignUnknown));
    // The other form has a row of its own, and renewals leave nothing behind in the state.
    let SignObject::Server { generation, request } = server(1, 9) else { unreachable!() };
    r.signed(0, &SignObject::Server { generation, request: ServerRequest { form: ServerForm::Plain, ..request } }, Basis::State);
    assert!(r.state().signed(&server(1, 9)).is_some());
    assert_eq!(r.state().signatures.values().map(|row| row.open.len()).collect::<Vec<_>>(), [0; 3]);
}

pub(super) fn naming(node: u16, byte: u8, hosts: &[&str]) -> SignObject {
    let hosts = hosts.iter().map(|host| (*host).to_owned()).collect();
    let request = ServerRequest { index: NodeIndex(node), form: ServerForm::Attested, public_key: p256(byte), hosts, evidence: vec![byte] };
    SignObject::Server { generation: GENERATION, request }
}

#[test]
fn s8_operators_set_the_hosts_of_a_seat_and_of_no_other() {
    let mut r = Roots::new();
    // A node may name the host of its address and the hosts of the plan, but no other.
    r.signed(2, &naming(3, 1, &["127.0.0.1"]), Basis::State);
    r.signed(2, &naming(3, 2, &["127.0.0.1", "kms.example"]), Basis::State);
    for more in [&["127.0.0.1", "127.0.0.2"][..], &["127.0.0.1", "::1"], &["a.kms.example"], &["example"]] {
        assert_eq!(r.ask(2, &naming(3, 3, more), Basis::State), Err(RefusalCode::HostNotGranted), "{more:?}");
    }
    let set = |seat, hosts: &[&str]| (Object::Seat(Seat(seat)), HostsBody(hosts.iter().map(|host| (*host).to_owned()).collect()).encode());
    let (seat, body) = set(3, &["kms-3.example"]);
    assert_eq!(r.w.govern(ActionKind::SetSeatHosts, seat, 0, body, 9), None);
    r.signed(2, &naming(3, 4, &["kms-3.example"]), Basis::State);
    assert_eq!(r.ask(2, &naming(3, 5, &["127.0.0.1"]), Basis::State), Err(RefusalCode::HostNotGranted), "in place of the plan's");
    assert_eq!(r.ask(0, &naming(1, 5, &["kms-3.example"]), Basis::State), Err(RefusalCode::HostNotGranted), "another seat's");
    r.signed(0, &naming(1, 6, &["kms.example"]), Basis::State);
    for body in [vec![], vec![0], HostsBody(vec!["Kms".into()]).encode(), HostsBody(vec!["b".into(), "a".into()]).encode()] {
        assert_eq!(r.w.govern(ActionKind::SetSeatHosts, Object::Seat(Seat(2)), 0, body, 10), Some(RefusalCode::BadActionBody));
    }
}

#[test]
fn a_signature_is_of_the_root_and_of_what_was_asked() {
    let mut r = Roots::new();
    let (first, second) = (server(1, 1), server(2, 2));
    let (one, two) = (r.ask(0, &first, Basis::State).unwrap(), r.ask(1, &second, Basis::State).unwrap());
    let of_first = r.make(r.state().asked(&first).unwrap());
    let of_second = r.make(r.state().asked(&second).unwrap());
    let refused = Some(RefusalCode::SignatureInvalid);
    let mut bring = |ask_pos, object: &SignObject, bytes: Vec<u8>| r.w.code(&Command::Signed(Signed { ask_pos, key: object.key(), bytes }));
    assert_eq!(bring(one, &first, of_second.clone()), refused, "another ask's");
    assert_eq!(bring(two, &first, of_second.clone()), Some(RefusalCode::SignUnknown));
    for at in [0, 10, 40, of_first.len() / 2, of_first.len() - 1] {
        let mut changed = of_first.clone();
        changed[at] ^= 1;
        assert_eq!(bring(one, &first, changed), refused, "byte {at}");
    }
    assert_eq!(bring(one, &first, [of_first.as_slice(), &[0]].concat()), refused);
    assert_eq!(bring(one, &first, Vec::new()), refused);
    assert_eq!(bring(one, &first, of_first), None);
    assert_eq!(bring(two, &second, of_second), None);

    let release = r.release(0, 1, &[KeyClass::K256]);
    let pos = r.ask(0, &app_key(1), release).unwrap();
    let good = r.make(r.state().asked(&app_key(1)).unwrap());
    let mut bring = |bytes: Vec<u8>| r.w.code(&Command::Signed(Signed { ask_pos: pos, key: app_key(1).key(), bytes }));
    for at in 0..65 {
        let mut changed = good.clone();
        changed[at] ^= 1;
        assert_eq!(bring(changed), refused, "byte {at}");
    }
    assert_eq!(bring(good[..64].to_vec()), refused);
    let mut high = good.clone();
    let signature = k256::ecdsa::Signature::from_slice(&good[..64]).unwrap();
    let negated = k256::ecdsa::Signature::from_scalars(signature.r().to_bytes(), (-*signature.s()).to_bytes()).unwrap();
    high[..64].copy_from_slice(&negated.to_bytes());
    high[64] ^= 1;
    assert_eq!(bring(high), refused, "the other s of the same signature");
    assert_eq!(bring(good), None);
}

/// The snapshot checks accept the operators' changes to an app's keys and a seat's hosts.
#[test]
fn a_state_after_these_actions_is_taken_from_a_snapshot() {
    let mut w = World::formed(Rate::DEFAULT);
    assert_eq!(w.govern(ActionKind::ForgetAppKeys, Object::App(APP), 1, vec![], 7), None);
    let hosts = HostsBody(vec!["kms-2.example".to_owned()]).encode();
    assert_eq!(w.govern(ActionKind::SetSeatHosts, Object::Seat(Seat(2)), 0, hosts, 8), None);
    let state = w.state();
    assert_eq!(state.hosts_of(Seat(2)).into_iter().collect::<Vec<_>>(), ["kms-2.example"]);
    assert_eq!(w.machine.restored(&state.to_bytes()).map(drop), Ok(()));
}

#[test]
fn a_snapshot_is_checked_signature_by_signature() {
    let mut r = Roots::new();
    let release = r.release(0, 1, &[KeyClass::K256]);
    r.signed(0, &app_key(1), release);
    r.signed(1, &server(2, 2), Basis::State);
    r.ask(0, &server(1, 1), Basis::State).unwrap();
    let cluster_id = r.w.cluster_id;
    let good = r.state().clone();
    assert_eq!(signature::check_snapshot(&good, &cluster_id), Ok(()));
    let key = app_key(1).key();
    let changed = |change: &dyn Fn(&mut dstack_protocol::state::SignRow)| {
        let mut state = good.clone();
        change(state.signatures.get_mut(&key).unwrap());
        signature::check_snapshot(&state, &cluster_id)
    };
    assert!(changed(&|row| row.signed.as_mut().unwrap().bytes.0[3] ^= 1).is_err());
    assert!(changed(&|row| row.signed.as_mut().unwrap().ask.object = app_key(2)).is_err());
    assert!(changed(&|row| row.signed.as_mut().unwrap().ask.object = app_ca(1)).is_err());
    assert!(changed(&|row| row.signed.as_mut().unwrap().ask.pos = u64::MAX).is_err());
    let asked = good.signatures[&server(1, 1).key()].open[&NodeIndex(1)].clone();
    assert!(changed(&|row| drop(row.open.insert(NodeIndex(1), asked.clone()))).is_err(), "filed under another key");
    let mut state = good.clone();
    let row = state.signatures.get_mut(&server(1, 1).key()).unwrap();
    let asked = row.open.remove(&NodeIndex(1)).unwrap();
    row.open.insert(NodeIndex(2), asked);
    assert!(signature::check_snapshot(&state, &cluster_id).is_err(), "filed under another author");
    // The state survives encoding and decoding.
    assert_eq!(State::from_bytes(&good.to_bytes()), Ok(good));
}

#[test]
fn a_full_state_renews_a_dated_env_key_and_stores_no_first_signature() {
    let mut r = Roots::new();
    let first = SignObject::EnvKey { generation: GENERATION, app_id: APP, envpub: r.w.publish_env(APP) };
    let id = dstack_protocol::env::EnvKeyId { generation: GENERATION, app_id: APP, app_epoch: 0 };
    let dated = |r: &Roots| r.state().dated_env_key(dstack_protocol::env::EnvFormat::Encrypted, id).unwrap();
    r.signed(0, &dated(&r), Basis::State);
    r.wait(61_000);
    let asked = r.ask(0, &first, Basis::State).unwrap();
    r.w.machine.state.as_mut().unwrap().app_bytes = dstack_protocol::state::APP_BYTES_MAX;
    assert_eq!(r.bring(&first, asked), Some(RefusalCode::StateFull));
    let renewed = dated(&r);
    assert!(r.state().signed(&renewed).is_none());
    r.signed(0, &renewed, Basis::State);
}
