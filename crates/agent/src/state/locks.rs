//! Per-volume operation locks. One operation at a time holds a volume's lock, and it may pause
//! reconciliation of that volume. Reconciliation has a slot of its own, for one step at a time.
//! Dropping a guard releases what it holds.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex, Weak};

use flocker_api::{ApiError, ErrorCode};
use flocker_base::sync::locked;
use flocker_base::{BootTime, VolumeId};

use super::wakeups::Wake;

/// The holder of a volume's lock.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text} is in progress ({step})")]
pub struct Operation {
    /// Its number, unique on this node since its start.
    pub number: u64,
    /// What it is, with its subject, for people.
    pub text: String,
    /// The step that it is at.
    pub step: String,
    /// When it began.
    pub began: BootTime,
    /// Whether the reconcile loop has to leave the volume alone.
    pub(crate) paused: bool,
}

impl From<Operation> for ApiError {
    fn from(other: Operation) -> Self {
        Self::new(ErrorCode::Busy, other.to_string()).hint("wait for it to finish: flocker status")
    }
}

/// The locks of all volumes.
#[derive(Clone, Debug)]
pub struct VolumeLocks {
    held: Arc<Mutex<LockTable>>,
    wake: Arc<Wake>,
    placing: Arc<[tokio::sync::Mutex<()>; PLACING]>,
}

/// Volumes share so many locks: each is held for as long as the map takes to write.
const PLACING: usize = 64;

#[derive(Debug, Default)]
struct LockTable {
    volumes: HashMap<VolumeId, Operation>,
    stepping: BTreeSet<VolumeId>,
    recovering: HashMap<VolumeId, Weak<()>>,
    next: u64,
}

impl VolumeLocks {
    /// No volume is in hand. `wake` is told when a hand opens.
    pub fn new(wake: Arc<Wake>) -> Self {
        let placing = Arc::new(std::array::from_fn(|_| tokio::sync::Mutex::default()));
        Self { held: Arc::default(), wake, placing }
    }

    /// Waits until nobody else on this node is telling the mesh where the volume is: two that began from the same
    /// announcement would give the next one's number to different words.
    pub async fn placing(&self, volume: VolumeId) -> tokio::sync::MutexGuard<'_, ()> {
        let last = volume.as_bytes().last().copied().unwrap_or_default();
        self.placing[usize::from(last) % PLACING].lock().await
    }

    /// Takes the volume, or says what has it.
    pub fn acquire(
        &self,
        volume: VolumeId,
        text: String,
        now: BootTime,
    ) -> Result<VolumeLock, Operation> {
        let mut held = self.lock();
        if let Some(other) = held.volumes.get(&volume) {
            return Err(other.clone());
        }
        held.next += 1;
        let operation = Operation {
            number: held.next,
            text,
            step: "starting".to_owned(),
            began: now,
            paused: false,
        };
        held.volumes.insert(volume, operation);
        drop(held);
        Ok(VolumeLock { locks: self.clone(), volume })
    }

    /// Keeps other steps from the volume. `None` while one is under way.
    pub fn begin_step(&self, volume: VolumeId) -> Option<StepGuard> {
        let is_free = self.lock().stepping.insert(volume);
        is_free.then(|| StepGuard { locks: self.clone(), volume })
    }

    /// Excludes other recoveries of the volume, which lock it only for some steps. `None` while one is under way.
    pub fn begin_recovery(&self, volume: VolumeId) -> Option<Arc<()>> {
        let mut held = self.lock();
        held.recovering.retain(|_, guard| guard.strong_count() > 0);
        let guard = (!held.recovering.contains_key(&volume)).then(Arc::default)?;
        held.recovering.insert(volume, Arc::downgrade(&guard));
        Some(guard)
    }

    pub fn has_step(&self, volume: VolumeId) -> bool {
        self.lock().stepping.contains(&volume)
    }

    pub fn holder(&self, volume: VolumeId) -> Option<Operation> {
        self.lock().volumes.get(&volume).cloned()
    }

    /// Whether the volume has to be left alone.
    pub fn is_paused(&self, volume: VolumeId) -> bool {
        self.lock().volumes.get(&volume).is_some_and(|o| o.paused)
    }

    /// Whether an operation has the volume in hand, whatever it lets happen to it meanwhile.
    pub fn is_locked(&self, volume: VolumeId) -> bool {
        self.lock().volumes.contains_key(&volume)
    }

    pub fn all(&self) -> Vec<Operation> {
        let mut all: Vec<_> = self.lock().volumes.values().cloned().collect();
        all.sort_by_key(|o| o.number);
        all
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, LockTable> {
        locked(&self.held)
    }
}

/// A step of the reconcile loop, or other short work that excludes one.
#[derive(Debug)]
pub struct StepGuard {
    locks: VolumeLocks,
    pub volume: VolumeId,
}

impl Drop for StepGuard {
    fn drop(&mut self) {
        self.locks.lock().stepping.remove(&self.volume);
        self.locks.wake.for_volume(self.volume);
    }
}

/// An operation's lock on a volume.
#[derive(Debug)]
pub struct VolumeLock {
    locks: VolumeLocks,
    pub volume: VolumeId,
}

impl VolumeLock {
    /// From now on the reconcile loop leaves the volume alone.
    pub fn pause_reconcile(&self) {
        if let Some(operation) = self.locks.lock().volumes.get_mut(&self.volume) {
            operation.paused = true;
        }
    }

    pub fn set_step(&self, step: &str) {
        if let Some(operation) = self.locks.lock().volumes.get_mut(&self.volume) {
            step.clone_into(&mut operation.step);
        }
    }
}

impl Drop for VolumeLock {
    fn drop(&mut self) {
        self.locks.lock().volumes.remove(&self.volume);
        self.locks.wake.for_volume(self.volume);
    }
}

#[cfg(test)]
mod tests {
    use flocker_base::WallTime;

    use super::*;

    #[test]
    fn a_volume_is_in_one_hand_until_that_opens() {
        let locks = VolumeLocks::new(Arc::default());
        let volume = VolumeId::new(WallTime::from_millis(1), [1; 10]);
        let lock = locks.acquire(volume, "move a".into(), BootTime::ZERO).expect("free");
        lock.set_step("draining");
        let other = locks.acquire(volume, "move b".into(), BootTime::ZERO).expect_err("taken");
        assert_eq!((other.text.as_str(), other.step.as_str()), ("move a", "draining"));
        assert!(!locks.is_paused(volume));
        lock.pause_reconcile();
        assert!(locks.is_paused(volume));
        drop(lock);
        assert!(!locks.is_paused(volume) && locks.all().is_empty());
    }
}
