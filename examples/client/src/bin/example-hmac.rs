//! Use of a key that is derived for a path, with a stored key check value.

use std::path::PathBuf;

use anyhow::Context as _;
use clap::Parser;
use dstack_client::KcvStore;
use dstack_examples::Guest;
use dstack_protocol::release::{KeyClass, KeyRequest};
use hmac::{Hmac, KeyInit as _, Mac as _};
use sha2::Sha256;

/// Print the HMAC-SHA256 of a message under one of the app's keys
#[derive(Parser)]
struct Arguments {
    #[command(flatten)]
    guest: Guest,
    /// File of key check values; a later run fails if the key differs from that of the first
    #[arg(long)]
    kcv_file: PathBuf,
    /// Path of the key, which the app's policy must allow
    path: String,
    message: String,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let Arguments { guest, kcv_file, path, message } = Arguments::parse();
    let client = guest.client(Some(KcvStore::new(kcv_file)))?;
    // A refusal has a stable code, which `ClientError::refusal` returns; its text names the remedy.
    let mut released = client.release(&guest.app_id, &[KeyRequest::new(KeyClass::Custom, path.into_bytes())?]).await?;
    let key = released.take(KeyClass::Custom).context("the answer has no key for the path")?;
    // The bytes are lent to a closure, and wiped when `key` is dropped.
    let tag = key.bytes().expose(|bytes| Hmac::<Sha256>::new_from_slice(bytes).map(|mac| mac.chain_update(&message).finalize()))?;
    println!("{}", hex::encode(tag.into_bytes()));
    Ok(())
}
