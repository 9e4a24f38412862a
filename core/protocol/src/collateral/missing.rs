//! Missing collateral that a node reports to the leader.
//!
//! The items come from refused evidence, so they are untrusted and may not exist. The leader tries to fetch them. Source: ADR 0010, "Other
//! platforms".

use std::collections::BTreeSet;

use crate::codec::{DecodeError, Reader, Wire, Writer, ascending, text};

/// Most items in one report, and most items that a node collects between two reports.
pub const WANTS_MAX: usize = 32;
/// Longest URL of an item, bytes.
pub const WANT_URL_BYTES_MAX: usize = 1024;
/// Longest product name, bytes.
const PRODUCT_BYTES_MAX: usize = 32;

/// Collateral that evidence needed and that the bundle in force lacks.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum MissingItem {
    /// Intel's collateral for an FMSPC.
    Tdx([u8; 6]),
    /// AMD's certificate (VCEK) of a chip at a firmware version.
    Chip {
        /// `CHIP_ID` of the report.
        id: [u8; 64],
        /// `REPORTED_TCB`.
        tcb: [u8; 8],
    },
    /// Issuer certificates and revocation list of an AMD product.
    Product {
        /// AMD's product name, such as `Milan`.
        name: String,
        /// Selects the issuers of VLEKs (keys of cloud providers) instead of those of VCEKs (keys of chips).
        vlek: bool,
    },
    /// URL that a certificate refers to.
    Link(String),
}

/// `"DKMS-V1-WANTS" ‖ version(1)=1 ‖ count(2) ‖ { kind(1) ‖ … }* ascending`: 1 `fmspc(6)`, 2 `chip(64) ‖ tcb(8)`,
/// 3 `lp(name) ‖ vlek(1)`, 4 `lp(url)`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MissingCollateral(pub BTreeSet<MissingItem>);

impl MissingCollateral {
    /// Adds items until the set has [`WANTS_MAX`]; the rest are dropped.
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
