//! Tests of reading, archiving and pruning the audit log (ADR 0051), with the commands of `docs/audit.md`.

use std::path::{Path, PathBuf};
use std::process::Command;

use dstack_audit::verify_inclusion;
use dstack_fixtures::pages;
use dstack_processes::process::{outcome, run};
use dstack_processes::{Cluster, ClusterError, ClusterSpec, ENDING, FORMING, MachineKind, Node, until, value};
use dstack_protocol::audit::{AuditPage, AuditProof};
use dstack_protocol::codec::sha256;
use dstack_protocol::governance::{Action, ActionKind, Approval, Entry, Object};
use dstack_protocol::log::RECORD_BYTES;
use dstack_protocol::recovery::Landmark;
use dstack_protocol::rpc::{PATH_AUDIT_PROOF, PATH_AUDIT_RECORDS, PATH_AUDIT_SIGNERS, PATH_GOVERNANCE, PATH_LANDMARK};
use dstack_protocol::{RefusalCode, Wire as _};
use dstack_ratls::client::ClientConnection;
use dstack_secret::Secret;
use dstack_threshold::node_key::NodeKey;
use serde_json::Value;
use tokio::runtime::Runtime;

use crate::workload::{Workload, check_values, get, post, refusal, registered, runtime};

struct World {
    cluster: Cluster,
    runtime: Runtime,
    web: Workload,
    releases: u64,
    checkpoints: u8,
}

#[test]
fn the_log_is_archived_past_gaps_and_a_liar_and_pruned_by_a_quorum() {
    let more_config = "audit_segment_bytes = 4096\nlog_kept_entries = 5\n".to_owned();
    let cluster = Cluster::start(&ClusterSpec { more_config, approvals: 2, ..ClusterSpec::prf_only() }).unwrap();
    let custodians = cluster.proven_custodians(2, 3).unwrap();
    let web = Workload::boot(&cluster, "web", &registered(&cluster, "web", MachineKind::Tdx));
    let mut world = World { cluster, runtime: runtime(), web, releases: 0, checkpoints: 0 };
    let keys = world.release(1);
    world.miss_records(3);
    world.miss_records(1);

    two_nodes_with_gaps_fill_an_archive_although_one_lies(&mut world);
    damaged_archives_are_refused(&world);
    the_routes_prove_records_and_refuse_the_rest(&mut world);
    nothing_is_pruned_without_a_quorum_archives_and_a_cosigned_head(&mut world);
    pruned_nodes_restart_and_verify_with_the_archive(&mut world);

    let disk = world.cluster.destroy(2).unwrap();
    world.cluster.recover(&disk, &custodians[..2]).unwrap();
    assert_eq!(world.release(1), keys);
    fails(&mut world.audit("archive", "archive"), 3, "begin a new archive");
    run(&mut world.audit("archive", "second-lineage")).unwrap();
    assert!(run(&mut world.audit("verify", "second-lineage")).unwrap().contains("precede the recovery"));
}

fn two_nodes_with_gaps_fill_an_archive_although_one_lies(world: &mut World) {
    let [one, three] = [1, 3].map(|seat| world.cluster.node(seat).address.to_string());
    let (alone, both) = (["--node", &one], ["--node", &one, "--node", &three]);
    fails(world.audit("archive", "of-one").args(alone), 3, "no node that answers has proved the next ones");
    assert!(world.verified("of-one")["size"].as_u64() > Some(0), "the part before the gap is kept");

    let file = world.first_segment(1);
    let genuine = std::fs::read(&file).unwrap();
    std::fs::write(&file, with_another_last_record(&genuine)).unwrap();
    fails(world.audit("archive", "archive").args(alone), 3, &format!("the records of {one} are not used"));
    assert_eq!(files(&world.path("archive/records")), [] as [PathBuf; 0], "nothing is stored unproved");
    let (status, out, warnings) = outcome(world.audit("archive", "archive").args(both)).unwrap();
    assert!(status.success() && warnings.contains(&one) && !warnings.contains(&three), "{out}{warnings}");
    std::fs::write(&file, genuine).unwrap();

    let report = world.verified("archive");
    assert_eq!(report["intents"]["client"]["applied"], world.releases);
    assert_eq!((&report["certified_size"], &report["founders_compared"]), (&report["size"], &Value::Bool(true)));
}

/// Changes the last record's outcome from applied to refused or back, and mends the checksum of its batch.
fn with_another_last_record(segment: &[u8]) -> Vec<u8> {
    let last = |text: &[u8]| segment.windows(text.len()).rposition(|window| window == text).unwrap();
    let (mut forged, frame) = (segment.to_vec(), last(b"AUDB\x01"));
    forged[last(b"DKMS-V1-REC\x01") + RECORD_BYTES - 33] ^= 1;
    let checksum = sha256(&[&forged[frame..frame + 53], &forged[frame + 85..]]);
    forged[frame + 53..frame + 85].copy_from_slice(&checksum);
    forged
}

fn damaged_archives_are_refused(world: &World) {
    let damage = |name: &str, folder: &str, change: fn(&mut Vec<u8>)| {
        run(Command::new("cp").arg("-r").arg(world.path("archive")).arg(world.path(name))).unwrap();
        let file = files(&world.path(name).join(folder)).remove(0);
        let mut bytes = std::fs::read(&file).unwrap();
        change(&mut bytes);
        std::fs::write(file, bytes).unwrap();
    };
    damage("flipped", "records", |bytes| bytes[300] ^= 1);
    damage("forged", "records", |bytes| *bytes = with_another_last_record(bytes));
    damage("cut", "records", |bytes| bytes.truncate(bytes.len() - 1));
    for (name, reason) in [("flipped", "is damaged at byte"), ("forged", "breaks a rule"), ("cut", "a certificate covers")] {
        fails(&mut world.audit("verify", name), 1, reason);
        fails(&mut world.audit("archive", name), 1, reason);
        fails(&mut world.prune(name), 1, reason);
    }
    // As after a crash between the records and their head.
    damage("interrupted", "heads", |bytes| bytes.truncate(bytes.len() - 1));
    fails(&mut world.audit("verify", "interrupted"), 1, "goes on after its last cosigned tree head");
    run(&mut world.audit("archive", "interrupted")).unwrap();
    assert_eq!(world.verified("interrupted")["intents"]["client"]["applied"], world.releases);

    // To an operator who remembers other first nodes, this log looks like one that a single node has made up.
    let memory = world.cluster.genesis().join("head.bin");
    let known = std::fs::read(&memory).unwrap();
    std::fs::write(&memory, Landmark { founders: [7; 32], ..Landmark::decode(&known).unwrap() }.encode()).unwrap();
    fails(&mut world.audit("verify", "archive"), 1, "other first nodes");
    fails(&mut world.audit("archive", "foreign"), 3, "other first nodes");
    std::fs::remove_file(&memory).unwrap();
    run(&mut world.audit("archive", "foreign")).unwrap();
    assert_eq!(world.verified("foreign")["founders_compared"], false);
    std::fs::write(&memory, known).unwrap();
}

fn the_routes_prove_records_and_refuse_the_rest(world: &mut World) {
    let address = world.cluster.node(2).address;
    world.runtime.block_on(async {
        let connection = world.web.anonymous(address).await;
        let page = page(&connection, 0, u64::MAX).await;
        for pos in [0, page.certified_size - 1] {
            assert_eq!(proves(&connection, pos).await, Ok(()));
        }
        assert!(self::page(&connection, u64::MAX, 9).await.records.is_empty());
        for (path, code) in [
            (format!("{PATH_AUDIT_RECORDS}/-1/1"), RefusalCode::Malformed),
            (format!("{PATH_AUDIT_RECORDS}/0/18446744073709551616"), RefusalCode::Malformed),
            (format!("{PATH_AUDIT_RECORDS}/%ff/%00"), RefusalCode::Malformed),
            (format!("{PATH_AUDIT_RECORDS}/0"), RefusalCode::UnknownMethod),
            (format!("{PATH_AUDIT_PROOF}/..%2f..%2fshares"), RefusalCode::Malformed),
            (format!("{PATH_AUDIT_PROOF}/{}", u64::MAX), RefusalCode::NoCert),
            (format!("{PATH_AUDIT_SIGNERS}/{}", "9".repeat(4000)), RefusalCode::Malformed),
            (format!("{PATH_AUDIT_SIGNERS}/{}", u64::MAX), RefusalCode::NotYet),
        ] {
            assert_eq!(refusal(&get(&connection, &path).await.1).code, code, "{path}");
        }
        let path = format!("{PATH_AUDIT_RECORDS}/0/2048");
        let (mut rounds, mut is_limited) = (0..1000, false);
        while !is_limited && rounds.next().is_some() {
            let answers = futures::future::join_all((0..30).map(|_| get(&connection, &path))).await;
            is_limited = answers.iter().any(|(status, body)| *status != 200 && refusal(body).code == RefusalCode::RateLimited);
        }
        assert!(is_limited);
        for _ in 0..20 {
            assert_eq!(get(&connection, PATH_LANDMARK).await.0, 200, "other reads of this source have their own rate");
        }
    });
    let node = world.cluster.node(2);
    wait_for("a forecast", || node.status().unwrap()["disk"]["full_in_s"].is_u64());
    let disk = &node.status().unwrap()["disk"];
    let stored: u64 = files(&node.data_dir().join(format!("audit/{:020}", 0))).iter().map(|file| file.metadata().unwrap().len()).sum();
    assert!((stored / 2..stored * 4).contains(&disk["audit_bytes"].as_u64().unwrap()), "{disk}, {stored} in segments");
    assert!(node.metric("kms_node_disk_full_seconds").unwrap().is_finite() && node.metric("kms_node_disk_free_bytes").unwrap() > 0.0);
}

fn nothing_is_pruned_without_a_quorum_archives_and_a_cosigned_head(world: &mut World) {
    let pending = |world: &World| run(world.cluster.with_genesis(["policy", "list"]).unwrap().arg("--pending")).unwrap();
    fails(world.audit("prune", "archive").arg("--key").arg(&world.cluster.operators[0].key), 1, "nothing is old enough");
    assert_eq!(value(&run(world.prune("archive").arg("--dry-run")).unwrap(), "state").unwrap(), "dry-run");
    assert!(!pending(world).contains("audit log"));
    let action = value(&run(&mut world.prune("archive")).unwrap(), "action").unwrap();
    assert!(pending(world).contains("DELETE at every node the old records of the audit log"));
    let approve = || {
        let mut command = world.cluster.with_genesis(["policy", "approve"]).unwrap();
        command.args([&action, "--yes", "--key"]).arg(&world.cluster.operators[1].key);
        command
    };
    fails(&mut approve(), 2, "only after an archive of them was verified");
    fails(approve().arg("--archive").arg(world.path("of-one")), 1, "does not reach that");
    fails(approve().arg("--archive").arg(world.path("forged")), 1, "breaks a rule");

    // All operators sign, with a tool that checks nothing, a head that lacks the nodes' signatures.
    let address = world.cluster.node(2).address;
    world.runtime.block_on(async {
        let connection = world.web.anonymous(address).await;
        let mut cosigned = page(&connection, 0, 2048).await.heads.pop().unwrap();
        cosigned.signatures.truncate(1);
        let (cluster_id, not_after) = (world.web.pin.cluster_id, (world.web.now)().plus_ms(86_400_000));
        let (kind, object) = (ActionKind::PruneAuditLog, Object::AuditLog);
        let action = Action { cluster_id, kind, object, base_version: 0, body: cosigned.encode(), not_after };
        let sign = |mut seed: [u8; 32]| {
            let key = NodeKey::new(Secret::take(&mut seed));
            Approval { operator: key.public(), sig: key.sign(&action.encode()) }
        };
        let approvals = world.cluster.operators.iter().map(|operator| sign(operator.seed().unwrap())).collect();
        assert_eq!(post(&connection, PATH_GOVERNANCE, Entry::Propose { action, approvals }.encode()).await.unwrap().0, 200);
    });
    for seat in 1..=3 {
        wait_for("the refusal to prune", || world.cluster.node(seat).log_text().contains("audit log not pruned"));
        assert!(world.first_segment(seat).exists());
    }
}

fn pruned_nodes_restart_and_verify_with_the_archive(world: &mut World) {
    for (operator, name) in world.cluster.operators.iter().zip(["alice.key", "bob.key"]) {
        std::fs::copy(&operator.key, world.path(name)).unwrap();
    }
    let (first, data) = (world.first_segment(2), world.cluster.node(2).data_dir());
    let before = std::fs::read(&first).unwrap();
    world.release(3);
    world.checkpoint();
    let with_gap = world.cluster.node(1).address;
    world.runtime.block_on(async {
        let connection = world.web.anonymous(with_gap).await;
        let newest = page(&connection, 0, 0).await.certified_size - 1;
        assert_eq!(proves(&connection, newest).await, Ok(()), "a frontier was stored after the gap");
    });
    pages::follow_page("audit.md", world.cluster.dir(), &[("KEEP", "1s".to_owned()), ("DATA", data.display().to_string())]);
    for seat in 1..=3 {
        wait_for("the pruning", || world.cluster.node(seat).log_text().contains("audit log pruned"));
        assert!(!world.first_segment(seat).exists());
        assert_eq!(files(&world.cluster.node(seat).data_dir().join("audit")).len(), 1, "the run before a gap is gone");
    }

    // The snapshot passes this release, so after a restart its receipt can only be rebuilt from the pruned log.
    let address = world.cluster.node(2).address;
    let session = world.runtime.block_on(world.web.session(address));
    let ask = session.signed(session.request());
    let receipt = world.runtime.block_on(session.ask(&ask)).unwrap().receipt;
    world.releases += 1;
    world.checkpoint();
    world.cluster.nodes().iter_mut().for_each(|node| node.kill());
    // Node 2 crashed before it had deleted this file.
    std::fs::write(&first, before).unwrap();
    world.cluster.start_all().unwrap();
    world.cluster.wait_ready(FORMING).unwrap();
    wait_for("the rest of the pruning", || !first.exists());
    world.runtime.block_on(async {
        assert_eq!(session.elsewhere(&world.web, address).await.ask(&ask).await.unwrap().receipt, receipt);
        let connection = world.web.anonymous(address).await;
        let oldest = page(&connection, 0, 9).await;
        assert!(oldest.first_kept > 0 && oldest.records.is_empty());
        assert_eq!(refusal(&get(&connection, &format!("{PATH_AUDIT_PROOF}/0")).await.1).code, RefusalCode::RecordNotKept);
        assert_eq!(proves(&connection, receipt.record.pos).await, Ok(()));
    });

    fails(world.cluster.with_genesis(["audit", "verify"]).unwrap().arg("--data").arg(&data), 3, "add --archive");
    run(world.audit("verify", "archive").arg("--data").arg(&data)).unwrap();
    fails(&mut world.audit("archive", "too-late"), 3, "extend a copy of an archive");
    world.miss_records(3);
    assert_ne!(value(&run(&mut world.audit("archive", "archive")).unwrap(), "added").unwrap(), "0");
    assert_eq!(world.verified("archive")["intents"]["client"]["applied"], world.releases);
}

impl World {
    fn release(&mut self, count: u64) -> Vec<String> {
        self.releases += count;
        let urls = self.cluster.kms_urls();
        (0..count).map(|_| check_values(&self.runtime.block_on(self.web.keys(&urls)))).collect::<Vec<_>>().remove(0)
    }

    /// Waits until every running node has a snapshot of all that happened so far. An action makes the leader propose a checkpoint.
    fn checkpoint(&mut self) {
        self.checkpoints += 1;
        let indices = self.cluster.nodes().iter_mut().filter_map(|node| node.status().ok()?["raft"]["last_index"].as_u64());
        let last_index = indices.max();
        assert_eq!(self.cluster.revoke(&hex::encode([self.checkpoints; 20])).unwrap(), "applied");
        for node in self.cluster.nodes().iter_mut().filter(|node| node.pid().is_some()) {
            wait_for("a snapshot", || node.status().unwrap()["raft"]["snapshot_index"].as_u64() > last_index);
        }
    }

    /// Keeps a node away until it needs a snapshot. A leader keeps the entries that it is trying to send, so another node takes over.
    fn miss_records(&mut self, seat: u16) {
        let runs = self.cluster.node(seat).data_dir().join("audit");
        let before = files(&runs).len();
        for _ in 0..5 {
            self.cluster.node(seat).terminate(ENDING).unwrap();
            self.release(8);
            self.checkpoint();
            until("another leader", FORMING, || run(&mut self.cluster.roster_command("step-down")?)).unwrap();
            self.cluster.start_all().unwrap();
            self.cluster.wait_ready(FORMING).unwrap();
            let certified = |node: &mut Node| node.status().unwrap()["certified_size"].as_u64().unwrap();
            let newest = self.cluster.nodes().iter_mut().map(certified).max().unwrap();
            wait_for("the newest head", || certified(self.cluster.node(seat)) >= newest);
            if files(&runs).len() > before {
                return;
            }
        }
        panic!("node {seat} never needed a snapshot");
    }

    fn path(&self, name: &str) -> PathBuf {
        self.cluster.dir().join(name)
    }

    fn first_segment(&mut self, seat: u16) -> PathBuf {
        self.cluster.node(seat).data_dir().join(format!("audit/{0:020}/audit-{0:020}.seg", 0))
    }

    fn audit(&self, verb: &str, archive: &str) -> Command {
        let mut command = self.cluster.with_genesis(["audit", verb]).unwrap();
        command.arg("--archive").arg(self.path(archive));
        command
    }

    fn prune(&self, archive: &str) -> Command {
        let mut command = self.audit("prune", archive);
        command.args(["--keep", "1s", "--yes", "--key"]).arg(&self.cluster.operators[0].key);
        command
    }

    fn verified(&self, archive: &str) -> Value {
        serde_json::from_str(&run(self.audit("verify", archive).arg("--json")).unwrap()).unwrap()
    }
}

/// Waits out the rate limit, which an earlier flood may have spent.
async fn page(connection: &ClientConnection, from: u64, count: u64) -> AuditPage {
    loop {
        match get(connection, &format!("{PATH_AUDIT_RECORDS}/{from}/{count}")).await {
            (200, body) => return AuditPage::decode(&body).unwrap(),
            (_, body) => assert_eq!(refusal(&body).code, RefusalCode::RateLimited),
        }
    }
}

async fn proves(connection: &ClientConnection, pos: u64) -> Result<(), dstack_audit::AuditError> {
    let (record, _) = page(connection, pos, 1).await.records.remove(0);
    let AuditProof { cosigned, path } = AuditProof::decode(&get(connection, &format!("{PATH_AUDIT_PROOF}/{pos}")).await.1).unwrap();
    verify_inclusion(&record.leaf(), pos, cosigned.head.size, &path, &cosigned.head.log_root)
}

fn files(dir: &Path) -> Vec<PathBuf> {
    let mut paths: Vec<PathBuf> = dir.read_dir().unwrap().map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    paths
}

#[track_caller]
fn fails(command: &mut Command, code: i32, reason: &str) {
    let (status, stdout, stderr) = outcome(command).unwrap();
    assert!(status.code() == Some(code) && stderr.contains(reason), "expected {code} and `{reason}`: {status}\n{stdout}{stderr}");
}

#[track_caller]
fn wait_for(what: &str, mut holds: impl FnMut() -> bool) {
    until(what, FORMING, || holds().then_some(()).ok_or(ClusterError::Unexpected { from: "test".into(), got: "not yet".into() })).unwrap();
}
