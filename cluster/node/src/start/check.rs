//! The files that a configuration names: their loading at a start, and `--check-config`.
//!
//! Never: writes a file, or listens.

use std::sync::Arc;

use anyhow::{Context as _, bail};
use dstack_ledger::ClusterDefinition;
use dstack_protocol::genesis::Authority;
use dstack_protocol::recovery::RecoveryFile;
use dstack_protocol::{Refusal, RootTag, Seat, UnixMillis, Wire as _};
use dstack_runtime::clock::{Clock as _, SystemClock};
use dstack_runtime::telemetry::eprint_line;

use crate::adapters::trust::{self, Trust};
use crate::config::Config;
use crate::features::Feature;

/// Opens every file as a start would. A missing device is only a warning, so that a configuration can be checked on another machine.
pub(crate) fn check(config: &Config) -> anyhow::Result<()> {
    if !config.forming.is_empty() {
        return config.authority.as_ref().map(|authority| authority.open(&config.data_dir)).transpose().map(drop);
    }
    let clock = SystemClock::new();
    let now = clock.now();
    let trust = Trust::load(config, &definition(config)?, Arc::new(move || clock.now()))?;
    if trust.known.get().grant(config.seat).is_none() {
        eprint_line(&format!(
            "warning: neither the genesis document nor a roster.bin lists seat {}; the node will wait for it",
            config.seat
        ));
    }
    config.authority.as_ref().map(|authority| authority.open(&config.data_dir)).transpose()?;
    if config.data_dir.exists() {
        std::fs::read_dir(&config.data_dir).with_context(|| format!("node.data_dir: cannot list {}", config.data_dir.display()))?;
    }
    match crate::features::open_device(&config.device) {
        Ok(device) => {
            if let Some(refusal) = device.evidence([0; 64]).ok().and_then(|evidence| wrong_machine(&trust, config.seat, &evidence, now)) {
                eprint_line(&format!("warning: this is not the machine of seat {}: {refusal}", config.seat));
            }
        }
        Err(error @ (dstack_tee::TeeError::UnknownDevice { .. } | dstack_tee::TeeError::NotBuilt { .. })) => bail!("node.device: {error}"),
        Err(error) => eprint_line(&format!("warning: node.device does not open on this machine now: {error}")),
    }
    Ok(())
}

/// The refusal that the other nodes will give to this machine's `evidence`, if the seat belongs to another machine.
pub(super) fn wrong_machine(trust: &Trust, seat: Seat, evidence: &[u8], now: UnixMillis) -> Option<Refusal> {
    trust.known.get().grant(seat)?;
    trust.of_seat(seat, &*trust.own(evidence, now).ok()?).err()
}

/// Loads the genesis document, its collateral bundle, the trust roots and the recovery file.
pub(super) fn definition(config: &Config) -> anyhow::Result<Arc<ClusterDefinition>> {
    let genesis = Config::read(&config.genesis).context("cluster.genesis")?;
    let collateral = Config::read(&config.first_collateral).context("cluster.collateral")?;
    let definition = ClusterDefinition::new(&genesis, &collateral).map_err(anyhow::Error::msg).context("cluster.genesis")?;
    if definition.genesis().authority == Authority::OnChain {
        Feature::Chain.require("cluster.genesis")?;
    }
    let roots = trust::roots(&config.software_roots, &definition.genesis().software_roots).context("node.software_roots")?;
    let mut definition = definition.with_roots(roots).map_err(anyhow::Error::msg).context("node.software_roots")?;
    if let Some(path) = &config.recovery {
        let file = RecoveryFile::decode(&Config::read(path).context("cluster.recovery")?).context("cluster.recovery")?;
        definition = definition.recovered(&file).map_err(anyhow::Error::msg).context("cluster.recovery")?;
    }
    if config.seat.0 == 0 || (!definition.genesis().has_roots() && config.seat.0 > 1) {
        bail!("node.seat: the genesis document has seats 1 to {}, got {}", definition.seats().len(), config.seat);
    }
    // Legacy mode presents a certificate of the root CA, and an authority knows a cluster by its signing roots.
    for (section, is_configured) in [("dstack", config.dstack.is_some()), ("authority", config.authority.is_some())] {
        if is_configured {
            definition.genesis().require_root(RootTag::Ca).map_err(anyhow::Error::msg).with_context(|| format!("section [{section}]"))?;
        }
    }
    Ok(Arc::new(definition))
}
