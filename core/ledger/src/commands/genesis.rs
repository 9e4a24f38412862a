//! Initial state of a cluster.
//!
//! Source: threshold.md §1.6.

use std::collections::BTreeMap;

use dstack_policy::governance;
use dstack_protocol::state::{Blob, EntryRow, Resharing, Rotation, Seating, State, Table};
use dstack_protocol::upgrade::Format;
use dstack_protocol::{Epoch, NodeIndex, UnixMillis};

use super::beacon;
use crate::definition::ClusterDefinition;

/// The state before its first leaf. `entry`: the Raft entry that holds the command.
pub(crate) fn state(definition: &ClusterDefinition, entry: EntryRow) -> State {
    let document = definition.genesis();
    let mut state = State {
        format: Format::FIRST,
        builds: BTreeMap::new(),
        genesis: document.clone(),
        lineage: None,
        collaterals: BTreeMap::from([(document.collateral_id, Blob(definition.collateral().to_vec()))]),
        collateral_id: document.collateral_id,
        tcb_known: BTreeMap::new(),
        entry,
        size: 0,
        peaks: Vec::new(),
        log_time: UnixMillis(0),
        leaps: beacon::NO_LEAP,
        epoch: Epoch(0),
        beacons: BTreeMap::new(),
        latest_beacon: None,
        members: BTreeMap::new(),
        members_version: 0,
        seating: Seating::founding(0, &document.seats),
        seats: BTreeMap::new(),
        admits: BTreeMap::new(),
        admissions: BTreeMap::new(),
        next_index: NodeIndex(document.n.saturating_add(1)),
        attempt: None,
        attempts: 0,
        roots: BTreeMap::new(),
        ceremonies: BTreeMap::new(),
        resharing: Resharing::default(),
        packages: BTreeMap::new(),
        governance: governance::at_genesis(document),
        apps: Table::default(),
        policies: Table::default(),
        intents: dstack_protocol::state::OpenIntents::default(),
        signatures: Table::default(),
        env_keys: Table::default(),
        sightings: Table::default(),
        release_rates: BTreeMap::new(),
        node_rates: BTreeMap::new(),
        delegation: None,
        adopt_rates: BTreeMap::new(),
        rotation: Rotation::default(),
        app_bytes: 0,
        chain_view: None,
        forgotten: BTreeMap::new(),
        challenges: BTreeMap::new(),
        renewals: BTreeMap::new(),
        old_shares: BTreeMap::new(),
    };
    state.upgrade(Format::FOUNDING);
    state
}
