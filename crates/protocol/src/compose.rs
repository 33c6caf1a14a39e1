//! Finds, stops and restarts the containers of a Compose project on one machine.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use flocker_api::{ApiError, ErrorCode};
use flocker_base::{Name, durable};
use flocker_documents::directives::BLANK_ENTRY;
use flocker_engine::docker::inventory::{Container, Daemon, Mount, Volume};
pub use flocker_manifest::loader::RETIRED_SUFFIX;
use flocker_manifest::project::{Origin, Project, VolumeSource};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

pub mod set_aside;

use crate::messages::{Place, Query};
use crate::of_docker;

/// A start is tried so often, at this interval: the agent may still have a published port.
const START_ATTEMPTS: u32 = 40;
const START_INTERVAL: Duration = Duration::from_millis(500);
/// The restart policy under which Docker never starts a container.
const NEVER: &str = "no";
const JOURNAL_VERSION: u8 = 1;
const MAX_JOURNAL_BYTES: usize = 16 << 20;

/// What a machine's Docker has of a project.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Survey {
    /// Tells this Docker from others.
    pub daemon: String,
    pub containers: Vec<Container>,
    /// The containers that are not the project's: those that run, and those that share something with it.
    pub others: Vec<Container>,
    /// The volumes that have the project's label or a name that was asked for, or that its containers mount.
    pub volumes: Vec<Volume>,
    /// The other projects with data that have all of its services, or all of its volumes.
    pub lookalikes: BTreeSet<String>,
    /// The project's networks that are no bridges.
    pub unbridged: BTreeSet<String>,
    /// The volumes that are as `docker volume create` has left them, and that no container mounts.
    pub blank: BTreeSet<String>,
}

/// A name of Compose or Docker, as the loader spells it.
pub fn normalized(name: &str) -> String {
    name.to_ascii_lowercase().replace(['_', '.'], "-")
}

/// The name that a Docker volume without Compose's labels has for this key.
pub fn docker_name(project: &Project, key: &Name) -> Option<String> {
    match project.storage.volumes.get(key) {
        None => Some(format!("{}-{key}", project.name)),
        Some(VolumeSource::Named(name) | VolumeSource::External(name)) => Some(name.to_string()),
        Some(_) => None,
    }
}

/// The search for a project and for the volumes with these keys.
pub fn query<'a>(project: &Project, keys: impl IntoIterator<Item = &'a Name>) -> Query {
    let declared = project.deployment.volumes.iter().map(|draft| &draft.name);
    let prefixed = declared.filter(|key| !project.storage.volumes.contains_key(*key));
    Query {
        project: project.name.clone(),
        names: keys.into_iter().filter_map(|key| docker_name(project, key)).collect(),
        services: project.deployment.services.iter().map(|draft| draft.name.to_string()).collect(),
        keys: prefixed.map(ToString::to_string).collect(),
    }
}

/// Lets a deployment create these external volumes, because Docker has them blank.
pub fn allow_creation(project: &mut Project, volumes: &BTreeSet<Name>) {
    let entry = Name::new(BLANK_ENTRY).ok().filter(|_| !volumes.is_empty());
    let volumes = volumes.iter().map(|name| (name.clone(), false)).collect();
    project.storage.volumes_from.extend(entry.map(|entry| (entry, volumes)));
}

/// Whether a volume's directory has neither files nor an owner of its own.
fn is_blank(path: &Path) -> bool {
    let owner = |path: &Path| path.metadata().ok().map(|found| (found.uid(), found.gid()));
    path.read_dir().is_ok_and(|mut entries| entries.next().is_none())
        && owner(path) == path.parent().and_then(owner)
}

/// The project's writable relative paths.
pub fn local_paths(project: &Project) -> Vec<Place> {
    let paths = project.storage.volumes.values().filter_map(|source| match source {
        VolumeSource::Local(files) => match &files.origin {
            Origin::Path(path) => Some(Place::Path(path.clone())),
            Origin::Content(_) => None,
        },
        _ => None,
    });
    paths.collect()
}

/// What a mount shows.
pub fn place_of(mount: &Mount) -> Place {
    mount.volume.clone().map_or_else(|| Place::Path(mount.source.clone()), Place::DockerVolume)
}

/// Whether a mount shows this place, or a directory in it.
pub fn is_within(mount: &Mount, place: &Place) -> bool {
    match (place, &mount.volume) {
        (Place::Path(path), None) => mount.source.starts_with(path),
        (Place::Path(path), Some(_)) => mount.source == *path,
        _ => place_of(mount) == *place,
    }
}

pub fn writes_to(container: &Container, place: &Place) -> bool {
    container.is_running
        && container.mounts.iter().any(|mount| mount.is_writable && is_within(mount, place))
}

/// Whether two mounts show some of the same files.
pub fn overlaps(one: &Mount, other: &Mount) -> bool {
    let contains = |outer: &Mount, inner: &Mount| {
        outer.volume.is_none() && inner.source.starts_with(&outer.source)
    };
    place_of(one) == place_of(other) || contains(one, other) || contains(other, one)
}

/// Whether a container shares a network or files with one of the project's.
pub(crate) fn is_neighbour(other: &Container, project: &[Container]) -> bool {
    project.iter().any(|own| {
        other.has_network_of(own)
            || !own.networks.is_disjoint(&other.networks)
            || own.mounts.iter().any(|own| other.mounts.iter().any(|mount| overlaps(own, mount)))
    })
}

fn lookalikes(query: &Query, containers: &[Container], volumes: &[Volume]) -> BTreeSet<String> {
    let writers = containers.iter().filter(|c| c.mounts.iter().any(|mount| mount.is_writable));
    let mut projects: BTreeSet<String> = writers.map(|writer| writer.project.clone()).collect();
    projects.extend(volumes.iter().map(|volume| volume.project.clone()));
    projects.retain(|project| {
        let containers = containers.iter().filter(|container| container.project == *project);
        let services: BTreeSet<String> = containers.map(|c| normalized(&c.service)).collect();
        let volumes = volumes.iter().filter(|volume| volume.project == *project);
        let keys: BTreeSet<String> = volumes.map(|volume| normalized(&volume.key)).collect();
        let (wanted, found) =
            if services.is_empty() { (&query.keys, keys) } else { (&query.services, services) };
        let is_other = !project.is_empty() && normalized(project) != query.project.as_str();
        is_other && !wanted.is_empty() && wanted.is_subset(&found)
    });
    projects
}

pub(crate) async fn survey(docker: &Daemon, query: &Query) -> Result<Survey, ApiError> {
    let (daemon, mut all, mut volumes) =
        tokio::try_join!(docker.identity(), docker.containers(), docker.volumes())
            .map_err(of_docker)?;
    // A volume that is bound to a path is that path, as it is for the loader.
    for mount in all.iter_mut().flat_map(|container| &mut container.mounts) {
        let mut bound = volumes.iter().filter(|volume| !volume.is_plain);
        let volume = bound.find(|volume| mount.volume.as_ref() == Some(&volume.name));
        if let Some(path) = volume.and_then(|volume| volume.path.clone()) {
            (mount.volume, mount.source) = (None, path);
        }
    }
    let lookalikes = lookalikes(query, &all, &volumes);
    let unused = volumes.iter().filter(|volume| {
        let mut mounts = all.iter().flat_map(|container| &container.mounts);
        volume.is_plain
            && query.names.contains(&normalized(&volume.name))
            && mounts.all(|mount| mount.volume.as_ref() != Some(&volume.name))
    });
    let blank = unused.filter(|volume| volume.path.as_deref().is_some_and(is_blank));
    let blank = blank.map(|volume| volume.name.clone()).collect();
    let is_project = |label: &str| normalized(label) == query.project.as_str();
    let (mut containers, mut others): (Vec<_>, Vec<_>) =
        all.into_iter().partition(|container| is_project(&container.project));
    others.retain(|other| other.is_running || is_neighbour(other, &containers));
    for container in &mut containers {
        if container.image.starts_with("sha256:")
            && let Some(name) = docker.image_name(&container.id).await.map_err(of_docker)?
        {
            container.image = name;
        }
    }
    volumes.retain(|volume| {
        let mut mounts = containers.iter().flat_map(|container| &container.mounts);
        is_project(&volume.project)
            || query.names.contains(&normalized(&volume.name))
            || mounts.any(|mount| mount.volume.as_ref() == Some(&volume.name))
    });
    let mut unbridged: BTreeSet<_> =
        containers.iter().flat_map(|own| own.networks.clone()).collect();
    if !unbridged.is_empty() {
        unbridged = &unbridged & &docker.unbridged_networks().await.map_err(of_docker)?;
    }
    Ok(Survey { daemon, containers, others, volumes, lookalikes, unbridged, blank })
}

/// How to undo the stop of a project.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Stopped {
    /// The containers that ran. None depends on one of its own layer or of a later one.
    pub layers: Vec<Vec<Container>>,
    /// The containers whose restart policy was `always`. Only release 0.3 fills it, in place of `retired`.
    restarted_at_boot: Vec<Container>,
    /// All containers under their own names, each with its restart policy.
    #[serde(default)]
    pub retired: Vec<(Container, String)>,
}

impl Stopped {
    /// Reads what stopping the project involves.
    pub async fn plan(docker: &Daemon, project: &Name) -> Result<Self, ApiError> {
        let mut containers = docker.containers().await.map_err(of_docker)?;
        containers.retain(|container| normalized(&container.project) == project.as_str());
        let mut stopped = Self { layers: layers(&containers), ..Self::default() };
        for container in containers {
            let policy = docker.restart_policy(&container.id).await.map_err(of_docker)?;
            stopped.retired.push((container, policy));
        }
        Ok(stopped)
    }

    /// Stops the containers, dependents first. Neither Docker nor a script that names one starts it again.
    pub async fn stop(&self, docker: &Daemon) -> Result<(), ApiError> {
        for (container, policy) in &self.retired {
            if policy != NEVER {
                docker.set_restart_policy(&container.id, NEVER).await.map_err(of_docker)?;
            }
        }
        for layer in self.layers.iter().rev() {
            let stopped = join_all(layer.iter().map(|container| docker.stop(&container.id))).await;
            for (container, stopped) in layer.iter().zip(stopped) {
                stopped.map_err(|error| {
                    ApiError::internal(format!("cannot stop {}: {error}", container.name))
                })?;
            }
        }
        for (Container { id, name, .. }, _) in &self.retired {
            if !name.ends_with(RETIRED_SUFFIX) {
                docker.rename(id, &format!("{name}{RETIRED_SUFFIX}")).await.map_err(of_docker)?;
            }
        }
        Ok(())
    }

    /// Fails if something, such as a systemd unit, has started the project again.
    pub async fn verify(docker: &Daemon, project: &Name) -> Result<(), ApiError> {
        let mut all = docker.containers().await.map_err(of_docker)?.into_iter();
        let running = all.find(|c| c.is_running && normalized(&c.project) == project.as_str());
        running.map_or(Ok(()), |Container { name, .. }| {
            let text =
                format!("the container {name} was started again, and writes to the old data");
            Err(ApiError::new(ErrorCode::Busy, text)
                .hint("disable what starts Docker Compose, such as a systemd unit"))
        })
    }

    /// Starts as many of them as it can, and returns the first error.
    pub async fn restart(&self, docker: &Daemon) -> Result<(), ApiError> {
        let mut outcome = Ok(());
        for (container, _) in &self.retired {
            outcome = outcome.and(restore_name(docker, container).await);
        }
        for layer in &self.layers {
            let started = join_all(layer.iter().map(|container| start(docker, container))).await;
            outcome = outcome.and(started.into_iter().collect());
        }
        for container in &self.restarted_at_boot {
            let restored = docker.set_restarts_always(&container.id, true).await;
            outcome = outcome.and(restored.map_err(of_docker));
        }
        for (container, policy) in &self.retired {
            if policy != NEVER {
                let restored = docker.set_restart_policy(&container.id, policy).await;
                outcome = outcome.and(restored.map_err(of_docker));
            }
        }
        outcome
    }

    pub fn save(&self, journal: &Path) -> Result<(), ApiError> {
        let save = || -> anyhow::Result<()> {
            journal.parent().map_or(Ok(()), std::fs::create_dir_all)?;
            Ok(durable::write(journal, JOURNAL_VERSION, &serde_json::to_vec(self)?)?)
        };
        save().map_err(|error| {
            ApiError::internal(format!("cannot write {}: {error}", journal.display()))
        })
    }
}

/// One of our own containers may have the name until it is removed, and makes way.
async fn restore_name(
    docker: &Daemon,
    Container { id, name, .. }: &Container,
) -> Result<(), ApiError> {
    let all = docker.containers().await.map_err(of_docker)?;
    match all.iter().find(|holder| holder.name == *name) {
        Some(holder) if holder.id == *id => return Ok(()),
        Some(holder) if holder.is_flockers => {
            drop(docker.rename(&holder.id, &format!("{name}-{:.12}", holder.id)).await);
        }
        _ => {}
    }
    docker.rename(id, name).await.map_err(of_docker)
}

async fn start(docker: &Daemon, container: &Container) -> Result<(), ApiError> {
    let mut attempts = 1..START_ATTEMPTS;
    while let Err(error) = docker.start(&container.id).await {
        if attempts.next().is_none() {
            return Err(ApiError::internal(format!("cannot start {}: {error}", container.name)));
        }
        tokio::time::sleep(START_INTERVAL).await;
    }
    Ok(())
}

/// Restarts the project in a journal that an earlier agent has left.
pub async fn recover(socket: &Path, journal: &Path) -> anyhow::Result<()> {
    if let Some((_, content)) = durable::read(journal, JOURNAL_VERSION, MAX_JOURNAL_BYTES)? {
        let (stopped, docker) = (serde_json::from_slice(&content)?, Daemon::connect(socket).await?);
        // A container that cannot be started now must not be started days later.
        std::fs::remove_file(journal)?;
        Stopped::restart(&stopped, &docker).await?;
    }
    Ok(())
}

/// The running containers in the order of `depends_on`.
fn layers(containers: &[Container]) -> Vec<Vec<Container>> {
    let mut depths: BTreeMap<&str, usize> = BTreeMap::new();
    // No chain is longer than that, and a cycle ends there.
    for _ in containers {
        for container in containers {
            let below = container.depends_on.iter().filter_map(|name| depths.get(name.as_str()));
            let depth = below.max().map_or(0, |depth| depth + 1);
            depths.insert(&container.service, depth);
        }
    }
    let mut layers: BTreeMap<usize, Vec<Container>> = BTreeMap::new();
    for container in containers.iter().filter(|container| container.is_running) {
        layers.entry(depths[container.service.as_str()]).or_default().push(container.clone());
    }
    layers.into_values().collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn running_containers_are_ordered_by_their_dependencies() {
        let containers: Vec<Container> = serde_json::from_value(json!([
            {"service": "web", "is_running": true, "depends_on": ["migrate"]},
            {"service": "migrate", "depends_on": ["db"]},
            {"service": "db", "is_running": true},
            {"service": "cache", "is_running": true},
        ]))
        .unwrap();
        let services = |layer: Vec<Container>| layer.into_iter().map(|c| c.service).collect();
        let order: Vec<Vec<String>> = layers(&containers).into_iter().map(services).collect();
        assert_eq!(order, [vec!["db", "cache"], vec!["web"]]);
    }
}
