//! The replicator: runs the schedule, takes snapshots, sends and fetches streams, and serves
//! those of peers.
//!
//! ```text
//!   set_duties ──► run: schedule core ──► snapshot / send / prune tasks ──► backend, session
//!                     ▲                                   │
//!                     └────────── what came of it ◄───────┘
//! ```
//!
//! One snapshot of a volume is taken at a time and one stream goes to a replica at a time, whoever
//! asks. A newer incoming stream for a volume takes the place of an older one.

use std::collections::{BTreeMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use flocker_base::{BootTime, Clock, Epoch, Head, StoreId, VolumeId, WallTime};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::backend::Backend;
use crate::bandwidth::{Bandwidth, BandwidthLimit};
use crate::error::BackendError;
use crate::fence::Fence;
use crate::model::{Duty, Guid, SnapshotInfo, VolumeProgress};
use crate::retention::Scale;
use crate::session::{self, Admit, Outlet, SessionConfig, SessionError, blocking};
use crate::transport::{Stream, Transport};

mod deferring;
mod driver;
mod early;
mod error;
mod history;
mod incoming;
mod limits;
mod pausing;
mod pruning;
mod rejected_bases;
mod relay;
mod schedule;
mod shipping;
mod snapshots;
mod thinning;
mod verify;

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "tests write the files that users would")]
mod tests;

pub use self::verify::{BeingRead, Reading};
pub use deferring::Deferred;
pub use error::ReplicateError;
use flocker_base::sync::locked;
pub use history::HistoryCopy;
use incoming::Incoming;
pub use limits::Limits;
pub use pausing::SnapshotPause;
use schedule::Event;
pub use schedule::ScheduleConfig;
use snapshots::Cause;
pub use snapshots::Taken;
pub use thinning::Thinned;

/// The right to change a copy that streams come in for.
pub struct Shut {
    _entered: incoming::Entered,
}

impl std::fmt::Debug for Shut {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Shut").finish_non_exhaustive()
    }
}

/// How the replicator works.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicatorConfig {
    /// Limits of one session.
    pub session: SessionConfig,
    /// When things are tried again and pruned.
    pub schedule: ScheduleConfig,
    /// Bounds on what runs at once.
    pub limits: Limits,
    /// How fast snapshots may leave this node.
    pub bandwidth: Vec<BandwidthLimit>,
    /// Whether no snapshot goes for its age before [`Replicator::agree_on_time`] says what time it is.
    pub clock_unproven: bool,
}

/// What each volume's newest snapshot here is, and when it was taken.
pub type Heads = BTreeMap<VolumeId, (Head, WallTime)>;

/// What this node is master of.
type Duties = BTreeMap<VolumeId, Duty>;

/// The handle to replication; clones share one state.
#[derive(Clone, Debug)]
pub struct Replicator {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    config: ReplicatorConfig,
    backend: Arc<dyn Backend>,
    fence: Arc<dyn Fence>,
    transport: Arc<dyn Transport>,
    clock: Arc<dyn Clock>,
    random: Mutex<StdRng>,
    /// What has been sent against the limits.
    bandwidth: Arc<Mutex<Bandwidth>>,
    duties: watch::Sender<Duties>,
    /// How each volume's snapshots are thinned out, if not as usual.
    scales: watch::Sender<BTreeMap<VolumeId, Scale>>,
    /// The snapshots that have a name, and are never thinned out.
    named: Mutex<BTreeMap<VolumeId, Vec<Guid>>>,
    heads: watch::Sender<Arc<Heads>>,
    progress: watch::Sender<Arc<BTreeMap<VolumeId, VolumeProgress>>>,
    events: mpsc::Sender<Event>,
    inbox: Mutex<Option<mpsc::Receiver<Event>>>,
    turns: Mutex<BTreeMap<(VolumeId, Turn), Arc<tokio::sync::Mutex<()>>>>,
    /// Snapshots for which services are readied: each goes on to its end.
    readied: TaskTracker,
    incoming: Incoming,
    shipping: Arc<shipping::Shipping>,
    refusals: Mutex<rejected_bases::Refusals>,
    /// The volumes of which no snapshot is taken for now.
    paused: Mutex<HashSet<VolumeId>>,
    /// Each volume's newest snapshot, if the schedule took it and nobody has asked for one since.
    interim: Mutex<BTreeMap<VolumeId, SnapshotInfo>>,
    /// Snapshots that are being read whole.
    read: Mutex<Vec<(VolumeId, Guid)>>,
    /// For each volume: the target of its last move, the snapshot sent there, and when its protection ends.
    move_bases: Mutex<BTreeMap<VolumeId, (StoreId, Guid, BootTime)>>,
    /// What people and the agent ask for does not wait for the schedule's places.
    asked: Semaphore,
    /// Those of these places that may be taken for long. The rest is for what is wanted soon, as a move's last snapshot
    /// is: its service stands still.
    asked_long: Semaphore,
    served: Semaphore,
    /// Places for the streams of history that are sent.
    history: Semaphore,
    /// How many streams of current data are being sent. History gives way to them.
    current_streams: watch::Sender<usize>,
    /// When each earlier snapshot was copied into the copy of its volume that is here now.
    copied: Mutex<BTreeMap<(VolumeId, Guid), BootTime>>,
    /// Places for those whose old snapshots are looked through.
    pruning: Semaphore,
    /// What the wall clock showed when others last agreed, and the boot clock with it.
    agreed: Mutex<Option<(WallTime, BootTime)>>,
}

/// What of a volume happens once at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Turn {
    Snapshot,
    /// A snapshot with all that is run round it.
    Hooks,
    /// A stream to this replica.
    Stream(StoreId),
}

/// What is wanted within less does not wait behind what may take longer.
const SOON: Duration = Duration::from_secs(60);
/// Events that wait for the run loop.
const INBOX: usize = 1024;

impl Replicator {
    /// A replicator on this backend. Reads what is held, so it blocks on the disk. A volume that
    /// cannot be read is logged and left out of the heads.
    ///
    /// # Errors
    /// If the backend cannot list its volumes.
    pub fn new(
        config: ReplicatorConfig,
        backend: Arc<dyn Backend>,
        fence: Arc<dyn Fence>,
        transport: Arc<dyn Transport>,
        clock: Arc<dyn Clock>,
        seed: [u8; 32],
    ) -> Result<Self, BackendError> {
        let mut heads = Heads::new();
        for volume in backend.volumes()? {
            match backend.list(volume) {
                Ok(line) => heads.extend(line.last().map(|info| (volume, head_of(info)))),
                Err(error) => tracing::error!(%volume, %error, "a volume cannot be read"),
            }
        }
        let (events, inbox) = mpsc::channel(INBOX);
        let limits = &config.limits;
        let inner = Inner {
            asked: Semaphore::new(limits.asked),
            asked_long: Semaphore::new((limits.asked * 3 / 4).max(1)),
            served: Semaphore::new(limits.served),
            history: Semaphore::new(history::AT_ONCE),
            current_streams: watch::Sender::default(),
            copied: Mutex::default(),
            pruning: Semaphore::new(pruning::AT_ONCE),
            bandwidth: Arc::new(Mutex::new(Bandwidth::new(config.bandwidth.clone()))),
            agreed: Mutex::default(),
            config,
            backend,
            fence,
            transport,
            clock,
            random: Mutex::new(StdRng::from_seed(seed)),
            duties: watch::Sender::default(),
            scales: watch::Sender::default(),
            named: Mutex::default(),
            heads: watch::Sender::new(Arc::new(heads)),
            progress: watch::Sender::default(),
            events,
            inbox: Mutex::new(Some(inbox)),
            turns: Mutex::default(),
            readied: TaskTracker::new(),
            incoming: Incoming::default(),
            shipping: Arc::new(shipping::Shipping::new()),
            refusals: Mutex::default(),
            paused: Mutex::default(),
            interim: Mutex::default(),
            read: Mutex::default(),
            move_bases: Mutex::default(),
        };
        Ok(Self { inner: Arc::new(inner) })
    }

    /// Runs the schedule until told to stop. A second call returns at once.
    pub async fn run(&self, shutdown: CancellationToken) {
        tokio::select! {
            biased;
            () = Box::pin(driver::run(&self.inner, shutdown)) => {}
            () = Box::pin(shipping::run(&self.inner)) => {}
        }
    }

    /// Says what this node is master of; the whole of it, each time.
    pub fn set_duties(&self, duties: Vec<Duty>) {
        let duties: Duties = duties.into_iter().map(|duty| (duty.volume, duty)).collect();
        self.inner.duties.send_if_modified(|known| {
            // The schedule is woken only by what it goes by.
            let same = known.len() == duties.len()
                && known.values().zip(duties.values()).all(|(old, new)| old.asks_the_same(new));
            *known = duties;
            !same
        });
    }

    /// Says how snapshots are thinned out, here and as any volume's replica: the whole of it, each
    /// time. A volume that is not named has the usual scale.
    pub fn set_scales(&self, scales: BTreeMap<VolumeId, Scale>) {
        self.inner.scales.send_if_modified(|known| {
            let changed = *known != scales;
            if changed {
                *known = scales;
            }
            changed
        });
    }

    /// Says that the wall clock showed the right time when the boot clock showed this.
    pub fn agree_on_time(&self, wall: WallTime, boot: BootTime) {
        *locked(&self.inner.agreed) = Some((wall, boot));
    }

    /// The time by which a snapshot's age is known; none while the wall clock may be ahead. Nothing goes for its age
    /// then: a clock that was set a month ahead would leave nothing but the newest.
    #[must_use]
    pub fn proven_time(&self) -> Option<WallTime> {
        self.inner.proven_time()
    }

    /// Takes a snapshot now, if anything changed, and readies the service for it if that is wanted.
    ///
    /// # Errors
    /// [`ReplicateError::NotMaster`], [`ReplicateError::NotReadied`], or what the backend said.
    pub async fn snapshot_now(&self, volume: VolumeId) -> Result<Taken, ReplicateError> {
        let taken = self.inner.snapshot(volume, Cause::Request, None).await?;
        self.inner.tell(Event::Noticed(volume, taken.present.clone()));
        Ok(taken)
    }

    /// The same without a word to the service: what is wanted round snapshots is not run, and what of it
    /// is under way is not waited for.
    ///
    /// # Errors
    /// [`ReplicateError::NotMaster`], or what the backend said.
    pub async fn snapshot_as_is(&self, volume: VolumeId) -> Result<Taken, ReplicateError> {
        let taken = self.inner.snapshot_as_is(volume, Cause::Request, None).await?;
        self.inner.tell(Event::Noticed(volume, taken.present.clone()));
        Ok(taken)
    }

    /// Takes a snapshot as it is if anything changed and sends the newest one to this node, replica or
    /// not. Answers what the node then holds durably. The deadline is that of the snapshot, and of the rest.
    ///
    /// # Errors
    /// [`ReplicateError`]; a retry goes on where it broke.
    pub async fn bring_up_to_date(
        &self,
        volume: VolumeId,
        target: StoreId,
        deadline: Duration,
    ) -> Result<Head, ReplicateError> {
        let late = |_elapsed| ReplicateError::TooLate { volume, within: deadline };
        timeout(deadline, self.snapshot_as_is(volume)).await.map_err(late)??;
        let sending = async {
            // The semaphores are never closed; if they were, one more stream does no harm.
            let takes_long = deadline >= SOON;
            let _long = if takes_long { self.inner.asked_long.acquire().await.ok() } else { None };
            let _permit = self.inner.asked.acquire().await.ok();
            let wanted = self.head(volume).map(|(head, _)| head);
            let mut reached = None;
            loop {
                // A session sends only a few snapshots, and the named ones come first.
                let delivered = self.inner.send(volume, target).await?;
                let head = Some(delivered.info.head);
                if head >= wanted || head <= reached {
                    return Ok::<_, ReplicateError>(delivered);
                }
                reached = head;
            }
        };
        let delivered = timeout(deadline, sending).await.map_err(late)??;
        let head = delivered.info.head;
        self.inner.note_move_base(volume, target, delivered.info.guid);
        self.inner.tell(Event::Reached(volume, target, delivered));
        Ok(head)
    }

    /// Fetches the newest snapshot that this peer holds. Answers the newest one held here then.
    ///
    /// # Errors
    /// [`ReplicateError`]; a retry goes on where it broke.
    pub async fn fetch(
        &self,
        volume: VolumeId,
        from: StoreId,
        deadline: Duration,
    ) -> Result<Head, ReplicateError> {
        timeout(deadline, self.inner.pull(volume, from))
            .await
            .map_err(|_elapsed| ReplicateError::TooLate { volume, within: deadline })?
    }

    /// Ends what comes in for the volume from a master of this epoch or an older one, and lets nothing come in for as
    /// long as the answer lives: whoever makes the copy writable must not find it changed beneath.
    pub async fn shut(&self, volume: VolumeId, epoch: Epoch) -> Shut {
        Shut { _entered: self.inner.incoming.enter(volume, Some(epoch)).await }
    }

    /// Serves one stream that a peer opened.
    pub async fn serve(&self, from: StoreId, stream: Box<dyn Stream>) {
        incoming::serve(&self.inner, from, stream).await;
    }

    /// How far each volume has come of which this node is master.
    #[must_use]
    pub fn progress(&self) -> watch::Receiver<Arc<BTreeMap<VolumeId, VolumeProgress>>> {
        self.inner.progress.subscribe()
    }

    /// The newest snapshot of every volume held here, with each change.
    #[must_use]
    pub fn heads(&self) -> watch::Receiver<Arc<Heads>> {
        self.inner.heads.subscribe()
    }

    /// The newest snapshot of every volume held here, now.
    #[must_use]
    pub fn local_heads(&self) -> Arc<Heads> {
        self.inner.heads.borrow().clone()
    }

    /// The newest snapshot of this volume held here, and when it was taken.
    #[must_use]
    pub fn head(&self, volume: VolumeId) -> Option<(Head, WallTime)> {
        self.inner.heads.borrow().get(&volume).copied()
    }

    /// Reads the volume's head again, after the backend was used directly (a roll-back, a clone, a
    /// destruction).
    ///
    /// # Errors
    /// What the backend said.
    pub async fn refresh(&self, volume: VolumeId) -> Result<Option<Head>, ReplicateError> {
        Ok(self.inner.refresh(volume).await?.map(|info| info.head))
    }

    /// Stops counting a volume that cannot be read among those held here.
    pub fn forget_head(&self, volume: VolumeId) {
        self.inner.note(volume, None);
    }

    /// Says that a node is back: what it held once may be gone.
    pub fn returned(&self, store: StoreId) {
        self.inner.tell(Event::Returned(store));
    }

    /// A random identity for a snapshot that the caller takes or sets aside.
    #[must_use]
    pub fn new_guid(&self) -> Guid {
        self.inner.guid()
    }
}

const fn head_of(info: &SnapshotInfo) -> (Head, WallTime) {
    (info.head, info.taken_at)
}

impl Inner {
    fn random(&self) -> MutexGuard<'_, StdRng> {
        locked(&self.random)
    }

    fn guid(&self) -> Guid {
        self.random().random()
    }

    fn turn(&self, volume: VolumeId, of: Turn) -> Arc<tokio::sync::Mutex<()>> {
        let mut turns = locked(&self.turns);
        // Turns that nobody waits for are forgotten, so that there are never many.
        if turns.len() > 1024 {
            turns.retain(|_, turn| Arc::strong_count(turn) > 1);
        }
        turns.entry((volume, of)).or_default().clone()
    }

    /// Tells the schedule what came of something that it did not ask for. If its inbox is full it
    /// finds out when it does the same itself.
    fn tell(&self, event: Event) {
        if self.events.try_send(event).is_err() {
            tracing::debug!("the replication scheduler's queue is full");
        }
    }

    async fn refresh(&self, volume: VolumeId) -> Result<Option<SnapshotInfo>, BackendError> {
        let listed = blocking(&self.backend, move |backend| backend.list(volume)).await;
        let newest = match listed {
            Ok(line) => line.last().cloned(),
            Err(SessionError::Backend(BackendError::NoVolume(_))) => None,
            Err(SessionError::Backend(error)) => return Err(error),
            Err(_other) => None,
        };
        self.note(volume, newest.as_ref());
        Ok(newest)
    }

    /// Announces the volume's newest snapshot.
    fn note(&self, volume: VolumeId, newest: Option<&SnapshotInfo>) {
        let head = newest.map(head_of);
        if head.is_none() {
            locked(&self.copied).retain(|(of, _), _| *of != volume);
        }
        self.heads.send_if_modified(|heads| {
            if heads.get(&volume).copied() == head {
                return false;
            }
            let heads = Arc::make_mut(heads);
            match head {
                Some(head) => heads.insert(volume, head),
                None => heads.remove(&volume),
            };
            true
        });
    }

    async fn pull(&self, volume: VolumeId, from: StoreId) -> Result<Head, ReplicateError> {
        let slot = self.incoming.enter(volume, None).await;
        let stream = self.open(from).await?;
        let config = self.config.session.clone();
        let note = |info: &SnapshotInfo| self.note(volume, Some(info));
        let (admit, cancel) = (Admit::Pull, slot.cancelled());
        let session = session::pull(stream, config, &self.backend, volume, &admit, &note, cancel);
        let pulled = self.bounded(volume, from, session).await;
        let newest = self.refresh(volume).await?;
        pulled?;
        Ok(newest.map_or(Head::NONE, |info| info.head))
    }

    /// The way to this peer, within its limits.
    fn outlet(&self, to: StoreId) -> Outlet {
        let region = self.transport.region_of(to);
        Outlet { clock: self.clock.clone(), bandwidth: self.bandwidth.clone(), region }
    }

    async fn open(&self, peer: StoreId) -> Result<Box<dyn Stream>, ReplicateError> {
        let within = self.config.limits.open;
        match timeout(within, self.transport.open(peer)).await {
            Ok(Ok(stream)) => Ok(stream),
            Ok(Err(source)) => Err(ReplicateError::Unreachable { peer, source }),
            Err(_elapsed) => Err(ReplicateError::Unreachable {
                peer,
                source: std::io::ErrorKind::TimedOut.into(),
            }),
        }
    }

    async fn bounded<T>(
        &self,
        volume: VolumeId,
        peer: StoreId,
        session: impl Future<Output = Result<T, SessionError>>,
    ) -> Result<T, ReplicateError> {
        let within = self.config.limits.session;
        match timeout(within, session).await {
            Ok(result) => result.map_err(|source| ReplicateError::Session { volume, peer, source }),
            Err(_elapsed) => Err(ReplicateError::TooLate { volume, within }),
        }
    }
}
