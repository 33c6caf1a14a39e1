//! Whether the tree that a stream brings is one that a volume can have: every path in it and in a folder of it,
//! every hard link's file there, every chunk held and of its length.
//!
//! Of a tree that builds on one that was found sound, only what differs is read, so that a receipt costs as much as
//! its delta. What is not surely sound by that is read whole, and that decides.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fs::File;
use std::path::Path;

use super::chunk::{self, ChunkHash};
use super::manifest::{self, Change, Key, Manifest, ManifestError};
use super::outgoing::Detail;
use super::pack::{self, Slot};
use super::pages::Pages;
use super::store::{Reader, Source};
use super::tree::{Entry, Extent, ExtentCheck, Kind, TreeCheck, compare};
use super::volume::{Volume, Work};
use crate::error::Result;
use crate::fs::path::split;
use crate::model::{SnapshotInfo, StreamHeader};

type Checked<T> = std::result::Result<T, ManifestError>;

impl Volume {
    /// Checks the tree whose chunks are in the store and in these slots of the file.
    pub(super) fn verify(
        &self,
        work: &Work,
        header: &StreamHeader,
        detail: &Detail,
        slots: &[Slot],
        (file, path): (&File, &Path),
    ) -> Result<()> {
        let mut both = Both {
            volume: self,
            reader: work.store.reader(),
            fresh: slots.iter().map(|slot| (slot.header.hash, *slot)).collect(),
            file,
            path,
        };
        let state = self.state();
        let base = match &header.base {
            Some(base) => {
                let kept = state.on_line(base)?;
                let pages = self.load(&mut work.store.reader(), kept.root)?.pages;
                Some(Base { pages, bytes: kept.info.bytes, files: kept.info.files })
            }
            None => None,
        };
        check_tree(&mut both, detail.root, base.as_ref(), &header.snapshot).map_err(|error| {
            match error {
                ManifestError::Store(error) => error,
                ManifestError::Bad(why) => self.bad(why),
            }
        })
    }
}

/// The chunks of the store, and those of the stream that came in.
struct Both<'a> {
    volume: &'a Volume,
    reader: Reader<'a>,
    fresh: HashMap<ChunkHash, Slot>,
    file: &'a File,
    path: &'a Path,
}

impl Source for Both<'_> {
    fn read(&mut self, hash: &ChunkHash) -> Result<Vec<u8>> {
        let Some(slot) = self.fresh.get(hash) else {
            if self.reader.len_of(hash).is_none() {
                return Err(self.volume.bad("a chunk is missing"));
            }
            return self.reader.read(hash);
        };
        let payload = pack::payload(self.file, self.path, slot)?;
        chunk::open(&slot.header, payload).map_err(|why| self.volume.bad(why))
    }

    fn len_of(&self, hash: &ChunkHash) -> Option<u32> {
        let fresh = self.fresh.get(hash).map(|slot| slot.header.raw);
        fresh.or_else(|| self.reader.len_of(hash))
    }
}

/// A tree that is sound, and how much it holds.
struct Base {
    pages: Vec<ChunkHash>,
    bytes: u64,
    files: u64,
}

/// Checks that the tree is sound, and of the size that is told.
fn check_tree(
    source: &mut dyn Source,
    root: ChunkHash,
    base: Option<&Base>,
    told: &SnapshotInfo,
) -> Checked<()> {
    let pages = Manifest::load(source, root)?.pages;
    if let Some(base) = base {
        match follows(source, base, &pages, told) {
            Ok(true) => return Ok(()),
            Ok(false) | Err(ManifestError::Bad(_)) => {}
            Err(failed) => return Err(failed),
        }
    }
    let trusted = base.map(|base| base.pages.iter().collect()).unwrap_or_default();
    whole(source, &pages, &trusted, told)
}

/// Reads every entry, and looks for every chunk of those pages that are not trusted.
fn whole(
    source: &mut dyn Source,
    pages: &[ChunkHash],
    trusted: &HashSet<&ChunkHash>,
    told: &SnapshotInfo,
) -> Checked<()> {
    let mut check = TreeCheck::default();
    for page in pages {
        for entry in manifest::read_page(source, page)? {
            check.next(&entry).map_err(ManifestError::Bad)?;
            if !trusted.contains(page) {
                check_content(source, &entry)?;
            }
        }
    }
    check.end().map_err(ManifestError::Bad)?;
    if (check.bytes, check.files) != (told.bytes, told.files) {
        return Err(ManifestError::Bad("its tree size does not match its header"));
    }
    Ok(())
}

fn check_content(source: &mut dyn Source, entry: &Entry) -> Checked<()> {
    let Kind::File { size, content, .. } = &entry.kind else { return Ok(()) };
    let mut check = ExtentCheck::default();
    manifest::extents(source, content, &mut |source, extent| {
        check.next(&extent).map_err(ManifestError::Bad)?;
        match extent {
            Extent::Data { hash, len } if source.len_of(&hash) != Some(len) => {
                Err(ManifestError::Bad("a chunk is missing or does not match its extent's length"))
            }
            _ => Ok(()),
        }
    })?;
    check.end(*size).map_err(ManifestError::Bad)
}

/// What differs between two trees, by its path.
type Changes = BTreeMap<Key, Change>;

/// Whether a tree is surely sound and of this size, for its base is and what differs keeps it so.
fn follows(
    source: &mut dyn Source,
    base: &Base,
    pages: &[ChunkHash],
    told: &SnapshotInfo,
) -> Checked<bool> {
    let changes = changes(source, &base.pages, pages)?;
    let (mut bytes, mut files) = (i128::from(base.bytes), i128::from(base.files));
    for change in changes.values() {
        for (entry, sign) in [(&change.old, -1), (&change.new, 1)] {
            files += entry.as_ref().map_or(0, |_| sign);
            bytes += entry.as_ref().map_or(0, |entry| sign * i128::from(size(entry)));
        }
    }
    if (bytes, files) != (told.bytes.into(), told.files.into()) || !has_all_names(&changes) {
        return Ok(false);
    }
    let mut tree = Pages::new(pages.to_vec());
    for (Key(path), change) in &changes {
        if !is_in_place(source, &mut tree, &changes, path, change)? {
            return Ok(false);
        }
        if let Some(new) = &change.new {
            new.check().map_err(ManifestError::Bad)?;
            if change.old.as_ref().is_none_or(|old| old.kind != new.kind) {
                check_content(source, new)?;
            }
        }
    }
    Ok(true)
}

/// What differs, if the new pages are in order. Pages of the old tree are known to follow each other, and are
/// read only where something else comes between them.
fn changes(source: &mut dyn Source, old: &[ChunkHash], new: &[ChunkHash]) -> Checked<Changes> {
    let places: HashMap<&ChunkHash, usize> =
        old.iter().enumerate().map(|(at, page)| (page, at)).collect();
    let kept: HashSet<&ChunkHash> = new.iter().collect();
    let mut changes = Changes::new();
    for page in old.iter().filter(|page| !kept.contains(page)) {
        for entry in manifest::read_page(source, page)? {
            let key = Key(entry.path.clone());
            changes.insert(key, Change { old: Some(entry), new: None });
        }
    }
    // The page read last: its place and its last path.
    let mut read: Option<(usize, Vec<u8>)> = None;
    for (at, page) in new.iter().enumerate() {
        let (known, before) = (places.get(page), at.checked_sub(1));
        let goes_on = match (known, before) {
            (Some(place), None) => *place == 0,
            (Some(place), Some(before)) => {
                places.get(&new[before]).is_some_and(|known| known + 1 == *place)
            }
            (None, _) => false,
        };
        if goes_on {
            continue;
        }
        let last = match (before, read.take()) {
            (Some(before), Some((at, last))) if at == before => Some(last),
            (Some(before), _) => {
                manifest::read_page(source, &new[before])?.pop().map(|entry| entry.path)
            }
            (None, _) => None,
        };
        let entries = manifest::read_page(source, page)?;
        let ends = entries.first().zip(entries.last());
        let (first, end) = ends.ok_or(ManifestError::Bad("a page of its tree is empty"))?;
        let ascends = entries.is_sorted_by(|a, b| compare(&a.path, &b.path).is_lt());
        if !ascends
            || !last.map_or(first.path.is_empty(), |last| compare(&last, &first.path).is_lt())
        {
            return Err(ManifestError::Bad("paths are out of order"));
        }
        read = Some((at, end.path.clone()));
        for entry in entries.into_iter().filter(|_| known.is_none()) {
            let key = Key(entry.path.clone());
            changes.entry(key).or_insert(Change { old: None, new: None }).new = Some(entry);
        }
    }
    changes.retain(|_, change| change.old != change.new);
    if new.is_empty() { Err(ManifestError::Bad("the snapshot is empty")) } else { Ok(changes) }
}

/// Whether what is new at a path lies in a folder, and nothing lies in what is none any more.
fn is_in_place(
    source: &mut dyn Source,
    tree: &mut Pages,
    changes: &Changes,
    path: &[u8],
    change: &Change,
) -> Checked<bool> {
    let is_folder =
        |entry: &Option<Entry>| entry.as_ref().is_some_and(|it| it.kind == Kind::Folder);
    if is_folder(&change.old) && !is_folder(&change.new) {
        let within = [path, b"/"].concat();
        if tree.from(source, &within)?.is_some_and(|next| next.path.starts_with(&within)) {
            return Ok(false);
        }
    }
    let (Some(_), Some((parent, _))) = (&change.new, split(path)) else { return Ok(true) };
    if let Some(around) = changes.get(&Key(parent.to_vec())) {
        return Ok(is_folder(&around.new));
    }
    // What was in a folder that did not change still is.
    Ok(change.old.is_some()
        || tree
            .from(source, parent)?
            .is_some_and(|found| found.path == parent && found.kind == Kind::Folder))
}

/// Whether each file has as many further names as it says, if that was so before.
fn has_all_names(changes: &Changes) -> bool {
    let mut names: BTreeMap<&[u8], i64> = BTreeMap::new();
    for change in changes.values() {
        for (entry, sign) in [(&change.old, -1), (&change.new, 1)] {
            match entry.as_ref().map(|entry| (&entry.path, &entry.kind)) {
                Some((_, Kind::Link(to))) => *names.entry(to).or_default() += sign,
                Some((path, Kind::File { links, .. })) => {
                    *names.entry(path).or_default() -= sign * (i64::from(*links) - 1);
                }
                _ => {}
            }
        }
    }
    names.values().all(|left| *left == 0)
}

fn size(entry: &Entry) -> u64 {
    match &entry.kind {
        Kind::File { size, .. } => *size,
        _ => 0,
    }
}

#[cfg(test)]
mod tests;
