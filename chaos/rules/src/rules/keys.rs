//! Rule 6: one permanent key for each app, class, context and generation.
//!
//! Source: threshold.md §1.1, §1.4.

use std::collections::BTreeMap;

use crate::history::{Answer, Call, Event, Key};
use crate::index::{Index, Operation};
use crate::violation::{Verdict, require};

pub(super) fn derived(index: &Index<'_>) -> Verdict {
    let (mut digests, mut names) = (BTreeMap::new(), BTreeMap::new());
    for &Operation { op, call, returned, answer, .. } in &index.operations {
        let (Call::Release { app, .. }, Answer::Keys { keys, .. }) = (call, answer) else { continue };
        for Key { name, digest } in keys {
            let (first, known) = *digests.entry((app, name)).or_insert((op, digest));
            require!(known == digest, returned, "key {name} of app {app} differs between releases {first} and {op}");
            let owner = *names.entry(digest).or_insert((app, name));
            require!(owner == (app, name), returned, "key {name} of app {app} equals key {} of app {}", owner.1, owner.0);
        }
    }
    Ok(())
}

pub(super) fn roots(index: &Index<'_>) -> Verdict {
    let (mut keys, mut generations) = (BTreeMap::new(), BTreeMap::new());
    for (at, event) in index.events() {
        let Event::Root { node, generation, root, public_key, .. } = event else { continue };
        let (other, first) = *keys.entry((generation, root)).or_insert((node, public_key));
        require!(first == public_key, at, "root {} has another public key at node {node} than it had at node {other}", root.name());
        let owner = *generations.entry((root, public_key)).or_insert(generation);
        require!(owner == generation, at, "root {} of generation {generation} equals that of generation {owner}", root.name());
    }
    Ok(())
}
