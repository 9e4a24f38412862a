//! Rehearsal of a recovery: a scratch cluster with its own roots, and with the operators and custodians of a real one.
//!
//! Nodes treat it like any other cluster. Its genesis document carries a mark, which the cluster id covers. Every signature and the key of
//! every sub-share depend on that id, so a custodian who insists on the mark cannot be made to deal a real share.
//!
//! Never: copies a package, a policy or a public key of the real roots. Source: threshold.md §7.

use std::path::Path;

use dstack_policy::node_revocation;
use dstack_protocol::custodians::Custodians;
use dstack_protocol::genesis::{AllowedNode, Genesis};
use dstack_protocol::recovery::Recover;
use dstack_protocol::state::State;
use dstack_protocol::{Platform, Seat, Wire as _};

use crate::cluster::folder::{COLLATERAL_FILE, ClusterFolder, GENESIS_FILE, ROOT_BYTES_MAX, root_file};
use crate::failure::{CommandResult, Failure};
use crate::files;

/// The first half of the field `random` in the genesis document of a scratch cluster.
const MARK: &[u8; 16] = b"DKMS-V1-REHEARSE";

pub(crate) fn is_rehearsal(genesis: &Genesis) -> bool {
    genesis.random.starts_with(MARK)
}

/// The line that operators and custodians see first for a scratch cluster; empty for a real one.
pub(crate) fn banner(genesis: &Genesis) -> &'static str {
    if is_rehearsal(genesis) { "REHEARSAL: this is a scratch cluster, and its roots must protect nothing\n" } else { "" }
}

/// The inputs of a scratch cluster.
pub(crate) struct Rehearsal<'a> {
    pub(crate) real: &'a ClusterFolder,
    /// The verified export of the real cluster.
    pub(crate) state: &'a State,
    /// The unsigned draft that names the scratch seats, the package and further revocations.
    pub(crate) draft: &'a Recover,
    pub(crate) collateral: &'a [u8],
}

impl Rehearsal<'_> {
    /// Writes the scratch cluster's genesis folder, and returns the instructions.
    pub(crate) fn plan(&self, out: &Path, dry_run: bool) -> CommandResult {
        let custodians = self.state.packages.get(&self.draft.package).and_then(|package| package.attempt.custodians.as_ref());
        let unknown = || Failure::usage(format!("the export has no package {}", self.draft.package), "leave --package out");
        let (custodians, mut genesis) = (custodians.ok_or_else(unknown)?, self.genesis()?);
        if out.join(GENESIS_FILE).exists() {
            // A second run continues with the document of the first.
            let earlier = ClusterFolder::load(out)?.genesis;
            genesis.random = earlier.random;
            if !is_rehearsal(&earlier) || earlier != genesis {
                return Err(Failure::usage(format!("{} belongs to another cluster", out.display()), "name a new folder with --out"));
            }
        }
        let shown = banner(&genesis).to_owned() + &steps(out, custodians);
        if dry_run {
            return Ok(shown + "state=dry-run\n");
        }
        files::make_folder(out)?;
        for name in genesis.software_roots.iter().map(root_file) {
            files::replace(&out.join(&name), &files::read(&self.real.dir.join(&name), ROOT_BYTES_MAX)?)?;
        }
        files::replace(&out.join(COLLATERAL_FILE), self.collateral)?;
        files::replace(&out.join(GENESIS_FILE), &genesis.encode())?;
        Ok(format!("{shown}cluster_id={}\nstate=planned\n", genesis.cluster_id()))
    }

    /// A marked document with the operators and node measurements now in force, and without a timelock.
    fn genesis(&self) -> Result<Genesis, Failure> {
        let (governance, seats) = (&self.state.governance, &self.draft.seats);
        let wrong = |what: String| Failure::usage(what, "list at least three scratch nodes in the file of --seats");
        if let Some(seat) = seats.iter().find(|seat| self.state.grants().iter().any(|real| real.address == seat.address)) {
            return Err(wrong(format!("{} is the address of a real node, and a rehearsal destroys its nodes", seat.address)));
        }
        let n = u16::try_from(seats.len()).ok().filter(|n| *n >= 3).ok_or_else(|| wrong(format!("{} seats are listed", seats.len())))?;
        let mut random = [0; 32];
        let (mark, fresh) = random.split_at_mut(MARK.len());
        mark.copy_from_slice(MARK);
        getrandom::fill(fresh).map_err(|error| Failure::unable(format!("no randomness: {error}"), "see the operating system's log"))?;

        let revoked = governance.revoked.iter().chain(self.draft.revocations.iter().map(|action| &action.object)).cloned().collect();
        let allowed = governance.allowed_nodes.iter().filter_map(|(platform, measurement)| {
            let node = AllowedNode { platform: Platform::from_byte(*platform)?, measurement: measurement.clone() };
            node_revocation::revoked(&revoked, Seat(0), &node).is_none().then_some(node)
        });
        let genesis = Genesis {
            random,
            n,
            t: Genesis::threshold_for(n),
            f: self.real.genesis.f.min((n - 1) / 3),
            k: governance.operators.k,
            r: governance.operators.r,
            timelock_s: 0,
            operators: governance.operators.keys.iter().copied().collect(),
            allowed_nodes: allowed.collect(),
            seats: seats.clone(),
            collateral_id: self.draft.collateral_id,
            ..self.real.genesis.clone()
        };
        // Decoding validates the document.
        Genesis::decode(&genesis.encode()).map_err(|error| wrong(error.to_string()))
    }
}

fn steps(out: &Path, custodians: &Custodians) -> String {
    let keys: Vec<String> = custodians.members.values().map(|custodian| hex::encode(custodian.encode())).collect();
    let (out, threshold, keys) = (out.display(), custodians.threshold, keys.join(","));
    format!(
        "1. Start the scratch nodes with the genesis folder {out}, and name the real custodians:
     dstack cluster init --genesis {out}
     dstack policy custodians --genesis {out} --threshold {threshold} --custodian {keys} --key OPERATOR_KEY
2. Each custodian proves a share of the scratch roots:
     dstack custodian prove --genesis {out} --key CUSTODIAN_KEY
3. Pull a backup, destroy the scratch nodes, and recover them as you would the real ones:
     dstack backup pull --genesis {out} --out SCRATCH_BACKUP
     dstack recover plan --genesis {out} --data SCRATCH_BACKUP --out SCRATCH_RECOVERED --key OPERATOR_KEY
   Custodians give --rehearsal to `dstack custodian deal`, which then refuses to deal a real share.
"
    )
}
