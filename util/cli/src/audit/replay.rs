//! Verification of a log from files, record by record and in bounded memory.
//!
//! The files are a node's data folder, an archive, or both, which must then agree where they overlap. Never: modifies a file.
//!
//! `<data>/audit/` holds one folder for each run of segments, named by its first position; a node begins a new run when it installs a
//! snapshot. Entries are `version(1)=1 ‖ record_len(2) ‖ record ‖ body`. `<data>/certificates/` holds one file `<size>.cert` for each
//! cosigned tree head. `<archive>/records/` is one such run, and the entries of the segments in `<archive>/heads/` are cosigned tree heads.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use dstack_audit::{AuditError, LogReport, LogVerifier};
use dstack_protocol::codec::{Reader, Writer};
use dstack_protocol::log::{CosignedTreeHead, RECORD_BYTES};
use dstack_protocol::{DecodeError, Wire};
use dstack_storage::{SegmentError, SegmentReader};

use crate::cluster::ClusterFolder;
use crate::failure::Failure;
use crate::waiting::Waiting;
use crate::{files, landmark};

/// Folders of an archive.
pub(super) const RECORDS: &str = "records";
pub(super) const HEADS: &str = "heads";

const ENTRY_VERSION: u8 = 1;
const OTHER_COPY: &str = "keep these files as evidence, and use another copy: that of another node, or another archive";

/// A verifier, and the files that feed it.
pub(super) struct Replay {
    pub(super) verifier: LogVerifier,
    /// Position of the first record of the lineage.
    pub(super) start: u64,
    sources: Vec<Source>,
    progress: Progress,
}

impl Replay {
    pub(super) fn new(folder: &ClusterFolder, archive: Option<&Path>, data: Option<&Path>) -> Result<Self, Failure> {
        let verifier = match folder.recovery.as_deref().and_then(|(_, definition)| definition.base()) {
            None => LogVerifier::new(folder.cluster_id, []),
            Some(base) => LogVerifier::after_recovery(base, []).map_err(|error| broken(&error))?,
        };
        let start = verifier.size();
        let sources = archive.map(Source::archive).into_iter().chain(data.map(|data| Source::node(data, start)));
        Ok(Self { verifier, start, sources: sources.collect::<Result<_, _>>()?, progress: Progress::default() })
    }

    /// Verifies the next record, and the heads that end at it. False at the end of the log.
    pub(super) fn step(&mut self) -> Result<bool, Failure> {
        self.step_with(|_, _, _| ())
    }

    /// As [`Self::step`], and shows `each` the record and its body once they are verified.
    pub(super) fn step_with(&mut self, each: impl FnOnce(&LogVerifier, &[u8], &[u8])) -> Result<bool, Failure> {
        let pos = self.verifier.size();
        let mut found: Option<Vec<u8>> = None;
        for source in &mut self.sources {
            match source.take(pos)? {
                Some(bytes) if found.as_ref().is_some_and(|first| *first != bytes) => {
                    return Err(Failure::wrong(format!("record {pos} differs between the archive and the node"), OTHER_COPY));
                }
                bytes => found = bytes.or(found),
            }
        }
        let Some(bytes) = found else { return self.check_end().map(|()| false) };
        for source in &mut self.sources {
            while let Some(cosigned) = source.head.take_if(|cosigned| cosigned.head.size <= pos.saturating_add(1)) {
                self.verifier.add_head(cosigned);
                source.head = source.heads.next().transpose()?;
            }
        }
        let (record, body) = split(&bytes).map_err(|error| Failure::wrong(format!("entry {pos}: {error}"), OTHER_COPY))?;
        self.verifier.push(record, Some(body)).map_err(|error| broken(&error))?;
        each(&self.verifier, record, body);
        self.progress.show(|| format!("the verification of the log, at record {pos}"));
        Ok(true)
    }

    /// Verifies up to the last head in the files, and calls `each` after every record. Later records are left unread.
    pub(super) fn certified_part(mut self, mut each: impl FnMut(&LogVerifier)) -> Result<LogVerifier, Failure> {
        while let Some(need) = self.sources.iter().find_map(|source| source.head.as_ref()).map(|cosigned| cosigned.head.size) {
            if !self.step()? {
                return Err(broken(&AuditError::LogTooShort { need, have: self.verifier.size() }));
            }
            each(&self.verifier);
        }
        Ok(self.verifier)
    }

    /// The report after the last step, and the size of an unfinished batch at the end.
    pub(super) fn finish(mut self) -> Result<(LogReport, u64), Failure> {
        let torn_bytes = self.sources.iter().map(|source| source.records.torn_bytes).sum();
        self.sources.into_iter().filter_map(|source| source.head).for_each(|beyond| self.verifier.add_head(beyond));
        Ok((self.verifier.finish().map_err(|error| broken(&error))?, torn_bytes))
    }

    /// Such a log is not faulty, but it cannot be verified without its beginning.
    fn check_end(&self) -> Result<(), Failure> {
        let (pos, next) = (self.verifier.size(), self.sources.iter().filter_map(|source| source.record.as_ref()).map(|(at, _)| *at).min());
        match next {
            Some(next) => Err(Failure::unable(
                format!("the log has a gap from {pos} to {next}: those records were pruned, a snapshot skipped them, or a recovery began"),
                "add --archive with an archive that has them (`dstack audit archive` extends one), and give the genesis folder of this lineage",
            )),
            None if pos == self.start && pos > 0 => Err(Failure::unable(
                format!("the log does not begin at the recovery, record {pos}"),
                "give the genesis folder of its lineage",
            )),
            None => Ok(()),
        }
    }
}

/// Records and heads of one folder, each ascending, with the next one of both.
struct Source {
    records: Entries,
    record: Option<(u64, Vec<u8>)>,
    heads: Box<dyn Iterator<Item = Result<CosignedTreeHead, Failure>>>,
    head: Option<CosignedTreeHead>,
}

impl Source {
    fn new(mut records: Entries, mut heads: Box<dyn Iterator<Item = Result<CosignedTreeHead, Failure>>>) -> Result<Self, Failure> {
        Ok(Self { record: records.next().transpose()?, head: heads.next().transpose()?, records, heads })
    }

    fn archive(dir: &Path) -> Result<Self, Failure> {
        if !dir.join(RECORDS).is_dir() || !dir.join(HEADS).is_dir() {
            return Err(Failure::unable(format!("{} is no archive", dir.display()), "give a folder that `dstack audit archive` wrote"));
        }
        let decode = |(number, bytes): (u64, Vec<u8>)| {
            CosignedTreeHead::decode(&bytes).map_err(|error| Failure::wrong(format!("head {number} of the archive: {error}"), OTHER_COPY))
        };
        let heads = Entries::of([dir.join(HEADS)]).map(move |entry| entry.and_then(decode));
        Self::new(Entries::of([dir.join(RECORDS)]), Box::new(heads))
    }

    /// Files of earlier lineages are left out.
    fn node(data: &Path, start: u64) -> Result<Self, Failure> {
        let (certificates, audit) = (data.join("certificates"), data.join("audit"));
        let sizes = numbered(&certificates, ".cert")?.into_iter().filter(move |size| start == 0 || *size > start);
        let heads = sizes.map(move |size| read_head(&certificates.join(format!("{size}.cert")), size));
        let runs = numbered(&audit, "")?.into_iter().filter(|first| *first >= start).map(|first| audit.join(format!("{first:020}")));
        Self::new(Entries::of(runs), Box::new(heads))
    }

    /// The entry at `pos`, if it is the next one.
    fn take(&mut self, pos: u64) -> Result<Option<Vec<u8>>, Failure> {
        let Some((at, bytes)) = self.record.take_if(|(at, _)| *at <= pos) else { return Ok(None) };
        if at < pos {
            let hint = "give the genesis folder of its lineage; after a recovery, begin a new archive";
            return Err(Failure::unable(format!("the files have record {at} where {pos} is expected"), hint));
        }
        self.record = self.records.next().transpose()?;
        Ok(Some(bytes))
    }
}

/// The entries of several folders of segments in turn.
struct Entries {
    dirs: VecDeque<PathBuf>,
    reader: Option<SegmentReader>,
    torn_bytes: u64,
}

impl Entries {
    fn of(dirs: impl IntoIterator<Item = PathBuf>) -> Self {
        Self { dirs: dirs.into_iter().collect(), reader: None, torn_bytes: 0 }
    }
}

impl Iterator for Entries {
    type Item = Result<(u64, Vec<u8>), Failure>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let dir = self.dirs.front()?;
            let reader = match &mut self.reader {
                Some(reader) => reader,
                closed => match SegmentReader::open(dir, None) {
                    Ok(reader) => closed.insert(reader),
                    Err(error) => return Some(Err(segment_failure(dir, &error))),
                },
            };
            if let Some(entry) = reader.next() {
                return Some(entry.map_err(|error| segment_failure(dir, &error)));
            }
            self.torn_bytes = reader.torn_tail_bytes();
            self.reader = None;
            self.dirs.pop_front();
        }
    }
}

/// The progress line of long work: after a second, and then every few.
#[derive(Default)]
pub(super) struct Progress {
    waiting: Waiting,
    due: Option<Instant>,
}

impl Progress {
    pub(super) fn show(&mut self, what: impl FnOnce() -> String) {
        let now = Instant::now();
        if now >= *self.due.get_or_insert(now + Duration::from_secs(1)) {
            self.waiting.on(what());
            self.due = Some(now + Duration::from_secs(3));
        }
    }
}

/// The first signers of the folder's lineage, as the operator's landmark remembers them.
pub(super) fn remembered_founders(folder: &ClusterFolder) -> Result<Option<[u8; 32]>, Failure> {
    let lineage = folder.recovery.as_deref().map_or(0, |(file, _)| file.recover.lineage);
    Ok(landmark::recall(folder)?.filter(|known| known.lineage == lineage).map(|known| known.founders))
}

/// Fails if the log's first signers are known and are not `founders`.
pub(super) fn check_founders(verifier: &LogVerifier, founders: &[u8; 32]) -> Result<(), Failure> {
    if verifier.founders().is_some_and(|of_log| of_log != *founders) {
        let hint =
            format!("the log is forged, or the cluster was formed anew; compare {} with another operator's", landmark::LANDMARK_FILE);
        return Err(Failure::wrong("the log was signed by other first nodes than those of this cluster", hint));
    }
    Ok(())
}

/// The storage crate's own texts advise a node's operator, which does not fit a reader of copies.
pub(super) fn segment_failure(dir: &Path, error: &SegmentError) -> Failure {
    match error {
        SegmentError::Damaged { path, offset, detail, .. } => {
            Failure::wrong(format!("{path} is damaged at byte {offset}: {detail}"), OTHER_COPY)
        }
        SegmentError::MissingSegment { position } => {
            Failure::wrong(format!("{}: the file with entry {position} is missing", dir.display()), OTHER_COPY)
        }
        SegmentError::Io { .. } | SegmentError::Full { .. } => {
            Failure::unable(error.to_string(), "check the folder, its permissions and its disk")
        }
        _ => Failure::wrong(format!("{}: {error}", dir.display()), OTHER_COPY),
    }
}

pub(super) fn broken(error: &AuditError) -> Failure {
    let named = match error.culprits() {
        [] => String::new(),
        culprits => format!("; signed by nodes {}", culprits.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")),
    };
    Failure::wrong(format!("the log breaks a rule: {error}{named}"), OTHER_COPY)
}

/// The entry of a record in a segment.
pub(super) fn join(record: &[u8], body: &[u8]) -> Vec<u8> {
    let mut w = Writer::default();
    w.u8(ENTRY_VERSION).lp(record).raw(body);
    w.into_bytes()
}

fn split(bytes: &[u8]) -> Result<(&[u8], &[u8]), DecodeError> {
    let mut r = Reader::new(bytes);
    match r.u8("version")? {
        ENTRY_VERSION => Ok((r.lp("record", RECORD_BYTES)?, r.rest())),
        got => Err(DecodeError::Version { format: "audit entry", got }),
    }
}

/// The numbers in the names `<number><suffix>` in `dir`, ascending.
fn numbered(dir: &Path, suffix: &str) -> Result<Vec<u64>, Failure> {
    let unreadable =
        |error: std::io::Error| Failure::unable(format!("cannot list {}: {error}", dir.display()), "give the data folder of a node");
    let mut found = Vec::new();
    for item in std::fs::read_dir(dir).map_err(unreadable)? {
        let name = item.map_err(unreadable)?.file_name();
        found.extend(name.to_str().and_then(|name| name.strip_suffix(suffix)?.parse::<u64>().ok()));
    }
    found.sort_unstable();
    Ok(found)
}

fn read_head(path: &Path, size: u64) -> Result<CosignedTreeHead, Failure> {
    let wrong = |why: String| Failure::wrong(format!("{}: {why}", path.display()), "compare with the certificates of another node");
    let cosigned = CosignedTreeHead::decode(&files::read(path, CosignedTreeHead::BYTES_MAX)?).map_err(|error| wrong(error.to_string()))?;
    if cosigned.head.size == size { Ok(cosigned) } else { Err(wrong(format!("certifies size {}", cosigned.head.size))) }
}
