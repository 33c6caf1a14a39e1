//! Adds file flags (`chattr`) to an outgoing stream, because the kernel does not send them.
//!
//! They travel in the stream format's own `fileattr` command, which release 0.1 accepts and ignores.
//! No-copy-on-write follows the creation of a file, since only an empty file accepts it. All other
//! flags come last, since an immutable file accepts nothing after them.

use std::fs::File;
use std::io;

use rustix::fs::IFlags;

use super::census::{BEYOND, Described, FIRST, INODE};
use super::ioctl::{self, Key};
use super::stream::{file_flags, number};
use crate::fs::path::PATH_MAX;

const NO_COW: u64 = 1 << 1;
/// Immutable and append-only.
const LOCKS: u64 = 1 << 6 | 1 << 7;
/// The replicated flags, as btrfs stores them and as `chattr` sets them. Compression is an
/// extended attribute and is replicated as one.
const FLAGS: [(u64, IFlags); 7] = [
    (NO_COW, IFlags::NOCOW),
    (1 << 5, IFlags::SYNC),
    (1 << 6, IFlags::IMMUTABLE),
    (1 << 7, IFlags::APPEND),
    (1 << 8, IFlags::NODUMP),
    (1 << 9, IFlags::NOATIME),
    (1 << 10, IFlags::DIRSYNC),
];
/// The item that holds an inode's name. Its offset is the parent directory.
const INODE_REF: u32 = 12;

/// The replicated flags among these, as `chattr` sets them.
pub(super) fn decode(stored: u64) -> IFlags {
    FLAGS.iter().filter(|(bit, _)| stored & bit != 0).map(|(_, flag)| *flag).collect()
}

fn replicated(inode: u64, file: &Described) -> u64 {
    // A subvolume whose top directory is locked can be neither renamed nor deleted.
    let excluded = if inode == FIRST { LOCKS } else { 0 };
    let all = FLAGS.iter().fold(0, |all, (bit, _)| all | bit);
    if file.regular || file.directory { file.flags & all & !excluded } else { 0 }
}

/// The flags of a snapshot that is being sent.
pub(super) struct Flags<'a> {
    snapshot: &'a File,
    base: Option<&'a File>,
    /// A stream creates files in the top directory, whose flag they inherit.
    inherits_no_cow: bool,
    /// The last transaction whose changes are certainly in the base.
    unchanged_until: u64,
}

impl<'a> Flags<'a> {
    pub(super) fn new(
        snapshot: &'a File,
        base: Option<&'a File>,
        unchanged_until: u64,
    ) -> io::Result<Self> {
        let inherited = base.map(|base| flags_of(base, FIRST)).transpose()?.unwrap_or(0);
        Ok(Self { snapshot, base, inherits_no_cow: inherited & NO_COW != 0, unchanged_until })
    }

    /// The command that must follow the creation of this inode, if any.
    pub(super) fn after_creation(&self, inode: u64, path: &[u8]) -> io::Result<Option<Vec<u8>>> {
        let flags = flags_of(self.snapshot, inode)? & NO_COW;
        Ok((flags != 0 || self.inherits_no_cow).then(|| file_flags(path, flags)))
    }

    /// Emits the commands that precede the end of the stream.
    pub(super) fn before_end(&self, emit: &mut dyn FnMut(&[u8])) -> io::Result<()> {
        let since = self.unchanged_until;
        let (first, last) = ((FIRST, 0, 0), (BEYOND - 1, u8::MAX.into(), u64::MAX));
        let mut next = Some(first);
        while let Some(from) = next {
            let mut changed = Vec::new();
            next = ioctl::search(self.snapshot, 0, from..=last, since + 1, &mut |item| {
                let file = Described::read(&item).filter(|it| it.changed_in > since);
                changed.extend(file.map(|file| (item.object, file)));
            })?;
            for (inode, file) in changed {
                self.emit_changed(inode, &file, emit)?;
            }
        }
        Ok(())
    }

    fn emit_changed(
        &self,
        inode: u64,
        file: &Described,
        emit: &mut dyn FnMut(&[u8]),
    ) -> io::Result<()> {
        let flags = replicated(inode, file);
        let old = self.base.map(|base| describe(base, inode)).transpose()?.flatten();
        let old = old.filter(|old| old.created_in == file.created_in);
        let old = old.map_or(0, |old| replicated(inode, &old));
        // The receiver unlocks a file and its directory to change the file.
        if flags == old && flags & LOCKS == 0 {
            return Ok(());
        }
        let parent = name_of(self.snapshot, inode)?.map(|(parent, _)| parent);
        let parent = parent.filter(|_| old & LOCKS != 0);
        for inode in std::iter::once(inode).chain(parent) {
            if let Some(path) = path_of(self.snapshot, inode)? {
                emit(&file_flags(&path, flags_of(self.snapshot, inode)?));
            }
        }
        Ok(())
    }
}

fn describe(subvolume: &File, inode: u64) -> io::Result<Option<Described>> {
    let key: Key = (inode, INODE, 0);
    let mut found = None;
    ioctl::search(subvolume, 0, key..=key, 0, &mut |item| found = Described::read(&item))?;
    Ok(found)
}

fn flags_of(subvolume: &File, inode: u64) -> io::Result<u64> {
    Ok(describe(subvolume, inode)?.map_or(0, |file| replicated(inode, &file)))
}

/// The directory and the name of one link to an inode.
fn name_of(subvolume: &File, inode: u64) -> io::Result<Option<(u64, Vec<u8>)>> {
    let mut found = None;
    let keys = (inode, INODE_REF, 0)..=(inode, INODE_REF, u64::MAX);
    ioctl::search(subvolume, 0, keys, 0, &mut |item| {
        // An index of eight bytes, the length of the name in two, and the name.
        let len = item.content.get(8..10).and_then(|len| usize::try_from(number(len)).ok());
        let name = len.and_then(|len| item.content.get(10..10 + len));
        found = name.map(|name| (item.offset, name.to_vec()));
    })?;
    Ok(found)
}

/// A path of an inode. There is none if it was deleted while open, or if the path is too long.
pub(super) fn path_of(subvolume: &File, mut inode: u64) -> io::Result<Option<Vec<u8>>> {
    let mut path = Vec::new();
    while inode != FIRST {
        let Some((parent, name)) = name_of(subvolume, inode)? else { return Ok(None) };
        path = if path.is_empty() { name } else { [name, path].join(&b'/') };
        if path.len() > PATH_MAX {
            return Ok(None);
        }
        inode = parent;
    }
    Ok(Some(path))
}
