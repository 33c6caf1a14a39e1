//! A log that is whole in a subvolume, and whether it can be split off.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::Path;

use rustix::fs::{AtFlags, FileType, fstat, statat};

use crate::btrfs::volume::Volume;
use crate::error::{BackendError, Result};
use crate::fs::beneath::Root;
use crate::fs::mirror::Source;
use crate::fs::scan::{Seen, SeenKind};
use crate::fs::{path, reserve};

/// InnoDB's log is the files of this name and a number, from 0. No other file is known to work behind a link.
const INNODB_LOG: &str = "ib_logfile";
/// The most that `innodb_log_files_in_group` allows.
const MAX_INNODB_FILES: usize = 100;
const MAX_FILES: usize = 10_000;
/// A log needs this much room to grow, or a tenth of its disk. It is PostgreSQL's default `max_wal_size`.
const GROWTH_BYTES: u64 = 1 << 30;
/// ext4, XFS, tmpfs and overlayfs, for which `writers::wait` holds. On btrfs there is nothing to gain.
const FILE_SYSTEMS: [u32; 4] = [0xEF53, 0x5846_5342, 0x0102_1994, 0x794C_7630];

pub(super) struct Original {
    /// The log's directory, or the one that has its files.
    root: Root,
    /// Empty if the log is a directory.
    pub(super) files: Vec<Vec<u8>>,
    pub(super) parent_inode: u64,
    pub(super) name: Vec<u8>,
    pub(super) all: Vec<Seen>,
}

impl Original {
    pub(super) fn source(&self) -> Source<'_> {
        Source::new(&self.root, &self.files)
    }
}

/// Whether logs can be kept in this directory, which need not exist yet.
pub(in crate::btrfs) fn is_on_suitable_file_system(logs: &Path) -> bool {
    let found = logs.ancestors().find_map(|path| rustix::fs::statfs(path).ok());
    found.is_some_and(|it| u32::try_from(it.f_type).is_ok_and(|kind| FILE_SYSTEMS.contains(&kind)))
}

pub(super) fn bytes_of(all: &[Seen]) -> u64 {
    all.iter().map(|seen| seen.signature.size).fold(0, u64::saturating_add)
}

impl Volume {
    /// `None` if the log is missing or empty: a program that initialises its directory may refuse a mount point.
    pub(super) fn find_original(&self, subvolume: &Path, log: &Path) -> Result<Option<Original>> {
        let bytes = log.as_os_str().as_bytes();
        let (parent, name) = self.parent_and_name(log)?;
        let open = || -> io::Result<_> {
            let top = Root::open(subvolume)?;
            let directory = top.folder(parent)?;
            let parent_inode = fstat(&directory)?.st_ino;
            let is_file = |name: &Vec<u8>| {
                statat(&directory, name, AtFlags::SYMLINK_NOFOLLOW)
                    .is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode).is_file())
            };
            let files: Vec<_> = (0..MAX_INNODB_FILES)
                .map(|number| format!("{INNODB_LOG}{number}").into_bytes())
                .take_while(is_file)
                .collect();
            Ok(if files.first().is_some_and(|first| first == name) {
                (Root::new(directory, top.display(parent)), files, parent_inode)
            } else {
                (Root::new(top.folder(bytes)?, top.display(bytes)), Vec::new(), parent_inode)
            })
        };
        let (root, files, parent_inode) = match open() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) if path::vanished(&error) => {
                return Err(self.unsuitable(log, "its path has a file or a symbolic link"));
            }
            opened => opened.map_err(|e| BackendError::io("open", subvolume.join(log), e))?,
        };
        let all = Source::new(&root, &files).walk()?;
        let is_empty = if files.is_empty() { all.len() < 2 } else { bytes_of(&all) == 0 };
        Ok((!is_empty).then(|| Original { root, files, parent_inode, name: name.to_vec(), all }))
    }

    pub(super) fn parent_and_name<'a>(&self, log: &'a Path) -> Result<(&'a [u8], &'a [u8])> {
        let bytes = log.as_os_str().as_bytes();
        path::check_path(bytes)
            .and_then(|()| path::split(bytes).ok_or("the path is empty"))
            .map_err(|why| self.unsuitable(log, why))
    }

    /// `max_gib` limits what is left to copy.
    pub(super) fn check_suitable(
        &self,
        subvolume: &Path,
        log: &Path,
        all: &[Seen],
        max_gib: u64,
    ) -> Result<()> {
        let failed = |error| BackendError::io("create", &self.logs, error);
        DirBuilder::new().recursive(true).mode(0o700).create(&self.logs).map_err(failed)?;
        let top = fs::metadata(subvolume).map_err(|e| BackendError::io("inspect", subvolume, e))?;
        let left = bytes_of(all).saturating_sub(self.prefilled_bytes());
        let why = if !is_on_suitable_file_system(&self.logs) {
            format!("{} is not on ext4 or XFS", self.logs.display())
        } else if all.iter().any(|seen| seen.signature.dev != top.dev()) {
            "it involves another subvolume or mount".to_owned()
        } else if all.iter().any(|seen| seen.kind == SeenKind::File && seen.signature.links > 1) {
            "it contains hard links".to_owned()
        } else if left > max_gib << 30 || all.len() > MAX_FILES {
            format!("it holds more than {max_gib} GiB or {MAX_FILES} files")
        } else {
            let disk = reserve::pool_space(&self.logs)?;
            let growth = GROWTH_BYTES.min((disk.used_bytes + disk.free_bytes) / 10);
            return reserve::has_room(&self.logs, left + growth);
        };
        Err(self.unsuitable(log, &why))
    }

    fn unsuitable(&self, log: &Path, why: &str) -> BackendError {
        let what = format!("{} cannot be its log directory: {why}", log.display());
        BackendError::Unsupported { volume: self.id, what }
    }
}
