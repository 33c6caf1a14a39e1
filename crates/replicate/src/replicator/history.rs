//! Copies earlier snapshots and branches between nodes, behind current data. The agent decides what is missing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use flocker_base::sync::locked;
use flocker_base::{StoreId, VolumeId};
use tokio::sync::watch;

use super::{Inner, ReplicateError, Replicator};
use crate::backend::history::Destination;
use crate::error::BackendError;
use crate::fence::Reason;
use crate::model::{Ancestor, Guid, SnapshotInfo};
use crate::session::wire::Link;
use crate::session::{self, Ending, Outlet, SessionError, Source};
use crate::transport::Stream;

/// The most streams of history that a node sends at once.
pub(super) const AT_ONCE: usize = 2;
/// How long each piece of history waits while current data is being sent. The limit lets a node that is always busy
/// still send about 2 MB of history a second.
const GIVE_WAY: Duration = Duration::from_millis(50);

/// How long a copy is remembered.
const COPY_REMEMBERED: Duration = Duration::from_secs(24 * 3600);

/// A snapshot to copy from another node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HistoryCopy {
    /// The snapshot.
    pub snapshot: SnapshotInfo,
    /// The node that has it.
    pub from: StoreId,
    /// Where it goes here.
    pub to: Destination,
}

/// Counts a stream of current data for as long as it lives.
#[derive(Debug)]
pub(super) struct CurrentStream(watch::Sender<usize>);

impl CurrentStream {
    pub(super) fn begin(count: &watch::Sender<usize>) -> Self {
        count.send_modify(|count| *count += 1);
        Self(count.clone())
    }
}

impl Drop for CurrentStream {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count -= 1);
    }
}

impl Replicator {
    /// The snapshots of a line, oldest first, that the volume's retention lets go. `None` while the time is not proven.
    #[must_use]
    pub fn expired(&self, volume: VolumeId, line: &[SnapshotInfo]) -> Option<BTreeSet<Guid>> {
        let retention = self.inner.retention(volume, BTreeMap::new())?;
        let named: BTreeMap<_, _> = self.inner.named_pins(volume).into_iter().collect();
        Some(retention.doomed(line, &named, &[]))
    }

    /// Copies a snapshot here, as changes to the nearest of `held` that the other node has too.
    ///
    /// # Errors
    /// [`ReplicateError`]. Nothing of the snapshot stays then.
    pub async fn copy_history(
        &self,
        copy: &HistoryCopy,
        held: &[Ancestor],
    ) -> Result<(), ReplicateError> {
        let mut bases = held.to_vec();
        bases.sort_by_key(|base| base.head.seq.0.abs_diff(copy.snapshot.head.seq.0));
        match self.copy_on(copy, &bases).await {
            // The base may be damaged here.
            Err(ReplicateError::Session {
                source: SessionError::Backend(BackendError::BadStream { .. }),
                ..
            }) => self.copy_on(copy, &[]).await?,
            outcome => outcome?,
        }
        let now = self.inner.clock.boot();
        let mut copied = locked(&self.inner.copied);
        copied.retain(|_, at| now < *at + COPY_REMEMBERED);
        copied.insert((copy.snapshot.volume, copy.snapshot.guid), now);
        Ok(())
    }

    /// How long ago this snapshot was copied here, if that was within a day and the volume has not been made anew since.
    #[must_use]
    pub fn copied_ago(&self, snapshot: &SnapshotInfo) -> Option<Duration> {
        let at = *locked(&self.inner.copied).get(&(snapshot.volume, snapshot.guid))?;
        Some(self.inner.clock.boot().saturating_since(at)).filter(|ago| *ago < COPY_REMEMBERED)
    }

    async fn copy_on(&self, copy: &HistoryCopy, bases: &[Ancestor]) -> Result<(), ReplicateError> {
        let inner = &self.inner;
        let volume = copy.snapshot.volume;
        let mut link = Link::new(inner.open(copy.from).await?, inner.config.session.clone());
        let session = async {
            let asking = session::history::ask(&mut link, &*inner.backend, &copy.snapshot, bases);
            let header = asking.await?;
            let _base = header.base.map(|base| self.keep(volume, base));
            let taken =
                session::history::take(&mut link, &inner.backend, header, copy.to.clone()).await;
            if let Err(error @ SessionError::Backend(_)) = &taken {
                link.refuse(error).await;
            }
            taken
        };
        inner.bounded(volume, copy.from, session).await
    }
}

/// Serves a node that asks for an earlier snapshot or a branch.
pub(super) async fn serve(
    inner: &Arc<Inner>,
    to: StoreId,
    link: &mut Link<Box<dyn Stream>>,
    volume: VolumeId,
    snapshot: Guid,
) -> Result<(), SessionError> {
    let Ok(_place) = inner.history.try_acquire() else {
        let text = "this node is sending other history: try again later".to_owned();
        link.refuse(&SessionError::Refused { reason: Reason::Busy, text }).await;
        return Ok(());
    };
    let from = Replicator { inner: Arc::clone(inner) };
    let source = History { from, volume, outlet: inner.outlet(to) };
    let given = session::history::give(link, &inner.backend, volume, snapshot, &source).await;
    if let Err(error) = &given {
        link.refuse(error).await;
    }
    given
}

/// The source of a stream of history.
struct History {
    from: Replicator,
    volume: VolumeId,
    outlet: Outlet,
}

#[async_trait]
impl Source for History {
    fn outlet(&self) -> &Outlet {
        &self.outlet
    }

    fn keep(&self, base: Option<Guid>, snapshot: Guid) -> Box<dyn Send> {
        let both = base.into_iter().chain([snapshot]);
        Box::new(both.map(|guid| self.from.keep(self.volume, guid)).collect::<Vec<_>>())
    }

    fn is_usable(&self, _base: Guid) -> bool {
        true
    }

    fn ended(&self, _base: Option<Guid>, _ending: Ending) {}

    fn is_history(&self) -> bool {
        true
    }

    async fn give_way(&self) {
        let mut current = self.from.inner.current_streams.subscribe();
        drop(tokio::time::timeout(GIVE_WAY, current.wait_for(|count| *count == 0)).await);
    }
}
