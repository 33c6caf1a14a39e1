//! Keys of encrypted volumes. A replica takes an encrypted stream as it is, without the key; to be
//! written to, it needs the one that this node's own dataset has.

use super::pool::Pool;
use super::program::NO_KEY;
use super::volume::Volume;
use crate::error::{BackendError, Result};

/// Where the key of the dataset around all volumes comes from.
pub(crate) struct Key {
    /// The dataset that it was given to.
    root: String,
    /// The file or address that it lies in.
    place: String,
}

impl Pool {
    fn ask(&self, property: &str, of: &str) -> Result<String> {
        let said = self.programs.zfs("inspect", &["get", "-H", "-o", "value", property, of])?;
        Ok(said.trim().to_owned())
    }

    /// Sees to it that the key of the dataset around all volumes is loaded, which it is not after a
    /// reboot. `None` if there is none, or if a person types it.
    pub(crate) fn load_key(&self) -> Result<Option<Key>> {
        if !self.abilities.raw {
            return Ok(None);
        }
        let root = self.ask("encryptionroot", &self.dataset)?;
        if root == "-" {
            return Ok(None);
        }
        let place = self.ask("keylocation", &root)?;
        if !place.contains("://") {
            return Ok(None);
        }
        if self.ask("keystatus", &root)? != "available" {
            self.programs.zfs("load the key of", &["load-key", &root])?;
        }
        Ok(Some(Key { root, place }))
    }
}

impl Volume {
    /// Mounts a dataset. If it is encrypted, its key is that of `keyed`: itself, or what it is a
    /// clone of.
    pub(crate) fn mount_with_key(&self, name: &str, keyed: &str) -> Result<()> {
        match self.zfs("mount", &["mount", name]) {
            Err(BackendError::Io { source, .. }) if source.kind() == NO_KEY => {
                self.unlock(keyed)?;
                self.zfs("mount", &["mount", name]).map(drop)
            }
            mounted => mounted.map(drop),
        }
    }

    /// Loads the key of one of the volume's datasets from where that of the dataset around all
    /// volumes comes from. It keeps the key as it came: were it to take on that of the dataset around all volumes, the
    /// next stream would bring the sender's again, and neither would open it.
    fn unlock(&self, name: &str) -> Result<()> {
        let Some(Key { root, place }) = self.pool.load_key()? else {
            let what = format!(
                "it is encrypted, and this node has no key file for it: load the key with 'zfs \
                 load-key {name}', or store the volumes in a dataset whose keylocation is a file"
            );
            return Err(BackendError::Unsupported { volume: self.id, what });
        };
        let own = self.pool.ask("encryptionroot", name)?;
        if own != root && self.pool.ask("keystatus", &own)? != "available" {
            self.zfs("load the key of", &["load-key", "-L", &place, &own])?;
        }
        Ok(())
    }
}
