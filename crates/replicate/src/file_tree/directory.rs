//! A snapshot that is a directory, as on btrfs and ZFS. Every path is opened beneath one directory
//! handle, so nothing outside it can be reached.

use std::collections::BTreeMap;
use std::ffi::CStr;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use rustix::fs::{
    AtFlags, Dir, FileType, Mode, OFlags, Stat, fgetxattr, flistxattr, fstat, readlinkat, statat,
};

use super::{FileInfo, FileKind, Tree, not_there};
use crate::error::{BackendError, Result};
use crate::fs::beneath::Root;
use crate::fs::path::{check_path, split};
use crate::fs::xattr::Attribute;
use crate::fs::{page_cache, reflink};

/// Bytes read from a file at a time.
const PIECE: usize = 256 * 1024;
/// Most bytes of one extended attribute, and of the list of their names: what Linux takes.
const ATTRIBUTE_MAX: usize = 64 * 1024;

/// A folder that holds one snapshot.
#[derive(Debug)]
pub struct FolderTree {
    root: Root,
    uncached: bool,
}

impl FolderTree {
    /// Opens the snapshot in this folder.
    ///
    /// # Errors
    /// [`BackendError::Io`].
    pub fn new(path: &Path) -> Result<Self> {
        let root = Root::open(path).map_err(|e| BackendError::io("open", path, e))?;
        Ok(Self { root, uncached: false })
    }

    /// The same, with what memory still holds of a file forgotten before it is read.
    pub(crate) fn uncached(self) -> Self {
        Self { uncached: true, ..self }
    }

    fn failed(
        &self,
        action: &'static str,
        path: &[u8],
        error: impl Into<io::Error>,
    ) -> BackendError {
        BackendError::io(action, self.root.display(path), error.into())
    }

    /// Opens a folder; `None` if none is there.
    fn folder(&self, path: &[u8]) -> Result<Option<OwnedFd>> {
        match self.root.folder(path) {
            Ok(folder) => Ok(Some(folder)),
            Err(error) if missing(&error) => Ok(None),
            Err(error) => Err(self.failed("open", path, error)),
        }
    }

    /// Opens what lies at the path for reading, without waiting for a fifo's writer.
    fn opened(&self, path: &[u8]) -> Result<Option<File>> {
        match self.root.file(path, OFlags::RDONLY | OFlags::NONBLOCK, Mode::empty()) {
            Ok(file) => Ok(Some(file.into())),
            Err(error) if missing(&error) => Ok(None),
            Err(error) => Err(self.failed("open", path, error)),
        }
    }
}

impl Tree for FolderTree {
    fn look(&self, path: &[u8]) -> Result<Option<FileInfo>> {
        if check_path(path).is_err() {
            return Ok(None);
        }
        let Some((parent, name)) = split(path) else {
            let folder = self.root.folder(b"").map_err(|e| self.failed("open", b"", e))?;
            let stat = fstat(&folder).map_err(|e| self.failed("inspect", b"", e))?;
            return Ok(Some(info(b"", &stat, FileKind::Folder)));
        };
        let Some(folder) = self.folder(parent)? else { return Ok(None) };
        seen(&folder, name).map_err(|e| self.failed("inspect", path, e))
    }

    fn list(&self, path: &[u8], after: Option<&[u8]>, most: usize) -> Result<Vec<FileInfo>> {
        let folder = self.folder(path)?.ok_or_else(|| not_there("directory", path))?;
        let failed = |e: io::Error| self.failed("list", path, e);
        // The first names in order are kept while all go by: memory is bounded by `most`.
        let mut first: BTreeMap<Vec<u8>, ()> = BTreeMap::new();
        for entry in Dir::read_from(&folder).map_err(|e| failed(e.into()))? {
            let entry = entry.map_err(|e| failed(e.into()))?;
            let name = entry.file_name().to_bytes();
            let beyond = first.len() == most
                && first.last_key_value().is_none_or(|(last, ())| name >= last.as_slice());
            if matches!(name, b"." | b"..") || after.is_some_and(|after| name <= after) || beyond {
                continue;
            }
            first.insert(name.to_vec(), ());
            if first.len() > most {
                first.pop_last();
            }
        }
        let infos = first.into_keys().filter_map(|name| seen(&folder, &name).transpose());
        infos.collect::<io::Result<_>>().map_err(failed)
    }

    fn read(&self, path: &[u8], offset: u64, out: &mut dyn Write) -> Result<u64> {
        let failed = |e: io::Error| self.failed("read", path, e);
        let file = self.opened(path)?.filter(|file| file.metadata().is_ok_and(|of| of.is_file()));
        let mut file = file.ok_or_else(|| not_there("file", path))?;
        if self.uncached {
            page_cache::forget(&file);
        }
        file.seek(SeekFrom::Start(offset)).map_err(failed)?;
        let mut piece = vec![0; PIECE];
        let mut written = 0;
        loop {
            let read = match file.read(&mut piece) {
                Ok(0) => return Ok(written),
                Ok(read) => read,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => return Err(failed(error)),
            };
            out.write_all(&piece[..read]).map_err(|e| self.failed("forward", path, e))?;
            written += read as u64;
        }
    }

    fn piece(&self, path: &[u8], offset: u64, most: u32) -> Result<Vec<u8>> {
        let failed = |e: io::Error| self.failed("read", path, e);
        let file = self.opened(path)?.filter(|file| file.metadata().is_ok_and(|of| of.is_file()));
        let mut file = file.ok_or_else(|| not_there("file", path))?;
        file.seek(SeekFrom::Start(offset)).map_err(failed)?;
        let mut piece = Vec::new();
        file.take(u64::from(most)).read_to_end(&mut piece).map_err(failed)?;
        Ok(piece)
    }

    fn device(&self, path: &[u8]) -> Result<Option<(bool, u32, u32)>> {
        let Some((parent, name)) = split(path).filter(|_| check_path(path).is_ok()) else {
            return Ok(None);
        };
        let Some(folder) = self.folder(parent)? else { return Ok(None) };
        let stat = statat(&folder, name, AtFlags::SYMLINK_NOFOLLOW)
            .map_err(|error| self.failed("inspect", path, error))?;
        let kind = FileType::from_raw_mode(stat.st_mode);
        let (major, minor) = (rustix::fs::major(stat.st_rdev), rustix::fs::minor(stat.st_rdev));
        let is_block = kind == FileType::BlockDevice;
        Ok((is_block || kind == FileType::CharacterDevice).then_some((is_block, major, minor)))
    }

    fn directory(&self) -> Option<PathBuf> {
        Some(self.root.display(b""))
    }

    fn share(&self, path: &[u8], to: &File) -> bool {
        self.opened(path).is_ok_and(|file| file.is_some_and(|file| reflink::share(file, to)))
    }

    fn attributes(&self, path: &[u8]) -> Result<Vec<Attribute>> {
        let failed = |e: rustix::io::Errno| self.failed("read the attributes of", path, e);
        // A symbolic link has none that a user may set, and a device is not opened.
        let kind = self.look(path)?.ok_or_else(|| not_there("file", path))?.kind;
        if !matches!(kind, FileKind::File | FileKind::Folder) {
            return Ok(Vec::new());
        }
        let file = self.opened(path)?.ok_or_else(|| not_there("file", path))?;
        let mut names = vec![0; ATTRIBUTE_MAX];
        let len = match flistxattr(&file, &mut names) {
            Ok(len) => len,
            Err(rustix::io::Errno::NOTSUP) => return Ok(Vec::new()),
            Err(error) => return Err(failed(error)),
        };
        let mut all = Vec::new();
        for name in names[..len].split_inclusive(|byte| *byte == 0) {
            let Ok(name) = CStr::from_bytes_with_nul(name) else { continue };
            let mut value = vec![0; ATTRIBUTE_MAX];
            let len = fgetxattr(&file, name, &mut value).map_err(failed)?;
            value.truncate(len);
            all.push((name.to_bytes().to_vec(), value));
        }
        Ok(all)
    }
}

/// What a folder holds under this name.
fn seen(folder: &OwnedFd, name: &[u8]) -> io::Result<Option<FileInfo>> {
    let stat = match statat(folder, name, AtFlags::SYMLINK_NOFOLLOW) {
        Ok(stat) => stat,
        Err(error) if missing(&error.into()) => return Ok(None),
        Err(error) => return Err(error.into()),
    };
    let kind = match FileType::from_raw_mode(stat.st_mode) {
        FileType::Directory => FileKind::Folder,
        FileType::RegularFile => FileKind::File,
        FileType::Symlink => FileKind::Symlink(readlinkat(folder, name, Vec::new())?.into_bytes()),
        FileType::Fifo => FileKind::Fifo,
        _ => FileKind::Special,
    };
    Ok(Some(info(name, &stat, kind)))
}

fn info(name: &[u8], stat: &Stat, kind: FileKind) -> FileInfo {
    let is_file = kind == FileKind::File;
    FileInfo {
        name: name.to_vec(),
        kind,
        bytes: if is_file { u64::try_from(stat.st_size).unwrap_or(0) } else { 0 },
        mode: stat.st_mode & 0o7777,
        uid: stat.st_uid,
        gid: stat.st_gid,
        modified: (stat.st_mtime, u32::try_from(stat.st_mtime_nsec).unwrap_or(0)),
        print: None,
        id: (is_file && stat.st_nlink > 1).then(|| u128::from(stat.st_ino).to_le_bytes()),
    }
}

/// Whether nothing can be at the path: it is gone, leads through a file or a link, or is no path.
fn missing(error: &io::Error) -> bool {
    crate::fs::path::vanished(error)
        || matches!(error.kind(), io::ErrorKind::InvalidInput | io::ErrorKind::InvalidFilename)
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "tests write the files that users would")]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn a_folder_is_listed_in_pages_and_nothing_outside_it_is_reached() {
        let folder = tempfile::tempdir().expect("folder");
        let inside = folder.path().join("in");
        fs::create_dir_all(inside.join("many")).expect("folders");
        fs::write(folder.path().join("secret"), "x").expect("write");
        for number in 0..500 {
            fs::write(inside.join(format!("many/{number:03}")), "y").expect("write");
        }
        fs::write(inside.join("file"), "0123456789").expect("write");
        symlink("../secret", inside.join("leak")).expect("link");
        symlink("..", inside.join("up")).expect("link");
        rustix::fs::mknodat(
            rustix::fs::CWD,
            inside.join("pipe"),
            FileType::Fifo,
            Mode::RUSR | Mode::WUSR,
            0,
        )
        .expect("fifo");
        let tree = FolderTree::new(&inside).expect("opens");

        let (mut seen, mut after) = (Vec::new(), None);
        loop {
            let page = tree.list(b"many", after.as_deref(), 7).expect("list");
            let Some(last) = page.last() else { break };
            after = Some(last.name.clone());
            seen.extend(page.into_iter().map(|info| info.name));
        }
        let expected: Vec<Vec<u8>> = (0..500).map(|n| format!("{n:03}").into_bytes()).collect();
        assert_eq!(seen, expected);
        assert!(tree.list(b"many", None, 0).expect("list").is_empty());

        let mut bytes = Vec::new();
        assert_eq!(tree.read(b"file", 7, &mut bytes).expect("read"), 3);
        assert_eq!(bytes, b"789");
        assert_eq!(tree.piece(b"file", 2, 3).expect("a piece"), b"234");
        assert_eq!(tree.attributes(b"leak").expect("none"), []);
        let pipe = tree.look(b"pipe").expect("look").expect("a fifo");
        assert_eq!(pipe.kind, FileKind::Fifo);
        for bad in [&b"leak"[..], b"pipe", b"up/secret", b"../secret", b"/etc/passwd", b"file/x"] {
            let read = tree.read(bad, 0, &mut io::sink());
            assert!(matches!(read, Err(BackendError::NotThere { .. })), "{bad:?}: {read:?}");
            let listed = tree.list(bad, None, 10);
            assert!(matches!(listed, Err(BackendError::NotThere { .. })), "{bad:?}: {listed:?}");
        }
        assert_eq!(tree.look(b"up/secret").expect("look"), None);
    }
}
