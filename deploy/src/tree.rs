//! A file tree in memory, and its reproducible ramdisk.
//!
//! No path of a tree is ever used on a real file system, so `..` and symbolic links lead nowhere else.
//! Source: the kernel's documentation of initramfs buffers (cpio, format "newc").

use std::collections::BTreeMap;
use std::rc::Rc;

/// The kernel's limit on the symbolic links in one path.
const LINKS_MAX: usize = 40;
/// Ramdisks are concatenated in memory. The kernel skips zeros, and expects the next at a multiple of four.
const BLOCK_BYTES: usize = 512;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Content {
    Folder,
    File(Vec<u8>),
    Link(Vec<u8>),
    Fifo,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Inode {
    pub(crate) content: Content,
    /// Permissions, with the set-id and sticky bits.
    pub(crate) mode: u32,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    /// Whether the file has capabilities, which a ramdisk cannot keep.
    pub(crate) has_capabilities: bool,
}

impl Inode {
    pub(crate) const fn of_root_user(content: Content, mode: u32) -> Self {
        Self { content, mode, uid: 0, gid: 0, has_capabilities: false }
    }
}

/// Inodes by their paths, which have no leading slash and pass through no symbolic link. Hard links share an inode.
#[derive(Debug, Clone, Default)]
pub struct Tree(BTreeMap<Vec<u8>, Rc<Inode>>);

impl Tree {
    /// Adds a file that belongs to root, and the folders above it. It replaces whatever is in the way.
    pub fn add(&mut self, path: &str, mode: u32, content: Vec<u8>) {
        self.insert(path.trim_start_matches('/').as_bytes(), Rc::new(Inode::of_root_user(Content::File(content), mode)));
    }

    /// Makes sure that `path` is a folder.
    pub(crate) fn add_folder(&mut self, path: &[u8]) {
        if !path.is_empty() && !self.is_folder(path) {
            self.insert(path, Rc::new(Inode::of_root_user(Content::Folder, 0o755)));
        }
    }

    /// Puts `inode` at `path`. A folder that replaces a folder keeps its content.
    pub(crate) fn insert(&mut self, path: &[u8], inode: Rc<Inode>) {
        let missing: Vec<&[u8]> = ancestors(path).take_while(|folder| !self.is_folder(folder)).collect();
        self.0.extend(missing.into_iter().map(|folder| (folder.to_vec(), Rc::new(Inode::of_root_user(Content::Folder, 0o755)))));
        if inode.content != Content::Folder {
            self.remove_below(path, |_| true);
        }
        self.0.insert(path.to_vec(), inode);
    }

    pub(crate) fn remove(&mut self, path: &[u8]) {
        self.0.remove(path);
    }

    /// Removes the paths below `folder` that `is_doomed` selects.
    pub(crate) fn remove_below(&mut self, folder: &[u8], is_doomed: impl Fn(&[u8]) -> bool) {
        let doomed: Vec<Vec<u8>> = self.below(folder).map(|(path, _)| path).filter(|path| is_doomed(path)).cloned().collect();
        doomed.iter().for_each(|path| self.remove(path));
    }

    pub(crate) fn get(&self, path: &[u8]) -> Option<&Rc<Inode>> {
        self.0.get(path)
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    /// All that is below `folder`, in order. The root is the empty path.
    pub(crate) fn below(&self, folder: &[u8]) -> impl Iterator<Item = (&Vec<u8>, &Rc<Inode>)> {
        let prefix = join(folder, b"");
        self.0.range(prefix.clone()..).take_while(move |(path, _)| path.starts_with(&prefix))
    }

    /// Follows every symbolic link in `path` as if the tree were the root. `None` for a loop.
    pub(crate) fn resolve(&self, path: &[u8]) -> Option<Vec<u8>> {
        let mut pending: Vec<&[u8]> = path.rsplit(|byte| *byte == b'/').collect();
        let (mut resolved, mut links) = (Vec::new(), 0);
        while let Some(name) = pending.pop() {
            let parent_bytes = resolved.len();
            match name {
                b"" | b"." => continue,
                b".." => resolved.truncate(split(&resolved).0.len()),
                _ if resolved.is_empty() => resolved.extend(name),
                _ => resolved.extend([b"/", name].concat()),
            }
            if let Some(Content::Link(target)) = self.get(&resolved).map(|inode| &inode.content) {
                links += 1;
                if links > LINKS_MAX {
                    return None;
                }
                resolved.truncate(if target.starts_with(b"/") { 0 } else { parent_bytes });
                pending.extend(target.rsplit(|byte| *byte == b'/'));
            }
        }
        Some(resolved)
    }

    /// The inode to which `path` leads.
    pub(crate) fn find(&self, path: &str) -> Option<&Inode> {
        self.get(&self.resolve(path.as_bytes())?).map(Rc::as_ref)
    }

    /// Copies what `other` has below `from` into the folder `to`. The copies are no hard links of the originals.
    pub(crate) fn copy(&mut self, to: &[u8], other: &Self, from: &[u8]) {
        self.insert(to, Rc::new(other.get(from).map_or(Inode::of_root_user(Content::Folder, 0o755), |folder| Inode::clone(folder))));
        let mut copies = BTreeMap::new();
        for (path, inode) in other.below(from) {
            let copy = copies.entry(Rc::as_ptr(inode)).or_insert_with(|| Rc::new(Inode::clone(inode)));
            self.0.insert(join(to, path.get(join(from, b"").len()..).unwrap_or_default()), Rc::clone(copy));
        }
    }

    /// Moves all of `other` into the folder `to`.
    pub(crate) fn graft(&mut self, to: &[u8], other: Self) {
        self.add_folder(to);
        self.0.extend(other.0.into_iter().map(|(path, inode)| (join(to, &path), inode)));
    }

    /// The bytes of all paths and files. Hard links count once.
    pub(crate) fn size_bytes(&self) -> u64 {
        let share = |inode: &Rc<Inode>| if let Content::File(data) = &inode.content { data.len() / Rc::strong_count(inode) } else { 0 };
        self.0.iter().map(|(path, inode)| (path.len() + share(inode)) as u64).sum()
    }

    /// The tree as an uncompressed cpio archive: sorted by path, with owners and modes, and with all times zero.
    #[must_use]
    pub fn ramdisk(&self) -> Vec<u8> {
        let is_linkable = |inode: &Inode| matches!(inode.content, Content::File(_));
        let mut names: BTreeMap<*const Inode, (u32, Option<u32>)> = BTreeMap::new();
        self.0.values().filter(|inode| is_linkable(inode)).for_each(|inode| names.entry(Rc::as_ptr(inode)).or_default().0 += 1);
        let mut archive = Vec::new();
        for (number, (path, inode)) in (1..).zip(&self.0) {
            let (links, first) =
                names.get_mut(&Rc::as_ptr(inode)).map_or((1, number), |(links, first)| (*links, *first.get_or_insert(number)));
            let (kind, data): (u32, &[u8]) = match &inode.content {
                Content::Folder => (0o040_000, &[]),
                // Of hard links, the first has the data.
                Content::File(data) => (0o100_000, if first == number { data } else { &[] }),
                Content::Link(target) => (0o120_000, target),
                Content::Fifo => (0o010_000, &[]),
            };
            write_entry(&mut archive, [first, kind | (inode.mode & 0o7777), inode.uid, inode.gid, links], path, data);
        }
        write_entry(&mut archive, [0, 0, 0, 0, 1], b"TRAILER!!!", &[]);
        archive.resize(archive.len().next_multiple_of(BLOCK_BYTES), 0);
        archive
    }

    fn is_folder(&self, path: &[u8]) -> bool {
        self.get(path).is_some_and(|inode| inode.content == Content::Folder)
    }
}

/// The folder and the last name of a path.
pub(crate) fn split(path: &[u8]) -> (&[u8], &[u8]) {
    let mut parts = path.rsplitn(2, |byte| *byte == b'/');
    let name = parts.next().unwrap_or_default();
    (parts.next().unwrap_or_default(), name)
}

pub(crate) fn join(folder: &[u8], name: &[u8]) -> Vec<u8> {
    if folder.is_empty() { name.to_vec() } else { [folder, b"/", name].concat() }
}

/// The folders above `path`, nearest first, without the root.
pub(crate) fn ancestors(path: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::successors(Some(path), |path| Some(split(path).0)).skip(1).take_while(|folder| !folder.is_empty())
}

/// `head` is the inode's number, mode, owner, group and count of links.
fn write_entry(archive: &mut Vec<u8>, head: [u32; 5], path: &[u8], data: &[u8]) {
    let size = |bytes: usize| u32::try_from(bytes).expect("an image is limited to less than 4 GiB");
    archive.extend(b"070701");
    // Then: time, size, device (2), device of a node (2), length of the name, checksum.
    for field in head.into_iter().chain([0, size(data.len()), 0, 0, 0, 0, size(path.len() + 1), 0]) {
        archive.extend(format!("{field:08x}").as_bytes());
    }
    for part in [&[path, &[0]].concat(), data] {
        archive.extend_from_slice(part);
        archive.resize(archive.len().next_multiple_of(4), 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ramdisk_depends_on_the_content_and_not_on_the_order() {
        let ramdisk = |paths: [&str; 2]| {
            let mut tree = Tree::default();
            paths.into_iter().for_each(|path| tree.add(path, 0o600, b"hello\n".to_vec()));
            tree.ramdisk()
        };
        let bytes = ramdisk(["/app/run", "init"]);
        assert_eq!((&bytes, bytes.len() % 512), (&ramdisk(["init", "app/run"]), 0));
        let first = "07070100000001000041ed000000000000000000000001000000000000000000000000000000000000000000000000\
                     0000000400000000app\0\0\0\
                     0707010000000200008180000000000000000000000001000000000000000600000000000000000000000000000000\
                     0000000800000000app/run\0\0\0hello\n\0\0";
        assert!(bytes.starts_with(first.as_bytes()), "{}", String::from_utf8_lossy(&bytes));
    }

    #[test]
    fn links_never_lead_out_of_the_tree() {
        let mut tree = Tree::default();
        for (path, target) in [("lib", "usr/lib"), ("var/run", "/run"), ("usr/lib/up", "../../../.."), ("loop", "loop/x")] {
            tree.insert(path.as_bytes(), Rc::new(Inode::of_root_user(Content::Link(target.into()), 0o777)));
        }
        for (path, resolved) in [("/lib/x", "usr/lib/x"), ("var/run/a", "run/a"), ("lib/up/etc", "etc"), ("lib/../x", "usr/x"), ("..", "")]
        {
            assert_eq!(tree.resolve(path.as_bytes()).unwrap(), resolved.as_bytes(), "{path}");
        }
        assert_eq!(tree.resolve(b"loop"), None);
    }
}
