//! Search of the audit log, newest record first, and verification of one record.
//!
//! A search shows what one node returns. Only [`verify`] proves that a record is in the log, and nothing here proves that none is left out.

use std::time::Duration;

use dstack_protocol::adopt::Adopt;
use dstack_protocol::ceremony::{Message, Open};
use dstack_protocol::chain::SignedView;
use dstack_protocol::env::EnvAttempt;
use dstack_protocol::generation::AppEpochProof;
use dstack_protocol::governance::{Entry as Governance, Object};
use dstack_protocol::log::{BeaconBody, RecordKind};
use dstack_protocol::release::Intent;
use dstack_protocol::renewal::Renewal;
use dstack_protocol::roster::Retirement;
use dstack_protocol::sign::{SignAsk, Signed};
use dstack_protocol::upgrade::Support;
use dstack_protocol::{AppId, RefusalCode, Wire as _};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use serde::Serialize;
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::audit::remote::{self, Entry, Page};
use crate::failure::Failure;
use crate::nodes::Nodes;
use crate::policy::description;

/// Most records in one answer.
const ROWS_MAX: usize = 50;
/// Records that are read in one step.
const STEP: u64 = 500;
/// A search returns after this time with what it has, and says where to go on.
const SEARCH_TIME: Duration = Duration::from_secs(4);

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Search {
    /// Only earlier positions are searched; `None` begins at the end of the log.
    before: Option<u64>,
    /// `None` selects every kind except beacons.
    kind: Option<RecordKind>,
    /// The place of the one address to ask; `None` takes the first answer of any.
    node: Option<usize>,
    /// In lower case; a record must contain each.
    words: Vec<String>,
}

/// A record in words.
#[derive(Debug, Serialize)]
struct Row {
    pos: u64,
    time_ms: u64,
    kind: &'static str,
    /// `applied`, or the refusal code.
    outcome: &'static str,
    app_id: Option<String>,
    what: String,
    /// Hashes by which the record can be found: of a request, an intent or an action.
    ids: Vec<(&'static str, String)>,
    leaf: String,
}

impl Search {
    /// Parses `before=POS&kind=KIND&node=PLACE&words=A+B`, each part optional. Records are described in ASCII, so nothing is percent-decoded.
    pub(super) fn parse(query: &str) -> Option<Self> {
        let mut search = Self::default();
        for part in query.split('&').filter(|part| !part.is_empty()) {
            match part.split_once('=')? {
                (_, "") => {}
                ("before", pos) => search.before = Some(pos.parse().ok()?),
                ("kind", name) => search.kind = Some(RecordKind::from_name(name)?),
                ("node", place) => search.node = Some(place.parse().ok()?),
                ("words", words) => search.words = words.split('+').map(str::to_ascii_lowercase).collect(),
                _ => return None,
            }
        }
        Some(search)
    }

    /// Returns the matches, and in `searched_from` the position down to which the log has been searched.
    pub(super) async fn run(&self, nodes: &Nodes) -> Result<Value, Failure> {
        let address = self.node.and_then(|place| nodes.addresses.get(place)).map(String::as_str);
        let size = remote::log_size(nodes).await?;
        let (began, mut rows) = (Instant::now(), Vec::new());
        let (mut end, mut first_kept) = (self.before.map_or(size, |before| before.min(size)), 0);
        while end > first_kept && rows.len() < ROWS_MAX && began.elapsed() < SEARCH_TIME {
            let from = end.saturating_sub(STEP).max(first_kept);
            let entries;
            (first_kept, entries) = range(nodes, address, from, end).await?;
            let matches = entries.iter().rev().filter(|entry| self.selects(entry.record.kind)).map(Row::of).filter(|row| self.finds(row));
            rows.extend(matches.take(ROWS_MAX - rows.len()));
            end = rows.last().filter(|_| rows.len() == ROWS_MAX).map_or(from.max(first_kept.min(end)), |last: &Row| last.pos);
        }
        Ok(json!({ "size": size, "first_kept": first_kept, "searched_from": end, "rows": rows }))
    }

    fn selects(&self, kind: RecordKind) -> bool {
        self.kind.map_or(kind != RecordKind::Beacon, |wanted| wanted == kind)
    }

    fn finds(&self, row: &Row) -> bool {
        let texts = [row.kind, row.outcome, row.app_id.as_deref().unwrap_or_default(), row.what.as_str(), row.leaf.as_str()];
        let text = texts.into_iter().chain(row.ids.iter().map(|(_, id)| id.as_str())).collect::<Vec<_>>().join(" ").to_ascii_lowercase();
        self.words.iter().all(|word| text.contains(word))
    }
}

/// The first position that is still kept, and the kept entries of `from..end`. An answer may hold fewer entries than were asked for.
async fn range(nodes: &Nodes, address: Option<&str>, from: u64, end: u64) -> Result<(u64, Vec<Entry>), Failure> {
    let (mut next, mut first_kept, mut entries) = (from, 0, Vec::new());
    while next < end {
        let count = usize::try_from(end - next).unwrap_or(usize::MAX);
        let page = match address {
            Some(address) => page_of(nodes, address, next, count).await?,
            None => remote::entries(nodes, next, count).await?,
        };
        first_kept = page.first_kept;
        let after = page.entries.last().map_or(first_kept, |last| last.record.pos.saturating_add(1));
        if after <= next {
            return Err(Failure::unable(format!("no node gave record {next}"), "search again, or choose one node"));
        }
        entries.extend(page.entries.into_iter().filter(|entry| entry.record.pos < end));
        next = after;
    }
    Ok((first_kept, entries))
}

async fn page_of(nodes: &Nodes, address: &str, from: u64, count: usize) -> Result<Page, Failure> {
    let page = remote::page(nodes, address, from, count).await.map_err(|error| error.failure())?;
    Ok(Page { first_kept: page.first_kept, entries: page.records.into_iter().map(|(record, body)| Entry { record, body }).collect() })
}

/// Proves that the record with the leaf hash that the page shows is at `pos`. The leaf covers the record, and the record its body, so it
/// may come from any node.
pub(super) async fn verify(nodes: &Nodes, pos: u64, leaf: &str) -> Result<Value, Failure> {
    let mut pages: FuturesUnordered<_> = nodes.addresses.iter().map(|address| page_of(nodes, address, pos, 1)).collect();
    let (mut has_other, mut silent) = (false, None);
    while let Some(page) = pages.next().await {
        match page.map(|mut page| page.entries.pop()) {
            Ok(Some(entry)) if hex::encode(entry.record.leaf()) == leaf => return Ok(json!(remote::verify(nodes, &entry).await?)),
            Ok(_) => has_other = true,
            Err(failure) => silent = Some(failure),
        }
    }
    let hint = "if it has not been pruned, a node may have lied: run `dstack audit verify` on the log of each";
    let other = || Failure::wrong(format!("the nodes do not give the record shown here at position {pos}"), hint);
    Err(silent.filter(|_| !has_other).unwrap_or_else(other))
}

impl Row {
    fn of(entry: &Entry) -> Self {
        let record = &entry.record;
        let (app_id, what, ids) =
            content(record.kind, &entry.body).unwrap_or_else(|| (None, format!("{} bytes", entry.body.len()), vec![]));
        let rejected = || RefusalCode::from_number(record.outcome).map_or("UNKNOWN_CODE", RefusalCode::text);
        Self {
            pos: record.pos,
            time_ms: record.log_time.0,
            kind: record.kind.name(),
            outcome: if record.outcome == 0 { "applied" } else { rejected() },
            app_id: app_id.map(|app_id| app_id.to_string()),
            what,
            ids,
            leaf: hex::encode(record.leaf()),
        }
    }
}

type Content = (Option<AppId>, String, Vec<(&'static str, String)>);

/// The app, a sentence and the ids of a record's body; `None` if the body is not understood.
fn content(kind: RecordKind, body: &[u8]) -> Option<Content> {
    let plain = |app_id: Option<AppId>, what: String| Some((app_id, what, Vec::new()));
    let message = || Message::decode(body).ok().and_then(|message| plain(None, format!("{:?} by node {}", message.kind, message.index)));
    match kind {
        RecordKind::Intent => {
            let intent = Intent::decode(body).ok()?;
            let classes: Vec<&str> = intent.key_requests.iter().map(|(class, _)| class.name()).collect();
            let ids = [("intent", intent.id()), ("request", intent.req_hash), ("evidence", intent.evidence_hash)];
            let of = if intent.generation.0 > 0 { format!(" of generation {}", intent.generation) } else { String::new() };
            let what = format!("release of {}{of} in {} mode", classes.join(", "), intent.mode.name());
            Some((Some(intent.app_id), what, ids.map(|(name, id)| (name, hex::encode(id))).into()))
        }
        RecordKind::Governance => Some(governance(&Governance::decode(body).ok()?)),
        RecordKind::Signature => match SignAsk::decode(body) {
            Ok(ask) => plain(ask.object.app_id(), format!("node {} asks for a signature of root {}", ask.author, ask.object.root().name())),
            Err(_) => {
                Signed::decode(body).ok().and_then(|it| plain(it.key.app_id().copied(), format!("signature for record {}", it.ask_pos)))
            }
        },
        RecordKind::Adoption => Adopt::decode(body).ok().and_then(|it| plain(Some(it.app_id), format!("adopted by node {}", it.author))),
        RecordKind::Env => {
            message().or_else(|| EnvAttempt::decode(body).ok().and_then(|it| plain(Some(it.app_id), format!("attempt {}", it.attempt))))
        }
        RecordKind::Ceremony => {
            message().or_else(|| Open::decode(body).ok().and_then(|it| plain(None, format!("{} opens", it.what.name()))))
        }
        RecordKind::Admission => message(),
        RecordKind::Retirement => plain(None, format!("seat {} is retired", Retirement::decode(body).ok()?.seat)),
        RecordKind::Renewal => plain(None, format!("{} nodes have new signing keys", Renewal::decode(body).ok()?.keys.len())),
        RecordKind::AppEpoch => {
            AppEpochProof::decode(body).ok().and_then(|it| plain(Some(it.app_id), format!("app epoch {} is confirmed", it.app_epoch)))
        }
        RecordKind::Upgrade => match Support::decode(body) {
            Ok(support) => plain(None, format!("node {} knows formats up to {}", support.index, support.newest)),
            Err(_) => plain(None, format!("the cluster switches to format {}", u16::from_be_bytes(body.try_into().ok()?))),
        },
        RecordKind::Beacon => plain(None, format!("clock readings of {} nodes", BeaconBody::decode(body).ok()?.readings.len())),
        RecordKind::Collateral => Some((None, "collateral is pinned".to_owned(), vec![("collateral", hex::encode(body))])),
        RecordKind::Genesis => plain(None, "the genesis document".to_owned()),
        RecordKind::Recover => plain(None, "a recovery begins a new lineage".to_owned()),
        RecordKind::Checkpoint => plain(None, "the state is hashed into the tree head".to_owned()),
        RecordKind::Coordinator => plain(None, "a node signs for the releases that follow, which it combines".to_owned()),
        RecordKind::ChainView => plain(None, format!("contracts are asked at block {}", SignedView::decode(body).ok()?.view.head.number)),
    }
}

fn governance(entry: &Governance) -> Content {
    let (app_id, what, approvals) = match entry {
        Governance::Propose { action, approvals } => {
            let app_id = if let Object::App(app_id) = action.object { Some(app_id) } else { None };
            (app_id, format!("proposal: {}", description::headline(action)), approvals.as_slice())
        }
        Governance::Approve { approvals, .. } => (None, "approval".to_owned(), approvals.as_slice()),
        Governance::Activate { .. } => (None, "end of the timelock".to_owned(), [].as_slice()),
    };
    let operators = approvals.iter().map(|approval| ("operator", hex::encode(approval.operator)));
    (app_id, what, std::iter::once(("action", hex::encode(crate::policy::entry::action_id(entry)))).chain(operators).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_search_is_parsed_strictly() {
        let words = vec!["app_unknown".to_owned(), "03".to_owned()];
        let expected = Search { before: Some(7), kind: Some(RecordKind::Intent), node: Some(1), words };
        assert_eq!(Search::parse("before=7&kind=intent&node=1&words=APP_UNKNOWN+03"), Some(expected));
        assert_eq!(Search::parse("before=&kind=&words="), Some(Search::default()));
        assert_eq!(["before=-1", "kind=other", "path=/", "words"].map(Search::parse), [None, None, None, None]);
    }
}
