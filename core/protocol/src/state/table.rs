//! Ordered maps for the parts of the state that grow with the apps.
//!
//! A table is cut into pages that are shared between its copies and remember their hash. So a copy costs nothing, and a checkpoint hashes
//! only the pages that have changed. Source: ADR 0065.

use std::fmt;
use std::ops::{Bound, Index, RangeBounds};
use std::sync::{Arc, OnceLock};

use super::canonical::{Canonical, FieldMap, Outline, take_rows};
use crate::codec::{DecodeError, Reader, Writer, sha256};

/// A row begins a page if the first byte of its key's hash is below this, so a page has 32 rows on average.
const PAGE_START_BELOW: u8 = 8;
/// Pages up to this length keep no spare room.
const SHORT_PAGE_ROWS: usize = 256;

/// An ordered map with the encoding of a `BTreeMap`. Its pages depend on its keys alone, and not on the order of past changes.
#[derive(Clone)]
pub struct Table<K, V> {
    pages: Arc<Vec<Arc<Page<K, V>>>>,
    len: usize,
}

#[derive(Clone)]
struct Page<K, V> {
    /// Ascending, and never empty.
    rows: Vec<(K, V)>,
    summary: OnceLock<Summary>,
}

#[derive(Clone, Copy)]
struct Summary {
    digest: [u8; 32],
    /// Size of the encoded rows.
    bytes: usize,
}

impl<K: Clone, V: Clone> Page<K, V> {
    /// The rows of a page, which is first copied if it is shared.
    fn rows_mut(page: &mut Arc<Self>) -> &mut Vec<(K, V)> {
        let page = Arc::make_mut(page);
        page.summary.take();
        &mut page.rows
    }
}

fn page<K, V>(mut rows: Vec<(K, V)>) -> Arc<Page<K, V>> {
    rows.shrink_to_fit();
    Arc::new(Page { rows, summary: OnceLock::new() })
}

fn starts_page(key: &impl Canonical) -> bool {
    let mut w = Writer::default();
    key.put(w.reserve(64));
    let [first, ..] = sha256(&[w.as_bytes()]);
    first < PAGE_START_BELOW
}

impl<K, V> Table<K, V> {
    /// Number of rows.
    #[must_use]
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether there is no row.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The rows, ascending.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (&K, &V)> {
        self.pages.iter().flat_map(|page| &page.rows).map(|(key, value)| (key, value))
    }

    /// The keys, ascending.
    pub fn keys(&self) -> impl Iterator<Item = &K> {
        self.iter().map(|(key, _)| key)
    }

    /// The values, in the order of their keys.
    pub fn values(&self) -> impl Iterator<Item = &V> {
        self.iter().map(|(_, value)| value)
    }
}

impl<K: Canonical + Ord + Clone, V: Clone> Table<K, V> {
    /// The page that has `key` or would get it, and the place in that page as a binary search gives it.
    fn find(&self, key: &K) -> (usize, Result<usize, usize>) {
        let number = self.pages.partition_point(|page| page.rows.first().is_some_and(|(first, _)| first <= key)).saturating_sub(1);
        (number, self.pages.get(number).map_or(Err(0), |page| page.rows.binary_search_by(|(other, _)| other.cmp(key))))
    }

    fn rows_mut(&mut self, number: usize) -> Option<&mut Vec<(K, V)>> {
        Arc::make_mut(&mut self.pages).get_mut(number).map(Page::rows_mut)
    }

    /// The value of `key`.
    pub fn get(&self, key: &K) -> Option<&V> {
        let (number, at) = self.find(key);
        self.pages.get(number)?.rows.get(at.ok()?).map(|(_, value)| value)
    }

    /// Whether `key` has a row.
    pub fn contains_key(&self, key: &K) -> bool {
        self.find(key).1.is_ok()
    }

    /// The value of `key`, whose page then counts as changed.
    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        let (number, at) = self.find(key);
        let at = at.ok()?;
        self.rows_mut(number)?.get_mut(at).map(|(_, value)| value)
    }

    /// The value of `key`, which is the default if it had none.
    pub fn get_or_default(&mut self, key: K) -> &mut V
    where
        V: Default,
    {
        if !self.contains_key(&key) {
            self.insert(key.clone(), V::default());
        }
        self.get_mut(&key).expect("the row was inserted above")
    }

    /// Sets the value of `key`, and returns the one before.
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        let (number, at) = self.find(&key);
        let Err(at) = at else { return self.get_mut(&key).map(|old| std::mem::replace(old, value)) };
        self.len += 1;
        let Some(rows) = self.rows_mut(number) else {
            self.pages = Arc::new(vec![page(vec![(key, value)])]);
            return None;
        };
        // Chosen keys can make a page of any length, which must not be copied for each row.
        if rows.len() < SHORT_PAGE_ROWS {
            rows.reserve_exact(1);
        }
        rows.insert(at, (key, value));
        // The table's first row begins a page whatever its key is, so a new first row puts the former one to the test.
        let cut = at.max(1);
        if rows.get(cut).is_some_and(|(key, _)| starts_page(key)) {
            let next = page(rows.split_off(cut));
            rows.shrink_to_fit();
            Arc::make_mut(&mut self.pages).insert(number + 1, next);
        }
        None
    }

    /// Removes the row of `key`, and returns its value.
    pub fn remove(&mut self, key: &K) -> Option<V> {
        let (number, at) = self.find(key);
        let at = at.ok()?;
        let rows = self.rows_mut(number)?;
        let (_, value) = rows.remove(at);
        if rows.is_empty() || (at == 0 && number > 0) {
            let rest = std::mem::take(rows);
            Arc::make_mut(&mut self.pages).remove(number);
            if !rest.is_empty() {
                self.rows_mut(number - 1)?.extend(rest);
            }
        }
        self.len -= 1;
        Some(value)
    }

    /// The rows whose keys are in `range`, ascending.
    pub fn range(&self, range: impl RangeBounds<K>) -> impl DoubleEndedIterator<Item = (&K, &V)> {
        let (from, to) = ((range.start_bound().cloned(), Bound::Unbounded), (Bound::Unbounded, range.end_bound().cloned()));
        let first = self.pages.partition_point(|page| page.rows.last().is_some_and(|(key, _)| !from.contains(key)));
        let end = self.pages.partition_point(|page| page.rows.first().is_some_and(|(key, _)| to.contains(key)));
        let rows = self.pages.get(first..end).unwrap_or_default().iter().flat_map(|page| &page.rows);
        rows.filter(move |(key, _)| from.contains(key) && to.contains(key)).map(|(key, value)| (key, value))
    }

    /// Removes the rows for which `keeps` is false. It sees each row once, in ascending order.
    pub fn retain(&mut self, mut keeps: impl FnMut(&K, &V) -> bool) {
        let (mut pages, mut is_kept) = (Vec::<Arc<Page<K, V>>>::with_capacity(self.pages.len()), Vec::new());
        for old in self.pages.iter() {
            is_kept.clear();
            is_kept.extend(old.rows.iter().map(|(key, value)| keeps(key, value)));
            if !is_kept.contains(&false) {
                pages.push(Arc::clone(old));
                continue;
            }
            let rows: Vec<(K, V)> = old.rows.iter().zip(&is_kept).filter(|(_, is_kept)| **is_kept).map(|(row, _)| row.clone()).collect();
            self.len -= old.rows.len() - rows.len();
            match pages.last_mut().filter(|_| is_kept.first() == Some(&false)) {
                _ if rows.is_empty() => {}
                Some(before) => Page::rows_mut(before).extend(rows),
                None => pages.push(page(rows)),
            }
        }
        self.pages = Arc::new(pages);
    }

    /// Changes the rows that match. The pages of the others stay as they are.
    pub fn update_where(&mut self, mut matches: impl FnMut(&K, &V) -> bool, mut change: impl FnMut(&mut V)) {
        let keys: Vec<K> = self.iter().filter(|(key, value)| matches(key, value)).map(|(key, _)| key.clone()).collect();
        for key in keys {
            if let Some(value) = self.get_mut(&key) {
                change(value);
            }
        }
    }
}

impl<K: Canonical, V: Canonical> Table<K, V> {
    fn summaries(&self) -> impl Iterator<Item = &Summary> {
        self.pages.iter().map(|page| {
            page.summary.get_or_init(|| {
                let mut rows = Outline::default();
                for (key, value) in &page.rows {
                    key.outline(&mut rows);
                    value.outline(&mut rows);
                }
                Summary { digest: rows.digest(), bytes: rows.encoded_bytes() }
            })
        })
    }

    /// Size of the table's encoding.
    #[must_use]
    pub fn encoded_bytes(&self) -> usize {
        size_of::<u32>() + self.summaries().map(|summary| summary.bytes).sum::<usize>()
    }
}

impl<K, V> Canonical for Table<K, V>
where
    K: Canonical + Ord + Clone + Send + Sync + 'static,
    V: Canonical + Clone + Send + Sync + 'static,
{
    fn put(&self, w: &mut Writer) {
        w.u32(u32::try_from(self.len).expect("tables of the state are capped far below 2^32"));
        for (key, value) in self.iter() {
            key.put(w);
            value.put(w);
        }
    }

    fn take(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let rows = take_rows::<K, V>(r)?;
        let (len, mut pages, mut open) = (rows.len(), Vec::new(), Vec::new());
        for row in rows {
            if !open.is_empty() && starts_page(&row.0) {
                pages.push(page(std::mem::take(&mut open)));
            }
            open.push(row);
        }
        pages.extend((!open.is_empty()).then(|| page(open)));
        Ok(Self { pages: Arc::new(pages), len })
    }

    fn outline(&self, outline: &mut Outline) {
        let digests: Vec<&[u8]> = self.summaries().map(|summary| summary.digest.as_slice()).collect();
        let table = self.clone();
        outline.table(&sha256(&digests), self.encoded_bytes(), Box::new(move |w| table.put(w)));
    }

    fn locate(&self, map: &mut FieldMap) {
        map.rows(self.iter());
    }
}

impl<K, V> Default for Table<K, V> {
    fn default() -> Self {
        Self { pages: Arc::default(), len: 0 }
    }
}

impl<K: PartialEq, V: PartialEq> PartialEq for Table<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl<K: Eq, V: Eq> Eq for Table<K, V> {}

impl<K: fmt::Debug, V: fmt::Debug> fmt::Debug for Table<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

impl<K: Canonical + Ord + Clone, V: Clone> Index<&K> for Table<K, V> {
    type Output = V;

    /// Panics if `key` has no row, as a `BTreeMap` does.
    fn index(&self, key: &K) -> &V {
        self.get(key).expect("no row for this key")
    }
}

impl<K: Canonical + Ord + Clone, V: Clone> Extend<(K, V)> for Table<K, V> {
    fn extend<I: IntoIterator<Item = (K, V)>>(&mut self, rows: I) {
        for (key, value) in rows {
            self.insert(key, value);
        }
    }
}

impl<K: Canonical + Ord + Clone, V: Clone> FromIterator<(K, V)> for Table<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(rows: I) -> Self {
        let mut table = Self::default();
        table.extend(rows);
        table
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    fn encoded(value: &impl Canonical) -> Vec<u8> {
        let mut w = Writer::default();
        value.put(&mut w);
        w.into_bytes()
    }

    fn outline(value: &impl Canonical) -> Outline {
        let mut outline = Outline::default();
        value.outline(&mut outline);
        outline
    }

    /// The digest as threshold.md §2.6 defines it, without pages that are kept.
    fn digest_by_definition(rows: &BTreeMap<u16, u8>) -> [u8; 32] {
        let mut pages: Vec<Vec<u8>> = Vec::new();
        for (key, value) in rows {
            if pages.is_empty() || sha256(&[&key.to_be_bytes()])[0] < 8 {
                pages.push(Vec::new());
            }
            pages.last_mut().unwrap().extend(key.to_be_bytes().into_iter().chain([*value]));
        }
        sha256(&[&pages.iter().flat_map(|page| sha256(&[page])).collect::<Vec<u8>>()])
    }

    proptest! {
        #[test]
        fn a_table_acts_like_a_map_and_its_hash_depends_on_its_rows_alone(
            first in prop::collection::btree_map(0..300u16, any::<u8>(), 0..200),
            steps in prop::collection::vec((0..6u8, 0..300u16, any::<u8>()), 0..60),
        ) {
            let (mut map, mut table) = (first.clone(), first.clone().into_iter().rev().collect::<Table<_, _>>());
            let (copy, frozen) = (table.clone(), outline(&table));
            for (step, key, value) in steps {
                let span = key.saturating_sub(value.into())..key;
                match step {
                    0 | 1 => prop_assert_eq!(table.insert(key, value), map.insert(key, value)),
                    2 => prop_assert_eq!(table.remove(&key), map.remove(&key)),
                    3 => {
                        let keeps = |key: &u16| !span.contains(key) || key % 4 < u16::from(value % 4);
                        table.retain(|key, _| keeps(key));
                        map.retain(|key, _| keeps(key));
                    }
                    4 => {
                        table.update_where(|key, _| span.contains(key), |old| *old = value);
                        map.range_mut(span.clone()).for_each(|(_, old)| *old = value);
                    }
                    _ => {
                        *table.get_or_default(key) ^= value;
                        *map.entry(key).or_default() ^= value;
                    }
                }
                prop_assert!(table.iter().eq(map.iter()) && table.range(span.clone()).rev().eq(map.range(span).rev()));
                prop_assert_eq!((table.len(), table.get(&key)), (map.len(), map.get(&key)));
                prop_assert_eq!(outline(&table).digest(), sha256(&[&digest_by_definition(&map)]));
                prop_assert_eq!(table == copy, map == first);
            }
            let bytes = encoded(&map);
            prop_assert_eq!((outline(&table).encode(), table.encoded_bytes()), (bytes.clone(), bytes.len()));
            prop_assert_eq!(Table::take(&mut Reader::new(&bytes)).unwrap(), table);
            prop_assert_eq!(frozen.encode(), encoded(&first), "an outline does not see later changes");
        }
    }

    #[test]
    fn a_change_leaves_all_other_pages_shared_and_hashed() {
        let before: Table<u32, Table<u8, u8>> = (0..10_000).map(|key| (key, Table::from_iter([(1, 1)]))).collect();
        let (digest, mut after) = (outline(&before).digest(), before.clone());
        after.get_or_default(5000).insert(2, 2);
        assert_eq!(after.pages.iter().filter(|page| page.summary.get().is_none()).count(), 1);
        assert_eq!(after.pages.iter().zip(before.pages.iter()).filter(|(a, b)| !Arc::ptr_eq(a, b)).count(), 1);
        assert_ne!(outline(&after).digest(), digest);
        assert_eq!((outline(&after).encode(), after.encoded_bytes()), (encoded(&after), encoded(&after).len()));
    }
}
