//! A pool on a whole block device. A device is formatted only if it is blank and not in use.

use std::fs::{self, File};
use std::io::{self, Seek, SeekFrom};
use std::os::unix::fs::{FileExt, FileTypeExt, OpenOptionsExt};
use std::path::Path;

use super::{POOL_MIN_BYTES, Pool, PoolError, Source, mounted_at, run};

/// Where the superblock is, and where its magic number and its label are in it.
const SUPERBLOCK: u64 = 64 * 1024;
const MAGIC_AT: usize = 0x40;
const LABEL_AT: usize = 0x12b;
const BLOCK: usize = 4096;
/// The blocks that are checked at each end of a device, and as many in between. Partition tables,
/// file systems, RAID and encryption all have their headers at an end.
const CHECKED_BLOCKS: u64 = 1024;

impl Pool {
    /// Mounts the pool with this label from a block device. If the device has no such pool and
    /// `may_format` is set, creates one, provided that the device is blank.
    ///
    /// # Errors
    /// [`PoolError`]. A device that is refused is not changed.
    pub fn open_device(
        device: &Path,
        label: &str,
        may_format: bool,
        folder: &Path,
    ) -> Result<Self, PoolError> {
        let io = |source| PoolError::Io { action: "use", path: device.to_owned(), source };
        if !fs::metadata(device).map_err(io)?.file_type().is_block_device() {
            return Err(refused(device, "it is not a block device"));
        }
        let is_ours = has_label(device, label).map_err(io)?;
        fs::create_dir_all(folder).map_err(io)?;
        if !is_ours {
            if let Some(source_name) = mounted_at(folder).map_err(io)? {
                return Err(PoolError::Taken { path: folder.to_owned(), source_name });
            }
            if !may_format {
                return Err(refused(device, "it does not contain this node's volumes"));
            }
            if let Some(why) = why_not_format(device).map_err(io)? {
                return Err(refused(device, why));
            }
            run(
                "mkfs.btrfs",
                "btrfs-progs",
                "create a btrfs file system on",
                device,
                &|command| command.args(["--quiet", "--label", label, "--"]).arg(device),
            )?;
        }
        let pool = Self { source: Source::Device(device.to_owned()), folder: folder.to_owned() };
        pool.mount()?;
        pool.grown()
    }

    /// Whether this block device exists, and has the pool with this label.
    #[must_use]
    pub fn is_on_device(device: &Path, label: &str) -> bool {
        has_label(device, label).unwrap_or(false)
    }
}

fn refused(device: &Path, why: &str) -> PoolError {
    PoolError::Refused { action: "use", path: device.to_owned(), said: why.to_owned() }
}

fn has_label(device: &Path, label: &str) -> io::Result<bool> {
    let mut block = [0; BLOCK];
    match File::open(device)?.read_exact_at(&mut block, SUPERBLOCK) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(false),
        read => read?,
    }
    let found = block[LABEL_AT..].split(|byte| *byte == 0).next();
    Ok(block[MAGIC_AT..].starts_with(b"_BHRfS_M") && found == Some(label.as_bytes()))
}

fn why_not_format(device: &Path) -> io::Result<Option<&'static str>> {
    let mut file = match File::options().read(true).custom_flags(libc::O_EXCL).open(device) {
        Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {
            return Ok(Some("it is mounted or otherwise in use"));
        }
        opened => opened?,
    };
    let bytes = file.seek(SeekFrom::End(0))?;
    if bytes < POOL_MIN_BYTES {
        return Ok(Some("it is smaller than 256 MiB"));
    }
    let mut block = [0; BLOCK];
    let stride = bytes / BLOCK as u64 / CHECKED_BLOCKS;
    for offset in (0..CHECKED_BLOCKS).map(|number| number * BLOCK as u64) {
        for at in [offset, offset * stride, bytes - BLOCK as u64 - offset] {
            file.read_exact_at(&mut block, at)?;
            if block != [0; BLOCK] {
                return Ok(Some(
                    "it contains data. If none of it is needed, erase it with 'blkdiscard \
                     --zeroout'",
                ));
            }
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;
    use std::process::Command;

    use super::*;

    /// A loop device on a file of the test's own.
    struct Loop(PathBuf);

    impl Loop {
        fn new(file: &Path) -> Self {
            File::create_new(file).and_then(|it| it.set_len(POOL_MIN_BYTES)).expect("a file");
            let ran = Command::new("losetup").args(["--find", "--show"]).arg(file).output();
            let ran = ran.expect("losetup");
            assert!(ran.status.success(), "this test needs root: {ran:?}");
            Self(String::from_utf8_lossy(&ran.stdout).trim().into())
        }
    }

    impl Drop for Loop {
        fn drop(&mut self) {
            drop(Command::new("losetup").arg("--detach").arg(&self.0).status());
        }
    }

    #[test]
    fn only_a_blank_device_is_formatted_and_only_its_owner_mounts_it() {
        let folder = tempfile::tempdir().expect("folder");
        let [file, at, elsewhere] = ["disk", "a", "b"].map(|name| folder.path().join(name));
        let device = Loop::new(&file);
        let refuses = |device: &Path, label, may_format, why: &str| {
            let error = Pool::open_device(device, label, may_format, &elsewhere).expect_err(why);
            assert!(error.to_string().contains(why), "{error}");
        };
        refuses(&file, "one", true, "not a block device");
        refuses(&device.0, "one", false, "does not contain this node's volumes");
        for offset in [510, POOL_MIN_BYTES / 2, POOL_MIN_BYTES - 1] {
            let disk = File::options().read(true).write(true).open(&device.0).expect("open");
            disk.write_all_at(&[1], offset).expect("write");
            refuses(&device.0, "one", true, "contains data");
            let mut byte = [0];
            disk.read_exact_at(&mut byte, offset).expect("read");
            assert_eq!(byte, [1], "the data is untouched");
            disk.write_all_at(&[0], offset).expect("write");
        }
        Pool::open_device(&device.0, "one", true, &at).expect("formats");
        File::create_new(at.join("kept")).expect("a file");
        refuses(&device.0, "two", true, "in use");
        let pool = Pool::open_device(&device.0, "one", false, &at).expect("is mounted already");
        pool.unmount().expect("unmounts");
        refuses(&device.0, "two", true, "contains data");
        let larger = File::options().write(true).open(&file);
        larger.and_then(|it| it.set_len(4 * POOL_MIN_BYTES)).expect("the disk grows");
        Command::new("losetup").arg("--set-capacity").arg(&device.0).status().expect("losetup");
        let pool = Pool::open_device(&device.0, "one", true, &at).expect("mounts again");
        assert!(crate::fs::reserve::all_room(&at).expect("space") > 2 * POOL_MIN_BYTES);
        assert!(at.join("kept").exists());
        pool.unmount().expect("unmounts");
    }
}
