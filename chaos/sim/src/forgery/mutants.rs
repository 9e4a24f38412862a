//! Forgeries of a state, made from its encoding. They name no field, so that a new one is covered as soon as it is encoded.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;
use std::rc::Rc;

use dstack_protocol::state::{FieldMap, FieldSpan, State};

/// Places in one value that are changed whatever they hold. A signed message is one value, and any of its bytes spoils the signature.
const PLACES_MAX: usize = 4;

/// Bytes of an encoding, and what replaces them.
type Edit = (Range<usize>, Vec<u8>);

pub(super) struct Mutant {
    path: String,
    change: &'static str,
    base: Rc<Encoded>,
    /// Descending, so that each leaves the offsets of the next as they are.
    edits: Vec<Edit>,
}

/// A state as a snapshot carries it.
struct Encoded {
    label: Vec<u8>,
    bytes: Vec<u8>,
    fields: Vec<FieldSpan>,
}

impl Encoded {
    fn of(state: &State) -> Rc<Self> {
        let (bytes, fields) = FieldMap::of(state);
        let label = state.to_bytes().strip_suffix(bytes.as_slice()).expect("the map has the state's own encoding").to_vec();
        Rc::new(Self { label, bytes, fields })
    }

    /// The fields without parts. A part comes just before its field.
    fn leaves(&self) -> impl Iterator<Item = &FieldSpan> {
        let has_parts = |at: usize, field: &FieldSpan| at > 0 && self.fields[at - 1].span.start >= field.span.start;
        self.fields.iter().enumerate().filter(move |(at, field)| !has_parts(*at, field)).map(|(_, field)| field)
    }
}

impl Mutant {
    fn new(base: &Rc<Encoded>, field: &FieldSpan, change: &'static str, edits: Vec<Edit>) -> Self {
        Self { path: field.path.clone(), change, base: Rc::clone(base), edits }
    }

    pub(super) fn bytes(&self) -> Vec<u8> {
        let mut bytes = self.base.bytes.clone();
        for (span, with) in &self.edits {
            bytes.splice(span.clone(), with.iter().copied());
        }
        [self.base.label.clone(), bytes].concat()
    }

    /// The top-level field that is forged.
    pub(super) fn field(&self) -> &str {
        self.path.split('/').nth(1).unwrap()
    }
}

impl fmt::Display for Mutant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.path, self.change)
    }
}

/// All forgeries of `real`. Parts of the `earlier` states bring valid signatures with them.
pub(super) fn of(real: &State, earlier: &[State]) -> Vec<Mutant> {
    let real = Encoded::of(real);
    let mut mutants = Vec::new();

    for field in real.leaves() {
        let Range { start, end } = field.span;
        // The last byte is the lowest of a number.
        let mut places: BTreeSet<usize> = (start..end).rev().step_by((end - start).div_ceil(PLACES_MAX).max(1)).collect();

        // A value with an encoding of its own, such as the table of intents, shows no fields. Its counters and tags are small bytes.
        let is_small = |at: &usize| real.bytes[*at] < 8 && real.bytes[*at..=*at + 1] != [0, 0];
        let is_hash_or_signature = matches!(end - start, 32 | 64);
        places.extend((start..end.saturating_sub(1)).filter(|_| end - start > size_of::<u64>() && !is_hash_or_signature).filter(is_small));
        for at in places {
            mutants.push(Mutant::new(&real, field, "is raised", vec![(at..at + 1, vec![real.bytes[at].wrapping_add(1)])]));
        }
        mutants.push(Mutant::new(&real, field, "is zero", vec![(start..end, vec![0; end - start])]));
    }

    for field in &real.fields {
        if let Some(count_at) = field.count_at {
            let count = u32::from_be_bytes(real.bytes[count_at..count_at + 4].try_into().unwrap());
            let edits = vec![(field.span.clone(), Vec::new()), (count_at..count_at + 4, (count - 1).to_be_bytes().into())];
            mutants.push(Mutant::new(&real, field, "is removed", edits));

            let twice = real.bytes[field.span.clone()].repeat(2);
            let edits = vec![(field.span.clone(), twice), (count_at..count_at + 4, (count + 1).to_be_bytes().into())];
            mutants.push(Mutant::new(&real, field, "is repeated", edits));
        }
    }

    for earlier in earlier.iter().map(Encoded::of) {
        let old: BTreeMap<&str, &[u8]> =
            earlier.fields.iter().map(|field| (field.path.as_str(), &earlier.bytes[field.span.clone()])).collect();
        for field in &real.fields {
            let Some(old) = old.get(field.path.as_str()).filter(|old| ***old != real.bytes[field.span.clone()]) else { continue };
            let rolled_back = Mutant::new(&real, field, "is rolled back", vec![(field.span.clone(), old.to_vec())]);
            if field.path.matches('/').count() == 1 {
                mutants.extend(with_a_counter_raised(&rolled_back));
            }
            mutants.push(rolled_back);
        }
        // Fields that must agree with each other can only be rolled back together.
        let whole = FieldSpan { path: "/all".to_owned(), span: 0..0, count_at: None };
        mutants.push(Mutant::new(&earlier, &whole, "is rolled back", Vec::new()));
    }
    mutants
}

/// A check that a value has not gone back often compares one counter. So each counter of a field that was rolled back is also raised.
fn with_a_counter_raised(rolled_back: &Mutant) -> Vec<Mutant> {
    let Ok(state) = State::from_bytes(&rolled_back.bytes()) else { return Vec::new() };
    let (base, within) = (Encoded::of(&state), format!("{}/", rolled_back.path));
    let counters = base.leaves().filter(|field| field.span.len() == size_of::<u64>() && field.path.starts_with(&within));
    let raise = |field: &FieldSpan| vec![(field.span.end - 1..field.span.end, vec![base.bytes[field.span.end - 1].wrapping_add(9)])];
    counters.map(|field| Mutant::new(&base, field, "is raised in a field that is rolled back", raise(field))).collect()
}
