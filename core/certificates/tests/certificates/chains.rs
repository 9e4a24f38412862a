//! Path validation tests: this crate, openssl and webpki must accept and refuse the same chains.

use dstack_certificates::CertificateError;
use dstack_certificates::leaf::AppLeaf;
use dstack_certificates::path;
use dstack_certificates::read::{AppLeafCertificate, Certificate, RootCa};
use dstack_protocol::sign::ServerForm;
use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyUsagePurpose, SanType};

use crate::support::{APP, NOW_S, Purpose, Root, key, openssl, webpki};

fn strings(hosts: &[&str]) -> Vec<String> {
    hosts.iter().map(|host| (*host).to_owned()).collect()
}

/// Results of the three validators: this crate, openssl, webpki.
fn validate_with_all(chain: &[&[u8]], root: &RootCa, purpose: Purpose<'_>, now_s: u64) -> [Result<(), String>; 3] {
    let read: Vec<Certificate> = chain.iter().map(|der| Certificate::read(der).unwrap()).collect();
    let ours = path::verify(&read.iter().collect::<Vec<_>>(), root, now_s).map_err(|error| error.to_string());
    let whole: Vec<&[u8]> = chain.iter().copied().chain([root.certificate().der()]).collect();
    [ours, openssl(&whole, purpose, now_s), webpki(&whole, purpose, now_s)]
}

#[track_caller]
fn all_accept(chain: &[&[u8]], root: &RootCa, purpose: Purpose<'_>, now_s: u64) {
    assert_eq!(validate_with_all(chain, root, purpose, now_s), [const { Ok(()) }; 3]);
}

#[track_caller]
fn all_refuse(chain: &[&[u8]], root: &RootCa, purpose: Purpose<'_>, now_s: u64) {
    let results = validate_with_all(chain, root, purpose, now_s);
    assert!(results.iter().all(Result::is_err), "{results:?}");
}

/// Issues an app's leaf from default fields altered by `change`. The default lists are leaked, so that a test can replace any of them by a
/// shorter-lived one.
fn app_leaf<'a>(root: &Root, change: impl FnOnce(&mut AppLeaf<'a>)) -> Result<Vec<u8>, CertificateError> {
    let alt_names: &'static [String] = Box::leak(strings(&["web.example", "10.1.2.3"]).into_boxed_slice());
    let reserved: &'static [String] = Box::leak(strings(&["kms.example", "10.0.0.1", "2001:db8::7"]).into_boxed_slice());
    let public: &'static dstack_certificates::PublicKey = Box::leak(Box::new(*key(10).public()));
    let mut leaf: AppLeaf<'a> = AppLeaf {
        app_id: &APP,
        key: public,
        subject: "web.example",
        organization: Some("Acme"),
        alt_names,
        server_auth: true,
        client_auth: true,
        attestation: Some(b"attestation"),
        app_info: Some(b"info"),
        not_before_s: None,
        not_after_s: None,
        now_s: NOW_S + 1000,
        serial: [0; 16],
        reserved_hosts: reserved,
    };
    change(&mut leaf);
    leaf.issue(&root.app_ca(), &key(2))
}

#[test]
fn servers_of_a_node_are_trusted_under_the_root() {
    for root in Root::both() {
        let anchor = root.root_ca();
        let server = root.server(ServerForm::Attested);
        let (leaf, purpose) = ([server.der()], Purpose::Server("kms.example"));
        for host in ["kms.example", "10.0.0.1", "2001:db8::7"] {
            all_accept(&leaf, &anchor, Purpose::Server(host), NOW_S);
        }
        all_accept(&[root.server(ServerForm::Plain).der()], &anchor, purpose, NOW_S);
        let (begin, end) = (NOW_S - 3600, NOW_S + 12 * 3600);
        all_accept(&leaf, &anchor, purpose, begin);
        all_accept(&leaf, &anchor, purpose, end - 1);
        all_refuse(&leaf, &anchor, purpose, end + 1);
        all_refuse(&leaf, &anchor, purpose, begin - 1);
        let [ed25519, p256] = Root::both();
        let other = if matches!(root, Root::P256(_)) { ed25519 } else { p256 };
        all_refuse(&leaf, &other.root_ca(), purpose, NOW_S);
    }
}

/// A leaf that this crate would not issue, signed with the key `key(by)` of `ca`.
fn rogue(ca: &Certificate, by: u8, change: impl FnOnce(&mut CertificateParams)) -> Vec<u8> {
    let mut issuer = CertificateParams::default();
    issuer.distinguished_name = rcgen::DistinguishedName::new();
    issuer.distinguished_name.push(DnType::CommonName, ca.common_name());
    issuer.distinguished_name.push(DnType::OrganizationName, ca.organization().unwrap());
    let mut params = CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, "leaf");
    params.use_authority_key_identifier_extension = true;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    params.not_before = rcgen::date_time_ymd(2027, 1, 1);
    params.not_after = rcgen::date_time_ymd(2028, 1, 1);
    change(&mut params);
    params.signed_by(key(9).public(), &Issuer::from_params(&issuer, key(by))).unwrap().der().to_vec()
}

#[test]
fn s8_a_server_key_is_no_ca_no_client_and_no_other_host() {
    for root in Root::both() {
        let (anchor, server) = (root.root_ca(), root.server(ServerForm::Attested));
        for purpose in [Purpose::Client, Purpose::Server("a.kms.example"), Purpose::Server("10.0.0.2")] {
            let [_, openssl, webpki] = validate_with_all(&[server.der()], &anchor, purpose, NOW_S);
            assert!(openssl.is_err() && webpki.is_err());
        }
        let below = rogue(&server, 3, |params| params.subject_alt_names = vec![SanType::DnsName("kms.example".try_into().unwrap())]);
        all_refuse(&[&below, server.der()], &anchor, Purpose::Server("kms.example"), NOW_S);
    }
}

/// A node that serves an app holds the app's CA key for a moment; a compromised node may keep it.
#[test]
fn s8_an_apps_ca_names_no_node() {
    for root in Root::both() {
        let anchor = root.root_ca();
        let ca = root.app_ca();
        for (name, fine) in [
            ("web.example", true),
            ("10.0.0.2", true),
            ("badkms.example", true),
            ("kms.example", false),
            ("a.kms.example", false),
            ("10.0.0.1", false),
            ("2001:db8::7", false),
        ] {
            let alternative = name.parse().map_or_else(|_| SanType::DnsName(name.try_into().unwrap()), SanType::IpAddress);
            let leaf = rogue(ca.certificate(), 2, |params| params.subject_alt_names = vec![alternative]);
            let chain = [leaf.as_slice(), ca.certificate().der()];
            if fine {
                all_accept(&chain, &anchor, Purpose::Server(name), NOW_S);
            } else {
                all_refuse(&chain, &anchor, Purpose::Server(name), NOW_S);
            }
        }
    }
}

#[test]
fn no_ca_grows_below_an_apps() {
    for root in Root::both() {
        let ca = root.app_ca();
        let below = rogue(ca.certificate(), 2, |params| {
            params.is_ca = IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
            params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
            params.extended_key_usages.clear();
            params.distinguished_name.push(DnType::OrganizationName, "x");
        });
        let below_read = Certificate::read(&below).unwrap();
        let leaf = rogue(&below_read, 9, |params| params.subject_alt_names = vec![SanType::DnsName("web.example".try_into().unwrap())]);
        all_refuse(&[&leaf, &below, ca.certificate().der()], &root.root_ca(), Purpose::Server("web.example"), NOW_S);
    }
}

#[test]
fn leaves_of_an_app_hang_under_its_own_ca() {
    for root in Root::both() {
        let anchor = root.root_ca();
        let ca = root.app_ca();
        let leaf = app_leaf(&root, |_| {}).unwrap();
        for purpose in [Purpose::Server("web.example"), Purpose::Server("10.1.2.3"), Purpose::Client] {
            all_accept(&[&leaf, ca.certificate().der()], &anchor, purpose, NOW_S);
        }
        let read = AppLeafCertificate::read(&leaf).unwrap();
        let certificate = read.certificate();
        assert_eq!((read.app_id(), certificate.usage()), (&APP, Some("app:custom")));
        assert_eq!((certificate.extension(8), certificate.extension(9)), (Some(&b"attestation"[..]), Some(&b"info"[..])));
        assert_eq!((certificate.common_name(), certificate.organization()), ("web.example", Some("Acme")));
        assert_eq!(certificate.validity_s(), (NOW_S + 1000 - 3600, NOW_S + 1000 + 3650 * 86_400));
        assert_eq!(certificate.key_ids().1, ca.certificate().key_ids().0);
        // A leaf has only the usages that were requested.
        let plain = app_leaf(&root, |leaf| (leaf.server_auth, leaf.client_auth, leaf.attestation) = (false, false, None)).unwrap();
        let plain = AppLeafCertificate::read(&plain).unwrap();
        assert_eq!((plain.certificate().usages(), plain.certificate().extension(8)), ((false, false), None));
        let serving = app_leaf(&root, |leaf| leaf.client_auth = false).unwrap();
        let results = validate_with_all(&[&serving, ca.certificate().der()], &anchor, Purpose::Client, NOW_S);
        assert!(results[1].is_err() && results[2].is_err(), "{results:?}");
        assert!(AppLeafCertificate::read(root.server(ServerForm::Plain).der()).is_err());
    }
}

#[test]
fn an_app_asks_for_what_it_may_have() {
    let root = &Root::both()[0];
    let reserved = ["kms.example", "KMS.example", "kms.example.", "*.example", "k*.example", "*ms.EXAMPLE.", "10.0.0.1", "::ffff:10.0.0.1"];
    // The CA may not certify names below a node's host either.
    let below = ["a.kms.example", "*.kms.example", "*.*.KMS.example."];
    let spelled_otherwise = ["2001:db8::7", "2001:DB8::7", "2001:db8:0:0::7", "2001:0db8:0000:0000:0000:0000:0000:0007"];
    for name in reserved.into_iter().chain(below).chain(spelled_otherwise) {
        let names = strings(&["fine.example", name]);
        let got = app_leaf(root, |leaf| leaf.alt_names = &names);
        assert_eq!(got, Err(CertificateError::ReservedHost(name.to_owned())));
        // A client that finds no alternative names may use the common name.
        let got = app_leaf(root, |leaf| (leaf.subject, leaf.alt_names) = (name, &[]));
        assert_eq!(got, Err(CertificateError::ReservedHost(name.to_owned())));
    }
    for name in ["kms.example\0.other", "a\nb", "\u{7f}"] {
        let names = strings(&[name]);
        assert!(matches!(app_leaf(root, |leaf| leaf.alt_names = &names), Err(CertificateError::Field { field: "names", .. })), "{name:?}");
    }
    let names = strings(&["badkms.example", "*.other", "*.*.example", "kms.example.com", "2001:db8::8", "*"]);
    assert!(app_leaf(root, |leaf| leaf.alt_names = &names).is_ok());
    let other = dstack_protocol::AppId([9; 20]);
    assert!(matches!(app_leaf(root, |leaf| leaf.app_id = &other), Err(CertificateError::Field { field: "app id", .. })));
    let dates = |begin, end| app_leaf(root, |leaf| (leaf.not_before_s, leaf.not_after_s) = (Some(begin), Some(end)));
    let read = |der: Vec<u8>| Certificate::read(&der).unwrap().validity_s();
    assert_eq!(dates(NOW_S, NOW_S + 60).map(read), Ok((NOW_S, NOW_S + 60)));
    let (ca_begin, ca_end) = root.app_ca().certificate().validity_s();
    assert_eq!(dates(0, u64::MAX).map(read), Ok((ca_begin, ca_end)), "cut to those of the CA");
    assert!(matches!(dates(NOW_S + 60, NOW_S), Err(CertificateError::Field { field: "not_after", .. })));
    let unicode = strings(&["bücher.example"]);
    assert!(matches!(app_leaf(root, |leaf| leaf.alt_names = &unicode), Err(CertificateError::Build(_))));
}
