//! Forged states that a review has given to holders. The simulator searches the whole kind (`chaos/sim/src/forgery.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use dstack_actors::ceremony::ShareFiles as _;
use dstack_actors::ports::Evidence as _;
use dstack_actors::signing::wire::RunAsk;
use dstack_guard::{Challenge, Confirmation, Guard, Position, Recipient, VerifiedJoins, doubtful_dealers, join_report_data};
use dstack_ledger::KmsMachine;
use dstack_ledger::commands::ceremony::opening;
use dstack_ledger::runs::run_of;
use dstack_protocol::ceremony::{CeremonyKind, JoinBody, MessageKind, Open};
use dstack_protocol::governance::{ActionKind, Object};
use dstack_protocol::release::Go;
use dstack_protocol::rpc::PATH_PEER_SIGN_COMMIT;
use dstack_protocol::sign::{Basis, SignObject};
use dstack_protocol::state::{AskRow, AttemptRow, Sources, State};
use dstack_protocol::{Epoch, Generation, NodeIndex, Refusal, RefusalCode, RootTag, Wire as _};
use dstack_secret::Secret;
use dstack_test_cluster::client::Client;
use dstack_test_cluster::cluster::{APP, Cluster, DeviceEvidence};
use dstack_test_cluster::holders::Node;
use dstack_test_cluster::members::{Member, Net, node_verifier};
use dstack_test_cluster::{run, until};
use dstack_threshold::dkg::EncryptionKey;
use dstack_threshold::share::{RootShare, ShareId};
use dstack_threshold::share_file::ShareName;

const OLD: Generation = Generation(0);
/// The statement by which the root CA would hand all native guests over to roots that the attacker made.
const HANDOVER: SignObject = SignObject::Generation { generation: OLD, successor: [0xee; 32] };
const ROOT_CA: SignObject = SignObject::RootCa { generation: OLD };

/// Node 1 gives node 2 a state with a request for `object` that `apply` never saw, and begins a run for it.
async fn sign_on_a_forged_state(object: SignObject, forge: impl FnOnce(&mut State)) -> Result<(), Refusal> {
    let (cluster, net) = (Cluster::new(3, 0).without_identity(), Net::new());
    let members = Member::formed(&cluster, &net).await;
    let mut state = cluster.log.read(State::clone);
    let (key, ask_pos) = (object.key(), state.size - 1);
    let ask = AskRow { pos: ask_pos, log_time: state.log_time, author: NodeIndex(1), object, basis: Basis::State, attempts: 1 };
    state.signatures.get_or_default(key).open.insert(NodeIndex(1), ask);
    forge(&mut state);
    cluster.log.install(KmsMachine::new(Arc::clone(&cluster.definition)).restored(&state.to_bytes()).unwrap());

    let run = RunAsk { key, ask_pos, epoch: Epoch(1), attempt: 1 << 16, signers: vec![NodeIndex(1), NodeIndex(2)], claim: Vec::new() };
    members[1].signing.answer(NodeIndex(1), PATH_PEER_SIGN_COMMIT, &run.encode()).await.map(drop)
}

#[track_caller]
fn assert_refused<T>(outcome: Result<T, Refusal>, code: RefusalCode, expected: &str) {
    let refusal = outcome.map(drop).unwrap_err();
    assert_eq!((refusal.code, refusal.expected.as_str()), (code, expected));
}

#[test]
fn control_a_signer_serves_a_request_with_a_true_basis() {
    assert_eq!(run(sign_on_a_forged_state(ROOT_CA, |_| {})), Ok(()));
}

#[test]
fn a_signer_checks_the_basis_of_a_request_itself() {
    let outcome = run(sign_on_a_forged_state(HANDOVER, |_| {}));
    assert_refused(outcome, RefusalCode::SignBasis, "the roots of a generation that the operators approved");
}

#[test]
fn a_state_without_root_prf_opens_no_other_share() {
    let outcome = run(sign_on_a_forged_state(ROOT_CA, |state| {
        let prf = state.roots.remove(&(OLD, RootTag::Prf)).unwrap();
        let attempt = state.ceremonies.get_mut(&prf.attempt).unwrap();
        attempt.open.roots.retain(|root| *root != RootTag::Prf);
        attempt.messages.retain(|message| message.inst != prf.inst);
    }));
    assert_refused(outcome, RefusalCode::NotReady, "a state that t holders have confirmed");
}

#[test]
fn a_snapshot_cannot_drop_a_revocation_by_raising_its_version() {
    let (cluster, _) = Cluster::with_root(3);
    assert_eq!(cluster.govern(ActionKind::Revoke, Object::App(APP), Vec::new()), None);
    let mut state = cluster.log.read(State::clone);
    assert!(cluster.log.machine().restored(&state.to_bytes()).is_ok());
    state.governance.revoked.clear();
    state.governance.revocations.clear();

    let reason = format!("snapshot does not continue this node's state: no later action of the operators explains the change of {APP}");
    for version in [2, 3, 99] {
        state.governance.versions.insert(Object::App(APP), version);
        assert_eq!(cluster.log.machine().restored(&state.to_bytes()).map(drop), Err(reason.clone()));
    }
}

#[test]
fn a_process_that_lost_its_log_obeys_a_revocation_until_the_new_log_has_it() {
    run(async {
        let (cluster, mut shares) = Cluster::with_root(3);
        let (client, node) = (Client::new(&cluster, "guest"), Node::start(&cluster, 1, shares.remove(0)));
        let (request, _) = client.request(&cluster, client.key_requests());
        let intent = request.intent(NodeIndex(0));
        let go = Go { intent_id: intent.id(), pos: cluster.log.apply(&cluster.recorded(&intent, None)).outcomes[0].pos };
        node.holder.ask(client.ask(&request), NodeIndex(0)).await.unwrap();
        assert!(node.holder.go(go).await.is_ok());

        let before = cluster.log.machine();
        assert_eq!(cluster.govern(ActionKind::Revoke, Object::App(APP), Vec::new()), None);
        let last = cluster.log.read(State::clone);
        node.shares.guard_mut().begin_log(Some(last));
        cluster.log.install(before);
        let compare = || cluster.log.read(|state| node.shares.guard_mut().compare(state));

        let lacking = "a log with all that this process has applied";
        assert_refused(node.holder.go(go).await, RefusalCode::NotReady, lacking);
        assert_eq!(compare().iter().map(|proof| proof.action.kind).collect::<Vec<_>>(), [ActionKind::Revoke]);
        assert_refused(node.holder.go(go).await, RefusalCode::NotReady, lacking);
        assert_eq!(node.shares.guard().record(), None, "a restart must not end the obedience");

        // A later version of the app is no `Unrevoke`.
        for _ in 0..2 {
            assert_eq!(cluster.set_policy(APP), None);
        }
        assert_eq!(compare().len(), 1);
        assert_refused(node.holder.go(go).await, RefusalCode::NotReady, lacking);

        assert_eq!(cluster.govern(ActionKind::Revoke, Object::App(APP), Vec::new()), None);
        assert!(compare().is_empty() && node.shares.guard().record().is_some());
        assert_eq!(node.holder.go(go).await.unwrap_err().code, RefusalCode::AppRevoked);
    });
}

#[test]
fn a_holder_that_lost_its_log_uses_no_share_in_a_log_of_other_founders() {
    run(async {
        let (cluster, mut shares) = Cluster::with_root(3);
        let node = Node::start(&cluster, 1, shares.remove(0));
        let real = cluster.log.read(State::clone);
        let mut forged = real.clone();
        forged.members.get_mut(&0).unwrap().signers.insert(NodeIndex(3), [9; 32]);

        let mut guard = node.shares.guard_mut();
        guard.begin_log(Some(real.clone()));
        guard.compare(&forged);
        assert_eq!((guard.erasure(&forged), guard.missing()), (None, [Object::Roster.path_name()].into()));
        guard.compare(&real);
        assert!(guard.erasure(&real).is_some());
    });
}

#[test]
fn a_holder_doubts_a_key_generation_that_lacks_its_own_deal() {
    run(async {
        let (cluster, _) = Cluster::with_root(3);
        let state = cluster.log.read(State::clone);
        let (attempt, own) = (state.ceremonies.values().next().unwrap(), NodeIndex(2));
        let run = run_of(&state, &cluster.id, attempt, RootTag::Prf).unwrap();
        let [logged, other] = [own, NodeIndex(1)]
            .map(|dealer| attempt.messages.iter().find(|message| (message.kind, message.index) == (MessageKind::Deal, dealer)).unwrap());
        let doubted = |made: Option<&[u8]>| doubtful_dealers(&state, &cluster.id, attempt, &run, (own, made));
        assert_eq!([doubted(Some(&logged.body)), doubted(Some(&other.body)), doubted(None)], [vec![], vec![own], vec![own]]);
    });
}

#[test]
fn an_earlier_revocation_does_not_stand_for_a_later_one() {
    let (cluster, _) = Cluster::with_root(3);
    let [first, undone, second] = [ActionKind::Revoke, ActionKind::Unrevoke, ActionKind::Revoke].map(|kind| {
        assert_eq!(cluster.govern(kind, Object::App(APP), Vec::new()), None);
        cluster.log.read(State::clone)
    });

    // On the first state, the spent `Unrevoke` could be applied again.
    for (seen, lost) in [(undone, ActionKind::Unrevoke), (second, ActionKind::Revoke)] {
        let mut guard = Guard::default();
        guard.begin_log(Some(seen.clone()));
        assert_eq!(guard.compare(&first).iter().map(|proof| proof.action.kind).collect::<Vec<_>>(), [lost]);
        assert!(guard.is_behind());
        assert!(guard.compare(&seen).is_empty() && !guard.is_behind());
    }
}

#[test]
fn a_snapshot_leaves_no_checkpoint_of_the_history_before_it() {
    let (cluster, _) = Cluster::with_root(3);
    assert_eq!(cluster.log.code(&dstack_protocol::command::Command::Checkpoint), None);
    let before = cluster.log.machine();
    assert_eq!(before.checkpoints().back(), cluster.log.heads().last());

    assert_eq!(cluster.set_policy(APP), None);
    let after = before.restored(&cluster.log.read(State::to_bytes)).unwrap();
    assert!(after.checkpoints().iter().eq(after.received()));
}

#[test]
fn a_dealer_deals_only_to_evidence_that_covers_its_own_recent_challenge() {
    run(async {
        let (cluster, mut shares) = Cluster::with_root(3);
        let dealer = Node::start(&cluster, 2, shares.remove(1));
        let (drawn, all) = ([7; 32], (1..=3).map(NodeIndex).collect::<Vec<_>>());
        let mut state = cluster.log.read(State::clone);
        let open = opening(&state, CeremonyKind::Reshare, all[..2].to_vec(), all.clone());

        // The Join that somebody makes who is inside the node at `index` while the state has these challenges.
        let join = |state: &State, index: NodeIndex| {
            let at = usize::from(index.0) - 1;
            let keys = vec![(RootTag::Prf, EncryptionKey::new(Secret::take(&mut [index.0 as u8; 64])).public())];
            let body = JoinBody { beacon_pos: 0, beacon: [0; 32], keys, evidence: Vec::new() };
            let report_data = join_report_data(state, &cluster.id, &open, index, &cluster.keys[at].public(), &body);
            let evidence = DeviceEvidence(Arc::clone(&cluster.machines[at])).evidence(report_data).unwrap();
            let body = JoinBody { evidence, ..body }.encode();
            (index, cluster.keys[at].sign_message(&cluster.id, MessageKind::Join, index, open.join_id(&cluster.id), body))
        };
        let deal = |state: &State, joins: &BTreeMap<_, _>, age_s| {
            let attempt = AttemptRow {
                open: open.clone(),
                sources: Sources(state.roots.clone()),
                custodians: None,
                round_since: state.log_time,
                joins: joins.clone(),
                messages: Vec::new(),
                awaited: [NodeIndex(2)].into(),
                ended: false,
                convicted: [].into(),
            };
            let recipients = all.iter().map(|index| Recipient::of(state, &cluster.id, &attempt, *index).unwrap());
            let genuine = recipients.filter(|to| node_verifier(&cluster)(to.seat, &to.evidence, &to.report_data).is_ok());
            let verified: VerifiedJoins = genuine.map(|to| (to.seat, to.report_data)).collect();
            let state = State { attempt: Some(attempt), ..state.clone() };
            let challenge = Challenge { value: drawn, age: Duration::from_secs(age_s) };
            dealer.shares.guard().deal(&state, &cluster.id, Some(challenge), &verified)
        };

        let stale = "Joins that answer a recent challenge of this process";
        let old: BTreeMap<_, _> = all.iter().map(|index| join(&state, *index)).collect();
        assert_refused(deal(&state, &old, 0), RefusalCode::OutOfOrder, stale);

        state.challenges.insert(NodeIndex(2), drawn);
        let mut fresh: BTreeMap<_, _> = all.iter().map(|index| join(&state, *index)).collect();
        assert!(deal(&state, &fresh, 0).is_ok());
        assert_refused(deal(&state, &fresh, 301), RefusalCode::OutOfOrder, stale);

        let mut crowded = state.clone();
        crowded.admissions.insert(NodeIndex(3), state.admissions[&NodeIndex(1)].clone());
        assert_refused(deal(&crowded, &fresh, 0), RefusalCode::OutOfOrder, "another host for each holder");

        fresh.insert(NodeIndex(3), old[&NodeIndex(3)].clone());
        assert_refused(deal(&state, &fresh, 0), RefusalCode::OutOfOrder, "evidence of every holder that this node has verified");
    });
}

/// Gives the members a state in which an attempt is open that `apply` never saw. The attacker leads, so nobody aborts it.
fn forge_attempt(cluster: &Cluster, members: &[Member], mut state: State, open: Open) {
    let sources =
        Sources(state.roots.iter().filter(|_| open.what == CeremonyKind::Reshare).map(|(name, row)| (*name, row.clone())).collect());
    members.iter().for_each(|member| member.log.set_leads(false));
    state.challenges.clear();
    state.attempts = open.attempt;
    state.attempt = Some(AttemptRow {
        awaited: open.holders.iter().copied().collect(),
        open,
        sources,
        custodians: None,
        round_since: state.log_time,
        joins: BTreeMap::new(),
        messages: Vec::new(),
        ended: false,
        convicted: [].into(),
    });
    cluster.log.install(KmsMachine::new(Arc::clone(&cluster.definition)).restored(&state.to_bytes()).unwrap());
}

/// The kinds of messages that the members post in the open attempt after their Joins.
async fn posted_after_the_joins(cluster: &Cluster) -> BTreeSet<MessageKind> {
    tokio::time::sleep(Duration::from_secs(20)).await;
    let attempt = cluster.log.read(|state| state.attempt.clone()).unwrap();
    assert_eq!(attempt.joins.len(), 3);
    attempt.messages.iter().map(|message| message.kind).collect()
}

#[test]
fn nobody_deals_a_share_of_an_epoch_that_no_refresh_would_erase() {
    for (new_epoch, posted) in [(2, [MessageKind::Deal, MessageKind::Ready].into()), (1 << 60, BTreeSet::new())] {
        run(async {
            let (cluster, net) = (Cluster::new(3, 0).without_identity(), Net::new());
            let members = Member::formed(&cluster, &net).await;
            let (state, all) = (cluster.log.read(State::clone), Vec::from_iter((1..=3).map(NodeIndex)));
            let open = Open { new_epoch: Epoch(new_epoch), ..opening(&state, CeremonyKind::Reshare, all[..2].to_vec(), all) };
            forge_attempt(&cluster, &members, state, open);
            assert_eq!(posted_after_the_joins(&cluster).await, posted);
        });
    }
}

#[test]
fn no_key_generation_overwrites_a_share_in_force() {
    // Without roots in the forged state, the processes have lost their logs. Nobody has approved generation 1.
    for (has_roots, generation) in [(true, OLD), (false, OLD), (true, Generation(1))] {
        run(async {
            let (cluster, net) = (Cluster::new(3, 0).without_identity(), Net::new());
            let (blank, members) = (cluster.log.read(State::clone), Member::formed(&cluster, &net).await);
            let (real, all) = (cluster.log.read(State::clone), Vec::from_iter((1..=3).map(NodeIndex)));
            let open =
                Open { generation, attempt: 7, roots: cluster.root_tags.to_vec(), ..opening(&blank, CeremonyKind::Dkg, all.clone(), all) };
            if !has_roots {
                members.iter().for_each(|member| member.shares.guard_mut().begin_log(Some(real.clone())));
            }
            forge_attempt(&cluster, &members, if has_roots { real } else { blank }, open);
            assert_eq!(posted_after_the_joins(&cluster).await, [MessageKind::Commit, MessageKind::Deal].into());
        });
    }
}

#[test]
fn a_refresh_erases_the_shares_of_a_history_that_ran_ahead() {
    run(async {
        let (cluster, net) = (Cluster::new(3, 0).without_identity(), Net::new());
        let victim = &Member::formed(&cluster, &net).await[1];
        let (state, id) = (cluster.log.read(State::clone), ShareId { index: NodeIndex(2), generation: OLD, epoch: Epoch(9) });
        let name = |epoch| ShareName::share(cluster.id, RootTag::Prf, OLD, epoch, id.index);
        let share_as = |epoch| {
            let (secret, sharing) = (victim.files.load(&name(Epoch(1))).unwrap(), (&state.roots[&(OLD, RootTag::Prf)]).into());
            RootShare::new(RootTag::Prf, state.genesis.ca_algorithm, ShareId { epoch, ..id }, &sharing, secret).unwrap()
        };
        victim.files.save(&name(id.epoch), share_as(id.epoch).scalar()).unwrap();
        victim.shares.install(share_as(id.epoch));
        victim.shares.install(share_as(Epoch(1)));
        assert_eq!(victim.shares.epochs_kept(RootTag::Prf), [Epoch(1), id.epoch]);

        assert_eq!(cluster.govern(ActionKind::Refresh, Object::Shares, 1u64.to_be_bytes().to_vec()), None);
        until("the erasure", || (victim.shares.epochs_kept(RootTag::Prf) == [Epoch(2)]).then_some(())).await;
        assert!(victim.files.load(&name(id.epoch)).is_none());
    });
}

#[test]
fn only_t_holders_confirm_a_state_and_only_to_the_one_who_asked() {
    run(async {
        let (cluster, net) = (Cluster::new(3, 0).without_identity(), Net::new());
        let members = Member::formed(&cluster, &net).await;
        assert_eq!(cluster.log.code(&dstack_protocol::command::Command::Checkpoint), None);
        let (state, nonce) = (cluster.log.read(State::clone), [1; 32]);
        let position = Position { checkpoint: cluster.log.heads().pop().unwrap(), decided_size: 0, decided_root: [0; 32] };
        let answer = |member: &Member, nonce| {
            let permit = member.shares.guard().confirmation(&state, &cluster.id, nonce, &position).unwrap();
            let (index, proofs) = member.shares.prove(&permit, &state).unwrap();
            Confirmation { index, position, proofs }
        };
        let [first, second] = [0, 1].map(|at| answer(&members[at], &nonce));
        let confirm =
            |state: &State, other: Confirmation| Guard::default().confirm(state, &cluster.id, &nonce, &[first.clone(), other], |_| true);

        assert!(confirm(&state, second.clone()));
        assert!(!confirm(&state, first.clone()), "one holder counts once");
        assert!(!confirm(&state, Confirmation { index: NodeIndex(3), ..first.clone() }), "and only under its own index");
        assert!(!confirm(&state, answer(&members[1], &[2; 32])), "an answer to another nonce");
        assert!(
            !confirm(&state, Confirmation { position: Position { decided_size: 1, ..position }, ..second.clone() }),
            "another position"
        );
        assert!(!confirm(&state, Confirmation { proofs: second.proofs[..64].repeat(2), ..second.clone() }), "no share of root ca");
        assert!(!Guard::default().confirm(&state, &cluster.id, &nonce, &[first.clone(), second.clone()], |_| false), "another history");

        let mut without_ca = state.clone();
        without_ca.roots.remove(&(OLD, RootTag::Ca));
        let shortened = [&first, &second].map(|answer| Confirmation { proofs: answer.proofs[..64].to_vec(), ..answer.clone() });
        assert!(!Guard::default().confirm(&without_ca, &cluster.id, &nonce, &shortened, |_| true), "other sharings");

        let unconfirmed = Guard::default().confirmation(&state, &cluster.id, &nonce, &position);
        assert_refused(unconfirmed, RefusalCode::NotReady, "a state that t holders have confirmed");
    });
}
