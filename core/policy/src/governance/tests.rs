//! Tests of the operator quorum: approvals, timelock, revocations, limits per operator.

use dstack_protocol::policy::Rate;
use dstack_protocol::release::KeyClass;
use dstack_protocol::{AppId, Seat};
use dstack_protocol::{Generation, TcbStatus};
use ed25519_dalek::{Signer as _, SigningKey};

use super::*;

const CLUSTER: ClusterId = ClusterId([8; 32]);
const NOW: UnixMillis = UnixMillis(1_000_000);

struct World {
    state: Governance,
    operators: Vec<SigningKey>,
    nodes: Vec<SigningKey>,
    clocks: BTreeMap<NodeIndex, [u8; 32]>,
}

impl World {
    /// Three operators with `k` = 2 and `r` = 1, and three node clocks of which two end a timelock.
    fn new(timelock_s: u64) -> Self {
        let operators: Vec<SigningKey> = (1..=3).map(|i| SigningKey::from_bytes(&[i; 32])).collect();
        let nodes: Vec<SigningKey> = (11..=13).map(|i| SigningKey::from_bytes(&[i; 32])).collect();
        let clocks = (1..).map(NodeIndex).zip(nodes.iter().map(|k| k.verifying_key().to_bytes())).collect();
        let state = Governance {
            operators: Operators { k: 2, r: 1, keys: operators.iter().map(|k| k.verifying_key().to_bytes()).collect() },
            timelock_s,
            versions: Table::default(),
            revoked: BTreeSet::new(),
            pending: BTreeMap::new(),
            operator_changes: Vec::new(),
            rosters: Vec::new(),
            proofs: Table::default(),
            revocations: BTreeMap::new(),
            allowed_nodes: BTreeSet::new(),
        };
        Self { state, operators, nodes, clocks }
    }

    fn approvals(&self, action: &Action, who: &[usize]) -> Vec<Approval> {
        who.iter()
            .map(|i| Approval {
                operator: self.operators[*i].verifying_key().to_bytes(),
                sig: self.operators[*i].sign(&action.encode()).to_bytes(),
            })
            .collect()
    }

    fn at(&mut self, log_time: UnixMillis, entry: &Entry) -> Result<Effect, RefusalCode> {
        let clocks = self.clocks.clone();
        apply(
            &mut self.state,
            entry,
            Context { cluster_id: &CLUSTER, log_time, epoch: Epoch(7), clocks: &clocks, threshold: 2, stops: false, format: Format::FIRST },
        )
    }

    fn propose(&mut self, action: &Action, who: &[usize]) -> Result<Effect, RefusalCode> {
        let approvals = self.approvals(action, who);
        self.at(NOW, &Entry::Propose { action: action.clone(), approvals })
    }

    fn mono(&self, node: usize, action: &Action, elapsed_ms: u64) -> Mono {
        let mut mono = Mono { index: NodeIndex(node as u16 + 1), elapsed_ms, sig: [0; 64] };
        mono.sig = self.nodes[node].sign(&mono.signed_bytes(&CLUSTER, &action.id())).to_bytes();
        mono
    }
}

fn policy_action(app: u8, base_version: u64) -> Action {
    let policy = AppPolicy {
        name: "web".into(),
        platforms: vec![Platform::Tdx],
        compose_hashes: vec![[4; 32]],
        any_os_image: false,
        os_images: vec![[5; 32]],
        tcb_allowed: vec![TcbStatus::UpToDate],
        classes: vec![KeyClass::Disk],
        paths: vec![],
        rate: Rate::DEFAULT,
        session_ms: 3_600_000,
        allow_legacy: false,
        tcb: dstack_protocol::policy::TcbRules::default(),
        ask_authority: false,
        boot_only: vec![],
        gpu: dstack_protocol::policy::GpuRules::default(),
        min_file_versions: Default::default(),
    };
    action(ActionKind::SetAppPolicy, Object::App(AppId([app; 20])), base_version, policy.encode())
}

fn action(kind: ActionKind, object: Object, base_version: u64, body: Vec<u8>) -> Action {
    Action { cluster_id: CLUSTER, kind, object, base_version, body, not_after: NOW.plus_ms(3_600_000) }
}

#[test]
fn an_approval_that_a_forged_state_repeats_counts_once() {
    let (mut w, action) = (World::new(60), policy_action(1, 0));
    let activate = Entry::Activate { action_id: action.id(), monos: vec![w.mono(0, &action, 60_000), w.mono(1, &action, 60_000)] };
    for (who, outcome) in [([0, 0], Err(RefusalCode::NotEnoughApprovals)), ([0, 1], Ok(Effect::Applied(action.clone())))] {
        let row = PendingRow { action: action.clone(), approvals: w.approvals(&action, &who), ready_since: Some(UnixMillis(0)) };
        w.state.pending.insert(action.id(), row);
        assert_eq!(w.at(NOW, &activate), outcome);
    }
}

#[test]
fn without_timelock_the_last_needed_approval_applies() {
    let mut w = World::new(0);
    let a = policy_action(1, 0);
    let action_id = a.id();
    assert_eq!(w.propose(&a, &[0]), Ok(Effect::Pending { action_id, ready: false }));
    let again = w.approvals(&a, &[0]);
    let approve = |approvals| Entry::Approve { action_id, approvals };
    assert_eq!(w.at(NOW, &approve(again)), Err(RefusalCode::ActionRepeated), "approvals by one key count once");
    let second = w.approvals(&a, &[2]);
    assert_eq!(w.at(NOW, &approve(second)), Ok(Effect::Applied(a.clone())));
    assert_eq!(version(&w.state, &a.object), 1);
    assert!(w.state.pending.is_empty());
    assert_eq!(w.propose(&a, &[0, 1]), Err(RefusalCode::ActionRepeated));
    // The same content based on the new version is another action with another id.
    let back = policy_action(1, 1);
    assert_ne!(back.id(), a.id());
    assert_eq!(w.propose(&back, &[0, 1]), Ok(Effect::Applied(back)));
    assert_eq!(w.propose(&a, &[0, 1]), Err(RefusalCode::StaleVersion));
}

#[test]
fn g4_every_field_of_an_action_changes_its_id() {
    let meant = action(ActionKind::Revoke, Object::Seat(Seat(3)), 0, vec![]);
    for other in [
        Action { cluster_id: ClusterId([9; 32]), ..meant.clone() },
        Action { kind: ActionKind::Unrevoke, ..meant.clone() },
        Action { object: Object::Seat(Seat(1)), ..meant.clone() },
        Action { base_version: 1, ..meant.clone() },
        Action { body: vec![0], ..meant.clone() },
        Action { not_after: meant.not_after.plus_ms(1), ..meant.clone() },
    ] {
        assert_ne!(other.id(), meant.id(), "{other:?}");
    }
}

#[test]
fn g4_a_node_cannot_move_an_approval_to_another_action() {
    let mut w = World::new(0);
    let (meant, other) = (policy_action(1, 0), policy_action(2, 0));
    w.propose(&meant, &[0]).unwrap();
    w.propose(&other, &[0]).unwrap();
    let (approvals, before) = (w.approvals(&meant, &[1]), w.state.clone());
    let revocation = action(ActionKind::Revoke, Object::Seat(Seat(1)), 0, vec![]);
    for entry in [
        Entry::Approve { action_id: other.id(), approvals: approvals.clone() },
        Entry::Propose { action: other, approvals: approvals.clone() },
        Entry::Propose { action: revocation, approvals: approvals.clone() },
    ] {
        assert_eq!(w.at(NOW, &entry), Err(RefusalCode::BadApproval));
    }
    assert_eq!(w.state, before);
    assert_eq!(w.at(NOW, &Entry::Approve { action_id: meant.id(), approvals }), Ok(Effect::Applied(meant)));
}

#[test]
fn approvals_that_the_first_sender_of_a_proposal_left_out_still_count() {
    let mut w = World::new(0);
    w.state.operators.r = 2;
    let revoke = action(ActionKind::Revoke, Object::App(AppId([1; 20])), 0, vec![]);
    assert_eq!(w.propose(&revoke, &[0]), Ok(Effect::Pending { action_id: revoke.id(), ready: false }));
    assert_eq!(w.propose(&revoke, &[0, 1]), Ok(Effect::Applied(revoke)));
}

#[test]
fn existing_approvals_suffice_after_k_was_lowered() {
    let mut w = World::new(0);
    let a = policy_action(1, 0);
    w.propose(&a, &[0]).unwrap();
    w.state.operators.k = 1;
    assert_eq!(w.propose(&a, &[0]), Ok(Effect::Applied(a)));
}

#[test]
fn timelock_needs_log_time_and_t_monotonic_clocks() {
    let mut w = World::new(10);
    let a = policy_action(1, 0);
    assert_eq!(w.propose(&a, &[0, 1]), Ok(Effect::Pending { action_id: a.id(), ready: true }));
    let later = NOW.plus_ms(10_000);
    let action_id = a.id();
    let activate = |monos: Vec<Mono>| Entry::Activate { action_id, monos };
    let both = vec![w.mono(0, &a, 10_000), w.mono(1, &a, 12_000)];
    assert_eq!(w.at(NOW.plus_ms(9_999), &activate(both.clone())), Err(RefusalCode::TimelockRunning));
    let one = vec![w.mono(0, &a, 10_000), w.mono(0, &a, 11_000)];
    assert_eq!(w.at(later, &activate(one)), Err(RefusalCode::TimelockRunning), "one clock twice is one clock");
    let short = vec![w.mono(0, &a, 10_000), w.mono(1, &a, 9_999)];
    assert_eq!(w.at(later, &activate(short)), Err(RefusalCode::TimelockRunning));
    let mut forged = both.clone();
    forged[1].elapsed_ms += 1;
    assert_eq!(w.at(later, &activate(forged)), Err(RefusalCode::BadReading));
    assert_eq!(w.at(later, &activate(both)), Ok(Effect::Applied(a)));
}

#[test]
fn a_revocation_is_immediate_and_voids_what_is_pending() {
    let mut w = World::new(3600);
    let pending = policy_action(1, 0);
    w.propose(&pending, &[0, 1]).unwrap();
    let revoke = action(ActionKind::Revoke, pending.object.clone(), 0, vec![]);
    assert_eq!(w.propose(&revoke, &[2]), Ok(Effect::Applied(revoke.clone())));
    assert!(w.state.revoked.contains(&pending.object));
    assert!(w.state.pending.is_empty());
    let undo = action(ActionKind::Unrevoke, pending.object.clone(), 1, vec![]);
    assert_eq!(w.propose(&undo, &[0, 1]), Ok(Effect::Pending { action_id: undo.id(), ready: true }), "undoing waits");
    assert!(w.state.revoked.contains(&pending.object));
}

#[test]
fn bad_actions_change_nothing() {
    let mut w = World::new(0);
    let before = w.state.clone();
    let good = policy_action(1, 0);
    let mut wrong_cluster = good.clone();
    wrong_cluster.cluster_id = ClusterId([9; 32]);
    let mut stale = good.clone();
    stale.base_version = 1;
    let mut expired = good.clone();
    expired.not_after = UnixMillis(1);
    let mut far = good.clone();
    far.not_after = NOW.plus_ms(ACTION_AHEAD_MS_MAX + 1);
    let mut body = good.clone();
    body.body = vec![1, 2, 3];
    let unsupported = action(ActionKind::NewGeneration, Object::Generation(Generation(1)), 0, vec![]);
    for (a, code) in [
        (wrong_cluster, RefusalCode::WrongCluster),
        (stale, RefusalCode::StaleVersion),
        (expired, RefusalCode::ActionExpired),
        (far, RefusalCode::ActionExpired),
        (body, RefusalCode::BadActionBody),
        (unsupported, RefusalCode::ActionUnsupported),
    ] {
        assert_eq!(w.propose(&a, &[0, 1]), Err(code));
    }
    assert_eq!(w.propose(&good, &[]), Err(RefusalCode::NotEnoughApprovals));
    let mut forged = w.approvals(&good, &[0]);
    forged[0].sig[3] ^= 1;
    assert_eq!(w.at(NOW, &Entry::Propose { action: good.clone(), approvals: forged }), Err(RefusalCode::BadApproval));
    let stranger = SigningKey::from_bytes(&[77; 32]);
    let foreign = Approval { operator: stranger.verifying_key().to_bytes(), sig: stranger.sign(&good.encode()).to_bytes() };
    assert_eq!(w.at(NOW, &Entry::Propose { action: good, approvals: vec![foreign] }), Err(RefusalCode::BadApproval));
    assert_eq!(w.at(NOW, &Entry::Approve { action_id: [5; 16], approvals: vec![] }), Err(RefusalCode::UnknownAction));
    assert_eq!(w.state, before);
}

#[test]
fn k2_no_policy_is_made_under_which_any_os_names_the_app() {
    let mut w = World::new(0);
    let of = |platforms: &[Platform], ask_authority| {
        let listed = AppPolicy::decode(&policy_action(1, 0).body).unwrap();
        AppPolicy { platforms: platforms.to_vec(), any_os_image: true, os_images: vec![], ask_authority, ..listed }.encode()
    };
    let app = Object::App(AppId([1; 20]));
    for platforms in [&[Platform::Tdx][..], &[Platform::GcpTdx], &[Platform::Tdx, Platform::Nitro], &[Platform::NitroTpm, Platform::SevSnp]]
    {
        let stored = of(platforms, false);
        assert!(AppPolicy::decode(&stored).is_ok(), "what earlier builds stored is read");
        let proposed = action(ActionKind::SetAppPolicy, app.clone(), 0, stored);
        assert_eq!(w.propose(&proposed, &[0, 1]), Err(RefusalCode::OsImageUnlisted), "{platforms:?}");
    }
    let enclaves = action(ActionKind::SetAppPolicy, app.clone(), 0, of(&[Platform::Nitro], false));
    assert_eq!(w.propose(&enclaves, &[0, 1]), Ok(Effect::Applied(enclaves.clone())));
    let asking = action(ActionKind::SetAppPolicy, app, 1, of(&[Platform::Tdx], true));
    assert_eq!(w.propose(&asking, &[0, 1]), Ok(Effect::Applied(asking.clone())));
}

#[test]
fn replaced_operators_no_longer_count_at_activation() {
    let mut w = World::new(10);
    let a = policy_action(1, 0);
    w.propose(&a, &[0, 1]).unwrap();
    w.state.operators.keys.remove(&w.operators[1].verifying_key().to_bytes());
    let monos = vec![w.mono(0, &a, 10_000), w.mono(1, &a, 10_000)];
    assert_eq!(w.at(NOW.plus_ms(10_000), &Entry::Activate { action_id: a.id(), monos }), Err(RefusalCode::NotEnoughApprovals));
}

#[test]
fn expired_rows_are_forgotten() {
    let mut w = World::new(10);
    w.propose(&policy_action(1, 0), &[0]).unwrap();
    prune(&mut w.state, NOW.plus_ms(3_600_001));
    assert!(w.state.pending.is_empty());
}

/// Operator 0 proposes for invented apps as much as it can, as far ahead as it can.
fn flooded(w: &mut World) -> usize {
    let accepted = (0..256_u16).filter(|number| {
        let mut filler = policy_action(7, 0);
        let mut app = [7; 20];
        app[..2].copy_from_slice(&number.to_be_bytes());
        filler.object = Object::App(AppId(app));
        filler.not_after = NOW.plus_ms(ACTION_AHEAD_MS_MAX);
        // Its limit refuses some of them.
        w.propose(&filler, &[0]).is_ok()
    });
    accepted.count()
}

#[test]
fn s9_one_operator_cannot_stand_in_the_way_of_a_revocation() {
    let mut w = World::new(3600);
    flooded(&mut w);
    let revoke = action(ActionKind::Revoke, Object::App(AppId([1; 20])), 0, vec![]);
    assert_eq!(w.propose(&revoke, &[2]), Ok(Effect::Applied(revoke.clone())), "{} actions wait", w.state.pending.len());
}

#[test]
fn s9_one_operator_cannot_block_actions_that_need_several_approvals() {
    let mut w = World::new(3600);
    w.state.operators.r = 2;
    assert_eq!(flooded(&mut w), WAITING_OF_ONE_MAX);
    let revoke = action(ActionKind::Revoke, Object::Seat(Seat(3)), 0, vec![]);
    assert_eq!(w.propose(&revoke, &[1]), Ok(Effect::Pending { action_id: revoke.id(), ready: false }));
    let second = w.approvals(&revoke, &[2]);
    assert_eq!(w.at(NOW, &Entry::Approve { action_id: revoke.id(), approvals: second }), Ok(Effect::Applied(revoke)));
    // The other operators replace the stolen key.
    let keys = BTreeSet::from([1, 2].map(|i: usize| w.operators[i].verifying_key().to_bytes()));
    let body = OperatorsBody { k: 2, r: 1, operators: keys.into_iter().collect() };
    let replace = action(ActionKind::SetOperators, Object::Operators, 0, body.encode());
    assert_eq!(w.propose(&replace, &[1]), Ok(Effect::Pending { action_id: replace.id(), ready: false }));
    assert_eq!(w.propose(&replace, &[1, 2]), Ok(Effect::Pending { action_id: replace.id(), ready: true }));
    // An operator that reached its limit can still take part in actions that have enough approvals at once.
    let shared = policy_action(9, 0);
    assert_eq!(w.propose(&shared, &[0]), Err(RefusalCode::ActionsWaiting));
    assert_eq!(w.propose(&shared, &[0, 2]), Ok(Effect::Pending { action_id: shared.id(), ready: true }));
}

#[test]
fn s9_the_limit_on_revocations_is_per_operator() {
    let mut w = World::new(0);
    let of = |number: u32, version: u64| {
        let mut app = [7; 20];
        app[..4].copy_from_slice(&number.to_be_bytes());
        action(ActionKind::Revoke, Object::App(AppId(app)), version, vec![])
    };
    let max = REVOCATIONS_OF_ONE_MAX as u32;
    for number in 0..max {
        assert_eq!(w.propose(&of(number, 0), &[0]), Ok(Effect::Applied(of(number, 0))));
    }
    // The next one needs another approval; revocations by other operators do not.
    let next = of(max, 0);
    assert_eq!(w.propose(&next, &[0]), Ok(Effect::Pending { action_id: next.id(), ready: false }));
    assert_eq!(w.propose(&of(max + 1, 0), &[1]), Ok(Effect::Applied(of(max + 1, 0))));
    assert_eq!(w.propose(&next, &[1]), Ok(Effect::Applied(next)));
    // An object is revoked a second time only to void what other operators approved.
    assert_eq!(w.propose(&of(0, 1), &[2]), Err(RefusalCode::ActionRepeated));
    let own = action(ActionKind::Unrevoke, of(0, 1).object, 1, vec![]);
    w.propose(&own, &[2]).unwrap();
    assert_eq!(w.propose(&of(0, 1), &[2]), Err(RefusalCode::ActionRepeated), "its own");
    assert_eq!(w.propose(&of(0, 1), &[1]), Ok(Effect::Applied(of(0, 1))), "another's");
    assert!(w.state.pending.is_empty());
}

#[test]
fn s9_a_waiting_action_has_a_minimum_validity() {
    let mut w = World::new(0);
    let mut short = policy_action(1, 0);
    short.not_after = NOW.plus_ms(WAITING_MS_MIN - 1);
    assert_eq!(w.propose(&short, &[0]), Err(RefusalCode::ActionExpired));
    assert_eq!(w.propose(&short, &[0, 1]), Ok(Effect::Applied(short)), "it waits for nobody");
}

#[test]
fn s9_the_state_is_clean_after_a_flood_expired() {
    let mut w = World::new(3600);
    let fresh = w.state.clone();
    flooded(&mut w);
    assert_ne!(w.state, fresh);
    prune(&mut w.state, NOW.plus_ms(ACTION_AHEAD_MS_MAX + 1));
    assert_eq!(w.state, fresh);
}

#[test]
fn m12_what_no_operator_signed_copies_nothing_of_the_state() {
    let mut w = World::new(0);
    let a = policy_action(1, 0);
    w.propose(&a, &[0, 1]).unwrap();
    let row = w.state.proofs.values().next().unwrap().clone();
    for number in 0..5000_u32 {
        let mut app = [7; 20];
        app[..4].copy_from_slice(&number.to_be_bytes());
        w.state.proofs.insert(Object::App(AppId(app)), row.clone());
    }
    let stranger = SigningKey::from_bytes(&[77; 32]);
    let foreign = Approval { operator: stranger.verifying_key().to_bytes(), sig: stranger.sign(&a.encode()).to_bytes() };
    let forged = Approval { sig: foreign.sig, ..w.approvals(&a, &[0])[0] };
    let context = Context {
        cluster_id: &CLUSTER,
        log_time: NOW,
        epoch: Epoch(7),
        clocks: &w.clocks,
        threshold: 2,
        stops: false,
        format: Format::FIRST,
    };
    // The least processor time of many tries is what the work takes; a copy of all rows takes a hundred times as long.
    let least = |work: &dyn Fn()| {
        let times = (0..50).map(|_| {
            let began = cpu_time::ThreadTime::now();
            work();
            began.elapsed()
        });
        times.min().unwrap()
    };
    let copy = least(&|| drop(w.state.proofs.values().cloned().collect::<Vec<_>>()));
    let fresh = policy_action(2, 0);
    for (approvals, code) in
        [(vec![], RefusalCode::NotEnoughApprovals), (vec![foreign], RefusalCode::BadApproval), (vec![forged], RefusalCode::BadApproval)]
    {
        let entry = Entry::Propose { action: fresh.clone(), approvals };
        let took = least(&|| assert_eq!(check(&w.state, &entry, context), Err(code)));
        assert!(took * 5 < copy, "{code}: {took:?}, and a copy of the state {copy:?}");
    }
}

#[test]
fn an_entry_is_checked_as_it_is_applied() {
    let mut w = World::new(10);
    let a = policy_action(1, 0);
    let later = NOW.plus_ms(10_000);
    let entries = [
        (NOW, Entry::Propose { action: a.clone(), approvals: w.approvals(&a, &[0]) }),
        (NOW, Entry::Propose { action: a.clone(), approvals: w.approvals(&a, &[0]) }),
        (NOW, Entry::Approve { action_id: a.id(), approvals: w.approvals(&a, &[1]) }),
        (NOW, Entry::Activate { action_id: a.id(), monos: vec![] }),
        (later, Entry::Activate { action_id: a.id(), monos: vec![w.mono(0, &a, 10_000), w.mono(2, &a, 10_000)] }),
        (later, Entry::Approve { action_id: a.id(), approvals: w.approvals(&a, &[2]) }),
    ];
    for (log_time, entry) in entries {
        let context = Context {
            cluster_id: &CLUSTER,
            log_time,
            epoch: Epoch(7),
            clocks: &w.clocks.clone(),
            threshold: 2,
            stops: false,
            format: Format::FIRST,
        };
        let before = w.state.clone();
        let checked = check(&w.state, &entry, context);
        let applied = apply(&mut w.state, &entry, context).map(drop);
        assert_eq!(checked, applied, "{entry:?}");
        assert_eq!(applied.is_err(), w.state == before);
    }
}

#[test]
fn one_operator_asks_once_for_the_refresh_of_the_active_epoch_and_cannot_cancel_it() {
    let mut w = World::new(3600);
    let refresh = |version, epoch: u64| action(ActionKind::Refresh, Object::Shares, version, epoch.to_be_bytes().to_vec());
    assert_eq!(w.propose(&action(ActionKind::Refresh, Object::Shares, 0, vec![7]), &[0]), Err(RefusalCode::BadActionBody));
    assert!(!refresh_requested(&w.state, Epoch(7)));
    assert_eq!(w.propose(&refresh(0, 7), &[0]), Ok(Effect::Applied(refresh(0, 7))));
    for (epoch, code) in [(6, RefusalCode::StaleVersion), (7, RefusalCode::ActionRepeated), (8, RefusalCode::StaleVersion)] {
        assert_eq!(w.propose(&refresh(1, epoch), &[1]), Err(code));
    }
    assert!(refresh_requested(&w.state, Epoch(7)) && !refresh_requested(&w.state, Epoch(8)));
}
