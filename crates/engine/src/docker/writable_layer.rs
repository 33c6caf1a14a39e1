//! Keeps a container's own files through a restart. Each start needs a new container, whose control
//! group fences it, so the writable layer is passed on by renaming its directory:
//!
//! ```text
//!   exited container ── save ──▶ flocker-layers/NAME, beside Docker's layers ── restore ──▶ created container
//! ```
//!
//! A record names the container that owns the layer. The files are at its `saved` path if that exists, and
//! otherwise in that container, so a crash between any two steps loses nothing. No layer is taken from a
//! container whose shim runs.

use std::fs::{self, File, TryLockError};
use std::io::{self, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bollard::Docker as Client;
use bollard::errors::Error;
use flocker_base::{ServiceId, durable};
use serde::{Deserialize, Serialize};

use super::create::Created;
use super::shim::{self, Order};
use super::{Ours, label, overlay, words};
use crate::{Launch, cgroup};

pub(crate) mod exchange;

const VERSION: u8 = 1;
const MAX_BYTES: usize = 16 << 10;
const EXTENSION: &str = "layer";
const SAVED: &str = "flocker-layers";
const LOCK_RETRY: Duration = Duration::from_millis(10);

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Record {
    #[serde(skip)]
    path: PathBuf,
    /// The value of [`label::LAYER`].
    key: String,
    /// The id of the image below the layer. Empty for a layer from another node, where the same image may have
    /// another id.
    image: String,
    container: String,
    /// The start that the container belongs to.
    start: String,
    saved: Option<PathBuf>,
    /// The value of [`label::RUN`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    run: Option<String>,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum LayerError {
    #[error("{}", words(.0))]
    Docker(#[from] Error),
    #[error("Docker's storage driver is neither overlay2 nor overlayfs")]
    Unsupported,
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl LayerError {
    /// Whether another attempt may succeed.
    const fn is_transient(&self) -> bool {
        matches!(self, Self::Docker(error) if !matches!(error, Error::DockerResponseServerError { status_code: 400..500, .. }))
    }
}

impl Record {
    /// Whether it came from another node, and no container has had it yet.
    const fn is_received(&self) -> bool {
        self.image.is_empty()
    }

    fn is_in_use(&self) -> bool {
        cgroup::start_named(&self.start).is_some_and(|start| start.leader_stands())
    }

    async fn write(&self) -> io::Result<()> {
        let (path, content) = (self.path.clone(), serde_json::to_vec(self)?);
        let written = tokio::task::spawn_blocking(move || durable::write(&path, VERSION, &content));
        written.await?.map_err(io::Error::other)
    }

    /// Takes the layer out of its exited container, unless that has been done.
    async fn save(&mut self, client: &Client) -> Result<PathBuf, LayerError> {
        if let Some(saved) = self.saved.clone().filter(|saved| saved.is_dir()) {
            return Ok(saved);
        }
        // Docker unmounts the layer before it reports the exit.
        shim::wait(client, &self.container, shim::CODE_LIMIT).await;
        let upper = upper(client, &self.container).await?;
        let parent = saved_directory(&upper)?;
        let saved = parent.join(self.path.file_stem().unwrap_or_default());
        if self.saved.replace(saved.clone()).is_none_or(|before| before != saved) {
            self.write().await?;
        }
        fs::DirBuilder::new().recursive(true).mode(0o700).create(parent)?;
        fs::rename(&upper, &saved)?;
        // Docker removes the container with or without it.
        fs::create_dir(upper).ok();
        Ok(saved)
    }

    /// Gives the layer to a container that has not started yet.
    async fn pass_on(&mut self, client: &Client, id: &str, start: &str) -> Result<(), LayerError> {
        let (saved, upper) = (self.save(client).await?, upper(client, id).await?);
        id.clone_into(&mut self.container);
        start.clone_into(&mut self.start);
        self.write().await?;
        for entry in fs::read_dir(&upper)? {
            let path = entry?.path();
            fs::remove_dir_all(&path).or_else(|_no_directory| fs::remove_file(&path))?;
        }
        Ok(fs::rename(saved, upper)?)
    }

    /// No container gets the layer from now on, and [`retain`] deletes it.
    async fn abandon(&mut self) -> io::Result<()> {
        self.key.clear();
        self.start.clear();
        self.write().await
    }
}

async fn upper(client: &Client, id: &str) -> Result<PathBuf, LayerError> {
    overlay::upper_of_container(client, id).await?.ok_or(LayerError::Unsupported)
}

/// Where idle layers lie, given any container's upper directory.
fn saved_directory(upper: &Path) -> Result<PathBuf, LayerError> {
    Ok(upper.ancestors().nth(3).ok_or(LayerError::Unsupported)?.join(SAVED))
}

/// Where the records are, in a directory for each service.
pub(crate) fn directory(state_dir: &Path) -> PathBuf {
    state_dir.join("layers")
}

/// A launch without a key keeps no files.
pub(crate) fn layer_key(launch: &Launch) -> Option<&str> {
    launch.container.as_ref()?.spec.options.label(label::LAYER)
}

pub(crate) fn run_of(launch: &Launch) -> Option<&str> {
    launch.container.as_ref()?.spec.options.label(label::RUN)
}

/// Whether a layer that this run has used belongs to a sibling of the launch, and not to a predecessor.
pub(crate) fn is_of_sibling(run: Option<&str>, launch: &Launch) -> bool {
    let theirs = run.and_then(|run| run.split_once('/'));
    let own = run_of(launch).and_then(|run| run.split_once('/'));
    theirs.zip(own).is_some_and(|(theirs, own)| theirs.0 == own.0 && theirs.1 != own.1)
}

fn directory_of(order: &Order) -> PathBuf {
    let service = order.launch.one_of.map_or(order.launch.service, |one_of| one_of.service);
    order.layers.join(service.to_string())
}

/// Excludes the agent and other shims from a service's records, until the file is dropped.
async fn lock(directory: &Path) -> io::Result<File> {
    fs::create_dir_all(directory)?;
    let file = File::open(directory)?;
    loop {
        match file.try_lock() {
            Ok(()) => return Ok(file),
            Err(TryLockError::WouldBlock) => tokio::time::sleep(LOCK_RETRY).await,
            Err(TryLockError::Error(error)) => return Err(error),
        }
    }
}

/// A damaged record is left out. It stays, with its files.
fn records(directory: &Path) -> impl Iterator<Item = Record> + use<> {
    let read = |entry: fs::DirEntry| {
        let path =
            Some(entry.path()).filter(|path| path.extension() == Some(EXTENSION.as_ref()))?;
        let content = durable::read(&path, VERSION, MAX_BYTES);
        let (_, content) = content.inspect_err(|error| tracing::warn!("{error}")).ok()??;
        Some(Record { path, ..serde_json::from_slice(&content).ok()? })
    };
    fs::read_dir(directory).into_iter().flatten().flatten().filter_map(read)
}

/// The records of a service's idle layers, the newest last.
fn unused(directory: &Path) -> Vec<Record> {
    let mut unused: Vec<Record> = records(directory).filter(|record| !record.is_in_use()).collect();
    unused
        .sort_by_cached_key(|record| record.path.metadata().and_then(|file| file.modified()).ok());
    unused
}

/// Gives a created container the files of its predecessor, if it has one. Fails only if a later start may
/// still get them.
pub(super) async fn restore(
    client: &Client,
    order: &Order,
    created: &Created,
) -> Result<(), String> {
    let Some(key) = layer_key(&order.launch) else { return Ok(()) };
    let restored = async {
        let directory = directory_of(order);
        let _lock = lock(&directory).await?;
        let fits = |record: &Record| {
            record.key == key
                && (record.image == created.image || record.is_received())
                && !is_of_sibling(record.run.as_deref(), &order.launch)
        };
        let Some(mut record) = unused(&directory).into_iter().rfind(fits) else { return Ok(false) };
        record.image.clone_from(&created.image);
        record.run = run_of(&order.launch).map(str::to_owned);
        let passed = record.pass_on(client, &created.id, &order.start).await;
        if passed.is_ok() && order.launch.one_of.is_none() {
            // An earlier visit of the service has left these.
            for mut old in unused(&directory).into_iter().filter(|old| old.key == key) {
                old.abandon().await.ok();
            }
        }
        if passed.as_ref().is_err_and(|error| !error.is_transient()) {
            record.abandon().await?;
        }
        passed.map(|()| true)
    };
    match restored.await {
        Ok(true) => return Ok(()),
        Ok(false) => {}
        Err(error) if error.is_transient() => {
            return Err(format!("cannot restore the container's files: {error}"));
        }
        Err(error) => report_loss(&error),
    }
    register(order, &created.id, &created.image).await.unwrap_or_else(|error| report_loss(&error));
    Ok(())
}

/// Records that a container begins with a new layer, which outdates those of other images or definitions.
pub(super) async fn register(order: &Order, id: &str, image: &str) -> Result<(), LayerError> {
    let Some(key) = layer_key(&order.launch) else { return Ok(()) };
    let directory = directory_of(order);
    let _lock = lock(&directory).await?;
    let is_only_instance = order.launch.one_of.is_none();
    for mut old in unused(&directory).into_iter().filter(|old| !old.key.is_empty()) {
        if is_only_instance || old.key != key || (old.image != image && !old.is_received()) {
            old.abandon().await?;
        }
    }
    let record = Record {
        path: directory.join(id).with_extension(EXTENSION),
        key: key.to_owned(),
        image: image.to_owned(),
        container: id.to_owned(),
        start: order.start.clone(),
        saved: None,
        run: run_of(&order.launch).map(str::to_owned),
    };
    Ok(record.write().await?)
}

/// The shim's standard error is the service's log.
pub(super) fn report_loss(error: &LayerError) {
    writeln!(io::stderr(), "flocker: files outside volumes are lost in a restart: {error}").ok();
}

/// Saves the layer of an exited container. It must not be removed if this fails.
pub(super) async fn save(client: &Client, layers: &Path, container: &Ours) -> Result<(), String> {
    let directory = container.service.map(|service| layers.join(service.to_string()));
    let Some(directory) = directory.filter(|directory| directory.is_dir()) else { return Ok(()) };
    let _lock = lock(&directory).await.map_err(|error| error.to_string())?;
    let is_its = |record: &Record| record.container == container.id && !record.key.is_empty();
    let Some(mut record) = unused(&directory).into_iter().find(is_its) else { return Ok(()) };
    match record.save(client).await {
        // The next start reports the loss.
        Ok(_) | Err(LayerError::Unsupported) => Ok(()),
        Err(error) => Err(format!("cannot save a container's files: {error}")),
    }
}

/// See [`crate::layer::Layers::retain`].
pub(crate) fn retain(layers: &Path, wanted: &dyn Fn(ServiceId) -> Option<Vec<String>>) {
    for entry in fs::read_dir(layers).into_iter().flatten().flatten() {
        let Ok(service) = entry.file_name().to_string_lossy().parse() else { continue };
        if let Err(error) = retain_of(&entry.path(), || wanted(service)) {
            tracing::warn!(%service, %error, "cannot delete the files of an exited container");
        }
    }
}

fn retain_of(directory: &Path, wanted: impl FnOnce() -> Option<Vec<String>>) -> io::Result<()> {
    let lock = File::open(directory)?;
    if lock.try_lock().is_err() {
        return Ok(());
    }
    let (records, keys) = (unused(directory), wanted());
    for record in
        records.iter().filter(|record| keys.iter().flatten().all(|key| *key != record.key))
    {
        if let Some(saved) = &record.saved {
            // No container must get a layer that is half deleted.
            let deleted = saved.with_extension("deleted");
            if saved.is_dir() {
                fs::rename(saved, &deleted)?;
            }
            if deleted.is_dir() {
                fs::remove_dir_all(deleted)?;
            }
        }
        fs::remove_file(&record.path)?;
    }
    if keys.is_none() {
        // This fails while a container of the service still runs.
        fs::remove_dir(directory).ok();
    }
    Ok(())
}
