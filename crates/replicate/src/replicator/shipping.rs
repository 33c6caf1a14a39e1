//! Ships the log of each PostgreSQL server that runs on a volume of which this node is master (docs/adr/0082).
//!
//! ```text
//!   a new snapshot ──► is there a server? ──► read its log twice a second ──► a queue for each replica
//!                                                        │                              │
//!   the schedule ◄── no snapshot is needed yet ◄────── ledger ◄──── "I can recover" ◄───┘
//! ```
//!
//! Whatever fails here leaves the volume to its snapshots, which wait only on the replicas' own word.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use flocker_base::sync::locked;
use flocker_base::{BootTime, Epoch, Head, StoreId, VolumeId, WallTime};
use tokio::sync::{Semaphore, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{MissedTickBehavior, sleep};
use tokio_util::sync::CancellationToken;

use super::error::into_backend;
use super::schedule::Event;
use super::{Inner, ReplicateError, Replicator};
use crate::error::BackendError;
use crate::model::{Ancestor, Duty, Guid, SnapshotInfo};
use crate::session::wire::Link;
use crate::session::{blocking, log};
use crate::transport::Stream;
use crate::wal::{Base, Batch, Label, Reading, Shipment, Tail, Unfit};

mod delivery;
mod ledger;

use delivery::{Backlog, deliver};
use ledger::{Cover, Ledger};

const READ_EVERY: Duration = Duration::from_millis(500);
/// The wait after a failover, whose files look like a running server's. It keeps a useless read of the log out of it.
const FAILOVER_DELAY: Duration = Duration::from_secs(2);
/// A server that does not run yet is looked for so many times, and then again after the next snapshot.
const MAX_ATTEMPTS: usize = 20;
/// The wait after a gap. The next attempt reads the log from its last checkpoint, and may meet the same obstacle.
const GAP_DELAY: Duration = Duration::from_secs(10);
/// Volumes that are searched at the same time.
const SEARCHES: usize = 4;
/// How long a new master waits for the log that other replicas have.
const GATHER_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub(super) struct Shipping {
    state: Mutex<State>,
    searches: Semaphore,
}

#[derive(Debug, Default)]
struct State {
    ledgers: BTreeMap<VolumeId, Ledger>,
    /// A volume for each snapshot that is being taken.
    taking: Vec<VolumeId>,
    /// The volumes whose next search follows a failover.
    failed_over: BTreeSet<VolumeId>,
    /// Each is cancelled by the first write since its volume was last watched.
    writes: BTreeMap<VolumeId, CancellationToken>,
}

/// What a volume's log is shipped under. A change begins a new chain.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Terms {
    epoch: Epoch,
    /// A replica that gets its snapshots from another gets no log: a region is sent its data once.
    replicas: Vec<StoreId>,
}

impl Shipping {
    pub(super) fn new() -> Self {
        Self { state: Mutex::default(), searches: Semaphore::new(SEARCHES) }
    }

    /// Runs `take`, and makes its snapshot a base of the volume's chain.
    pub(super) fn around_snapshot(
        &self,
        volume: VolumeId,
        now: BootTime,
        take: impl FnOnce() -> Result<Option<SnapshotInfo>, BackendError>,
    ) -> Result<Option<SnapshotInfo>, BackendError> {
        let began = {
            let mut state = locked(&self.state);
            state.taking.push(volume);
            state.ledgers.get(&volume).map(|ledger| ledger.mark(now))
        };
        let taken = take();
        let mut state = locked(&self.state);
        if let Some(at) = state.taking.iter().position(|other| *other == volume) {
            state.taking.swap_remove(at);
        }
        if let Some((ledger, began)) = state.ledgers.get_mut(&volume).zip(began)
            && let Ok(Some(snapshot)) = &taken
        {
            ledger.snapshotted(began, snapshot);
        }
        taken
    }

    /// Says that a watch has begun, which cancels this token at the volume's next write. It replaces the last watch.
    pub(super) fn watched(&self, volume: VolumeId, written: CancellationToken) {
        let replaced = locked(&self.state).writes.insert(volume, written);
        if let Some(replaced) = replaced {
            replaced.cancel();
        }
    }

    fn with_ledger<T>(&self, volume: VolumeId, work: impl FnOnce(&mut Ledger) -> T) -> Option<T> {
        locked(&self.state).ledgers.get_mut(&volume).map(work)
    }
}

impl Terms {
    fn of(duty: &Duty) -> Option<Self> {
        let direct = duty.targets.iter().filter(|target| !duty.relays.contains_key(target));
        let replicas: Vec<_> = direct.copied().collect();
        (duty.early && !replicas.is_empty()).then_some(Self { epoch: duty.epoch, replicas })
    }
}

impl Replicator {
    /// Whether a shipped log stands in for the volume's snapshots now, so that they are further apart than its interval.
    #[must_use]
    pub fn defers_snapshots(&self, volume: VolumeId) -> bool {
        self.inner.cover(volume).until > self.inner.clock.boot()
    }

    /// The identities of the shipped logs here that the volume's master has too, for
    /// [`crate::Destroy::OnlyIfHeldElsewhere`]. `lineage` is the master's, and `epoch` the one in which it leads.
    ///
    /// # Errors
    /// What the backend said.
    pub async fn logs_of_master(
        &self,
        volume: VolumeId,
        lineage: Vec<Ancestor>,
        epoch: Option<Epoch>,
    ) -> Result<Vec<Guid>, ReplicateError> {
        let chains = blocking(&self.inner.backend, move |backend| {
            let spool = backend.shipped_log(volume)?;
            spool.map_or(Ok(Vec::new()), |spool| spool.chains_in(&lineage, epoch))
        });
        chains.await.map_err(into_backend)
    }

    /// Prepares a failover: fetches the shipped log that these replicas have beyond this node's. Returns when the last
    /// of the log was read that a promotion will add to the newest snapshot, if it will add any.
    ///
    /// A replica that does not answer in time keeps its log, which becomes a branch if this node lacked some of it.
    pub async fn gather_log(&self, volume: VolumeId, replicas: &[StoreId]) -> Option<WallTime> {
        let inner = &self.inner;
        locked(&inner.shipping.state).failed_over.insert(volume);
        let spool =
            blocking(&inner.backend, move |backend| backend.shipped_log(volume)).await.ok()??;
        let own = Arc::clone(&spool);
        let end_of_log = blocking(&inner.backend, move |backend| {
            if own.is_used() { log::end_of_log(backend, &own, volume) } else { Ok(None) }
        });
        let (base, last) = end_of_log.await.ok()??;
        let position = last.map_or(0, |last| last.end);
        let mut pulls = JoinSet::new();
        for from in replicas.iter().copied() {
            let inner = Arc::clone(inner);
            pulls.spawn(async move {
                let pull = async {
                    let mut link = inner.link(from).await?;
                    let session = log::pull(&mut link, &inner.backend, volume, base, position);
                    inner.bounded(volume, from, session).await
                };
                let late = ReplicateError::TooLate { volume, within: GATHER_TIMEOUT };
                if let Err(error) =
                    tokio::time::timeout(GATHER_TIMEOUT, pull).await.unwrap_or(Err(late))
                {
                    tracing::warn!(%volume, %from, %error, "cannot fetch a replica's shipped log");
                }
            });
        }
        while pulls.join_next().await.is_some() {}
        let last =
            blocking(&inner.backend, move |backend| log::recoverable(backend, &spool, volume));
        Some(last.await.ok()??.read_at)
    }
}

impl Inner {
    /// What a volume's shipped log does for it now.
    pub(super) fn cover(&self, volume: VolumeId) -> Cover {
        let duty = self.duties.borrow().get(&volume).filter(|duty| duty.early).cloned();
        let cover = duty.and_then(|duty| {
            self.shipping
                .with_ledger(volume, |ledger| ledger.cover(&duty.targets, duty.max_deferral))
        });
        cover.flatten().unwrap_or_default()
    }

    fn tell_cover(&self, volume: VolumeId) {
        let Cover { complete_at, until } = self.cover(volume);
        self.tell(Event::Covered { volume, complete_at, until });
    }

    /// Ends the volume's chain, and begins another if there is a ledger.
    fn set_chain(&self, volume: VolumeId, ledger: Option<Ledger>) {
        let mut state = locked(&self.shipping.state);
        let ended = state.ledgers.remove(&volume);
        state.ledgers.extend(ledger.map(|ledger| (volume, ledger)));
        drop(state);
        if ended.is_some() {
            self.tell_cover(volume);
        }
    }

    /// Returns when the volume's newest snapshot is another. Cancel safe.
    async fn head_leaves(&self, volume: VolumeId, head: Option<(Head, WallTime)>) {
        let mut heads = self.heads.subscribe();
        drop(heads.wait_for(|heads| heads.get(&volume).copied() != head).await);
    }

    async fn link(&self, peer: StoreId) -> Result<Link<Box<dyn Stream>>, ReplicateError> {
        Ok(Link::new(self.open(peer).await?, self.config.session.clone()))
    }

    /// Enters a batch in the ledger.
    fn label(
        &self,
        volume: VolumeId,
        batch: &Batch,
        bases: Vec<Base>,
        read_at: WallTime,
    ) -> Option<Label> {
        let mut state = locked(&self.shipping.state);
        let taking = state.taking.iter().filter(|other| **other == volume).count() as u64;
        let newest = self.heads.borrow().get(&volume).map_or(Head::NONE, |(head, _)| *head);
        let ledger = state.ledgers.get_mut(&volume)?;
        Some(Label {
            chain: ledger.chain,
            layout: batch.layout.clone(),
            start: batch.start,
            end: batch.end,
            bases,
            read_at,
            contained_in: ledger.shipped(self.clock.boot(), batch.end, newest, taking),
        })
    }
}

/// Looks for a server in each volume that has had a snapshot since the last attempt. It never returns.
pub(super) async fn run(inner: &Arc<Inner>) {
    let mut heads = inner.heads.subscribe();
    let mut duties = inner.duties.subscribe();
    let mut tasks = JoinSet::new();
    let mut attempts = BTreeMap::<VolumeId, (Terms, Option<Head>, AbortHandle)>::new();
    loop {
        let newest = Arc::clone(&heads.borrow_and_update());
        let wanted: BTreeMap<VolumeId, Terms> = (duties.borrow_and_update().iter())
            .filter_map(|(volume, duty)| Some((*volume, Terms::of(duty)?)))
            .collect();
        attempts.retain(|volume, (.., task)| wanted.contains_key(volume) || !task.is_finished());
        locked(&inner.shipping.state)
            .writes
            .retain(|volume, _| attempts.contains_key(volume) || wanted.contains_key(volume));
        for (volume, terms) in wanted {
            let head = newest.get(&volume).map(|(head, _)| *head);
            let is_due = attempts.get(&volume).is_none_or(|(tried, at, task)| {
                task.is_finished() && (*tried != terms || *at != head)
            });
            if is_due {
                let task = tasks.spawn(ship(Arc::clone(inner), volume, terms.clone()));
                attempts.insert(volume, (terms, head, task));
            }
        }
        sleep(READ_EVERY).await;
        tokio::select! {
            biased;
            Some(_) = tasks.join_next() => while tasks.try_join_next().is_some() {},
            _ = heads.changed() => {}
            _ = duties.changed() => {}
        }
    }
}

/// Ships the log of the server in a volume, if it has one, until it stays down or the terms change.
async fn ship(inner: Arc<Inner>, volume: VolumeId, terms: Terms) {
    let has_failed_over = locked(&inner.shipping.state).failed_over.remove(&volume);
    if has_failed_over {
        sleep(FAILOVER_DELAY).await;
    }
    for _ in 0..MAX_ATTEMPTS {
        match ship_one_run(&inner, volume, &terms).await {
            Err(Unfit::Stopped | Unfit::NotPrimary | Unfit::Restarted) => sleep(READ_EVERY).await,
            Err(Unfit::Gap) => return sleep(GAP_DELAY).await,
            _ => return,
        }
    }
}

/// Ships the log of the server that runs now.
async fn ship_one_run(inner: &Arc<Inner>, volume: VolumeId, terms: &Terms) -> Result<(), Unfit> {
    // The semaphore is never closed; if it were, one more search does no harm.
    let place = inner.shipping.searches.acquire().await.ok();
    let opened = blocking(&inner.backend, move |backend| match backend.shipped_log(volume)? {
        Some(_) => Ok(backend.live(volume)?.map(Tail::open)),
        None => Ok(None),
    });
    let Ok(Some(opened)) = opened.await else { return Ok(()) };
    drop(place);
    let tail =
        opened.inspect_err(|why| tracing::debug!(%volume, %why, "log shipping is not possible"))?;
    tracing::info!(%volume, "log shipping begins");
    let mut backlogs = Vec::new();
    let mut deliveries = JoinSet::new();
    for to in &terms.replicas {
        let backlog = watch::Sender::new(Backlog::default());
        deliveries.spawn(deliver(Arc::clone(inner), volume, *to, backlog.clone()));
        backlogs.push(backlog);
    }
    let followed = follow(inner, volume, terms, tail, &backlogs).await;
    inner.set_chain(volume, None);
    followed.inspect_err(|why| tracing::info!(%volume, %why, "log shipping ends"))
}

async fn follow(
    inner: &Inner,
    volume: VolumeId,
    terms: &Terms,
    mut tail: Tail,
    backlogs: &[watch::Sender<Backlog>],
) -> Result<(), Unfit> {
    let mut ticks = tokio::time::interval(READ_EVERY);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut named: Vec<Base> = Vec::new();
    let mut duties = inner.duties.subscribe();
    loop {
        ticks.tick().await;
        if duties.borrow_and_update().get(&volume).and_then(Terms::of).as_ref() != Some(terms) {
            return Ok(());
        }
        if inner.fence.may_write(volume) != Some(terms.epoch) {
            continue;
        }
        let written = locked(&inner.shipping.state).writes.get(&volume).cloned();
        let head = inner.heads.borrow().get(&volume).copied();
        // Only a read that begins after a snapshot shows that the chain has outlasted it.
        let known = inner.shipping.with_ledger(volume, |it| (it.bases(), it.is_ahead_of_base()));
        let (bases, is_ahead) = known.unwrap_or_default();
        let wants_batch = is_ahead && bases != named;
        let began = inner.clock.boot();
        let read_at = inner.clock.wall();
        let read = tokio::task::spawn_blocking(move || (tail.read(wants_batch), tail));
        let reading;
        (reading, tail) = read.await.map_err(std::io::Error::other)?;
        match reading? {
            Reading::Nothing => {
                let Some(written) = written else { continue };
                // A write that is not reported shows in the next snapshot.
                tokio::select! {
                    biased;
                    () = written.cancelled() => {}
                    () = inner.head_leaves(volume, head) => {}
                    _ = duties.changed() => {}
                }
            }
            Reading::Skipping => {
                inner.set_chain(volume, None);
                ticks.reset_immediately();
            }
            Reading::NewChain(position) => {
                tracing::debug!(%volume, position, "log shipping waits for a snapshot");
                inner.set_chain(volume, Some(Ledger::new(inner.guid(), terms.epoch, position)));
                inner.tell(Event::BaseWanted(volume));
            }
            Reading::Records(batch) => {
                named.clone_from(&bases);
                let label = inner.label(volume, &batch, bases, read_at).ok_or(Unfit::Gap)?;
                let shipment = Shipment { label, packed: batch.packed };
                let outgoing = Arc::new((shipment, batch.is_all.then_some(began)));
                for backlog in backlogs {
                    backlog.send_modify(|waiting| waiting.push(Arc::clone(&outgoing)));
                }
                if !batch.is_all {
                    ticks.reset_immediately();
                }
            }
        }
    }
}
