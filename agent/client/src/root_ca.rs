//! Root CA certificate of the cluster, fetched in client mode (`GET /v1/root-ca`) and checked against the pin.
//!
//! Never: returns a certificate if the pin has no `ca_pub` to check it against.
//! Source: threshold.md §5.2; dstack/util-and-deploy.md §2 (`ca_cert`).

use dstack_certificates::pem;
use dstack_certificates::read::Certificate;
use dstack_protocol::Wire;
use dstack_protocol::codec::{DecodeError, Reader, Writer};
use dstack_protocol::rpc::{PATH_ROOT_CA, ROOT_CA_BYTES_MAX};
use hyper::Method;

use crate::channel::NodeRequest;
use crate::client::KmsClient;
use crate::error::{ClientError, NodeFault};
use crate::failover::first_answer;

/// Response: the certificate, DER.
struct Answer(Vec<u8>);

impl Wire for Answer {
    const BYTES_MAX: usize = ROOT_CA_BYTES_MAX;

    fn write(&self, w: &mut Writer) {
        w.raw(&self.0);
    }

    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self(r.rest().to_vec()))
    }
}

/// Self-signed CA certificate of the pinned key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RootCertificate {
    /// The certificate, PEM.
    pub pem: String,
    /// Its SubjectPublicKeyInfo, DER.
    pub spki: Vec<u8>,
}

impl KmsClient {
    /// Fetches the cluster's root CA certificate; `None` if the pin has no `ca_pub`.
    ///
    /// # Errors
    /// [`ClientError`]; its faults contain [`NodeFault::RootCa`] for a certificate of another key.
    pub async fn root_ca(&self) -> Result<Option<RootCertificate>, ClientError> {
        let (generation, Some(pinned)) = self.presented_ca() else { return Ok(None) };
        let path = if generation.0 == 0 { PATH_ROOT_CA.to_owned() } else { format!("{PATH_ROOT_CA}/{generation}") };
        let pinned = pinned.spki().ok_or(ClientError::CaPub)?;
        let (request_id, timeout) = (self.begin()?, self.settings().request_timeout);
        let node_request = NodeRequest { method: Method::GET, path: &path, body: Vec::new().into(), request_id: &request_id, timeout };
        let (node_request, pinned) = (&node_request, &pinned);
        let order = self.nodes().order();
        let outcome = first_answer(&order, self.settings().hedge_after, |index| async move {
            let Answer(der) = self.anonymous().ask(self.nodes(), index, node_request).await?;
            verify_root(&der, pinned).map_err(|fault| self.reject_answer(index, fault))
        });
        outcome.await.map(|(_, root)| Some(root)).map_err(|faults| self.failed(faults))
    }
}

fn verify_root(der: &[u8], pinned: &[u8]) -> Result<RootCertificate, NodeFault> {
    let wrong = |reason| NodeFault::RootCa { reason };
    let certificate = Certificate::read(der).map_err(|_| wrong("it is no certificate"))?;
    let spki = certificate.key().spki();
    if spki != pinned {
        return Err(wrong("it is of another key"));
    }
    if certificate.ca().is_none() {
        return Err(wrong("it is of no CA"));
    }
    certificate.signed_by(certificate.key()).map_err(|_| wrong("it is not signed by its own key"))?;
    Ok(RootCertificate { pem: pem::certificate(der), spki })
}
