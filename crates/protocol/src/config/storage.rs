//! The values of `flocker up --storage`. The state directory records the choice in the same form.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

/// Where a node's volumes are to be.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum StorageChoice {
    /// The best that the machine has; what the node has already, if it was started before.
    #[default]
    Auto,
    /// Plain folders in the state folder.
    Dir,
    /// A btrfs in a file in the state folder, made and mounted by the node.
    Pool,
    /// This folder of a btrfs.
    Btrfs(PathBuf),
    /// This dataset of a ZFS pool.
    Zfs(String),
    /// A btrfs on this block device, made and mounted by the node.
    Device(PathBuf),
}

/// Why a text names no storage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NoStorage;

impl std::error::Error for NoStorage {}

impl fmt::Display for NoStorage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(
            "expected auto, dir, btrfs (a file system created in a file), btrfs:DIR with \
             an absolute path on btrfs, device:PATH with the absolute path of a blank block \
             device, or zfs:POOL/DATASET",
        )
    }
}

impl FromStr for StorageChoice {
    type Err = NoStorage;

    fn from_str(text: &str) -> Result<Self, NoStorage> {
        match text.split_once(':') {
            None if text == "auto" => Ok(Self::Auto),
            None if text == "dir" => Ok(Self::Dir),
            None if text == "btrfs" => Ok(Self::Pool),
            Some(("btrfs", folder)) if folder.starts_with('/') => Ok(Self::Btrfs(folder.into())),
            Some(("device", path)) if path.starts_with('/') => Ok(Self::Device(path.into())),
            Some(("zfs", dataset)) if dataset.contains('/') => Ok(Self::Zfs(dataset.to_owned())),
            _ => Err(NoStorage),
        }
    }
}

impl fmt::Display for StorageChoice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Auto => f.write_str("auto"),
            Self::Dir => f.write_str("dir"),
            Self::Pool => f.write_str("btrfs"),
            Self::Btrfs(folder) => write!(f, "btrfs:{}", folder.display()),
            Self::Device(path) => write!(f, "device:{}", path.display()),
            Self::Zfs(dataset) => write!(f, "zfs:{dataset}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_read_is_written_the_same_and_the_rest_is_refused() {
        for text in
            ["auto", "dir", "btrfs", "btrfs:/srv/volumes", "zfs:tank/flocker", "device:/dev/x"]
        {
            let choice: StorageChoice = text.parse().expect("a choice");
            assert_eq!(choice.to_string(), text);
        }
        for text in [
            "",
            "Dir",
            "btrfs:",
            "btrfs:relative",
            "dir:/x",
            "zfs",
            "zfs:tank",
            "auto ",
            "device:x",
        ] {
            assert!(text.parse::<StorageChoice>().is_err(), "{text}");
        }
    }
}
