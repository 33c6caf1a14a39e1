//! A btrfs in a file, for machines that have none: made once, mounted while it is used.
//!
//! The file is sparse: it takes of its disk what the volumes take. Making, mounting and growing is
//! done by the system's own programs (`mkfs.btrfs`, `mount`, `umount`, `losetup`, `btrfs`).

use std::fs::{self, OpenOptions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use flocker_base::durable;

mod device;

/// The smallest that is useful, in bytes.
pub const POOL_MIN_BYTES: u64 = 256 * 1024 * 1024;

/// How it is mounted: reading is no change, and a device that a service makes in a volume is none.
const OPTIONS: &str = "loop,noatime,nodev";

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
#[derive(Debug)]
pub struct Pool {
    folder: PathBuf,
}

impl Pool {
    /// Mounts the pool in this file at this folder, if it is not; makes it first if there is none;
    /// grows it if it is smaller than `bytes`.
    ///
    /// # Errors
    /// [`PoolError`]. A pool that is half made is not kept.
    pub fn open(file: &Path, bytes: u64, folder: &Path) -> Result<Self, PoolError> {
        let io = |action, path: &Path| {
            let path = path.to_owned();
            move |source| PoolError::Io { action, path, source }
        };
        fs::create_dir_all(folder).map_err(io("create", folder))?;
        let held = match fs::metadata(file) {
            Ok(found) => found.len(),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                make(file, bytes)?;
                bytes
            }
            Err(error) => return Err(io("inspect", file)(error)),
        };
        if bytes > held {
            let file = OpenOptions::new().write(true).open(file).map_err(io("open", file))?;
            file.set_len(bytes).map_err(io("grow", folder))?;
        }
        match mounted_at(folder).map_err(io("look for", folder))? {
            None => {
                run("mount", "mount", "mount", folder, &|command| {
                    command.args(["-t", "btrfs", "-o", OPTIONS, "--"]).args([file, folder])
                })?;
            }
            Some(device) if backs(&device, file) => {
                run("losetup", "mount", "grow", file, &|command| {
                    command.args(["--set-capacity", &device])
                })?;
            }
            Some(source_name) => {
                return Err(PoolError::Taken { path: folder.to_owned(), source_name });
            }
        }
        if let Some(device) = mounted_at(folder).map_err(io("look for", folder))? {
            use_direct_io(&device, file);
        }
        // It may have been interrupted right after the file had grown.
        Self::grown(folder)
    }

    /// The pool at this directory, grown to the size of its device.
    fn grown(folder: &Path) -> Result<Self, PoolError> {
        run("btrfs", "btrfs-progs", "grow", folder, &|command| {
            command.args(["filesystem", "resize", "max"]).arg(folder)
        })?;
        Ok(Self { folder: folder.to_owned() })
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

    /// Unmounts it. What was written is safe before this too.
    ///
    /// # Errors
    /// [`PoolError::Refused`] while anything uses it.
    pub fn unmount(self) -> Result<(), PoolError> {
        const TRIES: u32 = 100;
        let pause = rustix::thread::Timespec { tv_sec: 0, tv_nsec: 10_000_000 };
        let unmount = || {
            run("umount", "mount", "unmount", &self.folder, &|command| {
                command.arg("--").arg(&self.folder)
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

/// Keeps the pool's blocks from being cached a second time, for its file. Not every file system allows that.
fn use_direct_io(device: &str, file: &Path) {
    let set = run("losetup", "mount", "use direct I/O for", file, &|command| {
        command.args(["--direct-io=on", device])
    });
    if let Err(error) = set {
        tracing::debug!(%error, "the pool uses the page cache");
    }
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
    made.set_len(bytes).map_err(io)?;
    run("mkfs.btrfs", "btrfs-progs", "create a btrfs file system in", &fresh, &|command| {
        command.args(["--quiet", "--label", "flocker", "--"]).arg(&fresh)
    })?;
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

/// The space of the pool that holds this directory. A pool in a sparse file has no more than the disk below it.
pub(super) fn space(folder: &Path) -> crate::error::Result<crate::space::PoolSpace> {
    let mut space = crate::fs::reserve::pool_space(folder)?;
    if let Some(backed) = backed_bytes(folder) {
        space.free_bytes = space.free_bytes.min(backed.saturating_sub(space.used_bytes));
    }
    Ok(space)
}

/// The most that a pool in a sparse file can hold: what the file has, and what is free on the disk below it.
/// `None` if the folder is not in such a pool.
fn backed_bytes(folder: &Path) -> Option<u64> {
    let device = folder.ancestors().find_map(|it| mounted_at(it).ok().flatten())?;
    let file = backing_file(&device)?;
    let allocated = fs::metadata(&file).ok()?.blocks().saturating_mul(512);
    Some(allocated.saturating_add(crate::fs::reserve::all_room(&file).ok()?))
}
