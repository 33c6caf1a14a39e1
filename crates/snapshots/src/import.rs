//! Imports files into a volume on its master. Meanwhile the volume is locked, no service runs on it, and
//! no snapshot is taken unless it is asked for. Previous data is kept as a branch.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use flocker_agent::catalog::selector::format_time;
use flocker_agent::context::Context;
use flocker_agent::service::{gate, pairs};
use flocker_agent::state::events::About;
use flocker_agent::state::gate::{Intent, Permit};
use flocker_agent::state::locks::VolumeLock;
use flocker_agent::volume::rewinds;
use flocker_agent::volume::{log_directory, services, staging};
use flocker_api::{ApiError, ErrorCode};
use flocker_base::{Epoch, Name, VolumeId};
use flocker_engine::layout;
use flocker_gossip::model::VolumeSpec;
use flocker_protocol::link::{Link, on_thread};
use flocker_protocol::messages::{Import, Mode};
use flocker_protocol::of_transfer;
use flocker_records::groups;
use flocker_replicate::transfer::{Totals, TransferError, unpack};
use flocker_replicate::{BackendError, Keep, PoolSpace, SnapshotPause};
use indicatif::HumanBytes;

use crate::operations::{blocking, spec};

/// Time for a new volume to become writable on its master.
const WRITABLE_TIMEOUT: Duration = Duration::from_secs(30);

/// An import in progress. It ends with [`Session::commit`] or [`Session::abort`].
pub struct Session {
    cx: Arc<Context>,
    volume: VolumeSpec,
    epoch: Epoch,
    mode: Mode,
    root: PathBuf,
    /// The branch that has the previous data.
    kept: Option<String>,
    /// Whether the files are an earlier state of the volume, which may have another layout.
    is_restore: bool,
    // In this order: snapshots resume before services can start.
    pause: Option<SnapshotPause>,
    lock: VolumeLock,
    permit: Permit,
}

fn not_master(cx: &Context) -> ApiError {
    ApiError::new(ErrorCode::Fenced, format!("{} is not the master of the volume", cx.name))
        .hint("try again in a moment: flocker status")
}

/// Waits until this node is the volume's master, and returns the epoch and the live directory.
pub async fn writable(cx: &Context, volume: VolumeId) -> Result<(Epoch, PathBuf), ApiError> {
    let mut changes = cx.local_changes();
    let waiting = async {
        loop {
            // A volume with a service is announced only once that is ready.
            let is_settled = cx.placement(volume).is_some() || cx.service_of(volume).is_some();
            if let Some(epoch) = cx.writable_epoch(volume).filter(|_| is_settled)
                && let Ok(Some(root)) = blocking(cx, move |backend| backend.live(volume)).await
            {
                return (epoch, root);
            }
            changes.changed().await;
        }
    };
    tokio::time::timeout(WRITABLE_TIMEOUT, waiting).await.map_err(|_elapsed| not_master(cx))
}

pub async fn on_disk<T: Send + 'static>(
    root: &Path,
    work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
) -> Result<T, ApiError> {
    let root = root.to_owned();
    on_thread(move || work(&root))
        .await?
        .map_err(|error| ApiError::internal(format!("cannot access the volume's files: {error}")))
}

/// The free space that an import still needs when `pending` bytes are to come and `written` have come.
/// The `dir` backend stores everything a second time, for its snapshots.
fn needed(backend: &str, pending: u64, written: u64) -> u64 {
    let second_copy = if backend == "dir" { pending.saturating_add(written) } else { 0 };
    pending.saturating_add(second_copy)
}

fn fits(pool: Option<PoolSpace>, needed: u64) -> bool {
    pool.is_none_or(|pool| pool.free_bytes >= needed.saturating_add(pool.reserve()))
}

fn too_small(cx: &Context, detail: &str) -> ApiError {
    ApiError::new(ErrorCode::CannotPlace, format!("the pool of {} is too small: {detail}", cx.name))
        .hint("free space in it or enlarge it; 'flocker node ls -o wide' shows each pool")
}

fn check_limit(volume: &VolumeSpec, bytes: u64) -> Result<(), ApiError> {
    let Some(limit) = volume.policy.size_limit.filter(|limit| bytes > *limit) else {
        return Ok(());
    };
    let (name, limit) = (&volume.name, HumanBytes(limit));
    let text = format!("the files exceed the size limit of volume {name}, which is {limit}");
    Err(ApiError::new(ErrorCode::CannotPlace, text).hint("raise its 'size'"))
}

pub async fn check_space(
    cx: &Context,
    volume: Option<VolumeId>,
    pending: u64,
    written: u64,
) -> Result<(), ApiError> {
    let (pool, needed) = blocking(cx, move |backend| {
        let outside = volume.and_then(|it| backend.outside_pool(it));
        let storage = outside.as_deref().unwrap_or(backend);
        Ok((storage.pool_space()?, needed(storage.name(), pending, written)))
    })
    .await?;
    let Some(pool) = pool.filter(|_| !fits(pool, needed)) else { return Ok(()) };
    let [needed, free, reserve] = [needed, pool.free_bytes, pool.reserve()].map(HumanBytes);
    Err(too_small(
        cx,
        &format!("{needed} and a reserve of {reserve} are needed, and {free} is free"),
    ))
}

fn check_unused(cx: &Context, volume: &VolumeSpec, mode: &Mode) -> Result<(), ApiError> {
    let may_stop = matches!(mode, Mode::Replace { restart: true, .. });
    let active = cx.active_with(volume.id);
    let Some(service) = active.first().filter(|_| !may_stop) else { return Ok(()) };
    let text = format!("volume {} is in use by the service {}", volume.name, service.name);
    Err(ApiError::new(ErrorCode::Busy, text)
        .hint("add --restart to stop its services during the import, or stop them first"))
}

impl Session {
    pub const fn volume_id(&self) -> VolumeId {
        self.volume.id
    }

    pub async fn open(cx: &Arc<Context>, import: Import) -> Result<Self, ApiError> {
        let (epoch, root) = writable(cx, import.volume).await?;
        let volume = spec(cx, import.volume)?;
        check_limit(&volume, import.bytes)?;
        check_space(cx, Some(volume.id), import.pool_bytes, 0).await?;
        let text = format!("import into {}", volume.name);
        check_unused(cx, &volume, &import.mode)?;
        let intent = if import.takes_turn { Intent::ReplaceData } else { Intent::RestoreProject };
        let (lock, permit) = gate::enter(cx, intent, volume.id, text).await?;
        if import.takes_turn {
            Box::pin(pairs::keep_replicas(cx, volume.id)).await?;
        }
        let (cx, mode) = (Arc::clone(cx), import.mode);
        let mut session = Self {
            cx,
            volume,
            epoch,
            mode,
            root,
            kept: None,
            is_restore: false,
            pause: None,
            lock,
            permit,
        };
        session.stop_services().await?;
        match session.mode.clone() {
            Mode::Fill { is_group, root_member } => {
                session.begin_fill(is_group, root_member).await?;
            }
            Mode::Replace { member, .. } => {
                if let Err(error) = session.begin_replacement(member).await {
                    session.abort().await;
                    return Err(error);
                }
            }
        }
        session.lock.set_step("receiving files");
        Ok(session)
    }

    async fn stop_services(&self) -> Result<(), ApiError> {
        let (cx, volume) = (&self.cx, &self.volume);
        // Both may have changed during the wait for the permit.
        self.require_lease()?;
        check_unused(cx, volume, &self.mode)?;
        let stopped = services::stop_all(cx, volume.id, &self.permit).await;
        cx.refresh_instances().await;
        stopped.map_err(|error| ApiError::internal(format!("cannot stop its service: {error}")))?;
        let joined = log_directory::join(cx, volume.id).await;
        joined.map_err(|error| ApiError::internal(error.to_string()))
    }

    async fn begin_fill(
        &mut self,
        is_group: bool,
        root_member: Option<Name>,
    ) -> Result<(), ApiError> {
        if on_disk(&self.root, |root| staging::has_data(root, None)).await? {
            let text = format!("volume {} already has data", self.volume.name);
            return Err(ApiError::new(ErrorCode::Busy, text));
        }
        self.pause().await;
        on_disk(&self.root, move |root| staging::begin_fill(root, is_group, root_member.as_ref()))
            .await
    }

    async fn begin_replacement(&mut self, member: Option<Name>) -> Result<(), ApiError> {
        let asked = member.clone();
        let has_data = on_disk(&self.root, move |root| {
            staging::discard_replacement(root)?;
            Ok(staging::is_incomplete(root) || staging::has_data(root, asked.as_ref())?)
        });
        if has_data.await? {
            self.keep().await?;
        } else {
            self.pause().await;
        }
        let root_member = groups::root_member(&self.cx.map_view(), self.volume.id);
        on_disk(&self.root, move |root| {
            if member.is_some() && !layout::is_complete(root) {
                layout::make_group(root, root_member.as_ref())?;
            }
            staging::begin_replacement(root, member.as_ref())
        })
        .await
    }

    /// Keeps the current state as a branch, by rolling back to a snapshot of it.
    async fn keep(&mut self) -> Result<(), ApiError> {
        self.snapshot().await?;
        self.pause().await;
        let (cx, volume, now) = (&self.cx, self.volume.id, self.cx.clock.wall());
        let name =
            format!("before-import-{}", format_time(now).trim_end_matches('Z').replace(':', "-"));
        let (keep, guid) = (Keep { name, epoch: self.epoch, now, guid: cx.guid() }, cx.guid());
        let kept = blocking(cx, move |backend| {
            let newest = backend.list(volume)?.pop().ok_or(BackendError::NotWritable(volume))?;
            backend.rollback(volume, newest.guid, guid, &keep)?;
            let mut branches = backend.branches(volume)?.into_iter();
            let branch =
                branches.find(|branch| branch.snapshots.iter().any(|s| s.guid == keep.guid));
            let root = backend.live(volume)?.ok_or(BackendError::NotWritable(volume))?;
            Ok((branch.map_or(keep.name, |branch| branch.name), root))
        });
        let (branch, root) = kept.await?;
        (self.kept, self.root) = (Some(branch), root);
        cx.replicator.refresh(volume).await.map(drop).map_err(|e| ApiError::internal(e.to_string()))
    }

    pub async fn pause(&mut self) {
        self.pause = Some(self.cx.replicator.pause_snapshots(self.volume.id).await);
    }

    /// Ends the pause, and takes a snapshot.
    pub async fn snapshot(&mut self) -> Result<(), ApiError> {
        on_disk(&self.root, |root| Ok(rustix::fs::syncfs(std::fs::File::open(root)?)?)).await?;
        self.pause = None;
        let taken = self.cx.replicator.snapshot_as_is(self.volume.id).await;
        taken
            .map(drop)
            .map_err(|error| ApiError::internal(format!("cannot take a snapshot: {error}")))
    }

    /// Takes one pass. In [`Mode::Fill`] it goes to `path` in the volume.
    pub async fn receive(&self, link: &mut Link, path: String) -> Result<Totals, ApiError> {
        let is_staged = matches!(self.mode, Mode::Replace { .. });
        let path = if is_staged { staging::CONTENT.to_owned() } else { path };
        let (cx, root, volume) = (Arc::clone(&self.cx), self.root.clone(), self.volume.id);
        let (epoch, limit) = (self.epoch, self.volume.policy.size_limit);
        let unpacking = link.receive_stream(move |input| {
            let storage =
                cx.backend.outside_pool(volume).unwrap_or_else(|| Arc::clone(&cx.backend));
            let mut reached = 0;
            let mut check = |written| {
                reached = written;
                if cx.writable_epoch(volume) != Some(epoch) {
                    return Err(BackendError::NotWritable(volume).into());
                }
                let has_room = fits(storage.pool_space()?, needed(storage.name(), 0, written));
                let is_in_limit = limit.is_none_or(|limit| written <= limit);
                if has_room && is_in_limit { Ok(()) } else { Err(TransferError::Full) }
            };
            (unpack(input, &root, &path, &mut check), reached)
        });
        let (unpacked, reached) = unpacking.await?;
        self.require_lease()?;
        match unpacked {
            Ok(totals) => {
                check_limit(&self.volume, totals.bytes)?;
                check_space(&self.cx, Some(volume), 0, totals.bytes).await.map(|()| totals)
            }
            Err(TransferError::Full) => {
                check_limit(&self.volume, reached)?;
                Err(too_small(&self.cx, &format!("it was full after {}", HumanBytes(reached))))
            }
            Err(error) => Err(of_transfer(&error)),
        }
    }

    /// The directory in which a backup is restored.
    pub fn staging_directory(&self) -> PathBuf {
        self.root.join(staging::STAGING)
    }

    /// Takes a path below that directory instead of a pass.
    pub async fn accept_restored(&mut self, content: PathBuf) -> Result<(), ApiError> {
        self.is_restore = content.is_dir();
        on_disk(&self.root, move |root| staging::set_replacement(root, &content)).await?;
        self.check().await
    }

    pub fn require_lease(&self) -> Result<(), ApiError> {
        let holds = self.cx.writable_epoch(self.volume.id) == Some(self.epoch);
        if holds { Ok(()) } else { Err(not_master(&self.cx)) }
    }

    async fn check(&self) -> Result<(), ApiError> {
        self.require_lease()?;
        if matches!(self.mode, Mode::Replace { member: None, .. })
            && !self.is_restore
            && let Some(why) = on_disk(&self.root, |root| Ok(staging::misfit(root))).await?
        {
            let text = format!("cannot replace all of volume {}: {why}", self.volume.name);
            return Err(ApiError::new(ErrorCode::Usage, text));
        }
        if let Mode::Replace { member: Some(member), .. } = self.mode.clone() {
            let text = format!("volume {member} is a single file, and the source is not");
            let found =
                on_disk(&self.root, move |root| staging::replacement(root, &member)).await?;
            found.ok_or_else(|| {
                ApiError::new(ErrorCode::Usage, text)
                    .hint("import an archive that has only that file")
            })?;
        }
        Ok(())
    }

    /// Makes the files the volume's, and returns the branch that has the previous ones.
    pub async fn commit(mut self) -> Result<Option<String>, ApiError> {
        if let Err(error) = self.check().await {
            self.abort().await;
            return Err(error);
        }
        let name = self.volume.name.clone();
        match self.mode.clone() {
            Mode::Fill { .. } => on_disk(&self.root, staging::finish_fill).await?,
            Mode::Replace { member, .. } => {
                let replaced =
                    on_disk(&self.root, move |root| staging::replace(root, member.as_ref()));
                let back = |branch| {
                    format!(
                        "return to the previous data: flocker snapshot rollback {name} {branch}"
                    )
                };
                let hint = self.kept.as_ref().map_or_else(|| "import again".to_owned(), back);
                replaced.await.map_err(|error| error.hint(hint))?;
                rewinds::note_replacement(&self.cx, self.volume.id).await;
                self.snapshot().await?;
            }
        }
        self.require_lease()?;
        let text = format!("files were imported into volume {name}");
        self.cx.events.add(
            self.cx.clock.wall(),
            "volume.imported",
            About::Volume(name.as_str()),
            text,
        );
        Ok(self.kept)
    }

    /// Removes what was received.
    pub async fn abort(self) {
        let undo = match self.mode {
            Mode::Fill { .. } => staging::clear,
            Mode::Replace { .. } => staging::discard_replacement,
        };
        let (volume, mut undone) = (self.volume.id, on_disk(&self.root, undo).await);
        if let (Ok(()), Some(branch)) = (&undone, self.kept) {
            let dropped = blocking(&self.cx, move |backend| {
                let found = backend.branches(volume)?.into_iter().find(|it| it.name == branch);
                backend.drop_branch(volume, &branch)?;
                Ok(found.and_then(|mut it| it.snapshots.pop()))
            });
            // The replicas may have copied it meanwhile.
            undone = dropped.await.map(|tip| {
                if let Some(tip) = tip {
                    flocker_agent::history::record_deletion(&self.cx, volume, tip.guid, None);
                }
            });
        }
        if let Err(error) = undone {
            tracing::warn!(volume = %self.volume.name, %error, "cannot clean up after a failed import");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_import_leaves_the_reserve_free_and_counts_twice_on_dir() {
        const GIB: u64 = 1 << 30;
        let pool = Some(PoolSpace { used_bytes: 5 * GIB, free_bytes: 5 * GIB });
        assert!(fits(pool, needed("btrfs", 4 * GIB, 0)));
        assert!(!fits(pool, needed("btrfs", 4 * GIB + 1, 0)));
        assert!(fits(pool, needed("dir", 2 * GIB, 0)));
        assert!(!fits(pool, needed("dir", 2 * GIB, 1)));
        assert!(!fits(pool, needed("dir", u64::MAX, u64::MAX)));
    }
}
