//! Text form of events, and the selection of those that explain a violation.

use std::collections::BTreeSet;
use std::fmt;

use dstack_protocol::log::{Record, RecordKind};
use dstack_protocol::{RefusalCode, Seat};

use crate::history::{Answer, Call, Digest, Event, History, StopCause, Timed};
use crate::violation::{Violation, short};

/// The violation with the events that lead to it: the latest faults, restarts, elections and warnings, the latest events on the same
/// subject, and those just before it. Each line begins with the index of its event.
#[must_use]
pub fn excerpt(history: &History, violation: &Violation) -> String {
    let before = history.events.iter().map(|timed| &timed.event).enumerate().take(violation.event.saturating_add(1));
    let (mut leaders, mut turns) = (BTreeSet::new(), Vec::new());
    for (at, event) in before.clone() {
        let is_turn = match event {
            Event::Status { node, term, is_leader: true, .. } => leaders.insert((term, node)),
            Event::Fault { .. } | Event::Healed { .. } | Event::Calm { .. } | Event::Equivocation | Event::Recovery => true,
            Event::Started { .. } | Event::Stopped { .. } | Event::Clock { .. } => true,
            _ => false,
        };
        turns.extend(is_turn.then_some(at));
    }
    let mut shown: BTreeSet<_> = turns.into_iter().rev().take(TURNS_MAX).collect();
    shown.extend(before.clone().rev().take(RELATED_MAX).map(|(at, _)| at));
    let healed: BTreeSet<u64> = before
        .clone()
        .filter_map(|(at, event)| match event {
            Event::Healed { id } if !shown.contains(&at) => Some(*id),
            _ => None,
        })
        .collect();
    shown.extend(before.clone().filter(|(_, event)| matches!(event, Event::Fault { id, .. } if !healed.contains(id))).map(|(at, _)| at));
    let mut texts = BTreeSet::new();
    let warnings = before.clone().rev().filter(
        |(_, event)| matches!(event, Event::Logged { text, .. } if (text.contains("WARN") || text.contains("ERROR")) && texts.insert(text)),
    );
    shown.extend(warnings.take(RELATED_MAX).map(|(at, _)| at));
    for subject in history.events.get(violation.event).map(|timed| subjects(&timed.event)).unwrap_or_default() {
        shown.extend(before.clone().rev().filter(|(_, event)| subjects(event).contains(&subject)).take(RELATED_MAX).map(|(at, _)| at));
    }
    let line = |at| Some(format!("{} {at:>6} {}\n", if at == violation.event { '>' } else { ' ' }, history.events.get::<usize>(at)?));
    std::iter::once(format!("{violation}\n")).chain(shown.into_iter().filter_map(line)).collect()
}

#[derive(PartialEq)]
enum Subject {
    Operation(u64),
    Position(u64),
    Entry(u64),
    Body(Digest),
    Intent(Digest),
    Kind(RecordKind),
    Status(Seat),
    Vote(Seat),
    Process(Seat),
    Roots,
}

fn subjects(event: &Event) -> Vec<Subject> {
    use Subject::{Body, Entry, Intent, Kind, Operation, Position, Process, Roots, Status, Vote};
    match *event {
        Event::Called { op, call: Call::Write { body_hash, .. }, .. } => vec![Operation(op), Body(body_hash)],
        Event::Called { op, call: Call::Release { intent_id: Some(id), .. }, .. } => vec![Operation(op), Intent(id)],
        Event::Returned { op, answer: Answer::Written { pos, .. } | Answer::Size(pos) } => vec![Operation(op), Position(pos)],
        Event::Returned { op, answer: Answer::Policy { .. } } => vec![Operation(op), Kind(RecordKind::Governance)],
        Event::Returned { op, answer: Answer::Keys { receipt: Some(ref receipt), .. } } => {
            vec![Operation(op), Position(receipt.pos), Intent(receipt.intent_id)]
        }
        Event::Called { op, .. } | Event::Retried { op, .. } | Event::Returned { op, .. } => vec![Operation(op)],
        Event::Leaf { record, .. } => vec![Position(record.pos), Body(record.body_hash), Kind(record.kind)],
        Event::State { index, .. } => vec![Entry(index)],
        Event::Partial { node, intent_id } => vec![Intent(intent_id), Status(node)],
        Event::Status { node, .. } => vec![Status(node)],
        Event::Voted { node, .. } | Event::VoteLoaded { node, .. } => vec![Vote(node)],
        Event::Started { node, .. } | Event::Stopped { node, .. } | Event::Logged { node, .. } => vec![Process(node)],
        Event::ShareMissing { node, .. } | Event::Unrepaired { node, .. } => vec![Process(node), Roots],
        Event::Root { .. } | Event::ShareInUse { .. } | Event::ShareErased { .. } => vec![Roots],
        _ => Vec::new(),
    }
}

impl fmt::Display for Timed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:>4}.{:03} s  {}", self.at_ms / 1000, self.at_ms % 1000, describe(&self.event).replace(char::is_control, " "))
    }
}

fn describe(event: &Event) -> String {
    match event {
        Event::Fault { id, name, nodes, detail } => format!("fault {id} begins: {name}, nodes [{}] {detail}", list(nodes)),
        Event::Hit { id } => format!("fault {id} hits"),
        Event::Healed { id } => format!("fault {id} ends"),
        Event::Calm { grace_ms } => format!("all faults have ended; service is due in {grace_ms} ms"),
        Event::Equivocation => "the liar leads and sends different logs".to_owned(),
        Event::Recovery => "new nodes continue from an export".to_owned(),
        Event::Breach { attack, detail } => format!("attack {attack} succeeds: {detail}"),
        Event::Started { node, kept_records: true } => format!("node {node} starts"),
        Event::Started { node, kept_records: false } => format!("node {node} starts without its records"),
        Event::Stopped { node, cause: StopCause::Killed } => format!("node {node} is stopped"),
        Event::Stopped { node, cause: StopCause::BadDisk } => format!("node {node} stops on a disk error"),
        Event::Stopped { node, cause: StopCause::Fork(why) } => format!("node {node} stops on a fork: {why}"),
        Event::Stopped { node, cause: StopCause::Itself(why) } => format!("node {node} stops by itself: {why}"),
        Event::Clock { node, offset_ms } => format!("node {node} has a clock offset of {offset_ms:+} ms"),
        Event::Status { node, term, is_leader, committed, applied } => {
            format!("node {node} {} in term {term}, committed {committed}, applied {applied}", if *is_leader { "leads" } else { "is" })
        }
        Event::Voted { node, term, leader } => format!("node {node} votes for node {leader} in term {term}"),
        Event::VoteLoaded { node, term, leader } => format!("node {node} loads its vote for node {leader} in term {term}"),
        Event::Leaf { node, record: Record { pos, log_time, kind, outcome, body_hash, .. }, .. } => {
            format!("node {node} has leaf {pos}: {} {}, {}, log time {log_time}", kind.name(), short(body_hash), outcome_name(*outcome))
        }
        Event::State { node, index, digest } => format!("node {node} has state {} after entry {index}", short(digest)),
        Event::Cosigned { node, head } => {
            let signers = list(head.signatures.iter().map(|(signer, _)| signer));
            format!("node {node} accepts tree head {} of size {}, signers [{signers}]", short(&head.head.log_root), head.head.size)
        }
        Event::Root { node, generation, root, epoch, threshold, public_key, holders } => {
            let (root, key, holders) = (root.name(), short(public_key), list(holders));
            format!("node {node} has root {root} {key} of generation {generation} in epoch {epoch}, {threshold} of [{holders}]")
        }
        Event::ShareInUse { node, epoch } => format!("node {node} uses its share of epoch {epoch}"),
        Event::ShareErased { node, epoch } => format!("node {node} erases a share of epoch {epoch}"),
        Event::Unrepaired { node, detail } => format!("node {node} {detail}"),
        Event::ShareMissing { node, root } => format!("node {node} has no share of root {}", root.name()),
        Event::Partial { node, intent_id } => format!("node {node} gives a partial for intent {}", short(intent_id)),
        Event::Logged { node, text } => format!("node {node} logs: {text}"),
        Event::Called { op, node: Some(node), call } => format!("operation {op} begins at node {node}: {}", describe_call(call)),
        Event::Called { op, node: None, call } => format!("operation {op} begins: {}", describe_call(call)),
        Event::Retried { op, code } => format!("operation {op} retries after {code}"),
        Event::Returned { op, answer } => format!("operation {op} returns {}", describe_answer(answer)),
    }
}

fn describe_call(call: &Call) -> String {
    let kind = call.kind();
    match call {
        Call::Write { body_hash, .. } => format!("{kind} {}", short(body_hash)),
        Call::Read => kind.to_owned(),
        Call::Release { app, intent_id: Some(id), .. } => format!("{kind} for app {}, intent {}", short(&app.0), short(id)),
        Call::Release { app, intent_id: None, .. } => format!("{kind} for app {}", short(&app.0)),
    }
}

fn describe_answer(answer: &Answer) -> String {
    match answer {
        Answer::Written { pos, outcome } => format!("leaf {pos}, {}", outcome_name(*outcome)),
        Answer::Size(size) => format!("size {size}"),
        Answer::Policy { app, version, revoked } => {
            format!("version {version} of app {}{}", short(&app.0), if *revoked { ", revoked" } else { "" })
        }
        Answer::Keys { keys, receipt } => {
            let leaf = receipt.as_ref().map(|receipt| format!(", leaf {} of {}", receipt.pos, receipt.size)).unwrap_or_default();
            format!("keys [{}]{leaf}", list(keys.iter().map(|key| format!("{} {}", key.name, short(&key.digest)))))
        }
        Answer::Failed { code, detail } => format!("{code}: {detail}"),
    }
}

fn outcome_name(outcome: u16) -> &'static str {
    if outcome == 0 { "accepted" } else { RefusalCode::from_number(outcome).map_or("refused", RefusalCode::text) }
}

fn list(items: impl IntoIterator<Item = impl ToString>) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(", ")
}

const TURNS_MAX: usize = 24;
const RELATED_MAX: usize = 10;
