//! Copies of earlier snapshots and of branches. They come in through a file of their own, so that they never make
//! a stream of current data wait.

use std::fs;
use std::io::Read;
use std::path::Path;

use super::frame_reader::FrameReader;
use super::incoming::{check_header, create_part, remove_part};
use super::state::{Kept, State};
use super::volume::Volume;
use crate::backend::history::{Destination, first_base, insert};
use crate::error::{BackendError, Result};
use crate::fs::reserve;
use crate::model::{Guid, SnapshotInfo, StreamHeader};

fn line(state: &State) -> Vec<SnapshotInfo> {
    state.line.iter().map(|kept| kept.info.clone()).collect()
}

fn check(state: &State, header: &StreamHeader, to: &Destination) -> Result<()> {
    to.check(header, &line(state), state.anywhere(&header.snapshot.guid).is_ok())
}

impl Volume {
    pub(super) fn plan_history(&self, bases: &[Guid], to: Guid) -> Result<StreamHeader> {
        self.plan_anywhere(first_base(bases, &line(&self.state()), to), to)
    }

    pub(super) fn receive_history(
        &self,
        header: &StreamHeader,
        to: &Destination,
        input: &mut dyn Read,
    ) -> Result<()> {
        let _alone = self.history.try_lock().map_err(|_taken| BackendError::Busy(self.id))?;
        check(&self.state(), header, to)?;
        let path = self.path("incoming/history");
        remove_part(&path)?;
        if reserve::replica_room(&self.path("incoming"))? < header.length {
            return Err(BackendError::Full { action: "write", path });
        }
        let received = self.store_history(header, to, input, &path);
        received.and(remove_part(&path))
    }

    fn store_history(
        &self,
        header: &StreamHeader,
        to: &Destination,
        input: &mut dyn Read,
        path: &Path,
    ) -> Result<()> {
        let detail = check_header(header)?;
        create_part(path)?;
        let mut reader = FrameReader::open(self.id, path, 0, input)?;
        let slots = reader.frames(header.length)?;
        reader.flush()?;
        reader.written()?;

        let mut work = self.work();
        let mut state = State::clone(&self.state());
        check(&state, header, to)?;
        let file = fs::OpenOptions::new().read(true).write(true).open(path);
        let file = file.map_err(|e| BackendError::io("open", path, e))?;
        self.verify(&work, header, &detail, &slots, (&file, path))?;
        work.store.adopt(file, path, &slots)?;
        let kept = Kept { info: header.snapshot.clone(), root: detail.root };
        match to {
            Destination::Line => insert(&mut state.line, kept, |kept| &kept.info),
            Destination::Branch { name, kept_at } => {
                match state.branches.iter_mut().find(|branch| branch.name == *name) {
                    Some(branch) => insert(&mut branch.snapshots, kept, |kept| &kept.info),
                    None => drop(state.set_aside(name, kept.info.parent, *kept_at, vec![kept])),
                }
            }
        }
        self.commit(&mut work, state)
    }
}
