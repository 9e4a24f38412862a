//! Probe of the Nitro Security Module through the production device code.
//!
//! It reports the module's description and the outcome of requests at the size limits. The test checks the values.

use std::path::Path;

use anyhow::Context as _;
use dstack_tee::nsm::DocumentRequest;
use dstack_tee::options::NSM;
use dstack_tee::{Device as _, NsmDevice};

use crate::console::report;

pub(crate) fn probe() -> anyhow::Result<()> {
    let device = NsmDevice::open(Path::new(NSM)).context("nsm")?;
    report("nsm", &format!("{:?}", device.facts()));
    let description = device.describe()?;
    report("measurement", &hex::encode(&description.measurement));
    report("parent", &hex::encode(&description.platform_identity));
    report("image-hash", &hex::encode(device.image_hash()));
    report("random", &device.random()?.len().to_string());
    // Requests at the documented limits, then one byte beyond each.
    report("at-limits", &outcome(device.document(request(512, 512, 1024))));
    for (name, sizes) in [("user-data", (513, 0, 0)), ("nonce", (0, 513, 0)), ("public-key", (0, 0, 1025))] {
        report(&format!("beyond-{name}"), &outcome(device.document(request(sizes.0, sizes.1, sizes.2))));
    }
    Ok(())
}

fn request(user_data: usize, nonce: usize, public_key: usize) -> DocumentRequest {
    let part = |bytes: usize| (bytes > 0).then(|| vec![0x5a; bytes]);
    DocumentRequest { user_data: part(user_data), nonce: part(nonce), public_key: part(public_key) }
}

fn outcome(document: Result<Vec<u8>, dstack_tee::TeeError>) -> String {
    match document {
        Ok(document) => format!("document of {} bytes", document.len()),
        Err(error) => format!("refused: {error}"),
    }
}
