//! `dstack-testkit chain` and `safe`: a chain to rehearse docs/governance.md on.

use std::io::Write as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use dstack_anvil::{Anvil, FIRST_KEY, KIT_VARIABLE, Rpc, Safe};
use dstack_onchain::Address;

use dstack_dev::interrupt::interruptible;

#[derive(clap::Args)]
pub(crate) struct ChainArguments {
    /// Folder that `cargo xtask chain-kit` made.
    #[arg(long, env = KIT_VARIABLE)]
    kit: PathBuf,
    /// The release of dstack whose contracts are imitated.
    #[arg(long, default_value = "0.6.0", value_parser = ["0.5", "0.6.0", "0.6.4", "0.6.5"])]
    contracts: String,
}

#[derive(clap::Args)]
pub(crate) struct SafeArguments {
    /// Address of the Safe.
    safe: Address,
    /// File for Safe's transaction builder.
    file: PathBuf,
    /// Number of owners who sign.
    #[arg(long)]
    signers: usize,
    /// URLs of anvil.
    #[arg(long, env = "DSTACK_PROVIDERS", value_delimiter = ',', required = true)]
    provider: Vec<String>,
    /// Address of Safe's library MultiSendCallOnly.
    #[arg(long, env = "MULTI_SEND")]
    multi_send: Address,
}

pub(crate) fn serve(ChainArguments { kit, contracts }: ChainArguments) -> anyhow::Result<()> {
    interruptible(move |interrupted| {
        let anvil = Anvil::start(&kit, Some(2))?;
        let (contracts, safe, guardian) = (anvil.contracts(&contracts)?, anvil.safe(1..6, 4)?, anvil.safe(6..9, 1)?);
        writeln!(
            std::io::stdout(),
            "export DSTACK_PROVIDERS={} MULTI_SEND={}\nKMS={} APP={} OWNER_KEY={FIRST_KEY}\nSAFE={} GUARDIAN={}",
            anvil.urls().join(","),
            safe.multi_send,
            contracts.kms,
            contracts.app,
            safe.address,
            guardian.address
        )?;
        let _interrupted = interrupted.recv();
        Ok(())
    })
}

pub(crate) fn execute(arguments: &SafeArguments) -> anyhow::Result<()> {
    let read = |path: &Path| anyhow::Ok(serde_json::from_slice(&std::fs::read(path)?)?);
    let batch = read(&arguments.file).with_context(|| arguments.file.display().to_string())?;
    let rpc = Rpc::new(arguments.provider.first().context("no provider")?);
    Ok(Safe { address: arguments.safe, multi_send: arguments.multi_send }.execute(&rpc, &batch, arguments.signers)?)
}
