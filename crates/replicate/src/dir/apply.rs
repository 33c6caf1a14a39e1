//! Leads a live folder from one snapshot to another, writing only what differs.
//!
//! Every path is opened beneath the folder and no symbolic link is followed. What lies in the way
//! and belongs to neither snapshot is moved aside, not destroyed. When this returns, files and
//! folders are durable.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::path::Path;

use rustix::fs::{
    AtFlags, Gid, Mode, OFlags, Timespec, Timestamps, Uid, chmodat, fchmod, fchown, fstat, fsync,
    ftruncate, futimens, linkat, mkdirat, syncfs, unlinkat,
};

use super::manifest::{self, Change, Manifest, ManifestError};
use super::scan::signature;
use super::store::Source;
use super::tree::{Content, Entry, Extent, FileTime, Kind};
use crate::error::BackendError;
use crate::fs::beneath::Root;
use crate::fs::path::{self, vanished};
use crate::fs::sparse::punch;
use crate::fs::{failpoint, xattr};

mod special;

/// With more changes than this, one sync of the file system is cheaper than one a file.
const SYNC_EACH: usize = 64;

/// Why a folder could not be led to a snapshot.
pub(crate) type Result<T> = std::result::Result<T, ManifestError>;

/// One way from a snapshot to another.
pub(crate) struct Apply<'a> {
    pub(crate) root: &'a Root,
    pub(crate) source: &'a mut dyn Source,
    /// The folder surely equals the snapshot that the way begins at. If not, every file on the
    /// way is written whole.
    pub(crate) trusted: bool,
    /// Where what is in the way is moved to.
    pub(crate) strays: &'a Path,
}

/// A folder that is written to without being changed itself: put back afterwards.
struct Touched {
    mtime: FileTime,
    mode: u32,
}

struct Way<'a, 'b> {
    apply: &'b mut Apply<'a>,
    touched: BTreeMap<Vec<u8>, Touched>,
    /// Files with several names that were made anew: all their names have to be made anew.
    relink: HashSet<Vec<u8>>,
    folders: Vec<Entry>,
    sync_each: bool,
    /// The volume's folder, if all is synced at the end.
    whole: Option<OwnedFd>,
    superuser: bool,
}

impl Apply<'_> {
    /// Goes the way to `to`, along these changes.
    pub(crate) fn run(&mut self, changes: &[Change], to: Option<&Manifest>) -> Result<()> {
        let sync_each = changes.len() <= SYNC_EACH;
        let trusted = self.trusted;
        // Only who has it open before anything is written hears for sure that the disk did not take all of it.
        let whole = (!sync_each).then(|| self.root.folder(b"")).transpose();
        let whole = whole.map_err(|e| BackendError::io("open", self.root.display(b""), e))?;
        let mut way = Way {
            apply: self,
            touched: BTreeMap::new(),
            relink: HashSet::new(),
            folders: Vec::new(),
            sync_each,
            whole,
            superuser: rustix::process::geteuid().is_root(),
        };
        for change in changes.iter().rev() {
            way.remove(change)?;
        }
        for change in changes {
            way.put(change)?;
        }
        if let Some(to) = to {
            way.link_again(to)?;
            if !trusted {
                way.every_folder(to)?;
            }
        }
        way.finish()
    }
}

impl Way<'_, '_> {
    fn failed(
        &self,
        action: &'static str,
        path: &[u8],
        error: impl Into<io::Error>,
    ) -> ManifestError {
        BackendError::io(action, self.apply.root.display(path), error.into()).into()
    }

    /// Whether the file at the path can stay and be changed in place.
    fn in_place(&self, change: &Change) -> bool {
        let kinds = (change.old.as_ref().map(|e| &e.kind), change.new.as_ref().map(|e| &e.kind));
        match kinds {
            (Some(Kind::Folder), Some(Kind::Folder)) => true,
            (Some(Kind::File { .. }), Some(Kind::File { .. })) => self.apply.trusted,
            _ => false,
        }
    }

    /// Opens the folder that holds the path, and remembers how to put it back.
    fn parent<'p>(&mut self, path: &'p [u8]) -> Result<Option<(OwnedFd, &'p [u8])>> {
        let Some((parent, name)) = path::split(path) else { return Ok(None) };
        let fd = self
            .apply
            .root
            .folder(parent)
            .map_err(|e| self.failed("open the directory", parent, e))?;
        if !self.touched.contains_key(parent) {
            let stat = fstat(&fd).map_err(|e| self.failed("inspect", parent, e))?;
            let now = signature(&stat);
            if !self.superuser && now.mode & 0o300 != 0o300 {
                fchmod(&fd, Mode::from_raw_mode(now.mode | 0o700))
                    .map_err(|e| self.failed("change the permissions of", parent, e))?;
            }
            self.touched.insert(parent.to_vec(), Touched { mtime: now.mtime, mode: now.mode });
        }
        Ok(Some((fd, name)))
    }

    fn remove(&mut self, change: &Change) -> Result<()> {
        let Some(old) = change.old.as_ref().filter(|_| !self.in_place(change)) else {
            return Ok(());
        };
        failpoint::point("remove a file").map_err(|e| self.failed("remove", &old.path, e))?;
        let parent = match self.parent(&old.path) {
            Ok(Some(parent)) => parent,
            Ok(None) => return Ok(()),
            // Its folder went away in an interrupted attempt.
            Err(ManifestError::Store(BackendError::Io { source, .. }))
                if vanished(&source) && !self.apply.trusted =>
            {
                return Ok(());
            }
            Err(error) => return Err(error),
        };
        self.clear(&parent.0, parent.1, &old.path, old.kind == Kind::Folder)
    }

    /// Removes what an old snapshot put at the path; anything else is moved aside.
    fn clear(&self, folder: &OwnedFd, name: &[u8], path: &[u8], is_folder: bool) -> Result<()> {
        let flags = if is_folder { AtFlags::REMOVEDIR } else { AtFlags::empty() };
        match unlinkat(folder, name, flags) {
            Ok(()) | Err(rustix::io::Errno::NOENT) => Ok(()),
            Err(
                rustix::io::Errno::NOTEMPTY
                | rustix::io::Errno::EXIST
                | rustix::io::Errno::ISDIR
                | rustix::io::Errno::NOTDIR,
            ) => self.set_aside(folder, name, path),
            Err(error) => Err(self.failed("remove", path, error)),
        }
    }

    fn set_aside(&self, folder: &OwnedFd, name: &[u8], path: &[u8]) -> Result<()> {
        let strays = self.apply.strays;
        let failed = |e: io::Error| self.failed("move aside", path, e);
        fs::create_dir_all(strays).map_err(failed)?;
        let into = Root::open(strays).map_err(failed)?.folder(b"").map_err(failed)?;
        for number in 1_u32..10_000 {
            let flags = rustix::fs::RenameFlags::NOREPLACE;
            match rustix::fs::renameat_with(folder, name, &into, format!("{number}"), flags) {
                Ok(()) => {
                    tracing::warn!(
                        path = %self.apply.root.display(path).display(),
                        kept = %strays.join(number.to_string()).display(),
                        "moved aside a conflicting file that is not in any snapshot"
                    );
                    return Ok(());
                }
                Err(rustix::io::Errno::NOENT) => return Ok(()),
                Err(rustix::io::Errno::EXIST) => {}
                Err(error) => return Err(failed(error.into())),
            }
        }
        Err(failed(io::Error::other("10,000 files were already moved aside")))
    }

    fn put(&mut self, change: &Change) -> Result<()> {
        let Some(new) = &change.new else { return Ok(()) };
        let in_place = self.in_place(change);
        failpoint::point("write a file").map_err(|e| self.failed("write", &new.path, e))?;
        let Some((folder, name)) = self.parent(&new.path)? else {
            self.folders.push(new.clone());
            return Ok(());
        };
        match &new.kind {
            Kind::Folder => {
                if !in_place {
                    self.make_folder(&folder, name, &new.path)?;
                }
                self.folders.push(new.clone());
                Ok(())
            }
            Kind::File { content, size, links } => {
                let old =
                    change.old.as_ref().filter(|_| in_place).and_then(|old| match &old.kind {
                        Kind::File { content, .. } => Some(content),
                        _ => None,
                    });
                if old.is_none() && *links > 1 {
                    self.relink.insert(new.path.clone());
                }
                self.write_file(&folder, name, new, *size, content, old)
            }
            Kind::Symlink(_) | Kind::Fifo | Kind::Device { .. } => {
                self.make_special(&folder, name, new)
            }
            Kind::Link(to) => self.link(&folder, name, &new.path, to),
        }
    }

    /// Sets the attributes of a file or folder, as far as this agent and its disk may.
    fn set_attributes(&self, file: impl AsFd, entry: &Entry) -> Result<()> {
        let set = xattr::write(file, &entry.attributes, self.superuser)
            .map_err(|e| self.failed("set the attributes of", &entry.path, e))?;
        if !set {
            let path = self.apply.root.display(&entry.path);
            tracing::warn!(path = %path.display(), "cannot set some extended attributes of a file");
        }
        Ok(())
    }

    /// Makes something at a path; what an interrupted attempt or someone else left there goes
    /// out of the way first.
    fn retry(
        &self,
        folder: &OwnedFd,
        name: &[u8],
        path: &[u8],
        make: impl Fn(&OwnedFd, &[u8]) -> rustix::io::Result<()>,
    ) -> Result<()> {
        match make(folder, name) {
            Err(rustix::io::Errno::EXIST) => {
                self.out_of_the_way(folder, name, path)?;
                make(folder, name).map_err(|e| self.failed("make", path, e))
            }
            other => other.map_err(|e| self.failed("make", path, e)),
        }
    }

    fn out_of_the_way(&self, folder: &OwnedFd, name: &[u8], path: &[u8]) -> Result<()> {
        if self.apply.trusted {
            self.set_aside(folder, name, path)
        } else {
            self.clear(folder, name, path, false)
        }
    }

    fn make_folder(&self, folder: &OwnedFd, name: &[u8], path: &[u8]) -> Result<()> {
        match mkdirat(folder, name, Mode::RWXU) {
            Err(rustix::io::Errno::EXIST) => {
                if self.apply.root.folder(path).is_ok() {
                    return Ok(());
                }
                self.set_aside(folder, name, path)?;
                mkdirat(folder, name, Mode::RWXU).map_err(|e| self.failed("make", path, e))
            }
            other => other.map_err(|e| self.failed("make", path, e)),
        }
    }

    fn link(&self, folder: &OwnedFd, name: &[u8], path: &[u8], to: &[u8]) -> Result<()> {
        let (from, first) =
            path::split(to).ok_or(ManifestError::Bad("a hard link to the volume root"))?;
        let from = self.apply.root.folder(from).map_err(|e| self.failed("open", to, e))?;
        self.retry(folder, name, path, |folder, name| {
            linkat(&from, first, folder, name, AtFlags::empty())
        })
    }

    fn open_file(&self, folder: &OwnedFd, name: &[u8], path: &[u8], old: bool) -> Result<File> {
        let flags = OFlags::RDWR | OFlags::NONBLOCK | OFlags::NOCTTY;
        let own = Mode::RUSR | Mode::WUSR;
        // The kernel refuses a mode where nothing can be made.
        let open = |extra: OFlags| {
            let mode = if extra.contains(OFlags::CREATE) { own } else { Mode::empty() };
            self.apply.root.file(path, flags | extra, mode)
        };
        if !old {
            let make = OFlags::CREATE | OFlags::EXCL;
            let file = match open(make) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                    self.out_of_the_way(folder, name, path)?;
                    open(make)
                }
                other => other,
            };
            return file.map(File::from).map_err(|e| self.failed("make", path, e));
        }
        let file = match open(OFlags::empty()) {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                chmodat(folder, name, own, AtFlags::empty())
                    .map_err(|e| self.failed("change the permissions of", path, e))?;
                open(OFlags::empty())
            }
            other => other,
        };
        file.map(File::from).map_err(|e| self.failed("open", path, e))
    }

    fn write_file(
        &mut self,
        folder: &OwnedFd,
        name: &[u8],
        new: &Entry,
        size: u64,
        content: &Content,
        old: Option<&Content>,
    ) -> Result<()> {
        let mut known: HashMap<u64, Extent> = HashMap::new();
        if let Some(old) = old.filter(|old| *old != content) {
            let mut at = 0;
            manifest::extents(self.apply.source, old, &mut |_, extent| {
                known.insert(at, extent);
                at += extent.len();
                Ok(())
            })?;
        }
        let file = self.open_file(folder, name, &new.path, old.is_some())?;
        let shown = self.apply.root.display(&new.path);
        let failed =
            |e: io::Error| ManifestError::Store(BackendError::io("write", shown.clone(), e));
        if old != Some(content) {
            ftruncate(&file, size).map_err(|e| failed(e.into()))?;
            let mut at = 0;
            let patch = old.is_some();
            manifest::extents(self.apply.source, content, &mut |source, extent| {
                let same = known.get(&at) == Some(&extent);
                match extent {
                    _ if same => {}
                    Extent::Data { hash, .. } => {
                        failpoint::point("write an extent").map_err(failed)?;
                        file.write_all_at(&source.read(&hash)?, at).map_err(failed)?;
                    }
                    // Punching would keep a last block that is not full, and the next snapshot would list it as data.
                    Extent::Hole { len } if patch && at + len == size => ftruncate(&file, at)
                        .and_then(|()| ftruncate(&file, size))
                        .map_err(|e| failed(e.into()))?,
                    Extent::Hole { len } if patch => punch(&file, at, len).map_err(failed)?,
                    Extent::Hole { .. } => {}
                }
                at += extent.len();
                Ok(())
            })?;
        }
        if self.superuser {
            fchown(&file, Some(Uid::from_raw(new.uid)), Some(Gid::from_raw(new.gid)))
                .map_err(|e| failed(e.into()))?;
        }
        // After the owner, which takes capabilities away, and before the mode, which is a part of an
        // access control list.
        self.set_attributes(&file, new)?;
        fchmod(&file, Mode::from_raw_mode(new.mode)).map_err(|e| failed(e.into()))?;
        futimens(&file, &times(new.mtime)).map_err(|e| failed(e.into()))?;
        if self.sync_each {
            fsync(&file).map_err(|e| failed(e.into()))?;
        }
        Ok(())
    }

    /// Makes all names anew of those files with several that were made anew.
    fn link_again(&mut self, to: &Manifest) -> Result<()> {
        if self.relink.is_empty() {
            return Ok(());
        }
        for entry in to.entries(self.apply.source)? {
            let Kind::Link(first) = &entry.kind else { continue };
            if !self.relink.contains(first) {
                continue;
            }
            if let Some((folder, name)) = self.parent(&entry.path)? {
                self.clear(&folder, name, &entry.path, false)?;
                self.link(&folder, name, &entry.path, first)?;
            }
        }
        Ok(())
    }

    fn every_folder(&mut self, to: &Manifest) -> Result<()> {
        let all = to.entries(self.apply.source)?;
        self.folders = all.into_iter().filter(|entry| entry.kind == Kind::Folder).collect();
        Ok(())
    }

    /// Gives folders their modes and times, the deepest first, and makes everything durable.
    fn finish(mut self) -> Result<()> {
        let mut ends: BTreeMap<Vec<u8>, (Touched, Option<Entry>)> =
            std::mem::take(&mut self.touched)
                .into_iter()
                .map(|(path, touched)| (path, (touched, None)))
                .collect();
        for folder in std::mem::take(&mut self.folders) {
            let touched = Touched { mtime: folder.mtime, mode: folder.mode };
            ends.insert(folder.path.clone(), (touched, Some(folder)));
        }
        for (path, (end, entry)) in ends.into_iter().rev() {
            let fd = match self.apply.root.folder(&path) {
                Ok(fd) => fd,
                // It was one of those removed.
                Err(error) if entry.is_none() && vanished(&error) => continue,
                Err(error) => return Err(self.failed("open the directory", &path, error)),
            };
            if let Some(entry) = &entry {
                self.finish_folder(&fd, entry)?;
            }
            fchmod(&fd, Mode::from_raw_mode(end.mode))
                .map_err(|e| self.failed("set the mode of", &path, e))?;
            futimens(&fd, &times(end.mtime))
                .map_err(|e| self.failed("set the time of", &path, e))?;
            self.sync_folder(&fd, &path)?;
        }
        if let Some(whole) = &self.whole {
            syncfs(whole).map_err(|e| self.failed("sync", b"", e))?;
        }
        Ok(())
    }

    fn finish_folder(&self, fd: &OwnedFd, entry: &Entry) -> Result<()> {
        if self.superuser {
            fchown(fd, Some(Uid::from_raw(entry.uid)), Some(Gid::from_raw(entry.gid)))
                .map_err(|e| self.failed("set the owner of", &entry.path, e))?;
        } else {
            // Its own user may set attributes only on what it may write to.
            fchmod(fd, Mode::RWXU)
                .map_err(|e| self.failed("change the permissions of", &entry.path, e))?;
        }
        self.set_attributes(fd, entry)
    }

    fn sync_folder(&self, fd: &OwnedFd, path: &[u8]) -> Result<()> {
        if self.sync_each {
            fsync(fd).map_err(|e| self.failed("sync", path, e))?;
        }
        Ok(())
    }
}

fn times(mtime: FileTime) -> Timestamps {
    let at = Timespec { tv_sec: mtime.0, tv_nsec: i64::from(mtime.1) };
    Timestamps { last_access: at, last_modification: at }
}
