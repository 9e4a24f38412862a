//! `dstack secret inspect`: who can open a file. It needs no key and no node.

use std::path::PathBuf;

use clap::Args;
use dstack_protocol::file::WrappedKey;
use dstack_protocol::printable::line;
use dstack_protocol::{UnixMillis, Wire as _};
use dstack_sealed::{Digests, SealedError, Signature};
use dstack_threshold::decryption::VerifiedKey;

use crate::failure::CommandResult;
use crate::files;
use crate::policy::description::utc;
use crate::sealed_file::{failure, open, progress, signature_path};

#[derive(Args)]
pub(crate) struct Arguments {
    /// The sealed file. Its signature is read from FILE.sig.
    file: PathBuf,
}

pub(super) fn run(Arguments { file }: &Arguments) -> CommandResult {
    let (header, payload) = open(file)?;
    let mut text = String::from_iter(header.keys.iter().map(describe));
    for tag in &header.other_tags {
        text += &format!("ALSO opens for the holder of an age identity of type {}, without the cluster and unlogged\n", line(tag));
    }
    text += "also opens for t nodes together, for a quorum of custodians, and for k operators who admit a build of their own\n";

    let verify = || {
        header.keys.iter().try_for_each(|key| VerifiedKey::verify(key).map(drop))?;
        let signers = Vec::from_iter(header.keys.iter().filter_map(|key| key.label.signer));
        if signers.is_empty() {
            return Ok("signature=none\n");
        }
        let signature = files::read(&signature_path(file), Signature::BYTES_MAX).map_err(|_| SealedError::SignatureMissing)?;
        let signature = Signature::decode(&signature).map_err(|_| SealedError::SignatureInvalid)?;
        let signed = signers.iter().map(|signer| signature.verify(&header, signer)).collect::<Result<Vec<_>, _>>()?;
        let found = Digests::of(&header, progress("verifying", payload.get_ref()).wrap_read(payload))?;
        if signed.contains(&found) { Ok("signature=valid\n") } else { Err(SealedError::Altered) }
    };
    match verify() {
        Ok(verdict) => Ok(text + verdict),
        Err(error) => Err(failure(file, &error).with_stdout(text)),
    }
}

fn describe(WrappedKey { label, .. }: &WrappedKey) -> String {
    let listed = |hashes: &[[u8; 32]], otherwise: &str| match hashes {
        [] => otherwise.to_owned(),
        hashes => Vec::from_iter(hashes.iter().map(hex::encode)).join(&format!("\n{:16}", "")),
    };
    let any_os = if label.compose_hashes.is_empty() { "ANY that the operators allow" } else { "only a Nitro Enclave" };
    let rows = [
        ("cluster", label.cluster_id.to_string()),
        ("root", format!("generation {}, pk_enc {}", label.generation, hex::encode(label.pk_enc))),
        ("compose hash", listed(&label.compose_hashes, "ANY that the operators allow")),
        ("os image", listed(&label.os_images, any_os)),
        (
            "until",
            label.not_after_s.map_or("that generation is destroyed".to_owned(), |second| utc(UnixMillis(second.saturating_mul(1000)))),
        ),
        ("signer", label.signer.map_or("NONE: anybody can have made this file".to_owned(), hex::encode)),
    ];
    let rows = String::from_iter(rows.map(|(name, value)| format!("  {name:<13} {value}\n")));
    format!("`{}`, version {}, opens for app {}\n{rows}", label.name, label.version, label.app_id)
}
