//! Rule 9: log time within the readings of `t` clocks.
//!
//! Source: architecture.md §7, "Time"; threshold.md §2.6.

use std::collections::BTreeMap;

use dstack_protocol::Seat;
use dstack_protocol::log::{BeaconBody, Record, RecordKind};

use crate::history::Event;
use crate::index::Index;
use crate::violation::{Verdict, require};

/// Only a beacon moves log time: forwards, and no further than the readings of `t` nodes.
pub(super) fn steps(index: &Index<'_>) -> Verdict {
    for leaf in index.log.all() {
        let Record { pos, log_time, .. } = *leaf.record;
        // Where logs diverge, any of these may be the predecessor.
        let before = pos.checked_sub(1).into_iter().flat_map(|pos| index.log.at(pos)).map(|leaf| leaf.record.log_time);
        let Some(earliest) = before.clone().min() else { continue };
        require!(log_time >= earliest, leaf.event, "leaf {pos} sets log time back by {} ms", earliest.since(log_time));
        if before.clone().all(|time| time != log_time) {
            let readings = leaf.accepted::<BeaconBody>(RecordKind::Beacon).map(|beacon| beacon.readings).unwrap_or_default();
            let mut nodes: Vec<_> = readings.iter().filter(|reading| reading.unix_ms >= log_time).map(|reading| reading.index).collect();
            nodes.dedup();
            let count = nodes.len();
            require!(count >= index.quorums.clocks(pos), leaf.event, "leaf {pos} sets a log time that {count} readings support");
        }
    }
    Ok(())
}

/// `t` clocks have reached a log time when it is first observed. The liar's clock counts as having reached every time.
pub(super) fn clocks(index: &Index<'_>) -> Verdict {
    let history = index.history;
    let mut clocks: BTreeMap<_, _> = (1..=history.nodes).map(|seat| (Seat(seat), Clock::default())).collect();
    clocks.extend(history.liar.map(|liar| (liar, Clock { offset_ms: 0, peak_ms: u64::MAX })));
    for (at, timed) in history.events.iter().enumerate() {
        let now_ms = history.began.plus_ms(timed.at_ms).0;
        if let Event::Started { node, .. } = timed.event {
            clocks.entry(node).or_default();
        } else if let Event::Clock { node, offset_ms } = timed.event {
            clocks.entry(node).and_modify(|clock| *clock = Clock { offset_ms, peak_ms: clock.highest_ms(now_ms) });
        } else if let Event::Leaf { record: Record { pos, log_time, .. }, .. } = timed.event {
            let count = clocks.values().filter(|clock| clock.highest_ms(now_ms) >= log_time.0.saturating_sub(TOLERANCE_MS)).count();
            require!(count >= index.quorums.clocks(pos), at, "only {count} clocks can have shown the log time {log_time} of leaf {pos}");
        }
    }
    Ok(())
}

#[derive(Default)]
struct Clock {
    offset_ms: i64,
    /// The highest time that the clock showed under its earlier offsets.
    peak_ms: u64,
}

impl Clock {
    fn highest_ms(&self, now_ms: u64) -> u64 {
        self.peak_ms.max(now_ms.saturating_add_signed(self.offset_ms))
    }
}

/// An observer of real processes does not change a clock and record the change in the same instant.
const TOLERANCE_MS: u64 = 100;
