//! The stored result of each local replica's last scrub, and the verifications in progress.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use anyhow::{Context as _, Result};
use flocker_api::CopyCheck;
use flocker_base::sync::locked;
use flocker_base::{VolumeId, durable};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

mod notes;

use crate::rpc::Finding;
use notes::Notes;

const VERSION: u8 = 1;

/// Largest record: a hundred thousand copies.
const MAX_RECORD: usize = 32 * 1024 * 1024;

/// What is known of the copies here.
#[derive(Debug)]
pub struct VerificationState {
    path: PathBuf,
    known: Mutex<BTreeMap<VolumeId, CopyCheck>>,
    /// Those that are being cloned from another volume's snapshot, and that no map knows yet.
    pub clones: Notes,
    /// Those compared from here of which some copy was left damaged, each with the snapshot that was compared.
    pub unmended: Notes,
    /// By volume and the master's number; nothing while one goes on.
    pub looks: Mutex<BTreeMap<(VolumeId, u64), Option<Finding>>>,
    pub turn: Semaphore,
    /// The volumes led here whose copies are being compared.
    pub compared: Mutex<BTreeSet<VolumeId>>,
    pub tasks: TaskTracker,
    /// Ends every look.
    pub stop: CancellationToken,
}

impl VerificationState {
    /// Reads what is known of the copies here.
    pub fn open(folder: &Path) -> Result<Self> {
        let path = folder.join("checks");
        let known = match durable::read(&path, VERSION, MAX_RECORD)? {
            Some((_, bytes)) => serde_json::from_slice(&bytes)
                .with_context(|| format!("{} is unreadable: move it away", path.display()))?,
            None => BTreeMap::new(),
        };
        Ok(Self {
            path,
            known: Mutex::new(known),
            clones: Notes::open(folder.join("clones"))?,
            unmended: Notes::open(folder.join("unmended"))?,
            looks: Mutex::default(),
            turn: Semaphore::new(1),
            compared: Mutex::default(),
            tasks: TaskTracker::new(),
            stop: CancellationToken::new(),
        })
    }

    /// What was last thought of the copy here.
    pub fn of(&self, volume: VolumeId) -> Option<CopyCheck> {
        locked(&self.known).get(&volume).cloned()
    }

    /// What is wrong with the copy here, as far as is known.
    pub fn damage(&self, volume: VolumeId) -> Option<String> {
        self.of(volume)?.damage
    }

    /// Notes, durably, what is thought of the copy here. Blocks.
    pub fn note(&self, volume: VolumeId, check: Option<CopyCheck>) -> Result<()> {
        let mut known = locked(&self.known);
        let mut all = known.clone();
        match check {
            Some(check) => all.insert(volume, check),
            None => all.remove(&volume),
        };
        if all != *known {
            durable::write(&self.path, VERSION, &serde_json::to_vec(&all)?)?;
            *known = all;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use flocker_base::{Epoch, Head, WallTime};

    use super::*;

    #[test]
    fn what_is_thought_of_a_copy_outlives_the_agent() {
        let folder = tempfile::tempdir().expect("a folder");
        let volume = VolumeId::from_bytes([1; 16]);
        let check = CopyCheck {
            at: WallTime::from_millis(5),
            snapshot: Head::new(Epoch::new(0, 1), 2),
            damage: Some("a chunk does not match its hash".to_owned()),
        };
        let checks = VerificationState::open(folder.path()).expect("opens");
        checks.note(volume, Some(check.clone())).expect("notes");
        let checks = VerificationState::open(folder.path()).expect("opens");
        assert_eq!((checks.of(volume), checks.damage(volume)), (Some(check.clone()), check.damage));
        checks.note(volume, None).expect("forgets");
        assert_eq!(VerificationState::open(folder.path()).expect("opens").of(volume), None);
    }
}
