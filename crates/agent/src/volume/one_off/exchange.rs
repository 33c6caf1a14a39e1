//! A node's side of [`flocker_protocol::exchange`]. A volume is written only under its lease, between the steps
//! of its controller, and only a forced move takes it away meanwhile.

use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use flocker_api::attach::{Said, hear, say};
use flocker_api::{ApiError, Duplex};
use flocker_base::sync::locked;
use flocker_base::{Epoch, Name, ServiceId, VolumeId, WallTime};
use flocker_engine::layout;
use flocker_gossip::model::ServiceSpec;
use flocker_manifest::project::is_copy_key;
use flocker_plan::deploy::project::mounts::relative;
use flocker_protocol::exchange::tree::{Role, Tree};
use flocker_protocol::exchange::{Answer, Operation, Place};
use flocker_protocol::session::broken;
use flocker_records::annotations::EXCHANGED;
use flocker_tasks::spawn_blocking;
use tokio::time::timeout;

use super::{commit, exclusive, failed, live_root, unavailable, writable};
use crate::context::{Context, lookup};
use crate::state::runs::one_off::id_of;

/// The client may be hashing a large file.
const IDLE_TIMEOUT: Duration = Duration::from_secs(900);
/// How long the results of a run are kept if they were not fetched.
const KEEP_TEMPORARY: Duration = Duration::from_secs(7 * 24 * 3600);
/// The search for changes delays the end of each command.
const MAX_SEARCHED_ENTRIES: usize = 20_000;
const SEARCH_TIMEOUT: Duration = Duration::from_secs(2);

/// Counts as a session on the volume.
struct Hold<'a> {
    cx: &'a Context,
    id: ServiceId,
    lease: (VolumeId, Epoch),
    member: &'a Name,
}

impl Drop for Hold<'_> {
    fn drop(&mut self) {
        locked(&self.cx.services.runs.one_offs.0).remove(&self.id);
        self.cx.wake.for_volume(self.lease.0);
    }
}

impl<'a> Hold<'a> {
    fn take(
        cx: &'a Context,
        id: ServiceId,
        volume: VolumeId,
        member: &'a Name,
    ) -> Result<Self, ApiError> {
        let mut sessions = locked(&cx.services.runs.one_offs.0);
        let lease = (volume, writable(cx, volume).ok_or_else(unavailable)?);
        sessions.insert(id, (Some(volume), "'flocker sync'".to_owned()));
        Ok(Self { cx, id, lease, member })
    }

    async fn tree(&self) -> Result<Tree, ApiError> {
        let root = live_root(self.cx, self.lease.0).await?;
        let path = root.join(self.member.as_str());
        // If an exchange created it, it would never get its deployed files.
        if !layout::is_complete(&root) || path.symlink_metadata().is_err() {
            return Err(
                ApiError::not_found("no service has mounted it yet").hint("start one first")
            );
        }
        let mut tree = Tree::new(path, Role::Volume, &self.id.to_string());
        for service in self.cx.services_of(self.lease.0) {
            let parts = service.options().mounts.iter().filter_map(|mount| mount.part());
            let own = parts.filter(|part| part.member.as_ref() == Some(self.member));
            tree.mounted.extend(own.map(|part| part.subpath.clone()));
        }
        Ok(tree)
    }

    /// From now on, deployments leave the path to `flocker sync`.
    fn mark(&self) -> Result<(), ApiError> {
        let key = (self.lease.0, self.member.clone());
        match EXCHANGED.update(&self.cx.map_view(), &key, &()) {
            Some(mark) => self.cx.map.edit_annotated(&[], &[mark]).map(drop).map_err(failed),
            None => Ok(()),
        }
    }
}

pub async fn serve(
    cx: &Context,
    place: &Place,
    stream: &mut Box<dyn Duplex>,
) -> Result<(), ApiError> {
    let session = id_of(ServiceId::new(cx.clock.wall(), cx.random10()), 1);
    let (mut tree, hold) = match place {
        Place::Member { volume, member } => {
            let hold = Hold::take(cx, session, lookup::find_volume(cx, volume)?.spec.id, member)?;
            (hold.tree().await?, Some(hold))
        }
        Place::Temporary { id, .. } => {
            let (path, now) = (temporary(cx, id), cx.clock.wall());
            let is_idle = locked(&cx.services.runs.one_offs.0).is_empty();
            let directory = cx.temporary_mounts().join(id.as_str());
            let created = spawn_blocking(move || create(&directory, is_idle.then_some(now)));
            created.await.map_err(failed)?.map_err(failed)?;
            (Tree::new(path, Role::Temporary, &session.to_string()), None)
        }
    };
    let (mut answer, mut has_written) =
        (Answer::Opened(hold.as_ref().map(|hold| hold.lease.0)), false);
    loop {
        let said = Said::Out(postcard::to_stdvec(&answer).map_err(broken)?.into());
        let next = async {
            say(stream, &said).await.ok()?;
            hear::<Operation>(stream).await.ok()?
        };
        let Ok(Some(operation)) = timeout(IDLE_TIMEOUT, next).await else { break };
        has_written |= matches!(operation, Operation::Write(_));
        match (&operation, &hold, place) {
            (Operation::Read(..) | Operation::Write(_), Some(hold), _) => hold.mark()?,
            (Operation::Finish, Some(hold), _) if has_written => commit(cx, hold.lease).await?,
            (Operation::Finish, _, Place::Temporary { id, .. }) => {
                let directory = cx.temporary_mounts().join(id.as_str());
                spawn_blocking(move || fs::remove_dir_all(directory))
                    .await
                    .map_err(failed)?
                    .map_err(failed)?;
            }
            _ => {}
        }
        (tree, answer) = apply(hold.as_ref(), tree, operation).await?;
    }
    if tree.has_partial_file() {
        apply(hold.as_ref(), tree, Operation::Abort).await?;
    }
    Ok(())
}

async fn apply(
    hold: Option<&Hold<'_>>,
    mut tree: Tree,
    operation: Operation,
) -> Result<(Tree, Answer), ApiError> {
    let guard = match (hold, &operation) {
        (Some(hold), Operation::Write(_) | Operation::Abort) => {
            Some(exclusive(hold.cx, hold.lease).await?)
        }
        _ => None,
    };
    let applied = spawn_blocking(move || {
        let (_guard, answer) = (guard, tree.apply(operation));
        (tree, answer)
    });
    let applied = applied.await.map_err(failed)?;
    // What was read from a former master's directory may lack files.
    match hold {
        Some(hold) if hold.cx.writable_epoch(hold.lease.0) != Some(hold.lease.1) => {
            Err(unavailable())
        }
        _ => Ok(applied),
    }
}

/// The file or directory of a temporary mount.
pub fn temporary(cx: &Context, id: &Name) -> PathBuf {
    cx.temporary_mounts().join(id.as_str()).join("content")
}

/// Creates a temporary mount's directory. With a time, it removes the others that have expired by then.
fn create(directory: &Path, now: Option<WallTime>) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    let Some((all, now)) = directory.parent().zip(now) else { return Ok(()) };
    for entry in fs::read_dir(all)?.flatten().filter(|entry| entry.path() != directory) {
        let Ok(found) = entry.metadata() else { continue };
        let created = WallTime::from_millis(found.ctime().unsigned_abs().saturating_mul(1000));
        if now.saturating_since(created) > KEEP_TEMPORARY {
            drop(fs::remove_dir_all(entry.path()));
        }
    }
    Ok(())
}

/// A note on the service's writable relative paths whose files have changed since then, if any have.
pub async fn changes(cx: &Context, service: &ServiceSpec, since: WallTime) -> Option<String> {
    let (view, volume) = (cx.map_view(), service.volume_id()?);
    let name = &view.volume(&volume)?.spec.name;
    let mut paths = Vec::new();
    for project in view.projects().map(|listed| &listed.spec) {
        for (key, details) in &project.volume_details {
            let mounts = service.options().mounts.iter().filter(|mount| !mount.read_only);
            let mut members = mounts.filter_map(|mount| mount.part()?.member.as_ref());
            if project.volumes.get(key) == Some(name)
                && !is_copy_key(key)
                && members.any(|own| own == key)
            {
                paths.extend(details.path.as_ref().map(|path| (key.clone(), relative(path))));
            }
        }
    }
    if paths.is_empty() {
        return None;
    }
    let backend = Arc::clone(&cx.backend);
    let since_ns = i64::try_from(since.as_millis()).ok()?.checked_mul(1_000_000)?;
    let (members, paths): (Vec<Name>, Vec<String>) = paths.into_iter().unzip();
    let search = spawn_blocking(move || {
        let root = backend.live(volume).ok()??;
        let trees =
            members.iter().map(|member| Tree::new(root.join(member.as_str()), Role::Volume, ""));
        Some(Vec::from_iter(trees.map(|tree| tree.has_changed(since_ns, MAX_SEARCHED_ENTRIES))))
    });
    let found = timeout(SEARCH_TIMEOUT, search).await.ok().and_then(Result::ok).flatten();
    let found = found.unwrap_or_else(|| vec![None; paths.len()]);
    let verb = if found.contains(&None) { "may have been" } else { "were" };
    let changed = paths.iter().zip(found).filter(|(_, found)| *found != Some(false));
    let changed = Vec::from_iter(changed.map(|(path, _)| path.as_str())).join(" ");
    (!changed.is_empty()).then(|| {
        format!("note: files {verb} written to a volume, not to its local path; fetch them: flocker sync {changed}")
    })
}
