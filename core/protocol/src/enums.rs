//! Macros that map the variants of a fieldless enum to names and to bytes.
//!
//! Both fail to compile when a variant is missing from their table.

/// Gives a fieldless enum `ALL`, `name` and `from_name`, from a table of `Variant => "name",` rows.
#[macro_export]
macro_rules! enum_names {
    ($type:ident: $($variant:ident => $name:literal,)+) => {
        impl $type {
            /// Every variant.
            pub const ALL: [Self; [$($name),+].len()] = [$(Self::$variant),+];

            /// Stable name of the variant.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)+ }
            }

            /// Returns the variant with exactly this name.
            #[must_use]
            pub fn from_name(name: &str) -> Option<Self> {
                Self::ALL.into_iter().find(|variant| variant.name() == name)
            }
        }
    };
}

/// Encodes a `#[repr(u8)]` enum as its discriminant. Any other byte is a `DecodeError::Field` with the given field and reason.
///
/// An enum that does not get `ALL` from `enum_names!` lists its variants after a semicolon.
macro_rules! enum_bytes {
    ($type:ident as $field:literal, else $reason:literal; $($variant:ident),+ $(,)?) => {
        impl $type {
            /// Every variant.
            pub const ALL: [Self; [$(stringify!($variant)),+].len()] = [$(Self::$variant),+];
        }
        const _: fn($type) = |($($type::$variant)|+)| ();
        $crate::enums::enum_bytes!($type as $field, else $reason);
    };
    ($type:ident as $field:literal, else $reason:literal) => {
        impl $type {
            /// The byte that encodes the variant.
            #[must_use]
            pub fn byte(self) -> u8 {
                self as u8
            }

            /// Returns the variant that `byte` encodes.
            #[must_use]
            pub fn from_byte(byte: u8) -> Option<Self> {
                Self::ALL.into_iter().find(|variant| variant.byte() == byte)
            }

            /// Appends one byte.
            pub fn write(&self, w: &mut $crate::codec::Writer) {
                w.u8(self.byte());
            }

            /// Reads one byte.
            ///
            /// # Errors
            /// The input is at its end, or the byte encodes no variant.
            pub fn read(r: &mut $crate::codec::Reader<'_>) -> Result<Self, $crate::DecodeError> {
                Self::from_byte(r.u8($field)?).ok_or($crate::DecodeError::Field { field: $field, reason: $reason })
            }
        }
        $crate::layout::impl_field!($type);
    };
}
pub(crate) use enum_bytes;
