//! The inode numbers and open directory listings of a mounted snapshot. An entry is dropped when
//! the kernel forgets the file or closes the directory.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use flocker_base::sync::locked;
use fuser::{Errno, FileHandle, INodeNo};

use crate::file_tree::{FileId, FileInfo};

/// Entries of a folder asked for at a time.
const PAGE: usize = 500;

/// The numbers by which the system calls files.
#[derive(Debug, Default)]
pub(super) struct Numbers {
    files: HashMap<INodeNo, Known>,
    numbers: HashMap<Key, INodeNo>,
}

/// What makes a file itself: several names may lead to one.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Key {
    Path(Arc<[u8]>),
    File(FileId),
}

#[derive(Debug)]
struct Known {
    key: Key,
    path: Arc<[u8]>,
    /// How often the system was told of it and has not forgotten it.
    times: u64,
}

impl Numbers {
    /// The path of a file; that of the snapshot's own folder is empty.
    pub(super) fn path(&self, number: INodeNo) -> Option<Arc<[u8]>> {
        if number == INodeNo::ROOT {
            return Some(Arc::default());
        }
        self.files.get(&number).map(|known| known.path.clone())
    }

    /// The file's inode number. It follows from the file and its content's hash, so that a backup
    /// program finds the changed files between two mounts, even if their sizes and times are equal.
    pub(super) fn give(
        &mut self,
        path: &[u8],
        id: Option<FileId>,
        content: Option<[u8; 32]>,
    ) -> INodeNo {
        let path: Arc<[u8]> = path.into();
        let key = id.map_or_else(|| Key::Path(path.clone()), Key::File);
        let number = *self.numbers.entry(key.clone()).or_insert_with(|| {
            let mut hasher = blake3::Hasher::new_keyed(&content.unwrap_or_default());
            let mut candidates = hasher.update(id.as_ref().map_or(&path, |id| id)).finalize_xof();
            loop {
                let mut bytes = [0; 8];
                candidates.fill(&mut bytes);
                let number = INodeNo(u64::from_le_bytes(bytes) >> 1);
                if number.0 > INodeNo::ROOT.0 && !self.files.contains_key(&number) {
                    break number;
                }
            }
        });
        self.files.entry(number).or_insert(Known { key, path, times: 0 }).times += 1;
        number
    }

    /// The system forgets that it was told of the file so often.
    pub(super) fn forget(&mut self, number: INodeNo, times: u64) {
        let Some(known) = self.files.get_mut(&number) else { return };
        known.times = known.times.saturating_sub(times);
        if known.times == 0
            && let Some(known) = self.files.remove(&number)
        {
            self.numbers.remove(&known.key);
        }
    }
}

/// The folders that are being listed, by the handles of those who do.
#[derive(Debug, Default)]
pub(super) struct Listings {
    open: Mutex<(u64, HashMap<FileHandle, Arc<Mutex<Listing>>>)>,
}

/// A part of a folder: the entries from one place on.
#[derive(Debug, Default)]
struct Listing {
    first: u64,
    page: Vec<FileInfo>,
}

/// Lists what follows a name, so many at most.
type Next<'a> = &'a dyn Fn(Option<&[u8]>, usize) -> Result<Vec<FileInfo>, Errno>;

impl Listings {
    pub(super) fn open(&self) -> FileHandle {
        let mut open = locked(&self.open);
        open.0 += 1;
        let handle = FileHandle(open.0);
        open.1.insert(handle, Arc::default());
        handle
    }

    pub(super) fn close(&self, handle: FileHandle) {
        locked(&self.open).1.remove(&handle);
    }

    /// The entry at this place; `None` behind the last.
    pub(super) fn entry(
        &self,
        handle: FileHandle,
        place: u64,
        next: Next<'_>,
    ) -> Result<Option<FileInfo>, Errno> {
        let listing = {
            let open = locked(&self.open);
            open.1.get(&handle).cloned().ok_or(Errno::EBADF)?
        };
        let mut listing = locked(&listing);
        if place < listing.first {
            // Someone went back: names are known by those before them, so it begins anew.
            *listing = Listing::default();
        }
        loop {
            let index = usize::try_from(place - listing.first).unwrap_or(usize::MAX);
            if let Some(info) = listing.page.get(index) {
                return Ok(Some(info.clone()));
            }
            let page = next(listing.page.last().map(|info| info.name.as_slice()), PAGE)?;
            if page.is_empty() {
                return Ok(None);
            }
            listing.first += listing.page.len() as u64;
            listing.page = page;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_number_lasts_until_the_system_forgets_it_as_often_as_it_was_told() {
        let mut numbers = Numbers::default();
        let a = numbers.give(b"a", None, None);
        assert_eq!(
            (numbers.give(b"a", None, None), numbers.path(a).as_deref()),
            (a, Some(&b"a"[..]))
        );
        let linked = numbers.give(b"x", Some([1; 16]), None);
        assert_eq!(numbers.give(b"y", Some([1; 16]), None), linked, "two names of one file");
        assert!(a != linked && a != INodeNo::ROOT && linked != INodeNo::ROOT);
        numbers.forget(a, 1);
        assert!(numbers.path(a).is_some());
        numbers.forget(a, 1);
        assert_eq!(numbers.path(a), None);
        numbers.forget(a, 5);
        assert_ne!(numbers.give(b"a", None, Some([1; 32])), a, "another content");
        assert_eq!(Numbers::default().give(b"a", None, None), a, "another mount");
        assert_eq!(numbers.path(INodeNo::ROOT).as_deref(), Some(&b""[..]));
        numbers.forget(linked, 2);
        assert_eq!((numbers.files.len(), numbers.numbers.len()), (1, 1));
    }
}
