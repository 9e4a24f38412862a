//! Tests of repair and refresh under load, with nodes that are killed meanwhile (threshold.md §4).
//!
//! `cargo xtask bench load resharing` has the full load and the figures that depend on the machine. The simulator kills nodes at every step,
//! and shows that a refresh costs no retry (`no_client_sees_a_switch`).

use std::collections::BTreeSet;

use dstack_processes::process::run;
use dstack_processes::{Cluster, ClusterSpec, MachineKind, Process};
use dstack_protocol::Wire as _;
use dstack_protocol::ceremony::{Message, MessageKind};
use dstack_protocol::log::{RECORD_BYTES, Record};
use dstack_storage::segments::SegmentReader;
use dstack_traffic::load::{Load, NewLines, await_epoch_after, await_pairs, refresh};
use serde_json::json;

use crate::dstack::{Guests, csr, permitted, soon};
use crate::releases::{audit_verifies, audited};
use crate::workload::{Workload, compose_file};

const OPENED: &str = "opening resharing";
const SWITCHED: &str = "resharing complete";

fn restart(cluster: &mut Cluster, seat: u16) {
    cluster.node(seat).kill();
    cluster.node(seat).start().unwrap();
}

/// Restarts a node so that it needs a repair: its sealed share of root `id`, if it has one, is damaged.
pub(crate) fn lose_share(cluster: &mut Cluster, seat: u16) {
    cluster.node(seat).kill();
    for file in share_files(cluster, seat).into_iter().filter(|file| file.contains("/root-3-")) {
        let mut sealed = std::fs::read(&file).unwrap();
        *sealed.last_mut().unwrap() ^= 1;
        std::fs::write(&file, sealed).unwrap();
    }
    cluster.node(seat).start().unwrap();
}

fn share_files(cluster: &mut Cluster, seat: u16) -> Vec<String> {
    let files = std::fs::read_dir(cluster.node(seat).data_dir().join("shares")).into_iter().flatten();
    files.map(|file| file.unwrap().path().display().to_string()).collect()
}

#[test]
fn keyless_nodes_restarted_in_turn_keep_all_keys_and_serve_dstack_guests_again() {
    // The log is short, so that nodes return by a snapshot.
    let more_config = "checkpoint_every_entries = 100\nlog_kept_entries = 5\n".to_owned();
    let mut cluster = Cluster::start(&ClusterSpec { platform_key: false, more_config, ..crate::dstack::spec() }).unwrap();
    let (guests, meta) = Guests::new(&mut cluster);
    let (load, mut epoch) = (Load::start(&mut cluster, 15), 1);
    for seat in 1..=3 {
        restart(&mut cluster, seat);
        epoch = await_epoch_after(&mut cluster, epoch);
    }
    load.stop();

    // No process of the key generation is left. A new app needs three roots, and each listener a new certificate under the old root.
    await_pairs(&mut cluster);
    let app = permitted(&cluster, cluster.measure("web", &compose_file(cluster.dir(), "web", "alpine:3"), MachineKind::Tdx).unwrap());
    let web = Workload::boot(&cluster, "web", &app);
    let (certificate, ask) = (guests.certificate(&web.pin.cluster_id, &web), json!({"api_version": 1, "vm_config": ""}));
    let keys = guests.asked(&mut cluster, 1, "GetAppKey", Some(&ask), &certificate);
    for seat in 1..=3 {
        assert_eq!(guests.asked(&mut cluster, seat, "GetMeta", None, &[])["k256_pubkey"], meta["k256_pubkey"]);
        assert_eq!(guests.asked(&mut cluster, seat, "GetAppKey", Some(&ask), &certificate), keys);
        assert_eq!(guests.asked(&mut cluster, seat, "SignCert", Some(&csr(&web)), &[])["certificate_chain"][2], meta["ca_cert"]);
        guests.asked(&mut cluster, seat, "GetAppEnvEncryptPubKey", Some(&json!({"app_id": app.app_id})), &[]);
    }
}

/// The authors and epochs of the erasures in the audit log of node 1.
fn erasures(cluster: &mut Cluster) -> BTreeSet<(u16, u64)> {
    let run = cluster.node(1).data_dir().join("audit").read_dir().unwrap().next().unwrap().unwrap().path();
    let erasure = |(_, entry): (u64, Vec<u8>)| {
        let (record, body) = entry[3..].split_at(RECORD_BYTES);
        let message = Message::decode(body).ok().filter(|message| message.kind == MessageKind::Erased)?;
        (Record::decode(record).unwrap().outcome == 0).then(|| (message.index.0, u64::from_be_bytes(message.body.try_into().unwrap())))
    };
    SegmentReader::open(&run, None).unwrap().map_while(Result::ok).filter_map(erasure).collect()
}

#[test]
fn a_refresh_costs_no_release_and_erases_the_old_files_and_a_damaged_file_is_repaired() {
    let mut cluster = Cluster::start(&ClusterSpec::default()).unwrap();
    let is_erased = |cluster: &mut Cluster, old: u64| {
        assert_eq!(await_epoch_after(cluster, old), old + 1);
        soon("the records of the erasure", || match erasures(cluster) {
            found if (1..=3).all(|index| found.contains(&(index, old))) => Ok(()),
            found => Err(format!("{found:?}")),
        });
        assert_eq!(audited(cluster, 1)["epoch"], old + 1);
        for files in (1..=3).map(|seat| share_files(cluster, seat)) {
            assert!(files.len() == 4 && files.iter().all(|file| file.ends_with(&format!("epoch-{}.sealed", old + 1))), "{files:?}");
        }
    };
    let load = Load::start(&mut cluster, 15);
    for epoch in 1..=3 {
        run(&mut refresh(&cluster)).unwrap();
        is_erased(&mut cluster, epoch);
    }
    assert!(cluster.nodes().iter().all(|node| !node.log_text().contains("made anew")), "a refresh keeps the pairs");

    lose_share(&mut cluster, 3);
    is_erased(&mut cluster, 4);
    load.stop();
}

/// Kills a node of each role right after the leader has logged a step. The kill may land later, and the outcome must be the same.
fn survives_kills(spec: ClusterSpec, [dealer, staying_holder, leader, new_holder]: [&str; 4]) {
    // An audit log that begins with a snapshot cannot be verified.
    let more_config = "log_kept_entries = 1000000\n".to_owned();
    let mut cluster = Cluster::start(&ClusterSpec { more_config, ..spec }).unwrap();
    let (load, mut epoch) = (Load::start(&mut cluster, 15), 1);
    // The two lowest indices deal.
    for (rank, step) in [(Some(0), dealer), (Some(2), staying_holder), (None, leader)] {
        let mut seats = [1, 2, 3];
        seats.sort_by_cached_key(|seat| cluster.node(*seat).status().unwrap()["share"]["index"].as_u64());
        let victim = rank.map_or_else(|| cluster.leader().unwrap(), |rank| seats[rank]);
        let mut lines = NewLines::of(&mut cluster);
        let _operator = Process::spawn("refresh", &refresh(&cluster), &cluster.dir().join("refresh.log")).unwrap();
        lines.await_text(1, step);
        restart(&mut cluster, victim);
        epoch = await_epoch_after(&mut cluster, epoch);
    }
    let (victim, mut lines) = (cluster.leader().unwrap() % 3 + 1, NewLines::of(&mut cluster));
    lose_share(&mut cluster, victim);
    lines.await_text(1, new_holder);
    restart(&mut cluster, victim);
    await_epoch_after(&mut cluster, epoch);
    load.stop();
    assert_eq!(cluster.node(1).status().unwrap()["resharing"]["convicted"], json!([]));
    audit_verifies(&mut cluster);
}

#[test]
fn a_resharing_survives_a_kill_in_each_role_with_sealing_keys() {
    survives_kills(ClusterSpec::default(), [OPENED, SWITCHED, SWITCHED, OPENED]);
}

#[test]
fn a_resharing_survives_a_kill_in_each_role_without_sealing_keys() {
    survives_kills(ClusterSpec { platform_key: false, ..ClusterSpec::prf_only() }, [SWITCHED, OPENED, OPENED, SWITCHED]);
}
