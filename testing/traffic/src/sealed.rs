//! Unsigned sealed files, made and opened through the libraries.

use std::path::Path;

use dstack_client::sealed::{Expected, Header, Recipient, seal};
use dstack_client::{ClientError, KmsClient, ReleasedKeys};
use dstack_protocol::file::{Label, WrappedKey};
use dstack_protocol::{AppId, ClusterId, Generation, RefusalCode};
use hex::FromHex as _;

use crate::workload::{Workload, runtime};

const PLAINTEXT: &[u8] = b"sk-0123456789";

/// A label for any version of an app, under the roots of the pin in this file.
pub fn label(pin: &Path, app_id: AppId) -> Label {
    let pin: serde_json::Value = serde_json::from_slice(&std::fs::read(pin).unwrap()).unwrap();
    let bytes = |name: &str| <[u8; 32]>::from_hex(pin[name].as_str().unwrap()).unwrap();
    Label {
        cluster_id: ClusterId(bytes("cluster_id")),
        generation: Generation(pin["generation"].as_u64().unwrap().try_into().unwrap()),
        pk_enc: bytes("pk_enc"),
        app_id,
        name: "api-key".to_owned(),
        signer: None,
        version: 1,
        not_after_s: None,
        compose_hashes: Vec::new(),
        os_images: Vec::new(),
    }
}

/// A small file with one recipient.
pub struct SealedFile {
    pub bytes: Vec<u8>,
    pub wrapped: WrappedKey,
}

impl SealedFile {
    pub fn new(label: &Label) -> Self {
        let mut bytes = Vec::new();
        seal(&[Recipient::new(label).unwrap()], &mut { PLAINTEXT }, &mut bytes).unwrap();
        Self { wrapped: Header::read(&mut bytes.as_slice()).unwrap().keys.remove(0), bytes }
    }

    /// Opens the file, and compares its plaintext.
    pub async fn open(&self, client: &KmsClient) -> Result<ReleasedKeys, ClientError> {
        let Label { cluster_id, app_id, ref name, .. } = self.wrapped.label;
        let (expected, mut plaintext) = (Expected { cluster_id, app_id, name, signer: None, min_version: 0 }, Vec::new());
        let released = client.open_file(self.bytes.as_slice(), None, &expected, &mut plaintext).await?;
        assert_eq!(plaintext, PLAINTEXT);
        Ok(released)
    }

    /// The refusal that a new client of these nodes gets, or `None` if the file opens.
    pub fn refusal(&self, guest: &Workload, urls: &str) -> Option<RefusalCode> {
        let error = runtime().block_on(async { self.open(&guest.client(urls)).await }).err()?;
        Some(error.refusal().unwrap_or_else(|| panic!("no refusal, but {error}")).code)
    }
}
