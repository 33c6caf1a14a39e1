//! When a log was written: a file of notes, each with a time and the length that the log had then.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use flocker_base::WallTime;

pub(super) const SUFFIX: &str = ".times";
/// Beyond this, every second note is dropped.
pub(super) const MAX_NOTES: u64 = 1 << 18;
const NOTE_BYTES: u64 = 16;

/// Both parts rise from note to note.
pub(super) type Note = (WallTime, u64);

pub(super) struct Times {
    file: File,
    count: u64,
}

pub(super) fn path(log: &Path) -> PathBuf {
    let mut path = log.as_os_str().to_owned();
    path.push(SUFFIX);
    path.into()
}

fn encode((time, length): Note) -> [u8; 16] {
    (u128::from(length) << 64 | u128::from(time.as_millis())).to_le_bytes()
}

fn decode(bytes: &[u8; 16]) -> Note {
    let half = |index: usize| u64::from_le_bytes(bytes.as_chunks().0[index]);
    (WallTime::from_millis(half(0)), half(1))
}

impl Times {
    pub(super) fn open(log: &Path) -> io::Result<Self> {
        let mut options = OpenOptions::new();
        let file = options.read(true).write(true).create(true).mode(0o600).open(path(log))?;
        Ok(Self { count: file.metadata()?.len() / NOTE_BYTES, file })
    }

    fn get(&self, index: u64) -> Option<Note> {
        let mut bytes = [0; 16];
        self.file.read_exact_at(&mut bytes, index * NOTE_BYTES).ok().map(|()| decode(&bytes))
    }

    /// The last note that `is_before`, and the one after it.
    pub(super) fn around(&self, is_before: impl Fn(Note) -> bool) -> (Option<Note>, Option<Note>) {
        let (mut low, mut high) = (0, self.count);
        while low < high {
            let middle = low.midpoint(high);
            if self.get(middle).is_some_and(&is_before) { low = middle + 1 } else { high = middle }
        }
        (low.checked_sub(1).and_then(|index| self.get(index)), self.get(low))
    }

    pub(super) fn push(&mut self, (time, length): Note) -> io::Result<()> {
        let last = self.count.checked_sub(1).and_then(|index| self.get(index)).unwrap_or_default();
        if length == last.1 {
            return Ok(());
        }
        if length < last.1 {
            // Somebody has cut the log.
            self.rewrite(|_, note| (note.1 < length).then_some(note))?;
        } else if self.count >= MAX_NOTES {
            self.rewrite(|index, note| (index % 2 == 1).then_some(note))?;
        }
        self.file.write_all_at(&encode((time, length)), self.count * NOTE_BYTES)?;
        self.count += 1;
        Ok(())
    }

    pub(super) fn rewrite(
        &mut self,
        change: impl Fn(usize, Note) -> Option<Note>,
    ) -> io::Result<()> {
        let size = self.count.min(MAX_NOTES) * NOTE_BYTES;
        let mut old = vec![0; size.try_into().map_err(io::Error::other)?];
        self.file.read_exact_at(&mut old, 0)?;
        let notes = old.as_chunks().0.iter().map(decode).enumerate();
        let new: Vec<_> =
            notes.filter_map(|(index, note)| change(index, note)).map(encode).collect();
        self.count = new.len() as u64;
        self.file.write_all_at(new.as_flattened(), 0)?;
        self.file.set_len(self.count * NOTE_BYTES)
    }
}
