//! Brings replicas up to date: sends them what they lack, or has them get it from one another.

use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use flocker_base::sync::locked;
use flocker_base::{StoreId, VolumeId};
use tokio::time::timeout;

use super::history::CurrentStream;
use super::rejected_bases::Refusals;
use super::schedule::Event;
use super::{Inner, ReplicateError, Replicator, Turn};
use crate::model::{Guid, SnapshotInfo};
use crate::session::{self, Delivered, Ending, Outlet, Source};

/// Time between two looks whether a turn is wanted by another.
const LOOK_ROUND: Duration = Duration::from_millis(50);

/// What is sent of a volume to a peer. Until it is there it is not pruned here.
pub(super) struct Outgoing {
    from: Replicator,
    volume: VolumeId,
    to: StoreId,
    outlet: Outlet,
    _counted: CurrentStream,
}

impl Source for Outgoing {
    fn outlet(&self) -> &Outlet {
        &self.outlet
    }

    fn keep(&self, base: Option<Guid>, snapshot: Guid) -> Box<dyn Send> {
        if base.is_none() {
            self.from.inner.tell(Event::ExtentIndex(self.volume, self.to, snapshot));
        }
        let both = base.into_iter().chain([snapshot]);
        Box::new(both.map(|guid| self.from.keep(self.volume, guid)).collect::<Vec<_>>())
    }

    fn acknowledged(&self, snapshot: &SnapshotInfo) {
        self.from.inner.tell(Event::Acknowledged(self.volume, self.to, snapshot.clone()));
    }

    fn named(&self) -> Vec<Guid> {
        self.from.inner.named_pins(self.volume).map(|(_, named)| named).unwrap_or_default()
    }

    fn is_usable(&self, base: Guid) -> bool {
        let (volume, to, inner) = (self.volume, self.to, &self.from.inner);
        let usable = inner.refusals().is_usable(inner.clock.boot(), (volume, to), base);
        if !usable {
            tracing::warn!(
                %volume, %to,
                "incremental changes do not apply to a replica: falling back to a full transfer"
            );
        }
        usable
    }

    fn ended(&self, base: Option<Guid>, ending: Ending) {
        let inner = &self.from.inner;
        inner.refusals().note(inner.clock.boot(), (self.volume, self.to), base, ending);
    }
}

impl Inner {
    fn refusals(&self) -> MutexGuard<'_, Refusals> {
        locked(&self.refusals)
    }

    pub(super) fn source(self: &Arc<Self>, volume: VolumeId, to: StoreId) -> Outgoing {
        Outgoing {
            from: Replicator { inner: Arc::clone(self) },
            volume,
            to,
            outlet: self.outlet(to),
            _counted: CurrentStream::begin(&self.current_streams),
        }
    }

    /// Sends a replica what it lacks.
    pub(super) async fn send(
        self: &Arc<Self>,
        volume: VolumeId,
        to: StoreId,
    ) -> Result<Delivered, ReplicateError> {
        let turn = self.turn(volume, Turn::Stream(to));
        let _turn = turn.lock().await;
        let stream = self.open(to).await?;
        let (config, source) = (self.config.session.clone(), self.source(volume, to));
        let session = session::push(stream, config, &self.backend, &*self.fence, volume, &source);
        self.bounded(volume, to, session).await
    }

    /// Has a replica fetch what another replica has got already. It gives way to a push, which may be a
    /// move's last.
    pub(super) async fn relay(
        &self,
        volume: VolumeId,
        to: StoreId,
        relay: StoreId,
    ) -> Result<Delivered, ReplicateError> {
        let turn = self.turn(volume, Turn::Stream(to));
        let _turn = turn.lock().await;
        let passing = Box::pin(async {
            let stream = self.open(to).await?;
            let (config, fence) = (self.config.session.clone(), &*self.fence);
            let session = session::relay(stream, config, &self.backend, fence, volume, relay);
            self.bounded(volume, to, session).await
        });
        let known = self.progress.borrow().get(&volume).and_then(|p| p.replicas.get(&to)?.acked);
        // A first copy takes as long as it takes.
        let within = if known.is_some() { self.config.limits.relay } else { Duration::MAX };
        tokio::select! {
            outcome = timeout(within, passing) => {
                outcome.unwrap_or(Err(ReplicateError::TooLate { volume, within }))
            }
            () = is_wanted(&turn) => Err(ReplicateError::GaveWay(volume)),
        }
    }
}

/// Returns once another than who has this turn wants it.
pub(super) async fn is_wanted(turn: &Arc<tokio::sync::Mutex<()>>) {
    // All turns are kept in one place, and this one by who has it.
    while Arc::strong_count(turn) <= 2 {
        tokio::time::sleep(LOOK_ROUND).await;
    }
}
