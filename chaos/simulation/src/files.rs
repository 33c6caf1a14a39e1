//! Files that agents send to each other.

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::time::SystemTime;

/// Writes a file, and dates it and its directory by the virtual clock. The kernel's own times would change the sizes
/// of datagrams from run to run.
pub(crate) fn write(path: &Path, content: &str) -> io::Result<()> {
    fs::write(path, content)?;
    let now = SystemTime::now();
    path.ancestors().take(2).try_for_each(|entry| File::open(entry)?.set_modified(now))
}
