//! Tests of the state's root, of deferred snapshots and of the limit on the state's size.

use dstack_protocol::codec::sha256;
use dstack_protocol::state::{APP_BYTES_FOR_NEW_MAX, APP_BYTES_MAX, Blob};
use dstack_protocol::upgrade::Format;

use super::*;
use crate::commands::env_key;

const OTHER: AppId = AppId([0x77; 20]);

impl World {
    fn newest() -> Self {
        let mut w = Self::formed(Rate::DEFAULT);
        w.install(&[1, 2, 3], Format::NEWEST);
        assert_eq!(w.code(&Command::Upgrade(Format::NEWEST)), None);
        w
    }

    fn checkpoint_root(&mut self) -> [u8; 32] {
        assert_eq!(self.code(&Command::Checkpoint), None);
        let Some(Effect::HeadDue(head)) = self.effects.last() else { panic!("a checkpoint's head is due") };
        head.state_root
    }

    /// Adds policies until the apps take at least `bytes`, which the next count notices.
    fn fill(&mut self, bytes: u64) {
        let state = self.machine.state.as_mut().unwrap();
        let (first, missing) = (state.policies.len() as u64, bytes - state.app_bytes);
        let row = |number: u64| (sha256(&[&number.to_be_bytes()]), Blob(vec![0; 1 << 16]));
        state.policies.extend((first..=first + (missing >> 16)).map(row));
        self.checkpoint_root();
    }
}

#[test]
fn older_formats_hash_the_whole_encoding() {
    let state = State { format: Format::FIRST, ..World::formed(Rate::DEFAULT).state().clone() };
    assert_eq!(state.root(), sha256(&[&state.to_bytes()]));
}

#[test]
fn a_deferred_snapshot_is_the_state_of_its_checkpoint_and_has_its_root() {
    let mut w = World::newest();
    let (root, bytes, deferred) = (w.checkpoint_root(), w.machine.snapshot(), w.machine.deferred_snapshot());
    w.publish_env(APP);
    assert_eq!(w.govern(ActionKind::SetAppPolicy, Object::App(OTHER), 0, World::policy(Rate::DEFAULT).encode(), 2), None);
    assert_eq!((deferred(), deferred().capacity()), (Arc::clone(&bytes), bytes.len()));
    let mut restored = KmsMachine::new(definition()).restored(&bytes).unwrap();
    assert_eq!(restored.received().unwrap().state_root, root);
    // A node that came from the snapshot has hashed other pages than one that applied the whole log.
    w.commands.iter().rev().take(3).rev().for_each(|command| drop(restored.apply(command)));
    assert_eq!(restored.state().unwrap().root(), w.state().root());
}

#[test]
fn the_root_covers_every_table() {
    let mut w = World::newest();
    w.publish_env(APP);
    let changes: [fn(&mut State); 9] = [
        |s| s.apps.get_mut(&APP).unwrap().policy_hash[0] ^= 1,
        |s| s.policies.update_where(|_, _| true, |policy| policy.0.push(0)),
        |s| s.env_keys.get_mut(&(GENERATION, APP)).unwrap().attempt += 1,
        |s| s.signatures.get_or_default(sign::server(1, 1).key()).recent.clear(),
        |s| _ = s.sightings.get_or_default(APP).insert([1; 32], UnixMillis(1)),
        |s| _ = s.governance.versions.insert(Object::App(APP), 9),
        |s| s.governance.proofs.get_mut(&Object::App(APP)).unwrap().approvals.clear(),
        |s| _ = s.rotation.app_epochs.insert(APP, 1),
        |s| _ = s.rotation.env_keys.insert(((GENERATION, APP), 1), s.env_keys[&(GENERATION, APP)].clone()),
    ];
    let root = w.state().root();
    for (number, change) in changes.into_iter().enumerate() {
        let mut state = w.state().clone();
        change(&mut state);
        assert_ne!(state.root(), root, "change {number}");
        assert_eq!(state.root(), State::from_bytes(&state.to_bytes()).unwrap().root(), "change {number}");
    }
}

#[test]
fn only_a_snapshot_from_another_node_has_its_signatures_verified() {
    let (w, blank) = (World::newest(), KmsMachine::new(definition()));
    let mut forged = w.state().clone();
    forged.governance.proofs.get_mut(&Object::App(APP)).unwrap().approvals[0].sig[1] ^= 1;
    assert!(blank.restored(&forged.to_bytes()).is_err() && blank.reloaded(&forged.to_bytes()).is_ok());
    forged.genesis.timelock_s += 1;
    assert!(blank.reloaded(&forged.to_bytes()).unwrap_err().contains("another cluster"));
}

#[test]
fn a_full_state_refuses_new_apps_first_and_never_a_release_or_a_revocation() {
    let (mut w, full) = (World::newest(), Some(RefusalCode::StateFull));
    let policy =
        |hashes: u8| AppPolicy { compose_hashes: (4..4 + hashes).map(|byte| [byte; 32]).collect(), ..World::policy(Rate::DEFAULT) };
    let set =
        |w: &mut World, app_id, hashes| w.propose(w.action(ActionKind::SetAppPolicy, Object::App(app_id), policy(hashes).encode()), 2);
    let delegated = AppPolicy { ask_authority: true, ..policy(0) };
    assert_eq!(w.govern(ActionKind::SetDelegation, Object::Delegation, 0, delegated.encode(), 2), None);
    let adopt = |w: &mut World, app_id| w.code(&Command::Adopt(w.adoption(1, 1, app_id, AdoptBasis::Booted)));
    assert_eq!(adopt(&mut w, OTHER), None);

    w.fill(APP_BYTES_FOR_NEW_MAX);
    assert_eq!((set(&mut w, AppId([2; 20]), 1), adopt(&mut w, AppId([2; 20]))), (full, full));
    assert_eq!((set(&mut w, APP, 3), env_key::due(w.state()).len()), (None, 2));
    let env_key = SignObject::EnvKey { generation: GENERATION, app_id: APP, envpub: w.publish_env(APP) };

    w.fill(APP_BYTES_MAX);
    signing_roots::insert(w.machine.state.as_mut().unwrap());
    let mut ask = |object| w.code(&w.sign_ask(0, &object, Basis::State));
    assert_eq!((ask(env_key), ask(sign::server(1, 1))), (full, None));
    assert_eq!((set(&mut w, APP, 4), set(&mut w, APP, 2)), (full, None));
    let attempt = EnvAttempt { app_id: OTHER, generation: GENERATION, app_epoch: 0, attempt: 1, operator: None };
    assert_eq!((w.code(&Command::Env(attempt)), env_key::due(w.state())), (full, vec![]));
    assert_eq!(w.code(&w.recorded(vec![w.intent(1)])), None);
    assert_eq!(w.propose(w.action(ActionKind::Revoke, Object::App(APP), vec![]), 2), None);
}
