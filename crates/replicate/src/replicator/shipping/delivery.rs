//! Sends shipments to one replica, in their order. They wait for one that is away, so that it returns without a gap.

use std::collections::VecDeque;
use std::sync::Arc;

use flocker_base::{BootTime, StoreId, VolumeId};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::replicator::{Inner, ReplicateError};
use crate::session::{Right, SessionError, log};
use crate::wal::{Label, Shipment};

/// The most that waits for a replica. One that falls further behind has a gap until its next snapshot.
const MAX_SHIPMENTS: usize = 60;
const MAX_PACKED_BYTES: usize = 64 << 20;

/// A shipment, and a time whose writes are all in it or before it.
pub(super) type Outgoing = (Shipment, Option<BootTime>);

/// The shipments that a replica has not acknowledged, oldest first.
#[derive(Debug, Default)]
pub(super) struct Backlog(VecDeque<Arc<Outgoing>>);

impl Backlog {
    pub(super) fn push(&mut self, outgoing: Arc<Outgoing>) {
        self.0.push_back(outgoing);
        while self.0.len() > MAX_SHIPMENTS || self.packed_bytes() > MAX_PACKED_BYTES {
            self.0.pop_front();
        }
    }

    fn packed_bytes(&self) -> usize {
        self.0.iter().map(|outgoing| outgoing.0.packed.len()).sum()
    }
}

/// It never returns.
pub(super) async fn deliver(
    inner: Arc<Inner>,
    volume: VolumeId,
    to: StoreId,
    backlog: watch::Sender<Backlog>,
) {
    let mut changes = backlog.subscribe();
    let mut failures = 0;
    loop {
        let oldest = changes.borrow_and_update().0.front().cloned();
        let Some(outgoing) = oldest else {
            changes.changed().await.ok();
            continue;
        };
        let Err(error) = push(&inner, volume, to, &outgoing).await else {
            failures = 0;
            backlog.send_modify(|waiting| waiting.0.retain(|other| !Arc::ptr_eq(other, &outgoing)));
            continue;
        };
        tracing::debug!(%volume, %to, %error, "cannot ship the log to a replica");
        failures += 1;
        let pause = inner.config.schedule.back_off(failures, u64::from(inner.guid()[0]));
        if matches!(error, ReplicateError::Session { source: SessionError::Refused { .. }, .. }) {
            sleep(pause).await;
        } else {
            // Each new shipment is a reason to see whether the replica is back.
            timeout(pause, changes.changed()).await.ok();
        }
    }
}

/// Sends a shipment, unless the replica has its records in a snapshot.
async fn push(
    inner: &Inner,
    volume: VolumeId,
    to: StoreId,
    (shipment, complete_at): &Outgoing,
) -> Result<(), ReplicateError> {
    let Label { chain, contained_in, .. } = shipment.label;
    let acked = inner.progress.borrow().get(&volume).and_then(|it| it.replicas.get(&to)?.acked);
    if acked >= Some(contained_in) {
        return Ok(());
    }
    let right = Right::Master(&*inner.fence, contained_in.epoch);
    let outlet = inner.outlet(to);
    let mut link = inner.link(to).await?;
    let session = log::push(&mut link, &*inner.backend, volume, shipment, &right, &outlet);
    let recovers = inner.bounded(volume, to, session).await?;
    if let Some(at) = complete_at.filter(|_| recovers) {
        inner.shipping.with_ledger(volume, |ledger| ledger.acknowledged(chain, to, at));
        inner.tell_cover(volume);
    }
    Ok(())
}
