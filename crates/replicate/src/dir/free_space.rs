//! Checks that a replica's live directory has space for a snapshot. Snapshots are deduplicated and
//! the live directory is not, so a small snapshot could fill the disk.

use std::collections::HashMap;

use super::chunk::ChunkHash;
use super::manifest::{self, Change, ManifestError, own};
use super::scan;
use super::state::{Kept, Live, State};
use super::store::Source;
use super::tree::{Content, Entry, Extent, Kind};
use super::volume::{Volume, Work};
use crate::error::{BackendError, Result};
use crate::fs::beneath::Root;
use crate::fs::reserve::{self, Room};

impl Volume {
    /// Brings a standing live folder up to the newest snapshot, unless it would take more than the disk has.
    pub(crate) fn follow(&self) -> Result<()> {
        self.follow_alone(&mut self.work(), reserve::replica_room)
    }

    pub(super) fn follow_alone(&self, work: &mut Work, room: Room) -> Result<()> {
        self.end_change(work, room)?;
        let state = self.state();
        let newest = state.newest().map(|kept| kept.info.guid);
        if let (Live::Standing { at }, Some(to)) = (&state.live, newest)
            && *at != newest
        {
            let from = at.map(|from| state.anywhere(&from)).transpose()?;
            self.has_room(work, from, state.anywhere(&to)?, room)?;
        }
        self.settle(work)
    }

    /// Has a standing live folder get to the end of the way that it is on, or back if the disk has no room for that: what
    /// comes next may need less.
    pub(super) fn end_change(&self, work: &mut Work, room: Room) -> Result<()> {
        let state = self.state();
        let Live::Changing { from, to, writable: false } = state.live else { return Ok(()) };
        let goal = to.map(|to| state.anywhere(&to)).transpose()?;
        let start = from.map(|from| state.anywhere(&from)).transpose()?;
        let fits = match goal {
            None => Ok(()),
            Some(goal) if work.unbegun => self.has_room(work, start, goal, room),
            Some(goal) => self.has_room_for_rest(work, goal, room),
        };
        match fits {
            Err(BackendError::Full { .. }) if work.unbegun => {
                work.unbegun = false;
                let mut state = State::clone(&state);
                state.live = Live::Standing { at: from };
                self.commit(work, state)
            }
            Err(BackendError::Full { .. }) => self.lead(work, to, from, false),
            fits => fits.and_then(|()| self.lead(work, from, to, false)),
        }
    }

    /// The same as [`Self::has_room`] for a folder that has a part of the snapshot already.
    fn has_room_for_rest(&self, work: &Work, to: &Kept, room: Room) -> Result<()> {
        let (live, packs) = (self.path("live"), self.path("packs"));
        let root = Root::open(&live).map_err(|e| BackendError::io("open", &live, e))?;
        let files = scan::walk(&root)?.into_iter().map(|seen| seen.signature);
        let there =
            files.map(|file| i128::from(file.blocks * 512 / file.links.max(1))).sum::<i128>();
        let mut reader = work.store.reader();
        let new = self.load(&mut reader, to.root)?;
        let changes = own(manifest::diff(&mut reader, None, Some(&new)), &packs)?;
        self.may_grow(own(growth(&mut reader, &changes), &packs)? - there, room)
    }

    /// An error if the disk has no room for what the live folder holds more at `to` than at `from`.
    pub(super) fn has_room(
        &self,
        work: &Work,
        from: Option<&Kept>,
        to: &Kept,
        room: Room,
    ) -> Result<()> {
        if i128::from(to.info.bytes) <= i128::from(room(&self.path("live"))?) {
            return Ok(());
        }
        let mut reader = work.store.reader();
        let old = from.map(|from| self.load(&mut reader, from.root)).transpose()?;
        let new = self.load(&mut reader, to.root)?;
        let packs = self.path("packs");
        let changes = own(manifest::diff(&mut reader, old.as_ref(), Some(&new)), &packs)?;
        self.may_grow(own(growth(&mut reader, &changes), &packs)?, room)
    }

    fn may_grow(&self, bytes: i128, room: Room) -> Result<()> {
        let live = self.path("live");
        if bytes <= 0 || bytes <= i128::from(room(&live)?) {
            return Ok(());
        }
        Err(BackendError::Full { action: "write all files of a snapshot to", path: live })
    }
}

/// How many bytes more files hold after these changes, holes apart.
fn growth(source: &mut dyn Source, changes: &[Change]) -> std::result::Result<i128, ManifestError> {
    // Most of a large file's lists of extents are the same before and after, and need not be read.
    let mut lists: HashMap<ChunkHash, i128> = HashMap::new();
    let mut grown = 0;
    for change in changes {
        for (entry, sign) in [(&change.old, -1), (&change.new, 1)] {
            match entry {
                Some(Entry {
                    kind: Kind::File { content: Content::Direct(extents), .. }, ..
                }) => {
                    grown += sign * extents.iter().map(data).sum::<i128>();
                }
                Some(Entry { kind: Kind::File { content: Content::Paged(pages), .. }, .. }) => {
                    pages.iter().for_each(|page| *lists.entry(*page).or_default() += sign);
                }
                _ => {}
            }
        }
    }
    for (list, times) in lists.into_iter().filter(|(_, times)| *times != 0) {
        manifest::extents(source, &Content::Paged(vec![list]), &mut |_, extent| {
            grown += times * data(&extent);
            Ok(())
        })?;
    }
    Ok(grown)
}

fn data(extent: &Extent) -> i128 {
    match extent {
        Extent::Data { len, .. } => (*len).into(),
        Extent::Hole { .. } => 0,
    }
}
