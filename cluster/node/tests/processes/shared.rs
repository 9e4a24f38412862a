//! The clusters that scenarios without faults share. Each scenario registers apps of its own.

use dstack_processes::{Cluster, ClusterSpec};

use crate::scenarios::{scenarios, steady};
use crate::{bad_input, examples, flood, genesis, releases, sealed_files, signing, tdx};

#[test]
fn a_cluster_with_root_prf_alone() {
    scenarios!(
        &mut Cluster::start(&steady(ClusterSpec::prf_only())).unwrap();
        signing::a_cluster_without_signing_roots_refuses_to_sign,
        releases::refuses_other_code_unknown_apps_and_revoked_ones,
        releases::a_retried_request_is_recorded_once,
        examples::the_examples_use_the_keys_of_their_app,
        sealed_files::a_file_from_age_opens_in_two_apps_and_its_owner_finds_the_openings,
        sealed_files::a_rotation_shuts_out_the_older_file,
        sealed_files::a_label_binds_whatever_the_operators_allow,
        tdx::an_agent_in_a_td_gets_the_keys_of_its_app,
        bad_input::each_lie_in_a_request_has_its_refusal,
        bad_input::bodies_and_streams_of_any_bytes_are_refused_in_time,
        flood::stalled_bodies_of_many_sources_do_not_block_a_revocation,
        releases::audit_verifies,
    );
}

#[test]
fn a_cluster_with_all_roots() {
    scenarios!(
        &mut Cluster::start(&steady(ClusterSpec { dstack: true, ..ClusterSpec::default() })).unwrap();
        genesis::three_nodes_form_and_print_one_pin,
        signing::the_root_certificate_is_signed_after_genesis,
        signing::a_claim_to_an_apps_key_is_judged_before_anything_is_recorded_and_has_a_rate,
        sealed_files::encrypt_and_decrypt_work_under_the_env_key,
        releases::audit_verifies,
    );
}
