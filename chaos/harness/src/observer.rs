//! Observation of a node from the outside: its status document, its log and its audit files.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use dstack_processes::http;
use dstack_protocol::codec::{Reader, sha256};
use dstack_protocol::log::{CosignedTreeHead, RECORD_BYTES, Record};
use dstack_protocol::{Epoch, Generation, NodeIndex, RootTag, Seat, Wire as _};
use dstack_rules::{Digest, Event, StopCause};
use dstack_storage::segments::SegmentReader;
use serde::Deserialize;

use crate::recorder::{Recorder, lock};

/// The parts of a node's status document that the harness uses.
#[derive(Debug, Deserialize)]
pub(crate) struct Status {
    pub(crate) not_ready: Option<String>,
    pub(crate) raft: Raft,
    state: State,
    shares: BTreeMap<String, Share>,
    resharing: Option<Resharing>,
    fork: Option<String>,
    dstack: Option<Listener>,
}

#[derive(Debug, Clone, Copy, PartialEq, Deserialize)]
pub(crate) struct Raft {
    pub(crate) term: u64,
    pub(crate) leader: Option<u16>,
    pub(crate) is_leader: bool,
    pub(crate) last_index: Option<u64>,
    committed_index: Option<u64>,
    pub(crate) applied_index: Option<u64>,
}

/// It is empty until the node has applied the genesis document.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct State {
    log_time_ms: u64,
    log_time_age_ms: i64,
    t: u16,
    epoch: u64,
    pk_prf: Option<String>,
    ca_pub: Option<String>,
    id_pub: Option<String>,
    pk_enc: Option<String>,
}

#[derive(Debug, Deserialize)]
struct Resharing {
    refresh_requested: bool,
    unerased: BTreeMap<String, u64>,
}

#[derive(Debug, Deserialize)]
struct Listener {
    serves: bool,
}

#[derive(Debug, Deserialize)]
struct Share {
    index: Option<u16>,
}

impl Status {
    pub(crate) fn fetch(admin: SocketAddr) -> anyhow::Result<Self> {
        serde_json::from_str(&http::get(admin, "/status")?.1).context("status document")
    }

    /// Whether the node serves both modes, and has a share of every root.
    pub(crate) fn is_complete(&self) -> bool {
        let has_shares = RootTag::ALL.into_iter().all(|root| self.share(root).is_some());
        self.not_ready.is_none() && has_shares && self.dstack.as_ref().is_some_and(|listener| listener.serves)
    }

    /// The index of the node's share of `root`.
    pub(crate) fn share(&self, root: RootTag) -> Option<NodeIndex> {
        self.shares.get(root.name())?.index.map(NodeIndex)
    }

    /// The distance of the node's wall clock from the true time, in whole seconds, if the document has just arrived.
    pub(crate) fn clock_offset_s(&self) -> u64 {
        self.state.log_time_ms.saturating_add_signed(self.state.log_time_age_ms).abs_diff(dstack_traffic::system_now().0) / 1000
    }

    pub(crate) fn epoch(&self) -> u64 {
        self.state.epoch
    }

    /// Whether the node has its shares, no refresh is outstanding, and all nodes have reported their old shares erased.
    pub(crate) fn is_repaired(&self) -> bool {
        self.is_complete() && self.resharing.as_ref().is_some_and(|state| !state.refresh_requested && state.unerased.is_empty())
    }

    /// An event for each root in force.
    pub(crate) fn roots(&self, node: Seat, holders: &BTreeSet<NodeIndex>) -> Vec<Event> {
        let State { t, epoch, pk_prf, ca_pub, id_pub, pk_enc, .. } = &self.state;
        let event = |(root, key): (RootTag, &Option<String>)| {
            let public_key = hex::decode(key.as_ref()?).ok()?;
            // The harness never replaces the roots.
            let generation = Generation(0);
            Some(Event::Root { node, generation, root, epoch: Epoch(*epoch), threshold: *t, public_key, holders: holders.clone() })
        };
        [(RootTag::Prf, pk_prf), (RootTag::Ca, ca_pub), (RootTag::Id, id_pub), (RootTag::Enc, pk_enc)]
            .into_iter()
            .filter_map(event)
            .collect()
    }
}

/// A thread that polls the status of one process. It records nothing after it is dropped, so no sample counts for a later process.
pub(crate) struct Poller(Arc<Mutex<Option<Recorder>>>);

impl Poller {
    pub(crate) fn start(node: Seat, admin: SocketAddr, recorder: Recorder) -> Self {
        let shared = Arc::new(Mutex::new(Some(recorder)));
        let poller = Self(Arc::clone(&shared));
        std::thread::spawn(move || {
            let mut last = None;
            loop {
                std::thread::sleep(POLL_EVERY);
                let status = Status::fetch(admin);
                let guard = lock(&shared);
                let Some(recorder) = &*guard else { return };
                let Ok(Status { raft, fork, .. }) = status else { continue };
                if let Some(proof) = fork {
                    return recorder.record(Event::Stopped { node, cause: StopCause::Fork(proof) });
                }
                if last.replace(raft) != Some(raft) {
                    let (committed, applied) = (raft.committed_index.unwrap_or(0), raft.applied_index.unwrap_or(0));
                    recorder.record(Event::Status { node, term: raft.term, is_leader: raft.is_leader, committed, applied });
                }
            }
        });
        poller
    }
}

impl Drop for Poller {
    fn drop(&mut self) {
        lock(&self.0).take();
    }
}

/// A reader of a node's files that records each item once.
pub(crate) struct Files {
    node: Seat,
    data_dir: PathBuf,
    log: BufReader<File>,
    seen: HashSet<Digest>,
}

impl Files {
    pub(crate) fn open(node: Seat, data_dir: PathBuf, log: &Path) -> anyhow::Result<Self> {
        Ok(Self { node, data_dir, log: BufReader::new(File::create_new(log)?), seen: HashSet::new() })
    }

    /// Records new warnings and errors.
    pub(crate) fn read_log(&mut self, recorder: &Recorder) {
        for line in (&mut self.log).lines().map_while(Result::ok) {
            if let Some(text) = ["WARN", "ERROR", "panicked"].iter().find_map(|word| line.get(line.find(word)?..)) {
                recorder.record(Event::Logged { node: self.node, text: text.to_owned() });
            }
        }
    }

    /// Records new or changed leaves and cosigned tree heads. The node must be stopped.
    pub(crate) fn read_audit(&mut self, recorder: &Recorder) -> anyhow::Result<()> {
        let node = self.node;
        for run in list(&self.data_dir.join("audit"))? {
            for entry in SegmentReader::open(&run, None)? {
                let (_, bytes) = entry?;
                if self.seen.insert(sha256(&[&bytes])) {
                    let mut reader = Reader::new(&bytes);
                    ensure!(reader.u8("version")? == 1, "{}: an entry has an unknown version", run.display());
                    let record = Record::decode(reader.lp("record", RECORD_BYTES)?)?;
                    recorder.record(Event::Leaf { node, record, body: reader.rest().to_vec() });
                }
            }
        }
        for path in list(&self.data_dir.join("certificates"))?.iter().filter(|path| path.extension() == Some("cert".as_ref())) {
            let bytes = std::fs::read(path)?;
            if self.seen.insert(sha256(&[&bytes])) {
                let head = CosignedTreeHead::decode(&bytes).with_context(|| path.display().to_string())?;
                recorder.record(Event::Cosigned { node, head });
            }
        }
        Ok(())
    }
}

fn list(dir: &Path) -> anyhow::Result<BTreeSet<PathBuf>> {
    std::fs::read_dir(dir).with_context(|| format!("cannot list {}", dir.display()))?.map(|entry| Ok(entry?.path())).collect()
}

const POLL_EVERY: Duration = Duration::from_millis(200);
