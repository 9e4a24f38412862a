//! Chart of a run: faults, nodes and leaders, latencies and refusals.
//!
//! Operations are merged on a grid, so the size of the chart is bounded however many there are.

use std::collections::{BTreeMap, BTreeSet};

use dstack_protocol::Seat;

use super::canvas::{Canvas, ROW, seconds};
use crate::history::{Answer, Call, Event, History};
use crate::index::operations;
use crate::violation::Violation;

pub(super) fn draw(history: &History, violations: &[Violation]) -> String {
    let mut canvas = Canvas::new(history.events.last().map_or(0, |timed| timed.at_ms));
    faults(&mut canvas, history);
    canvas.section("Nodes", &[(PALE_BLUE, "running"), (BLUE, "leader"), (GREY, "down")]);
    let started = history.events.iter().filter_map(|timed| if let Event::Started { node, .. } = timed.event { Some(node.0) } else { None });
    (1..=started.fold(history.nodes, u16::max)).for_each(|seat| node(&mut canvas, history, Seat(seat)));
    latencies(&mut canvas, history);
    refusals(&mut canvas, history);
    for timed in &history.events {
        if let Event::Calm { grace_ms } = timed.event {
            canvas.marker(3, timed.at_ms.saturating_add(grace_ms), GREEN, "service is due");
        } else if let Event::Equivocation = timed.event {
            canvas.marker(2, timed.at_ms, GREY, "equivocation");
        }
    }
    for (rank, violation) in (0..).zip(violations) {
        canvas.marker(rank, time_ms(history, violation.event), RED, &format!("rule {} broke", violation.rule));
    }
    canvas.finish()
}

/// A fault without a recorded end, such as a kill, is drawn as an instant.
fn faults(canvas: &mut Canvas, history: &History) {
    canvas.section("Faults", &[(ORANGE, "hit"), (PALE_ORANGE, "without effect")]);
    let (mut rows, mut hit, mut ends_ms) = (BTreeMap::<_, Vec<_>>::new(), BTreeSet::new(), BTreeMap::new());
    for timed in &history.events {
        match timed.event {
            Event::Fault { id, name, .. } => rows.entry(name).or_default().push((id, timed)),
            Event::Hit { id } => hit.extend([id]),
            Event::Healed { id } => ends_ms.extend([(id, timed.at_ms)]),
            _ => {}
        }
    }
    for (name, faults) in rows {
        canvas.row(name);
        for (id, timed) in faults {
            let color = if hit.contains(&id) { ORANGE } else { PALE_ORANGE };
            canvas.bar(timed.at_ms..ends_ms.get(&id).copied().unwrap_or(timed.at_ms), color, timed.to_string().trim());
        }
    }
}

fn node(canvas: &mut Canvas, history: &History, seat: Seat) {
    canvas.row(&format!("node {seat}{}", if history.liar == Some(seat) { " (liar)" } else { "" }));
    let phases = history.events.iter().filter_map(|timed| match timed.event {
        Event::Status { node, term, is_leader: true, .. } if node == seat => Some((BLUE, term, timed)),
        Event::Status { node, .. } | Event::Started { node, .. } if node == seat => Some((PALE_BLUE, 0, timed)),
        Event::Stopped { node, .. } if node == seat => Some((GREY, 0, timed)),
        _ => None,
    });
    let mut phases: Vec<_> = phases.collect();
    phases.dedup_by_key(|(color, term, _)| (*color, *term));
    let ends_ms = phases.iter().skip(1).map(|(_, _, next)| next.at_ms).chain([canvas.end_ms]);
    for ((color, _, timed), end_ms) in phases.iter().zip(ends_ms) {
        canvas.bar(timed.at_ms..end_ms, color, timed.to_string().trim());
    }
}

/// An operation is drawn at the time of its call. In a shared mark, a failure takes precedence, and then the slowest operation.
fn latencies(canvas: &mut Canvas, history: &History) {
    canvas.section("Latency", &[(BLUE, "release"), (GREEN, "read or write"), (GREY, "refused as revoked"), (RED, "failed")]);
    for label in ["100 s", "10 s", "1 s", "100 ms", "10 ms"] {
        canvas.row(label);
        canvas.y += ROW;
    }
    canvas.row("1 ms");
    let mut cells = BTreeMap::new();
    for operation in operations(history) {
        let at_ms = time_ms(history, operation.called);
        let took_ms = time_ms(history, operation.returned).saturating_sub(at_ms);
        let color = match (operation.call, operation.answer) {
            (_, answer) if answer.is_refusal_as_revoked() => GREY,
            (_, Answer::Failed { .. }) => RED,
            (Call::Release { .. }, _) => BLUE,
            (Call::Write { .. } | Call::Read, _) => GREEN,
        };
        let (x, y) = (canvas.x(at_ms), canvas.y - ((took_ms.clamp(1, 100_000) as f64).log10() * (2 * ROW) as f64) as u64);
        let mark = (color == RED, took_ms, at_ms, operation.call.kind(), x, y, color);
        let (count, shown) = cells.entry((x / CELL, y / CELL)).or_insert((0, mark));
        (*count, *shown) = (*count + 1, mark.max(*shown));
    }
    for (count, (_, took_ms, at_ms, kind, x, y, color)) in cells.into_values() {
        canvas.dot(x, y, color, &format!("{kind} at {}: {took_ms} ms (1 of {count})", seconds(at_ms)));
    }
}

fn refusals(canvas: &mut Canvas, history: &History) {
    canvas.section("Refusals", &[(ORANGE, "retried"), (RED, "final")]);
    let mut rows = BTreeMap::<_, BTreeMap<_, _>>::new();
    for timed in &history.events {
        let (Event::Retried { code, .. } | Event::Returned { answer: Answer::Failed { code, .. }, .. }) = &timed.event else { continue };
        let (span_ms, retried, failed) =
            rows.entry(code).or_default().entry(canvas.x(timed.at_ms) / CELL).or_insert((timed.at_ms..0, 0, 0));
        span_ms.end = timed.at_ms;
        let count = if matches!(timed.event, Event::Retried { .. }) { retried } else { failed };
        *count += 1;
    }
    for (code, cells) in rows {
        canvas.row(code);
        for (span_ms, retried, failed) in cells.into_values() {
            let tooltip = format!("from {}: {retried} retried, {failed} final", seconds(span_ms.start));
            canvas.bar(span_ms, if failed > 0 { RED } else { ORANGE }, &tooltip);
        }
    }
}

fn time_ms(history: &History, event: usize) -> u64 {
    history.events.get(event).map_or(0, |timed| timed.at_ms)
}

/// The side of a cell of the grid, in pixels.
const CELL: u64 = 5;
const BLUE: &str = "#0969da";
const PALE_BLUE: &str = "#c2e0ff";
const GREEN: &str = "#1a9f77";
const GREY: &str = "#59636e";
const ORANGE: &str = "#e68a00";
const PALE_ORANGE: &str = "#f5dcb3";
const RED: &str = "#cf222e";
