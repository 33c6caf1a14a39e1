//! Opens layers that are to go to another node, and records those that have come from one.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use bollard::Docker as Client;
use bollard::models::ContainerCreateBody;
use bollard::query_parameters::CreateContainerOptions;
use flocker_base::ServiceId;

use super::{EXTENSION, LayerError, Record, lock, records, saved_directory, unused, upper};
use crate::docker::{connect, overlay, remove};
use crate::layer::Layer;
use crate::layer::replay::replay;
use crate::{ProcessGroup, cgroup};

/// The records of one service's layers.
pub(crate) struct ServiceLayers<'a> {
    socket: &'a Path,
    directory: PathBuf,
}

impl From<LayerError> for io::Error {
    fn from(error: LayerError) -> Self {
        Self::other(error)
    }
}

async fn client(socket: &Path) -> io::Result<Client> {
    Box::pin(connect(socket)).await.map_err(io::Error::other)
}

/// `None` if Docker has no such directory, and never will.
fn unless_lost(found: Result<PathBuf, LayerError>) -> io::Result<Option<PathBuf>> {
    match found {
        Ok(directory) => Ok(Some(directory)),
        Err(error) if error.is_transient() || matches!(error, LayerError::Io(_)) => {
            Err(error.into())
        }
        Err(_) => Ok(None),
    }
}

impl<'a> ServiceLayers<'a> {
    pub(crate) fn new(socket: &'a Path, layers: &Path, service: ServiceId) -> Self {
        Self { socket, directory: layers.join(service.to_string()) }
    }

    /// The layer of a start whose shim runs. `pid` is a process in its container, unless that is stopped.
    pub(crate) async fn in_use(
        &self,
        start: &ProcessGroup,
        pid: Option<u32>,
    ) -> io::Result<Option<Layer>> {
        if let Some((upper, mount_points)) = pid.and_then(overlay::of_process) {
            let mut layer = Layer::open(&upper, Some(start.service))?;
            layer.mount_points = mount_points;
            return Ok(Some(layer));
        }
        let name = cgroup::start_name(start);
        let is_its = |record: &Record| record.start == name && record.is_in_use();
        let Some(record) = records(&self.directory).find(is_its) else { return Ok(None) };
        let found = unless_lost(upper(&client(self.socket).await?, &record.container).await)?;
        found.map(|upper| Layer::open(&upper, Some(start.service))).transpose()
    }

    /// The idle layers with this key, the newest last.
    pub(crate) async fn idle(&self, key: &str) -> io::Result<Vec<Layer>> {
        if !self.directory.is_dir() {
            return Ok(Vec::new());
        }
        let _lock = lock(&self.directory).await?;
        let mut layers = Vec::new();
        for mut record in unused(&self.directory).into_iter().filter(|record| record.key == key) {
            layers.extend(self.open(&mut record).await?);
        }
        Ok(layers)
    }

    async fn open(&self, record: &mut Record) -> io::Result<Option<Layer>> {
        let saved = match record.saved.clone().filter(|saved| saved.is_dir()) {
            Some(saved) => Some(saved),
            None => unless_lost(Box::pin(record.save(&client(self.socket).await?)).await)?,
        };
        saved.map(|saved| Layer::open(&saved, None)).transpose()
    }

    pub(crate) async fn discard(&self, layer: &Layer) -> io::Result<()> {
        let _lock = lock(&self.directory).await?;
        for mut record in unused(&self.directory).into_iter().filter(|it| !it.key.is_empty()) {
            if self.open(&mut record).await?.is_some_and(|own| own.is_same(layer)) {
                record.abandon().await?;
            }
        }
        Ok(())
    }

    /// `staged` must be in a directory that [`staging_directory`] has returned.
    pub(crate) async fn adopt(&self, key: &str, staged: &Path) -> io::Result<()> {
        let (Some(name), Some(parent)) = (staged.file_name(), staged.ancestors().nth(2)) else {
            return Err(io::ErrorKind::InvalidInput.into());
        };
        let saved = parent.join(name);
        let record = Record {
            path: self.directory.join(name).with_extension(EXTENSION),
            key: key.to_owned(),
            image: String::new(),
            // Docker knows no such container, so a record whose files never arrived is dropped.
            container: name.to_string_lossy().into_owned(),
            start: String::new(),
            saved: Some(saved.clone()),
            run: None,
        };
        let _lock = lock(&self.directory).await?;
        record.write().await?;
        fs::rename(staged, saved)
    }

    /// Whether a layer from another node waits for a container with this key.
    pub(crate) fn has_received(&self, key: &str) -> bool {
        records(&self.directory).any(|record| record.is_received() && record.key == key)
    }
}

/// Gives a standby container the changes of a layer, through one of its processes. Blocks.
pub(crate) fn replay_in(pid: u32, layer: &Layer) -> io::Result<()> {
    let (_, mount_points) = overlay::of_process(pid).ok_or(LayerError::Unsupported)?;
    replay(layer, Path::new(&format!("/proc/{pid}/root")), &mount_points)
}

pub(crate) fn services_with_idle(layers: &Path) -> BTreeSet<ServiceId> {
    let is_idle = |record: Record| !record.key.is_empty() && !record.is_in_use();
    let all = fs::read_dir(layers).into_iter().flatten().flatten();
    all.filter(|entry| records(&entry.path()).any(is_idle))
        .filter_map(|entry| entry.file_name().to_string_lossy().parse().ok())
        .collect()
}

/// A directory of this guard's from which a layer can be renamed into a container. Docker tells where its layers are
/// only through a container, so one is created from this image, and never started.
pub(crate) async fn staging_directory(
    socket: &Path,
    guard: &str,
    image: &str,
) -> io::Result<PathBuf> {
    let client = client(socket).await?;
    let name = format!("{guard}-incoming");
    let found = async {
        remove(&client, &name).await?;
        let options = CreateContainerOptions { name: Some(name.clone()), ..Default::default() };
        let body = ContainerCreateBody {
            image: Some(image.to_owned()),
            entrypoint: Some(vec!["/never-started".to_owned()]),
            network_disabled: Some(true),
            ..Default::default()
        };
        let id = client.create_container(Some(options), body).await?.id;
        let upper = upper(&client, &id).await;
        remove(&client, &id).await?;
        saved_directory(&upper?)
    };
    Ok(Box::pin(found).await?.join(name))
}
