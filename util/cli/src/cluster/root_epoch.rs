//! `dstack cluster root-epoch`: the cluster's roots in the form in which a dstack authority registers them.
//!
//! Never: asks a node. A registration is permanent, so the keys come from the pin, which `cluster init` verified with all nodes.
//! Source: dstack/0.6.7.md §6, §12; ADR 0048.

use std::path::PathBuf;

use dstack_certificates::PublicKey;
use dstack_protocol::authorization::root_chain_hashes;
use dstack_protocol::genesis::CaAlgorithm;
use serde_json::Value;

use super::folder::ClusterFolder;
use crate::context::GenesisArgument;
use crate::failure::{CommandResult, Failure};
use crate::{args, files};

pub(crate) const HELP: &str = "An authority of dstack 0.6.4 or later approves guests only for the KMS whose roots it has registered.
Pass ca_pubkey and k256_pubkey to `registerRootEpoch` of a DstackKms contract, with the URL at which you publish the genesis
folder and the pin. Once that epoch is active, the authority's `GET /` must show chain_hash as `rootEpochHash`.

Example: dstack cluster root-epoch --genesis cluster --pin pin.json";

#[derive(clap::Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    genesis: GenesisArgument,
    /// Pin written by `cluster init`. For a later root epoch, give the pins of all generations up to it, oldest first.
    #[arg(long, required = true)]
    pin: Vec<PathBuf>,
}

const PIN_BYTES_MAX: usize = 4096;

pub(crate) fn run(arguments: &Arguments) -> CommandResult {
    let folder = ClusterFolder::load(&arguments.genesis)?;
    let mut all = Vec::new();
    for (generation, path) in (0..).zip(&arguments.pin) {
        let pin: Value = serde_json::from_slice(&files::read(path, PIN_BYTES_MAX)?).unwrap_or_default();
        let is_next = pin.get("generation").map_or(Some(0), Value::as_u64) == Some(generation);
        let what = || format!("{} is no pin of this cluster with ca_pub and id_pub of generation {generation}", path.display());
        all.push(
            roots(&folder, &pin).filter(|_| is_next).ok_or_else(|| Failure::wrong(what(), "give what `dstack cluster init` printed"))?,
        );
    }
    let (ca_spki, k256) = all.last().cloned().ok_or_else(|| Failure::usage("no pin is given", "give --pin"))?;
    let hash = root_chain_hashes(all).last().map(hex::encode).unwrap_or_default();
    let mut out = format!("ca_pubkey=0x{}\nk256_pubkey=0x{}\nchain_hash=0x{hash}\n", hex::encode(ca_spki), hex::encode(k256));
    if folder.genesis.ca_algorithm == CaAlgorithm::Ed25519 {
        out += "warning: dstack's contracts refuse this Ed25519 root; with them, set api = \"boot-auth\" in section [authority]\n";
    }
    Ok(out)
}

/// The root CA's SPKI and the identity key, if the pin belongs to this cluster.
fn roots(folder: &ClusterFolder, pin: &Value) -> Option<(Vec<u8>, [u8; 33])> {
    let bytes = |name: &str| args::hex_bytes(pin.get(name)?.as_str()?).ok();
    let ca = PublicKey::root(folder.genesis.ca_algorithm, &bytes("ca_pub")?).ok()?;
    let k256 = bytes("id_pub")?.try_into().ok()?;
    (bytes("cluster_id")? == folder.cluster_id.0).then(|| (ca.spki(), k256))
}
