//! Pruning, and the room that it gives back.
//!
//! A snapshot leaves the record first, durably; only then do chunks go that no snapshot of the
//! record needs. A crash in between costs room until the next pruning, never data.
//!
//! What of an older snapshot hangs below a damaged part of its tree can't be reached any more and goes, unless
//! others need it. Of what is built on next, nothing may be missing.

use std::collections::HashSet;
use std::sync::atomic::Ordering;

use flocker_base::sync::locked;

use super::chunk::ChunkHash;
use super::manifest::own;
use super::reachable::{Needed, Twice};
use super::scan;
use super::state::{Kept, Live, State};
use super::store::frame_len;
use super::volume::{Volume, Work};
use crate::error::{BackendError, Result};
use crate::fs::beneath::Root;
use crate::fs::reserve;
use crate::hooks::{Quiesce, Still};
use crate::model::{Destroy, Guid, SnapshotInfo, Usage};
use crate::retention::Retention;
use crate::space::VolumeSpace;

impl Volume {
    pub(crate) fn prune(&self, retention: &Retention) -> Result<usize> {
        let mut work = self.work();
        let state = self.state();
        let pins = retention.pins(&state.pinned);
        let line: Vec<SnapshotInfo> = state.line.iter().map(|kept| kept.info.clone()).collect();
        let doomed = retention.doomed(&line, &pins, &live_guids(&state.live));
        if doomed.is_empty() {
            return Ok(0);
        }
        let mut state = State::clone(&state);
        state.line.retain(|kept| !doomed.contains(&kept.info.guid));
        state.pinned = pins;
        self.commit(&mut work, state)?;
        self.reclaim(&mut work)?;
        Ok(doomed.len())
    }

    /// Gives back the room of chunks that no snapshot needs.
    pub(crate) fn reclaim(&self, work: &mut Work) -> Result<()> {
        let used = self.used(work)?;
        work.store.compact(&used, reserve::room)
    }

    /// Gives up packs that hold nothing of this volume: a clone begins with all that its source has. The others
    /// stay as they are, for the source's room is theirs.
    pub(crate) fn shed(&self) -> Result<()> {
        let mut work = self.work();
        let used = self.used(&work)?;
        work.store.drop_dead(&used).map(drop)
    }

    /// Every chunk that a snapshot needs.
    fn used(&self, work: &Work) -> Result<HashSet<ChunkHash>> {
        let (state, packs) = (self.state(), self.path("packs"));
        let (mut source, mut needed) = (Twice::new(&work.store), Needed::default());
        let live = live_guids(&state.live);
        let newest = state.newest().map(|kept| kept.info.guid);
        let is_built_on =
            |kept: &&Kept| live.contains(&kept.info.guid) || Some(kept.info.guid) == newest;
        let mut damaged = Vec::new();
        // These first: what they share with older ones must not be taken for lost with those.
        for kept in state.everything().filter(is_built_on) {
            // What the next snapshot takes over is known without the tree. It reads the rest anew.
            let base = Live::Writable { base: Some(kept.info.guid) };
            let known = work.cache.as_ref().filter(|_| state.live == base);
            // Its files are not read for that: their lists have to be there.
            for cached in known.into_iter().flatten() {
                own(needed.add_content(&mut source, &cached.entry, &mut Err), &packs)?;
            }
            let mut is_whole = true;
            let added = needed.add_tree(&mut source, kept.root, &mut |damage| {
                is_whole = false;
                if known.is_some() { Ok(()) } else { Err(damage) }
            });
            own(added, &packs)?;
            if !is_whole {
                damaged.push(kept.info.head);
            }
        }
        for kept in state.everything().filter(|kept| !is_built_on(kept)) {
            let mut is_whole = true;
            let added = needed.add_tree(&mut source, kept.root, &mut |_damage| {
                is_whole = false;
                Ok(())
            });
            own(added, &packs)?;
            if !is_whole {
                damaged.push(kept.info.head);
            }
        }
        *locked(&self.damaged) = damaged;
        Ok(needed.chunks)
    }

    /// What a person has to know of damage that was found when room was given back.
    pub(crate) fn trouble(&self) -> Option<String> {
        let damaged = locked(&self.damaged);
        let heads: Vec<String> = damaged.iter().map(ToString::to_string).collect();
        (!heads.is_empty()).then(|| {
            format!(
                "volume {} has disk corruption: its snapshots {} are damaged. Check the disk; \
                 `flocker snapshot rm` removes old snapshots",
                self.id,
                heads.join(", ")
            )
        })
    }

    pub(crate) fn drop_branch(&self, name: &str) -> Result<()> {
        let mut work = self.work();
        match self.follow_alone(&mut work, reserve::room) {
            // The branch may be what has to go.
            Err(BackendError::Full { .. }) => {}
            followed => followed?,
        }
        let mut state = State::clone(&self.state());
        let Some(at) = state.branches.iter().position(|branch| branch.name == name) else {
            return Err(BackendError::NoBranch { volume: self.id, name: name.to_owned() });
        };
        let branch = state.branches.remove(at);
        let live = live_guids(&state.live);
        if branch.snapshots.iter().any(|kept| live.contains(&kept.info.guid)) {
            return Err(BackendError::Unique {
                volume: self.id,
                what: format!(
                    "branch '{name}', which the live directory is still based on (demote the \
                     volume first),"
                ),
            });
        }
        self.commit(&mut work, state)?;
        self.reclaim(&mut work)
    }

    /// Why the volume must not be destroyed, if it must not.
    pub(crate) fn unique(&self, mode: &Destroy) -> Result<Option<String>> {
        let Destroy::OnlyIfHeldElsewhere(elsewhere) = mode else { return Ok(None) };
        let mut work = self.work();
        let state = self.state();
        if let Some(branch) = state.branches.iter().find(|it| !it.info().ends_in(elsewhere)) {
            return Ok(Some(format!("its branch '{}'", branch.name)));
        }
        if let Some(newest) = state.newest().filter(|kept| !elsewhere.contains(&kept.info.guid)) {
            return Ok(Some(format!("its snapshot {}", newest.info.head)));
        }
        if self.written_since(&mut work, &Still)? {
            return Ok(Some("data written since its latest snapshot".to_owned()));
        }
        Ok(None)
    }

    fn written_since(&self, work: &mut Work, quiesce: &dyn Quiesce) -> Result<bool> {
        let state = self.state();
        let Live::Writable { base } = state.live else { return Ok(false) };
        let root = base.map(|guid| state.anywhere(&guid).map(|kept| kept.root)).transpose()?;
        let captured = self.capture(work, root, quiesce)?;
        Ok(captured.is_some_and(|captured| base.is_some() || captured.files > 1))
    }

    /// What is being written or read at this moment is not waited for: the room is then that of a moment ago.
    pub(crate) fn usage(&self) -> Usage {
        let state = self.state();
        if let Ok(work) = self.work.try_lock() {
            self.stored_bytes.store(work.store.stored_bytes(), Ordering::Relaxed);
        }
        Usage {
            referenced_bytes: state.newest().map_or(0, |kept| kept.info.bytes),
            stored_bytes: self.stored_bytes.load(Ordering::Relaxed),
            snapshots: state.everything().count() as u64,
            limit_bytes: state.limit_bytes,
        }
    }

    /// Snapshots share nothing with the live directory, so even the newest one takes space.
    pub(crate) fn space(&self) -> Result<VolumeSpace> {
        let allocated = |name: &str| -> Result<u64> {
            let path = self.path(name);
            let root = Root::open(&path).map_err(|e| BackendError::io("open", &path, e))?;
            let mut counted = HashSet::new();
            let files = scan::walk(&root)?.into_iter().map(|seen| seen.signature);
            let once = files.filter(|it| it.links == 1 || counted.insert((it.dev, it.ino)));
            Ok(once.map(|file| file.blocks * 512).sum())
        };
        Ok(VolumeSpace { live_bytes: allocated("live")?, snapshot_bytes: allocated("packs")? })
    }

    /// While the volume is busy, the last measurement stands in: thinning of other volumes must not wait.
    pub(crate) fn newest_snapshot_bytes(&self) -> Result<u64> {
        let mut measured = locked(&self.measured);
        if let Ok(work) = self.work.try_lock()
            && let Some(root) = self.state().newest().map(|kept| kept.root)
            && measured.is_none_or(|(known, _)| known != root)
        {
            let mut needed = Needed::default();
            own(needed.add_tree(&mut work.store.reader(), root, &mut Err), &self.path("packs"))?;
            let places = needed.chunks.iter().filter_map(|hash| work.store.place(hash).ok());
            *measured = Some((root, places.map(|it| frame_len(it.slot.header.stored)).sum()));
        }
        Ok(measured.map_or(0, |(_, bytes)| bytes))
    }

    pub(crate) fn limit(&self, bytes: Option<u64>) -> Result<()> {
        let mut work = self.work();
        let mut state = State::clone(&self.state());
        state.limit_bytes = bytes;
        self.commit(&mut work, state)
    }
}

/// The snapshots that the live folder rests on.
fn live_guids(live: &Live) -> Vec<Guid> {
    let (a, b) = match *live {
        Live::Standing { at } => (at, None),
        Live::Writable { base } => (base, None),
        Live::Changing { from, to, .. } => (from, to),
    };
    a.into_iter().chain(b).collect()
}
