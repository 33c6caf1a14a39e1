//! Finds out whether this machine has files in the host paths of services. It only reads.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use flocker_placement::host_paths::Content;
use flocker_tasks::spawn_blocking;
use tokio::sync::Mutex;

/// Time for a disk that has to spin up.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(5);
/// A tree with more directories than this counts as data.
const MAX_DIRECTORIES: usize = 1000;

/// This machine's file systems.
#[derive(Debug)]
pub struct HostPaths {
    root: PathBuf,
    /// A call on a dead network mount may never return. This limits the threads that it can block to one.
    reading: Arc<Mutex<()>>,
}

impl HostPaths {
    pub fn below(root: PathBuf) -> Self {
        Self { root, reading: Arc::default() }
    }

    /// What each of these absolute paths has. `None` if one cannot be read in time. Cancel safe.
    pub async fn inspect(&self, paths: &[String]) -> Option<Vec<Content>> {
        let paths = paths.iter().map(|path| self.root.join(path.trim_start_matches('/')));
        let paths: Vec<PathBuf> = paths.collect();
        let inspection = async {
            let guard = Arc::clone(&self.reading).lock_owned().await;
            let read = spawn_blocking(move || {
                let _reading = guard;
                paths.iter().map(|path| content(path)).collect::<io::Result<_>>()
            });
            read.await
                .ok()?
                .inspect_err(|error| tracing::info!(%error, "cannot read a host path"))
                .ok()
        };
        tokio::time::timeout(TIMEOUT, inspection).await.ok()?
    }
}

/// Empty directories are no data: Docker and `mkfs` create them.
fn content(path: &Path) -> io::Result<Content> {
    use io::ErrorKind::{NotADirectory, NotFound};
    match fs::metadata(path) {
        Err(error) if matches!(error.kind(), NotFound | NotADirectory) => {
            return Ok(Content::Missing);
        }
        Err(error) => return Err(error),
        Ok(metadata) if !metadata.is_dir() => return Ok(Content::Files),
        Ok(_) => {}
    }
    let mut unread = vec![path.to_owned()];
    let mut found = 0;
    while let Some(directory) = unread.pop() {
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            found += 1;
            if !entry.file_type()?.is_dir() || found > MAX_DIRECTORIES {
                return Ok(Content::Files);
            }
            if entry.file_name() != "lost+found" {
                unread.push(entry.path());
            }
        }
    }
    Ok(Content::Empty)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_files_count_as_data() {
        let root = tempfile::tempdir().unwrap();
        for directory in ["disk/lost+found", "nested/a/b", "data/a"] {
            fs::create_dir_all(root.path().join(directory)).unwrap();
        }
        fs::File::create_new(root.path().join("data/a/row")).unwrap();
        let paths = ["/none", "/data/a/row/below", "/disk", "/nested", "/data", "/data/a/row"];
        let found = HostPaths::below(root.path().into()).inspect(&paths.map(String::from)).await;
        let [missing, empty, files] = [Content::Missing, Content::Empty, Content::Files];
        assert_eq!(found.unwrap(), [missing, missing, empty, empty, files, files]);
    }
}
