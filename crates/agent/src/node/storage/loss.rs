//! A pool that is gone, and an operator's request for a new one.
//!
//! The agent marks a lost pool with a file in the state directory. `flocker repair pool` renames that file, so it can
//! ask for a new pool only while the old one is lost.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use flocker_api::{ApiError, ErrorCode};
use flocker_base::{StoreId, durable};
use flocker_protocol::config::storage::StorageChoice;
use flocker_replicate::btrfs::Pool;

const LOST: &str = "pool-lost";
const REQUESTED: &str = "pool-requested";

/// Where a node keeps its volumes.
#[derive(Clone, Debug)]
pub struct Site {
    pub(super) home: PathBuf,
    pub(super) choice: StorageChoice,
    pub(super) store: StoreId,
}

impl Site {
    pub(super) fn file(&self) -> PathBuf {
        self.home.join("pool.btrfs")
    }

    pub(super) fn label(&self) -> String {
        format!("flocker-{}", self.store)
    }

    /// The file, device, directory or ZFS pool that should have the volumes, if it is not there. Blocks.
    pub fn missing(&self) -> Option<PathBuf> {
        let (place, is_there) = match &self.choice {
            StorageChoice::Auto | StorageChoice::Dir => return None,
            StorageChoice::Pool => (self.file(), self.file().try_exists().unwrap_or(true)),
            StorageChoice::Btrfs(folder) => {
                (folder.clone(), folder.join("owner").try_exists().unwrap_or(true))
            }
            StorageChoice::Device(device) => {
                (device.clone(), Pool::is_on_device(device, &self.label()))
            }
            StorageChoice::Zfs(dataset) => {
                let pool = dataset.split('/').next().unwrap_or(dataset);
                let mut list = Command::new("zpool");
                list.args(["list", "-H", pool]).stdin(Stdio::null());
                // Without the program, opening the storage says what to install.
                (pool.into(), list.output().map_or(true, |listed| listed.status.success()))
            }
        };
        (!is_there).then_some(place)
    }

    /// The pool that is still mounted, although its file is gone.
    pub fn pool_without_file(&self) -> Option<Pool> {
        let is_file = self.choice == StorageChoice::Pool;
        is_file.then(|| Pool::without_file(&self.file(), &self.home.join("pool")))?
    }

    /// What status says of a pool that is not at this place.
    pub fn describe_missing(&self, place: &Path) -> String {
        format!(
            "its pool {} is missing: bring it back, or run 'flocker repair pool' on that node for a new, empty one",
            place.display()
        )
    }

    /// What status says of a pool that has lost its file.
    pub fn describe_lost_file(&self) -> String {
        format!(
            "its pool file {} was deleted or replaced, and a reboot would destroy the volumes there. They move \
             to other nodes; export any that stay, then run 'flocker repair pool' on that node",
            self.file().display()
        )
    }

    pub fn is_requested(&self) -> bool {
        self.home.join(REQUESTED).exists()
    }

    /// Allows a request for a new pool, or withdraws that and any request.
    pub fn mark(&self, is_lost: bool) {
        let done = if !is_lost {
            [LOST, REQUESTED].iter().try_for_each(|name| {
                match fs::remove_file(self.home.join(name)) {
                    Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                        Err(error.to_string())
                    }
                    _ => Ok(()),
                }
            })
        } else if self.is_requested() {
            Ok(())
        } else {
            durable::write_plain(&self.home.join(LOST), b"", 0o600)
                .map_err(|error| error.to_string())
        };
        if let Err(error) = done {
            tracing::warn!(error, "cannot record whether the pool is lost");
        }
    }
}

/// Asks the agent of this state directory for a new pool.
pub fn request_pool(home: &Path) -> Result<(), ApiError> {
    if !home.join("state.redb").exists() {
        let text = format!("{} is not a state directory: it has no state.redb", home.display());
        return Err(ApiError::new(ErrorCode::FileMissing, text)
            .hint("specify the node's state directory with --state-dir"));
    }
    match fs::rename(home.join(LOST), home.join(REQUESTED)) {
        Ok(()) => Ok(()),
        Err(_) if home.join(REQUESTED).exists() => Ok(()),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            let text = format!("the agent of {} has not reported a lost pool", home.display());
            Err(ApiError::new(ErrorCode::Usage, text)
                .hint("start the agent, and see flocker status"))
        }
        Err(error) => {
            Err(ApiError::internal(format!("cannot write to {}: {error}", home.display()))
                .hint("run the command as the agent's user"))
        }
    }
}
