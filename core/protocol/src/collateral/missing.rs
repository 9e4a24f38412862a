//! What evidence needed and the bundle in force lacks, as a node tells it to the leader, which fetches.
//!
//! Owns: its layout and caps. Never: believes it; evidence that was refused named these, so whoever fetches finds out whether they exist.
//! Source: ADR 0010, "Other platforms".

use std::collections::BTreeSet;

use crate::codec::{DecodeError, Reader, Wire, Writer, ascending, text};

/// Wants of one message, and of one node between two rounds of asking.
pub const WANTS_MAX: usize = 32;
/// Longest address of a want.
pub const WANT_URL_BYTES_MAX: usize = 1024;
/// Longest name of a product.
const PRODUCT_BYTES_MAX: usize = 32;

/// One thing that was missing.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum MissingItem {
    /// Intel's collateral of a platform.
    Tdx([u8; 6]),
    /// AMD's certificate of a chip at a reported firmware version, as reports carry both.
    Chip {
        /// The chip.
        id: [u8; 64],
        /// `REPORTED_TCB`.
        tcb: [u8; 8],
    },
    /// Issuers and revocation list of an AMD product, of its chips' keys or of those that clouds have.
    Product {
        /// AMD's name, `Milan`.
        name: String,
        /// Whether of VLEKs.
        vlek: bool,
    },
    /// What a certificate points at.
    Link(String),
}

/// `"DKMS-V1-WANTS" ‖ version(1)=1 ‖ count(2) ‖ { kind(1) ‖ … }* ascending`: 1 `fmspc(6)`, 2 `chip(64) ‖ tcb(8)`,
/// 3 `lp(name) ‖ vlek(1)`, 4 `lp(url)`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MissingCollateral(pub BTreeSet<MissingItem>);

impl MissingCollateral {
    /// Adds what there is room for.
    pub fn add(&mut self, more: impl IntoIterator<Item = MissingItem>) {
        for want in more {
            if self.0.len() < WANTS_MAX {
                self.0.insert(want);
            }
        }
    }
}

impl Wire for MissingCollateral {
    const BYTES_MAX: usize = 64 + WANTS_MAX * (WANT_URL_BYTES_MAX + 8);
    fn write(&self, w: &mut Writer) {
        w.label_v1("DKMS-V1-WANTS").count2(self.0.len());
        for want in &self.0 {
            match want {
                MissingItem::Tdx(fmspc) => w.u8(1).raw(fmspc),
                MissingItem::Chip { id, tcb } => w.u8(2).raw(id).raw(tcb),
                MissingItem::Product { name, vlek } => w.u8(3).lp(name.as_bytes()).u8(u8::from(*vlek)),
                MissingItem::Link(url) => w.u8(4).lp(url.as_bytes()),
            };
        }
    }
    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        r.label_v1("DKMS-V1-WANTS")?;
        let count = r.count2("wants", WANTS_MAX)?;
        let wants: Vec<MissingItem> = r.list("wants", count, 4, read_item)?;
        ascending("wants", wants.iter())?;
        Ok(Self(wants.into_iter().collect()))
    }
}

fn read_item(r: &mut Reader<'_>) -> Result<MissingItem, DecodeError> {
    match r.u8("want kind")? {
        1 => Ok(MissingItem::Tdx(r.array("fmspc")?)),
        2 => Ok(MissingItem::Chip { id: r.array("chip")?, tcb: r.array("tcb")? }),
        3 => Ok(MissingItem::Product { name: text("product", r.lp("product", PRODUCT_BYTES_MAX)?)?, vlek: r.flag("vlek")? }),
        4 => Ok(MissingItem::Link(text("url", r.lp("url", WANT_URL_BYTES_MAX)?)?)),
        _ => Err(DecodeError::Field { field: "want kind", reason: "not 1 to 4" }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wants_are_few_ascending_and_read_back() {
        let all = [
            MissingItem::Tdx([1; 6]),
            MissingItem::Chip { id: [2; 64], tcb: [3; 8] },
            MissingItem::Product { name: "Milan".to_owned(), vlek: true },
            MissingItem::Link("http://pki.test/ca.crl".to_owned()),
        ];
        let mut wants = MissingCollateral::default();
        wants.add(all);
        assert_eq!(MissingCollateral::decode(&wants.encode()), Ok(wants.clone()));
        wants.add((0..=255).map(|index| MissingItem::Tdx([index; 6])));
        assert_eq!(wants.0.len(), WANTS_MAX, "no more than fit");
        let mut many = wants.clone();
        many.0.insert(MissingItem::Tdx([200; 6]));
        assert!(matches!(MissingCollateral::decode(&many.encode()), Err(DecodeError::TooLong { field: "wants", .. })));
        let mut bytes = MissingCollateral(BTreeSet::from([MissingItem::Tdx([1; 6])])).encode();
        let kind = bytes.len() - 7;
        bytes[kind] = 9;
        assert!(matches!(MissingCollateral::decode(&bytes), Err(DecodeError::Field { .. })));
    }
}
