//! Read-only access to one snapshot: its directories, file contents and metadata.
//!
//! Paths are bytes, relative to the volume, without `.` or `..`; the empty path is the volume's own
//! folder. No symbolic link is followed, so that no path leads out of the snapshot. Nothing here
//! changes a volume.

use std::fmt::{Debug, Write as _};
use std::fs::File;
use std::io::Write;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::error::{BackendError, Result};

mod diff;
mod digest;

pub use self::digest::{Pace, Print, Sound, print};
pub use crate::fs::xattr::Attribute;
pub use diff::{Difference, diff};

cfg_if::cfg_if! {
    if #[cfg(target_os = "linux")] {
        mod copy;
        mod directory;
        mod mount;

        pub use copy::{Copied, Restored, restore, restore_with_companions, write_out};
        pub use directory::FolderTree;
        pub use mount::{MOUNTING, Mounted, Opener, sweep};
    }
}

/// One snapshot, opened. All calls block.
///
/// If the snapshot is pruned or dropped meanwhile, calls fail; they never show another one's files.
pub trait Tree: Send + Sync + Debug {
    /// What lies at this path; `None` if nothing does.
    ///
    /// # Errors
    /// What the disk said.
    fn look(&self, path: &[u8]) -> Result<Option<FileInfo>>;

    /// What a folder holds, in the order of the names' bytes: at most `most` entries, those after
    /// the name `after`. Fewer may come although more follow; none come only if none follow.
    ///
    /// # Errors
    /// [`BackendError::NotThere`] if no folder is at the path, or what the disk said.
    fn list(&self, folder: &[u8], after: Option<&[u8]>, most: usize) -> Result<Vec<FileInfo>>;

    /// Writes a file's bytes from this offset on to `out`, holes as zeros. Answers how many.
    ///
    /// # Errors
    /// [`BackendError::NotThere`] if no file is at the path, [`BackendError::Io`] with what `out`
    /// or the disk said.
    fn read(&self, file: &[u8], offset: u64, out: &mut dyn Write) -> Result<u64>;

    /// At most so many of a file's bytes from this offset on, holes as zeros. Fewer only at its end.
    ///
    /// # Errors
    /// As [`Tree::read`].
    fn piece(&self, file: &[u8], offset: u64, most: u32) -> Result<Vec<u8>> {
        let mut piece = Piece { bytes: Vec::new(), most: most as usize };
        match self.read(file, offset, &mut piece) {
            // It stopped reading, for there was no room for more.
            Err(_) if piece.bytes.len() == piece.most => {}
            outcome => drop(outcome?),
        }
        Ok(piece.bytes)
    }

    /// The extended attributes of what lies at this path, access control lists included. A backend
    /// that keeps none answers none.
    ///
    /// # Errors
    /// As [`Tree::read`].
    fn attributes(&self, _path: &[u8]) -> Result<Vec<Attribute>> {
        Ok(Vec::new())
    }

    /// For the device at this path: whether it is a block device, and its major and minor number. `None`
    /// for anything else, and where that is not known.
    ///
    /// # Errors
    /// As [`Tree::look`].
    fn device(&self, _path: &[u8]) -> Result<Option<(bool, u32, u32)>> {
        Ok(None)
    }

    /// Gives an empty file all bytes of this one without copying any. `false` where that cannot be done:
    /// the file is empty still.
    fn share(&self, _file: &[u8], _to: &File) -> bool {
        false
    }

    /// The directory that shows the snapshot while it is open, if the backend has one.
    fn directory(&self) -> Option<PathBuf> {
        None
    }
}

/// Takes so many bytes, and then no more.
pub(crate) struct Piece {
    pub(crate) bytes: Vec<u8>,
    pub(crate) most: usize,
}

impl Write for Piece {
    fn write(&mut self, data: &[u8]) -> std::io::Result<usize> {
        let len = data.len().min(self.most - self.bytes.len());
        self.bytes.extend_from_slice(&data[..len]);
        Ok(len)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// Which file it is, among those of one snapshot.
pub type FileId = [u8; 16];

/// One file, folder, link or other thing in a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileInfo {
    /// The last part of its path; empty for the volume's own folder.
    pub name: Vec<u8>,
    /// What it is.
    pub kind: FileKind,
    /// Size in bytes, holes included; zero for all but files.
    pub bytes: u64,
    /// Permission bits, with set-id and sticky bits.
    pub mode: u32,
    /// Its owner.
    pub uid: u32,
    /// Its group.
    pub gid: u32,
    /// When its content last changed: seconds and nanoseconds since the Unix epoch.
    pub modified: (i64, u32),
    /// Tells its content by itself, where the backend knows it without reading: two files of one
    /// volume with the same print have the same content.
    pub print: Option<[u8; 32]>,
    /// Which file it is, if several names lead to it and that is known.
    // Those of an earlier version know nothing of it: what goes over the wire carries it beside this.
    #[serde(skip)]
    pub id: Option<FileId>,
}

/// What a path of a snapshot leads to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FileKind {
    /// A folder.
    Folder,
    /// A file.
    File,
    /// A symbolic link to this target, which is never followed.
    Symlink(Vec<u8>),
    /// A fifo.
    Fifo,
    /// A socket or a device.
    Special,
}

impl FileInfo {
    /// Whether it is a folder.
    #[must_use]
    pub fn is_folder(&self) -> bool {
        self.kind == FileKind::Folder
    }
}

/// The path of this name in a folder.
fn below(folder: &[u8], name: &[u8]) -> Vec<u8> {
    if folder.is_empty() { name.to_vec() } else { [folder, name].join(&b'/') }
}

/// Says that the snapshot has no such thing at this path.
pub(crate) fn not_there(what: &'static str, path: &[u8]) -> BackendError {
    BackendError::NotThere { what, path: shown(path) }
}

/// A path as people may see it: what could change a screen is escaped.
#[must_use]
pub fn shown(path: &[u8]) -> String {
    let mut shown = String::new();
    for piece in path.utf8_chunks() {
        for letter in piece.valid().chars() {
            match letter {
                '\\' => shown.push_str("\\\\"),
                letter if letter.is_control() || is_invisible(letter) => {
                    shown.extend(letter.escape_unicode());
                }
                letter => shown.push(letter),
            }
        }
        for byte in piece.invalid() {
            // Writing into memory does not fail.
            let _ = write!(shown, "\\x{byte:02x}");
        }
    }
    shown
}

/// Marks that turn or hide the text round them.
const fn is_invisible(letter: char) -> bool {
    matches!(letter, '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}' | '\u{feff}')
}
