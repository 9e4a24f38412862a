//! The smallest client: one request for the app's secp256k1 key.

use anyhow::Context as _;
use clap::Parser;
use dstack_examples::Guest;
use dstack_protocol::release::{KeyClass, KeyRequest};

/// Print the app's secp256k1 public key, which is the same at every boot
#[derive(Parser)]
struct Arguments {
    #[command(flatten)]
    guest: Guest,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let Arguments { guest } = Arguments::parse();
    // The client fails over between nodes, verifies the receipt and each holder's proof, and combines the key in this process.
    let mut released = guest.client(None)?.release(&guest.app_id, &[KeyRequest::new(KeyClass::K256, Vec::new())?]).await?;
    eprintln!("combined from the partials of {} holders", released.holders.len());
    let public_key = released.take(KeyClass::K256).and_then(|key| key.public_key()).context("the answer has no secp256k1 key")?;
    println!("{}", hex::encode(public_key));
    Ok(())
}
