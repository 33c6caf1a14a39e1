//! Gives a container of Docker's that mounts an [alias](super::aliases) a new snapshot, read-only. It must never get the
//! live volume, because nothing fences it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use flocker_agent::catalog::browse::{Found, with_tree};
use flocker_agent::catalog::selector::{Known, Timing};
use flocker_agent::context::{Context, lookup};
use flocker_agent::service::saving;
use flocker_agent::state::docker_volumes::names;
use flocker_agent::volume::staging::INCOMPLETE;
use flocker_base::sync::locked;
use flocker_base::{BootTime, Name};
use flocker_snapshots::context::SnapshotContext;
use flocker_snapshots::mount;
use flocker_tasks::spawn_blocking;
use rustix::mount::UnmountFlags;

use super::aliases::{self, Target};
use super::protocol::{Call, Reply, Request, Volume};
use super::{DRIVER, volumes};
use crate::api::{ApiError, ErrorCode};
use crate::engine::docker::inventory::{Daemon, DaemonError};

/// Reads fail after this time. A container with its own schedule would otherwise back up one snapshot for ever.
pub(super) const MAX_AGE: Duration = Duration::from_secs(6 * 3600);
/// The most aliases that wait to be unregistered.
const MAX_REGISTERED: usize = 1024;

#[derive(Default)]
pub(super) struct Readers {
    /// By alias and mount id.
    mounts: Mutex<BTreeMap<(String, String), Reader>>,
    /// The aliases that Docker has a record of.
    registered: Mutex<BTreeSet<String>>,
    /// The alias whose record this agent has asked Docker to remove.
    unregistering: Mutex<Option<String>>,
}

struct Reader {
    mount_point: PathBuf,
    /// What Docker was told to mount.
    source: String,
    since: BootTime,
    /// `docker cp` repeats the mount of a running container.
    count: usize,
}

impl Readers {
    /// `None` if the call is not about an alias.
    pub(super) async fn answer(
        &self,
        cx: &Arc<SnapshotContext>,
        call: Call,
        request: &Request,
    ) -> Option<Reply> {
        let (alias, key) = (&request.name, (request.name.clone(), request.id.clone()));
        match call {
            // A Docker that has crashed unmounts nothing.
            Call::Activate => self.expire(cx, Duration::ZERO).await,
            Call::Unmount if self.unmount(cx, &key).await => return Some(Reply::default()),
            Call::Remove if locked(&self.unregistering).as_ref() == Some(alias) => {
                locked(&self.registered).remove(alias);
                return Some(Reply::default());
            }
            _ => {}
        }
        let view = cx.map_view();
        let targets = aliases::find(&view, alias);
        let project = &targets.first()?.project;
        // A volume that has this very name is the plugin's own, unless a service keeps it from being mounted.
        let own = names::of_docker(alias).ok().and_then(|name| view.volume_named(&name));
        if own.is_some_and(|own| call != Call::Mount || view.service_with(&own.spec.id).is_none()) {
            return None;
        }
        if own.is_none() {
            self.register(alias);
        }
        Some(match call {
            Call::Mount => match Box::pin(self.mount(cx, &targets, key)).await {
                Ok(source) => Reply::at(source),
                Err(error) => Reply::refused(volumes::words(&error)),
            },
            Call::Remove => Reply::refused(volumes::kept_for(project, alias)),
            Call::Get => {
                // Without a status: our Docker client cannot read one that has text.
                let shown =
                    Volume { name: alias.clone(), mountpoint: absent(cx), ..Volume::default() };
                Reply { volume: Some(shown), ..Reply::default() }
            }
            Call::Path => Reply::at(absent(cx)),
            _ => Reply::default(),
        })
    }

    fn register(&self, alias: &str) {
        let mut registered = locked(&self.registered);
        if registered.len() < MAX_REGISTERED {
            registered.insert(alias.to_owned());
        }
    }

    /// Has Docker drop its records of unused aliases. For each, its next start would wait for this plugin.
    pub(super) async fn unregister(&self, socket: &Path) -> Result<(), DaemonError> {
        let all = locked(&self.registered).clone();
        for alias in all {
            let docker = Daemon::connect(socket).await?;
            let Ok(driver) = docker.volume_driver(&alias).await else { continue };
            if driver.as_deref() != Some(DRIVER) {
                locked(&self.registered).remove(&alias);
                continue;
            }
            *locked(&self.unregistering) = Some(alias.clone());
            // Docker refuses while a container refers to it.
            docker.remove_volume(&alias).await.ok();
            *locked(&self.unregistering) = None;
        }
        Ok(())
    }

    async fn mount(
        &self,
        cx: &Arc<SnapshotContext>,
        targets: &[Target],
        key: (String, String),
    ) -> Result<String, ApiError> {
        if let Some(reader) = locked(&self.mounts).get_mut(&key) {
            reader.count += 1;
            return Ok(reader.source.clone());
        }
        let [target] = targets else { return Err(ambiguous()) };
        let taken = tokio::time::timeout(volumes::MOUNT_TIMEOUT, snapshot(cx, target)).await;
        let found =
            taken.map_err(|_elapsed| ApiError::internal("the snapshot took too long"))??;
        let unique = data_encoding::HEXLOWER.encode(&cx.random10());
        let mount_point = cx.docker_volumes.snapshots.join(unique);
        std::fs::create_dir_all(&mount_point).map_err(|error| {
            ApiError::internal(format!("cannot create {}: {error}", mount_point.display()))
        })?;
        let mounted = mount::mount(cx, found, mount_point.clone()).await;
        mounted.inspect_err(|_| drop(std::fs::remove_dir(&mount_point)))?;
        let mut source = mount_point.clone();
        source.extend(target.directory.as_ref().map(Name::as_str));
        let source = source.display().to_string();
        let reader = Reader { mount_point, source: source.clone(), since: cx.now(), count: 1 };
        locked(&self.mounts).insert(key, reader);
        Ok(source)
    }

    /// Returns whether there was such a mount.
    async fn unmount(&self, cx: &Arc<SnapshotContext>, key: &(String, String)) -> bool {
        match locked(&self.mounts).get_mut(key) {
            Some(reader) => reader.count = reader.count.saturating_sub(1),
            None => return false,
        }
        self.expire(cx, MAX_AGE).await;
        true
    }

    /// Ends the mounts that are unused, or at least this old.
    pub(super) async fn expire(&self, cx: &Arc<SnapshotContext>, age: Duration) {
        let (now, mut ended) = (cx.now(), Vec::new());
        locked(&self.mounts).retain(|_, reader| {
            let is_over = reader.count == 0 || now.saturating_since(reader.since) >= age;
            ended.extend(is_over.then(|| reader.mount_point.clone()));
            !is_over
        });
        for mount_point in ended {
            let path = mount_point.clone();
            // Forcing it aborts the FUSE connection, and so ends the mount in containers too.
            let abort = move || {
                rustix::mount::unmount(&path, UnmountFlags::FORCE | UnmountFlags::DETACH)?;
                std::fs::remove_dir(path)
            };
            if let Ok(Err(error)) = spawn_blocking(abort).await {
                tracing::warn!(%error, "cannot unmount the snapshot of a Docker container");
            }
            mount::unmount(cx, mount_point).await.ok();
        }
    }
}

/// The path in `docker volume inspect`. A script that reads it fails; an empty one would stand for `.` or `/`.
fn absent(cx: &Context) -> String {
    cx.docker_volumes.snapshots.join("only-in-containers").display().to_string()
}

fn ambiguous() -> ApiError {
    ApiError::new(ErrorCode::Usage, "this name stands for several Flocker volumes")
        .hint("copy one with 'flocker volume export'")
}

/// Takes a snapshot that has the target's files.
async fn snapshot(cx: &Arc<Context>, target: &Target) -> Result<Found, ApiError> {
    let name = &target.volume;
    let volume = cx.map_view().volume_named(name).cloned().ok_or_else(ambiguous)?;
    let id = volume.spec.id;
    let master = lookup::master(cx, id)?;
    if master != cx.me {
        let (project, node) = (&target.project, cx.name_of(master));
        let text = format!("volume {name} of the Flocker project {project} is on {node}");
        return Err(ApiError::new(ErrorCode::Fenced, text)
            .hint("run this there, or use 'flocker volume export' on any node"));
    }
    let taken = saving::snapshot(cx, id).await;
    let newest =
        taken.map_err(|error| ApiError::internal(format!("cannot take a snapshot: {error}")))?;
    let unfilled = || ApiError::not_found(format!("volume {name} has not been filled yet"));
    let snapshot = Known { info: newest.ok_or_else(unfilled)?, nodes: vec![cx.me], branch: None };
    let found = Found { volume, snapshot, timing: Timing::default(), unheard: None };
    let top = target.directory.as_ref().map(ToString::to_string).unwrap_or_default();
    let is_filled = with_tree(cx, &found, move |tree| {
        Ok(tree.look(INCOMPLETE.as_bytes())?.is_none()
            && tree.look(top.as_bytes())?.is_some_and(|top| top.is_folder()))
    })
    .await?;
    if is_filled { Ok(found) } else { Err(unfilled()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::wiring::testing::{DATABASE, TestCluster, name};
    use crate::api::{DownRequest, Operations as _};

    #[tokio::test]
    async fn docker_reads_a_projects_volume_on_its_master_and_never_removes_it() {
        let cluster = TestCluster::start(2).await;
        cluster.deploy(DATABASE).await;
        let id = cluster.nodes[0].volume("data").id;
        let (master, readers) = (cluster.master_of(id).await, Readers::default());
        let other = cluster.nodes.iter().find(|node| node.cx.me != master.cx.me).unwrap();
        let request = |name: &str| Request { name: name.to_owned(), ..Request::default() };
        let ask = async |call, name: &str| readers.answer(&other.cx, call, &request(name)).await;
        assert!(ask(Call::Get, "test_data").await.unwrap().volume.is_some());
        assert_eq!(ask(Call::Get, "test_other").await, None);
        assert!(ask(Call::Mount, "test_data").await.unwrap().err.contains(master.cx.name.as_str()));

        master.write(id, "row", "new");
        let target = aliases::find(&master.cx.map_view(), "test_data").remove(0);
        let found = snapshot(&master.cx, &target).await.unwrap();
        assert!(with_tree(&master.cx, &found, |tree| tree.look(b"row")).await.unwrap().is_some());

        other
            .api
            .down(DownRequest { project: name("test"), volumes: false, purge: false })
            .await
            .unwrap();
        assert!(ask(Call::Remove, "test_data").await.unwrap().err.contains("project test"));
        let direct = volumes::answer(&other.cx, Call::Remove, request("data")).await;
        assert!(direct.err.contains("project test"), "{direct:?}");
    }
}
