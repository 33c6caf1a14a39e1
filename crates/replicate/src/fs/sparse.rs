//! Punches a hole in a file, or writes zeros where the file system cannot.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use rustix::fs::{FallocateFlags, fallocate};

/// Nothing but zeros is read there afterwards.
pub(crate) fn punch(file: &File, at: u64, len: u64) -> io::Result<()> {
    let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    match fallocate(file, flags, at, len) {
        Ok(()) => return Ok(()),
        Err(rustix::io::Errno::OPNOTSUPP) => {}
        Err(error) => return Err(error.into()),
    }
    let zeros = vec![0; 64 * 1024];
    let mut done = 0;
    while done < len {
        let part = usize::try_from(len - done).unwrap_or(zeros.len()).min(zeros.len());
        file.write_all_at(&zeros[..part], at + done)?;
        done += part as u64;
    }
    Ok(())
}
