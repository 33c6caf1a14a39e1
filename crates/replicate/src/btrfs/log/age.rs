//! Tells a split log from an older copy of it, on which a database would start and serve damaged rows.
//!
//! A log's age is the newest modification time in it. Writing, creating, renaming and deleting all raise that, so a
//! log whose age has fallen was put back from a copy, or is on a disk that has gone back in time. The last age is kept
//! in memory, and in the pool for the next process. The one in the pool may lag, but is never ahead of the log's disk.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::sync::Mutex;
use std::time::{Duration, UNIX_EPOCH};

use flocker_base::durable;
use flocker_base::sync::locked;
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

use crate::btrfs::record::Split;
use crate::btrfs::volume::Volume;
use crate::error::{BackendError, Result};
use crate::fs::beneath::Root;
use crate::fs::mirror;
use crate::fs::path::vanished;
use crate::fs::scan::{self, FileTime};

const FILE: &str = "log-age";
const VERSION: u8 = 1;
const MAX_RECORD_BYTES: usize = 4096;
/// A listing misses a file that is renamed meanwhile, so only this many in a row show that a log is older.
const LISTINGS: usize = 3;
const NANOS_PER_SECOND: i128 = 1_000_000_000;

/// A directory's inode and creation time. A file system gives the inode of a deleted directory to the next one.
type Identity = (u64, Option<Duration>);

/// What a split's log has had.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Mark {
    split: String,
    directory: Identity,
    modified: FileTime,
}

/// A log as it is now.
#[derive(Clone, Debug)]
struct Found {
    directory: Identity,
    /// The entry that was modified last, and when.
    newest: Vec<u8>,
    modified: FileTime,
    /// Whether it has files, and that time was given to it afterwards, as `cp -a` does.
    is_preserved: bool,
}

/// What this process has seen of a volume's log.
#[derive(Debug, Default)]
pub(in crate::btrfs) struct Watch {
    last: Mutex<Option<Observation>>,
    /// Locked while the disks are synced, which a snapshot must not wait for.
    saved: Mutex<Option<Mark>>,
}

#[derive(Debug)]
struct Observation {
    mark: Mark,
    newest: Vec<u8>,
    /// On the monotonic clock.
    at: i128,
    /// Once the log has gone back, the service's further writes do not make it current.
    went_back: bool,
}

/// Whether a log continues the one that had this mark. Pure.
fn continues(mark: &Mark, went_back: bool, found: &Found) -> bool {
    let is_older = found.modified < mark.modified && !scan::is_given(found.modified, mark.modified);
    let is_same = found.directory == mark.directory && !went_back;
    // The times of a new directory say nothing of its content, unless they were copied with it.
    !is_older && (is_same || found.is_preserved)
}

impl Volume {
    /// Whether the log has all that it is known to have had.
    pub(super) fn is_log_current(&self, split: &Split, log: &Root) -> Result<bool> {
        let mut seen = locked(&self.log_watch.last);
        seen.take_if(|last| last.mark.split != split.id);
        let known = match &*seen {
            Some(last) => {
                // If the clock was set back since, so are the times of the writes that followed.
                let then =
                    clock(ClockId::RealtimeCoarse) - clock(ClockId::MonotonicCoarse) + last.at;
                let modified = last.mark.modified.min(file_time(then));
                Some((Mark { modified, ..last.mark.clone() }, last.went_back))
            }
            None => {
                self.load_mark()?.filter(|mark| mark.split == split.id).map(|mark| (mark, false))
            }
        };
        let mut is_in_place = false;
        for _ in 0..LISTINGS {
            let at = clock(ClockId::MonotonicCoarse);
            let now = file_time(clock(ClockId::RealtimeCoarse));
            let found = inspect(log)?;
            if let Some((mark, went_back)) = &known
                && !continues(mark, *went_back, &found)
            {
                is_in_place = found.directory == mark.directory;
                continue;
            }
            let modified = found.modified.min(now);
            let mark = Mark { split: split.id.clone(), directory: found.directory, modified };
            *seen = Some(Observation { mark, newest: found.newest, at, went_back: false });
            return Ok(true);
        }
        if let Some(last) = &mut *seen {
            last.went_back |= is_in_place;
        }
        Ok(false)
    }

    /// Records in the pool what [`Self::is_log_current`] has last seen.
    pub(super) fn save_log_age(&self, log: &Root) -> Result<()> {
        let mut saved = locked(&self.log_watch.saved);
        let last = locked(&self.log_watch.last)
            .as_ref()
            .map(|last| (last.mark.clone(), last.newest.clone()));
        let Some((mark, newest)) = last.filter(|(mark, _)| saved.as_ref() != Some(mark)) else {
            return Ok(());
        };
        // A database syncs its data without the times. After a power cut, the log would seem older than it is.
        match mirror::open(log, &newest).and_then(|entry| entry.sync_all()) {
            Err(error) if vanished(&error) => return Ok(()),
            synced => {
                synced.map_err(|error| BackendError::io("sync", log.display(&newest), error))?
            }
        }
        let path = self.path(FILE);
        let bytes = postcard::to_stdvec(&mark)
            .map_err(|error| BackendError::io("encode", &path, io::Error::other(error)))?;
        durable::write(&path, VERSION, &bytes)?;
        *saved = Some(mark);
        Ok(())
    }

    fn load_mark(&self) -> Result<Option<Mark>> {
        let path = self.path(FILE);
        let Some((_, bytes)) = durable::read(&path, VERSION, MAX_RECORD_BYTES)? else {
            return Ok(None);
        };
        let decoded = postcard::from_bytes(&bytes).map(Some);
        decoded.map_err(|error| BackendError::Damaged { path, reason: error.to_string() })
    }
}

fn inspect(log: &Root) -> Result<Found> {
    let failed = |error| BackendError::io("inspect", log.display(b""), error);
    let top = log.folder(b"").and_then(|top| File::from(top).metadata()).map_err(failed)?;
    let created = top.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    let all = scan::walk(log)?;
    let newest = all.iter().max_by_key(|seen| seen.signature.mtime);
    let newest = newest.ok_or_else(|| failed(io::ErrorKind::NotFound.into()))?;
    Ok(Found {
        directory: (top.ino(), created),
        newest: newest.path.clone(),
        modified: newest.signature.mtime,
        is_preserved: all.len() > 1 && newest.signature.mtime < newest.signature.ctime,
    })
}

/// In nanoseconds. The kernel takes the times of files from the coarse clock.
fn clock(id: ClockId) -> i128 {
    let now = clock_gettime(id);
    i128::from(now.tv_sec) * NANOS_PER_SECOND + i128::from(now.tv_nsec)
}

fn file_time(nanos: i128) -> FileTime {
    let seconds = i64::try_from(nanos.div_euclid(NANOS_PER_SECOND)).unwrap_or_default();
    (seconds, u32::try_from(nanos.rem_euclid(NANOS_PER_SECOND)).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_same_log_or_a_faithful_copy_continues() {
        let mark = Mark { split: String::new(), directory: (7, None), modified: (100, 5) };
        for (case, inode, modified, is_preserved, went_back, expected) in [
            ("idle", 7, (100, 5), false, false, true),
            ("written", 7, (101, 1), false, false, true),
            ("an older disk", 7, (99, 1), false, false, false),
            ("older files in place", 7, (99, 1), true, false, false),
            ("written after it went back", 7, (101, 1), false, true, false),
            ("put right again", 7, (100, 5), true, true, true),
            ("moved to another disk", 8, (100, 5), true, false, true),
            ("moved with whole seconds", 8, (100, 0), true, false, true),
            ("an older copy", 8, (99, 1), true, false, false),
            ("a new directory, or a copy without times", 8, (101, 1), false, false, false),
        ] {
            let found =
                Found { directory: (inode, None), newest: Vec::new(), modified, is_preserved };
            assert_eq!(continues(&mark, went_back, &found), expected, "{case}");
        }
    }
}
