//! The digest of a whole snapshot, equal on every node that holds it intact. Computing it reads
//! every byte, at a pace that the caller sets.

use std::io::{self, Write};

use super::{FileKind, Tree, below};
use crate::error::{BackendError, Result};

/// Entries of a folder read at a time.
const PAGE: usize = 1024;
/// What an entry counts for besides its content, in bytes.
const ENTRY: u64 = 256;

/// Tells two snapshots apart by all that they hold but for times, sockets and devices.
pub type Print = [u8; 32];

/// Told of so many bytes that were read. It may take its time; an error ends the reading.
pub type Pace<'a> = &'a mut (dyn FnMut(u64) -> io::Result<()> + 'a);

/// What a look at a whole copy found to be sound.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sound {
    /// The snapshot's print.
    pub print: Print,
    /// Files beside it that were not what the snapshot holds, though they had to be, and were written
    /// anew from it.
    pub mended: u64,
}

/// Reads all of a snapshot.
///
/// # Errors
/// What the disk said, or the pace.
pub fn print(tree: &dyn Tree, pace: Pace<'_>) -> Result<Print> {
    let mut hasher = blake3::Hasher::new();
    let mut folders = vec![Vec::new()];
    while let Some(folder) = folders.pop() {
        let mut after: Option<Vec<u8>> = None;
        loop {
            let page = tree.list(&folder, after.as_deref(), PAGE)?;
            let Some(last) = page.last() else { break };
            after = Some(last.name.clone());
            pace(ENTRY * page.len() as u64)
                .map_err(|e| BackendError::io("scan", "a snapshot", e))?;
            for info in page {
                let path = below(&folder, &info.name);
                let (kind, target) = match &info.kind {
                    FileKind::Folder => (0_u8, &[][..]),
                    FileKind::File => (1, &[][..]),
                    FileKind::Symlink(target) => (2, target.as_slice()),
                    FileKind::Fifo => (3, &[][..]),
                    // Who listens on a socket makes it anew: not every storage keeps one.
                    FileKind::Special => continue,
                };
                for part in [path.as_slice(), target] {
                    hasher.update(&(part.len() as u64).to_le_bytes()).update(part);
                }
                hasher.update(&[kind]).update(&info.bytes.to_le_bytes());
                for number in [info.mode, info.uid, info.gid] {
                    hasher.update(&number.to_le_bytes());
                }
                match info.kind {
                    FileKind::File => {
                        let mut reading = Reading { hasher: &mut hasher, pace: &mut *pace };
                        tree.read(&path, 0, &mut reading)?;
                    }
                    FileKind::Folder => folders.push(path),
                    _ => {}
                }
            }
        }
    }
    Ok(*hasher.finalize().as_bytes())
}

struct Reading<'a, 'b> {
    hasher: &'a mut blake3::Hasher,
    pace: &'a mut (dyn FnMut(u64) -> io::Result<()> + 'b),
}

impl Write for Reading<'_, '_> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        self.hasher.update(data);
        (self.pace)(data.len() as u64)?;
        Ok(data.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
