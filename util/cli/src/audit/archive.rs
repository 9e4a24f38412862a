//! `dstack audit archive`: a copy of the log that is fetched from the nodes and extended at each run.
//!
//! Never: stores a record before a cosigned tree head has proved it. The work goes in turns. A turn takes each page from the first node
//! that has it, and drops whatever was not proved when it fails or its time is up. The order of the nodes rotates, so that each is last
//! in some turn, where it is asked only for records that no other has. One liar can therefore waste turns, and nothing else.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use dstack_audit::{LogVerifier, founders_hash};
use dstack_protocol::Wire as _;
use dstack_protocol::audit::{AuditPage, PAGE_RECORDS_MAX};
use dstack_protocol::printable::line;
use dstack_storage::{SegmentConfig, Segments};

use super::remote;
use super::replay::{self, HEADS, Progress, RECORDS, Replay, segment_failure};
use crate::failure::{CommandResult, Failure};
use crate::files;
use crate::nodes::{COMMAND_TIMEOUT, NodeArguments, Nodes, block_on};
use crate::policy::description::utc;

pub(super) const HELP: &str =
    "Verifies the archive, then appends all newer records that a cosigned tree head covers, from whichever nodes have
them. It may be interrupted and run again. After a recovery, begin a new archive and keep the old one.

Example: dstack audit archive --genesis cluster --archive archive";

const TURN: Duration = Duration::from_secs(60);
/// Records that wait in memory for a head, bytes.
const UNPROVED_BYTES_MAX: usize = 256 << 20;
/// Entries that are written with one flush, bytes.
const BATCH_BYTES: usize = 4 << 20;

#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    nodes: NodeArguments,
    /// Folder of the archive; it is created if absent.
    #[arg(long, visible_alias = "out")]
    archive: PathBuf,
}

pub(super) fn run(arguments: &Arguments) -> CommandResult {
    let nodes = Nodes::new(&arguments.nodes)?;
    let founders = match replay::remembered_founders(&nodes.folder)? {
        Some(founders) => founders,
        None => founders_hash(block_on(remote::signers(&nodes, 0))?.values()),
    };
    let archive = Archive::open(&arguments.archive, &nodes, &founders)?;
    let before = archive.verifier.size();
    let mut pull = Pull { nodes: &nodes, archive, founders, progress: Progress::default(), warned: BTreeSet::new() };
    let pulled = block_on(pull.run());
    let verifier = &pull.archive.verifier;
    let mut out = format!("added={}\nsize={}\n", verifier.size() - before, verifier.size());
    if let Some(certified) = verifier.certified() {
        out += &format!("log_root={}\nlog_time={}\n", hex::encode(certified.head().log_root), utc(verifier.log_time()));
    }
    match pulled {
        Ok(()) => Ok(out + "state=archived\n"),
        Err(failure) => Err(failure.with_stdout(out)),
    }
}

/// An archive that is open for appending.
struct Archive {
    dir: PathBuf,
    records: Segments,
    heads: Segments,
    /// The verifier after the last head. Records beyond it are from an interrupted run; they are fetched again and compared.
    verifier: LogVerifier,
    _lock: File,
}

impl Archive {
    fn open(dir: &Path, nodes: &Nodes, founders: &[u8; 32]) -> Result<Self, Failure> {
        [RECORDS, HEADS].iter().try_for_each(|name| files::make_folder(&dir.join(name)))?;
        let unusable = |why: String| Failure::unable(format!("cannot lock {}: {why}", dir.display()), "wait for the other run to end");
        let lock = File::open(dir).map_err(|error| unusable(error.to_string()))?;
        lock.try_lock().map_err(|error| unusable(error.to_string()))?;
        // Opening for appends cuts off what looks like an unfinished batch, so damage must be found before.
        let replay = Replay::new(&nodes.folder, Some(dir), None)?;
        let start = replay.start;
        let verifier = replay.certified_part(|_| ())?;
        replay::check_founders(&verifier, founders)?;
        let open = |name, first_position| {
            let config = SegmentConfig { first_position, ..SegmentConfig::new(dir.join(name)) };
            Segments::open(config, None).map_err(|error| segment_failure(dir, &error))
        };
        Ok(Self { dir: dir.to_owned(), records: open(RECORDS, start)?, heads: open(HEADS, 0)?, verifier, _lock: lock })
    }

    /// Records come first, so that a head on the disk always has its records.
    fn append(&mut self, verifier: LogVerifier, proved: Fetched) -> Result<(), Failure> {
        let first_head = self.heads.next_position();
        for (segments, first, entries) in
            [(&mut self.records, self.verifier.size(), proved.records), (&mut self.heads, first_head, proved.heads)]
        {
            let (mut entries, mut batch, mut bytes) = ((first..).zip(entries).peekable(), Vec::new(), 0);
            while let Some(entry) = entries.next() {
                bytes += entry.1.len();
                batch.push(entry);
                if bytes >= BATCH_BYTES || entries.peek().is_none() {
                    segments.append(&std::mem::take(&mut batch)).map_err(|error| segment_failure(&self.dir, &error))?;
                    bytes = 0;
                }
            }
        }
        self.verifier = verifier;
        Ok(())
    }
}

/// Encoded records and heads that are not stored yet.
#[derive(Default)]
struct Fetched {
    records: Vec<Vec<u8>>,
    heads: Vec<Vec<u8>>,
    bytes: usize,
}

/// The reason why a turn ended early.
enum Stop {
    /// What the nodes sent is unusable.
    Nodes(String),
    /// The archive cannot be written.
    Archive(Failure),
}

struct Pull<'a> {
    nodes: &'a Nodes,
    archive: Archive,
    founders: [u8; 32],
    progress: Progress,
    warned: BTreeSet<String>,
}

impl Pull<'_> {
    /// Ends at the newest head that a node claims. That claim may be false, so the head that enough nodes claim suffices once each node has
    /// been first.
    async fn run(&mut self) -> Result<(), Failure> {
        let claims = remote::survey(self.nodes, COMMAND_TIMEOUT).await?;
        let sizes = || claims.iter().map(|(_, page)| page.certified_size);
        let (needed, goal) = (remote::reached(self.nodes, sizes()), sizes().max().unwrap_or(0));
        let mut order: Vec<&str> = claims.iter().map(|(address, _)| *address).collect();
        let (mut turns, mut idle_turns) = (0, 0);
        while self.size() < goal && (turns < order.len() || self.size() < needed) {
            if idle_turns == order.len() {
                return Err(self.stuck(needed, claims.iter().map(|(_, page)| page.first_kept).min().unwrap_or(0)));
            }
            let before = self.size();
            match tokio::time::timeout(TURN, self.turn(order.clone(), goal)).await {
                Ok(Err(Stop::Archive(failure))) => return Err(failure),
                Ok(Err(Stop::Nodes(why))) => self.warn(why),
                Err(_) if self.size() == before => self.warn(format!("no head after record {before} arrived in {} s", TURN.as_secs())),
                Ok(Ok(())) | Err(_) => {}
            }
            (turns, idle_turns) = (turns + 1, if self.size() > before { 0 } else { idle_turns + 1 });
            order.rotate_left(1);
        }
        if claims.len() < self.nodes.enough() {
            let what = format!("only {} nodes answered, so the log may be longer than the archive", claims.len());
            return Err(Failure::unable(what, "run this again when more nodes answer"));
        }
        Ok(())
    }

    async fn turn(&mut self, mut order: Vec<&str>, goal: u64) -> Result<(), Stop> {
        let (mut verifier, mut fetched, mut senders) = (self.archive.verifier.clone(), Fetched::default(), BTreeSet::new());
        while self.size() < goal {
            let Some((address, page)) = self.next_page(&mut order, verifier.size()).await else { return Ok(()) };
            senders.insert(address);
            let named = senders.iter().copied().collect::<Vec<_>>().join(" and ");
            let unusable = |failure: Failure| Stop::Nodes(format!("the records of {named} are not used: {}", failure.what()));
            let last_head = page.heads.last().map(|cosigned| cosigned.head.size);
            let mut heads = page.heads.into_iter().peekable();
            for (record, body) in page.records {
                if let Some(cosigned) = heads.next_if(|cosigned| cosigned.head.size.checked_sub(1) == Some(record.pos)) {
                    verifier.add_head(cosigned);
                }
                let record = record.encode();
                verifier.push(&record, Some(&body)).map_err(|error| unusable(replay::broken(&error)))?;
                fetched.bytes += record.len() + body.len();
                fetched.records.push(replay::join(&record, &body));
                let Some(certified) = verifier.certified().filter(|certified| certified.head().size == verifier.size()) else { continue };
                fetched.heads.push(certified.cosigned().encode());
                if last_head == Some(verifier.size()) {
                    replay::check_founders(&verifier, &self.founders).map_err(unusable)?;
                    self.archive.append(verifier.clone(), std::mem::take(&mut fetched)).map_err(Stop::Archive)?;
                    senders = BTreeSet::from([address]);
                }
            }
            if fetched.bytes > UNPROVED_BYTES_MAX {
                return Err(Stop::Nodes(format!("{named} sent {} MiB of records without a head", UNPROVED_BYTES_MAX >> 20)));
            }
            self.progress.show(|| format!("the log from {address}, at record {} of {goal}", verifier.size()));
        }
        Ok(())
    }

    /// The page of the first node that has record `from`. A node that fails is taken out of `order`.
    async fn next_page<'a>(&mut self, order: &mut Vec<&'a str>, from: u64) -> Option<(&'a str, AuditPage)> {
        for address in order.clone() {
            match remote::page(self.nodes, address, from, PAGE_RECORDS_MAX).await {
                Ok(page) if page.records.is_empty() => {}
                Ok(page) => return Some((address, page)),
                Err(error) => {
                    self.warn(format!("{address} is skipped: {error}"));
                    order.retain(|other| *other != address);
                }
            }
        }
        None
    }

    fn size(&self) -> u64 {
        self.archive.verifier.size()
    }

    fn warn(&mut self, text: String) {
        if !self.warned.contains(&text) {
            let _closed_pipe = writeln!(std::io::stderr(), "warning: {}", line(&text));
            self.warned.insert(text);
        }
    }

    fn stuck(&self, needed: u64, first_kept: u64) -> Failure {
        let size = self.size();
        if size < first_kept {
            return Failure::unable(
                format!("the archive ends at {size}, and the nodes that answer keep records from {first_kept} on"),
                "after pruning, extend a copy of an archive that has the older records; after a recovery, use its genesis folder and a new archive",
            );
        }
        Failure::unable(
            format!("the archive ends at {size} of {needed} records: no node that answers has proved the next ones"),
            "see the warnings; start the nodes that are down, since one of them may have these records, and run this again",
        )
    }
}
