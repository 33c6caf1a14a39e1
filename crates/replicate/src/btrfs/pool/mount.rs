//! Mounts a pool, also after it has failed.
//!
//! After an I/O error btrfs turns read-only, and stays so until its last mount in any namespace and
//! its last open file are gone. The next mount returns to the last commit, as after a power cut.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::Path;

use rustix::fs::{Advice, StatVfsMountFlags};

use super::{Pool, PoolError, Source, backs, failed, mounted_at, run};

/// How many seconds a mount waits for the users of a failed one to end.
const RELEASE_SECONDS: u32 = 3;
/// The start of a device, which includes the superblock.
const HEAD_BYTES: usize = 128 * 1024;

impl Pool {
    /// Makes the pool writable where that takes no unmount: mounts it if it is not mounted, and
    /// remounts it if it is read-only.
    ///
    /// # Errors
    /// [`PoolError`]. If it is still mounted, close all its files and open it again.
    pub fn remount(&self) -> Result<(), PoolError> {
        let folder = &self.folder;
        match mounted_at(folder).map_err(failed("look for", folder))? {
            None => self.mount_once(),
            Some(device) if !self.is_on(&device) => {
                Err(PoolError::Taken { path: folder.clone(), source_name: device })
            }
            Some(_) => {
                if is_read_only(folder) {
                    run("mount", "mount", "remount", folder, &|command| {
                        command.args(["-o", "remount,rw", "--"]).arg(folder)
                    })?;
                }
                // This changes nothing and waits for no commit, but fails if btrfs has aborted.
                match fs::metadata(folder)
                    .and_then(|top| fs::set_permissions(folder, top.permissions()))
                {
                    Err(error) if error.kind() == io::ErrorKind::StorageFull => Ok(()),
                    written => written.map_err(failed("write to", folder)),
                }
            }
        }
    }

    /// Checks that the file or device below the pool can be opened for writing, and read.
    ///
    /// # Errors
    /// [`PoolError::Io`].
    pub fn check_source(&self) -> Result<(), PoolError> {
        let check = || -> io::Result<()> {
            // Some kernels refuse to open a mounted device for writing.
            let is_file = matches!(self.source, Source::File(_));
            let mut file = File::options().read(true).write(is_file).open(self.source.path())?;
            rustix::fs::fadvise(&file, 0, None, Advice::DontNeed)?;
            file.read_exact(&mut vec![0; HEAD_BYTES])
        };
        check().map_err(failed("use", self.source.path()))
    }

    /// Mounts a pool that has been mounted before, and replaces a failed mount of it.
    pub(super) fn mount(&self) -> Result<(), PoolError> {
        let folder = &self.folder;
        match self.remount() {
            Err(error @ (PoolError::Refused { .. } | PoolError::Io { .. })) => {
                tracing::warn!(%error, "mounting the pool again");
            }
            done => return done,
        }
        if mounted_at(folder).map_err(failed("look for", folder))?.is_some() {
            self.clone().detach()?;
        }
        // Removing a mount point detaches its mounts in all other namespaces.
        if fs::remove_dir(folder).is_ok() {
            fs::create_dir(folder).map_err(failed("create", folder))?;
        }
        for _ in 0..RELEASE_SECONDS {
            if self.mount_once().is_ok() {
                return Ok(());
            }
            let second = rustix::thread::Timespec { tv_sec: 1, tv_nsec: 0 };
            let _interrupted = rustix::thread::nanosleep(&second);
        }
        self.mount_once().map_err(|error| match error {
            PoolError::Refused { action, path, said } => {
                let hint = "A pool that has failed cannot be mounted while a process still has a \
                            file or its working directory in it";
                PoolError::Refused { action, path, said: format!("{said} {hint}") }
            }
            other => other,
        })
    }

    /// With `noatime`, reading is no change. With `nodev`, a device file in a volume gives no access.
    fn mount_once(&self) -> Result<(), PoolError> {
        let folder = &self.folder;
        let options = match self.source {
            Source::File(_) => "loop,noatime,nodev,nodiscard",
            Source::Device(_) => "noatime,nodev",
        };
        run("mount", "mount", "mount", folder, &|command| {
            // Without `--rw`, `mount` falls back to read-only.
            command.args(["--rw", "-t", "btrfs", "-o", options, "--"]);
            command.arg(self.source.path()).arg(folder)
        })
    }

    /// Brings the loop device up to date with its file.
    pub(super) fn configure_loop_device(&self) -> Result<(), PoolError> {
        let file = self.source.path();
        let device = mounted_at(&self.folder).map_err(failed("look for", &self.folder))?;
        let Some(device) = device else { return Ok(()) };
        // Keeps the pool's blocks from being cached twice. Not every file system allows that.
        let direct = run("losetup", "mount", "use direct I/O for", file, &|command| {
            command.args(["--direct-io=on", &device])
        });
        if let Err(error) = direct {
            tracing::debug!(%error, "the pool uses the page cache");
        }
        run("losetup", "mount", "grow", file, &|command| command.args(["--set-capacity", &device]))
    }

    fn is_on(&self, device: &str) -> bool {
        match &self.source {
            Source::File(file) => backs(device, file),
            Source::Device(own) => fs::canonicalize(device).ok() == own.canonicalize().ok(),
        }
    }
}

fn is_read_only(folder: &Path) -> bool {
    rustix::fs::statvfs(folder).is_ok_and(|found| found.f_flag.contains(StatVfsMountFlags::RDONLY))
}
