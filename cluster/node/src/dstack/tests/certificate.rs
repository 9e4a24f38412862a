//! Tests of certificate renewal over hours of log time, with the real log rules and threshold signers.

use std::sync::Arc;

use dstack_actors::combine::OwnRequest;
use dstack_actors::ports::{Evidence, Later, Now};
use dstack_actors::signing::Signing;
use dstack_attest::wire::Attestation;
use dstack_protocol::governance::{ActionKind, Object};
use dstack_protocol::sign::{ServerForm, SignKey, SignObject};
use dstack_protocol::state::SignedRow;
use dstack_protocol::{NodeIndex, Refusal, RefusalCode, Seat, UnixMillis};
use dstack_test_cluster::cluster::Cluster;
use dstack_test_cluster::holders::Node;
use dstack_test_cluster::members::{Member, Net};
use dstack_test_cluster::{run, until};

use super::super::certificate::Renewal;
use super::super::context::Parts;
use super::super::signatures::Signatures;
use super::GENERATION;
use super::world::parts;

const MINUTE: u64 = 60_000;

/// A device whose evidence is dated and lasts an hour, as that of a Nitro enclave does.
struct Dated(Arc<dyn Evidence>, Now);

impl Evidence for Dated {
    fn evidence(&self, report_data: [u8; 64]) -> Result<Vec<u8>, String> {
        let config = serde_json::json!({ "expiry": (self.1)().0 + 60 * MINUTE }).to_string();
        Ok(Attestation { config, ..Attestation::decode(&self.0.evidence(report_data)?).unwrap() }.encode())
    }
}

fn expiry(evidence: &[u8]) -> UnixMillis {
    let config: serde_json::Value = serde_json::from_str(&Attestation::decode(evidence).unwrap().config).unwrap();
    UnixMillis(config["expiry"].as_u64().unwrap())
}

#[test]
fn s8_server_certificates_are_renewed_in_time_until_the_node_is_revoked() {
    run(async {
        let (cluster, net) = (Cluster::new(3, 0).without_identity(), Net::new());
        let members = Member::formed(&cluster, &net).await;
        let node = Node::with(&cluster, 3, members[2].shares.clone(), cluster.verifier(), 8);
        let parts = parts(&cluster, &node, Arc::new(members[2].signing.clone()));
        let device = Arc::new(Dated(Arc::clone(&parts.device), node.now.port()));
        let parts = Parts { device, evidence_expiry: Arc::new(|evidence| Ok(expiry(evidence))), ..parts };
        // Each step starts without memory, as after a restart. It returns the number of leaves that it added.
        let step = async |form| {
            let before = cluster.log.size();
            Renewal::new(parts.clone(), form, vec!["kms-3.test".to_owned()], Arc::default()).step().await;
            cluster.log.size() - before
        };
        let wait = |minutes: u64| {
            node.now.set(cluster.log_time().plus_ms(minutes * MINUTE));
            assert_eq!(cluster.beacon(node.now.get()), None);
        };
        let not_ready = || parts.listener_status.not_ready(node.now.get());

        // The node ends while no signer answers. It then completes its request instead of making another.
        net.cut(1);
        net.cut(2);
        let key = SignKey::Server(GENERATION, NodeIndex(3), ServerForm::Attested);
        tokio::select! {
            _ = step(ServerForm::Attested) => panic!("the step ended before its request was recorded"),
            () = until("the request", || cluster.log.read(|state| state.signatures.contains_key(&key).then_some(()))) => {}
        }
        assert!(not_ready().is_some());
        net.heal(1);
        wait(10);
        assert_eq!((step(ServerForm::Attested).await, step(ServerForm::Plain).await), (1, 2));

        // Node 2 stays down.
        let mut renewed = [Vec::new(), Vec::new()];
        for minute in (20..=250).step_by(10) {
            wait(10);
            assert_eq!(not_ready(), None, "minute {minute}");
            for (form, times) in ServerForm::ALL.into_iter().zip(&mut renewed) {
                times.extend((step(form).await > 0).then_some(minute));
            }
        }
        assert_eq!(renewed, [vec![40, 80, 120, 160, 200, 240], vec![250]]);

        assert_eq!(cluster.govern(ActionKind::Revoke, Object::Seat(Seat(3)), Vec::new()), None);
        (0..5).for_each(|_| wait(10));
        assert_eq!(step(ServerForm::Attested).await, 0);
        assert!(not_ready().unwrap().contains("SIGN_AUTHOR"), "{:?}", not_ready());
        members.into_iter().for_each(|member| drop(member.kill()));
    });
}

/// Has the signature committed, and then fails as a node does that applies it too late.
struct AppliedLate(Signing);

impl Signatures for AppliedLate {
    fn sign(&self, object: SignObject, release: Option<OwnRequest>) -> Later<Result<SignedRow, Refusal>> {
        let signed = Signatures::sign(&self.0, object, release);
        Box::pin(async { signed.await.and(Err(Refusal::new(RefusalCode::NotYet, "the signature applied", "not yet"))) })
    }
}

#[test]
fn a_certificate_that_is_applied_late_is_installed_and_logged_once() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let _logging = tracing::subscriber::set_default(tracing_subscriber::fmt().with_writer(file.reopen().unwrap()).finish());
    run(async {
        let (cluster, net) = (Cluster::new(3, 0).without_identity(), Net::new());
        let members = Member::formed(&cluster, &net).await;
        let node = Node::with(&cluster, 3, members[2].shares.clone(), cluster.verifier(), 8);
        let parts = parts(&cluster, &node, Arc::new(AppliedLate(members[2].signing.clone())));
        let renewal = Renewal::new(parts.clone(), ServerForm::Attested, vec!["kms-3.test".to_owned()], Arc::default());
        for _ in 0..3 {
            renewal.step().await;
        }
        assert_eq!(parts.listener_status.not_ready(node.now.get()), None);
        members.into_iter().for_each(|member| drop(member.kill()));
    });
    let log = std::fs::read_to_string(file.path()).unwrap();
    assert_eq!(["dstack listener, will retry", "dstack listener installed"].map(|line| log.matches(line).count()), [1, 1], "{log}");
}
