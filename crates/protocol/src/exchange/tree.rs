//! One side of an exchange, on a disk. It follows no link, so a service cannot lead it out of its volume. Blocks.

use std::collections::VecDeque;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Metadata, OpenOptions, Permissions};
use std::io::{self, ErrorKind, Read as _, Seek as _, SeekFrom, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Component, Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use rustix::fs::{CWD, OFlags, RenameFlags};
use rustix::io::Errno;

use super::{Answer, Entry, Kind, Operation, PRIVATE_PREFIX, Piece, Version, plan};

const MAX_ENTRIES: usize = 1_000_000;
const MAX_PATH_BYTES: usize = 4096;
/// With the longest paths, a page still fits a frame.
const PAGE_ENTRIES: usize = 200;
const PIECE_BYTES: u64 = 768 << 10;
/// What a temporary mount leaves free for the node's own state.
const RESERVE_BYTES: u64 = 1 << 30;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// A project's writable relative path.
    Local,
    /// Its volume.
    Volume,
    /// The local path of `run -v`.
    Source,
    /// Its copy on a node.
    Temporary,
}

pub struct Tree {
    /// A file or directory, which need not exist. Only the directories above it are trusted.
    root: PathBuf,
    role: Role,
    /// The files that containers mount on their own. They would not see a replacement.
    pub mounted: Vec<String>,
    partial_name: String,
    /// The entry that has a partial file.
    unfinished: Option<OsString>,
    pages: Option<std::vec::IntoIter<(OsString, Entry)>>,
}

/// An open directory, and a path that names it whatever is renamed meanwhile.
struct Directory {
    file: File,
    path: PathBuf,
}

impl Directory {
    fn open(path: &Path) -> io::Result<Self> {
        let file = open(path, OpenOptions::new().read(true), OFlags::DIRECTORY)?;
        let pinned = format!("/proc/self/fd/{}", file.as_raw_fd());
        // No service runs on other systems.
        Ok(Self { file, path: if cfg!(target_os = "linux") { pinned.into() } else { path.into() } })
    }
}

fn open(path: &Path, options: &mut OpenOptions, flags: OFlags) -> io::Result<File> {
    options
        .custom_flags((flags | OFlags::NOFOLLOW | OFlags::NONBLOCK).bits().cast_signed())
        .open(path)
}

fn open_file(path: &Path, options: &mut OpenOptions) -> io::Result<File> {
    let file = open(path, options, OFlags::NOCTTY)?;
    if file.metadata()?.is_file() { Ok(file) } else { Err(changed()) }
}

fn changed() -> io::Error {
    io::Error::other("it changed meanwhile")
}

fn entry_of(found: &Metadata) -> Entry {
    let nanos = |seconds: i64, rest| seconds.saturating_mul(1_000_000_000).saturating_add(rest);
    let version = if found.is_dir() {
        Version { kind: Kind::Directory, size: 0, modified_ns: 0 }
    } else {
        let kind = if found.is_symlink() { Kind::Link } else { Kind::File };
        Version { kind, size: found.len(), modified_ns: nanos(found.mtime(), found.mtime_nsec()) }
    };
    let changed_ns = nanos(found.ctime(), found.ctime_nsec());
    Entry { version, changed_ns, mode: found.mode(), owner: (found.uid(), found.gid()) }
}

/// Fails unless the path has this version, or does not exist if there is none.
fn require(path: &Path, version: Option<Version>) -> io::Result<Option<Entry>> {
    let found = match path.symlink_metadata() {
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        found => Some(entry_of(&found?)),
    };
    if found.map(|entry| entry.version) == version { Ok(found) } else { Err(changed()) }
}

impl Tree {
    /// `session` tells this exchange's partial files from those of others.
    pub fn new(root: PathBuf, role: Role, session: &str) -> Self {
        let partial_name = format!("{PRIVATE_PREFIX}sync-{session}");
        Self { root, role, mounted: Vec::new(), partial_name, unfinished: None, pages: None }
    }

    pub fn apply(&mut self, operation: Operation) -> Answer {
        let answer = match operation {
            Operation::List => self.page().map(Answer::Page),
            Operation::Hash(path, version) => self.read(&path, version, None),
            Operation::Read(path, version, offset) => self.read(&path, version, Some(offset)),
            Operation::Write(piece) => self.write(&piece).inspect_err(|_| self.abort()),
            Operation::Abort | Operation::Finish => {
                self.abort();
                Ok(Answer::Done)
            }
        };
        answer.unwrap_or_else(|error| Answer::Failed(error.to_string()))
    }

    /// Removes a file of this version, or an empty directory.
    pub fn remove(&self, path: &OsStr, version: Version) -> io::Result<()> {
        let (_parent, path) = self.locate(path)?;
        require(&path, Some(version))?;
        if version.kind == Kind::Directory { fs::remove_dir(path) } else { fs::remove_file(path) }
    }

    /// Whether a file outside a database has changed since then. `None` if `limit` entries do not tell.
    pub fn has_changed(&self, since_ns: i64, limit: usize) -> Option<bool> {
        let (mut left, mut is_found) = (limit, false);
        let walked = self.walk(&mut |path, entry| {
            is_found = matches!(entry.version.kind, Kind::File | Kind::Link)
                && entry.changed_ns >= since_ns
                && !plan::is_journal(path);
            left = left.saturating_sub(1);
            left > 0 && !is_found
        });
        (is_found || (walked.is_ok() && left > 0)).then_some(is_found)
    }

    /// The entry's directory, and a path to the entry that is valid while that is open.
    fn locate(&self, path: &OsStr) -> io::Result<(Directory, PathBuf)> {
        let invalid = || io::Error::other("the path is invalid or too long");
        let top = self.root.parent().zip(self.root.file_name());
        let (above, mut name) = top.filter(|_| path.len() <= MAX_PATH_BYTES).ok_or_else(invalid)?;
        let mut parent = Directory::open(&above.join("."))?;
        for part in Path::new(path).components() {
            let Component::Normal(part) = part else { return Err(invalid()) };
            parent = Directory::open(&parent.path.join(name))?;
            name = part;
        }
        let path = parent.path.join(name);
        Ok((parent, path))
    }

    /// Visits the entries level by level, until the visitor returns false. Special files are left out.
    fn walk(&self, visit: &mut dyn FnMut(&OsStr, Entry) -> bool) -> io::Result<()> {
        let root = match self.root.symlink_metadata() {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            found => entry_of(&found?),
        };
        let mut pending = VecDeque::from([(OsString::new(), root)]);
        while let Some((path, mut entry)) = pending.pop_front() {
            if entry.version.kind == Kind::Directory {
                match self.children(&path) {
                    Ok(Some(children)) => pending.extend(children),
                    Ok(None) => entry.version.kind = Kind::Database,
                    Err(error) if error.kind() == ErrorKind::NotFound && !path.is_empty() => {
                        continue;
                    }
                    Err(_) => entry.version.kind = Kind::Unreadable,
                }
            }
            if pending.len() > MAX_ENTRIES {
                return Err(too_many());
            } else if !visit(&path, entry) {
                break;
            }
        }
        Ok(())
    }

    /// `None` for a database's directory.
    fn children(&self, path: &OsStr) -> io::Result<Option<Vec<(OsString, Entry)>>> {
        let (_parent, located) = self.locate(path)?;
        let directory = Directory::open(&located)?;
        let names = fs::read_dir(&directory.path)?.map(|entry| Ok(entry?.file_name()));
        let mut names = names.take(2 * MAX_ENTRIES).collect::<io::Result<Vec<_>>>()?;
        if matches!(self.role, Role::Local | Role::Volume) && plan::is_database(&names) {
            return Ok(None);
        }
        names.retain(|name| !name.as_bytes().starts_with(PRIVATE_PREFIX.as_bytes()));
        let mut children = Vec::new();
        for name in names {
            match directory.path.join(&name).symlink_metadata() {
                Ok(found) if found.is_dir() || found.is_file() || found.is_symlink() => {
                    children.push((Path::new(path).join(name).into(), entry_of(&found)));
                }
                Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
        Ok(Some(children))
    }

    fn page(&mut self) -> io::Result<Vec<(OsString, Entry)>> {
        if self.pages.is_none() {
            let mut all = Vec::new();
            self.walk(&mut |path, entry| {
                all.push((path.to_owned(), entry));
                all.len() <= MAX_ENTRIES
            })?;
            if all.len() > MAX_ENTRIES {
                return Err(too_many());
            }
            self.pages = Some(all.into_iter());
        }
        Ok(self.pages.iter_mut().flatten().take(PAGE_ENTRIES).collect())
    }

    /// A link's target, or a piece of a file, or without an offset the file's hash.
    fn read(&self, path: &OsStr, version: Version, offset: Option<u64>) -> io::Result<Answer> {
        let (_parent, path) = self.locate(path)?;
        let mut bytes = Vec::new();
        if version.kind == Kind::Link {
            bytes = fs::read_link(&path)?.into_os_string().into_vec();
        } else {
            let mut file = open_file(&path, OpenOptions::new().read(true))?;
            if let Some(offset) = offset {
                file.seek(SeekFrom::Start(offset))?;
                file.take(PIECE_BYTES).read_to_end(&mut bytes)?;
            } else {
                let hash = blake3::Hasher::new().update_reader(file.take(version.size))?.finalize();
                bytes.extend(hash.as_bytes());
            }
        }
        require(&path, Some(version))?;
        Ok(Answer::Bytes(bytes.into()))
    }

    fn write(&mut self, piece: &Piece) -> io::Result<Answer> {
        let (parent, path) = self.locate(&piece.path)?;
        let (partial, version) = (parent.path.join(&self.partial_name), piece.entry.version);
        let replaced =
            require(&path, piece.replaces)?.filter(|old| old.version.kind == version.kind);
        let mut attributes = replaced.unwrap_or(piece.entry);
        // A service that has taken a directory for its user must be able to use what arrives there.
        let (uid, gid) = entry_of(&parent.file.metadata()?).owner;
        if self.role == Role::Volume && replaced.is_none() && uid != 0 {
            attributes.owner = (uid, gid);
        }
        if version.kind == Kind::Directory {
            fs::create_dir(&path)?;
            attributes.mode |= 0o700;
            set_attributes(&Directory::open(&path)?.file, &attributes)?;
            return parent.file.sync_all().map(|()| Answer::Written(version));
        }
        self.unfinished = Some(piece.path.clone());
        if version.kind == Kind::Link {
            // Docker would follow it when it mounts the root.
            if piece.path.is_empty() {
                return Err(io::Error::other("a mount cannot be a symbolic link"));
            }
            std::os::unix::fs::symlink(OsStr::from_bytes(&piece.bytes), &partial)?;
        } else {
            let file = self.append(&partial, piece)?;
            if file.metadata()?.len() < version.size {
                return Ok(Answer::Done);
            }
            set_attributes(&file, &attributes)?;
            complete(&file, version)?;
        }
        // The service may take the file away as soon as it is there.
        let written = entry_of(&partial.symlink_metadata()?).version;
        require(&path, piece.replaces)?;
        if piece.replaces.is_none() {
            match rustix::fs::renameat_with(CWD, &partial, CWD, &path, RenameFlags::NOREPLACE) {
                Err(Errno::INVAL | Errno::NOTSUP) => fs::rename(&partial, &path)?,
                renamed => renamed?,
            }
        } else if self.mounted.iter().any(|own| piece.path == own.as_str()) {
            let mut source = open_file(&partial, OpenOptions::new().read(true))?;
            let mut file = open_file(&path, OpenOptions::new().write(true))?;
            let size = io::copy(&mut source, &mut file).map_err(|error| {
                io::Error::other(format!("{error}; the file may be partly overwritten"))
            })?;
            file.set_len(size)?;
            complete(&file, version)?;
            fs::remove_file(&partial)?;
        } else {
            fs::rename(&partial, &path)?;
        }
        self.unfinished = None;
        parent.file.sync_all().map(|()| Answer::Written(written))
    }

    fn append(&self, partial: &Path, piece: &Piece) -> io::Result<File> {
        let is_first = piece.offset == 0;
        let mut file =
            open_file(partial, OpenOptions::new().append(true).create_new(is_first).mode(0o600))?;
        if file.metadata()?.len() != piece.offset {
            return Err(changed());
        } else if is_first && self.role == Role::Temporary {
            let space = rustix::fs::fstatvfs(&file)?;
            let reserve = RESERVE_BYTES.min(space.f_blocks.saturating_mul(space.f_frsize) / 10);
            let free = space.f_bavail.saturating_mul(space.f_frsize);
            if piece.entry.version.size > free.saturating_sub(reserve) {
                return Err(ErrorKind::StorageFull.into());
            }
        }
        file.write_all(&piece.bytes).map(|()| file)
    }

    pub const fn has_partial_file(&self) -> bool {
        self.unfinished.is_some()
    }

    pub fn abort(&mut self) {
        if let Some(path) = self.unfinished.take()
            && let Ok((parent, _)) = self.locate(&path)
        {
            drop(fs::remove_file(parent.path.join(&self.partial_name)));
        }
    }
}

fn too_many() -> io::Error {
    io::Error::other(format!("it has more than {MAX_ENTRIES} files"))
}

fn set_attributes(file: &File, entry: &Entry) -> io::Result<()> {
    // Only root can give files away.
    drop(std::os::unix::fs::fchown(file, Some(entry.owner.0), Some(entry.owner.1)));
    file.set_permissions(Permissions::from_mode(entry.mode & 0o1777))
}

fn complete(file: &File, version: Version) -> io::Result<()> {
    let since_epoch = Duration::from_nanos(version.modified_ns.try_into().unwrap_or(0));
    file.set_modified(UNIX_EPOCH + since_epoch)?;
    file.sync_all()
}
