//! Finds the chunks that snapshots refer to. References below a damaged page are unknown; the
//! caller decides whether that is an error.

use std::collections::HashSet;

use super::chunk::ChunkHash;
use super::manifest::{self, Manifest, ManifestError};
use super::store::{ChunkStore, Reader, Source};
use super::tree::{Content, Entry, Extent, Kind};
use crate::error::{BackendError, Result};

type Read<T> = std::result::Result<T, ManifestError>;

/// Is told of each damaged part; by an error it ends the look.
pub(super) type OnDamage<'a> = &'a mut dyn FnMut(BackendError) -> Result<()>;

/// Chunks that are needed.
#[derive(Default)]
pub(super) struct Needed {
    pub(super) chunks: HashSet<ChunkHash>,
    /// Parts of trees that were read. A file may hold the same bytes as one, and must not pass for it.
    parts: HashSet<ChunkHash>,
}

impl Needed {
    /// Adds what a snapshot needs, but for what hangs below damaged parts.
    pub(super) fn add_tree(
        &mut self,
        source: &mut dyn Source,
        root: ChunkHash,
        on_damage: OnDamage<'_>,
    ) -> Read<()> {
        let pages = self.part(root, on_damage, || Ok(Manifest::load(source, root)?.pages))?;
        for page in pages {
            for entry in self.part(page, on_damage, || manifest::read_page(source, &page))? {
                self.add_content(source, &entry, on_damage)?;
            }
        }
        Ok(())
    }

    /// The same for one file.
    pub(super) fn add_content(
        &mut self,
        source: &mut dyn Source,
        entry: &Entry,
        on_damage: OnDamage<'_>,
    ) -> Read<()> {
        match &entry.kind {
            Kind::File { content: Content::Direct(extents), .. } => self.add(extents),
            Kind::File { content: Content::Paged(lists), .. } => {
                for list in lists {
                    let extents = self.part(*list, on_damage, || extents(source, *list))?;
                    self.add(&extents);
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn add(&mut self, extents: &[Extent]) {
        self.chunks.extend(extents.iter().filter_map(|extent| match extent {
            Extent::Data { hash, .. } => Some(*hash),
            Extent::Hole { .. } => None,
        }));
    }

    /// Reads a part of a tree, but none a second time.
    fn part<T>(
        &mut self,
        hash: ChunkHash,
        on_damage: OnDamage<'_>,
        read: impl FnOnce() -> Read<Vec<T>>,
    ) -> Read<Vec<T>> {
        self.chunks.insert(hash);
        if !self.parts.insert(hash) {
            return Ok(Vec::new());
        }
        match read() {
            // What can't be read at this moment may be there: only what is spoilt is given up.
            Err(ManifestError::Store(error @ BackendError::Damaged { .. })) => {
                on_damage(error)?;
                Ok(Vec::new())
            }
            read => read,
        }
    }
}

fn extents(source: &mut dyn Source, list: ChunkHash) -> Read<Vec<Extent>> {
    let mut all = Vec::new();
    manifest::extents(source, &Content::Paged(vec![list]), &mut |_, extent| {
        all.push(extent);
        Ok(())
    })?;
    Ok(all)
}

/// Asks the disk once more for what seems damaged: it may be what memory holds of it.
pub(super) struct Twice<'a> {
    store: &'a ChunkStore,
    reader: Reader<'a>,
}

impl<'a> Twice<'a> {
    pub(super) fn new(store: &'a ChunkStore) -> Self {
        Self { store, reader: store.reader() }
    }
}

impl Source for Twice<'_> {
    fn read(&mut self, hash: &ChunkHash) -> Result<Vec<u8>> {
        match self.reader.read(hash) {
            Err(error) if error.is_damage() => {
                self.store.forget_cached();
                self.reader.read(hash)
            }
            read => read,
        }
    }

    fn len_of(&self, hash: &ChunkHash) -> Option<u32> {
        self.reader.len_of(hash)
    }
}
