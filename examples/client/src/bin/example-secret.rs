//! Opening of a file that its owner has sealed for this app.

use std::fs;

use anyhow::Context as _;
use clap::Parser;
use dstack_client::sealed::Expected;
use dstack_examples::Guest;
use hex::FromHex as _;

/// Open NAME.age, from `dstack secret seal`, and print the size of its plaintext
#[derive(Parser)]
struct Arguments {
    #[command(flatten)]
    guest: Guest,
    /// The owner's public key, 64 hex digits
    #[arg(long)]
    signer: String,
    name: String,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let Arguments { guest, signer, name } = Arguments::parse();
    let read = |file: String| fs::read(&file).with_context(|| format!("cannot read {file}"));
    let (file, signature) = (read(format!("{name}.age"))?, read(format!("{name}.age.sig"))?);
    let client = guest.client(None)?;

    // The host supplies both files. The name and the signer must therefore come from measured code or configuration.
    let signer = Some(<[u8; 32]>::from_hex(&signer).context("--signer")?);
    let expected = Expected { cluster_id: client.pin().cluster_id, app_id: guest.app_id, name: &name, signer, min_version: 0 };
    // `open_file` streams a file that is too large for memory.
    let secret = client.open_secret(&file, Some(&signature), &expected).await?;
    println!("{name} has {} bytes", secret.len());
    Ok(())
}
