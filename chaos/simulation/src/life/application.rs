//! What the wiki's containers do with their volumes, and what its clients see of them.

use std::fs;
use std::path::Path;
use std::time::Duration;

use flocker::engine::Ended;
use flocker_replicate::Backend as _;
use flocker_simulator::now;
use tokio::time::sleep;

use super::file::{Instance, MIGRATED, Name, SAVES_ON_EXIT, SERVICES, WIKI};
use super::model::{Observation, Place, ROW, SCHEMA};
use crate::checks::conversions;
use crate::cluster::{self, TICK};
use crate::machine::containers::Container;

/// A project in which no container has started or ended for so long has come to rest.
const CALM: Duration = Duration::from_secs(2);
const REST_LIMIT: Duration = Duration::from_secs(40);

fn read(path: &Path) -> Option<u32> {
    fs::read_to_string(path).ok()?.parse().ok()
}

fn write(path: &Path, value: u32) {
    fs::write(path, value.to_string()).ok();
}

/// A migration commits when it succeeds, and a server saves when it is asked to stop.
pub(crate) fn on_exit(container: &Container, how: Ended) {
    let mounts = container.mounts();
    if container.service.name == "upgrade" && how == Ended::Code(0) {
        let schema = mounts[format!("/{MIGRATED}").as_str()].join(SCHEMA);
        write(&schema, container.release.max(read(&schema).unwrap_or_default()));
    }
    if let Some(row) = container.unsaved {
        mounts.values().for_each(|directory| write(&directory.join(ROW), row));
    }
}

/// The containers of the wiki and of its copies that clients can reach. One that is about to crash is none.
pub(super) fn servers() -> Vec<Container> {
    let mut all = cluster::containers();
    all.retain(|own| own.bug().is_none());
    all.retain(|own| own.serves() && SERVICES.iter().any(|(name, _)| *name == own.service.name));
    all
}

/// The volumes of a container, each with its directory.
fn volumes(container: &Container) -> impl Iterator<Item = (Name, std::path::PathBuf)> {
    let mut mounts = container.mounts();
    let all = SERVICES.iter().flat_map(|(_, volumes)| *volumes);
    all.filter_map(move |volume| Some((*volume, mounts.remove(format!("/{volume}").as_str())?)))
}

pub(super) fn observe(servers: &[Container]) -> Result<Observation, String> {
    let mut observation = Observation::default();
    for container in servers {
        let secret = container.launch.secrets.iter().find(|file| file.target.ends_with("key"));
        let instance = Instance {
            code: container.release,
            secret: secret.and_then(|file| std::str::from_utf8(&file.value).ok()?.parse().ok()),
            volumes: volumes(container).map(|(volume, _)| volume).collect(),
        };
        if observation.services.insert(container.service.name, instance).is_some() {
            return Err(format!("the service {} runs twice", container.service.name));
        }
        for (volume, directory) in volumes(container) {
            observation
                .files
                .insert((volume, ROW), container.unsaved.or(read(&directory.join(ROW))));
            observation.files.insert((volume, SCHEMA), read(&directory.join(SCHEMA)));
        }
    }
    Ok(observation)
}

/// A client writes one row through every server, which has it in all its volumes or in memory. Returns where.
pub(super) fn write_row(row: u32) -> Vec<Place> {
    let mut places = Vec::new();
    for container in servers() {
        for (volume, directory) in volumes(&container) {
            places.push((volume, ROW));
            if container.service.name == SAVES_ON_EXIT {
                let machine = cluster::machines()[container.node];
                machine
                    .containers()
                    .running
                    .entry(container.group.service)
                    .and_modify(|own| own.unsaved = Some(row));
            } else {
                write(&directory.join(ROW), row);
            }
        }
    }
    places
}

/// What is on disk where a server has something newer in memory.
pub(super) fn stale_files() -> Vec<(Place, Option<u32>)> {
    let servers = servers();
    let unsaved = servers.iter().filter(|own| own.unsaved.is_some()).flat_map(volumes);
    unsaved.map(|(volume, directory)| ((volume, ROW), read(&directory.join(ROW)))).collect()
}

/// The mounted volumes whose row no other node has in its newest snapshot.
pub(super) fn unreplicated() -> Vec<Name> {
    let has_row = |container: &Container, volume: Name, row: Option<u32>| {
        let others = cluster::machines().into_iter().filter(|it| it.index != container.node);
        others.flat_map(|machine| &machine.storage).any(|backend| {
            let id = container.launch.volume;
            let newest = backend.list(id).unwrap_or_default().pop();
            newest.and_then(|snapshot| backend.open(id, snapshot.guid).ok()).is_some_and(|tree| {
                let mut content = Vec::new();
                [format!("{volume}/{ROW}"), ROW.to_owned()]
                    .iter()
                    .find(|path| tree.read(path.as_bytes(), 0, &mut content).is_ok());
                String::from_utf8_lossy(&content).parse().ok() == row
            })
        })
    };
    let mut lacking = Vec::new();
    for container in servers() {
        for (volume, directory) in volumes(&container) {
            lacking.extend(
                (!has_row(&container, volume, read(&directory.join(ROW)))).then_some(volume),
            );
        }
    }
    lacking
}

/// Waits until no container starts or ends any more, except those that crash again and again.
pub(super) async fn come_to_rest() {
    let working = || {
        let mut all = cluster::containers();
        all.retain(|own| own.service.project == WIKI && (own.is_job() || own.bug().is_none()));
        all
    };
    let mut limit = now() + REST_LIMIT;
    let mut last = (now(), Vec::new());
    let mut has_waited = false;
    while now() < (last.0 + CALM).min(limit) {
        sleep(TICK * 2).await;
        if conversions::none_is_working().is_err() && !std::mem::replace(&mut has_waited, true) {
            conversions::wait().await;
            limit = now() + REST_LIMIT;
        }
        let all = working();
        let groups = Vec::from_iter(all.iter().map(|own| own.group));
        if groups != last.1 || all.iter().any(|own| !own.serves()) {
            last = (now(), groups);
        }
    }
}
