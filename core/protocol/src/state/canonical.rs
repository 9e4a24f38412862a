//! Canonical encoding of the values in the replicated state.
//!
//! Nodes sign the hash of the state, so every value has exactly one encoding, and decoders refuse any other.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use crate::adopt::{Adopt, AdoptBasis};
use crate::ceremony::{Message, Open};
use crate::chain::View;
use crate::codec::{DecodeError, Reader, Wire, Writer, sha256};
use crate::custodians::Custodians;
use crate::generation::Move;
use crate::genesis::{Genesis, SeatGrant};
use crate::governance::{Action, Approval, Mono, Object};
use crate::ids::{AppId, Epoch, Generation, NodeIndex, RootTag, Seat, UnixMillis};
use crate::limits::{COMMAND_BYTES_MAX, GENESIS_BYTES_MAX};
use crate::release::{KeyClass, Mode};
use crate::renewal::Renewal;
use crate::roster::{Retirement, Roster};
use crate::sign::{Basis, SignKey, SignObject};
use crate::upgrade::{Format, Support};

/// A value inside the state. Like [`Wire`], without a cap of its own: the snapshot is capped as a whole.
pub trait Canonical: Sized {
    /// Appends the encoding.
    fn put(&self, w: &mut Writer);
    /// Reads one value.
    ///
    /// # Errors
    /// [`DecodeError`] names the field.
    fn take(r: &mut Reader<'_>) -> Result<Self, DecodeError>;
    /// Appends the encoding, with a digest in place of each table.
    fn outline(&self, outline: &mut Outline) {
        self.put(&mut outline.bytes);
    }

    /// Appends the encoding, and notes where each of its fields and rows lies.
    fn locate(&self, map: &mut FieldMap) {
        self.put(&mut map.bytes);
    }
}

/// An encoding with the place of every field and row, at any depth. Tests use it to alter each, also those that are added later.
#[derive(Default)]
pub struct FieldMap {
    pub(super) bytes: Writer,
    path: String,
    fields: Vec<FieldSpan>,
}

/// The place of one field or row in a [`FieldMap`].
#[derive(Debug, Clone)]
pub struct FieldSpan {
    /// The names of the fields and the encoded keys of the rows that lead to it, such as `/seats/0002/index`.
    pub path: String,
    /// Its bytes; those of a row begin with its key.
    pub span: Range<usize>,
    /// For a row, the offset of the count of its list (4 bytes).
    pub count_at: Option<usize>,
}

impl FieldMap {
    /// The encoding of `value`, and its fields. Each field comes after its own parts.
    pub fn of(value: &impl Canonical) -> (Vec<u8>, Vec<FieldSpan>) {
        let mut map = Self::default();
        value.locate(&mut map);
        (map.bytes.into_bytes(), map.fields)
    }

    pub(super) fn field(&mut self, name: &str, count_at: Option<usize>, write: impl FnOnce(&mut Self)) {
        let (start, parent) = (self.bytes.as_bytes().len(), self.path.len());
        self.path.extend(["/", name]);
        write(self);
        self.fields.push(FieldSpan { path: self.path.clone(), span: start..self.bytes.as_bytes().len(), count_at });
        self.path.truncate(parent);
    }

    /// Appends a list. `name` writes the name of a row, and `write` the row itself.
    pub(super) fn list<R: Copy>(&mut self, rows: &[R], name: impl Fn(usize, R, &mut Writer), write: impl Fn(R, &mut Self)) {
        let count_at = self.bytes.as_bytes().len();
        self.bytes.u32(u32::try_from(rows.len()).unwrap_or(u32::MAX));
        for (at, row) in rows.iter().copied().enumerate() {
            let mut encoded = Writer::default();
            name(at, row, &mut encoded);
            self.field(&hex::encode(encoded.as_bytes()), Some(count_at), |map| write(row, map));
        }
    }

    pub(super) fn rows<'a, K: Canonical + 'a, V: Canonical + 'a>(&mut self, rows: impl Iterator<Item = (&'a K, &'a V)>) {
        let write = |(key, value): (&K, &V), map: &mut Self| {
            map.field("key", None, |map| key.put(&mut map.bytes));
            map.field("value", None, |map| value.locate(map));
        };
        self.list(&rows.collect::<Vec<_>>(), |_, (key, _), w| key.put(w), write);
    }
}

/// Writes the encoding of a copy of one table.
type PutTable = Box<dyn Fn(&mut Writer) + Send + Sync>;

/// An encoding in which each [`Table`](super::Table) is replaced by its digest. It keeps copies of the tables, to give the whole encoding later.
#[derive(Default)]
pub struct Outline {
    pub(super) bytes: Writer,
    /// The place of each digest in `bytes`, and its table.
    tables: Vec<(Range<usize>, PutTable)>,
    table_bytes: usize,
}

impl Outline {
    pub(super) fn table(&mut self, digest: &[u8; 32], encoded_bytes: usize, put: PutTable) {
        let at = self.bytes.as_bytes().len();
        self.bytes.raw(digest);
        self.tables.push((at..at + digest.len(), put));
        self.table_bytes += encoded_bytes;
    }

    pub(super) fn digest(&self) -> [u8; 32] {
        sha256(&[self.bytes.as_bytes()])
    }

    pub(super) fn encoded_bytes(&self) -> usize {
        self.bytes.as_bytes().len() + self.table_bytes - self.tables.iter().map(|(digest, _)| digest.len()).sum::<usize>()
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let (bytes, mut w, mut from) = (self.bytes.as_bytes(), Writer::default(), 0);
        w.reserve(self.encoded_bytes());
        for (digest, put) in &self.tables {
            put(w.raw(bytes.get(from..digest.start).unwrap_or_default()));
            from = digest.end;
        }
        w.raw(bytes.get(from..).unwrap_or_default());
        w.into_bytes()
    }
}

macro_rules! canonical_number {
    ($($t:ty => $f:ident),*) => {$(
        impl Canonical for $t {
            fn put(&self, w: &mut Writer) { w.$f(*self); }
            fn take(r: &mut Reader<'_>) -> Result<Self, DecodeError> { r.$f("number") }
        }
    )*};
}
canonical_number!(u8 => u8, u16 => u16, u32 => u32, u64 => u64);

macro_rules! canonical_id {
    ($($t:ident),*) => {$(
        impl Canonical for $t {
            fn put(&self, w: &mut Writer) { self.0.put(w); }
            fn take(r: &mut Reader<'_>) -> Result<Self, DecodeError> { Canonical::take(r).map(Self) }
        }
    )*};
}
canonical_id!(UnixMillis, NodeIndex, Seat, Generation, Epoch, AppId, Format);

impl<const N: usize> Canonical for [u8; N] {
    fn put(&self, w: &mut Writer) {
        w.raw(self);
    }
    fn take(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        r.array("bytes")
    }
}

impl Canonical for bool {
    fn put(&self, w: &mut Writer) {
        w.u8(u8::from(*self));
    }
    fn take(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        r.flag("flag")
    }
}

macro_rules! canonical_enum {
    ($($t:ty),*) => {$(
        impl Canonical for $t {
            fn put(&self, w: &mut Writer) { self.write(w); }
            fn take(r: &mut Reader<'_>) -> Result<Self, DecodeError> { Self::read(r) }
        }
    )*};
}
canonical_enum!(RootTag, Mode, KeyClass, AdoptBasis, Object, SignKey, SeatGrant, Basis, Custodians, Roster, Retirement, Support, Move);
canonical_enum!(Renewal);

impl<A: Canonical, B: Canonical> Canonical for (A, B) {
    fn put(&self, w: &mut Writer) {
        self.0.put(w);
        self.1.put(w);
    }
    fn take(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok((A::take(r)?, B::take(r)?))
    }

    fn locate(&self, map: &mut FieldMap) {
        map.field("0", None, |map| self.0.locate(map));
        map.field("1", None, |map| self.1.locate(map));
    }
}

impl<T: Canonical> Canonical for Option<T> {
    fn put(&self, w: &mut Writer) {
        match self {
            None => {
                w.u8(0);
            }
            Some(value) => {
                w.u8(1);
                value.put(w);
            }
        }
    }
    fn take(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(if r.flag("option")? { Some(<T as Canonical>::take(r)?) } else { None })
    }

    fn locate(&self, map: &mut FieldMap) {
        map.bytes.u8(self.is_some().into());
        if let Some(value) = self {
            value.locate(map);
        }
    }
}

impl<T: Canonical> Canonical for Vec<T> {
    fn put(&self, w: &mut Writer) {
        w.u32(u32::try_from(self.len()).expect("lists of the state are capped far below 2^32"));
        for item in self {
            item.put(w);
        }
    }
    fn take(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let count = count(r)?;
        r.list("list", count, 1, T::take)
    }

    fn locate(&self, map: &mut FieldMap) {
        map.list(&Vec::from_iter(self), |at, _, w| (at as u64).put(w), T::locate);
    }
}

impl<K: Canonical + Ord, V: Canonical> Canonical for BTreeMap<K, V> {
    fn put(&self, w: &mut Writer) {
        w.u32(u32::try_from(self.len()).expect("maps of the state are capped far below 2^32"));
        for (key, value) in self {
            key.put(w);
            value.put(w);
        }
    }
    fn take(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(take_rows(r)?.into_iter().collect())
    }

    fn locate(&self, map: &mut FieldMap) {
        map.rows(self.iter());
    }
}

/// Reads the rows of a map, whose keys must ascend.
pub(super) fn take_rows<K: Canonical + Ord, V: Canonical>(r: &mut Reader<'_>) -> Result<Vec<(K, V)>, DecodeError> {
    let count = count(r)?;
    let rows = r.list("map", count, 1, <(K, V)>::take)?;
    crate::codec::ascending("map", rows.iter().map(|(key, _)| key))?;
    Ok(rows)
}

impl<K: Canonical + Ord> Canonical for BTreeSet<K> {
    fn put(&self, w: &mut Writer) {
        w.u32(u32::try_from(self.len()).expect("sets of the state are capped far below 2^32"));
        for key in self {
            key.put(w);
        }
    }
    fn take(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let count = count(r)?;
        let rows = r.list("set", count, 1, K::take)?;
        crate::codec::ascending("set", rows.iter())?;
        Ok(rows.into_iter().collect())
    }

    fn locate(&self, map: &mut FieldMap) {
        map.list(&Vec::from_iter(self), |_, key, w| key.put(w), K::locate);
    }
}

fn count(r: &mut Reader<'_>) -> Result<usize, DecodeError> {
    Ok(usize::try_from(r.u32("count")?).unwrap_or(usize::MAX))
}

/// Bytes of a bounded length inside the state.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Blob(pub Vec<u8>);

impl Canonical for Blob {
    fn put(&self, w: &mut Writer) {
        w.lp4(&self.0);
    }
    fn take(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self(r.lp4("blob", COMMAND_BYTES_MAX)?.to_vec()))
    }
}

macro_rules! canonical_wire {
    ($($t:ty => $cap:expr),*) => {$(
        impl Canonical for $t {
            fn put(&self, w: &mut Writer) { w.lp4(&self.encode()); }
            fn take(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
                <$t as Wire>::decode(r.lp4(stringify!($t), $cap)?)
            }
        }
    )*};
}
canonical_wire!(
    Genesis => GENESIS_BYTES_MAX,
    Message => <Message as Wire>::BYTES_MAX,
    Open => <Open as Wire>::BYTES_MAX,
    Action => <Action as Wire>::BYTES_MAX,
    Adopt => <Adopt as Wire>::BYTES_MAX,
    View => <View as Wire>::BYTES_MAX
);

impl Canonical for Approval {
    fn put(&self, w: &mut Writer) {
        w.raw(&self.operator).raw(&self.sig);
    }
    fn take(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self { operator: r.array("operator")?, sig: r.array("sig")? })
    }
}

impl Canonical for Mono {
    fn put(&self, w: &mut Writer) {
        w.u16(self.index.0).u64(self.elapsed_ms).raw(&self.sig);
    }
    fn take(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self { index: NodeIndex::read("i", r)?, elapsed_ms: r.u64("elapsed_ms")?, sig: r.array("sig")? })
    }
}

impl Canonical for SignObject {
    fn put(&self, w: &mut Writer) {
        w.lp(&self.encode());
    }
    fn take(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Self::decode(r.lp("object", Self::BYTES_MAX)?)
    }
}

/// Declares a struct whose encoding is that of its fields, in their order. A field after `since FORMAT` is encoded only if the struct's own
/// field `format` has reached that value.
macro_rules! state_struct {
    (
        $(#[$doc:meta])* $name:ident { $($(#[$fdoc:meta])* $field:ident : $t:ty,)* }
        $(since $format:path { $(#[$ldoc:meta])* $later:ident : $lt:ty, })*
    ) => {
        $(#[$doc])*
        #[derive(Debug, Clone, PartialEq, Eq)]
        pub struct $name { $($(#[$fdoc])* pub $field: $t,)* $($(#[$ldoc])* pub $later: $lt,)* }

        impl Canonical for $name {
            fn put(&self, w: &mut Writer) {
                $(self.$field.put(w);)*
                $(if self.format >= $format { self.$later.put(w); })*
            }
            fn take(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
                let value = Self { $($field: <$t as Canonical>::take(r)?,)* $($later: <$lt>::default(),)* };
                $(let value = if value.format >= $format { Self { $later: Canonical::take(r)?, ..value } } else { value };)*
                Ok(value)
            }
            fn outline(&self, outline: &mut $crate::state::Outline) {
                $(self.$field.outline(outline);)*
                $(if self.format >= $format { self.$later.outline(outline); })*
            }

            fn locate(&self, map: &mut $crate::state::FieldMap) {
                $(map.field(stringify!($field), None, |map| Canonical::locate(&self.$field, map));)*
                $(if self.format >= $format { map.field(stringify!($later), None, |map| Canonical::locate(&self.$later, map)); })*
            }
        }
    };
}
pub(super) use state_struct;
