//! Erases a removed node's keys, and gives it a stand-in identity so that its agent can still read its volumes.
//!
//! The file `removed` is written before anything is erased. Each start that finds it repeats the erasure, so a crash
//! only delays it.

use std::io::ErrorKind;
use std::path::Path;

use anyhow::{Context as _, Result};
use flocker_base::{ClusterId, StoreId, WallTime, durable};
use flocker_gossip::identity::{Authority, NodeIdentity};
use serde::{Deserialize, Serialize};

const FILE: &str = "removed";
const VERSION: u8 = 1;
const MAX_BYTES: usize = 4096;
/// The files with keys. An interrupted write leaves the one that ends in `.new`.
const KEYS: [&str; 3] = ["identity", "identity.new", "node.key"];

/// The cluster that a node was removed from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormerCluster {
    pub cluster: ClusterId,
    /// The fingerprint of its CA, by which its join tokens are recognized.
    pub authority: [u8; 32],
}

impl FormerCluster {
    /// Records the removal, and erases the keys. Blocks.
    pub fn leave(&self, folder: &Path) -> Result<()> {
        durable::write(&folder.join(FILE), VERSION, &serde_json::to_vec(self)?)?;
        erase(folder, &KEYS)
    }

    /// Finishes [`Self::leave`] if it has begun. `None` on a member.
    pub(super) fn load(folder: &Path) -> Result<Option<Self>> {
        let path = folder.join(FILE);
        let Some((_, bytes)) = durable::read(&path, VERSION, MAX_BYTES)? else {
            return Ok(None);
        };
        let former = serde_json::from_slice(&bytes)
            .with_context(|| format!("{} is not a valid record of a removal", path.display()))?;
        erase(folder, &KEYS)?;
        Ok(Some(former))
    }

    /// An identity from a new CA, which no node and no client trusts.
    pub(super) fn stand_in(&self, store: StoreId, now: WallTime) -> Result<NodeIdentity> {
        let authority = Authority::generate(self.cluster, now)?;
        Ok(NodeIdentity::found(self.cluster, store, authority, now)?)
    }
}

/// Deletes these files and directories of the state directory durably, if they exist. Blocks.
pub fn erase(folder: &Path, names: &[&str]) -> Result<()> {
    for name in names {
        let path = folder.join(name);
        let deleted = match path.symlink_metadata() {
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            Ok(found) if found.is_dir() => std::fs::remove_dir_all(&path),
            _ => std::fs::remove_file(&path),
        };
        deleted.with_context(|| format!("cannot delete {}", path.display()))?;
        durable::sync_parent(&path)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_recorded_removal_erases_keys_and_it_does_so_after_a_crash() {
        let directory = tempfile::tempdir().expect("a directory");
        let folder = directory.path();
        let write_keys = || {
            for name in KEYS {
                durable::write_plain(&folder.join(name), b"key", 0o600).expect("writes");
            }
        };
        let count_keys = || KEYS.iter().filter(|name| folder.join(name).exists()).count();
        write_keys();
        assert_eq!(FormerCluster::load(folder).expect("reads"), None);
        assert_eq!(count_keys(), KEYS.len());

        let former = FormerCluster { cluster: ClusterId::from_bytes([1; 16]), authority: [2; 32] };
        former.leave(folder).expect("leaves");
        assert_eq!(count_keys(), 0);

        write_keys();
        assert_eq!(FormerCluster::load(folder).expect("reads"), Some(former));
        assert_eq!(count_keys(), 0);
    }
}
