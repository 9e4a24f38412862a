//! Application of an image's layers to a tree in memory.
//!
//! Source: OCI image specification, "Image Layer Filesystem Changeset".

use std::collections::BTreeSet;
use std::io::{self, Read};
use std::rc::Rc;

use tar::EntryType;

use super::{Digest, Hashed};
use crate::tree::{Content, Inode, Tree, ancestors, join, split};

/// Limit of all layers of an image together, after decompression. A ramdisk has no larger file.
pub(crate) const BYTES_MAX: u64 = u32::MAX as u64;
const ENTRIES_MAX: usize = 500_000;
/// The kernel would skip a longer path or name in a ramdisk, and the enclave adds a prefix.
const PATH_BYTES_MAX: usize = 3900;
const NAME_BYTES_MAX: usize = 255;
const WHITEOUT: &[u8] = b".wh.";
const OPAQUE: &[u8] = b".wh..wh..opq";

/// A tree, and how much more its layers may bring.
pub(crate) struct Unpacker {
    tree: Tree,
    bytes_left: u64,
    entries_left: usize,
}

impl Unpacker {
    pub(crate) fn new(bytes_max: u64) -> Self {
        Self { tree: Tree::default(), bytes_left: bytes_max, entries_left: ENTRIES_MAX }
    }

    /// Applies a tar archive, which may be compressed by gzip or zstd, and returns the digest of the plain archive. The error is a
    /// sentence about the layer.
    pub(crate) fn apply(&mut self, layer: &[u8]) -> Result<Digest, String> {
        let plain: Box<dyn Read + '_> = match layer {
            [0x1f, 0x8b, ..] => Box::new(flate2::bufread::MultiGzDecoder::new(layer)),
            [0x28, 0xb5, 0x2f, 0xfd, ..] => Box::new(Zstd { frame: None, rest: layer }),
            _ => Box::new(layer),
        };
        let (budget, mut archive) = (self.bytes_left, tar::Archive::new(Hashed::new(plain).take(self.bytes_left)));
        let applied = self.apply_entries(&mut archive);
        let mut rest = archive.into_inner();
        // The checksum of the compression comes after the end of the archive.
        let applied = applied.and_then(|()| io::copy(&mut rest, &mut io::sink()).map(drop));
        // A sparse file is larger than its part of the archive.
        self.bytes_left = self.bytes_left.min(rest.limit());
        if self.bytes_left == 0 {
            return Err(format!("unpacks to more than the {budget} bytes that are left of the limit"));
        }
        let applied = applied.map(|()| rest.into_inner().digest());
        applied.map_err(|error| if error.kind() == io::ErrorKind::UnexpectedEof { "is truncated".to_owned() } else { error.to_string() })
    }

    /// The tree after all layers.
    pub(crate) fn finish(self) -> Result<Tree, String> {
        let capable = self.tree.below(b"").find(|(_, inode)| inode.has_capabilities).map(|(path, _)| path.escape_ascii().to_string());
        capable.map_or(Ok(self.tree), |path| Err(format!("/{path} has file capabilities, which a ramdisk cannot keep")))
    }

    fn apply_entries(&mut self, archive: &mut tar::Archive<impl Read>) -> io::Result<()> {
        // A whiteout hides only what lower layers brought.
        let mut own: BTreeSet<Vec<u8>> = BTreeSet::new();
        for entry in archive.entries()? {
            let mut entry = entry?;
            let given = entry.path_bytes().into_owned();
            let refuse = |why: &str| io::Error::other(format!("entry {} {why}", given.get(..200).unwrap_or(&given).escape_ascii()));
            let path = self.place(&given).map_err(refuse)?;
            let (folder, name) = split(&path);
            let before = self.tree.len();
            if name == OPAQUE {
                self.tree.remove_below(folder, |below| !own.contains(below));
            } else if let Some(hidden) = name.strip_prefix(WHITEOUT).map(|name| join(folder, name)) {
                self.tree.remove_below(&hidden, |below| !own.contains(below));
                if !own.contains(&hidden) {
                    self.tree.remove(&hidden);
                }
            } else if let Some(inode) = self.inode(&mut entry, &path, refuse)?.filter(|_| !path.is_empty()) {
                self.tree.insert(&path, inode);
                let new: Vec<Vec<u8>> = ancestors(&path).take_while(|folder| !own.contains(*folder)).map(<[u8]>::to_vec).collect();
                own.extend(new.into_iter().chain([path]));
            }
            // The folders that an entry implies count too.
            let added = self.tree.len().saturating_sub(before).max(1);
            self.entries_left =
                self.entries_left.checked_sub(added).ok_or_else(|| refuse(&format!("is beyond the first {ENTRIES_MAX}")))?;
        }
        Ok(())
    }

    /// The path in the tree that an entry's name stands for. Links are followed in its folders only.
    fn place(&self, given: &[u8]) -> Result<Vec<u8>, &'static str> {
        let is_too_long = |path: &[u8]| path.len() > PATH_BYTES_MAX || path.split(|byte| *byte == b'/').any(|n| n.len() > NAME_BYTES_MAX);
        if is_too_long(given) || given.contains(&0) {
            return Err("has a name that no file can have");
        }
        let names: Vec<&[u8]> = given.split(|byte| *byte == b'/').filter(|name| !matches!(*name, b"" | b".")).collect();
        if names.contains(&&b".."[..]) {
            return Err("has `..` in its name, and may be outside the root");
        }
        let Some((name, folders)) = names.split_last() else { return Ok(Vec::new()) };
        let path = join(&self.tree.resolve(&folders.join(&b'/')).ok_or("is behind a loop of symbolic links")?, name);
        if is_too_long(&path) { Err("has a name that no file can have") } else { Ok(path) }
    }

    /// `None` for an entry that is left out.
    fn inode(
        &mut self,
        entry: &mut tar::Entry<'_, impl Read>,
        path: &[u8],
        refuse: impl Fn(&str) -> io::Error,
    ) -> io::Result<Option<Rc<Inode>>> {
        let target = entry.link_name_bytes().unwrap_or_default().into_owned();
        let content = match entry.header().entry_type() {
            EntryType::Directory => Content::Folder,
            EntryType::Fifo => Content::Fifo,
            EntryType::Symlink if (1..=PATH_BYTES_MAX).contains(&target.len()) && !target.contains(&0) => Content::Link(target),
            EntryType::Link => {
                let original = self.tree.get(&self.place(&target).map_err(&refuse)?).filter(|inode| inode.content != Content::Folder);
                return original.cloned().map(Some).ok_or_else(|| refuse("is a hard link to no file of the image"));
            }
            EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse => {
                self.bytes_left = self.bytes_left.saturating_sub(entry.size());
                let mut data = Vec::new();
                if self.bytes_left == 0 || entry.read_to_end(&mut data)? as u64 != entry.size() {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
                Content::File(data)
            }
            // A service gets a /dev of its own, which hides the image's.
            EntryType::Char | EntryType::Block if path.starts_with(b"dev/") => return Ok(None),
            EntryType::Char | EntryType::Block => return Err(refuse("is a device node")),
            EntryType::XGlobalHeader => return Ok(None),
            _ => return Err(refuse("is no file, folder or valid link")),
        };
        let is_capability =
            |pax: io::Result<tar::PaxExtension<'_>>| pax.is_ok_and(|pax| pax.key_bytes().ends_with(b".security.capability"));
        let has_capabilities = entry.pax_extensions()?.is_some_and(|mut all| all.any(is_capability));
        let id = |id: u64| u32::try_from(id).map_err(|_| refuse("has an owner beyond 32 bits"));
        let header = entry.header();
        let mode = if matches!(content, Content::Link(_)) { 0o777 } else { header.mode()? };
        Ok(Some(Rc::new(Inode { content, mode, uid: id(header.uid()?)?, gid: id(header.gid()?)?, has_capabilities })))
    }
}

/// The content of consecutive zstd frames (RFC 8878). Layers of the kind `zstd:chunked` have many, and skippable ones.
struct Zstd<'a> {
    frame: Option<ruzstd::decoding::StreamingDecoder<&'a [u8], ruzstd::decoding::FrameDecoder>>,
    rest: &'a [u8],
}

impl Read for Zstd<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            if let Some(frame) = &mut self.frame {
                let count = frame.read(buffer)?;
                if count > 0 || buffer.is_empty() {
                    return Ok(count);
                }
                (self.rest, self.frame) = (*frame.get_ref(), None);
            }
            match *self.rest {
                [] => return Ok(0),
                [0x50..=0x5f, 0x2a, 0x4d, 0x18, a, b, c, d, ref rest @ ..] => {
                    self.rest = rest.get(u32::from_le_bytes([a, b, c, d]) as usize..).ok_or(io::ErrorKind::UnexpectedEof)?;
                }
                _ => self.frame = Some(ruzstd::decoding::StreamingDecoder::new(self.rest).map_err(io::Error::other)?),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use proptest::prelude::*;
    use ruzstd::encoding::{CompressionLevel, compress_to_vec};

    use super::*;

    /// Each entry is a kind, a name, and its content or target.
    fn layer(entries: &[(EntryType, &str, &str)]) -> Vec<u8> {
        let mut builder = tar::Builder::new(Vec::new());
        for (kind, name, text) in entries {
            let (mut header, is_link) = (tar::Header::new_ustar(), matches!(kind, EntryType::Link | EntryType::Symlink));
            // The library's own setters refuse hostile names.
            header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
            let (target, data) = if is_link { (*text, "") } else { ("", *text) };
            header.as_old_mut().linkname[..target.len()].copy_from_slice(target.as_bytes());
            header.set_entry_type(*kind);
            header.set_size(data.len() as u64);
            header.set_mode(0o644);
            header.set_uid(0);
            header.set_gid(0);
            header.set_cksum();
            builder.append(&header, data.as_bytes()).unwrap();
        }
        builder.into_inner().unwrap()
    }

    fn paths(layers: &[Vec<u8>]) -> Result<String, String> {
        let mut unpacker = Unpacker::new(1 << 16);
        layers.iter().try_for_each(|layer| unpacker.apply(layer).map(drop))?;
        Ok(unpacker.finish()?.below(b"").map(|(path, _)| path.escape_ascii().to_string()).collect::<Vec<_>>().join(" "))
    }

    fn file(name: &str) -> (EntryType, &str, &str) {
        (EntryType::Regular, name, "text")
    }

    fn gzip(bytes: &[u8]) -> Vec<u8> {
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        encoder.write_all(bytes).and_then(|()| encoder.finish()).unwrap()
    }

    #[test]
    fn whiteouts_hide_lower_layers_only() {
        let lower = layer(&[file("a/old"), file("a/sub/old"), file("b/old"), file("b.txt"), file("c")]);
        let upper = layer(&[file("a/sub/new"), file("a/.wh..wh..opq"), file(".wh.b"), file("d"), file(".wh.d")]);
        assert_eq!(paths(&[lower, gzip(&upper)]).unwrap(), "a a/sub a/sub/new b.txt c d");
    }

    #[test]
    fn an_entry_behind_a_link_stays_inside_the_root() {
        let entries = [(EntryType::Symlink, "out", "../../etc"), file("out/passwd"), file("/abs"), (EntryType::Char, "dev/null", "")];
        assert_eq!(paths(&[layer(&entries)]).unwrap(), "abs etc etc/passwd out");
    }

    #[test]
    fn all_frames_of_zstd_are_read() {
        let (plain, zstd) = (layer(&[file("a"), file("b")]), |bytes: &[u8]| compress_to_vec(bytes, CompressionLevel::Fastest));
        let frames = [zstd(&plain[..1024]), b"\x50\x2a\x4d\x18\x01\0\0\0x".to_vec(), zstd(&plain[1024..])].concat();
        assert_eq!(paths(&[frames]).unwrap(), "a b");
    }

    #[test]
    fn each_bad_layer_has_its_sentence() {
        let (big, capability) = ("x".repeat(1 << 17), "38 SCHILY.xattr.security.capability=x\n");
        let good = layer(&[file("a")]);
        for (bad, sentence) in [
            (layer(&[file("../etc/passwd")]), "entry ../etc/passwd has `..` in its name"),
            (layer(&[(EntryType::Link, "a", "../etc/shadow")]), "has `..` in its name"),
            (layer(&[(EntryType::Link, "a", "b")]), "entry a is a hard link to no file"),
            (layer(&[(EntryType::Block, "disk", "")]), "entry disk is a device node"),
            (layer(&[(EntryType::Symlink, "a", "a"), file("a/b")]), "loop of symbolic links"),
            (layer(&[(EntryType::XHeader, "pax", capability), file("ping")]), "/ping has file capabilities"),
            (gzip(&layer(&[(EntryType::Regular, "a", &big)])), "unpacks to more than"),
            (gzip(&[&good[..], &[0; 1 << 17]].concat()), "unpacks to more than"),
            (good[..514].to_vec(), "is truncated"),
            (gzip(&good).split_last().unwrap().1.to_vec(), "is truncated"),
        ] {
            let error = paths(&[bad]).unwrap_err();
            assert!(error.contains(sentence), "{error}");
        }
    }

    proptest! {
        #[test]
        fn a_damaged_layer_is_read_or_refused(changes in proptest::collection::vec((0..2048_usize, any::<u8>()), 1..8), kind in 0..3) {
            let plain = layer(&[file("a/b"), (EntryType::Link, "c", "a/b"), (EntryType::Symlink, "d", "a")]);
            let mut bytes = [gzip(&plain), compress_to_vec(&plain[..], CompressionLevel::Fastest), plain][kind as usize].clone();
            let length = bytes.len();
            changes.into_iter().for_each(|(at, byte)| bytes[at % length] = byte);
            let _ = paths(&[bytes]);
        }
    }
}
