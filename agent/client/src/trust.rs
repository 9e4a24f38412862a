//! Trust settings for verifying the evidence of nodes.
//!
//! Owns: reading roots and collateral from files, the allow-list of measurements.
//! Never: trusts a software root that is not configured; fetches collateral.
//!
//! In client mode keys do not depend on these settings: no node learns a key, and the pin authenticates it. Verifying nodes keeps machines
//! outside the cluster from seeing the client's requests and from misleading it.

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use dstack_attest::{AttestError, BUNDLE_BYTES_MAX, CollateralBundle, TcbPolicy, TrustRoots};
use dstack_protocol::TcbStatus;
use dstack_protocol::limits::{MEASUREMENT_BYTES_MAX, MEASUREMENTS_MAX};
use dstack_ratls::AttestVerifier;
use dstack_ratls::attest_verifier::TrustMaterial;
use serde::{Deserialize, Serialize};

use crate::records::Records;

/// The entry of [`Trust::node_measurements`] that stands for all measurements in the cluster's signed records.
pub const OF_OPERATORS: &str = "operators";

/// Largest root certificate that is read, bytes.
const ROOT_BYTES_MAX: usize = 64 * 1024;
const SOFTWARE_ROOTS_MAX: usize = 16;

/// Section `[trust]` of a configuration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Trust {
    /// DER files of software roots. Empty in production: then only hardware is trusted.
    pub software_roots: Vec<PathBuf>,
    /// Collateral bundle (JSON) for the nodes' evidence. Without it only platforms that need no collateral can be verified.
    pub collateral: Option<PathBuf>,
    /// Measurements of nodes, hex or [`OF_OPERATORS`]; one of these must be proven. Empty: any measurement, and the pin alone decides.
    pub node_measurements: Vec<String>,
    /// TCB statuses accepted besides `UpToDate`, by Intel's names.
    pub tcb_also: Vec<String>,
    /// How long a node may be out of date after a TCB recovery, seconds; 0 refuses it at once.
    pub tcb_grace_s: u32,
    /// Whether to accept SEV-SNP nodes whose reports are signed by a cloud provider's key (VLEK).
    pub accept_vlek: bool,
    /// Whether to accept AMD and Google certificate chains without the revocation lists that they name.
    pub accept_missing_crl: bool,
}

impl Default for Trust {
    fn default() -> Self {
        Self {
            software_roots: Vec::new(),
            collateral: None,
            node_measurements: Vec::new(),
            tcb_also: Vec::new(),
            // A TCB recovery must not cut all agents off at once.
            tcb_grace_s: 30 * 86_400,
            accept_vlek: false,
            accept_missing_crl: false,
        }
    }
}

/// Why the trust settings cannot be used. Operator's to fix.
#[non_exhaustive]
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TrustError {
    /// A file cannot be read.
    #[error("cannot read {}: {reason}", .path.display())]
    Unreadable {
        /// Path as configured.
        path: PathBuf,
        /// Error text of the operating system.
        reason: String,
    },
    /// A file is not a root certificate, or not a collateral bundle.
    #[error("{}: {error}", .path.display())]
    Refused {
        /// Path as configured.
        path: PathBuf,
        /// Why its content was rejected.
        error: AttestError,
    },
    /// A setting is out of bounds.
    #[error("trust.{key}: expected {expected}, got {got}")]
    Setting {
        /// Configuration key of the setting.
        key: &'static str,
        /// Description of the allowed values.
        expected: String,
        /// The rejected value.
        got: String,
    },
}

impl Trust {
    /// Reads the software roots and the collateral bundle.
    ///
    /// # Errors
    /// [`TrustError`].
    pub fn material(&self) -> Result<TrustMaterial, TrustError> {
        if self.software_roots.len() > SOFTWARE_ROOTS_MAX {
            return Err(setting("software_roots", format!("at most {SOFTWARE_ROOTS_MAX}"), self.software_roots.len().to_string()));
        }
        let mut roots = TrustRoots::production();
        for path in &self.software_roots {
            let der = read(path, ROOT_BYTES_MAX)?;
            roots = roots.with_software_root(&der).map_err(|error| TrustError::Refused { path: path.clone(), error })?;
        }
        let collateral = match &self.collateral {
            None => CollateralBundle::empty(),
            Some(path) => CollateralBundle::parse(&read(path, BUNDLE_BYTES_MAX)?)
                .map_err(|error| TrustError::Refused { path: path.clone(), error })?,
        };
        let mut allowed = vec![TcbStatus::UpToDate];
        for name in &self.tcb_also {
            match TcbStatus::from_name(name) {
                Some(status) if !matches!(status, TcbStatus::None | TcbStatus::Revoked) => allowed.push(status),
                _ => return Err(setting("tcb_also", "Intel's names of statuses, without Revoked".to_owned(), name.clone())),
            }
        }
        let tcb = TcbPolicy::allowing(&allowed).with_grace_ms(u64::from(self.tcb_grace_s) * 1000);
        let tcb = if self.accept_vlek { tcb.accepting_vlek() } else { tcb };
        let tcb = if self.accept_missing_crl { tcb.accepting_missing_crl() } else { tcb };
        Ok(TrustMaterial { roots, collateral, tcb })
    }

    /// Builds the verifier of the nodes' evidence, for a caller without records.
    ///
    /// # Errors
    /// [`TrustError`].
    pub fn verifier(&self) -> Result<Arc<AttestVerifier>, TrustError> {
        self.verifier_with(None)
    }

    /// Builds a verifier for which [`OF_OPERATORS`] follows `records`.
    ///
    /// # Errors
    /// [`TrustError`].
    pub fn verifier_with(&self, records: Option<&Records>) -> Result<Arc<AttestVerifier>, TrustError> {
        self.verifier_from(self.material()?, records)
    }

    /// As [`Self::verifier_with`], for the result of [`Self::material`] after [`crate::collateral::renew`].
    ///
    /// # Errors
    /// [`TrustError`].
    pub fn verifier_from(&self, material: TrustMaterial, records: Option<&Records>) -> Result<Arc<AttestVerifier>, TrustError> {
        let measurements = self.measurements()?;
        let records = records.filter(|_| self.node_measurements.iter().any(|text| text == OF_OPERATORS)).cloned();
        Ok(if self.node_measurements.is_empty() {
            verifier_of(material, measurements)
        } else {
            restricted(material, measurements, records)
        })
    }

    fn measurements(&self) -> Result<Vec<Vec<u8>>, TrustError> {
        let wrong =
            |got: &str| setting("node_measurements", format!("at most {MEASUREMENTS_MAX} hex texts"), got.chars().take(80).collect());
        if self.node_measurements.len() > MEASUREMENTS_MAX {
            return Err(wrong(&self.node_measurements.len().to_string()));
        }
        let decoded = |text: &String| match hex::decode(text.trim_start_matches("0x")) {
            Ok(bytes) if !bytes.is_empty() && bytes.len() <= MEASUREMENT_BYTES_MAX => Ok(bytes),
            _ => Err(wrong(text)),
        };
        self.node_measurements.iter().filter(|text| *text != OF_OPERATORS).map(decoded).collect()
    }
}

/// A verifier that accepts nodes with one of these measurements, or any node if the list is empty.
pub fn verifier_of(material: TrustMaterial, measurements: Vec<Vec<u8>>) -> Arc<AttestVerifier> {
    if measurements.is_empty() { Arc::new(AttestVerifier::new(material)) } else { restricted(material, measurements, None) }
}

/// A verifier that accepts only these measurements and those in `records`.
fn restricted(material: TrustMaterial, measurements: Vec<Vec<u8>>, records: Option<Records>) -> Arc<AttestVerifier> {
    let acceptance = move |_role, identity: &dstack_attest::VerifiedIdentity| {
        let directory = records.as_ref().and_then(Records::directory);
        let signed = directory.iter().flat_map(|directory| directory.allowed_nodes()).filter(|node| node.platform == identity.platform());
        let allowed: Vec<&Vec<u8>> = measurements.iter().chain(signed.map(|node| &node.measurement)).collect();
        if identity.allowed_names(|node| allowed.contains(&&node.measurement)).next().is_some() {
            return Ok(());
        }
        Err(format!("node measurement {} is none of the {} allowed ones", hex::encode(identity.measurement()), allowed.len()))
    };
    Arc::new(AttestVerifier::new(material).with_acceptance(Box::new(acceptance)))
}

fn setting(key: &'static str, expected: String, got: String) -> TrustError {
    TrustError::Setting { key, expected, got }
}

fn read(path: &Path, bytes_max: usize) -> Result<Vec<u8>, TrustError> {
    let unreadable = |reason: String| TrustError::Unreadable { path: path.to_owned(), reason };
    let file = File::open(path).map_err(|error| unreadable(error.to_string()))?;
    let mut bytes = Vec::new();
    let limit = u64::try_from(bytes_max).unwrap_or(u64::MAX).saturating_add(1);
    file.take(limit).read_to_end(&mut bytes).map_err(|error| unreadable(error.to_string()))?;
    if bytes.len() > bytes_max { Err(unreadable(format!("more than {bytes_max} bytes"))) } else { Ok(bytes) }
}

#[cfg(test)]
mod tests {
    use dstack_attest::{AttestError, VerifiedIdentity, VerifyContext, X509Pool, verify};
    use dstack_emulator::SoftwareRoots;
    use dstack_protocol::governance::{ActionKind, Object};
    use dstack_protocol::{Platform, UnixMillis};
    use dstack_ratls::client::ClientDialer;
    use dstack_scripted::{self as scripted, system_now};
    use dstack_test_keys::genesis;

    use super::*;
    use crate::records::tests::{action, proof, signed};

    /// A self-made AMD hierarchy and a report that a VLEK signed: `core/attest/tests/snp`.
    const ARK: &[u8] = include_bytes!("../../../core/attest/tests/snp/ark.der");
    const AMD_LIST: &[u8] = include_bytes!("../../../core/attest/tests/snp/crl-none.der");
    const VLEK_EVIDENCE: &[u8] = include_bytes!("../../../core/attest/tests/snp/vlek-evidence.bin");
    /// 2026-06-01.
    const NOW: UnixMillis = UnixMillis(1_780_272_000_000);

    #[tokio::test(flavor = "multi_thread")]
    async fn a_build_that_the_operators_allow_later_is_accepted_only_if_the_list_follows_them() {
        let (dir, roots) = (tempfile::tempdir().unwrap(), SoftwareRoots::generate(system_now()).unwrap());
        let (root, bundle) = (dir.path().join("root.der"), dir.path().join("collateral.json"));
        std::fs::write(&root, roots.tdx_root_der()).unwrap();
        std::fs::write(&bundle, roots.bundle()).unwrap();
        let cluster = scripted::Cluster::under(roots);
        let (node, genesis) = (cluster.node().await, genesis::document(3));
        let records = Records::open(genesis.cluster_id(), None, None);
        let [following, fixed] = [OF_OPERATORS, "aa"].map(|entry| {
            let (software_roots, collateral) = (vec![root.clone()], Some(bundle.clone()));
            let trust = Trust { software_roots, collateral, node_measurements: vec![entry.to_owned()], ..Trust::default() };
            ClientDialer::new(None, trust.verifier_with(Some(&records)).unwrap(), Arc::new(system_now)).unwrap()
        });
        let address = node.url.authority().parse().unwrap();
        let accepts = async |dialer: &ClientDialer| dialer.connect(address, std::time::Duration::from_secs(30)).await.is_ok();
        assert!(!accepts(&following).await, "there are no records");

        let object = Object::Measurement(cluster.node_measurement());
        let allow = action(&genesis, ActionKind::AllowNodeMeasurement, object, 0, vec![Platform::Tdx as u8]);
        records.accept(&genesis, &proof(signed(allow, 0, &[1, 2]))).unwrap();
        assert_eq!((accepts(&following).await, accepts(&fixed).await), (true, false));
    }

    #[test]
    fn vlek_and_missing_crls_are_accepted_only_if_configured() {
        let dir = tempfile::tempdir().unwrap();
        let (ark, file) = (dir.path().join("ark.der"), dir.path().join("collateral.json"));
        std::fs::write(&ark, ARK).unwrap();
        let pool = X509Pool::new(Vec::new(), vec![AMD_LIST.to_vec()]).unwrap();
        std::fs::write(&file, CollateralBundle::compose(&std::collections::BTreeMap::new(), &pool).unwrap().bytes()).unwrap();
        let verify_root = |with_list: bool, accept_vlek, accept_missing_crl| -> Result<VerifiedIdentity, AttestError> {
            let collateral = with_list.then(|| file.clone());
            let trust = Trust { software_roots: vec![ark.clone()], collateral, accept_vlek, accept_missing_crl, ..Trust::default() };
            let TrustMaterial { roots, collateral, tcb } = trust.material().unwrap();
            verify(VLEK_EVIDENCE, &VerifyContext { now: NOW, roots: &roots, collateral: &collateral, tcb: &tcb })
        };
        assert!(verify_root(true, true, false).unwrap().tcb().vlek);
        assert!(verify_root(false, true, true).is_ok());
        assert!(matches!(verify_root(true, false, false), Err(AttestError::GuestPolicy { .. })));
        assert!(matches!(verify_root(false, false, true), Err(AttestError::GuestPolicy { .. })));
        assert!(matches!(verify_root(false, true, false), Err(AttestError::CrlMissing { .. })));
    }
}
