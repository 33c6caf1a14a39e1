//! How a service is prepared for a snapshot: the user's hooks, and freezing its writers. Only the
//! interfaces are here; the agent implements them.

use std::fmt::Debug;

use async_trait::async_trait;

/// Readies the service of one volume for a snapshot.
#[async_trait]
pub trait Hooks: Send + Sync + Debug {
    /// Whether there is anything to run now. Asked before each snapshot.
    fn wanted(&self) -> bool;

    /// Readies the service. It ends within a time of its own, whatever it runs.
    ///
    /// # Errors
    /// Why no snapshot is to be taken.
    async fn before(&self) -> Result<(), String>;

    /// Ends what [`Hooks::before`] began: called once after each call of that, whatever it answered
    /// and whatever became of the snapshot.
    async fn after(&self);
}

/// Nothing is to be run.
#[derive(Clone, Copy, Debug, Default)]
pub struct NoHooks;

#[async_trait]
impl Hooks for NoHooks {
    fn wanted(&self) -> bool {
        false
    }

    async fn before(&self) -> Result<(), String> {
        Ok(())
    }

    async fn after(&self) {}
}

/// Stops the writers of a volume for the moment in which a snapshot is completed.
pub trait Quiesce: Send + Sync + Debug {
    /// Stops them. `false` if they cannot be stopped: the snapshot is then taken all the same and
    /// a file written meanwhile may be torn in it.
    fn freeze(&self) -> bool;
    /// Lets them go on. Called once for each [`Quiesce::freeze`] that returned `true`.
    fn thaw(&self);
    /// Whether surely none of them runs at this moment, frozen or not. What was written before is then all there, and
    /// need not be read twice.
    fn is_idle(&self) -> bool {
        false
    }
    /// Whether a snapshot must show all files at one instant. Otherwise it may show what a power cut leaves: writes
    /// that were not synced can be missing from one file while later ones are in another.
    fn needs_one_instant(&self) -> bool {
        false
    }
    /// Whether the pause is shared with other volumes. The backend then freezes exactly once, even if nothing has
    /// changed, and captures the state during that pause. Both calls may block until the other volumes' snapshots
    /// get as far, so the backend must hold nothing that those need.
    fn is_coordinated(&self) -> bool {
        false
    }
    /// Whether a time limit has resumed the writers before [`Quiesce::thaw`]. A backend that copies files must ask
    /// after its last read, and discard the snapshot if so.
    fn has_expired(&self) -> bool {
        false
    }
}

/// The service, frozen for as long as this lives.
pub(crate) struct Frozen<'a>(Option<&'a dyn Quiesce>);

impl<'a> Frozen<'a> {
    pub(crate) fn new(quiesce: &'a dyn Quiesce) -> Self {
        Self(quiesce.freeze().then_some(quiesce))
    }

    /// Whether the writers could be stopped.
    pub(crate) const fn holds(&self) -> bool {
        self.0.is_some()
    }
}

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        if let Some(quiesce) = self.0 {
            quiesce.thaw();
        }
    }
}

/// Nothing writes, so nothing has to be stopped.
#[derive(Clone, Copy, Debug, Default)]
pub struct Still;

impl Quiesce for Still {
    fn freeze(&self) -> bool {
        true
    }

    fn thaw(&self) {}

    fn is_idle(&self) -> bool {
        true
    }
}
