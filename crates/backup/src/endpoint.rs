//! A node's end of `flocker backup`: it runs jobs, and restores files into its volumes.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use flocker_agent::catalog::grouped::as_group;
use flocker_agent::context::Context;
use flocker_agent::volume::storage;
use flocker_api::{ApiError, VolumeChanged};
use flocker_base::{Epoch, Name, VolumeId};
use flocker_protocol::backup::{BackupCommand, PathRestore};
use flocker_protocol::link::Link;
use flocker_protocol::reply::Outcome;
use flocker_records::groups;
use flocker_replicate::{Destroy, FolderTree, Tree};
use flocker_restic::{Call, Observer, Restic};
use flocker_snapshots::import::{Session, check_space};
use flocker_snapshots::operations::{StepReporter, blocking};
use flocker_snapshots::{clone, restore};
use tokio::sync::mpsc;

use crate::context::BackupContext;
use crate::schedule::Job;
use crate::volume::{Extent, download};
use crate::{definitions, job};

/// How often the pool's reserve and the lease are checked during a restore.
const WATCH_INTERVAL: Duration = Duration::from_millis(250);

pub(crate) async fn run(
    cx: &Arc<BackupContext>,
    link: &mut Link,
    import: Option<&mut Session>,
    command: BackupCommand,
) -> Outcome {
    let observer: Observer = Arc::new(link.reporter());
    let open = |access| crate::open(cx, access, Arc::clone(&observer));
    match command {
        BackupCommand::CheckProgram(reply) => reply.encode(crate::program(cx).await.map(drop)?),
        BackupCommand::Probe(access, reply) => {
            // It writes, reads and deletes a lock.
            let call = Call::new("cat").option("retry-lock", ["30s"]).operands(["config"]);
            reply.encode(open(access).await?.run(call).await.map(drop)?)
        }
        BackupCommand::Create(subject, reply) => reply
            .encode(link.unless_cancelled(job::run_now(cx, subject, Job::Backup, observer)).await?),
        BackupCommand::Upload(volume, upload, reply) => reply.encode(
            link.unless_cancelled(Box::pin(job::upload_now(cx, volume, upload, observer))).await?,
        ),
        BackupCommand::Prune(subject, reply) => reply
            .encode(link.unless_cancelled(job::run_now(cx, subject, Job::Upkeep, observer)).await?),
        BackupCommand::Remove(volume, reply) => {
            reply.encode(link.unless_cancelled(job::remove(cx, volume, observer)).await?)
        }
        BackupCommand::Load(access, attachments, reply) => reply.encode(
            link.unless_cancelled(Box::pin(definitions::load(
                cx,
                &open(access).await?,
                &attachments,
            )))
            .await?,
        ),
        BackupCommand::Stage(access, backup, member, reply) => {
            let session = import.ok_or_else(|| ApiError::internal("no import is in progress"))?;
            let (restic, parent) = (open(access).await?, session.staging_directory());
            let member = member.as_ref().map(Name::as_str);
            let downloading =
                download(&restic, &backup, member.map_or(Extent::Whole, Extent::Path), &parent);
            let mut content = link
                .unless_cancelled(guarded(cx, session.volume_id(), Some(session), downloading))
                .await?;
            content.extend(member);
            reply.encode(session.accept_restored(content).await?)
        }
        BackupCommand::Verify(access, backup, reply) => {
            let restic = Restic { is_background: true, ..open(access).await? };
            let (temporary, parent) = create_temporary(cx, backup.is_outside_pool).await?;
            let downloading = download(&restic, &backup, Extent::Verified, &parent);
            let verified = link.unless_cancelled(guarded(cx, temporary, None, downloading)).await;
            reply.encode(verified.and(remove_temporary(cx, temporary).await)?)
        }
        BackupCommand::Path(access, request, reply) => {
            let restic = open(access).await?;
            reply.encode(Box::pin(restore_path(cx, link, &restic, request)).await?)
        }
        BackupCommand::RestorePath { access, backup, volume, path, reply } => {
            let restic = open(access).await?;
            let request = PathRestore { backup, volume, path, is_plan: false };
            reply.encode(Box::pin(restore_path(cx, link, &restic, request)).await?.kept)
        }
    }
}

/// Ends the work when the volume's storage is down to its reserve, or the import has lost its lease.
async fn guarded<T>(
    cx: &Context,
    volume: VolumeId,
    import: Option<&Session>,
    work: impl Future<Output = Result<T, ApiError>>,
) -> Result<T, ApiError> {
    let watching = async {
        loop {
            tokio::time::sleep(WATCH_INTERVAL).await;
            import.map_or(Ok(()), Session::require_lease)?;
            check_space(cx, Some(volume), 0, 0).await?;
        }
    };
    tokio::select! {
        done = Box::pin(work) => done,
        failed = watching => failed,
    }
}

/// A volume that is not in the map. After a crash it is removed, like an unfinished clone.
async fn create_temporary(
    cx: &Arc<Context>,
    is_outside_pool: bool,
) -> Result<(VolumeId, PathBuf), ApiError> {
    let id = VolumeId::new(cx.clock.wall(), cx.random10());
    clone::note(cx, id, Some(cx.guid())).await?;
    let keep = storage::keep(cx, Epoch::default());
    let created = blocking(cx, move |backend| {
        backend.change_storage(id, is_outside_pool, &keep)?;
        backend.promote(id)
    });
    Ok((id, created.await?))
}

async fn remove_temporary(cx: &Arc<Context>, id: VolumeId) -> Result<(), ApiError> {
    blocking(cx, move |backend| {
        backend.destroy(id, &Destroy::Everything).and_then(|()| backend.reclaim())
    })
    .await?;
    clone::note(cx, id, None).await
}

async fn restore_path(
    cx: &Arc<Context>,
    link: &mut Link,
    restic: &Restic,
    request: PathRestore,
) -> Result<VolumeChanged, ApiError> {
    let volume = request.volume;
    let outside = blocking(cx, move |backend| Ok(backend.outside_pool(volume))).await?;
    let (temporary, parent) = create_temporary(cx, outside.is_some()).await?;
    let done = Box::pin(restore_through(cx, link, restic, request, (temporary, &parent))).await;
    remove_temporary(cx, temporary).await?;
    done
}

/// Downloads the path into a temporary volume, and restores it from there.
async fn restore_through(
    cx: &Arc<Context>,
    link: &mut Link,
    restic: &Restic,
    request: PathRestore,
    (temporary, parent): (VolumeId, &Path),
) -> Result<VolumeChanged, ApiError> {
    let PathRestore { backup, volume, path, is_plan } = request;
    // A backup from before the volume became a group has that member in its root.
    let member = groups::root_member(&cx.map_view(), volume).filter(|_| !backup.is_group);
    let stored = member
        .as_ref()
        .and_then(|member| Path::new(&path).strip_prefix(member.as_str()).ok()?.to_str());
    let downloading = download(restic, &backup, Extent::Path(stored.unwrap_or(&path)), parent);
    let root = link.unless_cancelled(guarded(cx, temporary, None, downloading)).await?;
    let open = Box::new(move || {
        let tree: Box<dyn Tree> = Box::new(FolderTree::new(&root)?);
        match &member {
            Some(member) => as_group(tree, member),
            None => Ok(tree),
        }
    });
    let steps = StepReporter::new(cx, mpsc::channel(1).0);
    restore::path(cx, volume, open, path.into_bytes(), is_plan, &steps).await
}
