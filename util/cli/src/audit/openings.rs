//! `dstack secret openings`: the records of one sealed file in the audit log.
//!
//! A record has the hash of the wrapped key that a guest presented. The file's header has that key, so nothing else is needed to find them.

use std::collections::BTreeMap;
use std::path::PathBuf;

use clap::Args;
use dstack_protocol::Wire as _;
use dstack_protocol::log::{Record, RecordKind};
use dstack_protocol::release::{Intent, KeyClass, KeyRequest};

use super::replay::{self, Replay};
use crate::context::GenesisArgument;
use crate::failure::CommandResult;
use crate::policy::description::utc;
use crate::table::table;

pub(crate) const HELP: &str =
    "Verifies the archive, and lists each request that the holders were allowed to answer. No holder gives its part
without such a record. A malicious node can add records, but cannot leave one out.

Example: dstack audit archive --archive archive && dstack secret openings weights.age --archive archive";

#[derive(Args)]
pub(crate) struct Arguments {
    /// The sealed file; its header suffices.
    file: PathBuf,
    /// Folder that `dstack audit archive` wrote.
    #[arg(long)]
    archive: PathBuf,
    #[command(flatten)]
    genesis: GenesisArgument,
}

pub(crate) fn run(arguments: &Arguments) -> CommandResult {
    let ((header, _), folder) = (crate::sealed_file::open(&arguments.file)?, arguments.genesis.folder()?);
    let labels: BTreeMap<_, _> =
        header.keys.iter().map(|key| ((KeyClass::File, KeyRequest::for_file(key).ctx_hash()), &key.label)).collect();
    let (mut replay, mut rows) = (Replay::new(&folder, Some(&arguments.archive), None)?, Vec::new());

    let opening = |record: &[u8], body: &[u8]| {
        let record = Record::decode(record).ok().filter(|record| record.kind == RecordKind::Intent && record.outcome == 0)?;
        let intent = Intent::decode(body).ok()?;
        let label = labels.get(intent.key_requests.first()?).filter(|label| label.app_id == intent.app_id)?;
        Some([record.pos.to_string(), utc(record.log_time), label.app_id.to_string(), hex::encode(intent.evidence_hash)])
    };
    while replay.step_with(|_, record, body| rows.extend(opening(record, body)))? {}
    replay::remembered_founders(&folder)?.iter().try_for_each(|founders| replay::check_founders(&replay.verifier, founders))?;
    let (start, (report, _)) = (replay.start, replay.finish()?);

    let mut text = format!("openings={}\nlog_until={}\n", rows.len(), utc(report.log_time));
    if !rows.is_empty() {
        text = table(["RECORD", "TIME", "APP", "EVIDENCE"], rows) + &text;
    }
    if start > 0 || report.bodies_missing > 0 {
        text += &format!("note: {start} records precede a recovery and {} lack their body; none was searched\n", report.bodies_missing);
    }
    Ok(text)
}
