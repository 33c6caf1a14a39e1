//! A btrfs in a file, for machines that have none: made once, mounted while it is used.
//!
//! The file's length is the pool's limit. The file system occupies the start of the file, and a
//! [`Reservation`] keeps that part allocated and resizes it. The system's own programs make and mount it.

use std::fs::{self, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use flocker_base::durable;

mod device;
mod mount;
mod reservation;
mod sizing;

pub use reservation::{Backing, Reservation, space};

/// The smallest that is useful, in bytes.
pub const POOL_MIN_BYTES: u64 = 256 * 1024 * 1024;

/// Why there is no pool.
#[derive(Debug, thiserror::Error)]
pub enum PoolError {
    /// A program is missing.
    #[error("cannot run '{program}' ({source}): install {package}")]
    Program {
        /// The program.
        program: &'static str,
        /// Debian's name of what has it.
        package: &'static str,
        /// What the system said.
        source: io::Error,
    },
    /// A program refused.
    #[error("cannot {action} {}: {said}", path.display())]
    Refused {
        /// What was attempted, as a verb.
        action: &'static str,
        /// The file or folder.
        path: PathBuf,
        /// What the program said.
        said: String,
    },
    /// The size given is too small.
    #[error(
        "a pool of {bytes} bytes is too small: specify at least {POOL_MIN_BYTES}, and no less than \
         its current size"
    )]
    Small {
        /// The size given.
        bytes: u64,
    },
    /// Something else is mounted where the pool belongs.
    #[error("{} is in use by {source_name}: unmount it first", path.display())]
    Taken {
        /// The folder.
        path: PathBuf,
        /// What is mounted there.
        source_name: String,
    },
    /// The system refused.
    #[error("cannot {action} {}: {source}", path.display())]
    Io {
        /// What was attempted, as a verb.
        action: &'static str,
        /// The file or folder.
        path: PathBuf,
        /// What the system said.
        source: io::Error,
    },
}

/// A mounted pool. It stays mounted when this is dropped: see [`Pool::unmount`].
#[derive(Clone, Debug)]
pub struct Pool {
    source: Source,
    folder: PathBuf,
}

#[derive(Clone, Debug)]
enum Source {
    File(PathBuf),
    Device(PathBuf),
}

impl Source {
    fn path(&self) -> &Path {
        let (Self::File(path) | Self::Device(path)) = self;
        path
    }
}

impl Pool {
    /// Mounts the pool in this file at this folder, if it is not; makes it first if there is none;
    /// grows it if it is smaller than `bytes`. The file is sparse, so writes are lost if its disk
    /// fills: for data that matters, use [`Pool::open_with_limit`].
    ///
    /// # Errors
    /// [`PoolError`]. A pool that is half made is not kept.
    pub fn open(file: &Path, bytes: u64, folder: &Path) -> Result<Self, PoolError> {
        Self::open_with_limit(file, bytes, folder)?.grown()
    }

    /// As [`Pool::open`], but a new pool has the smallest size, and `bytes` only raises the limit up
    /// to which its [`Reservation`] grows it.
    ///
    /// # Errors
    /// [`PoolError`].
    pub fn open_with_limit(file: &Path, bytes: u64, folder: &Path) -> Result<Self, PoolError> {
        fs::create_dir_all(folder).map_err(failed("create", folder))?;
        let pool = Self { source: Source::File(file.to_owned()), folder: folder.to_owned() };
        match fs::metadata(file) {
            Ok(found) => {
                if bytes > found.len() {
                    let opened = OpenOptions::new().write(true).open(file);
                    opened
                        .and_then(|opened| opened.set_len(bytes))
                        .map_err(failed("grow", file))?;
                }
                pool.mount()?;
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                make(file, bytes)?;
                pool.remount()?;
            }
            Err(error) => return Err(failed("inspect", file)(error)),
        }
        pool.configure_loop_device()?;
        Ok(pool)
    }

    /// The pool that is still mounted at this folder, although its file was deleted, moved or replaced.
    #[must_use]
    pub fn without_file(file: &Path, folder: &Path) -> Option<Self> {
        let pool = Self { source: Source::File(file.to_owned()), folder: folder.to_owned() };
        pool.has_lost_file().then_some(pool)
    }

    /// Whether it is mounted from a file that is no longer at its path. Its data is gone once it is unmounted.
    #[must_use]
    pub fn has_lost_file(&self) -> bool {
        let Source::File(file) = &self.source else { return false };
        let device = mounted_at(&self.folder).ok().flatten();
        device.is_some_and(|device| backing_file(&device).is_some() && !backs(&device, file))
    }

    /// Grows the pool to the size of its device.
    fn grown(self) -> Result<Self, PoolError> {
        run("btrfs", "btrfs-progs", "grow", &self.folder, &|command| {
            command.args(["filesystem", "resize", "max"]).arg(&self.folder)
        })?;
        Ok(self)
    }

    /// Where it is mounted.
    #[must_use]
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// Takes it from where it is mounted at once, and ends it with the last use of it.
    ///
    /// # Errors
    /// [`PoolError::Refused`].
    pub fn detach(self) -> Result<(), PoolError> {
        run("umount", "mount", "unmount", &self.folder, &|command| {
            command.args(["--lazy", "--"]).arg(&self.folder)
        })
    }

    /// Unmounts it, and the logs that are mounted in it. What was written is safe before this too.
    ///
    /// # Errors
    /// [`PoolError::Refused`] while anything uses it.
    pub fn unmount(self) -> Result<(), PoolError> {
        const TRIES: u32 = 100;
        let pause = rustix::thread::Timespec { tv_sec: 0, tv_nsec: 10_000_000 };
        let unmount = || {
            run("umount", "mount", "unmount", &self.folder, &|command| {
                command.args(["--recursive", "--"]).arg(&self.folder)
            })
        };
        // A program that this process was just starting shares its files for the moment until it runs.
        for _ in 0..TRIES {
            let unmounted = unmount();
            if !matches!(unmounted, Err(PoolError::Refused { .. })) {
                return unmounted;
            }
            // An interrupted pause is a shorter one.
            let _interrupted = rustix::thread::nanosleep(&pause);
        }
        unmount()
    }
}

fn failed<'a>(action: &'static str, path: &'a Path) -> impl Fn(io::Error) -> PoolError + 'a {
    move |source| PoolError::Io { action, path: path.to_owned(), source }
}

/// Makes the pool's file, which appears whole or not at all.
fn make(file: &Path, bytes: u64) -> Result<(), PoolError> {
    if bytes < POOL_MIN_BYTES {
        return Err(PoolError::Small { bytes });
    }
    let fresh = file.with_extension("new");
    let io = |source| PoolError::Io { action: "create", path: fresh.clone(), source };
    let made = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(&fresh)
        .map_err(io)?;
    if super::is_btrfs(&fresh) {
        // With copy-on-write, overwriting a preallocated block would need another.
        let flags = rustix::fs::IFlags::NOCOW;
        rustix::fs::ioctl_setflags(&made, flags).map_err(|errno| io(errno.into()))?;
    }
    made.set_len(POOL_MIN_BYTES).map_err(io)?;
    run("mkfs.btrfs", "btrfs-progs", "create a btrfs file system in", &fresh, &|command| {
        command.args(["--quiet", "--label", "flocker", "--"]).arg(&fresh)
    })?;
    made.set_len(bytes).map_err(io)?;
    made.sync_all().map_err(io)?;
    fs::rename(&fresh, file).map_err(io)?;
    durable::sync_parent(file).map_err(|error| io(io::Error::other(error.to_string())))
}

fn run(
    program: &'static str,
    package: &'static str,
    action: &'static str,
    path: &Path,
    arguments: &dyn for<'a> Fn(&'a mut Command) -> &'a mut Command,
) -> Result<(), PoolError> {
    let mut command = Command::new(program);
    let ran = arguments(&mut command)
        .stdin(Stdio::null())
        .output()
        .map_err(|source| PoolError::Program { program, package, source })?;
    if ran.status.success() {
        return Ok(());
    }
    let said = String::from_utf8_lossy(&ran.stderr).trim().replace('\n', "; ");
    Err(PoolError::Refused { action, path: path.to_owned(), said })
}

/// What is mounted at this very folder, if anything is.
fn mounted_at(folder: &Path) -> io::Result<Option<String>> {
    let folder = folder.canonicalize()?;
    let table = fs::read_to_string("/proc/self/mountinfo")?;
    // "36 35 98:0 / /mount/point options - type source options", spaces in paths as \040.
    let of_line = |line: &str| {
        let (place, kind) = line.split_once(" - ")?;
        let at = place.split(' ').nth(4)?.replace("\\040", " ");
        (Path::new(&at) == folder).then(|| kind.split(' ').nth(1).map(str::to_owned))?
    };
    Ok(table.lines().filter_map(of_line).next_back())
}

/// Whether this loop device shows this file.
fn backs(device: &str, file: &Path) -> bool {
    backing_file(device).is_some_and(|shown| file.canonicalize().is_ok_and(|file| shown == file))
}

fn backing_file(device: &str) -> Option<PathBuf> {
    let name = device.strip_prefix("/dev/")?;
    let shown = fs::read_to_string(format!("/sys/block/{name}/loop/backing_file")).ok()?;
    Some(shown.trim_end().into())
}
