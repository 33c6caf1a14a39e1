//! Paths within a volume: their limits, validation and splitting.

use std::io;

/// Longest path, in bytes: what the system takes, its end mark included.
pub(crate) const PATH_MAX: usize = 4095;
/// Longest part of a path, in bytes.
const NAME_MAX: usize = 255;

/// Checks that the path stays in the volume.
pub(crate) fn check_path(path: &[u8]) -> Result<(), &'static str> {
    if path.is_empty() {
        return Ok(());
    }
    if path.len() > PATH_MAX {
        return Err("a path is too long");
    }
    for part in path.split(|byte| *byte == b'/') {
        match part {
            b"" => return Err("a path is absolute or has an empty component"),
            b"." | b".." => return Err("a path contains '.' or '..'"),
            part if part.len() > NAME_MAX => return Err("a name is too long"),
            part if part.contains(&0) => return Err("a path contains a zero byte"),
            _ => {}
        }
    }
    Ok(())
}

/// The folder that holds this path, and its last part. `None` for the volume itself.
pub(crate) fn split(path: &[u8]) -> Option<(&[u8], &[u8])> {
    if path.is_empty() {
        return None;
    }
    match path.iter().rposition(|byte| *byte == b'/') {
        Some(at) => Some((&path[..at], &path[at + 1..])),
        None => Some((b"", path)),
    }
}

pub(crate) fn vanished(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
        || error.raw_os_error() == Some(rustix::io::Errno::LOOP.raw_os_error())
}
