//! Mounts a snapshot read-only through FUSE. A [`Tree`] answers the kernel's requests, so the
//! snapshot can be on any backend and any node.
//!
//! A snapshot does not change, so the system may keep for a day what it was told.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use fuser::{
    BackgroundSession, Config, Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags,
    Generation, INodeNo, InitFlags, KernelConfig, LockOwner, MountOption, OpenFlags, ReplyAttr,
    ReplyData, ReplyDirectoryPlus, ReplyEmpty, ReplyEntry, ReplyOpen, ReplyXattr, Request,
    SessionACL,
};
use rustix::mount::{UnmountFlags, unmount};

use super::{FileInfo, FileKind, Tree, below};
use crate::error::{BackendError, Result};
use crate::fs::xattr::Attribute;

mod numbers;

use flocker_base::sync::locked;
use numbers::{Listings, Numbers};

/// How long the system keeps what it was told.
const KEPT: Duration = Duration::from_secs(86_400);
/// Questions answered at a time.
const THREADS: usize = 4;
/// What is attempted if a [`BackendError::Io`] says that the system does not mount.
pub const MOUNTING: &str = "mount a snapshot at";
/// The name of such a file system in the system's table begins so.
const MARK: &str = "flocker:";

/// Opens the snapshot: at first, and again if the node that holds it was away meanwhile.
pub type Opener = Box<dyn Fn() -> Result<Box<dyn Tree>> + Send + Sync>;

/// A snapshot that is mounted. It is unmounted when this is dropped.
#[derive(Debug)]
pub struct Mounted {
    session: BackgroundSession,
    over: Arc<AtomicBool>,
}

impl Mounted {
    /// Mounts the snapshot at this folder, which must be there. `owner` and `shown` are its name in the
    /// system's table of mounts; by the owner [`sweep`] finds it. Blocks.
    ///
    /// # Errors
    /// What [`Opener`] says, or the system: it may have no FUSE, or not let this user mount.
    pub fn new(open: Opener, at: &Path, owner: &str, shown: &str) -> Result<Self> {
        let over = Arc::<AtomicBool>::default();
        let tree = Mutex::new(Some(open()?.into()));
        let view = View {
            open,
            tree,
            numbers: Mutex::default(),
            listings: Listings::default(),
            attributes: Mutex::default(),
            over: over.clone(),
        };
        let mut config = Config::default();
        config.mount_options = vec![
            MountOption::RO,
            MountOption::NoDev,
            MountOption::NoSuid,
            MountOption::DefaultPermissions,
            MountOption::FSName(format!("{MARK}{owner}:{shown}")),
        ];
        // Others may look as well, each into what the files' own rights allow. Only root may grant that.
        let is_root = rustix::process::geteuid().is_root();
        config.acl = if is_root { SessionACL::All } else { SessionACL::Owner };
        config.n_threads = Some(THREADS);
        let session = fuser::spawn_mount(view, at, &config);
        let session = session.map_err(|e| BackendError::io(MOUNTING, at, e))?;
        Ok(Self { session, over })
    }

    /// Whether someone else unmounted it.
    #[must_use]
    pub fn is_over(&self) -> bool {
        self.over.load(Ordering::Relaxed)
    }

    /// Takes it away from its folder at once. Who still has a file of it open may read on. Blocks.
    ///
    /// # Errors
    /// What the system says; it is then mounted still.
    pub fn unmount(self) -> io::Result<()> {
        match self.session.umount_and_join() {
            Err(error) if error.kind() != io::ErrorKind::ResourceBusy => Err(error),
            _ => Ok(()),
        }
    }
}

/// Takes away what a process that is gone left mounted for this owner. Answers where.
///
/// # Errors
/// What the system says; as much is gone as could be.
pub fn sweep(owner: &str) -> io::Result<Vec<PathBuf>> {
    let table = std::fs::read("/proc/self/mountinfo")?;
    let mut outcome = Ok(());
    let mut gone = Vec::new();
    for at in left_by(owner, &table) {
        match detach(&at) {
            Ok(()) => gone.push(at),
            Err(error) => outcome = Err(error),
        }
    }
    outcome.map(|()| gone)
}

fn detach(at: &Path) -> io::Result<()> {
    match unmount(at, UnmountFlags::DETACH) {
        Err(rustix::io::Errno::PERM) => {}
        outcome => return Ok(outcome?),
    }
    // Whoever is not root mounted it with the help of this program.
    let run = |program| {
        let mut command = Command::new(program);
        command.args(["-u", "-z", "--"]).arg(at).stdin(Stdio::null()).output()
    };
    let ran = run("fusermount3").or_else(|_missing| run("fusermount"))?;
    if ran.status.success() {
        return Ok(());
    }
    Err(io::Error::other(String::from_utf8_lossy(&ran.stderr).trim().to_owned()))
}

/// Where this owner's are, as the system's table of mounts says:
/// `36 35 0:98 / /mount/point options - fuse flocker:owner:shown options`.
fn left_by(owner: &str, table: &[u8]) -> Vec<PathBuf> {
    let mark = format!("{MARK}{owner}:");
    let of_line = |line: &[u8]| {
        let mut words = line.split(|byte| *byte == b' ');
        let at = words.nth(4)?;
        let mut kind = words.skip_while(|word| *word != b"-").skip(1);
        let is_ours =
            kind.next()?.starts_with(b"fuse") && kind.next()?.starts_with(mark.as_bytes());
        is_ours.then(|| PathBuf::from(std::ffi::OsString::from_vec(plain(at))))
    };
    table.split(|byte| *byte == b'\n').filter_map(of_line).collect()
}

/// Blanks and their like are written as three octal digits.
fn plain(text: &[u8]) -> Vec<u8> {
    let mut plain = Vec::with_capacity(text.len());
    let mut rest = text;
    while let Some((first, after)) = rest.split_first() {
        let code = (*first == b'\\').then(|| after.get(..3)).flatten();
        let code = code.and_then(|code| std::str::from_utf8(code).ok());
        match code.and_then(|code| u8::from_str_radix(code, 8).ok()) {
            Some(byte) => {
                plain.push(byte);
                rest = &after[3..];
            }
            None => {
                plain.push(*first);
                rest = after;
            }
        }
    }
    plain
}

/// The file system.
struct View {
    open: Opener,
    /// Gone once it broke.
    tree: Mutex<Option<Arc<dyn Tree>>>,
    numbers: Mutex<Numbers>,
    listings: Listings,
    /// Those last asked for: whoever lists them asks for each one then.
    attributes: Mutex<Option<(INodeNo, Vec<Attribute>)>>,
    over: Arc<AtomicBool>,
}

impl View {
    /// Asks the snapshot, and once more if it was another node's that had to be reached anew.
    fn ask<T>(&self, question: impl Fn(&dyn Tree) -> Result<T>) -> std::result::Result<T, Errno> {
        let answer = self.tree().and_then(|tree| question(&*tree));
        let answer = match answer {
            Err(BackendError::Peer { .. }) => {
                *locked(&self.tree) = None;
                self.tree().and_then(|tree| question(&*tree))
            }
            answer => answer,
        };
        answer.map_err(|error| match error {
            BackendError::NotThere { .. } => Errno::ENOENT,
            error => {
                tracing::warn!(%error, "a mounted snapshot cannot be read");
                Errno::EIO
            }
        })
    }

    fn tree(&self) -> Result<Arc<dyn Tree>> {
        let mut held = locked(&self.tree);
        if let Some(tree) = &*held {
            return Ok(tree.clone());
        }
        let tree: Arc<dyn Tree> = (self.open)()?.into();
        Ok(held.insert(tree).clone())
    }

    fn path(&self, number: INodeNo) -> std::result::Result<Arc<[u8]>, Errno> {
        let numbers = locked(&self.numbers);
        numbers.path(number).ok_or(Errno::ESTALE)
    }

    fn look(&self, path: &[u8]) -> std::result::Result<FileInfo, Errno> {
        self.ask(|tree| tree.look(path))?.ok_or(Errno::ENOENT)
    }

    /// Gives the file a number and counts that the system knows it.
    fn known(&self, path: &[u8], info: &FileInfo) -> FileAttr {
        let number = locked(&self.numbers).give(path, info.id, info.print);
        self.stat(number, path, info)
    }

    fn stat(&self, number: INodeNo, path: &[u8], info: &FileInfo) -> FileAttr {
        let mut found = attributes(number, info);
        if info.kind == FileKind::Special
            && let Ok(Some((is_block, major, minor))) = self.ask(|tree| tree.device(path))
        {
            found.kind = if is_block { FileType::BlockDevice } else { FileType::CharDevice };
            found.rdev = u32::try_from(rustix::fs::makedev(major, minor)).unwrap_or(0);
        }
        found
    }

    fn fill(
        &self,
        number: INodeNo,
        handle: FileHandle,
        mut offset: u64,
        reply: &mut ReplyDirectoryPlus,
    ) -> std::result::Result<(), Errno> {
        let folder = self.path(number)?;
        for (at, name) in [(0, "."), (1, "..")] {
            if offset == at {
                // The system looks at these two by itself.
                let attributes = attributes(number, &self.look(&folder)?);
                if reply.add(at + 1, name, &KEPT, &attributes, Generation(0)) {
                    return Ok(());
                }
                offset += 1;
            }
        }
        let next = |last: Option<&[u8]>, most| self.ask(|tree| tree.list(&folder, last, most));
        while let Some(info) = self.listings.entry(handle, offset - 2, &next)? {
            let path = below(&folder, &info.name);
            let attributes = self.known(&path, &info);
            let name = OsStr::from_bytes(&info.name);
            offset += 1;
            if reply.add(offset, name, &KEPT, &attributes, Generation(0)) {
                // It did not fit, so the system knows nothing of it.
                self.forget_one(attributes.ino, 1);
                break;
            }
        }
        Ok(())
    }

    fn forget_one(&self, number: INodeNo, times: u64) {
        locked(&self.numbers).forget(number, times);
    }

    /// Answers with a part of the attributes of a file.
    fn attribute(
        &self,
        number: INodeNo,
        size: u32,
        reply: ReplyXattr,
        choose: impl Fn(&[Attribute]) -> Option<Vec<u8>>,
    ) {
        let mut held = locked(&self.attributes);
        if held.as_ref().is_none_or(|(of, _)| *of != number) {
            let all = self.path(number).and_then(|path| self.ask(|tree| tree.attributes(&path)));
            match all {
                Ok(all) => *held = Some((number, all)),
                Err(error) => return reply.error(error),
            }
        }
        let chosen = held.as_ref().and_then(|(_, all)| choose(all));
        drop(held);
        match chosen.map(|value| (u32::try_from(value.len()).unwrap_or(u32::MAX), value)) {
            None => reply.error(Errno::NO_XATTR),
            Some((len, _)) if size == 0 => reply.size(len),
            Some((len, _)) if len > size => reply.error(Errno::ERANGE),
            Some((_, value)) => reply.data(&value),
        }
    }
}

impl Filesystem for View {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        config
            .add_capabilities(InitFlags::FUSE_DO_READDIRPLUS)
            .map_err(|_old| io::Error::other("this system's FUSE is too old"))?;
        // Without it, rights beyond the nine bits of a mode would count for nothing.
        if config.add_capabilities(InitFlags::FUSE_POSIX_ACL).is_err() {
            tracing::info!("access control lists are not enforced in mounted snapshots");
        }
        Ok(())
    }

    fn destroy(&self) {
        self.over.store(true, Ordering::Relaxed);
    }

    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let found = self.path(parent).and_then(|folder| {
            let path = below(&folder, name.as_bytes());
            self.look(&path).map(|info| self.known(&path, &info))
        });
        match found {
            Ok(attributes) => reply.entry(&KEPT, &attributes, Generation(0)),
            Err(error) => reply.error(error),
        }
    }

    fn forget(&self, _: &Request, number: INodeNo, times: u64) {
        self.forget_one(number, times);
    }

    fn getattr(&self, _: &Request, number: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        match self.path(number).and_then(|path| Ok(self.stat(number, &path, &self.look(&path)?))) {
            Ok(found) => reply.attr(&KEPT, &found),
            Err(error) => reply.error(error),
        }
    }

    fn readlink(&self, _: &Request, number: INodeNo, reply: ReplyData) {
        match self.path(number).and_then(|path| self.look(&path)).map(|info| info.kind) {
            Ok(FileKind::Symlink(target)) => reply.data(&target),
            Ok(_) => reply.error(Errno::EINVAL),
            Err(error) => reply.error(error),
        }
    }

    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        reply.opened(FileHandle(0), FopenFlags::FOPEN_KEEP_CACHE);
    }

    fn read(
        &self,
        _: &Request,
        number: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let read = self.path(number);
        match read.and_then(|path| self.ask(|tree| tree.piece(&path, offset, size))) {
            Ok(piece) => reply.data(&piece),
            Err(error) => reply.error(error),
        }
    }

    fn opendir(&self, _: &Request, _: INodeNo, _: OpenFlags, reply: ReplyOpen) {
        reply.opened(self.listings.open(), FopenFlags::FOPEN_CACHE_DIR);
    }

    fn readdirplus(
        &self,
        _: &Request,
        number: INodeNo,
        handle: FileHandle,
        offset: u64,
        mut reply: ReplyDirectoryPlus,
    ) {
        match self.fill(number, handle, offset, &mut reply) {
            Ok(()) => reply.ok(),
            Err(error) => reply.error(error),
        }
    }

    fn releasedir(
        &self,
        _: &Request,
        _: INodeNo,
        handle: FileHandle,
        _: OpenFlags,
        reply: ReplyEmpty,
    ) {
        self.listings.close(handle);
        reply.ok();
    }

    fn getxattr(&self, _: &Request, number: INodeNo, name: &OsStr, size: u32, reply: ReplyXattr) {
        self.attribute(number, size, reply, |all| {
            let found = all.iter().find(|(known, _)| known == name.as_bytes());
            found.map(|(_, value)| value.clone())
        });
    }

    fn listxattr(&self, _: &Request, number: INodeNo, size: u32, reply: ReplyXattr) {
        self.attribute(number, size, reply, |all| {
            Some(all.iter().flat_map(|(name, _)| name.iter().copied().chain([0])).collect())
        });
    }
}

fn attributes(number: INodeNo, info: &FileInfo) -> FileAttr {
    let (kind, size) = match &info.kind {
        FileKind::Folder => (FileType::Directory, 0),
        FileKind::File => (FileType::RegularFile, info.bytes),
        FileKind::Symlink(target) => (FileType::Symlink, target.len() as u64),
        FileKind::Fifo => (FileType::NamedPipe, 0),
        FileKind::Special => (FileType::Socket, 0),
    };
    let (seconds, nanos) = info.modified;
    let whole = Duration::from_secs(seconds.unsigned_abs());
    let epoch = SystemTime::UNIX_EPOCH;
    let modified = if seconds < 0 { epoch.checked_sub(whole) } else { epoch.checked_add(whole) };
    let nanos = Duration::from_nanos(u64::from(nanos));
    let modified = modified.and_then(|time| time.checked_add(nanos)).unwrap_or(epoch);
    FileAttr {
        ino: number,
        size,
        blocks: size.div_ceil(512),
        atime: modified,
        mtime: modified,
        ctime: modified,
        crtime: modified,
        kind,
        perm: u16::try_from(info.mode & 0o7777).unwrap_or(0),
        // How many names a file has is not known, only that it has several.
        nlink: if info.is_folder() || info.id.is_some() { 2 } else { 1 },
        uid: info.uid,
        gid: info.gid,
        rdev: 0,
        blksize: 4096,
        flags: 0,
    }
}

#[cfg(test)]
mod tests;
