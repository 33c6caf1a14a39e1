//! A durable map from volumes to one snapshot each.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Mutex;

use anyhow::{Context as _, Result};
use flocker_base::sync::locked;
use flocker_base::{VolumeId, durable};
use flocker_replicate::Guid;

const VERSION: u8 = 1;
/// Largest record: a million notes.
const MAX_RECORD: usize = 32 * 1024 * 1024;

/// The notes of one kind, all in one file.
#[derive(Debug)]
pub struct Notes {
    path: PathBuf,
    known: Mutex<BTreeMap<VolumeId, Guid>>,
    /// Of which volumes an earlier agent left notes.
    pub found: Vec<VolumeId>,
}

impl Notes {
    /// Reads the notes.
    pub fn open(path: PathBuf) -> Result<Self> {
        let known: BTreeMap<VolumeId, Guid> = match durable::read(&path, VERSION, MAX_RECORD)? {
            Some((_, bytes)) => postcard::from_bytes(&bytes)
                .with_context(|| format!("{} is unreadable: move it away", path.display()))?,
            None => BTreeMap::new(),
        };
        let found = known.keys().copied().collect();
        Ok(Self { path, known: Mutex::new(known), found })
    }

    /// The snapshot that is noted for the volume.
    pub fn of(&self, volume: VolumeId) -> Option<Guid> {
        locked(&self.known).get(&volume).copied()
    }

    /// Notes a snapshot, durably, or that there is none any more. Answers whether that is new. Blocks.
    pub fn note(&self, volume: VolumeId, snapshot: Option<Guid>) -> Result<bool> {
        let mut known = locked(&self.known);
        let mut all = known.clone();
        match snapshot {
            Some(snapshot) => all.insert(volume, snapshot),
            None => all.remove(&volume),
        };
        let is_new = all != *known;
        if is_new {
            durable::write(&self.path, VERSION, &postcard::to_stdvec(&all)?)?;
            *known = all;
        }
        Ok(is_new)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notes_outlive_the_agent() {
        let folder = tempfile::tempdir().expect("a folder");
        let open = || Notes::open(folder.path().join("notes")).expect("opens");
        let volume = VolumeId::from_bytes([1; 16]);
        let notes = open();
        assert!(notes.note(volume, Some([5; 16])).expect("notes"));
        assert!(!notes.note(volume, Some([5; 16])).expect("notes"), "it is noted already");
        assert!(notes.found.is_empty());
        let notes = open();
        assert_eq!((notes.of(volume), &notes.found[..]), (Some([5; 16]), &[volume][..]));
        assert!(notes.note(volume, None).expect("forgets"));
        assert_eq!(open().of(volume), None);
    }
}
