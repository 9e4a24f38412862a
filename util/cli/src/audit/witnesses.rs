//! `dstack audit verify --chain`: the repetition of the contract's approvals, and their comparison with the log.
//!
//! A witness counts only if the log has a view of its block, signed under the operators' action that names its chain and contract.
//!
//! Never: tells which guest a release was for, because the log has only the hash of its evidence. Source: ADR 0070.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::{Path, PathBuf};

use dstack_audit::LogVerifier;
use dstack_onchain::Address;
use dstack_onchain::witness::{self, Approval, FILE_BYTES_MAX, FOLDER, SUFFIX};
use dstack_protocol::chain::{BLOCK_AHEAD_S_MAX, Block, ChainSettings, Grant, SignedView};
use dstack_protocol::codec::sha256;
use dstack_protocol::governance::{ActionKind, Entry};
use dstack_protocol::log::{Record, RecordKind};
use dstack_protocol::release::{Intent, Mode};
use dstack_protocol::{ClusterId, Wire as _};
use serde::Serialize;

use super::replay::Progress;
use crate::cluster::ClusterFolder;
use crate::failure::Failure;
use crate::files;

const EVIDENCE: &str = "keep the file as evidence: it is damaged, or its node lied";

/// A chain's id, a contract's address, and a block.
type Place = (u64, [u8; 20], Block);
type App = [u8; 20];

/// The approvals at one place.
#[derive(Default)]
struct Approved {
    /// App, compose hash and OS image.
    guests: BTreeSet<(App, [u8; 32], [u8; 32])>,
    /// One of the files that have them.
    file: PathBuf,
    is_in_log: bool,
}

/// Repeated approvals, and the part of the log that has been compared with them.
pub(super) struct Witnesses {
    cluster_id: ClusterId,
    approved: HashMap<Place, Approved>,
    /// The proposed settings, by the hash of their action. A view's signatures tell which were in force.
    proposed: Vec<([u8; 32], ChainSettings)>,
    /// The times between which each block that decided is in a view that has been read.
    span_s: Option<(u64, u64)>,
    /// The log time from which the last view serves no more, seconds.
    expiry_s: u64,
    /// The apps that have an approval at the last view.
    allowed: BTreeSet<App>,
    /// The releases since that view that have none. A holder may have judged them at the next view.
    pending: BTreeMap<App, u64>,
    findings: Findings,
}

#[derive(Default, Serialize)]
pub(super) struct Findings {
    /// The apps that had an approval or a release since the first view, by their id in hex.
    apps: BTreeMap<String, AppFindings>,
    blocks_outside_log: u64,
    torn_tail_bytes: usize,
}

#[derive(Default, Serialize)]
struct AppFindings {
    releases: u64,
    releases_without_witness: u64,
    /// The first and the last block of each compose hash, OS image and contract.
    guests: BTreeMap<String, (u64, u64)>,
}

impl Witnesses {
    /// Runs every call in `dirs` again, or in the data folder if there are none.
    pub(super) fn repeat(folder: &ClusterFolder, dirs: &[PathBuf], data: Option<&Path>) -> Result<Self, Failure> {
        let own = Vec::from_iter(data.map(|data| data.join(FOLDER)));
        let (mut approved, mut findings, mut progress) = (HashMap::<_, Approved>::new(), Findings::default(), Progress::default());
        for path in if dirs.is_empty() { list(&own) } else { list(dirs) }? {
            progress.show(|| format!("the repetition of {}", path.display()));
            let repeated = witness::repeat(&files::read(&path, FILE_BYTES_MAX)?);
            let (approvals, torn_bytes) = repeated.map_err(|error| Failure::wrong(format!("{}: {error}", path.display()), EVIDENCE))?;
            findings.torn_tail_bytes += torn_bytes;
            for Approval { chain_id, contract, block, app, compose_hash, os_image_hash } in approvals {
                let place = approved.entry((chain_id, contract.into_array(), block)).or_default();
                place.guests.insert((app.into_array(), compose_hash.0, os_image_hash.0));
                place.file.clone_from(&path);
            }
        }
        let recovered = folder.recovery.as_deref().and_then(|(_, definition)| definition.base()?.chain());
        let (proposed, allowed, pending) =
            (Vec::from_iter(recovered.map(|(settings, hash)| (hash, settings))), BTreeSet::new(), BTreeMap::new());
        Ok(Self { cluster_id: folder.cluster_id, approved, proposed, span_s: None, expiry_s: 0, allowed, pending, findings })
    }

    /// Takes the record that `verifier` has just verified.
    pub(super) fn follow(&mut self, verifier: &LogVerifier, record: &[u8], body: &[u8]) {
        if verifier.log_time().0 / 1000 > self.expiry_s {
            self.allowed.clear();
            self.settle();
        }
        match Record::decode(record).ok().filter(|record| record.outcome == 0).map(|record| record.kind) {
            Some(RecordKind::Governance) => {
                if let Ok(Entry::Propose { action, .. }) = Entry::decode(body)
                    && action.kind == ActionKind::SetChain
                {
                    self.proposed.extend(ChainSettings::decode(&action.body).map(|settings| (sha256(&[&action.encode()]), settings)));
                }
            }
            Some(RecordKind::ChainView) => SignedView::decode(body).iter().for_each(|signed| self.view(verifier, signed)),
            Some(RecordKind::Intent) if self.span_s.is_some() => {
                Intent::decode(body).iter().filter(|intent| intent.mode != Mode::Env).for_each(|intent| self.release(intent.app_id.0));
            }
            _ => {}
        }
    }

    fn view(&mut self, verifier: &LogVerifier, SignedView { view, signatures }: &SignedView) {
        let is_signed = |action_hash| {
            let bytes = view.signed_bytes(&self.cluster_id, action_hash);
            !signatures.is_empty() && signatures.iter().all(|(index, sig)| verifier.has_signed(*index, &bytes, sig))
        };
        self.allowed.clear();
        if let Some((_, settings)) = self.proposed.iter().rev().find(|(action_hash, _)| is_signed(action_hash)) {
            let last_s = if settings.grant == Grant::Head { view.head.time } else { view.settled.time };
            self.span_s = Some((self.span_s.map_or(view.head.time, |(first_s, _)| first_s), last_s));
            self.expiry_s = view.head.time.saturating_add(u64::from(settings.age_s) + BLOCK_AHEAD_S_MAX);
            let mut guests_at = |block| {
                let approved = self.approved.get_mut(&(settings.chain_id, settings.kms_contract, block))?;
                approved.is_in_log = true;
                Some(approved.guests.clone())
            };
            let (at_head, settled) = (guests_at(view.head).unwrap_or_default(), guests_at(view.settled).unwrap_or_default());
            let guests = at_head.iter().filter(|guest| settings.grant == Grant::Head || settled.contains(guest));
            self.allowed.extend(guests.map(|(app, ..)| *app));
        }
        self.settle();
    }

    fn release(&mut self, app: App) {
        self.findings.apps.entry(hex::encode(app)).or_default().releases += 1;
        *self.pending.entry(app).or_default() += u64::from(!self.allowed.contains(&app));
    }

    fn settle(&mut self) {
        for (app, count) in std::mem::take(&mut self.pending).into_iter().filter(|(app, _)| !self.allowed.contains(app)) {
            self.findings.apps.entry(hex::encode(app)).or_default().releases_without_witness += count;
        }
    }

    /// Fails for a witness from the time of the log's views that is at none of them, and if no witness counts.
    pub(super) fn finish(mut self) -> Result<Findings, Failure> {
        self.settle();
        let is_empty = !self.approved.values().any(|approved| approved.is_in_log);
        for ((chain_id, contract, block), Approved { guests, file, is_in_log }) in self.approved {
            if !is_in_log && self.span_s.is_some_and(|(first_s, last_s)| first_s < block.time && block.time < last_s) {
                let place = format!("block {} of chain {chain_id} for the contract {}", block.number, hex::encode(contract));
                let hint = format!("bring the archive up to date; if that does not help, {EVIDENCE}");
                return Err(Failure::wrong(format!("{}: the log has no view of {place}", file.display()), hint));
            }
            self.findings.blocks_outside_log += u64::from(!is_in_log);
            for (app, compose_hash, os_image) in guests.into_iter().filter(|_| is_in_log) {
                let guest =
                    format!("compose {} on OS image {} by {}", hex::encode(compose_hash), hex::encode(os_image), Address::from(contract));
                let blocks = self.findings.apps.entry(hex::encode(app)).or_default().guests.entry(guest).or_insert((u64::MAX, 0));
                *blocks = (blocks.0.min(block.number), blocks.1.max(block.number));
            }
        }
        let hint = "bring the archive up to date, or give the witnesses of a node that has served apps of a chain in this log's time";
        if is_empty { Err(Failure::unable("no witness is at a view of this log", hint)) } else { Ok(self.findings) }
    }
}

impl Findings {
    pub(super) fn lines(&self) -> String {
        let mut out = String::new();
        for (app, AppFindings { releases, releases_without_witness, guests }) in &self.apps {
            out += &format!("  app {app}: {releases} releases, {releases_without_witness} without a witness\n");
            out.extend(guests.iter().map(|(guest, (first, last))| format!("    allowed {guest}, in blocks {first} to {last}\n")));
        }
        let without: u64 = self.apps.values().map(|app| app.releases_without_witness).sum();
        for (count, what) in [
            (without, "releases lack a witness: it is lost or on other nodes, the holders refused, or the app asks no contract"),
            (self.blocks_outside_log, "blocks of witnesses are from before or after the views of this log, and prove nothing"),
            (self.torn_tail_bytes as u64, "bytes of unfinished witnesses were not read"),
        ] {
            out.extend((count > 0).then(|| format!("note: {count} {what}\n")));
        }
        out
    }
}

/// The files of witnesses in these folders. A pipe is none, because reading it could block for ever.
fn list(dirs: &[PathBuf]) -> Result<Vec<PathBuf>, Failure> {
    let hint = format!("give --chain the folder `{FOLDER}` from the data folder of a node that has served apps of a chain");
    let mut paths = Vec::new();
    for dir in dirs {
        let unreadable = |error| Failure::unable(format!("cannot list {}: {error}", dir.display()), &hint);
        for entry in std::fs::read_dir(dir).map_err(unreadable)? {
            paths.extend(Some(entry.map_err(unreadable)?.path()).filter(|path| path.is_file() && path.to_string_lossy().ends_with(SUFFIX)));
        }
    }
    Ok(paths)
}
