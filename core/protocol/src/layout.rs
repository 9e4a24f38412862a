//! Macro for declaring wire formats.
//!
//! [`wire_layout!`](crate::wire_layout) derives the encoder and the decoder from one list of fields, so that they cannot disagree. Formats
//! with lists, variants or several versions implement [`Wire`] by hand.

use crate::codec::{DecodeError, Reader, Wire, Writer, text};

/// Implements [`Wire`] for a struct from its fields in wire order.
///
/// ```text
/// wire_layout! {
///     Out, label "DKMS-V1-OUT", max OUT_CT_BYTES_MAX + 128;
///     index as "i",
///     epoch,
///     kem,
///     ct: lp(OUT_CT_BYTES_MAX),
/// }
/// ```
///
/// | part | meaning |
/// | --- | --- |
/// | `label "…"` | optional; the encoding begins with this label and the version byte 1 |
/// | `max N` | [`Wire::BYTES_MAX`] |
/// | `check f` | optional; `f(&value)?` validates the decoded value |
/// | `field` | a [`crate::layout::Field`] |
/// | `field: lp(N)`, `field: lp4(N)` | a [`crate::layout::Payload`] of at most `N` bytes, after a length of two or four bytes |
/// | `field as "name"` | errors use the specification's name of the field |
#[macro_export]
macro_rules! wire_layout {
    (
        $type:ident, $(label $label:literal,)? max $bytes_max:expr $(, check $check:path)?;
        $($field:ident $(as $name:literal)? $(: $prefix:ident($max:expr))?,)+
    ) => {
        impl $crate::Wire for $type {
            const BYTES_MAX: usize = $bytes_max;

            fn write(&self, w: &mut $crate::codec::Writer) {
                $(w.label_v1($label);)?
                $($crate::wire_layout!(@write w, &self.$field $(, $prefix)?);)+
            }

            fn read(r: &mut $crate::codec::Reader<'_>) -> Result<Self, $crate::DecodeError> {
                $(r.label_v1($label)?;)?
                let value = Self { $($field: $crate::wire_layout!(@read r, $crate::wire_layout!(@name $field $($name)?) $(, $prefix, $max)?)?,)+ };
                $($check(&value)?;)?
                Ok(value)
            }
        }
    };
    (@name $field:ident) => { stringify!($field) };
    (@name $field:ident $name:literal) => { $name };
    (@write $w:ident, $value:expr) => { $crate::layout::Field::write_field($value, $w) };
    (@write $w:ident, $value:expr, $prefix:ident) => { $w.$prefix($crate::layout::Payload::to_payload($value).as_ref()) };
    (@read $r:ident, $name:expr) => { $crate::layout::Field::read_field($name, $r) };
    (@read $r:ident, $name:expr, $prefix:ident, $max:expr) => { $crate::layout::Payload::from_payload($name, $r.$prefix($name, $max)?) };
}

/// Value that needs no length prefix: a big-endian integer, a byte array, an identifier, an enum or a nested format.
pub trait Field: Sized {
    /// Appends the encoding.
    fn write_field(&self, w: &mut Writer);

    /// Reads one value.
    ///
    /// # Errors
    /// [`DecodeError`] with the name `field`. Enums and nested formats report their own field names.
    fn read_field(field: &'static str, r: &mut Reader<'_>) -> Result<Self, DecodeError>;
}

macro_rules! integer_fields {
    ($($int:ident),+) => {$(
        impl Field for $int {
            fn write_field(&self, w: &mut Writer) { w.$int(*self); }
            fn read_field(field: &'static str, r: &mut Reader<'_>) -> Result<Self, DecodeError> { r.$int(field) }
        }
    )+};
}
integer_fields!(u8, u16, u32, u64);

impl<const N: usize> Field for [u8; N] {
    fn write_field(&self, w: &mut Writer) {
        w.raw(self);
    }
    fn read_field(field: &'static str, r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        r.array(field)
    }
}

/// Implements `Field` by the type's own `write(&self, w)` and `read(r)`.
macro_rules! impl_field {
    ($type:ty) => {
        impl $crate::layout::Field for $type {
            fn write_field(&self, w: &mut $crate::codec::Writer) {
                self.write(w);
            }
            fn read_field(_: &'static str, r: &mut $crate::codec::Reader<'_>) -> Result<Self, $crate::DecodeError> {
                Self::read(r)
            }
        }
    };
}
pub(crate) use impl_field;

/// Value after a length prefix: bytes, UTF-8 text or a nested format.
pub trait Payload: Sized {
    /// Returns the encoding, without the prefix.
    fn to_payload(&self) -> impl AsRef<[u8]>;

    /// Decodes exactly `bytes`.
    ///
    /// # Errors
    /// [`DecodeError::Field`] for text that is not UTF-8, or the error of the nested format.
    fn from_payload(field: &'static str, bytes: &[u8]) -> Result<Self, DecodeError>;
}

impl Payload for Vec<u8> {
    fn to_payload(&self) -> impl AsRef<[u8]> {
        self
    }
    fn from_payload(_: &'static str, bytes: &[u8]) -> Result<Self, DecodeError> {
        Ok(bytes.to_vec())
    }
}

impl Payload for String {
    fn to_payload(&self) -> impl AsRef<[u8]> {
        self
    }
    fn from_payload(field: &'static str, bytes: &[u8]) -> Result<Self, DecodeError> {
        text(field, bytes)
    }
}

impl<T: Wire> Payload for T {
    fn to_payload(&self) -> impl AsRef<[u8]> {
        self.encode()
    }
    fn from_payload(_: &'static str, bytes: &[u8]) -> Result<Self, DecodeError> {
        Self::decode(bytes)
    }
}
