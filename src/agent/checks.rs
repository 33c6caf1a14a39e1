//! Reading the copies on this node, one at a time, for the masters that ask whether they are sound; and,
//! durably, what was last thought of each. Who is right is for the master to say, see [`super::scrub`].

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use anyhow::{Context as _, Result};
use flocker_base::{VolumeId, durable};
use flocker_replicate::{BackendError, Reading};
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::history;
use super::parts::{Parts, locked};
use super::rpc::{Finding, Look};
use crate::api::CopyCheck;

mod notes;

use notes::Notes;

const VERSION: u8 = 1;
/// Largest record: a hundred thousand copies.
const MAX_RECORD: usize = 32 * 1024 * 1024;
/// Most looks that are known at a time.
const MOST: usize = 256;
/// A look reads no more than so many bytes a second, for the disk is there for the services.
const BYTES_A_SECOND: u64 = 32 * 1024 * 1024;

/// What is known of the copies here.
#[derive(Debug)]
pub(super) struct Checks {
    path: PathBuf,
    known: Mutex<BTreeMap<VolumeId, CopyCheck>>,
    /// Those that stay for their past alone, each with its newest snapshot, which was once seen on its master's line.
    /// The master prunes that one some day, and could not say then that it is no tail.
    pub(super) archives: Notes,
    /// Those that are being cloned from another volume's snapshot, and that no map knows yet.
    pub(super) clones: Notes,
    /// Those compared from here of which some copy was left damaged, each with the snapshot that was compared.
    pub(super) unmended: Notes,
    /// By volume and the master's number; nothing while one goes on.
    looks: Mutex<BTreeMap<(VolumeId, u64), Option<Finding>>>,
    turn: Semaphore,
    /// The volumes led here whose copies are being compared.
    pub(super) compared: Mutex<BTreeSet<VolumeId>>,
    tasks: TaskTracker,
    /// Ends every look.
    pub(super) stop: CancellationToken,
}

impl Checks {
    /// Reads what is known of the copies here.
    pub(super) fn open(folder: &Path) -> Result<Self> {
        let path = folder.join("checks");
        let known = match durable::read(&path, VERSION, MAX_RECORD)? {
            Some((_, bytes)) => serde_json::from_slice(&bytes)
                .with_context(|| format!("{} is unreadable: move it away", path.display()))?,
            None => BTreeMap::new(),
        };
        Ok(Self {
            path,
            known: Mutex::new(known),
            archives: Notes::open(folder.join("archives"))?,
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
    pub(super) fn of(&self, volume: VolumeId) -> Option<CopyCheck> {
        locked(&self.known).get(&volume).cloned()
    }

    /// What is wrong with the copy here, as far as is known.
    pub(super) fn damage(&self, volume: VolumeId) -> Option<String> {
        self.of(volume)?.damage
    }

    /// Notes, durably, what is thought of the copy here. Blocks.
    pub(super) fn note(&self, volume: VolumeId, check: Option<CopyCheck>) -> Result<()> {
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

/// Begins a look, if this one was not begun yet, and answers what it found once it has ended.
pub(super) fn look(parts: &Arc<Parts>, ask: &Look) -> Option<Finding> {
    let key = (ask.volume, ask.number);
    let mut looks = locked(&parts.checks.looks);
    if let Some(found) = looks.get(&key) {
        return found.clone();
    }
    if looks.len() >= MOST {
        looks.retain(|_, found| found.is_none());
    }
    if looks.len() >= MOST {
        return Some(Finding::Unread { why: "too many copies are to be read there".to_owned() });
    }
    looks.insert(key, None);
    drop(looks);
    let (all, ask) = (Arc::clone(parts), ask.clone());
    parts.checks.tasks.spawn(async move {
        let found = run(&all, ask).await;
        locked(&all.checks.looks).insert(key, Some(found));
    });
    None
}

fn finding(error: &BackendError) -> Finding {
    let why = error.to_string();
    if error.is_damage() { Finding::Damaged { why } } else { Finding::Unread { why } }
}

async fn run(parts: &Arc<Parts>, ask: Look) -> Finding {
    let Look { volume, snapshot, mend_from, .. } = ask;
    let _kept = parts.replicator.keep(volume, snapshot);
    // Never closed; if it were, two looks at a time do no harm.
    let _turn = parts.checks.turn.acquire().await.ok();
    let reading = Reading { bytes_a_second: BYTES_A_SECOND, stop: parts.checks.stop.clone() };
    if !mend_from.is_empty() {
        let (all, runtime) = (Arc::clone(parts), Handle::current());
        let good = move || history::open(&all, &runtime, volume, snapshot, &mend_from);
        match parts.replicator.mend(volume, snapshot, good, reading.clone()).await {
            Ok(Some(pieces)) => tracing::info!(%volume, pieces, "a damaged copy is mended"),
            Ok(None) => {
                return Finding::Damaged { why: "it cannot be mended in place".to_owned() };
            }
            Err(error) => return finding(&error),
        }
    }
    match parts.replicator.check(volume, snapshot, reading).await {
        Ok(sound) => {
            let print = data_encoding::HEXLOWER.encode(&sound.print);
            Finding::Sound { print, mended: sound.mended }
        }
        Err(error) => finding(&error),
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
        let checks = Checks::open(folder.path()).expect("opens");
        checks.note(volume, Some(check.clone())).expect("notes");
        let checks = Checks::open(folder.path()).expect("opens");
        assert_eq!((checks.of(volume), checks.damage(volume)), (Some(check.clone()), check.damage));
        checks.note(volume, None).expect("forgets");
        assert_eq!(Checks::open(folder.path()).expect("opens").of(volume), None);
    }
}
