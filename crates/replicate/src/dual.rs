//! A node's pool and its plain directories as one backend. Each volume chooses between them.
//!
//! A volume that has changed its storage has a copy in both. The copy with the newer snapshot is the current
//! one, so one durable snapshot commits a change, on the master and on each replica. The other copy is shown
//! as a branch, and stays until that is dropped.

use std::borrow::Cow;
use std::collections::{BTreeSet, HashMap};
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::task::Waker;
use std::time::Duration;

use flocker_base::sync::locked;
use flocker_base::{Epoch, Head, VolumeId, WallTime};

use crate::backend::Backend;
use crate::backend::history::Destination;
use crate::error::{BackendError, Result};
use crate::file_tree::{Pace, Sound, Tree};
use crate::hooks::Quiesce;
use crate::model::{Ancestor, BranchInfo, Destroy, Guid, Keep, SnapshotInfo, StreamHeader, Usage};
use crate::retention::Retention;
use crate::space::{PoolSpace, VolumeSpace};
use crate::wal::Spool;

mod conversion;
#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "tests write the files that users would")]
mod tests;

/// The branch that holds a volume's snapshots on its previous storage.
pub const PREVIOUS_STORAGE: &str = "before-storage-change";
/// Begins the header's detail in a stream of a plain directory. It is longer than any pool's detail.
const PLAIN_STREAM: &[u8] = b"flocker plain directory 1\n";

/// A pool, and plain directories beside it.
#[derive(Debug)]
pub struct DualBackend {
    pool: Arc<dyn Backend>,
    plain: Arc<dyn Backend>,
    /// The volumes that may be in the pool. Asking ZFS about any other would start a process.
    pooled: Mutex<BTreeSet<VolumeId>>,
    /// Keeps a volume's snapshots and changes of role out of its conversion.
    locks: Mutex<HashMap<VolumeId, Arc<Mutex<()>>>>,
}

/// The copies of one volume.
struct Copies<'a> {
    is_plain: bool,
    current: &'a dyn Backend,
    previous: Option<&'a dyn Backend>,
}

fn newest(backend: &dyn Backend, volume: VolumeId) -> Result<Option<SnapshotInfo>> {
    match backend.list(volume) {
        Err(BackendError::NoVolume(_)) => Ok(None),
        line => Ok(line?.pop()),
    }
}

/// [`Backend::live`] fails if the volume's log is missing.
fn is_writable(backend: &dyn Backend, volume: VolumeId) -> Result<bool> {
    Ok(backend.log_directory(volume)?.is_some() || backend.live(volume)?.is_some())
}

fn mark_plain(header: StreamHeader) -> StreamHeader {
    StreamHeader { detail: [PLAIN_STREAM, &header.detail].concat(), ..header }
}

/// The branches of a previous copy, under names that none of `taken` has, each with its name in that copy.
fn previous_branches(
    previous: &dyn Backend,
    volume: VolumeId,
    taken: &[BranchInfo],
) -> Result<Vec<(String, BranchInfo)>> {
    let rename = |mut branch: BranchInfo| {
        let own = branch.name.clone();
        if taken.iter().any(|it| it.name == own) {
            branch.name.push_str("-previous");
        }
        (own, branch)
    };
    Ok(previous.branches(volume)?.into_iter().map(rename).collect())
}

impl DualBackend {
    /// Combines the two. New volumes go into the pool.
    ///
    /// # Errors
    /// If the pool cannot list its volumes.
    pub fn new(pool: Arc<dyn Backend>, plain: Arc<dyn Backend>) -> Result<Self> {
        let pooled = Mutex::new(pool.volumes()?.into_iter().collect());
        Ok(Self { pool, plain, pooled, locks: Mutex::default() })
    }

    fn copies(&self, volume: VolumeId) -> Result<Copies<'_>> {
        let (pool, plain) = (&*self.pool, &*self.plain);
        if !plain.exists(volume)? {
            return Ok(Copies { is_plain: false, current: pool, previous: None });
        }
        let may_be_pooled = locked(&self.pooled).contains(&volume);
        if !may_be_pooled || !pool.exists(volume)? {
            return Ok(Copies { is_plain: true, current: plain, previous: None });
        }
        let head = |backend| newest(backend, volume).map(|info| info.map(|it| it.head));
        let is_plain = head(plain)? > head(pool)?;
        let (current, previous) = if is_plain { (plain, pool) } else { (pool, plain) };
        Ok(Copies { is_plain, current, previous: Some(previous) })
    }

    fn current(&self, volume: VolumeId) -> Result<&dyn Backend> {
        Ok(self.copies(volume)?.current)
    }

    /// The storage in which a copy of the volume is about to be written.
    fn destination(&self, volume: VolumeId, is_plain: bool) -> &dyn Backend {
        if is_plain {
            return &*self.plain;
        }
        locked(&self.pooled).insert(volume);
        &*self.pool
    }

    /// The copy that has this snapshot, or else the current one.
    fn holder(&self, volume: VolumeId, snapshot: Guid) -> Result<&dyn Backend> {
        let Copies { current, previous, .. } = self.copies(volume)?;
        let Some(previous) = previous else { return Ok(current) };
        let branches = previous.branches(volume)?.into_iter().flat_map(|it| it.snapshots);
        let has_it = branches.chain(previous.list(volume)?).any(|it| it.guid == snapshot);
        Ok(if has_it { previous } else { current })
    }

    /// The storage that a stream belongs to, and the header as that storage wrote it.
    fn route<'a>(&self, header: &'a StreamHeader) -> (&dyn Backend, Cow<'a, StreamHeader>) {
        match header.detail.strip_prefix(PLAIN_STREAM) {
            Some(detail) => (
                &*self.plain,
                Cow::Owned(StreamHeader { detail: detail.to_vec(), ..header.clone() }),
            ),
            None => (self.destination(header.snapshot.volume, false), Cow::Borrowed(header)),
        }
    }

    fn exclusively<T>(
        &self,
        volume: VolumeId,
        work: impl FnOnce(Copies<'_>) -> Result<T>,
    ) -> Result<T> {
        let lock = Arc::clone(locked(&self.locks).entry(volume).or_default());
        let _held = locked(&lock);
        work(self.copies(volume)?)
    }

    fn require_absent(&self, volume: VolumeId) -> Result<()> {
        if self.plain.exists(volume)? { Err(BackendError::Exists(volume)) } else { Ok(()) }
    }

    fn plain_if_used(&self) -> Result<Option<&dyn Backend>> {
        Ok((!self.plain.volumes()?.is_empty()).then_some(&*self.plain))
    }
}

impl Backend for DualBackend {
    fn name(&self) -> &'static str {
        self.pool.name()
    }

    fn volumes(&self) -> Result<Vec<VolumeId>> {
        let all: BTreeSet<_> =
            self.pool.volumes()?.into_iter().chain(self.plain.volumes()?).collect();
        Ok(all.into_iter().collect())
    }

    fn create(&self, volume: VolumeId) -> Result<()> {
        self.require_absent(volume)?;
        self.destination(volume, false).create(volume)
    }

    fn exists(&self, volume: VolumeId) -> Result<bool> {
        Ok(self.plain.exists(volume)? || self.pool.exists(volume)?)
    }

    fn outside_pool(&self, volume: VolumeId) -> Option<Arc<dyn Backend>> {
        self.copies(volume).ok()?.is_plain.then(|| Arc::clone(&self.plain))
    }

    fn change_storage(&self, volume: VolumeId, to_plain: bool, keep: &Keep) -> Result<()> {
        self.exclusively(volume, |copies| {
            if !copies.current.exists(volume)? {
                self.destination(volume, to_plain).create(volume)
            } else if copies.is_plain == to_plain {
                Ok(())
            } else {
                conversion::convert(
                    volume,
                    copies.current,
                    self.destination(volume, to_plain),
                    keep,
                )
            }
        })
    }

    fn snapshot(
        &self,
        volume: VolumeId,
        epoch: Epoch,
        now: WallTime,
        guid: Guid,
        quiesce: &dyn Quiesce,
    ) -> Result<Option<SnapshotInfo>> {
        self.exclusively(volume, |it| it.current.snapshot(volume, epoch, now, guid, quiesce))
    }

    fn changed(&self, volumes: &[VolumeId]) -> Result<BTreeSet<VolumeId>> {
        let (plain, pooled): (Vec<VolumeId>, Vec<VolumeId>) =
            volumes.iter().partition(|it| self.outside_pool(**it).is_some());
        Ok(&self.pool.changed(&pooled)? | &self.plain.changed(&plain)?)
    }

    fn may_have_changed(&self, volume: VolumeId) -> Result<bool> {
        self.current(volume)?.may_have_changed(volume)
    }

    fn watch(&self, volume: VolumeId, waker: Waker) -> Result<()> {
        self.current(volume)?.watch(volume, waker)
    }

    fn look_took(&self, volume: VolumeId) -> Duration {
        self.current(volume).map_or(Duration::ZERO, |it| it.look_took(volume))
    }

    fn list(&self, volume: VolumeId) -> Result<Vec<SnapshotInfo>> {
        self.current(volume)?.list(volume)
    }

    fn lineage(&self, volume: VolumeId) -> Result<Vec<Ancestor>> {
        self.current(volume)?.lineage(volume)
    }

    fn plan(&self, volume: VolumeId, base: Option<Guid>, to: Guid) -> Result<StreamHeader> {
        let copies = self.copies(volume)?;
        let header = copies.current.plan(volume, base, to)?;
        Ok(if copies.is_plain { mark_plain(header) } else { header })
    }

    fn send(&self, header: &StreamHeader, offset: u64, out: &mut dyn Write) -> Result<()> {
        let (backend, header) = self.route(header);
        backend.send(&header, offset, out)
    }

    fn send_rest(
        &self,
        header: &StreamHeader,
        offset: u64,
        token: &[u8],
        out: &mut dyn Write,
    ) -> Result<()> {
        let (backend, header) = self.route(header);
        backend.send_rest(&header, offset, token, out)
    }

    fn partial(&self, volume: VolumeId) -> Result<Option<StreamHeader>> {
        let may_be_pooled = locked(&self.pooled).contains(&volume);
        let pooled = if may_be_pooled { self.pool.partial(volume)? } else { None };
        let both = pooled.into_iter().chain(self.plain.partial(volume)?.map(mark_plain));
        Ok(both.max_by_key(|it| it.snapshot.head))
    }

    fn received(&self, header: &StreamHeader) -> Result<u64> {
        let (backend, header) = self.route(header);
        backend.received(&header)
    }

    fn resume_token(&self, header: &StreamHeader) -> Result<Vec<u8>> {
        let (backend, header) = self.route(header);
        backend.resume_token(&header)
    }

    fn receive(
        &self,
        header: &StreamHeader,
        offset: u64,
        input: &mut dyn Read,
    ) -> Result<SnapshotInfo> {
        let (backend, header) = self.route(header);
        let SnapshotInfo { volume, head: offered, .. } = header.snapshot;
        let current = self.current(volume)?;
        if !std::ptr::addr_eq(current, backend)
            && let Some(held) = newest(current, volume)?.filter(|it| it.head >= offered)
        {
            return Err(BackendError::NotNewer { volume, offered, newest: held.head });
        }
        backend.receive(&header, offset, input)
    }

    fn plan_history(&self, volume: VolumeId, bases: &[Guid], to: Guid) -> Result<StreamHeader> {
        let holder = self.holder(volume, to)?;
        let header = holder.plan_history(volume, bases, to)?;
        Ok(if std::ptr::addr_eq(holder, &*self.plain) { mark_plain(header) } else { header })
    }

    fn sends_backwards(&self) -> bool {
        self.pool.sends_backwards()
    }

    fn receive_history(
        &self,
        header: &StreamHeader,
        to: &Destination,
        input: &mut dyn Read,
    ) -> Result<()> {
        let (backend, header) = self.route(header);
        let current = self.current(header.snapshot.volume)?;
        if std::ptr::addr_eq(current, backend) {
            backend.receive_history(&header, to, input)
        } else {
            conversion::receive_previous((current, backend), &header, to, input)
        }
    }

    fn will_build_on(&self, volume: VolumeId, snapshot: Guid) {
        if let Ok(current) = self.current(volume) {
            current.will_build_on(volume, snapshot);
        }
    }

    fn shipped_log(&self, volume: VolumeId) -> Result<Option<Arc<Spool>>> {
        self.current(volume)?.shipped_log(volume)
    }

    fn settle(&self, volume: VolumeId) -> Result<()> {
        self.current(volume)?.settle(volume)
    }

    fn promote(&self, volume: VolumeId) -> Result<PathBuf> {
        self.exclusively(volume, |Copies { current, previous, .. }| {
            // A former master may have unreplicated writes on the storage that its successor has left.
            if let Some(previous) = previous
                && is_writable(previous, volume)?
                && !is_writable(current, volume)?
            {
                let newest = newest(current, volume)?.map(|it| it.head).unwrap_or_default();
                return Err(BackendError::Superseded { volume, newest });
            }
            current.promote(volume)
        })
    }

    fn live(&self, volume: VolumeId) -> Result<Option<PathBuf>> {
        self.current(volume)?.live(volume)
    }

    fn can_split_log(&self, volume: VolumeId) -> bool {
        self.current(volume).is_ok_and(|backend| backend.can_split_log(volume))
    }

    fn prefill_log(&self, volume: VolumeId, log: Option<&Path>) -> Result<()> {
        self.pool.prefill_log(volume, log.filter(|_| self.can_split_log(volume)))
    }

    fn split_log(&self, volume: VolumeId, directory: &Path) -> Result<bool> {
        self.exclusively(volume, |copies| copies.current.split_log(volume, directory))
    }

    fn join_log(&self, volume: VolumeId) -> Result<()> {
        self.current(volume)?.join_log(volume)
    }

    fn log_directory(&self, volume: VolumeId) -> Result<Option<PathBuf>> {
        self.current(volume)?.log_directory(volume)
    }

    fn demote(&self, volume: VolumeId, keep: &Keep) -> Result<Option<BranchInfo>> {
        self.exclusively(volume, |Copies { current, previous, .. }| {
            let Some(previous) = previous else { return current.demote(volume, keep) };
            let other = conversion::derived(keep, 0);
            if !is_writable(current, volume)? {
                return previous.demote(volume, &other);
            }
            conversion::abandon(volume, previous, &other)?;
            current.demote(volume, keep)
        })
    }

    fn branch(&self, volume: VolumeId, keep: &Keep) -> Result<Option<BranchInfo>> {
        self.current(volume)?.branch(volume, keep)
    }

    fn branches(&self, volume: VolumeId) -> Result<Vec<BranchInfo>> {
        let Copies { current, previous, .. } = self.copies(volume)?;
        let mut all = current.branches(volume)?;
        let Some(previous) = previous else { return Ok(all) };
        let earlier = previous_branches(previous, volume, &all)?;
        all.extend(earlier.into_iter().map(|(_, branch)| branch));
        let (name, snapshots) = (PREVIOUS_STORAGE.to_owned(), previous.list(volume)?);
        let kept_at = snapshots.last().map(|it| it.taken_at);
        all.extend(kept_at.map(|kept_at| BranchInfo {
            name,
            forked_from: None,
            kept_at,
            snapshots,
        }));
        all.sort_by_key(|it| it.kept_at);
        Ok(all)
    }

    fn drop_branch(&self, volume: VolumeId, name: &str) -> Result<()> {
        self.exclusively(volume, |Copies { current, previous, .. }| {
            let Some(previous) = previous else { return current.drop_branch(volume, name) };
            if name == PREVIOUS_STORAGE {
                // This refuses while the copy has other branches, or writes that no snapshot has.
                let tip = newest(previous, volume)?.map(|it| it.guid);
                return previous
                    .destroy(volume, &Destroy::OnlyIfHeldElsewhere(Vec::from_iter(tip)));
            }
            let earlier = previous_branches(previous, volume, &current.branches(volume)?)?;
            match earlier.iter().find(|(_, shown)| shown.name == name) {
                Some((own, _)) => previous.drop_branch(volume, own),
                None => current.drop_branch(volume, name),
            }
        })
    }

    fn rollback(
        &self,
        volume: VolumeId,
        to: Guid,
        guid: Guid,
        keep: &Keep,
    ) -> Result<SnapshotInfo> {
        self.exclusively(volume, |Copies { current, .. }| {
            let holder = self.holder(volume, to)?;
            if std::ptr::addr_eq(holder, current) {
                current.rollback(volume, to, guid, keep)
            } else {
                conversion::roll_back(volume, (current, holder), to, guid, keep)
            }
        })
    }

    fn clone_volume(
        &self,
        from: VolumeId,
        snapshot: Guid,
        to: VolumeId,
        now: WallTime,
        guid: Guid,
    ) -> Result<SnapshotInfo> {
        self.require_absent(to)?;
        let is_plain = std::ptr::addr_eq(self.holder(from, snapshot)?, &*self.plain);
        self.destination(to, is_plain).clone_volume(from, snapshot, to, now, guid)
    }

    fn export(&self, volume: VolumeId, snapshot: Guid, into: &Path) -> Result<()> {
        self.holder(volume, snapshot)?.export(volume, snapshot, into)
    }

    fn open(&self, volume: VolumeId, snapshot: Guid) -> Result<Box<dyn Tree>> {
        self.holder(volume, snapshot)?.open(volume, snapshot)
    }

    fn check(&self, volume: VolumeId, snapshot: Guid, pace: Pace<'_>) -> Result<Sound> {
        self.holder(volume, snapshot)?.check(volume, snapshot, pace)
    }

    fn mend(
        &self,
        volume: VolumeId,
        snapshot: Guid,
        good: &dyn Fn() -> Result<Box<dyn Tree>>,
        pace: Pace<'_>,
    ) -> Result<Option<u64>> {
        self.holder(volume, snapshot)?.mend(volume, snapshot, good, pace)
    }

    fn prune(&self, volume: VolumeId, retention: &Retention) -> Result<usize> {
        self.current(volume)?.prune(volume, retention)
    }

    fn destroy(&self, volume: VolumeId, mode: &Destroy) -> Result<()> {
        let Copies { current, previous, .. } = self.copies(volume)?;
        // In this order, a crash never leaves the previous copy as the current one.
        previous.map(|it| it.destroy(volume, mode)).transpose()?;
        current.destroy(volume, mode)?;
        locked(&self.locks).remove(&volume);
        Ok(())
    }

    fn usage(&self, volume: VolumeId) -> Result<Usage> {
        self.current(volume)?.usage(volume)
    }

    fn volume_space(&self, volume: VolumeId) -> Result<VolumeSpace> {
        self.current(volume)?.volume_space(volume)
    }

    fn newest_snapshot_bytes(&self, volume: VolumeId) -> Result<u64> {
        self.current(volume)?.newest_snapshot_bytes(volume)
    }

    fn pool_space(&self) -> Result<Option<PoolSpace>> {
        self.pool.pool_space()
    }

    fn reclaim(&self) -> Result<()> {
        self.pool.reclaim()
    }

    fn not_replicated(&self) -> &'static [&'static str] {
        self.pool.not_replicated()
    }

    fn enable_current_format(&self) {
        self.pool.enable_current_format();
        self.plain.enable_current_format();
    }

    fn limit(&self, volume: VolumeId, bytes: Option<u64>) -> Result<()> {
        self.current(volume)?.limit(volume, bytes)
    }

    fn check_presence(&self, volume: VolumeId) -> Result<Option<Head>> {
        self.current(volume)?.check_presence(volume)
    }

    fn invalidate(&self, volume: VolumeId) {
        self.pool.invalidate(volume);
        self.plain.invalidate(volume);
    }

    fn reset_lost_live(&self, volume: VolumeId, keep: &Keep) -> Result<()> {
        self.exclusively(volume, |copies| copies.current.reset_lost_live(volume, keep))
    }

    fn set_aside(&self, volume: VolumeId, keep: &Keep) -> Result<()> {
        // Without the records of both copies, neither is known to be the current one.
        let is_unreadable =
            |copy: &&dyn Backend| matches!(copy.list(volume), Err(BackendError::Damaged { .. }));
        match [&*self.plain, &*self.pool].into_iter().find(is_unreadable) {
            Some(copy) => copy.set_aside(volume, keep),
            None => self.current(volume)?.set_aside(volume, keep),
        }
    }

    fn write_stamp(&self, stamp: &str) -> Result<()> {
        // Both get it, because a volume may change its storage at any time.
        self.pool.write_stamp(stamp)?;
        self.plain.write_stamp(stamp)
    }

    fn read_stamp(&self, volume: VolumeId) -> Result<String> {
        self.current(volume)?.read_stamp(volume)
    }

    fn probe(&self) -> Result<()> {
        self.pool.probe()?;
        self.plain_if_used()?.map_or(Ok(()), Backend::probe)
    }

    fn trouble(&self) -> Result<Option<String>> {
        let space = self.plain_if_used()?.map(Backend::pool_space).transpose()?.flatten();
        let text = "the disk of the state directory, which holds the volumes with 'storage: dir', is low on space";
        let plain = self.plain.trouble()?;
        Ok(self
            .pool
            .trouble()?
            .or(plain)
            .or_else(|| space.filter(|it| it.is_low()).map(|_| text.to_owned())))
    }
}
