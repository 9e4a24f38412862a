//! Formats for reading the audit log over the network.
//!
//! Never: verifies a hash or a signature; every field is the answering node's own report. Source: ADR 0051.

use crate::codec::{DecodeError, Reader, Wire, Writer, ascending};
use crate::limits::{COMMAND_BYTES_MAX, FRAME_BYTES_MAX, PROOF_HASHES_MAX};
use crate::log::{CosignedTreeHead, RECORD_BYTES, Record};

/// Records in one page.
pub const PAGE_RECORDS_MAX: usize = 2048;
/// Size at which a node ends the records of a page, and likewise its heads, bytes. A single record may be larger.
pub const PAGE_PART_BYTES: usize = 512 * 1024;

/// Consecutive records of the audit log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuditPage {
    /// Position of the oldest record that the node has. It may lack later ones.
    pub first_kept: u64,
    /// Size of the node's log.
    pub size: u64,
    /// Size of the node's newest cosigned tree head.
    pub certified_size: u64,
    /// Records with their bodies. Empty if the node lacks the first one that was requested.
    pub records: Vec<(Record, Vec<u8>)>,
    /// Cosigned tree heads that end at one of these records, ascending by size.
    pub heads: Vec<CosignedTreeHead>,
}

impl Wire for AuditPage {
    const BYTES_MAX: usize = FRAME_BYTES_MAX;
    fn write(&self, w: &mut Writer) {
        w.label_v1("DKMS-V1-PAGE").u64(self.first_kept).u64(self.size).u64(self.certified_size).count2(self.records.len());
        for (record, body) in &self.records {
            w.value(record).lp4(body);
        }
        w.count2(self.heads.len());
        for cosigned in &self.heads {
            w.lp(&cosigned.encode());
        }
    }
    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        r.label_v1("DKMS-V1-PAGE")?;
        let (first_kept, size, certified_size) = (r.u64("first_kept")?, r.u64("size")?, r.u64("certified_size")?);
        let count = r.count2("records", PAGE_RECORDS_MAX)?;
        let records = r.list("records", count, RECORD_BYTES + 4, |r| Ok((Record::read(r)?, r.lp4("body", COMMAND_BYTES_MAX)?.to_vec())))?;
        let count = r.count2("heads", PAGE_RECORDS_MAX)?;
        let heads = r.list("heads", count, 2, |r| CosignedTreeHead::decode(r.lp("head", CosignedTreeHead::BYTES_MAX)?))?;
        ascending("heads", heads.iter().map(|cosigned| cosigned.head.size))?;
        Ok(Self { first_kept, size, certified_size, records, heads })
    }
}

const _: () = assert!(COMMAND_BYTES_MAX + 2 * PAGE_PART_BYTES + 2 * CosignedTreeHead::BYTES_MAX <= AuditPage::BYTES_MAX);

/// Inclusion proof of one record under a cosigned tree head.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuditProof {
    /// A head that covers the record.
    pub cosigned: CosignedTreeHead,
    /// Sibling hashes on the path from the record's leaf to the root of that head, lowest first.
    pub path: Vec<[u8; 32]>,
}

impl Wire for AuditProof {
    const BYTES_MAX: usize = 32 + CosignedTreeHead::BYTES_MAX + 32 * PROOF_HASHES_MAX;
    fn write(&self, w: &mut Writer) {
        w.label_v1("DKMS-V1-PROOF").lp(&self.cosigned.encode()).count1(self.path.len());
        for hash in &self.path {
            w.raw(hash);
        }
    }
    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        r.label_v1("DKMS-V1-PROOF")?;
        let cosigned = CosignedTreeHead::decode(r.lp("cosigned", CosignedTreeHead::BYTES_MAX)?)?;
        let count = r.count1("path", PROOF_HASHES_MAX)?;
        Ok(Self { cosigned, path: r.list("path", count, 32, |r| r.array("path"))? })
    }
}
