//! Scripted runs. A seed repeats a run only on its own commit, so every bug that a seed found is kept here as a story.
//!
//! A story begins with the start of the nodes, and ends like every run: its faults end, and the rules are checked.

mod consensus;
mod forged_rpcs;
mod forger;
mod keys;
pub(crate) mod kill_table;
mod old_disks;
pub(crate) mod opening;
mod recovery;
mod regions;
mod renewal;
mod replication;
mod resharing;
mod revocations;
mod roster;
mod second_processes;
mod snapshots;
mod speed;
mod upgrades;

use dstack_protocol::RootTag;

use crate::faults::Script;
use crate::plan::Plan;
use crate::{forgery, liars, thief};

const PURGING: Plan = Plan { log_kept_entries: 0, ..Plan::RAFT };
const RAFT_OF_FIVE: Plan = Plan { nodes: 5, ..Plan::RAFT };
const KEYLESS: Plan = Plan { keyless: 3, ..Plan::CLUSTER };
const ONE_MORE: Plan = Plan { reserve: 1, ..Plan::CLUSTER };
const FIVE: Plan = Plan { nodes: 5, ..Plan::CLUSTER };

#[derive(Clone)]
pub(crate) struct Story {
    pub(crate) name: &'static str,
    pub(crate) plan: Plan,
    pub(crate) script: Script,
}

/// It takes long, so it is not among [`all`].
pub(crate) const SOAK: Story =
    Story { name: "soak", plan: Plan { log_kept_entries: 0, ..Plan::CLUSTER }, script: |world| Box::pin(speed::soak(world)) };

/// Makes a story of each function, under the function's name.
macro_rules! stories {
    ($($module:ident :: $script:ident: $plan:expr,)*) => {
        [$(Story { name: stringify!($script), plan: $plan, script: |world| Box::pin($module::$script(world)) }),*]
    };
}

pub(crate) fn all() -> Vec<Story> {
    let bugs = stories![
        consensus::stale_leader_returns: Plan::RAFT,
        consensus::leader_stops_during_a_proposal: Plan::RAFT,
        consensus::governance_entry_is_lost: Plan::RAFT,
        consensus::governance_entries_are_lost_everywhere: Plan::RAFT,
        consensus::banned_leader_is_needed: Plan::RAFT,
        consensus::follower_runs_ahead_twice: Plan::RAFT,
        consensus::checkpoint_is_not_cosigned: PURGING,
        consensus::checkpoint_with_an_unconfirmed_node: PURGING,
        consensus::snapshot_of_entries_in_the_log: PURGING,
        consensus::older_snapshot_is_stored_last: PURGING,
        consensus::censoring_leader_is_replaced: Plan::RAFT,
        consensus::checkpoints_outrun_their_signatures: PURGING,
        consensus::empty_node_meets_a_deposed_leader: Plan::RAFT,
        consensus::leader_was_admitted_unseen: RAFT_OF_FIVE,
        consensus::candidate_was_admitted_unseen: RAFT_OF_FIVE,
        consensus::fork_is_proven: Plan { liar: Some(opening::C), ..Plan::CLUSTER },
        replication::proposals_side_by_side_get_one_order: Plan::RAFT,
        replication::proposal_finds_the_next_leader: RAFT_OF_FIVE,
        replication::leader_of_a_minority_acknowledges_nothing: RAFT_OF_FIVE,
        replication::calls_to_a_silent_leader_end_soon_after_it_is_replaced: Plan::RAFT,
        replication::node_that_was_cut_off_raises_no_term: Plan::RAFT,
        replication::lost_answer_leaves_the_outcome_unknown: Plan::RAFT,
        replication::leader_hands_over_before_it_shuts_down: Plan::RAFT,
        replication::same_leader_sends_everything_again_to_a_node_that_lost_its_disk: Plan::RAFT,
        replication::node_that_lost_its_disk_votes_only_after_its_peers_confirm_a_position: Plan::RAFT,
        replication::seat_that_is_not_admitted_becomes_no_voter: Plan::RAFT,
        replication::node_names_a_claimed_term_to_the_candidates_that_it_refuses: Plan::RAFT,
        replication::node_with_the_longest_log_stands_despite_a_claimed_term: Plan::RAFT,
        forged_rpcs::rpcs_in_another_name_are_refused: Plan::RAFT,
        forged_rpcs::impossible_and_oversized_rpcs_are_refused: Plan::RAFT,
        forged_rpcs::k3_one_unproven_append_does_not_stop_a_node: Plan::RAFT,
        forged_rpcs::leader_that_contradicts_an_applied_entry_is_cut_off: Plan::RAFT,
        forged_rpcs::a_leader_that_nobody_elected_is_not_followed: Plan::RAFT,
        forged_rpcs::one_vote_of_five_elects_no_leader: RAFT_OF_FIVE,
        forged_rpcs::earlier_leader_hears_of_its_successor_whatever_its_log_holds: Plan::RAFT,
        forged_rpcs::a_claimed_position_that_no_log_reaches_keeps_nobody_from_voting: Plan::RAFT,
        forged_rpcs::leader_commits_nothing_that_it_did_not_send: Plan::RAFT,
        forged_rpcs::candidate_ends_no_lease_by_its_own_claim: Plan::RAFT,
        forged_rpcs::configuration_of_voters_without_a_seat_is_refused: Plan::RAFT,
        forged_rpcs::m10_no_series_of_terms_puts_a_node_out_of_the_reach_of_the_others: Plan::RAFT,
        forged_rpcs::m10_a_member_cannot_restart_every_election: Plan::RAFT,
        forged_rpcs::k3_a_vote_that_a_peer_only_reports_elects_nobody: Plan::RAFT,
        forged_rpcs::k3_an_append_that_is_rejected_commits_nothing: Plan::RAFT,
        forged_rpcs::k3_no_series_of_appends_stops_a_follower: Plan::RAFT,
        snapshots::lagging_node_gets_a_snapshot_in_chunks: PURGING,
        snapshots::malformed_snapshots_are_refused: PURGING,
        snapshots::snapshot_with_a_voter_without_a_seat_is_refused: PURGING,
        snapshots::k3_a_snapshot_that_appends_overtake_is_refused_and_stops_nobody: PURGING,
        keys::holder_is_just_behind_a_beacon: Plan::CLUSTER,
        keys::env_key_is_published: Plan::CLUSTER,
        keys::admit_of_a_dead_process_arrives_late: Plan::RAFT,
        keys::key_is_lost_while_the_cluster_forms: Plan::CLUSTER,
        keys::admits_of_one_seat_compete: Plan::RAFT,
        keys::session_is_older_than_a_node: Plan::CLUSTER,
        keys::request_is_repeated_after_a_revocation: Plan::CLUSTER,
        keys::share_cannot_be_sealed: Plan::CLUSTER,
        keys::answer_to_a_join_is_lost: Plan::CLUSTER,
        keys::beacon_is_not_cosigned: Plan::CLUSTER,
        keys::clock_is_wrong_during_an_admission: Plan::RAFT,
        keys::slow_clock_reads_the_first_beacon: Plan::RAFT,
        resharing::keyless_nodes_restart_in_turn: Plan { log_kept_entries: 0, ..KEYLESS },
        resharing::holder_restarts_before_its_live: KEYLESS,
        resharing::shares_are_refreshed_after_a_day: Plan::CLUSTER,
        resharing::no_client_sees_a_switch: Plan { latency_ms_max: 25, flush_ms_max: 10, ..Plan::CLUSTER },
        resharing::all_roots_are_repaired: Plan { roots: &RootTag::ALL, ..KEYLESS },
        resharing::holder_misses_a_refresh: FIVE,
        resharing::old_share_cannot_be_erased: Plan::CLUSTER,
        resharing::disk_of_an_older_epoch_is_restored: Plan::CLUSTER,
        resharing::share_is_lost_while_four_epochs_are_kept: Plan::CLUSTER,
        resharing::holder_returns_among_strangers: Plan { keyless: 4, ..FIVE },
        resharing::holder_returns_to_a_snapshot_of_strangers: Plan { keyless: 4, log_kept_entries: 0, ..FIVE },
        renewal::keys_stolen_before_and_after_a_refresh_never_sign_together: Plan::CLUSTER,
        renewal::a_thief_cannot_renew_a_key_with_evidence_from_an_earlier_visit: Plan::CLUSTER,
        renewal::a_restored_disk_gets_a_new_key_and_keeps_its_index: Plan::CLUSTER,
        renewal::a_node_that_missed_two_renewals_verifies_them_and_gets_its_own: Plan { log_kept_entries: 0, ..FIVE },
        forgery::every_field_is_forged: Plan { roots: &[RootTag::Prf, RootTag::Ca], ..Plan::CLUSTER },
        thief::a_visit_before_a_refresh_and_one_after_it_give_no_root: Plan::CLUSTER,
        revocations::one_operator_revokes_during_a_restart: KEYLESS,
        revocations::leader_strips_the_proof_from_its_own_revocation: Plan::CLUSTER,
        revocations::operators_restore_a_node_that_restarted_while_it_was_revoked: Plan { timelock_s: 2, ..Plan::CLUSTER },
        revocations::operators_undo_a_revocation_that_stopped_the_log: Plan { timelock_s: 2, ..KEYLESS },
        revocations::operators_restore_a_leader_with_the_longest_log: Plan { timelock_s: 2, ..KEYLESS },
        regions::releases_take_three_round_trips_to_a_majority_at_most: FIVE,
        speed::dead_leader_is_replaced_within_600_ms: Plan::RAFT,
        speed::leader_that_pauses_for_a_second_stays: Plan::RAFT,
        speed::leader_that_was_taken_for_dead_regains_its_lease: Plan::RAFT,
        speed::restarted_cluster_has_a_leader_within_300_ms: Plan::RAFT,
        roster::cluster_grows_and_shrinks: Plan { reserve: 4, ..Plan::CLUSTER },
        roster::whole_life_at_200_releases_a_second: Plan { reserve: 4, ..Plan::CLUSTER },
        roster::every_founder_is_replaced: Plan { reserve: 3, log_kept_entries: 0, ..Plan::CLUSTER },
        roster::threshold_rises_during_releases: Plan { latency_ms_max: 25, flush_ms_max: 10, ..ONE_MORE },
        roster::leader_removes_itself: ONE_MORE,
        roster::leader_dies_in_a_joint_configuration: Plan { reserve: 2, ..FIVE },
        roster::learner_never_catches_up: ONE_MORE,
        roster::spare_replaces_a_dead_member: ONE_MORE,
        roster::dead_node_of_three_is_replaced: ONE_MORE,
        roster::node_misses_the_whole_change: Plan { reserve: 3, ..FIVE },
        roster::node_misses_the_whole_change_and_the_log: Plan { reserve: 3, log_kept_entries: 0, ..FIVE },
        roster::node_returns_among_new_seats: Plan { reserve: 4, log_kept_entries: 0, ..FIVE },
        roster::keyless_node_restarts_in_each_stage: Plan { reserve: 5, keyless: u16::MAX, ..FIVE },
        old_disks::old_disk_meets_a_lagging_node: Plan::CLUSTER,
        old_disks::old_disk_is_restored_in_a_full_stop: Plan::CLUSTER,
        old_disks::longest_log_is_lost_after_its_report: Plan::CLUSTER,
        old_disks::voters_of_the_first_leader_restart: Plan::RAFT,
        old_disks::operators_resume_without_a_dead_node: Plan::CLUSTER,
        second_processes::blank_reports_confirm_no_state_that_a_node_has_received: Plan::RAFT,
        second_processes::without_blank_reports_a_forged_state_gets_no_second_signature: Plan::RAFT,
        second_processes::second_process_completes_no_majority_in_a_split_network: KEYLESS,
        second_processes::leader_steps_back_for_a_second_process: Plan::RAFT,
        second_processes::candidate_that_missed_an_admission_forks_nothing: RAFT_OF_FIVE,
        upgrades::ten_upgrades_under_load: KEYLESS,
        upgrades::downgrade_is_refused_after_the_switch: Plan::CLUSTER,
        upgrades::new_generation_survives_restarts: KEYLESS,
        upgrades::generation_is_destroyed_after_an_aborted_refresh: Plan::CLUSTER,
        recovery::total_loss_is_recovered: Plan { roots: &[RootTag::Prf, RootTag::Ca], ..KEYLESS },
        recovery::total_loss_of_sealed_disks_is_recovered: FIVE,
    ];
    let attacks = liars::ALL.iter().map(|attack| Story { name: attack.name, plan: attack.plan.clone(), script: attack.story });
    bugs.into_iter().chain(attacks).collect()
}

/// The rows of the kill table.
pub(crate) fn rows(fatal_call: Option<u64>) -> Vec<Story> {
    use kill_table::{DEALER, LEADER, NEW_HOLDER, STAYING_HOLDER, row};
    let role = |sealing, keyless, script: Script| {
        [(sealing, 0), (keyless, FIVE.nodes)].map(|(name, keyless)| Story { name, plan: Plan { keyless, fatal_call, ..FIVE }, script })
    };
    let roles = [
        role("kill_dealer", "kill_keyless_dealer", |world| Box::pin(row(world, DEALER))),
        role("kill_staying_holder", "kill_keyless_staying_holder", |world| Box::pin(row(world, STAYING_HOLDER))),
        role("kill_new_holder", "kill_keyless_new_holder", |world| Box::pin(row(world, NEW_HOLDER))),
        role("kill_leader", "kill_keyless_leader", |world| Box::pin(row(world, LEADER))),
    ];
    roles.concat()
}
