//! Server certificates of nodes in Nitro enclaves, as `openssl s_client` receives them.

use std::process::{Command, Stdio};

use dstack_attest::{CollateralBundle, TcbPolicy, TrustRoots, VerifyContext, certificate_of_pem, verify};
use dstack_certificates::PublicKey;
use dstack_certificates::read::Certificate;
use dstack_processes::{Cluster, ClusterSpec, FORMING, MachineKind, Node, PLAIN_HOST, http};
use dstack_protocol::binding;
use dstack_protocol::genesis::CaAlgorithm;
use dstack_test_cluster::system_now;

use crate::dstack::soon;

fn await_readiness(node: &Node, code: u16, text: &str) {
    soon(text, || match http::get(node.admin, "/readyz/dstack") {
        Ok((got, body)) if got == code && body.contains(text) => Ok(()),
        other => Err(format!("{other:?}")),
    });
}

/// The one certificate that the node presents to a client of `host`, which the root must have signed for that host.
fn presented(node: &mut Node, host: &str) -> Certificate {
    await_readiness(node, 200, "ready");
    let mut openssl = Command::new("openssl");
    openssl.args(["s_client", "-showcerts", "-connect", &node.dstack.unwrap().to_string()]);
    openssl.args(if host == "127.0.0.1" { vec!["-noservername"] } else { vec!["-servername", host] });
    let text = String::from_utf8(openssl.stdin(Stdio::null()).output().unwrap().stdout).unwrap();
    let [_, "BEGIN CERTIFICATE", body, "END CERTIFICATE", _] = text.split("-----").collect::<Vec<_>>()[..] else { panic!("{text}") };
    let der = certificate_of_pem(&format!("-----BEGIN CERTIFICATE-----{body}-----END CERTIFICATE-----\n")).unwrap();
    let certificate = Certificate::read(&der).unwrap();
    let root = hex::decode(node.status().unwrap()["state"]["ca_pub"].as_str().unwrap()).unwrap();
    certificate.signed_by(&PublicKey::root(CaAlgorithm::Ed25519, &root).unwrap()).unwrap();
    let addresses = certificate.addresses().iter().map(ToString::to_string);
    assert!(addresses.chain(certificate.dns_names().iter().cloned()).any(|name| name == host), "{host}");
    certificate
}

#[test]
fn the_root_certifies_each_node_with_and_without_evidence_also_while_a_signer_is_down() {
    let spec = ClusterSpec { dstack: true, kind: MachineKind::Nitro, ..ClusterSpec::default() };
    let mut cluster = Cluster::start(&spec).unwrap();
    let trust = |roots: TrustRoots, file| roots.with_software_root(&std::fs::read(file).unwrap()).unwrap();
    let roots = cluster.device.roots().into_iter().fold(TrustRoots::none(), trust);
    let collateral = CollateralBundle::parse(&std::fs::read(cluster.device.collateral()).unwrap()).unwrap();
    for seat in 1..=3 {
        let machine = cluster.device.identity(&format!("node-{seat}")).unwrap().to_owned();
        let node = cluster.node(seat);
        let attested = presented(node, "localhost");
        let context = VerifyContext { now: system_now(), roots: &roots, collateral: &collateral, tcb: &TcbPolicy::default() };
        let identity = verify(attested.extension(8).unwrap(), &context).unwrap();
        assert_eq!(*identity.report_data(), binding::ratls_certificate(&attested.key().spki()));
        assert_eq!(hex::encode(identity.platform_identity()), machine);
        assert_eq!(presented(node, "127.0.0.1").der(), attested.der());
        assert_eq!(presented(node, PLAIN_HOST).extension(8), None);
        let hours = |form: &str| {
            (node.metric(&format!("kms_node_server_certificate_expires_seconds{{form=\"{form}\"}}")).unwrap() / 3600.0).round()
        };
        assert_eq!((hours("attested"), hours("plain")), (1.0, 12.0));
    }

    let restart_with = |cluster: &mut Cluster, before: &str, after: &str| {
        let node = cluster.node(1);
        node.kill();
        node.reconfigure(before, after).unwrap();
        node.start().unwrap();
    };
    restart_with(&mut cluster, r#""127.0.0.1", "localhost""#, r#""foreign.test""#);
    cluster.wait_ready(FORMING).unwrap();
    await_readiness(cluster.node(1), 503, "HOST_NOT_GRANTED");
    let code = |path| http::get(cluster.node(1).admin, path).unwrap().0;
    assert_eq!(["/readyz", "/readyz/native"].map(code), [503, 200]);

    cluster.node(2).kill();
    cluster.node(1).reconfigure(PLAIN_HOST, "127.0.0.1").unwrap();
    restart_with(&mut cluster, "foreign.test", "kms.test");
    cluster.resume_when_waiting(&[1]).unwrap();
    cluster.wait_ready(FORMING).unwrap();
    assert!(presented(cluster.node(1), "kms.test").extension(8).is_some());
    assert_eq!(presented(cluster.node(1), "127.0.0.1").extension(8), None);
}
