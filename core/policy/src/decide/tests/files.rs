//! Tests of the conditions in the label of a sealed file. The policy allows the guest in each of them.

use dstack_protocol::file::{Label, WrappedKey};

use super::*;

const OTHER_CODE: Option<RefusalCode> = Some(RefusalCode::FileOtherCode);

fn label() -> Label {
    let ReleaseRequest { cluster_id, generation, app_id, .. } = request(Vec::new());
    let (name, (compose_hashes, os_images)) = ("weights".to_owned(), Default::default());
    Label { cluster_id, generation, pk_enc: [1; 32], app_id, name, signer: None, version: 5, not_after_s: None, compose_hashes, os_images }
}

fn file(label: Label) -> Vec<KeyRequest> {
    vec![KeyRequest::for_file(&WrappedKey { label, ct: [0; 32], u: [0; 32], u2: [0; 32], e: [0; 32], f: [0; 32] })]
}

fn verdict(label: Label) -> Option<RefusalCode> {
    code(&facts(), &policy(), file(label), &[])
}

#[test]
fn a_label_names_the_cluster_the_generation_and_the_app() {
    assert_eq!(verdict(label()), None);
    assert_eq!(verdict(Label { cluster_id: ClusterId([9; 32]), ..label() }), Some(RefusalCode::FileOtherRoot));
    assert_eq!(verdict(Label { generation: Generation(1), ..label() }), Some(RefusalCode::FileOtherRoot));
    assert_eq!(verdict(Label { app_id: AppId([9; 20]), ..label() }), OTHER_CODE);
}

#[test]
fn the_policy_and_revocations_apply_to_files_too() {
    assert_eq!(code(&facts(), &policy(), file(label()), &[Object::App(label().app_id)]), Some(RefusalCode::AppRevoked));
    let other_version = Facts { compose_hash: Some([5; 32]), ..facts() };
    let for_it = Label { compose_hashes: vec![[5; 32]], os_images: vec![facts().os_image()], ..label() };
    assert_eq!(code(&other_version, &policy(), file(for_it), &[]), Some(RefusalCode::ComposeNotAllowed));
}

#[test]
fn a_compose_hash_counts_only_with_an_os_image_or_in_an_enclave() {
    let named = |compose_hash, os_images| Label { compose_hashes: vec![compose_hash], os_images, ..label() };
    assert_eq!(verdict(named([4; 32], vec![facts().os_image()])), None);
    assert_eq!(verdict(named([5; 32], vec![facts().os_image()])), OTHER_CODE);
    assert_eq!(verdict(named([4; 32], vec![[5; 32]])), OTHER_CODE);
    assert_eq!(verdict(named([4; 32], Vec::new())), OTHER_CODE);

    let enclave = Facts { platform: Platform::Nitro, ..facts() };
    let policy = AppPolicy { platforms: vec![Platform::Nitro], os_images: vec![enclave.os_image()], ..policy() };
    assert_eq!(code(&enclave, &policy, file(named([4; 32], Vec::new())), &[]), None);
}

#[test]
fn on_google_cloud_only_a_name_that_the_host_cannot_take_over_matches() {
    let lax = GcpRules { accept_unmeasured_arguments: true, ..GcpRules::default() };
    let verdict = |guest: &Facts, name| code(guest, &listing(guest.os_image(), lax), file(Label { os_images: vec![name], ..label() }), &[]);
    let (safe, unendorsed, unmeasured) = (on_gcp([1, 2, 3, 4], Some(1)), on_gcp([1, 2, 3, 4], None), on_gcp([1, 2, 3, 0], Some(1)));
    assert_eq!([verdict(&safe, safe.os_image()), verdict(&safe, safe.boot_id().unwrap())], [None; 2]);
    assert_eq!(verdict(&safe, safe.image_id().unwrap()), OTHER_CODE);
    assert_eq!(verdict(&unendorsed, safe.boot_id().unwrap()), OTHER_CODE);
    assert_eq!(verdict(&unmeasured, unmeasured.os_image()), OTHER_CODE);
}

#[test]
fn a_file_opens_up_to_its_last_second_and_from_the_minimum_version() {
    assert_eq!(verdict(Label { not_after_s: Some(NOW.0 / 1000), ..label() }), None);
    assert_eq!(verdict(Label { not_after_s: Some(NOW.0 / 1000 - 1), ..label() }), Some(RefusalCode::FileExpired));
    let from =
        |name: &str, min| code(&facts(), &AppPolicy { min_file_versions: [(name.to_owned(), min)].into(), ..policy() }, file(label()), &[]);
    assert_eq!([from("weights", 5), from("weights", 6), from("other", 6)], [None, Some(RefusalCode::FileTooOld), None]);
}

#[test]
fn no_node_combines_a_file_key_and_none_comes_with_a_derived_key() {
    let policy = AppPolicy { allow_legacy: true, ..policy() };
    let (revoked, tcb_known) = Default::default();
    let rules = Rules {
        policy: &policy,
        policy_hash: [0; 32],
        revoked: &revoked,
        log_time: NOW,
        tcb_known: &tcb_known,
        permit: None,
        root_ca: None,
    };
    let legacy = ReleaseRequest { mode: Mode::Legacy, ..request(file(label())) };
    assert_eq!(check(&facts(), &legacy, rules).unwrap_err().code, RefusalCode::ModeUnsupported);
    assert_eq!(decide_env(&ReleaseRequest { mode: Mode::Env, ..legacy }, rules).unwrap_err().code, RefusalCode::ClassNotAllowed);

    let mixed = request([disk(), file(label())].concat());
    assert_eq!(check(&facts(), &mixed, rules).unwrap_err().code, RefusalCode::ClassNotAllowed);
    assert!(<ReleaseRequest as dstack_protocol::Wire>::decode(&dstack_protocol::Wire::encode(&mixed)).is_err());
}
