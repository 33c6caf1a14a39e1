//! JSON files that the agent replaces and other processes read. They are in memory and never synced.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use flocker_base::sync::locked;
use serde::Serialize;

use crate::Directory;

/// Replaces a file atomically.
///
/// # Errors
/// The file system's.
pub fn write(path: &Path, value: &impl Serialize) -> io::Result<()> {
    let mut file = tempfile::NamedTempFile::new_in(path.parent().unwrap_or(path))?;
    file.write_all(&serde_json::to_vec(value)?)?;
    file.persist(path).map(drop).map_err(Into::into)
}

/// The file with the agent's directory. It is parsed only when it has been replaced.
#[derive(Debug)]
pub struct DirectoryFile {
    path: PathBuf,
    last: Mutex<(Option<File>, Arc<Directory>)>,
}

impl DirectoryFile {
    /// Reads nothing yet.
    #[must_use]
    pub fn new(path: PathBuf) -> Self {
        Self { path, last: Mutex::default() }
    }

    /// The newest directory that could be read.
    pub fn get(&self) -> Arc<Directory> {
        let mut last = locked(&self.last);
        let is_linked = |file: &File| file.metadata().is_ok_and(|it| it.nlink() > 0);
        if !last.0.as_ref().is_some_and(is_linked)
            && let Ok(read) = self.read()
        {
            *last = read;
        }
        Arc::clone(&last.1)
    }

    fn read(&self) -> io::Result<(Option<File>, Arc<Directory>)> {
        let (mut file, mut bytes) = (File::open(&self.path)?, Vec::new());
        file.read_to_end(&mut bytes)?;
        Ok((Some(file), Arc::new(serde_json::from_slice(&bytes)?)))
    }
}
