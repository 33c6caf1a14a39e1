//! What the map says of mirrors: the read-only copies, on every node, of a volume that has a `writer`. Pure.

use flocker_base::{Name, ServiceId};
use flocker_gossip::map::MapView;
use flocker_model::{BundleId, Condition, Mount, MountSource, ServiceProgress, ServiceSpec};
use flocker_plan::deploy::project::unit;
use flocker_plan::model::Decode as _;
use serde::{Deserialize, Serialize};

use crate::annotations::MIRROR;

/// A project, and a volume's name in its file.
pub type Key = (Name, Name);

/// What the master of the volume has published.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Published {
    pub bundle: Option<BundleId>,
    /// The bundle has all that was written up to here.
    pub reached: Option<Milestone>,
    /// Why later writes are missing.
    pub problem: Option<String>,
}

/// How far a revision of a writer has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Milestone {
    writer: ServiceId,
    revision: u64,
    condition: Condition,
}

impl Milestone {
    pub fn latest(progress: &ServiceProgress, revision: u64) -> Option<Self> {
        let stages = [
            (Condition::Completed, progress.exited == Some((revision, 0))),
            (Condition::Healthy, progress.healthy == Some(revision)),
            (Condition::Started, progress.started == Some(revision)),
        ];
        let (condition, _) = stages.into_iter().find(|(_, is_reached)| *is_reached)?;
        Some(Self { writer: progress.service, revision, condition })
    }

    fn implies(self, condition: Condition) -> bool {
        condition == Condition::Started
            || [condition, Condition::Completed].contains(&self.condition)
    }
}

fn key(view: &MapView, service: &ServiceSpec, volume: Name) -> Option<Key> {
    let mut projects = view.projects().map(|project| &project.spec);
    let project = projects.find(|own| own.services.values().any(|name| name == unit(service)))?;
    Some((project.name.clone(), volume))
}

/// The mirrored volumes that a service writes, each with its path in the service's replicated volume.
pub fn written_by(view: &MapView, service: &ServiceSpec) -> Vec<(Key, String)> {
    let options = service.options();
    let locate = |(volume, target): (Name, String)| {
        let path = match options.mounts.iter().find(|mount| mount.target == target) {
            Some(mount) => mount.part()?.member.as_ref().map_or("", Name::as_str),
            None => service.volume.as_ref().filter(|whole| whole.path == target).map(|_| "")?,
        };
        Some((key(view, service, volume)?, path.to_owned()))
    };
    options.mirrors().writes.into_iter().filter_map(locate).collect()
}

/// The mirrors that a service mounts, each with its path in the container.
pub fn read_by(view: &MapView, service: &ServiceSpec) -> Result<Vec<(Key, String)>, String> {
    let reads = service.options().mirrors().reads.into_iter();
    let found: Option<_> =
        reads.map(|(target, volume)| Some((key(view, service, volume)?, target))).collect();
    found.ok_or_else(|| format!("{} reads a volume of its project, but is in none", service.name))
}

/// A mirror is stored like an unpacked bundle. Its id stays the same, so that a change restarts nothing.
pub fn directory((project, volume): &Key) -> BundleId {
    BundleId::from_hash(blake3::hash(format!("mirror/{project}/{volume}").as_bytes()).as_bytes())
}

/// The mounts that a container gets when it starts.
pub(crate) fn mounts(view: &MapView, service: &ServiceSpec) -> Result<Vec<Mount>, String> {
    let mount = |(key, target): (Key, String)| Mount {
        source: MountSource::Files(directory(&key)),
        target,
        read_only: true,
    };
    Ok(read_by(view, service)?.into_iter().map(mount).collect())
}

/// Whether all that a service wrote before it met this condition is published.
pub(crate) fn is_published(
    view: &MapView,
    service: &ServiceSpec,
    revision: u64,
    condition: Condition,
) -> bool {
    service.options().mirrors().writes.into_keys().all(|volume| {
        let reached =
            key(view, service, volume).and_then(|key| MIRROR.readable(view, &key)?.reached);
        reached.is_some_and(|reached| {
            reached.writer == service.id
                && reached.revision == revision
                && reached.implies(condition)
        })
    })
}

/// What a node must keep for the mirrors that services use.
pub fn bundles(view: &MapView) -> Vec<BundleId> {
    let mut used = Vec::new();
    for service in view.services() {
        let read = read_by(view, service).unwrap_or_default();
        for (key, _) in read.into_iter().chain(written_by(view, service)) {
            used.push(directory(&key));
            used.extend(MIRROR.readable(view, &key).and_then(|published| published.bundle));
        }
    }
    used
}
