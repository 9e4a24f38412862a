//! The table of open intents, which has a row for each release of the last minutes.
//!
//! Under load it is most of the state. Rows therefore share what they have in common, in memory and since [`Format::COMPACT_INTENTS`] also
//! in the encoding:
//!
//! ```text
//! before:  count(4) ‖ { id(32) ‖ IntentRow }*
//! compact: 0xffffffff ‖ count(4) ‖ { TreeEnd }* ‖ count(4) ‖ { Terms }* ‖ count(4) ‖ { id(32) ‖ pos(8) ‖ end(4) ‖ terms(4) }*
//! ```
//!
//! All lists are strictly ascending. `end` and `terms` are places in the first two, which hold nothing unused. Source: ADR 0062.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use super::canonical::{Canonical, state_struct};
use super::{IntentRow, State};
use crate::codec::{DecodeError, Reader, Writer, ascending};
use crate::ids::{AppId, Generation, NodeIndex, UnixMillis};
use crate::limits::{BEACON_FRESH_MS_MAX, INTENT_ROW_MS_MAX};
use crate::release::{KeyClass, Mode};
use crate::upgrade::Format;

/// Stands in the place of the older encoding's count, which no snapshot is large enough to reach.
const COMPACT: u32 = u32::MAX;

type Id = [u8; 32];

/// Open intents by id.
#[derive(Clone, Default)]
pub struct OpenIntents {
    rows: BTreeMap<Id, Row>,
    is_compact: bool,
    /// The parts that new rows can share. They are no part of the value.
    last_end: Option<Arc<TreeEnd>>,
    recent_terms: BTreeSet<Arc<Terms>>,
}

#[derive(Clone, PartialEq, Eq)]
struct Row {
    pos: u64,
    end: Arc<TreeEnd>,
    terms: Arc<Terms>,
}

state_struct!(
    /// The fields of [`IntentRow`] that the intents of one Raft entry share.
    #[derive(PartialOrd, Ord)]
    #[expect(unreachable_pub, reason = "the macro declares public structs")]
    TreeEnd { size: u64, log_root: [u8; 32], log_time: UnixMillis, }
);
state_struct!(
    /// The fields of [`IntentRow`] that the intents of one app share.
    #[derive(PartialOrd, Ord)]
    #[expect(unreachable_pub, reason = "the macro declares public structs")]
    Terms {
        app_id: AppId,
        coordinator: NodeIndex,
        mode: Mode,
        generation: Generation,
        members_version: u64,
        policy_hash: [u8; 32],
        collateral_id: [u8; 32],
        classes: BTreeSet<KeyClass>,
    }
);

impl OpenIntents {
    /// The row of an intent.
    #[must_use]
    pub fn get(&self, id: &Id) -> Option<IntentRow> {
        self.rows.get(id).map(Row::whole)
    }

    /// Whether an intent has a row.
    #[must_use]
    pub fn contains_key(&self, id: &Id) -> bool {
        self.rows.contains_key(id)
    }

    /// The number of rows.
    #[must_use]
    pub fn len(&self) -> usize {
        self.rows.len()
    }

    /// Whether there is no row.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// The hash of the policy that each row names.
    pub fn policies(&self) -> impl Iterator<Item = [u8; 32]> {
        self.rows.values().map(|row| row.terms.policy_hash)
    }

    /// The id of the collateral that each row names.
    pub fn collaterals(&self) -> impl Iterator<Item = [u8; 32]> {
        self.rows.values().map(|row| row.terms.collateral_id)
    }

    /// Sets the row of an intent.
    pub fn insert(&mut self, id: Id, row: IntentRow) {
        let IntentRow {
            pos,
            size,
            log_root,
            log_time,
            policy_hash,
            collateral_id,
            members_version,
            generation,
            app_id,
            mode,
            coordinator,
            classes,
        } = row;
        let end = TreeEnd { size, log_root, log_time };
        let end = self.last_end.take().filter(|last| **last == end).unwrap_or_else(|| Arc::new(end));
        self.last_end = Some(Arc::clone(&end));
        let terms = Terms { app_id, coordinator, mode, generation, members_version, policy_hash, collateral_id, classes };
        let terms = self.recent_terms.get(&terms).cloned().unwrap_or_else(|| Arc::new(terms));
        self.recent_terms.insert(Arc::clone(&terms));
        self.rows.insert(id, Row { pos, end, terms });
    }

    /// Removes all rows.
    pub fn clear(&mut self) {
        *self = Self { is_compact: self.is_compact, ..Self::default() };
    }

    /// Removes the rows that are too old at `log_time`.
    pub fn expire(&mut self, log_time: UnixMillis) {
        // An intent's beacon is no younger than its row. Once that is stale, neither the log nor a holder accepts the intent again.
        let age_ms_max = if self.is_compact { BEACON_FRESH_MS_MAX } else { INTENT_ROW_MS_MAX };
        self.rows.retain(|_, row| log_time.since(row.end.log_time) <= age_ms_max);
        self.recent_terms.clear();
    }

    /// Whether the table has the encoding of `format`.
    pub(super) fn is_of(&self, format: Format) -> bool {
        self.is_compact == (format >= Format::COMPACT_INTENTS)
    }
}

impl State {
    /// Switches to a newer format.
    pub fn upgrade(&mut self, format: Format) {
        self.format = format;
        self.intents.is_compact = format >= Format::COMPACT_INTENTS;
    }
}

impl Row {
    fn whole(&self) -> IntentRow {
        let (pos, TreeEnd { size, log_root, log_time }) = (self.pos, TreeEnd::clone(&self.end));
        let Terms { app_id, coordinator, mode, generation, members_version, policy_hash, collateral_id, classes } =
            Terms::clone(&self.terms);
        IntentRow {
            pos,
            size,
            log_root,
            log_time,
            policy_hash,
            collateral_id,
            members_version,
            generation,
            app_id,
            mode,
            coordinator,
            classes,
        }
    }
}

impl Canonical for OpenIntents {
    fn put(&self, w: &mut Writer) {
        if !self.is_compact {
            number(self.rows.len()).put(w);
            return self.rows.iter().for_each(|(id, row)| (*id, row.whole()).put(w));
        }
        COMPACT.put(w);
        let ends = put_distinct(w, self.rows.values().map(|row| &*row.end));
        let terms = put_distinct(w, self.rows.values().map(|row| &*row.terms));
        number(self.rows.len()).put(w);
        for ((id, row), places) in self.rows.iter().zip(ends.into_iter().zip(terms)) {
            ((*id, row.pos), places).put(w);
        }
    }

    fn take(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let count = u32::take(r)?;
        if count != COMPACT {
            let rows = r.list("map", usize::try_from(count).unwrap_or(usize::MAX), 1, <(Id, IntentRow)>::take)?;
            ascending("map", rows.iter().map(|(id, _)| id))?;
            return Ok(rows.into_iter().collect());
        }
        let (ends, terms) = (take_distinct::<TreeEnd>(r)?, take_distinct::<Terms>(r)?);
        let row = |(id, (pos, (end, of_app)))| Ok((id, Row { pos, end: shared(&ends, end)?, terms: shared(&terms, of_app)? }));
        let rows = BTreeMap::<Id, (u64, (u32, u32))>::take(r)?.into_iter().map(row).collect::<Result<_, DecodeError>>()?;
        if ends.iter().map(Arc::strong_count).chain(terms.iter().map(Arc::strong_count)).any(|users| users == 1) {
            return Err(DecodeError::Field { field: "intents", reason: "a shared part that no row names" });
        }
        Ok(Self { rows, is_compact: true, ..Self::default() })
    }
}

/// Writes the distinct values of `parts` in ascending order, and returns the place of each part among them.
fn put_distinct<'a, T: Canonical + Ord + 'a>(w: &mut Writer, parts: impl Iterator<Item = &'a T>) -> Vec<u32> {
    let parts: Vec<&T> = parts.collect();
    let mut distinct = parts.clone();
    // Most parts are one allocation, and addresses are compared without a cache miss.
    distinct.sort_unstable_by_key(|part| std::ptr::from_ref::<T>(part));
    distinct.dedup_by_key(|part| std::ptr::from_ref::<T>(part));
    distinct.sort_unstable();
    distinct.dedup();
    number(distinct.len()).put(w);
    distinct.iter().for_each(|part| part.put(w));
    parts.iter().map(|part| number(distinct.partition_point(|other| other < part))).collect()
}

fn take_distinct<T: Canonical + Ord>(r: &mut Reader<'_>) -> Result<Vec<Arc<T>>, DecodeError> {
    Ok(<BTreeSet<T> as Canonical>::take(r)?.into_iter().map(Arc::new).collect())
}

fn shared<T>(parts: &[Arc<T>], place: u32) -> Result<Arc<T>, DecodeError> {
    let part = usize::try_from(place).ok().and_then(|place| parts.get(place));
    part.cloned().ok_or(DecodeError::Field { field: "intents", reason: "a row names a part that is missing" })
}

fn number(count: usize) -> u32 {
    u32::try_from(count).expect("the rate limits keep the table far below 2^32 rows")
}

impl FromIterator<(Id, IntentRow)> for OpenIntents {
    fn from_iter<I: IntoIterator<Item = (Id, IntentRow)>>(rows: I) -> Self {
        let mut table = Self::default();
        rows.into_iter().for_each(|(id, row)| table.insert(id, row));
        table
    }
}

impl PartialEq for OpenIntents {
    fn eq(&self, other: &Self) -> bool {
        (self.is_compact, &self.rows) == (other.is_compact, &other.rows)
    }
}

impl Eq for OpenIntents {}

impl fmt::Debug for OpenIntents {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.rows.iter().map(|(id, row)| (id, row.whole()))).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Rows of two apps, four to an entry. Their ids are not in the order of their positions.
    fn table(count: u8, is_compact: bool) -> OpenIntents {
        let row = |pos: u8| IntentRow {
            pos: pos.into(),
            size: u64::from(pos / 4 + 1) * 4,
            log_root: [pos / 4; 32],
            log_time: UnixMillis(u64::from(pos / 4) * 1000),
            policy_hash: [1; 32],
            collateral_id: [2; 32],
            members_version: 3,
            generation: Generation(4),
            app_id: AppId([pos % 2; 20]),
            mode: Mode::Legacy,
            coordinator: NodeIndex(5),
            classes: [KeyClass::Disk, KeyClass::Env].into(),
        };
        OpenIntents { is_compact, ..(0..count).map(|pos| ([pos.wrapping_mul(77); 32], row(pos))).collect() }
    }

    fn encoded(value: &impl Canonical) -> Vec<u8> {
        let mut w = Writer::default();
        value.put(&mut w);
        w.into_bytes()
    }

    fn decoded(bytes: &[u8]) -> Result<OpenIntents, DecodeError> {
        let mut r = Reader::new(bytes);
        OpenIntents::take(&mut r).and_then(|table| r.finish().map(|()| table))
    }

    #[test]
    fn the_older_encoding_is_that_of_a_map_and_the_compact_one_is_a_third_of_it() {
        let (older, compact) = (table(200, false), table(200, true));
        let map: BTreeMap<Id, IntentRow> = older.rows.iter().map(|(id, row)| (*id, row.whole())).collect();
        assert_eq!(encoded(&older), encoded(&map));
        assert!(3 * encoded(&compact).len() < encoded(&older).len());
        assert_eq!((decoded(&encoded(&older)), decoded(&encoded(&compact))), (Ok(older), Ok(compact)));
    }

    #[test]
    fn the_encoding_does_not_depend_on_what_rows_share_in_memory() {
        let unshared = OpenIntents { is_compact: true, ..decoded(&encoded(&table(200, false))).unwrap() };
        assert_eq!(encoded(&unshared), encoded(&table(200, true)));
    }

    #[test]
    fn a_changed_byte_is_refused_or_is_the_only_encoding_of_another_table() {
        let bytes = encoded(&table(6, true));
        for (at, change) in (0..bytes.len()).flat_map(|at| [1, 2, 0x80].map(|change| (at, change))) {
            let mut changed = bytes.clone();
            changed[at] ^= change;
            assert!(decoded(&changed).ok().is_none_or(|table| encoded(&table) == changed), "byte {at}");
        }
    }

    #[test]
    fn a_row_stays_while_its_beacon_can_be_fresh() {
        for (is_compact, age_ms_max) in [(true, BEACON_FRESH_MS_MAX), (false, INTENT_ROW_MS_MAX)] {
            let mut table = table(8, is_compact);
            let left = [0, 1, 1001].map(|late_ms| {
                table.expire(UnixMillis(age_ms_max + late_ms));
                table.len()
            });
            assert_eq!(left, [8, 4, 0]);
        }
    }
}
