//! The writable layers of this engine's containers. See [`crate::docker::writable_layer`] for how they are kept.

use std::collections::BTreeSet;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use std::{fs, io};

use async_trait::async_trait;
use flocker_base::ServiceId;
use tokio::sync::OnceCell;

use super::{Inner, ProcessEngine, Slot, standby};
use crate::cgroup;
use crate::docker::writable_layer::exchange::{self, ServiceLayers};
use crate::docker::writable_layer::{self, layer_key};
use crate::group::Stat;
use crate::layer::{Layer, Layers};
use crate::watch::Running;

/// A received layer is flushed to disk after this, so that the flush does not delay the start that waits for it.
const SYNC_DELAY: Duration = Duration::from_secs(1);

/// Where layers from other nodes are assembled.
#[derive(Default)]
pub(super) struct Staging {
    directory: OnceCell<PathBuf>,
    count: AtomicU64,
}

impl Inner {
    fn docker_socket(&self) -> io::Result<&Path> {
        let socket = self.config.docker.as_ref().map(|docker| docker.socket.as_path());
        socket.ok_or_else(|| io::Error::other("this node does not run containers"))
    }

    pub(super) fn layers_of(&self, service: ServiceId) -> io::Result<ServiceLayers<'_>> {
        let layers = writable_layer::directory(&self.config.state_dir);
        Ok(ServiceLayers::new(self.docker_socket()?, &layers, service))
    }

    fn running_with(&self, service: ServiceId, key: &str) -> Vec<Arc<Running>> {
        let of_slot = |slot: &Slot| {
            let Slot::Running(running) = slot else { return None };
            let launch = &running.record.launch;
            let own = launch.one_of.map_or(launch.service, |one_of| one_of.service);
            (own == service && layer_key(launch) == Some(key)).then(|| Arc::clone(running))
        };
        self.slots().values().filter_map(of_slot).collect()
    }

    /// Also deletes what an earlier agent was receiving.
    async fn create_staging_directory(&self, image: &str) -> io::Result<PathBuf> {
        let guard = cgroup::stem(&self.config.guard_dir);
        let directory = exchange::staging_directory(self.docker_socket()?, &guard, image).await?;
        let created = tokio::task::spawn_blocking(move || {
            if directory.exists() {
                fs::remove_dir_all(&directory)?;
            }
            fs::DirBuilder::new().recursive(true).mode(0o700).create(&directory)?;
            Ok(directory)
        });
        created.await?
    }
}

#[async_trait]
impl Layers for ProcessEngine {
    async fn list(&self, service: ServiceId, key: &str) -> io::Result<Vec<Layer>> {
        let inner = &self.inner;
        let Ok(records) = inner.layers_of(service) else { return Ok(Vec::new()) };
        let mut layers = Vec::new();
        for running in inner.running_with(service, key) {
            let container = inner.container_box(&running.record);
            // A later process may have another root, as in a nested container.
            let pids = container.and_then(|cgroup| cgroup.pids().ok()).unwrap_or_default();
            let first = pids.into_iter().filter_map(Stat::read).min_by_key(|it| it.start_ticks);
            let pid = first.map(|process| process.pid);
            layers.extend(records.in_use(&running.record.group(), pid).await?);
        }
        layers.extend(records.idle(key).await?);
        Ok(layers)
    }

    fn services_with_idle(&self) -> BTreeSet<ServiceId> {
        exchange::services_with_idle(&writable_layer::directory(&self.inner.config.state_dir))
    }

    async fn stage(&self, image: &str) -> io::Result<PathBuf> {
        let inner = &self.inner;
        let staging = &inner.staging;
        let parent =
            staging.directory.get_or_try_init(|| inner.create_staging_directory(image)).await?;
        let number = staging.count.fetch_add(1, Ordering::Relaxed);
        let time = inner.clock.wall().as_millis();
        let staged = parent.join(format!("received-{}-{time}-{number}", std::process::id()));
        fs::create_dir_all(&staged).map(|()| staged)
    }

    async fn adopt(&self, service: ServiceId, key: &str, staged: &Path) -> io::Result<()> {
        let layer = Layer::open(staged, None)?;
        self.inner.layers_of(service)?.adopt(key, staged).await?;
        let directory = fs::File::open(layer.path())?;
        standby::give_layer(&self.inner, service, key, layer).await;
        self.carry(async move {
            tokio::time::sleep(SYNC_DELAY).await;
            tokio::task::spawn_blocking(move || rustix::fs::syncfs(directory)).await.ok();
        });
        Ok(())
    }

    async fn discard(&self, service: ServiceId, layer: &Layer) -> io::Result<()> {
        self.inner.layers_of(service)?.discard(layer).await
    }

    fn retain(&self, wanted: &dyn Fn(ServiceId) -> Option<Vec<String>>) {
        writable_layer::retain(&writable_layer::directory(&self.inner.config.state_dir), wanted);
    }
}
