//! A service's output, in a file of bounded size.
//!
//! The service holds the file itself, so that it can go on writing when the agent dies. A file
//! that has grown too large is therefore copied aside and cut, never renamed; a line written
//! between the two may be lost. Services write no times; how far the file had come by when is noted.

use std::fs::{File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use flocker_base::{ServiceId, WallTime};
pub use flocker_model::exec::LogQuery;
use tokio::sync::mpsc;

mod times;

use times::Times;

/// The longest piece read at a time.
const PIECE: u64 = 64 * 1024;
/// Time between two looks for more.
const LOOK_EVERY: Duration = Duration::from_millis(200);
/// The last time that RFC 3339 can express.
const LAST_MILLIS: u64 = 253_402_300_799_999;

/// What a service's log is called.
pub(super) fn name_of(service: ServiceId) -> String {
    format!("{service}.log")
}

/// Whose log has this name, or older content with it.
pub(super) fn service_of(name: &str) -> Option<ServiceId> {
    let name = name.strip_suffix(times::SUFFIX).unwrap_or(name);
    name.strip_suffix(".1").unwrap_or(name).strip_suffix(".log")?.parse().ok()
}

/// Removes a log with what is kept beside it.
pub(super) fn remove(path: &Path) -> io::Result<()> {
    for path in [path, &previous(path), &times::path(path)] {
        match std::fs::remove_file(path) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(e),
            _ => {}
        }
    }
    Ok(())
}

/// Opens the log to append to.
pub(super) fn open(path: &Path) -> io::Result<File> {
    OpenOptions::new().create(true).append(true).mode(0o600).open(path)
}

/// One service's log. A place in it counts from the first byte that there was when it was opened, and
/// stays the same when the file is cut.
pub(super) struct Journal {
    path: PathBuf,
    state: Mutex<State>,
}

struct State {
    /// Where the content begins that is kept beside the file.
    older: u64,
    /// Where the file begins.
    begins: u64,
    /// The end at the last note. The lengths in notes count from `older`.
    noted: u64,
}

impl Journal {
    pub(super) fn new(path: PathBuf, now: WallTime) -> Self {
        // What can't be read now is met again when it is asked for.
        let begins = length(&previous(&path)).unwrap_or_default();
        let journal = Self { path, state: Mutex::new(State { older: 0, begins, noted: 0 }) };
        drop(journal.note(&mut journal.state(), now));
        journal
    }

    /// The place where the log ends now.
    pub(super) fn end(&self) -> io::Result<u64> {
        let state = self.state();
        Ok(state.begins + length(&self.path)?)
    }

    /// Notes when the log reached its end, and returns that place.
    fn note(&self, state: &mut State, now: WallTime) -> io::Result<u64> {
        let end = state.begins + length(&self.path)?;
        if std::mem::replace(&mut state.noted, end) != end {
            let note = (self.modified().unwrap_or(now).min(now), end - state.older);
            // A full disk must not keep the log from being read or cut.
            drop(Times::open(&self.path).and_then(|mut times| times.push(note)));
        }
        Ok(end)
    }

    fn modified(&self) -> Option<WallTime> {
        let modified = self.path.metadata().ok()?.modified().ok()?;
        Some(WallTime::default() + modified.duration_since(UNIX_EPOCH).ok()?)
    }

    /// The piece at this place, with a time before each line that begins in it.
    fn stamp(&self, mut place: u64, piece: &[u8], mut begins_line: bool) -> Vec<u8> {
        let (state, times) = (self.state(), Times::open(&self.path).ok());
        let (mut stamped, mut stamp, mut until) = (Vec::new(), String::new(), 0);
        for line in piece.split_inclusive(|byte| *byte == b'\n') {
            let offset = place.saturating_sub(state.older);
            if offset >= until {
                let note = times.as_ref().and_then(|times| times.around(|note| note.1 <= offset).1);
                let note = note.unwrap_or_else(|| (self.modified().unwrap_or_default(), u64::MAX));
                let time = UNIX_EPOCH + Duration::from_millis(note.0.as_millis().min(LAST_MILLIS));
                (stamp, until) = (format!("{} ", humantime::format_rfc3339_nanos(time)), note.1);
            }
            if std::mem::replace(&mut begins_line, true) {
                stamped.extend_from_slice(stamp.as_bytes());
            }
            stamped.extend_from_slice(line);
            place += line.len() as u64;
        }
        stamped
    }

    /// Notes how far the file has come, and if it has outgrown the limit keeps its newest content beside it
    /// and empties it. Says whether it did.
    pub(super) fn tend(&self, limit_bytes: u64, now: WallTime) -> io::Result<bool> {
        let mut state = self.state();
        let length = self.note(&mut state, now)? - state.begins;
        if length <= limit_bytes {
            return Ok(false);
        }
        let skipped = length - limit_bytes;
        let kept = copy_tail(&self.path, &previous(&self.path), skipped)?;
        OpenOptions::new().write(true).open(&self.path)?.set_len(0)?;
        let dropped = state.begins + skipped - state.older;
        let shift = |_, (time, length): times::Note| Some((time, length.checked_sub(dropped)?));
        drop(Times::open(&self.path).and_then(|mut times| times.rewrite(shift)));
        state.older += dropped;
        state.begins = state.older + kept;
        Ok(true)
    }

    /// Where an answer to the query begins, and where all ends that there is now.
    fn range(&self, query: &LogQuery, now: WallTime) -> io::Result<(u64, u64)> {
        let mut state = self.state();
        let end = self.note(&mut state, now)?;
        let older = query.since.and_then(|span| {
            Times::open(&self.path).ok()?.around(|note| now.saturating_since(note.0) >= span).0
        });
        let since = older.map_or(0, |(_, length)| state.older.saturating_add(length));
        let tail = query.tail.map_or(Ok(0), |lines| self.newest(&state, end, lines))?;
        Ok((since.max(tail).max(state.older), end))
    }

    /// A piece from this place on, or from the next one that is kept, and where it begins. It is empty
    /// at the end.
    fn read(&self, from: u64) -> io::Result<(u64, Vec<u8>)> {
        let state = self.state();
        let from = from.max(state.older);
        if from < state.begins {
            let piece = piece(&previous(&self.path), from - state.older, PIECE)?;
            if !piece.is_empty() {
                return Ok((from, piece));
            }
        }
        // Somebody may have cut the file by hand.
        let from = from.clamp(state.begins, state.begins + length(&self.path)?);
        Ok((from, piece(&self.path, from - state.begins, PIECE)?))
    }

    /// Where the newest lines begin.
    fn newest(&self, state: &State, end: u64, lines: u64) -> io::Result<u64> {
        let (mut at, mut left) = (end, lines);
        if lines == 0 {
            return Ok(end);
        }
        while at > state.older {
            let (path, begins) = if at > state.begins {
                (self.path.clone(), state.begins)
            } else {
                (previous(&self.path), state.older)
            };
            let from = begins.max(at.saturating_sub(PIECE));
            let bytes = piece(&path, from - begins, at - from)?;
            for (index, _) in bytes.iter().enumerate().rev().filter(|(_, byte)| **byte == b'\n') {
                let next = from + index as u64 + 1;
                // The last one ends the last line and begins none.
                if next < end {
                    left -= 1;
                }
                if left == 0 {
                    return Ok(next);
                }
            }
            at = from;
        }
        Ok(at)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Sends what is asked for, piece by piece, until there is no more or nobody takes it.
pub(super) async fn send<T>(
    journal: Arc<Journal>,
    (query, is_timed): (LogQuery, bool),
    now: WallTime,
    pieces: mpsc::Sender<T>,
    wrap: fn(io::Result<Bytes>) -> T,
) {
    let (looking, reading) = (Arc::clone(&journal), journal);
    let range = tokio::task::spawn_blocking(move || looking.range(&query, now)).await;
    let sent = async {
        let (mut from, end) = range??;
        let mut begins_line = true;
        while query.follow || from < end {
            let reading = Arc::clone(&reading);
            let read = tokio::task::spawn_blocking(move || {
                let (at, piece) = reading.read(from)?;
                let (next, is_timed) = (at + piece.len() as u64, is_timed && !piece.is_empty());
                io::Result::Ok((
                    next,
                    if is_timed { reading.stamp(at, &piece, begins_line) } else { piece },
                ))
            });
            let (next, piece) = read.await??;
            from = next;
            if !piece.is_empty() {
                begins_line = piece.ends_with(b"\n");
                if pieces.send(wrap(Ok(piece.into()))).await.is_err() {
                    break;
                }
            } else if query.follow {
                tokio::select! {
                    () = pieces.closed() => break,
                    () = tokio::time::sleep(LOOK_EVERY) => {}
                }
            } else {
                break;
            }
        }
        Ok::<(), io::Error>(())
    };
    if let Err(error) = sent.await {
        // A reader that is gone needs no error.
        drop(pieces.send(wrap(Err(error))).await);
    }
}

fn length(path: &Path) -> io::Result<u64> {
    match std::fs::metadata(path) {
        Ok(metadata) => Ok(metadata.len()),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(0),
        Err(e) => Err(e),
    }
}

fn piece(path: &Path, from: u64, most: u64) -> io::Result<Vec<u8>> {
    let mut file = match File::open(path) {
        Ok(file) => file,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(e) => return Err(e),
    };
    file.seek(SeekFrom::Start(from))?;
    let mut bytes = Vec::new();
    file.take(most).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Answers how much there was to copy.
fn copy_tail(from: &Path, to: &Path, skip: u64) -> io::Result<u64> {
    let mut source = File::open(from)?;
    source.seek(SeekFrom::Start(skip))?;
    let mut options = OpenOptions::new();
    let mut target = options.write(true).create(true).truncate(true).mode(0o600).open(to)?;
    io::copy(&mut source, &mut target)
}

fn previous(path: &Path) -> PathBuf {
    let mut name = path.file_name().unwrap_or_default().to_owned();
    name.push(".1");
    path.with_file_name(name)
}

#[cfg(test)]
mod tests;
