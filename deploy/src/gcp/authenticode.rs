//! The digest by which UEFI firmware measures a program, and the sections of such a program.
//!
//! Source: Microsoft, "Windows Authenticode Portable Executable Signature Format", "Calculating the PE Image Hash".

use std::ops::Range;

use sha2::Digest;

const PE32_PLUS: usize = 0x20b;
const SECTION_BYTES: usize = 40;
/// The loader's limit.
const SECTIONS_MAX: usize = 96;

/// A program in the format PE32+.
pub(crate) struct Program<'a> {
    bytes: &'a [u8],
    optional_header: usize,
    sections: &'a [[u8; SECTION_BYTES]],
}

impl<'a> Program<'a> {
    pub(crate) fn parse(bytes: &'a [u8]) -> Option<Self> {
        let header = number::<4>(bytes, 0x3c)?;
        let (count, optional_header) = (number::<2>(bytes, header + 6)?, header + 24);
        let (sections, _) = bytes.get(optional_header + number::<2>(bytes, header + 20)?..)?.as_chunks();
        let is_pe =
            bytes.starts_with(b"MZ") && bytes.get(header..)?.starts_with(b"PE\0\0") && number::<2>(bytes, optional_header)? == PE32_PLUS;
        (is_pe && count <= SECTIONS_MAX).then_some(Self { bytes, optional_header, sections: sections.get(..count)? })
    }

    /// The content of a section, without its padding.
    pub(super) fn section(&self, name: &str) -> Option<&'a [u8]> {
        let section = self.header(name)?;
        self.bytes.get(extent(section)?)?.get(..number::<4>(section, 8)?)
    }

    pub(super) fn has_section(&self, name: &str) -> bool {
        self.header(name).is_some()
    }

    fn header(&self, name: &str) -> Option<&'a [u8; SECTION_BYTES]> {
        self.sections.iter().find(|header| header.iter().copied().take(8).take_while(|byte| *byte != 0).eq(name.bytes()))
    }

    /// This program with further sections of read-only data. `None` unless it ends with its last section and has room for their headers.
    pub(crate) fn with_sections(&self, added: &[(&str, &[u8])]) -> Option<Vec<u8>> {
        const READ_ONLY_DATA: usize = 0x4000_0040;
        let at = |offset: usize| number::<4>(self.bytes, self.optional_header + offset);
        let (in_memory, in_file, mut address) = (at(32)?, at(36)?, at(56)?);
        let table_end = self.optional_header + number::<2>(self.bytes, self.optional_header - 4)? + self.sections.len() * SECTION_BYTES;
        let is_whole = self.sections.iter().filter_map(|section| extent(section)).map(|place| place.end).max()? == self.bytes.len();
        if !is_whole || table_end + added.len() * SECTION_BYTES > at(60)? || in_file > 1 << 16 {
            return None;
        }
        let word = |number: usize| u32::try_from(number).ok().map(u32::to_le_bytes);
        let (mut bytes, mut table) = (self.bytes.to_vec(), Vec::new());
        for (name, content) in added {
            let (start, padded) = (bytes.len(), content.len().checked_next_multiple_of(in_file)?);
            table.extend(name.bytes().chain([0; 8]).take(8));
            for number in [content.len(), address, padded, start, 0, 0, 0, READ_ONLY_DATA] {
                table.extend(word(number)?);
            }
            bytes.extend_from_slice(content);
            bytes.resize(start + padded, 0);
            address = (address + padded).checked_next_multiple_of(in_memory)?;
        }
        let count = word(self.sections.len() + added.len())?;
        for (offset, new) in
            [(table_end, &table[..]), (self.optional_header - 18, count.get(..2)?), (self.optional_header + 56, &word(address)?)]
        {
            bytes.get_mut(offset..offset + new.len())?.copy_from_slice(new);
        }
        Some(bytes)
    }

    /// The digest of all but the checksum and the signatures. `None` if a part lies beyond the file's end.
    pub(crate) fn digest<D: Digest>(&self) -> Option<Vec<u8>> {
        let at = |offset: usize| number::<4>(self.bytes, self.optional_header + offset);
        let (checksum, certificates, headers_end) = (self.optional_header + 64, self.optional_header + 144, at(60)?);
        let (mut parts, certificate_bytes) = match at(108)? > 4 {
            true => (vec![0..checksum, checksum + 4..certificates, certificates + 8..headers_end], at(148)?),
            false => (vec![0..checksum, checksum + 4..headers_end], 0),
        };
        let mut sections: Vec<Range<usize>> = self.sections.iter().filter_map(|section| extent(section)).collect();
        sections.sort_by_key(|section| section.start);
        let hashed_bytes = headers_end + sections.iter().map(Range::len).sum::<usize>();
        parts.extend(sections);
        if hashed_bytes < self.bytes.len() {
            parts.push(hashed_bytes..self.bytes.len().checked_sub(certificate_bytes)?);
        }
        Some(parts.into_iter().try_fold(D::new(), |hash, part| Some(hash.chain_update(self.bytes.get(part)?)))?.finalize().to_vec())
    }
}

/// The place of a section in the file, unless it has no data there.
fn extent(section: &[u8]) -> Option<Range<usize>> {
    let (size_bytes, start) = (number::<4>(section, 16)?, number::<4>(section, 20)?);
    (size_bytes > 0).then_some(start..start + size_bytes)
}

/// The little-endian number of `N` bytes at `offset`.
pub(super) fn number<const N: usize>(bytes: &[u8], offset: usize) -> Option<usize> {
    Some(bytes.get(offset..)?.first_chunk::<N>()?.iter().rev().fold(0, |sum, byte| sum << 8 | usize::from(*byte)))
}
