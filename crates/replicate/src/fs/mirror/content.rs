//! Makes the content of one file equal to that of another, in pieces. Only blocks that differ are written.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;

use super::sequence::Run;

/// Two pieces fit in a processor's cache.
pub(crate) const PIECE_BYTES: u64 = 64 * 1024;
const BLOCK_BYTES: usize = 4096;

/// What the last copy of a file has learnt, so that the next need not compare all of it.
#[derive(Debug, Default)]
pub(super) enum Hint {
    #[default]
    None,
    /// Where the writer of a sequential log was.
    Position(Run),
    /// A number for each piece, which changes if the piece does.
    Fingerprints(Vec<u64>),
}

/// Which pieces of a file are compared.
pub(super) enum Plan {
    All,
    /// The content is known to be equal.
    Nothing(Hint),
    /// Those round the writer's last position, if there is one.
    Follow {
        last: Option<Run>,
        may_be_current: bool,
    },
    /// Those whose fingerprint has changed.
    Fingerprints {
        old: Vec<u64>,
        new: Vec<u64>,
    },
}

/// Returns the number of bytes written. Any plan but [`Plan::All`] needs a target that is as the last copy left it.
pub(super) fn copy(
    from: &File,
    size: u64,
    to: &File,
    sparse: bool,
    plan: Plan,
) -> io::Result<(u64, Hint)> {
    let mut copier = Copier::new(from, size, to, sparse)?;
    let is_resized = copier.old_size != size;
    let pieces = size.div_ceil(PIECE_BYTES);
    let hint = match plan {
        Plan::Nothing(hint) if !is_resized => hint,
        Plan::All | Plan::Nothing(_) => {
            copier.copy_all()?;
            Hint::None
        }
        Plan::Follow { last, may_be_current } => {
            let run = copier.follow(last.filter(|_| !is_resized), may_be_current)?;
            run.map_or(Hint::None, Hint::Position)
        }
        Plan::Fingerprints { old, new } => {
            if is_resized || old.len() != new.len() {
                copier.copy_all()?;
            } else {
                for ((piece, old), new) in (0..pieces).zip(&old).zip(&new) {
                    if old != new {
                        copier.copy_piece(piece)?;
                    }
                }
            }
            Hint::Fingerprints(new)
        }
    };
    Ok((copier.written, hint))
}

struct Copier<'a> {
    from: &'a File,
    to: &'a File,
    size: u64,
    old_size: u64,
    sparse: bool,
    new: Vec<u8>,
    old: Vec<u8>,
    changed: BTreeSet<u64>,
    written: u64,
}

impl<'a> Copier<'a> {
    fn new(from: &'a File, size: u64, to: &'a File, sparse: bool) -> io::Result<Self> {
        let old_size = to.metadata()?.len();
        if old_size > size {
            to.set_len(size)?;
        }
        Ok(Self {
            from,
            to,
            size,
            old_size,
            sparse,
            new: Vec::new(),
            old: Vec::new(),
            changed: BTreeSet::new(),
            written: 0,
        })
    }

    /// Returns the position of the writer, if that is known.
    fn follow(&mut self, last: Option<Run>, may_be_current: bool) -> io::Result<Option<Run>> {
        let pieces = self.size.div_ceil(PIECE_BYTES);
        if let Some(last) = last
            && let Some(run) =
                last.follow(pieces, may_be_current, |piece| self.copy_piece(piece))?
        {
            return Ok(Some(run));
        }
        self.copy_all()?;
        let has_moved = self.changed.range(1..).next().is_some();
        Ok(if has_moved { Run::of(&self.changed, pieces) } else { last })
    }

    fn copy_all(&mut self) -> io::Result<()> {
        let pieces = self.size.div_ceil(PIECE_BYTES);
        let has_holes =
            self.sparse && seek(self.from, SeekFrom::Hole(0)).is_ok_and(|hole| hole < self.size);
        let mut piece = 0;
        while piece < pieces {
            self.copy_piece(piece)?;
            piece += 1;
            if has_holes && piece < pieces && self.new.iter().all(|byte| *byte == 0) {
                let at = piece * PIECE_BYTES;
                let data = next_data(self.from, at)?.min(next_data(self.to, at)?);
                piece = (data / PIECE_BYTES).min(pieces - 1);
            }
        }
        Ok(())
    }

    /// Returns whether anything was written.
    fn copy_piece(&mut self, piece: u64) -> io::Result<bool> {
        let at = piece * PIECE_BYTES;
        let end = self.size.min(at + PIECE_BYTES);
        let len = usize::try_from(end - at).map_err(io::Error::other)?;
        read_padded(self.from, &mut self.new, at, len)?;
        // The last piece sets the size. Some kernels would also send a trailing hole with every snapshot.
        let range = if end > self.old_size && (!self.sparse || end == self.size) {
            0..len
        } else {
            read_padded(self.to, &mut self.old, at, len)?;
            difference(&self.new, &self.old)
        };
        if range.is_empty() {
            return Ok(false);
        }
        self.written += range.len() as u64;
        self.changed.insert(piece);
        self.to.write_all_at(&self.new[range.clone()], at + range.start as u64)?;
        Ok(true)
    }
}

/// Reads `len` bytes into the buffer, with zeros beyond the end of the file.
fn read_padded(file: &File, buffer: &mut Vec<u8>, at: u64, len: usize) -> io::Result<()> {
    buffer.resize(len, 0);
    let mut filled = 0;
    while filled < len {
        match file.read_at(&mut buffer[filled..], at + filled as u64)? {
            0 => break,
            read => filled += read,
        }
    }
    buffer[filled..].fill(0);
    Ok(())
}

/// From the first block that differs to the last.
fn difference(new: &[u8], old: &[u8]) -> Range<usize> {
    let blocks = || new.chunks(BLOCK_BYTES).zip(old.chunks(BLOCK_BYTES));
    let Some(first) = blocks().position(|(new, old)| new != old) else { return 0..0 };
    let last = blocks().rposition(|(new, old)| new != old).unwrap_or(first);
    first * BLOCK_BYTES..new.len().min((last + 1) * BLOCK_BYTES)
}

fn next_data(file: &File, at: u64) -> io::Result<u64> {
    match seek(file, SeekFrom::Data(at)) {
        Err(Errno::NXIO) => Ok(u64::MAX),
        other => Ok(other?),
    }
}
