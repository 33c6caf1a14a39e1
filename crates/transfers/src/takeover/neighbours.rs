//! What a takeover means for the other containers that share a network or a volume with the project. Pure.

use flocker_engine::docker::inventory::Container;
use flocker_manifest::project::Project;
use flocker_protocol::compose::{RETIRED_SUFFIX, overlaps, place_of};

use super::findings::{Machine, host_paths, is_data};
use super::sources::Copy;
use crate::Site;

#[derive(Debug, Default)]
pub(super) struct Effects {
    /// What goes on working.
    pub(super) notes: Vec<String>,
    pub(super) warnings: Vec<String>,
}

pub(super) fn effects(project: &Project, machine: &Machine, copies: &[Copy]) -> Effects {
    let mut effects = Effects::default();
    let is_retired = |other: &Container| !other.is_running && other.name.ends_with(RETIRED_SUFFIX);
    for other in
        machine.survey.others.iter().filter(|other| !other.is_flockers && !is_retired(other))
    {
        let mut all = of_networks(project, machine, other);
        all.extend(of_mounts(project, machine, copies, other));
        for (is_kept, effect) in all {
            let list = if is_kept { &mut effects.notes } else { &mut effects.warnings };
            let text = format!("the container {} on {} {effect}", other.name, machine.name);
            list.extend((!list.contains(&text)).then_some(text));
        }
    }
    effects
}

/// Each effect comes with whether the container keeps what it has.
fn of_networks(project: &Project, machine: &Machine, other: &Container) -> Vec<(bool, String)> {
    let mut all = Vec::new();
    for own in &machine.survey.containers {
        if other.has_network_of(own) {
            all.push((false, format!("loses its network, which is that of {}", own.name)));
        }
        for network in own.networks.intersection(&other.networks) {
            let lost = format!("loses the project's services on network {network}");
            all.push(if machine.site == Site::Client {
                (false, format!("{lost}: its machine is not a node"))
            } else if machine.survey.unbridged.contains(network) {
                (false, format!("{lost}: only bridge networks are connected"))
            } else if !is_joined(project, network) {
                (false, format!("{lost}: the deployment has no network of that name"))
            } else {
                (true, format!("still shares network {network} with the services, by name: addresses change"))
            });
        }
    }
    all
}

/// Whether the services stay on this network of Docker's.
fn is_joined(project: &Project, network: &str) -> bool {
    project.endpoints.values().any(|endpoints| endpoints.networks.contains_key(network))
}

fn of_mounts(
    project: &Project,
    machine: &Machine,
    copies: &[Copy],
    other: &Container,
) -> Vec<(bool, String)> {
    let mut all = Vec::new();
    for own in machine.survey.containers.iter().flat_map(|container| &container.mounts) {
        let shared = || other.mounts.iter().filter(|mount| overlaps(own, mount));
        let is_written = shared().any(|mount| own.is_writable || mount.is_writable);
        if shared().next().is_none()
            || (own.volume.is_none() && !(is_written && is_data(&own.source)))
        {
            continue;
        }
        let place = place_of(own);
        let drafts = project.deployment.services.iter();
        let mut paths = drafts.flat_map(|draft| host_paths(&draft.engine));
        let mut volumes = machine.survey.volumes.iter();
        let is_in_place = paths.any(|(path, _)| path == own.source)
            || volumes
                .any(|volume| volume.path.is_none() && own.volume.as_ref() == Some(&volume.name));
        all.push(if is_in_place && copies.iter().all(|copy| copy.place != place) {
            (true, format!("keeps {place}, which is not copied"))
        } else {
            (false, format!("mounts {place}, which the services no longer use"))
        });
    }
    all
}
