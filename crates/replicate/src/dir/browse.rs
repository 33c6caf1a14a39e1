//! Reads one snapshot of the `dir` backend, page by page on demand. The volume's work lock is held
//! for one page or chunk at a time, so a slow reader delays no snapshot.

use std::io::Write;
use std::sync::{Arc, Mutex, MutexGuard};

use flocker_base::sync::locked;

use super::extent_index::{At, ExtentIndex};
use super::manifest::{self, own};
use super::pages::Pages;
use super::store::{Reader, Source};
use super::tree::{Content, Entry, Extent, Kind};
use super::volume::Volume;
use crate::error::{BackendError, Result};
use crate::file_tree::{FileInfo, FileKind, Tree, not_there};
use crate::fs::path::{check_path, split};
use crate::fs::xattr::Attribute;
use crate::model::Guid;

/// Zeros written for a hole at a time.
static ZEROS: [u8; 64 * 1024] = [0; 64 * 1024];

/// One snapshot, opened.
#[derive(Debug)]
pub(super) struct SnapshotTree {
    volume: Arc<Volume>,
    guid: Guid,
    pages: Mutex<Pages>,
    begun: Mutex<ExtentIndex>,
}

impl SnapshotTree {
    pub(super) fn open(volume: Arc<Volume>, guid: Guid) -> Result<Self> {
        let pages = {
            let work = volume.work();
            volume.manifest(&mut work.store.reader(), &guid)?.pages
        };
        Ok(Self { volume, guid, pages: Mutex::new(Pages::new(pages)), begun: Mutex::default() })
    }

    /// Reads with the volume's lock held, and only while the snapshot is still kept.
    fn with<T>(&self, read: impl FnOnce(&mut Reader<'_>) -> Result<T>) -> Result<T> {
        let work = self.volume.work();
        self.volume.state().anywhere(&self.guid)?;
        read(&mut work.store.reader())
    }

    /// The first entry that is not before this path.
    fn from(&self, reader: &mut Reader<'_>, path: &[u8]) -> Result<Option<Entry>> {
        let mut pages = locked(&self.pages);
        own(pages.from(reader, path), &self.volume.path("packs"))
    }

    fn entry(&self, reader: &mut Reader<'_>, path: &[u8]) -> Result<Option<Entry>> {
        if check_path(path).is_err() {
            return Ok(None);
        }
        Ok(self.from(reader, path)?.filter(|entry| entry.path == path))
    }

    /// The entry that holds the content: a further name leads to the first one.
    fn whole(&self, reader: &mut Reader<'_>, entry: Entry) -> Result<Entry> {
        match &entry.kind {
            Kind::Link(to) => Ok(self.entry(reader, to)?.unwrap_or(entry)),
            _ => Ok(entry),
        }
    }

    fn info(&self, reader: &mut Reader<'_>, entry: Entry) -> Result<FileInfo> {
        let name = split(&entry.path).map(|(_, name)| name.to_vec()).unwrap_or_default();
        let entry = self.whole(reader, entry)?;
        let several = matches!(entry.kind, Kind::File { links: 2.., .. });
        // Its first name is its own alone.
        let id = several
            .then(|| *blake3::hash(&entry.path).as_bytes())
            .and_then(|hash| hash.first_chunk().copied());
        let (kind, bytes, print) = match entry.kind {
            Kind::Folder => (FileKind::Folder, 0, None),
            Kind::File { size, content, .. } => (FileKind::File, size, Some(print(&content))),
            Kind::Symlink(target) => (FileKind::Symlink(target), 0, None),
            Kind::Fifo => (FileKind::Fifo, 0, None),
            Kind::Link(_) | Kind::Device { .. } => (FileKind::Special, 0, None),
        };
        let Entry { mode, uid, gid, mtime: modified, .. } = entry;
        Ok(FileInfo { name, kind, bytes, mode, uid, gid, modified, print, id })
    }

    /// The file's extents, those of a large one a page at a time.
    fn extents(&self, content: &Content) -> Result<Vec<Extent>> {
        let mut all = Vec::new();
        self.with(|reader| {
            let read = manifest::extents(reader, content, &mut |_, extent| {
                all.push(extent);
                Ok(())
            });
            own(read, &self.volume.path("packs"))
        })?;
        Ok(all)
    }
}

/// Tells a file's content: its chunks are named by what they hold.
fn print(content: &Content) -> [u8; 32] {
    let mut hasher = blake3::Hasher::new();
    match content {
        Content::Direct(extents) => {
            for extent in extents {
                let hash = match extent {
                    Extent::Data { hash, .. } => hash.0,
                    Extent::Hole { .. } => [0; 32],
                };
                hasher.update(&hash).update(&extent.len().to_le_bytes());
            }
        }
        Content::Paged(pages) => {
            for page in pages {
                hasher.update(&page.0);
            }
        }
    }
    *hasher.finalize().as_bytes()
}

impl Tree for SnapshotTree {
    fn look(&self, path: &[u8]) -> Result<Option<FileInfo>> {
        self.with(|reader| {
            let entry = self.entry(reader, path)?;
            entry.map(|entry| self.info(reader, entry)).transpose()
        })
    }

    fn device(&self, path: &[u8]) -> Result<Option<(bool, u32, u32)>> {
        let entry = self.with(|reader| {
            self.entry(reader, path)?.map(|entry| self.whole(reader, entry)).transpose()
        })?;
        Ok(match entry.map(|entry| entry.kind) {
            Some(Kind::Device { block, major, minor }) => Some((block, major, minor)),
            _ => None,
        })
    }

    fn list(&self, folder: &[u8], after: Option<&[u8]>, most: usize) -> Result<Vec<FileInfo>> {
        self.with(|reader| {
            let found = self.entry(reader, folder)?.filter(|entry| entry.kind == Kind::Folder);
            found.ok_or_else(|| not_there("directory", folder))?;
            let mut prefix = folder.to_vec();
            if !folder.is_empty() {
                prefix.push(b'/');
            }
            // No name holds a zero byte, and a slash counts as one in this order: what comes after
            // a path with a byte of one is beyond all that lies in it.
            let mut next = [&prefix, after.unwrap_or_default(), &[1]].concat();
            let mut all = Vec::new();
            while all.len() < most {
                let Some(entry) = self.from(reader, &next)? else { break };
                if !entry.path.starts_with(&prefix) {
                    break;
                }
                next = [entry.path.as_slice(), &[1]].concat();
                all.push(self.info(reader, entry)?);
            }
            Ok(all)
        })
    }

    fn read(&self, path: &[u8], offset: u64, out: &mut dyn Write) -> Result<u64> {
        let known = self.begun().find(path, offset);
        let mut at = match known {
            Some(at) => at,
            None => match self.content(path)? {
                Content::Direct(extents) => {
                    return Ok(self.pass_all(&extents, 0, offset, out)?.saturating_sub(offset));
                }
                Content::Paged(lists) => At { lists: lists.into(), number: 0, start: 0 },
            },
        };
        while let Some(list) = at.lists.get(at.number).copied() {
            self.begun().note(path, &at);
            let extents = self.extents(&Content::Paged(vec![list]))?;
            at.start = self.pass_all(&extents, at.start, offset, out)?;
            at.number += 1;
        }
        Ok(at.start.saturating_sub(offset))
    }

    fn attributes(&self, path: &[u8]) -> Result<Vec<Attribute>> {
        self.with(|reader| {
            let entry = self.entry(reader, path)?.ok_or_else(|| not_there("file", path))?;
            let entry = self.whole(reader, entry)?;
            Ok(if super::special::is_special(&entry.kind) { Vec::new() } else { entry.attributes })
        })
    }
}

impl SnapshotTree {
    fn begun(&self) -> MutexGuard<'_, ExtentIndex> {
        locked(&self.begun)
    }

    fn content(&self, path: &[u8]) -> Result<Content> {
        let entry = self.with(|reader| match self.entry(reader, path)? {
            Some(entry) => self.whole(reader, entry).map(Some),
            None => Ok(None),
        })?;
        match entry.map(|entry| entry.kind) {
            Some(Kind::File { content, .. }) => Ok(content),
            _ => Err(not_there("file", path)),
        }
    }

    /// Writes what of extents that begin at `start` lies from `offset` on. Answers where they end.
    fn pass_all(
        &self,
        extents: &[Extent],
        start: u64,
        offset: u64,
        out: &mut dyn Write,
    ) -> Result<u64> {
        let mut at = start;
        for extent in extents {
            let end = at + extent.len();
            if offset < end {
                self.pass(extent, offset.saturating_sub(at), out)?;
            }
            at = end;
        }
        Ok(at)
    }

    /// Writes an extent's bytes from this one on.
    fn pass(&self, extent: &Extent, skip: u64, out: &mut dyn Write) -> Result<()> {
        let failed = |e| BackendError::io("forward", self.volume.path("packs"), e);
        match extent {
            Extent::Data { hash, .. } => {
                let content = self.with(|reader| reader.read(hash))?;
                let rest = content.get(usize::try_from(skip).unwrap_or(usize::MAX)..);
                out.write_all(rest.unwrap_or_default()).map_err(failed)
            }
            Extent::Hole { len } => {
                let mut left = len - skip;
                while left > 0 {
                    let piece = left.min(ZEROS.len() as u64);
                    out.write_all(&ZEROS[..usize::try_from(piece).unwrap_or(0)]).map_err(failed)?;
                    left -= piece;
                }
                Ok(())
            }
        }
    }
}
