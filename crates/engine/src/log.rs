//! A service's output, in a file of bounded size.
//!
//! The service holds the file itself, so that it can go on writing when the agent dies. A file
//! that has grown too large is therefore copied aside and cut, never renamed; a line written
//! between the two may be lost. Services write no times; how far the file had come by when is noted.

use std::collections::VecDeque;
use std::fs::{File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use flocker_base::{ServiceId, WallTime};
pub use flocker_model::exec::LogQuery;
use tokio::sync::mpsc;

/// The longest piece read at a time.
const PIECE: u64 = 64 * 1024;
/// Time between two looks for more.
const LOOK_EVERY: Duration = Duration::from_millis(200);
/// Most notes of when the file had come how far; then every second one goes.
const MAX_NOTES: usize = 4096;
/// The shortest time between two.
const NOTE_EVERY: Duration = Duration::from_secs(1);

/// What a service's log is called.
pub(super) fn name_of(service: ServiceId) -> String {
    format!("{service}.log")
}

/// Whose log has this name, or older content with it.
pub(super) fn service_of(name: &str) -> Option<ServiceId> {
    name.strip_suffix(".1").unwrap_or(name).strip_suffix(".log")?.parse().ok()
}

/// Removes a log with what is kept beside it.
pub(super) fn remove(path: &Path) -> io::Result<()> {
    for path in [path, &previous(path)] {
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
    /// By this time all before that place was written.
    notes: VecDeque<(WallTime, u64)>,
}

impl Journal {
    pub(super) fn new(path: PathBuf, now: WallTime) -> Self {
        // What can't be read now is met again when it is asked for.
        let begins = length(&previous(&path)).unwrap_or_default();
        let end = begins + length(&path).unwrap_or_default();
        let state = State { older: 0, begins, notes: [(now, end)].into() };
        Self { path, state: Mutex::new(state) }
    }

    /// Notes how far the file has come, and if it has outgrown the limit keeps its newest content beside it
    /// and empties it. Says whether it did.
    pub(super) fn tend(&self, limit_bytes: u64, now: WallTime) -> io::Result<bool> {
        let mut state = self.state();
        let length = length(&self.path)?;
        let end = state.begins + length;
        state.note(now, end);
        if length <= limit_bytes {
            return Ok(false);
        }
        let skipped = length - limit_bytes;
        let kept = copy_tail(&self.path, &previous(&self.path), skipped)?;
        OpenOptions::new().write(true).open(&self.path)?.set_len(0)?;
        state.older = state.begins + skipped;
        state.begins = state.older + kept;
        Ok(true)
    }

    /// Where an answer to the query begins, and where all ends that there is now.
    fn range(&self, query: &LogQuery, now: WallTime) -> io::Result<(u64, u64)> {
        let state = self.state();
        let end = state.begins + length(&self.path)?;
        let since = query.since.map_or(0, |span| state.at(now, span));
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

impl State {
    fn note(&mut self, now: WallTime, end: u64) {
        let last = self.notes.back().copied().unwrap_or_default();
        if last.1 == end || now.saturating_since(last.0) < NOTE_EVERY {
            return;
        }
        self.notes.push_back((now, end));
        if self.notes.len() > MAX_NOTES {
            let mut stays = false;
            self.notes.retain(|_| {
                stays = !stays;
                stays
            });
        }
    }

    /// The newest place before which all is older than that.
    fn at(&self, now: WallTime, span: Duration) -> u64 {
        let older = |(at, _): &&(WallTime, u64)| now.saturating_since(*at) >= span;
        self.notes.iter().rev().find(older).map_or(0, |(_, place)| *place)
    }
}

/// Sends what is asked for, piece by piece, until there is no more or nobody takes it.
pub(super) async fn send(
    journal: Arc<Journal>,
    query: LogQuery,
    now: WallTime,
    pieces: mpsc::Sender<io::Result<Bytes>>,
) {
    let (looking, reading) = (Arc::clone(&journal), journal);
    let range = tokio::task::spawn_blocking(move || looking.range(&query, now)).await;
    let sent = async {
        let (mut from, end) = range??;
        while query.follow || from < end {
            let reading = Arc::clone(&reading);
            let (at, piece) = tokio::task::spawn_blocking(move || reading.read(from)).await??;
            from = at + piece.len() as u64;
            if !piece.is_empty() {
                if pieces.send(Ok(piece.into())).await.is_err() {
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
        drop(pieces.send(Err(error)).await);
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
