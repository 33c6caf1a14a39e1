//! Freezes a service for the end of a snapshot and resumes it afterwards, and tells the guard about
//! renewed leases.
//!
//! ```text
//!   snapshot ─ freeze, thaw ─▶ Freezer ─▶ engine: frozen, or left to the guard ─┐
//!   leases ──▶ Renewal ─ deadlines, services to resume ─▶ guard                 │
//!                 ▲                                                             │
//!                 └─────────── services that the guard has yet to resume ◀──────┘
//! ```
//!
//! A service with a valid lease never stays frozen outside a snapshot: the request to resume it is
//! repeated until the guard confirms it. The agent never resumes a service whose lease has expired.

use std::collections::HashSet;
use std::sync::{Arc, Mutex};

use flocker_base::sync::locked;
use flocker_base::{BootTime, Epoch, ServiceId};
use flocker_engine::guard::{Extension, Guard, GuardError};
use flocker_engine::{Engine, EngineError, Hold, Stop};
use flocker_replicate::Quiesce;

/// The services that are held for a snapshot at this moment.
pub type Snapshotting = Arc<Mutex<HashSet<ServiceId>>>;

/// Holds one service still.
pub struct Freezer {
    /// Where it runs.
    pub engine: Arc<dyn Engine>,
    /// Where it is noted meanwhile.
    pub snapshotting: Snapshotting,
    /// Which it is.
    pub service: ServiceId,
    /// Whether its volume's lease stands at this moment.
    pub lease_stands: Box<dyn Fn() -> bool + Send + Sync>,
    /// Whether it is sure at this moment that nothing else uses its volume, or is being started with it.
    pub is_alone: Box<dyn Fn() -> bool + Send + Sync>,
}

impl std::fmt::Debug for Freezer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Freezer").field(&self.service).finish()
    }
}

impl Quiesce for Freezer {
    fn freeze(&self) -> bool {
        // Told first: the guard must not thaw what is frozen for a snapshot.
        locked(&self.snapshotting).insert(self.service);
        match self.engine.freeze(self.service, Hold::Snapshot) {
            // A service that does not run does not write.
            Ok(()) | Err(EngineError::NotHere { .. }) => true,
            Err(error) => {
                tracing::warn!(%error, "taking the snapshot without freezing the service");
                self.thaw();
                false
            }
        }
    }

    /// Lets the service run on if its lease stands. If not, or if that fails, the guard is to do it.
    fn thaw(&self) {
        locked(&self.snapshotting).remove(&self.service);
        if (self.lease_stands)() {
            match self.engine.thaw(self.service, Hold::Snapshot) {
                Ok(()) | Err(EngineError::NotHere { .. }) => return,
                Err(error) => {
                    tracing::warn!(
                        %error,
                        "cannot thaw a service after a snapshot; the guard will thaw it"
                    );
                }
            }
        }
        // One that has ended meanwhile is in nobody's hands.
        drop(self.engine.hand_over(self.service));
    }

    fn is_idle(&self) -> bool {
        (self.is_alone)() && self.engine.is_still(self.service)
    }
}

/// What one look at the leases has to tell the guard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Renewal {
    extensions: Vec<Extension>,
    stops: Vec<(ServiceId, Stop)>,
}

impl Renewal {
    /// Adds that a service may run until then under this epoch; with the stop that the guard has yet to
    /// end, if there is one.
    pub fn add(
        &mut self,
        (service, epoch): (ServiceId, Epoch),
        (freeze_at, deadline): (BootTime, BootTime),
        stop: Option<Stop>,
        snapshotting: &Snapshotting,
    ) {
        let keep_frozen = locked(snapshotting).contains(&service);
        let stop = stop.filter(|_| !keep_frozen);
        self.stops.extend(stop.map(|stop| (service, stop)));
        let resume = stop.is_some();
        self.extensions.push(Extension {
            service,
            epoch,
            freeze_at,
            deadline,
            keep_frozen,
            resume,
        });
    }

    /// Tells the guard, and the engine of what the guard has let run on. Answers the services that it could
    /// not move; their stops, and those it was not told of, stay open.
    ///
    /// # Errors
    /// Any [`GuardError`]; the old deadlines then stand.
    pub async fn tell(
        self,
        guard: &Guard,
        engine: &dyn Engine,
    ) -> Result<Vec<ServiceId>, GuardError> {
        if self.extensions.is_empty() {
            return Ok(Vec::new());
        }
        let unmoved = guard.extend(self.extensions).await?;
        for (service, stop) in self.stops {
            if !unmoved.contains(&service) {
                // One that has ended meanwhile is held no more.
                drop(engine.resumed(service, stop));
            }
        }
        Ok(unmoved)
    }
}
