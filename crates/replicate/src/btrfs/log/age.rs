//! Tells a split log from an older copy of it, on which a database would start and serve damaged rows.
//!
//! A log's age is the newest modification time in it. Writing, creating, renaming and deleting all raise that, so a
//! log whose age has fallen was put back from a copy, or is on a disk that has gone back in time. Copying files into
//! the directory raises its own time, so the newest file is judged too. The last age is kept
//! in memory, and in the pool for the next process. The one in the pool may lag, but is never ahead of the log's disk.

use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::sync::Mutex;
use std::time::UNIX_EPOCH;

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
use crate::fs::scan::{self, FileTime, SeenKind};

const FILE: &str = "log-age";
const VERSION: u8 = 1;
const MAX_RECORD_BYTES: usize = 4096;
/// A listing misses a file that is renamed meanwhile, so only this many in a row show that a log is older.
const LISTINGS: usize = 3;
const NANOS_PER_SECOND: i128 = 1_000_000_000;

/// A directory's inode and creation time. A file system gives the inode of a deleted directory to the next one.
type Identity = (u64, Option<FileTime>);

/// What a split's log has had.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Mark {
    split: String,
    directory: Identity,
    modified: FileTime,
    /// The same of its files alone. `None` if it has none.
    file_modified: Option<FileTime>,
    /// Its newest change time. No entry was created after that.
    changed: FileTime,
}

/// A log as it is now.
#[derive(Clone, Debug)]
struct Found {
    directory: Identity,
    /// The entry that was modified last, and when.
    newest: Vec<u8>,
    modified: FileTime,
    changed: FileTime,
    file: Option<NewestFile>,
}

/// The times of the file that was modified last.
#[derive(Clone, Copy, Debug)]
struct NewestFile {
    modified: FileTime,
    changed: FileTime,
    /// `None` if the file system does not tell.
    created: Option<FileTime>,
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
    let Some(file) = found.file else {
        return mark.file_modified.is_none() && found.directory == mark.directory;
    };
    let is_before = |time: FileTime, known: FileTime| time < known && !scan::is_given(time, known);
    // A service may delete its newest file, but one that it creates is no older than its creation.
    let is_copied_in =
        file.created.is_some_and(|created| created > mark.changed && file.modified < created);
    let is_older = is_before(found.modified, mark.modified)
        || (is_copied_in
            && mark.file_modified.is_some_and(|known| is_before(file.modified, known)));
    let is_same = found.directory == mark.directory && !went_back;
    // The times of a new directory say nothing of its content, unless they were copied with it, as by `cp -a`.
    !is_older && (is_same || file.modified < file.changed)
}

impl Volume {
    /// Whether the log has all that it is known to have had, or its service has deleted it with the rest of its data.
    pub(super) fn is_log_current(
        &self,
        split: &Split,
        log: &Root,
        is_data_deleted: impl Fn() -> bool,
    ) -> Result<bool> {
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
                if !(is_in_place && found.file.is_none() && is_data_deleted()) {
                    continue;
                }
            }
            let mark = Mark {
                split: split.id.clone(),
                directory: found.directory,
                modified: found.modified.min(now),
                file_modified: found.file.map(|file| file.modified),
                changed: found.changed,
            };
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
                synced.map_err(|error| BackendError::io("sync", log.display(&newest), error))?;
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
    let all = scan::walk(log)?;
    let newest = all.iter().max_by_key(|seen| seen.signature.mtime);
    let newest = newest.ok_or_else(|| failed(io::ErrorKind::NotFound.into()))?;
    let files = all.iter().filter(|seen| seen.kind == SeenKind::File);
    let file = files.max_by_key(|seen| seen.signature.mtime).map(|seen| {
        let metadata = mirror::open(log, &seen.path).and_then(|file| file.metadata());
        NewestFile {
            modified: seen.signature.mtime,
            changed: seen.signature.ctime,
            created: metadata
                .ok()
                .filter(|now| now.ino() == seen.signature.ino)
                .as_ref()
                .and_then(created),
        }
    });
    Ok(Found {
        directory: (top.ino(), created(&top)),
        newest: newest.path.clone(),
        modified: newest.signature.mtime,
        changed: all.iter().map(|seen| seen.signature.ctime).max().unwrap_or_default(),
        file,
    })
}

fn created(file: &Metadata) -> Option<FileTime> {
    let since = file.created().ok()?.duration_since(UNIX_EPOCH).ok()?;
    Some((i64::try_from(since.as_secs()).ok()?, since.subsec_nanos()))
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
        let time = |seconds: i64| (seconds, 5);
        let mark = Mark {
            split: String::new(),
            directory: (7, None),
            modified: time(100),
            file_modified: Some(time(100)),
            changed: time(100),
        };
        // The directory's inode, the log's age, and when its newest file was modified, changed and created.
        let found = |inode, modified, file: Option<[i64; 3]>| Found {
            directory: (inode, None),
            newest: Vec::new(),
            modified: time(modified),
            changed: time(modified),
            file: file.map(|[modified, changed, created]| NewestFile {
                modified: time(modified),
                changed: time(changed),
                created: Some(time(created)),
            }),
        };
        for (case, inode, modified, file, went_back, expected) in [
            ("idle", 7, 100, Some([100, 100, 1]), false, true),
            ("written", 7, 101, Some([101, 101, 1]), false, true),
            ("its newest file deleted, another renamed", 7, 101, Some([90, 101, 1]), false, true),
            ("an older disk", 7, 99, Some([99, 99, 1]), false, false),
            ("older files over its own", 7, 99, Some([99, 101, 1]), false, false),
            ("older files in place of its own", 7, 101, Some([99, 101, 101]), false, false),
            ("emptied", 7, 101, None, false, false),
            ("written after it went back", 7, 101, Some([101, 101, 1]), true, false),
            ("put right again", 7, 101, Some([100, 101, 101]), true, true),
            ("moved to another disk", 8, 100, Some([100, 101, 101]), false, true),
            ("an older copy", 8, 99, Some([99, 101, 101]), false, false),
            ("a copy without times", 8, 101, Some([101, 101, 101]), false, false),
            ("a new directory", 8, 101, None, false, false),
        ] {
            assert_eq!(
                continues(&mark, went_back, &found(inode, modified, file)),
                expected,
                "{case}"
            );
        }
        let whole = (100, 0);
        let file =
            Some(NewestFile { modified: whole, changed: time(101), created: Some(time(101)) });
        assert!(continues(&mark, false, &Found { modified: whole, file, ..found(8, 100, None) }));
    }
}
