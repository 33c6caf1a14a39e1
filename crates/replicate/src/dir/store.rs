//! The chunk store of one volume: its packs, and the index that tells where each chunk is.
//!
//! A chunk that a listed snapshot needs is never removed: packs are dropped or rewritten only by
//! [`ChunkStore::compact`], which is given every chunk in use, and a rewritten pack is durable
//! before the old ones go.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use flocker_base::sync::locked;

use super::chunk::{self, ChunkHash, FRAME_HEADER, FrameHeader, Packer};
use super::pack::{self, PackWriter, Slot};
use crate::error::{BackendError, Result};
use crate::fs::page_cache;
use crate::fs::reserve::Room;

/// Bytes of packs that are written anew at a time.
const BATCH: u64 = 1 << 30;
/// More packs than this and the smallest are merged.
const PACKS_MAX: usize = 64;

/// Where a chunk is.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Place {
    pub(crate) pack: u64,
    pub(crate) slot: Slot,
}

/// The same as the index keeps it: there is one for each chunk of a volume, so no byte is held twice.
#[derive(Clone, Copy, Debug)]
struct Spot {
    pack: u64,
    offset: u64,
    raw: u32,
    stored: u32,
}

impl Spot {
    const fn place(self, hash: ChunkHash) -> Place {
        let header = FrameHeader::of(hash, self.raw, self.stored);
        Place { pack: self.pack, slot: Slot { offset: self.offset, header } }
    }
}

/// All chunks of one volume.
#[derive(Debug)]
pub(crate) struct ChunkStore {
    folder: PathBuf,
    index: HashMap<ChunkHash, Spot>,
    /// Length of each pack's frames.
    packs: BTreeMap<u64, u64>,
    next: u64,
}

impl ChunkStore {
    /// Opens the store in this folder, and removes what a crash left half written.
    pub(crate) fn open(folder: &Path) -> Result<Self> {
        let io = |e| BackendError::io("list", folder, e);
        let mut store = Self {
            folder: folder.to_owned(),
            index: HashMap::new(),
            packs: BTreeMap::new(),
            next: 1,
        };
        let paths = fs::read_dir(folder).map_err(io)?.map(|entry| entry.map(|entry| entry.path()));
        let mut paths = paths.collect::<std::io::Result<Vec<_>>>().map_err(io)?;
        // Of a chunk that was brought anew the newer one is sound, and its pack has the higher number.
        paths.sort_unstable();
        for path in paths {
            let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
            if let Some(number) = name.strip_suffix(".pack") {
                let Ok(number) = u64::from_str_radix(number, 16) else { continue };
                let slots = pack::index(&path)?;
                store.add(number, &slots);
            } else if name.ends_with(".tmp") {
                fs::remove_file(&path).map_err(|e| BackendError::io("remove", &path, e))?;
            }
        }
        Ok(store)
    }

    /// Whether the chunk is held.
    pub(crate) fn contains(&self, hash: &ChunkHash) -> bool {
        self.index.contains_key(hash)
    }

    /// Where the chunk is.
    pub(crate) fn place(&self, hash: &ChunkHash) -> Result<Place> {
        let spot = self.index.get(hash).ok_or_else(|| pack::missing(&self.folder, *hash))?;
        Ok(spot.place(*hash))
    }

    /// The file of a pack.
    pub(crate) fn pack_path(&self, pack: u64) -> PathBuf {
        self.folder.join(format!("{pack:016x}.pack"))
    }

    /// Bytes of all packs.
    pub(crate) fn stored_bytes(&self) -> u64 {
        self.packs.values().sum()
    }

    /// Reads chunks, with the packs' files kept open between reads.
    pub(crate) fn reader(&self) -> Reader<'_> {
        Reader { store: self, open: HashMap::new() }
    }

    /// Begins to add chunks.
    pub(crate) fn writer(&self) -> Writer<'_> {
        let temporary = self.folder.join(format!("{:016x}.tmp", self.next));
        let (added, packers, lists) = (Mutex::default(), Mutex::default(), Mutex::default());
        Writer { store: self, temporary, added, packers, lists }
    }

    /// Completes what [`Writer::finish`] handed over; from then on its chunks are held.
    pub(crate) fn seal(&mut self, pack: Option<PackWriter>) -> Result<()> {
        let Some(pack) = pack else { return Ok(()) };
        let number = self.next;
        let slots = pack.seal(&self.pack_path(number))?;
        self.add(number, &slots);
        Ok(())
    }

    /// Takes over a file of frames as a pack, durably.
    pub(crate) fn adopt(&mut self, file: File, path: &Path, slots: &[Slot]) -> Result<()> {
        let number = self.next;
        pack::seal(file, path, slots, &self.pack_path(number))?;
        self.add(number, slots);
        Ok(())
    }

    /// Gives another store, in this folder, every pack by a hard link.
    pub(crate) fn link_into(&self, folder: &Path) -> Result<()> {
        for pack in self.packs.keys() {
            let path = self.pack_path(*pack);
            let to = folder.join(path.file_name().unwrap_or_default());
            fs::hard_link(&path, &to).map_err(|e| BackendError::io("link", &path, e))?;
        }
        Ok(())
    }

    /// Has the next reads ask the disk, whatever memory still holds.
    pub(crate) fn forget_cached(&self) {
        // One that cannot be opened is found when it is read.
        let packs = self.packs.keys().filter_map(|pack| File::open(self.pack_path(*pack)).ok());
        packs.for_each(|pack| page_cache::forget(&pack));
    }

    /// Whether what tells after a restart where chunks are can still be read.
    pub(crate) fn check(&self) -> Result<()> {
        self.packs.keys().try_for_each(|pack| pack::index(&self.pack_path(*pack)).map(drop))
    }

    /// Puts sound content in the place of chunks that cannot be read.
    pub(crate) fn replace(&mut self, sound: &[(ChunkHash, Vec<u8>)]) -> Result<()> {
        let mut pack = None;
        let mut packer = Packer::new();
        for (hash, content) in sound {
            let (header, payload) = packer.pack(*hash, content);
            let temporary = self.folder.join(format!("{:016x}.tmp", self.next));
            let pack = match &mut pack {
                Some(pack) => pack,
                none => none.insert(PackWriter::create(temporary)?),
            };
            pack.put(header, &payload)?;
        }
        self.seal(pack)
    }

    /// Writes those packs anew that could not be found again after a restart. What of them cannot be read
    /// has to be replaced before.
    pub(crate) fn recover(&mut self) -> Result<()> {
        let lost = |pack: &&u64| pack::index(&self.pack_path(**pack)).is_err();
        let lost: Vec<u64> = self.packs.keys().filter(lost).copied().collect();
        if lost.is_empty() {
            return Ok(());
        }
        let all = self.index.keys().copied().collect();
        self.rewrite(&lost, &all)
    }

    /// Drops packs that hold no chunk in use. Answers how many bytes of each other one are.
    pub(crate) fn drop_dead(&mut self, used: &HashSet<ChunkHash>) -> Result<BTreeMap<u64, u64>> {
        let mut live: BTreeMap<u64, u64> = self.packs.keys().map(|pack| (*pack, 0)).collect();
        for (hash, spot) in &self.index {
            if used.contains(hash) {
                *live.entry(spot.pack).or_default() += frame_len(spot.stored);
            }
        }
        let dead: Vec<u64> =
            live.iter().filter(|(_, live)| **live == 0).map(|(pack, _)| *pack).collect();
        self.remove(&dead)?;
        live.retain(|_, live| *live > 0);
        Ok(live)
    }

    /// Drops packs that hold no chunk in use, and rewrites those that hold mostly others.
    pub(crate) fn compact(&mut self, used: &HashSet<ChunkHash>, room: Room) -> Result<()> {
        // What nobody needs goes first: to write the rest anew takes room.
        let live = self.drop_dead(used)?;
        let is_sparse =
            |(pack, live): &(&u64, &u64)| **live * 2 < self.packs.get(pack).copied().unwrap_or(0);
        let (mut rewrite, rest): (Vec<_>, Vec<_>) = live.iter().partition(is_sparse);
        if rest.len() > PACKS_MAX {
            let mut small = rest;
            // Larger ones would come out as many as they went in.
            small.retain(|(_, live)| **live <= BATCH / 2);
            small.sort_unstable_by_key(|(pack, live)| (**live, **pack));
            small.truncate(PACKS_MAX / 2 + 1);
            rewrite.extend(small);
        }
        // Many into one, so that they stay few, but never more at a time than there is room for.
        rewrite.sort_unstable_by_key(|(pack, live)| (**live, **pack));
        let (mut batch, mut bytes) = (Vec::new(), 0);
        for (pack, live) in
            rewrite.into_iter().map(|(pack, live)| (*pack, *live)).collect::<Vec<_>>()
        {
            if bytes + live > BATCH.min(room(&self.folder)?) && !batch.is_empty() {
                self.rewrite_if_room(&std::mem::take(&mut batch), bytes, used, room)?;
                bytes = 0;
            }
            batch.push(pack);
            bytes += live;
        }
        self.rewrite_if_room(&batch, bytes, used, room)
    }

    /// Leaves packs as they are that the disk has no room to write anew: others may have.
    fn rewrite_if_room(
        &mut self,
        old: &[u64],
        bytes: u64,
        used: &HashSet<ChunkHash>,
        room: Room,
    ) -> Result<()> {
        if old.is_empty() || room(&self.folder)? < bytes {
            return Ok(());
        }
        self.rewrite(old, used)
    }

    fn rewrite(&mut self, old: &[u64], used: &HashSet<ChunkHash>) -> Result<()> {
        let keep: Vec<Place> = {
            let mut keep: Vec<Place> = self
                .index
                .iter()
                .filter(|(hash, spot)| old.contains(&spot.pack) && used.contains(hash))
                .map(|(hash, spot)| spot.place(*hash))
                .collect();
            keep.sort_unstable_by_key(|place| (place.pack, place.slot.offset));
            keep
        };
        let mut writer = None;
        let mut reader = self.reader();
        for place in keep {
            let payload = reader.payload(&place)?;
            let temporary = self.folder.join(format!("{:016x}.tmp", self.next));
            let pack = match &mut writer {
                Some(pack) => pack,
                none => none.insert(PackWriter::create(temporary)?),
            };
            pack.put(place.slot.header, &payload)?;
        }
        drop(reader);
        self.seal(writer)?;
        self.remove(old)
    }

    /// Removes packs of which nothing is needed, or is needed from them.
    fn remove(&mut self, old: &[u64]) -> Result<()> {
        self.index.retain(|_, spot| !old.contains(&spot.pack));
        for pack in old {
            let path = self.pack_path(*pack);
            self.packs.remove(pack);
            fs::remove_file(&path).map_err(|e| BackendError::io("remove", &path, e))?;
        }
        Ok(())
    }

    fn add(&mut self, pack: u64, slots: &[Slot]) {
        let mut len = 0;
        for slot in slots {
            len += slot.header.frame_len();
            let Slot { offset, header: FrameHeader { hash, raw, stored, .. } } = *slot;
            self.index.insert(hash, Spot { pack, offset, raw, stored });
        }
        self.packs.insert(pack, len);
        self.next = self.next.max(pack + 1);
    }
}

/// Where chunks can be read from: a store, or a store and a stream that is coming in.
pub(crate) trait Source {
    /// The chunk's content, checked against its hash.
    fn read(&mut self, hash: &ChunkHash) -> Result<Vec<u8>>;

    /// The length of the chunk's content, `None` if it is not held.
    fn len_of(&self, hash: &ChunkHash) -> Option<u32>;
}

/// Reads chunks of a store.
pub(crate) struct Reader<'a> {
    store: &'a ChunkStore,
    open: HashMap<u64, File>,
}

/// Most packs that a reader keeps open.
const OPEN_MAX: usize = 128;

impl Reader<'_> {
    /// The chunk's stored bytes, unchecked.
    pub(crate) fn payload(&mut self, place: &Place) -> Result<Vec<u8>> {
        let path = self.store.pack_path(place.pack);
        if self.open.len() > OPEN_MAX {
            self.open.clear();
        }
        let file = match self.open.entry(place.pack) {
            std::collections::hash_map::Entry::Occupied(file) => file.into_mut(),
            std::collections::hash_map::Entry::Vacant(gap) => {
                gap.insert(File::open(&path).map_err(|e| BackendError::io("open", &path, e))?)
            }
        };
        pack::payload(file, &path, &place.slot)
    }
}

impl Source for Reader<'_> {
    fn read(&mut self, hash: &ChunkHash) -> Result<Vec<u8>> {
        let place = self.store.place(hash)?;
        let payload = self.payload(&place)?;
        chunk::open(&place.slot.header, payload).map_err(|reason| BackendError::Damaged {
            path: self.store.pack_path(place.pack),
            reason: reason.to_owned(),
        })
    }

    fn len_of(&self, hash: &ChunkHash) -> Option<u32> {
        self.store.index.get(hash).map(|spot| spot.raw)
    }
}

/// Adds chunks to a store, each once, out of as many threads as there are.
pub(crate) struct Writer<'a> {
    store: &'a ChunkStore,
    temporary: PathBuf,
    added: Mutex<Added>,
    /// Those that no thread uses at the moment.
    packers: Mutex<Vec<Packer>>,
    /// Lists of extents that the store did not have.
    lists: Mutex<HashMap<ChunkHash, Vec<u8>>>,
}

#[derive(Default)]
struct Added {
    pack: Option<PackWriter>,
    fresh: HashSet<ChunkHash>,
}

impl Writer<'_> {
    /// Adds the chunk unless it is held, and answers its hash.
    pub(crate) fn put(&self, content: &[u8]) -> Result<ChunkHash> {
        let hash = ChunkHash::of(content);
        self.put_as(hash, content)?;
        Ok(hash)
    }

    /// The same for content that has been found to have this hash.
    pub(crate) fn put_as(&self, hash: ChunkHash, content: &[u8]) -> Result<()> {
        if self.store.contains(&hash) || !locked(&self.added).fresh.insert(hash) {
            return Ok(());
        }
        let packer = locked(&self.packers).pop();
        let mut packer = packer.unwrap_or_else(Packer::new);
        let (header, payload) = packer.pack(hash, content);
        locked(&self.packers).push(packer);
        let mut added = locked(&self.added);
        let pack = match &mut added.pack {
            Some(pack) => pack,
            none => none.insert(PackWriter::create(self.temporary.clone())?),
        };
        pack.put(header, &payload)
    }

    /// Adds a list of a file's extents. It can be read at once: a file that is read a second time is quickly
    /// compared with what it was.
    pub(crate) fn put_list(&self, content: Vec<u8>) -> Result<ChunkHash> {
        let hash = self.put(&content)?;
        if !self.store.contains(&hash) {
            locked(&self.lists).insert(hash, content);
        }
        Ok(hash)
    }

    /// Reads chunks that were in the store before, and lists that were added.
    pub(crate) fn reader(&self) -> impl Source + '_ {
        WithLists { lists: &self.lists, reader: self.store.reader() }
    }

    /// What has to be given to [`ChunkStore::seal`], if anything was new.
    pub(crate) fn finish(self) -> Option<PackWriter> {
        let added = self.added.into_inner().unwrap_or_else(PoisonError::into_inner);
        added.pack.filter(|pack| !pack.is_empty())
    }
}

struct WithLists<'a> {
    lists: &'a Mutex<HashMap<ChunkHash, Vec<u8>>>,
    reader: Reader<'a>,
}

impl Source for WithLists<'_> {
    fn read(&mut self, hash: &ChunkHash) -> Result<Vec<u8>> {
        let list = locked(self.lists).get(hash).cloned();
        list.map_or_else(|| self.reader.read(hash), Ok)
    }

    fn len_of(&self, hash: &ChunkHash) -> Option<u32> {
        self.reader.len_of(hash)
    }
}

/// Length of a frame that holds this many stored bytes.
pub(crate) const fn frame_len(stored: u32) -> u64 {
    FRAME_HEADER as u64 + stored as u64
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dir::tests::noise;

    #[test]
    fn a_chunk_takes_little_memory() {
        assert_eq!(size_of::<(ChunkHash, Spot)>(), 56, "a volume of 100 GiB has three million");
    }

    #[test]
    fn packs_are_written_anew_as_many_at_a_time_as_there_is_room_for() {
        let folder = tempfile::tempdir().expect("folder");
        let mut store = ChunkStore::open(folder.path()).expect("opens");
        let mut used = HashSet::new();
        for pack in 0..4 {
            let writer = store.writer();
            used.insert(writer.put(&noise(pack, 10_000)).expect("writes"));
            writer.put(&noise(10 + pack, 30_000)).expect("writes");
            let pack = writer.finish();
            store.seal(pack).expect("seals");
        }
        store.compact(&used, |_| Ok(25_000)).expect("compacts");
        assert_eq!(store.packs.len(), 2);
        assert!(store.packs.values().sum::<u64>() < 41_000, "{:?}", store.packs);
        assert!(used.iter().all(|hash| store.reader().read(hash).is_ok()));
    }

    #[test]
    fn a_list_can_be_read_before_the_store_has_it() {
        let folder = tempfile::tempdir().expect("folder");
        let store = ChunkStore::open(folder.path()).expect("opens");
        let writer = store.writer();
        let list = writer.put_list(b"extents".to_vec()).expect("writes");
        assert_eq!(writer.reader().read(&list).expect("is read"), b"extents");
        assert!(store.reader().read(&list).is_err());
    }
}
