//! Says what each volume of a project is filled from. Pure.
//!
//! A volume gets what Docker Compose's container of the same service has at the same path. Without such a
//! container, it gets the Docker volume that Compose would mount, or the relative path of the file.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use flocker_api::{ApiError, ErrorCode};
use flocker_base::Name;
use flocker_engine::docker::inventory::Container;
use flocker_gossip::model::ProjectSpec;
use flocker_manifest::ServiceDraft;
use flocker_manifest::project::{Origin, Project, VolumeSource};
use flocker_plan::deploy::project::{Images, Resolved, repository};
use flocker_protocol::compose::{Survey, is_within, normalized, place_of, writes_to};
use flocker_protocol::messages::Place;

use super::findings::{Machine, host_paths, is_data, volumes_for};
use crate::Site;

/// One tree to copy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Copy {
    pub(super) site: Site,
    pub(super) place: Place,
    /// The cluster's volume, and the path in it.
    pub(super) volume: Name,
    pub(super) path: String,
    /// Whether that path is in a member of a group.
    pub(super) is_member: bool,
    /// The volume's key in the file.
    pub(super) key: Name,
    /// The services that show it, by their names in the file, each with the path in its container.
    pub(super) mounts: Vec<(Name, PathBuf)>,
}

/// Where a service mounts a volume.
#[derive(Clone, Debug)]
struct Use {
    service: Name,
    target: PathBuf,
    subpath: String,
    /// The `VOLUME` paths of its image.
    image_volumes: Vec<PathBuf>,
}

/// A volume of the file, or its copy for one member of a set.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Slot {
    volume: Name,
    key: Name,
    number: Option<u16>,
}

pub(super) struct Sources<'a> {
    pub(super) project: &'a Project,
    pub(super) resolved: &'a Resolved,
    pub(super) images: &'a Images,
    pub(super) machine: Option<&'a Machine>,
    /// The writable relative paths that the client can send.
    pub(super) local: &'a BTreeSet<Name>,
}

fn is_member(record: &ProjectSpec, key: &Name) -> bool {
    record.volume_details.get(key).is_some_and(|details| details.is_member)
}

/// An image's name, whatever registry it comes from.
fn program(image: &str) -> String {
    normalized(repository(image).rsplit('/').next().unwrap_or_default())
}

impl Sources<'_> {
    /// The copies, each after those that it lies in, and a warning for what is not copied.
    pub(super) fn plan(&self, adopts: bool) -> Result<(Vec<Copy>, Vec<String>), ApiError> {
        let (mut copies, mut warnings, slots) = (Vec::new(), Vec::new(), self.slots());
        for (slot, uses) in &slots {
            let mounts =
                uses.iter().map(|used| (used.service.clone(), used.target.clone())).collect();
            let is_member = is_member(&self.resolved.record, &slot.key);
            let path = if is_member { slot.key.to_string() } else { String::new() };
            match self.source(slot, uses)? {
                Some((site, place)) => {
                    let (volume, key, path) = (slot.volume.clone(), slot.key.clone(), path.clone());
                    copies.push(Copy { site, place, volume, path, is_member, key, mounts });
                }
                None => warnings.extend(self.project.storage.local_paths.get(&slot.key).map(|path| {
                    format!("'{path}' is not on this machine, and no container of Docker Compose mounts it")
                }).filter(|_| self.machine.is_some())),
            }
            copies.extend(uses.iter().flat_map(|used| self.nested(slot, used, &path, &slots)));
        }
        if let Some(machine) = self.machine {
            check_other_writers(machine, &copies)?;
            for copy in copies.iter().filter(|copy| !adopts && copy.site == machine.site) {
                self.check_application(machine, copy)?;
            }
            warnings.extend(left_behind(machine, &copies));
            warnings.extend(self.not_continued(machine, &copies));
        }
        Ok((copies, warnings))
    }

    /// Refuses data that only programs outside the file use: two directories may have one name.
    fn check_application(&self, machine: &Machine, copy: &Copy) -> Result<(), ApiError> {
        let project = &self.project.name;
        let may_be_ours = |Container { image, service, .. }: &Container| {
            let drafts = self.project.deployment.services.iter();
            let mut own = drafts.filter_map(|draft| draft.engine.container());
            // Docker shows an id once the tag has moved on, and Compose names a build after its service.
            image.starts_with("sha256:")
                || program(image) == format!("{project}-{}", normalized(service))
                || own.any(|own| program(&own.image) == program(image))
        };
        let uses = |user: &&Container| user.mounts.iter().any(|it| place_of(it) == copy.place);
        let users = || machine.survey.containers.iter().filter(uses);
        let is_foreign = !copy.mounts.is_empty() && !users().any(may_be_ours);
        let Some(Container { name, image, .. }) = users().next().filter(|_| is_foreign) else {
            return Ok(());
        };
        let text = format!(
            "Docker Compose's project {project} on {} seems to be another application: {name} runs \
             {image} on {}",
            machine.name, copy.place
        );
        Err(ApiError::new(ErrorCode::BadManifest, text).hint(
            "give this one its own name with -p, or start empty with --no-take-over; if it is the \
             same application, deploy with --adopt",
        ))
    }

    /// Warns of the running services and the writable host paths that the deployment does not have.
    fn not_continued(&self, machine: &Machine, copies: &[Copy]) -> Vec<String> {
        let (drafts, on) = (&self.project.deployment.services, &machine.name);
        let mut warnings = Vec::new();
        for Container { name, service, is_running, mounts, .. } in &machine.survey.containers {
            let key = normalized(service);
            if *is_running && drafts.iter().all(|draft| draft.name.as_str() != key) {
                warnings.push(format!(
                    "{name} on {on} is stopped and not replaced: the deployment has no service \
                     {service}; check -f and --profile"
                ));
            }
            let kept =
                self.resolved.record.image_volumes.iter().filter(|(own, _)| own.as_str() == key);
            for path in kept.flat_map(|(_, paths)| paths) {
                if mounts.iter().all(|mount| !Path::new(path).starts_with(&mount.target)) {
                    warnings.push(format!(
                        "{path} of {name} on {on} is in no volume, and is left behind: copy it \
                         with 'docker cp' and 'flocker volume import'"
                    ));
                }
            }
            let left = mounts.iter().filter(|mount| {
                let mut mounted = drafts.iter().flat_map(|draft| host_paths(&draft.engine));
                let mut files = self.project.storage.files.iter();
                let is_kept = copies.iter().any(|copy| is_within(mount, &copy.place))
                    || mounted.any(|(path, _)| path == mount.source)
                    || files.any(|it| it.files.origin == Origin::Path(mount.source.clone()));
                mount.is_writable && mount.volume.is_none() && is_data(&mount.source) && !is_kept
            });
            warnings.extend(left.map(|mount| {
                let (source, target) = (mount.source.display(), mount.target.display());
                format!("{source} on {on}, which {name} has at {target}, is left behind")
            }));
        }
        warnings
    }

    fn slots(&self) -> BTreeMap<Slot, Vec<Use>> {
        let Resolved { record, deployment, .. } = self.resolved;
        let keys_of = |volume: &Name| {
            let keys = record.volumes.iter().filter(|(_, name)| *name == volume);
            keys.map(|(key, _)| key.clone()).collect::<Vec<_>>()
        };
        let mut slots: BTreeMap<Slot, Vec<Use>> = BTreeMap::new();
        for draft in &deployment.services {
            let service = record.services.iter().find(|(_, name)| **name == draft.name);
            let (Some((service, _)), Some(volume)) = (service, &draft.volume) else { continue };
            let keys = keys_of(volume);
            let numbers: Vec<Option<u16>> = match draft.instances {
                Some(size @ 2..) => (1..=size).map(Some).collect(),
                _ => vec![None],
            };
            for (member, used) in self.uses(service, draft) {
                let is_meant = |key: &&Name| member.map_or(!is_member(record, key), |m| m == *key);
                let Some(key) = keys.iter().find(is_meant) else { continue };
                for &number in &numbers {
                    let numbered = number.and_then(|n| Name::new(format!("{volume}-{n}")).ok());
                    let volume = numbered.unwrap_or_else(|| volume.clone());
                    slots
                        .entry(Slot { volume, key: key.clone(), number })
                        .or_default()
                        .push(used.clone());
                }
            }
        }
        for volume in deployment.volumes.iter().map(|draft| &draft.name) {
            if deployment.services.iter().all(|draft| draft.volume.as_ref() != Some(volume)) {
                let slot = |key| (Slot { volume: volume.clone(), key, number: None }, Vec::new());
                slots.extend(keys_of(volume).into_iter().map(slot));
            }
        }
        slots
    }

    /// A service's mounts of its volume, each with its member.
    fn uses<'a>(&self, service: &Name, draft: &'a ServiceDraft) -> Vec<(Option<&'a Name>, Use)> {
        let image =
            draft.engine.container().and_then(|container| self.images.get(&container.image));
        let image_volumes: Vec<PathBuf> = image
            .into_iter()
            .flatten()
            .flat_map(|layout| &layout.volumes)
            .map(Into::into)
            .collect();
        let used = |target: &str, subpath: &str| Use {
            service: service.clone(),
            target: target.into(),
            subpath: subpath.to_owned(),
            image_volumes: image_volumes.clone(),
        };
        let whole = (!draft.volume_path.is_empty()).then(|| (None, used(&draft.volume_path, "")));
        let parts = draft.engine.options().mounts.iter().filter_map(|mount| {
            let part = mount.part()?;
            Some((part.member.as_ref(), used(&mount.target, &part.subpath)))
        });
        whole.into_iter().chain(parts).collect()
    }

    /// Docker Compose's container for a service, or for a member of its set.
    fn container(&self, service: &Name, number: Option<u16>) -> Option<&Container> {
        let all = self.machine?.survey.containers.iter();
        let mut all: Vec<&Container> =
            all.filter(|c| normalized(&c.service) == service.as_str()).collect();
        all.sort_by_key(|container| (container.number, !container.is_running));
        all.dedup_by_key(|container| container.number);
        all.get(usize::from(number.unwrap_or(1)) - 1).copied()
    }

    fn source(&self, slot: &Slot, uses: &[Use]) -> Result<Option<(Site, Place)>, ApiError> {
        if let Some(machine) = self.machine {
            let mut places: Vec<Place> = Vec::new();
            for used in uses {
                let mounts =
                    self.container(&used.service, slot.number).into_iter().flat_map(|c| &c.mounts);
                // A bind mount of a subdirectory does not lead to the whole volume.
                let mut mounts =
                    mounts.filter(|mount| mount.volume.is_some() || used.subpath.is_empty());
                let place = mounts.find(|mount| mount.target == used.target).map(place_of);
                places.extend(place.filter(|place| !places.contains(place)));
            }
            if places.is_empty() {
                let named = volumes_for(self.project, &slot.key, &machine.survey);
                places.extend(named.iter().map(|volume| Place::DockerVolume(volume.name.clone())));
            }
            match &places[..] {
                [] => {}
                [place] => return Ok(Some((machine.site, place.clone()))),
                [one, other, ..] => {
                    let (key, on) = (&slot.key, &machine.name);
                    let text =
                        format!("volume {key} could be filled from {one} or from {other} on {on}");
                    return Err(ApiError::new(ErrorCode::Usage, text)
                        .hint("deploy with --no-take-over, and then use 'flocker volume import'"));
                }
            }
        }
        Ok(match self.project.storage.volumes.get(&slot.key) {
            Some(VolumeSource::Local(files)) if self.local.contains(&slot.key) => {
                match &files.origin {
                    Origin::Path(path) => Some((Site::Client, Place::Path(path.clone()))),
                    Origin::Content(_) => None,
                }
            }
            _ => None,
        })
    }

    /// Docker gives an image's `VOLUME` below a mount an anonymous volume. Here it is a directory of that mount.
    fn nested(
        &self,
        slot: &Slot,
        used: &Use,
        path: &str,
        slots: &BTreeMap<Slot, Vec<Use>>,
    ) -> Vec<Copy> {
        let own = || slots.values().flatten().filter(|other| other.service == used.service);
        let is_innermost = |target: &Path| {
            let around = own().filter(|other| target.starts_with(&other.target));
            around.map(|other| &other.target).max() == Some(&used.target) && target != used.target
        };
        let mounts = self.container(&used.service, slot.number).into_iter().flat_map(|c| &c.mounts);
        let mounts = mounts.filter(|mount| {
            mount.volume.is_some()
                && used.image_volumes.contains(&mount.target)
                && is_innermost(&mount.target)
        });
        let copies = mounts.filter_map(|mount| {
            let below = mount.target.strip_prefix(&used.target).ok()?.to_str()?;
            let parts = [path, &used.subpath, below].into_iter().filter(|part| !part.is_empty());
            Some(Copy {
                site: self.machine?.site,
                place: place_of(mount),
                volume: slot.volume.clone(),
                path: parts.collect::<Vec<_>>().join("/"),
                is_member: !path.is_empty(),
                key: slot.key.clone(),
                mounts: vec![(used.service.clone(), mount.target.clone())],
            })
        });
        copies.collect()
    }
}

/// The copy would be neither consistent nor complete.
fn check_other_writers(machine: &Machine, copies: &[Copy]) -> Result<(), ApiError> {
    for Copy { place, .. } in copies.iter().filter(|copy| copy.site == machine.site) {
        if let Some(other) = machine.survey.others.iter().find(|other| writes_to(other, place)) {
            let (name, on) = (&other.name, &machine.name);
            let text = format!(
                "the container {name} on {on} writes to {place}, and is not part of the project"
            );
            return Err(ApiError::new(ErrorCode::Busy, text)
                .hint(format!("stop it first: docker stop {name}")));
        }
    }
    Ok(())
}

pub(super) fn left_behind(machine: &Machine, copies: &[Copy]) -> Vec<String> {
    let Survey { volumes, containers, .. } = &machine.survey;
    let mounts = || containers.iter().flat_map(|container| &container.mounts);
    let left = volumes.iter().filter(|volume| {
        let place = Place::DockerVolume(volume.name.clone());
        (!volume.project.is_empty() || mounts().any(|mount| place_of(mount) == place))
            && volume.is_plain
            && copies.iter().all(|copy| copy.place != place)
    });
    let text = |name| {
        format!(
            "Docker volume {name} on {} is left behind: no volume of the deployment stands for it",
            machine.name
        )
    };
    left.map(|volume| text(&volume.name)).collect()
}
