//! Reading of the audit log from running nodes.
//!
//! Records are as one node reports them until [`verify`] has proved them. Source: ADR 0051.

use std::collections::BTreeMap;
use std::time::Duration;

use dstack_audit::{SignerSet, verify_inclusion};
use dstack_protocol::audit::{AuditPage, AuditProof, PAGE_RECORDS_MAX};
use dstack_protocol::log::{Record, body_hash};
use dstack_protocol::rpc::{PATH_AUDIT_PROOF, PATH_AUDIT_RECORDS, PATH_AUDIT_SIGNERS};
use dstack_protocol::{NodeIndex, RefusalCode, Wire as _};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use serde::Serialize;
use tokio::time::{Instant, sleep, timeout_at};

use crate::failure::Failure;
use crate::nodes::{COMMAND_TIMEOUT, CallError, Nodes};

/// Time for the remaining nodes once enough have told their size.
const GRACE: Duration = Duration::from_secs(1);
/// Time after which one more node is asked, so that a silent one delays little and the others are spared the work.
const HEDGE: Duration = Duration::from_millis(300);
const SIGNERS_TIMEOUT: Duration = Duration::from_secs(10);
/// Repetitions of a request that a busy node refused, and the longest pause before one.
const BUSY_RETRIES: usize = 10;
const BUSY_PAUSE_MS_MAX: u32 = 1000;
/// Bodies that [`entries`] collects before it returns fewer records than asked for, bytes.
const ENTRIES_BYTES_MAX: usize = 16 << 20;

/// Consecutive records.
#[derive(Debug, Clone)]
pub(crate) struct Page {
    /// Position of the oldest record that an answering node has.
    pub(crate) first_kept: u64,
    pub(crate) entries: Vec<Entry>,
}

/// A record and the body that it commits to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Entry {
    pub(crate) record: Record,
    pub(crate) body: Vec<u8>,
}

/// A verified inclusion: the leaf at `pos` is under the head of `size` that `signers` cosigned. Hashes are in hex.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Inclusion {
    pos: u64,
    leaf: String,
    size: u64,
    log_root: String,
    signers: Vec<u16>,
}

/// A size that the log has reached.
pub(crate) async fn log_size(nodes: &Nodes) -> Result<u64, Failure> {
    Ok(reached(nodes, survey(nodes, GRACE).await?.iter().map(|(_, page)| page.size)))
}

/// Up to `count_max` records from `from` on, each range from a node that has it. Empty if no node has the first one.
pub(crate) async fn entries(nodes: &Nodes, from: u64, count_max: usize) -> Result<Page, Failure> {
    let (mut found, mut bytes) = (Page { first_kept: u64::MAX, entries: Vec::new() }, 0);
    loop {
        let (next, count) = (from.saturating_add(found.entries.len() as u64), count_max.saturating_sub(found.entries.len()));
        let mut answers = hedged(nodes, |address| page(nodes, address, next, count));
        let (mut last, mut has_more) = (None, false);
        while let Some(answer) = answers.next().await {
            match answer {
                Ok(page) => {
                    found.first_kept = found.first_kept.min(page.first_kept);
                    let Some((newest, _)) = page.records.last() else { continue };
                    has_more = newest.pos.saturating_add(1) < page.size;
                    bytes += page.records.iter().map(|(_, body)| body.len()).sum::<usize>();
                    found.entries.extend(page.records.into_iter().map(|(record, body)| Entry { record, body }));
                    break;
                }
                Err(error) => last = Some(error),
            }
        }
        if let Some(error) = last.filter(|_| found.first_kept == u64::MAX) {
            return Err(error.failure());
        }
        if !has_more || found.entries.len() >= count_max || bytes >= ENTRIES_BYTES_MAX {
            return Ok(found);
        }
    }
}

/// Proves that `entry` is in the log. One node supplies path and head; `t` nodes must agree on the keys that signed the head.
pub(crate) async fn verify(nodes: &Nodes, entry: &Entry) -> Result<Inclusion, Failure> {
    let wrong = |why| unproved(entry.record.pos, why);
    if body_hash(entry.record.kind, &entry.body) != entry.record.body_hash {
        return Err(wrong("its body is not the recorded one"));
    }
    // A proof that fails says more than a node that gives none.
    let (mut answers, mut failures) = (hedged(nodes, |address| prove(nodes, address, &entry.record)), BTreeMap::new());
    while let Some(answer) = answers.next().await {
        match answer {
            Ok(inclusion) => return Ok(inclusion),
            Err((had_proof, failure)) => failures.entry(had_proof).or_insert(failure),
        };
    }
    Err(failures.pop_last().map_or_else(|| wrong("no node is named"), |(_, failure)| failure))
}

/// The flag of a failure says whether the node gave a proof.
async fn prove(nodes: &Nodes, address: &str, record: &Record) -> Result<Inclusion, (bool, Failure)> {
    let (pos, leaf) = (record.pos, record.leaf());
    let body = get(nodes, address, &format!("{PATH_AUDIT_PROOF}/{pos}")).await.map_err(|error| (false, error.failure()))?;
    let false_proof = |why: String| (true, unproved(pos, &format!("by the proof of {address}, {why}")));
    let AuditProof { cosigned, path } = AuditProof::decode(&body).map_err(|error| false_proof(error.to_string()))?;
    let head = cosigned.head;
    verify_inclusion(&leaf, pos, head.size, &path, &head.log_root).map_err(|error| false_proof(error.to_string()))?;
    let keys = signers(nodes, head.members_version).await.map_err(|failure| (true, failure))?;
    let certified = SignerSet::new(head.members_version, nodes.folder.genesis.f, keys)
        .and_then(|signers| signers.certify(&nodes.folder.cluster_id, &cosigned))
        .map_err(|error| false_proof(error.to_string()))?;
    let signers = certified.signers().map(|index| index.0).collect();
    Ok(Inclusion { pos, leaf: hex::encode(leaf), size: head.size, log_root: hex::encode(head.log_root), signers })
}

fn unproved(pos: u64, why: &str) -> Failure {
    Failure::wrong(format!("record {pos} is not proved: {why}"), "read it again, from other nodes with --node")
}

/// The node keys of a members version, as `t` nodes report them.
pub(super) async fn signers(nodes: &Nodes, members_version: u64) -> Result<BTreeMap<NodeIndex, [u8; 32]>, Failure> {
    nodes.require_threshold("the signers of the log")?;
    let read = |body: &[u8]| {
        let keys: BTreeMap<u16, String> = serde_json::from_slice(body).ok()?;
        keys.iter().map(|(index, key)| Some((NodeIndex(*index), crate::args::hash(key).ok()?))).collect()
    };
    nodes.agreed(&format!("{PATH_AUDIT_SIGNERS}/{members_version}"), SIGNERS_TIMEOUT, read).await.map_err(|error| error.failure())
}

/// An empty page of every node that answers, in the order of the addresses. Once enough have answered, the others have `grace`.
pub(super) async fn survey(nodes: &Nodes, grace: Duration) -> Result<Vec<(&str, AuditPage)>, Failure> {
    let mut answers = FuturesUnordered::new();
    for (place, address) in nodes.addresses.iter().enumerate() {
        answers.push(async move { (place, address.as_str(), page(nodes, address, 0, 0).await) });
    }
    let (mut pages, mut last, mut until) = (BTreeMap::new(), None, Instant::now() + COMMAND_TIMEOUT);
    while let Ok(Some((place, address, answer))) = timeout_at(until, answers.next()).await {
        match answer {
            Ok(page) => drop(pages.insert(place, (address, page))),
            Err(error) => last = Some(error.failure()),
        }
        if pages.len() >= nodes.enough() {
            until = until.min(Instant::now() + grace);
        }
    }
    if pages.is_empty() {
        return Err(last.unwrap_or_else(|| Failure::unable("no node answers", "check that the nodes run and that --node names them")));
    }
    Ok(pages.into_values().collect())
}

/// The largest of `sizes` that enough nodes have reached, or the smallest if fewer answered. One liar cannot raise it.
pub(super) fn reached(nodes: &Nodes, sizes: impl Iterator<Item = u64>) -> u64 {
    let mut sizes: Vec<u64> = sizes.collect();
    sizes.sort_unstable();
    sizes.get(sizes.len().saturating_sub(nodes.enough())).copied().unwrap_or(0)
}

/// One node's page, whose records are the requested ones and fit their bodies.
pub(crate) async fn page(nodes: &Nodes, address: &str, from: u64, count: usize) -> Result<AuditPage, CallError> {
    let count = count.min(PAGE_RECORDS_MAX);
    let body = get(nodes, address, &format!("{PATH_AUDIT_RECORDS}/{from}/{count}")).await?;
    checked(&body, from, count).map_err(|what| CallError::Answer { address: address.to_owned(), what })
}

fn checked(bytes: &[u8], from: u64, count: usize) -> Result<AuditPage, String> {
    let page = AuditPage::decode(bytes).map_err(|error| format!("no page of the audit log: {error}"))?;
    let is_in_order = (0..).zip(&page.records).all(|(offset, (record, _))| from.checked_add(offset) == Some(record.pos));
    if !is_in_order || page.records.len() > count {
        return Err(format!("other records than {count} from position {from} on"));
    }
    match page.records.iter().find(|(record, body)| body_hash(record.kind, body) != record.body_hash) {
        Some((record, _)) => Err(format!("a body that record {} does not commit to", record.pos)),
        None => Ok(page),
    }
}

/// A request that waits while the node is busy with other readers.
async fn get(nodes: &Nodes, address: &str, path: &str) -> Result<Vec<u8>, CallError> {
    let mut retries = 0..BUSY_RETRIES;
    loop {
        match nodes.get(address, path).await {
            Err(CallError::Refused(refusal))
                if matches!(refusal.code, RefusalCode::RateLimited | RefusalCode::Overloaded) && retries.next().is_some() =>
            {
                sleep(Duration::from_millis(refusal.retry_after_ms.min(BUSY_PAUSE_MS_MAX).into())).await;
            }
            answer => return answer.map(|answer| answer.body),
        }
    }
}

/// Asks the nodes one after another, [`HEDGE`] apart, for as long as the caller takes answers.
fn hedged<'a, F: Future>(nodes: &'a Nodes, ask: impl Fn(&'a str) -> F) -> FuturesUnordered<impl Future<Output = F::Output>> {
    let delayed = |(place, address): (u32, &'a String)| {
        let asked = ask(address);
        async move {
            sleep(HEDGE * place).await;
            asked.await
        }
    };
    (0..).zip(&nodes.addresses).map(delayed).collect()
}

#[cfg(test)]
mod tests {
    use dstack_protocol::log::RecordKind;
    use dstack_protocol::{Epoch, UnixMillis};

    use super::*;

    fn page_of(records: &[(u64, &[u8])]) -> Vec<u8> {
        let (kind, log_time) = (RecordKind::Intent, UnixMillis(0));
        let record = |pos| Record { pos, log_time, epoch: Epoch(0), kind, outcome: 0, body_hash: body_hash(kind, b"body") };
        let records = records.iter().map(|(pos, body)| (record(*pos), body.to_vec())).collect();
        AuditPage { first_kept: 0, size: 9, certified_size: 0, records, heads: Vec::new() }.encode()
    }

    #[test]
    fn a_node_cannot_answer_with_other_records_or_bodies() {
        let honest = page_of(&[(5, b"body"), (6, b"body")]);
        assert_eq!(checked(&honest, 5, 2).unwrap().records.len(), 2);
        for (bytes, from, count, part) in [
            (honest.clone(), 4, 2, "other records"),
            (honest.clone(), 5, 1, "other records"),
            (page_of(&[(5, b"body"), (7, b"body")]), 5, 2, "other records"),
            (page_of(&[(u64::MAX, b"body"), (0, b"body")]), u64::MAX, 2, "other records"),
            (page_of(&[(5, b"body"), (6, b"forged")]), 5, 2, "record 6 does not commit"),
            (honest[..honest.len() - 1].to_vec(), 5, 2, "no page"),
        ] {
            assert!(checked(&bytes, from, count).unwrap_err().contains(part), "{part}");
        }
    }
}
