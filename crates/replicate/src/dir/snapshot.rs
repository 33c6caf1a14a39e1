//! Snapshots of a writable live folder, and what is made of one: a branch, a roll-back.
//!
//! The first pass reads with the service running; the service is frozen only while the second
//! pass reads what changed meanwhile, and it is thawed whatever happens. Where the file system can share
//! content between files, large ones are only shared then, and read from there once it runs on. So are files
//! that the first pass may have read too early for what was just being written to them.

use std::fs::File;
use std::io::ErrorKind;
use std::sync::atomic::Ordering;
use std::time::Duration;

use flocker_base::{Epoch, Head, WallTime};

use super::capture::{Cached, Capture, Large, MAX_LEFT, looks_the_same, same, unchanged};
use super::chunk::ChunkHash;
use super::manifest::{Manifest, ManifestError};
use super::pack::PackWriter;
use super::reading::Reading;
use super::scan;
use super::state::{Kept, Live, State};
use super::store::ChunkStore;
use super::tree::Kind;
use super::volume::{Volume, Work};
use crate::error::{BackendError, Result};
use crate::fs::beneath::Root;
use crate::fs::{reflink, reserve};
use crate::hooks::{Frozen, Quiesce, Still};
use crate::model::{BranchInfo, Guid, Keep, SnapshotInfo};

/// A folder with more files than this is walked by its own snapshot alone, so that a large one does
/// not keep others waiting.
const QUICK_WALK: usize = 10_000;
/// Most bytes that are read again to find out whether there is anything new, while other volumes wait.
pub(super) const LOOK_AGAIN: u64 = 64 << 20;

/// What a live folder was found to hold.
pub(crate) struct Captured {
    pub(crate) root: ChunkHash,
    bytes: u64,
    pub(crate) files: u64,
    /// What the next capture may rely on, from the moment in which a snapshot of this is durable.
    pub(crate) taken: Option<Vec<Cached>>,
}

impl Captured {
    /// Just what this snapshot holds.
    const fn same_as(kept: &Kept) -> Self {
        let SnapshotInfo { bytes, files, .. } = kept.info;
        Self { root: kept.root, bytes, files, taken: None }
    }
}

impl Volume {
    pub(crate) fn snapshot(
        &self,
        epoch: Epoch,
        now: WallTime,
        guid: Guid,
        quiesce: &dyn Quiesce,
        after: Option<Head>,
    ) -> Result<Option<SnapshotInfo>> {
        let mut work = self.work();
        self.end_roll_back(&mut work)?;
        let state = self.writable()?;
        self.check_live()?;
        let newest = state.newest();
        if let Some(newest) = newest.filter(|newest| newest.info.head.epoch > epoch) {
            let newest = newest.info.head.epoch;
            return Err(BackendError::StaleEpoch { volume: self.id, epoch, newest });
        }
        let base = newest.map(|kept| kept.root);
        let captured = self.capture(&mut work, base, quiesce)?;
        let captured = match (captured, newest) {
            (Some(captured), _) => captured,
            (None, Some(newest)) if newest.info.head.epoch == epoch && after.is_none() => {
                return Ok(None);
            }
            // A new epoch opens with a snapshot of its own, so that every replica can tell whose
            // line is the newer.
            (None, Some(newest)) => Captured::same_as(newest),
            (None, None) => return Ok(None),
        };
        let seq = newest.map_or(0, |kept| kept.info.head.seq.0) + 1;
        let info = SnapshotInfo {
            volume: self.id,
            head: Head::new(epoch, seq.max(after.map_or(0, |it| it.seq.0 + 1))),
            guid,
            parent: newest.map(|kept| kept.info.guid),
            taken_at: now,
            bytes: captured.bytes,
            files: captured.files,
        };
        let mut state = State::clone(&state);
        state.push(Kept { info: info.clone(), root: captured.root });
        state.live = Live::Writable { base: Some(guid) };
        self.commit(&mut work, state)?;
        work.relies_on(captured);
        Ok(Some(info))
    }

    fn records_specials(&self) -> bool {
        self.current_format.load(Ordering::Relaxed)
    }

    /// How long the last walk took that found nothing new.
    pub(crate) fn walk_took(&self) -> Duration {
        Duration::from_micros(self.walk_micros.load(Ordering::Relaxed))
    }

    /// Whether the live folder may hold something else than the newest snapshot does. At most `most_bytes` are
    /// read beside what each file's entry says, and nobody is waited for.
    pub(crate) fn may_have_changed(&self, most_bytes: u64) -> Result<bool> {
        let Ok(mut work) = self.work.try_lock() else { return Ok(true) };
        let Work { store, cache, .. } = &mut *work;
        let known = cache.as_deref().filter(|known| known.len() <= QUICK_WALK);
        let (Some(known), Ok(_)) = (known, self.writable()) else { return Ok(true) };
        let live = self.path("live");
        let root = Root::open(&live).map_err(|e| BackendError::io("open", &live, e))?;
        let seen = scan::walk(&root)?;
        if unchanged(known, &seen) {
            return Ok(false);
        }
        // A service that is readied for each snapshot may write for it: what was read right after that is looked at
        // again, or it would be readied for ever.
        let doubtful: u64 = known.iter().filter(|known| !known.settled).map(size).sum();
        if !looks_the_same(known, &seen) || doubtful > most_bytes {
            return Ok(true);
        }
        let writer = store.writer();
        let reading = Reading::new(&root, &writer, &self.path("mark"), &*self.clock)?;
        let again =
            Capture { reading, large: Large::Read, later: None, specials: self.records_specials() }
                .pass(seen, known)?;
        let is_same = same(known, &again);
        if is_same {
            *cache = Some(again);
        }
        Ok(!is_same)
    }

    /// The record of a volume that is writable at its newest snapshot.
    fn writable(&self) -> Result<std::sync::Arc<State>> {
        let state = self.state();
        let newest = state.newest().map(|kept| kept.info.clone());
        match state.live {
            Live::Writable { base } if base == newest.as_ref().map(|info| info.guid) => Ok(state),
            Live::Writable { .. } => Err(BackendError::Superseded {
                volume: self.id,
                newest: newest.map_or(Head::NONE, |info| info.head),
            }),
            _ => Err(BackendError::NotWritable(self.id)),
        }
    }

    /// Reads what the live folder holds and makes its tree durable. `None` if it is the tree of
    /// this root, which is that of the last snapshot.
    pub(crate) fn capture(
        &self,
        work: &mut Work,
        base: Option<ChunkHash>,
        quiesce: &dyn Quiesce,
    ) -> Result<Option<Captured>> {
        let read = self.read_twice(&work.store, work.cache.as_deref(), base, quiesce)?;
        let Some((taken, root, pack)) = read else { return Ok(None) };
        if base == Some(root) {
            // Chunks of the first pass that the second found gone.
            drop(pack);
            work.cache = Some(taken);
            return Ok(None);
        }
        work.store.seal(pack)?;
        let (bytes, files) = (taken.iter().map(size).sum(), taken.len() as u64);
        Ok(Some(Captured { root, bytes, files, taken: Some(taken) }))
    }

    /// Both passes over the live folder. `None` if the first walk finds just what is known, which is the tree of
    /// this root. If the first pass does, the service is left alone.
    fn read_twice(
        &self,
        store: &ChunkStore,
        known: Option<&[Cached]>,
        base: Option<ChunkHash>,
        quiesce: &dyn Quiesce,
    ) -> Result<Option<(Vec<Cached>, ChunkHash, Option<PackWriter>)>> {
        let live = self.path("live");
        let root = Root::open(&live).map_err(|e| BackendError::io("open", &live, e))?;
        let mark_path = self.path("mark");
        let writer = store.writer();
        let reading = Reading::new(&root, &writer, &mark_path, &*self.clock)?.beside(quiesce);
        let seen = scan::walk(&root)?;
        let before = known.zip(base).filter(|_| !quiesce.is_coordinated());
        if before.is_some_and(|(known, _)| unchanged(known, &seen)) {
            let took = self.clock.boot().saturating_since(reading.marked).as_micros();
            self.walk_micros.store(u64::try_from(took).unwrap_or(u64::MAX), Ordering::Relaxed);
            return Ok(None);
        }
        let folder = self.path("");
        let shares =
            File::open(&mark_path).is_ok_and(|mark| reflink::aside(mark, &folder).is_some());
        let large = if shares { Large::Leave(&folder, MAX_LEFT) } else { Large::Read };
        let found = seen.len();
        let first = Capture { reading, large, later: None, specials: self.records_specials() }
            .pass(seen, known.unwrap_or(&[]))?;
        // What was left to the second pass is new, also if nothing was known of it.
        let is_all = first.len() == found;
        if let Some((_, base)) = before.filter(|(known, _)| is_all && same(known, &first)) {
            return Ok(Some((first, base, None)));
        }
        let taken = self.read_still(&reading, first, shares, quiesce)?;
        let manifest = Manifest::store(&writer, taken.iter().map(|cached| &cached.entry)).map_err(
            |error| match error {
                ManifestError::Store(error) => error,
                ManifestError::Bad(reason) => {
                    BackendError::Unsupported { volume: self.id, what: reason.to_owned() }
                }
            },
        )?;
        Ok(Some((taken, manifest.root, writer.finish())))
    }

    /// The second pass. What can wait is read once the service runs on; if it is written to before that, the service
    /// has to stand still once more, for all of it.
    fn read_still(
        &self,
        reading: &Reading<'_>,
        mut known: Vec<Cached>,
        shares: bool,
        quiesce: &dyn Quiesce,
    ) -> Result<Vec<Cached>> {
        let folder = self.path("");
        let mut may_wait = !quiesce.is_coordinated();
        loop {
            let (mut shared, mut later) = (Vec::new(), Vec::new());
            let mut taken = {
                let frozen = Frozen::new(quiesce);
                let reading = reading.again(&self.path("mark"))?.beside(quiesce);
                let seen = scan::walk(reading.root)?;
                let large = if shares { Large::Share(&folder, &mut shared) } else { Large::Read };
                let later = (may_wait && frozen.holds()).then_some(&mut later);
                let taken = Capture { reading, large, later, specials: self.records_specials() }
                    .pass(seen, &known)?;
                if quiesce.has_expired() {
                    return Err(BackendError::io("read", self.path("live"), ErrorKind::TimedOut));
                }
                taken
            };
            reading.complete(&mut taken, shared)?;
            if reading.catch_up(&mut taken, &later)? {
                return Ok(taken);
            }
            (known, may_wait) = (taken, false);
        }
    }

    /// Keeps what a writable live folder holds beyond its base as a branch.
    pub(crate) fn branch(&self, work: &mut Work, keep: &Keep) -> Result<Option<BranchInfo>> {
        self.settle(work)?;
        let state = self.state();
        let Live::Writable { base } = state.live else { return Ok(None) };
        let base = base.map(|guid| state.anywhere(&guid).cloned()).transpose()?;
        let captured = self.capture(work, base.as_ref().map(|kept| kept.root), &Still)?;
        let Some(captured) = captured else { return Ok(None) };
        if base.is_none() && captured.files <= 1 {
            // A folder in which nothing was ever made.
            return Ok(None);
        }
        let kept = self.tail(keep, base.as_ref(), &captured);
        let mut state = State::clone(&state);
        state.live = Live::Writable { base: Some(keep.guid) };
        let from = base.map(|kept| kept.info.guid);
        let of_branch = |branch: &&mut super::state::Branch| {
            branch.snapshots.last().map(|kept| kept.info.guid) == from && from.is_some()
        };
        let info = match state.branches.iter_mut().find(of_branch) {
            Some(branch) => {
                branch.snapshots.push(kept);
                branch.info()
            }
            None => state.set_aside(&keep.name, from, keep.now, vec![kept]),
        };
        self.commit(work, state)?;
        work.relies_on(captured);
        Ok(Some(info))
    }

    pub(crate) fn tail(&self, keep: &Keep, base: Option<&Kept>, captured: &Captured) -> Kept {
        let seq = base.map_or(0, |kept| kept.info.head.seq.0) + 1;
        let info = SnapshotInfo {
            volume: self.id,
            head: Head::new(keep.epoch, seq),
            guid: keep.guid,
            parent: base.map(|kept| kept.info.guid),
            taken_at: keep.now,
            bytes: captured.bytes,
            files: captured.files,
        };
        Kept { info, root: captured.root }
    }

    pub(crate) fn demote(&self, keep: &Keep) -> Result<Option<BranchInfo>> {
        let mut work = self.work();
        let kept = self.branch(&mut work, keep)?;
        let state = self.state();
        if let Live::Writable { base } = state.live {
            let newest = state.newest().map(|kept| kept.info.guid);
            if base == newest {
                let mut state = State::clone(&state);
                state.live = Live::Standing { at: newest };
                self.commit(&mut work, state)?;
                work.cache = None;
            } else {
                self.announce(&mut work, base, newest, false)?;
                self.lead(&mut work, base, newest, false)?;
            }
        }
        Ok(kept)
    }

    pub(crate) fn rollback(&self, to: Guid, guid: Guid, keep: &Keep) -> Result<SnapshotInfo> {
        let mut work = self.work();
        self.end_roll_back(&mut work)?;
        let state = self.writable()?;
        let target = state.anywhere(&to)?.clone();
        let newest = state.newest().cloned();
        let captured = self.capture(&mut work, newest.as_ref().map(|kept| kept.root), &Still)?;
        let unsaved = captured.is_some();
        let before = match (captured, &newest) {
            (Some(captured), newest) => self.tail(keep, newest.as_ref(), &captured),
            (None, Some(newest)) => self.tail(keep, Some(newest), &Captured::same_as(newest)),
            (None, None) => return Err(BackendError::NoSnapshot { volume: self.id, guid: to }),
        };
        // Once it is announced it has to be gone through with, and no service runs until then.
        self.has_room(&work, Some(&before), &target, reserve::all_room)?;
        let parent = newest.as_ref().map(|kept| kept.info.guid);
        let seq = newest.map_or(0, |kept| kept.info.head.seq.0) + 1;
        let info = SnapshotInfo {
            head: Head::new(keep.epoch, seq),
            guid,
            parent,
            taken_at: keep.now,
            ..target.info
        };
        let mut state = State::clone(&state);
        let from = Some(before.info.guid);
        state.set_aside(&keep.name, parent, keep.now, vec![before]);
        state.push(Kept { info: info.clone(), root: target.root });
        state.live = Live::Changing { from, to: Some(guid), writable: true };
        self.commit(&mut work, state)?;
        tracing::info!(volume = %self.id, to = %info.head, unsaved, "rolled back");
        work.unbegun = true;
        self.lead(&mut work, from, Some(guid), true)?;
        self.recognise(&mut work, Some(guid))?;
        Ok(info)
    }
}

impl Work {
    /// What was captured is in a durable snapshot now.
    fn relies_on(&mut self, captured: Captured) {
        if captured.taken.is_some() {
            self.cache = captured.taken;
        }
    }
}

fn size(cached: &Cached) -> u64 {
    match &cached.entry.kind {
        Kind::File { size, .. } => *size,
        _ => 0,
    }
}
