//! Repairs disk corruption: chunks from another node's replica of the same snapshot, and the files
//! in a replica's live directory from the chunks. A chunk is accepted only if its hash matches. A
//! writable live directory is never touched.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;

use rustix::fs::{AtFlags, Mode, OFlags, unlinkat};

use super::apply::Apply;
use super::chunk::ChunkHash;
use super::local_changes;
use super::manifest::{self, Change, Manifest, ManifestError, own};
use super::state::{Live, State};
use super::store::{Reader, Source};
use super::tree::{Content, Entry, Extent, Kind, compare};
use super::volume::{Volume, Work};
use crate::error::{BackendError, Result};
use crate::file_tree::{Pace, Tree};
use crate::fs::beneath::Root;
use crate::fs::path::{split, vanished};
use crate::fs::{page_cache, reserve};
use crate::model::Guid;

/// Bytes of the live folder that are compared while nothing else may happen to the volume.
const STRETCH: u64 = 32 * 1024 * 1024;
/// Bytes of sound content that are kept in memory before they are written.
const BATCH: u64 = 32 * 1024 * 1024;

/// A chunk that cannot be read, and a place in the snapshot where its content belongs.
struct Spoilt {
    hash: ChunkHash,
    len: u32,
    path: Vec<u8>,
    offset: u64,
}

/// Where a comparison stands.
#[derive(Default)]
struct Place {
    path: Vec<u8>,
    within: Within,
    /// The snapshot that it is compared with.
    of: Option<Guid>,
}

/// How much of a file was compared.
#[derive(Clone, Copy, Default)]
struct Within {
    offset: u64,
    /// So many pages of its extents end just there; none if that is not known.
    pages: usize,
}

/// What came of one stretch.
struct Compared {
    read: u64,
    mended: u64,
    next: Option<Place>,
}

/// Takes so many bytes and refuses the rest.
struct Part {
    content: Vec<u8>,
    left: usize,
}

impl Write for Part {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        if self.left == 0 {
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        let len = data.len().min(self.left);
        self.content.extend_from_slice(&data[..len]);
        self.left -= len;
        Ok(len)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Volume {
    /// Brings sound content for what of this snapshot cannot be read. Answers for how many chunks;
    /// `None` if the snapshot's tree itself is spoilt, which nobody else can give a part of.
    pub(crate) fn mend(
        &self,
        snapshot: &Guid,
        good: &dyn Fn() -> Result<Box<dyn Tree>>,
        pace: Pace<'_>,
    ) -> Result<Option<u64>> {
        let spoilt = match self.spoilt(snapshot, &mut *pace) {
            Err(error) if error.is_damage() => return Ok(None),
            other => other?,
        };
        let (all, mut bytes, mut sound) = (spoilt.len() as u64, 0, Vec::new());
        for Spoilt { hash, len, path, offset } in spoilt {
            let mut part = Part { content: Vec::new(), left: len as usize };
            // What follows the chunk is refused, and that ends the look: each needs one of its own.
            let read = good()?.read(&path, offset, &mut part);
            if part.left > 0 {
                read?;
            }
            if ChunkHash::of(&part.content) != hash {
                return Err(BackendError::Damaged {
                    path: self.path("packs"),
                    reason:
                        "a chunk cannot be read, and the data from another node does not match it"
                            .to_owned(),
                });
            }
            sound.push((hash, part.content));
            bytes += u64::from(len);
            if bytes >= BATCH {
                self.work().store.replace(&sound)?;
                sound.clear();
                bytes = 0;
            }
            pace(u64::from(len)).map_err(|e| BackendError::io("repair", self.path("packs"), e))?;
        }
        let mut work = self.work();
        work.store.replace(&sound)?;
        work.store.recover()?;
        Ok(Some(all))
    }

    /// Every chunk of content that cannot be read, each once.
    fn spoilt(&self, snapshot: &Guid, pace: Pace<'_>) -> Result<Vec<Spoilt>> {
        let packs = self.path("packs");
        let pages = self.manifest(&mut self.work().store.reader(), snapshot)?.pages;
        let mut seen = std::collections::HashSet::new();
        let mut all = Vec::new();
        for page in pages {
            let entries = own(manifest::read_page(&mut self.work().store.reader(), &page), &packs)?;
            for entry in entries {
                let Kind::File { content, .. } = &entry.kind else { continue };
                let (mut offset, mut chunks) = (0, Vec::new());
                let listed = manifest::extents(
                    &mut self.work().store.reader(),
                    content,
                    &mut |_, extent| {
                        if let Extent::Data { hash, len } = extent {
                            chunks.push((hash, len, offset));
                        }
                        offset += extent.len();
                        Ok(())
                    },
                );
                own(listed, &packs)?;
                for (hash, len, offset) in chunks.into_iter().filter(|it| seen.insert(it.0)) {
                    let read = self.work().store.reader().read(&hash);
                    match read {
                        Ok(_) => {}
                        Err(error) if error.is_damage() => {
                            all.push(Spoilt { hash, len, path: entry.path.clone(), offset });
                        }
                        Err(error) => return Err(error),
                    }
                    pace(u64::from(len)).map_err(|e| BackendError::io("scan", &packs, e))?;
                }
            }
        }
        Ok(all)
    }

    /// Compares a replica's live folder with the snapshot that it is to equal, and writes those files
    /// anew that differ. Answers how many.
    pub(crate) fn mend_live(&self, pace: Pace<'_>) -> Result<u64> {
        let (mut place, mut mended) = (Some(Place::default()), 0);
        while let Some(from) = place {
            let compared = self.compare(&from)?;
            mended += compared.mended;
            place = compared.next;
            pace(compared.read).map_err(|e| BackendError::io("compare", self.path("live"), e))?;
        }
        Ok(mended)
    }

    /// One stretch. Streams may come in between two of them: what follows is compared with what the
    /// folder equals then.
    fn compare(&self, from: &Place) -> Result<Compared> {
        let mut work = self.work();
        let mut compared = Compared { read: 0, mended: 0, next: None };
        match self.follow_alone(&mut work, reserve::room) {
            // There is nothing that it is to equal.
            Err(BackendError::Full { .. }) => return Ok(compared),
            followed => followed?,
        }
        let Live::Standing { at: Some(guid) } = self.state().live else { return Ok(compared) };
        let (packs, live) = (self.path("packs"), self.path("live"));
        let root = Root::open(&live).map_err(|e| BackendError::io("open", &live, e))?;
        let mut reader = work.store.reader();
        let manifest = self.manifest(&mut reader, &guid)?;
        let at = own(page_of(&mut reader, &manifest, &from.path), &packs)?;
        let mut wrong = Vec::new();
        for page in &manifest.pages[at..] {
            for entry in own(manifest::read_page(&mut reader, page), &packs)? {
                let within = match compare(&entry.path, &from.path) {
                    std::cmp::Ordering::Less => continue,
                    std::cmp::Ordering::Equal if from.of == Some(guid) => from.within,
                    std::cmp::Ordering::Equal => Within { pages: 0, ..from.within },
                    std::cmp::Ordering::Greater => Within::default(),
                };
                if compared.read >= STRETCH {
                    compared.next = Some(Place { path: entry.path, within, of: Some(guid) });
                    break;
                }
                let seen = own(look_at(&root, &mut reader, &entry, within), &packs)?;
                compared.read += seen.read;
                if !seen.same {
                    wrong.push(entry);
                } else if let Some(within) = seen.next {
                    compared.next = Some(Place { path: entry.path, within, of: Some(guid) });
                    break;
                }
            }
            if compared.next.is_some() {
                break;
            }
        }
        drop(reader);
        if wrong.iter().any(|entry| local_changes::is_written(&root, entry)) {
            self.replace_written_by_hand(&mut work, Some(guid), Some(guid))?;
            // What the disk spoilt besides is seen when this stretch is compared again.
            let path = from.path.clone();
            compared.next = Some(Place { path, within: from.within, of: from.of });
            return Ok(compared);
        }
        if !wrong.is_empty() {
            compared.mended = wrong.len() as u64;
            self.write_anew(&mut work, guid, &manifest, wrong)?;
        }
        Ok(compared)
    }

    fn write_anew(
        &self,
        work: &mut Work,
        guid: Guid,
        manifest: &Manifest,
        wrong: Vec<Entry>,
    ) -> Result<()> {
        // Should this not come to its end, all of the folder is written anew.
        self.announce(work, None, Some(guid), false)?;
        work.unbegun = false;
        let (packs, live) = (self.path("packs"), self.path("live"));
        let root = Root::open(&live).map_err(|e| BackendError::io("open", &live, e))?;
        let mut reader = work.store.reader();
        let mut changes: Vec<Change> = Vec::new();
        for entry in wrong {
            let path = root.display(&entry.path);
            tracing::warn!(path = %path.display(), "a file in a replica was damaged: rewriting it");
            let (parent, name) = split(&entry.path).unwrap_or_default();
            // The folder is changed by it and gets its time back.
            let folder = own(entry_at(&mut reader, manifest, parent), &packs)?;
            if !changes.iter().any(|change| change.new == folder) {
                changes.push(Change { old: folder.clone(), new: folder });
            }
            let at = root.folder(parent).map_err(|e| BackendError::io("open", &path, e))?;
            match unlinkat(&at, name, AtFlags::empty()) {
                Ok(()) | Err(rustix::io::Errno::NOENT) => {}
                Err(error) => return Err(BackendError::io("remove", &path, error)),
            }
            changes.push(Change { old: None, new: Some(entry) });
        }
        let strays = self.path("strays").join("damaged");
        let mut apply = Apply { root: &root, source: &mut reader, trusted: true, strays: &strays };
        own(apply.run(&changes, Some(manifest)), &packs)?;
        drop(reader);
        let mut state = State::clone(&self.state());
        state.live = Live::Standing { at: Some(guid) };
        self.commit(work, state)
    }
}

/// What a look at one file found.
struct Seen {
    same: bool,
    read: u64,
    /// Where to go on with it.
    next: Option<Within>,
}

/// One page of a file's extents; `None` after the last.
fn part_of(content: &Content, page: usize) -> Option<Content> {
    match content {
        Content::Direct(extents) => (page == 0).then(|| Content::Direct(extents.clone())),
        Content::Paged(pages) => pages.get(page).map(|hash| Content::Paged(vec![*hash])),
    }
}

/// Compares a file's content from there on, for a stretch and the rest of a page of extents at most.
fn look_at(
    root: &Root,
    reader: &mut Reader<'_>,
    entry: &Entry,
    from: Within,
) -> std::result::Result<Seen, ManifestError> {
    let mut seen = Seen { same: true, read: 0, next: None };
    let Kind::File { size, content, .. } = &entry.kind else { return Ok(seen) };
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY;
    let file = match root.file(&entry.path, flags, Mode::empty()) {
        Ok(file) => File::from(file),
        // Its own user may not read it: what cannot be seen is left alone.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => return Ok(seen),
        Err(error) if vanished(&error) => return Ok(Seen { same: false, ..seen }),
        Err(error) => return Err(BackendError::io("open", root.display(&entry.path), error).into()),
    };
    if !file.metadata().is_ok_and(|found| found.is_file() && found.len() == *size) {
        return Ok(Seen { same: false, ..seen });
    }
    page_cache::forget(&file);
    let (mut pages, mut bytes) = (from.pages, Vec::new());
    let mut at = if pages == 0 { 0 } else { from.offset };
    while let Some(part) = part_of(content, pages) {
        manifest::extents(reader, &part, &mut |_, extent| {
            let start = at;
            at += extent.len();
            if start < from.offset || !seen.same {
                return Ok(());
            }
            if let Extent::Data { hash, len } = extent {
                bytes.resize(len as usize, 0);
                // What the disk cannot read is no better than what is wrong.
                let read = file.read_exact_at(&mut bytes, start).is_ok();
                seen.same = read && ChunkHash::of(&bytes) == hash;
                seen.read += u64::from(len);
            }
            Ok(())
        })?;
        pages += 1;
        if !seen.same {
            break;
        }
        if seen.read >= STRETCH {
            seen.next = Some(Within { offset: at, pages });
            break;
        }
    }
    Ok(seen)
}

/// The last page that does not begin beyond the path.
fn page_of(
    reader: &mut Reader<'_>,
    manifest: &Manifest,
    path: &[u8],
) -> std::result::Result<usize, ManifestError> {
    let (mut low, mut high) = (0, manifest.pages.len());
    while high - low > 1 {
        let middle = low + (high - low) / 2;
        let page = manifest::read_page(reader, &manifest.pages[middle])?;
        let beyond = page.first().is_some_and(|first| compare(&first.path, path).is_gt());
        if beyond { high = middle } else { low = middle }
    }
    Ok(low)
}

fn entry_at(
    reader: &mut Reader<'_>,
    manifest: &Manifest,
    path: &[u8],
) -> std::result::Result<Option<Entry>, ManifestError> {
    let at = page_of(reader, manifest, path)?;
    let Some(page) = manifest.pages.get(at) else { return Ok(None) };
    Ok(manifest::read_page(reader, page)?.into_iter().find(|entry| entry.path == path))
}
