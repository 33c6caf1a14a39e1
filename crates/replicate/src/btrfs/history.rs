//! Copies of earlier snapshots and of branches. They come in through a subvolume of their own, so that they never
//! make a stream of current data wait.

use std::io::Read;

use super::incoming::{Left, Partial};
use super::record::Record;
use super::subvolume;
use super::volume::Volume;
use crate::backend::history::{Destination, first_base, insert};
use crate::error::{BackendError, Result};
use crate::model::{Guid, StreamHeader};

/// The subvolume that such a stream is applied to.
pub(super) const HISTORY: &str = "history";

fn check(record: &Record, header: &StreamHeader, to: &Destination) -> Result<()> {
    to.check(header, &record.line, record.anywhere(&header.snapshot.guid).is_ok())
}

impl Volume {
    pub(super) fn plan_history(&self, bases: &[Guid], to: Guid) -> Result<StreamHeader> {
        self.plan_anywhere(first_base(bases, &self.record().line, to), to)
    }

    pub(super) fn receive_history(
        &self,
        header: &StreamHeader,
        to: &Destination,
        input: &mut dyn Read,
    ) -> Result<()> {
        let _alone = self.history.try_lock().map_err(|_taken| BackendError::Busy(self.id))?;
        check(&self.record(), header, to)?;
        subvolume::destroy(&self.path(HISTORY))?;
        let received = self.store_history(header, to, input);
        received.and(subvolume::destroy(&self.path(HISTORY)))
    }

    fn store_history(
        &self,
        header: &StreamHeader,
        to: &Destination,
        input: &mut dyn Read,
    ) -> Result<()> {
        let path = self.path(HISTORY);
        match header.base {
            Some(guid) if !self.is_sound(&guid)? => {
                self.sift()?;
                return Err(BackendError::NoSnapshot { volume: self.id, guid });
            }
            Some(guid) => subvolume::snapshot(&self.snapshot_path(&guid), &path, false)?,
            None => subvolume::create(&path)?,
        }
        if let Left::Cut(source) = self.take_in(&mut Partial::new(header), input, HISTORY)? {
            return Err(BackendError::Cut { volume: self.id, at: 0, source });
        }

        let mut work = self.work();
        let mut record = Record::clone(&self.record());
        check(&record, header, to)?;
        let info = header.snapshot.clone();
        self.keep_as(&path, &info.guid)?;
        match to {
            Destination::Line => insert(&mut record.line, info, |info| info),
            Destination::Branch { name, kept_at } => {
                match record.branches.iter_mut().find(|branch| branch.name == *name) {
                    Some(branch) => insert(&mut branch.snapshots, info, |info| info),
                    None => drop(record.set_aside(name, info.parent, *kept_at, vec![info])),
                }
            }
        }
        self.commit(&mut work, record)
    }
}
