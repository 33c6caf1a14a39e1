//! The restrictions in force for a copy's services. Pure.
//!
//! A [`Mark`] in the definition imposes them, and only a separate record lifts one. So a node that lacks a
//! record restricts more, never less.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use flocker_base::{Name, ServiceId};
use flocker_documents::isolation::{Mark, Restrictions};
use flocker_gossip::map::{Annotation, MapView};
use flocker_model::{ContainerSpec, NetworkMode, ServiceSpec};
use flocker_network::Service;
use flocker_plan::deploy::project::history::History;
use flocker_plan::deploy::project::set_of;
use serde_json::Value;

use crate::annotations::ISOLATION_LIFTED;
use crate::projects;

/// Set for one start of a container whose network is isolated.
pub const LABEL: &str = "org.flocker.isolated";
const NETWORK: &str = "network";
const SCHEDULES: &str = "schedules";
/// These are often mounted without `:ro`, and never written.
const TIME_FILES: [&str; 2] = ["/etc/localtime", "/etc/timezone"];
/// Where a node has sockets and devices, which a read-only mount leaves usable.
const RUNTIME_PATHS: [&str; 4] = ["/run", "/var/run", "/dev", "/proc"];
const HOST_CAPABILITIES: [&str; 5] = ["ALL", "SYS_ADMIN", "SYS_MODULE", "SYS_RAWIO", "SYS_TIME"];

fn key(mark: &Mark, restriction: &str) -> (String, String) {
    (mark.project.as_ref().map_or("-", Name::as_str).to_owned(), restriction.to_owned())
}

/// The mark without what has been lifted, if anything is left.
pub fn in_force(view: &MapView, mut mark: Mark) -> Option<Mark> {
    let [network, schedules] = [NETWORK, SCHEDULES].map(|restriction| {
        ISOLATION_LIFTED.readable(view, &key(&mark, restriction)).as_ref() != Some(&mark.id)
    });
    mark.restrictions.network &= network;
    mark.restrictions.schedules &= schedules;
    mark.restrictions.any().then_some(mark)
}

fn mark_in_force(view: &MapView, service: &ServiceSpec) -> Option<Mark> {
    in_force(view, Mark::of(service.options())?)
}

pub fn of(view: &MapView, service: &ServiceSpec) -> Restrictions {
    mark_in_force(view, service).map(|mark| mark.restrictions).unwrap_or_default()
}

/// The mark of each project, and that of the services without one. A project that is down keeps its mark
/// unless it had volumes, and all are removed.
pub fn marks(view: &MapView) -> BTreeMap<Option<Name>, Mark> {
    let volumes: BTreeSet<Name> = view
        .volumes()
        .filter(|volume| volume.policy.trash.is_none())
        .flat_map(|volume| set_of(&volume.name).into_iter().chain([volume.name.clone()]))
        .collect();
    let remembered = view
        .projects()
        .filter(|project| {
            !project.services.is_empty()
                || project.volumes.is_empty()
                || project.volumes.values().any(|own| volumes.contains(own))
        })
        .filter_map(|project| projects::history(view, &project.name)?.isolation);
    let defined = view.services().filter_map(|service| Mark::of(service.options()));
    remembered.chain(defined).map(|mark| (mark.project.clone(), mark)).collect()
}

/// The changes that lift these restrictions.
pub fn lift(mark: &Mark, lifted: Restrictions) -> Vec<Annotation> {
    [(NETWORK, lifted.network), (SCHEDULES, lifted.schedules)]
        .into_iter()
        .filter(|(_, is_lifted)| *is_lifted)
        .map(|(restriction, _)| ISOLATION_LIFTED.set(&key(mark, restriction), &mark.id))
        .collect()
}

/// Takes what has been lifted out of a definition that leaves the cluster.
pub fn settle(view: &MapView, service: &mut ServiceSpec) {
    let mark = mark_in_force(view, service);
    if let Some(options) = service.engine.options_mut() {
        Mark::set(options, mark.as_ref());
    }
}

pub fn settle_history(view: &MapView, history: &mut History) {
    history.isolation = history.isolation.take().and_then(|mark| in_force(view, mark));
}

/// Gives a project's earlier definitions its present mark.
pub fn carry_over<'a>(
    view: &MapView,
    project: &Name,
    services: impl IntoIterator<Item = &'a mut ServiceSpec>,
    history: Option<&mut History>,
) {
    let Some(mark) = marks(view).remove(&Some(project.clone())) else { return };
    for options in services.into_iter().filter_map(|service| service.engine.options_mut()) {
        Mark::set(options, Some(&mark));
    }
    if let Some(history) = history {
        history.isolation = Some(mark);
    }
}

/// Why a container has a way past its network's isolation.
pub fn obstacle(container: &ContainerSpec) -> Option<String> {
    let settings = &container.options.host_config;
    let list = |name: &str| settings.get(name).and_then(Value::as_array).into_iter().flatten();
    let is_hosts = |name: &str| settings.get(name).is_some_and(|mode| mode == "host");
    let has_host_capability = list("CapAdd")
        .filter_map(Value::as_str)
        .any(|name| HOST_CAPABILITIES.contains(&name.to_uppercase().trim_start_matches("CAP_")));
    let reason = if container.options.network_mode == Some(NetworkMode::Host) {
        "it uses its node's network"
    } else if settings.get("Privileged") == Some(&Value::Bool(true)) || has_host_capability {
        "it has privileges over its node"
    } else if is_hosts("PidMode") || is_hosts("IpcMode") {
        "it shares a namespace with its node"
    } else if list("Devices").chain(list("DeviceCgroupRules")).next().is_some() {
        "it uses a device of its node"
    } else {
        return list("Binds").find_map(|bind| bind_obstacle(container, bind.as_str()?));
    };
    Some(reason.to_owned())
}

fn bind_obstacle(container: &ContainerSpec, bind: &str) -> Option<String> {
    let mut parts = bind.split(':');
    let source = parts.next()?;
    // The shim's own socket is read-only, and shows only the container's networks.
    if container.cluster_socket() == Some(parts.next()?) || TIME_FILES.contains(&source) {
        return None;
    }
    let path = Path::new(source);
    let has_sockets = path.extension().is_some_and(|ending| ending == "sock" || ending == "socket")
        || RUNTIME_PATHS
            .iter()
            .any(|runtime| path.starts_with(runtime) || Path::new(runtime).starts_with(path));
    let is_read_only = parts.next().is_some_and(|flags| flags.split(',').any(|flag| flag == "ro"));
    if has_sockets {
        Some(format!("it mounts {source}, which gives access to its node"))
    } else {
        let kind = if path.is_absolute() { "host path " } else { "" };
        (!is_read_only).then(|| format!("it can write to the {kind}{source}"))
    }
}

/// Turns the mark of a container that is about to start into settings. Fails if it cannot be isolated.
pub(crate) fn confine(view: &MapView, container: &mut ContainerSpec) -> Result<(), String> {
    let mark = Mark::of(&container.options).and_then(|mark| in_force(view, mark));
    Mark::set(&mut container.options, None);
    if !mark.is_some_and(|mark| mark.restrictions.network) {
        return Ok(());
    }
    if let Some(reason) = obstacle(container) {
        return Err(format!(
            "it cannot be isolated, because {reason}; see 'flocker isolation --help'"
        ));
    }
    let options = &mut container.options;
    // As in an internal network, it has no IPv6, and its node resolves no names for it.
    options.network_mode.get_or_insert(NetworkMode::Internal);
    options.set_label(LABEL, Some("true".to_owned()));
    // Docker would send its output to the original's log server.
    options.host_config.insert("LogConfig".to_owned(), serde_json::json!({"Type": "local"}));
    for bind in
        options.host_config.get_mut("Binds").and_then(Value::as_array_mut).into_iter().flatten()
    {
        *bind = bind.as_str().unwrap_or_default().replace(":rw", ":ro").into();
    }
    Ok(())
}

/// Takes the isolated services out of the networks and links that they share with any others.
pub fn separate(view: &MapView, directory: &mut BTreeMap<ServiceId, Service>) {
    let mut copies = BTreeMap::new();
    for service in view.services() {
        let mark = mark_in_force(view, service).filter(|mark| mark.restrictions.network);
        copies.extend(mark.map(|mark| (service.id, mark.id)));
    }
    if copies.is_empty() {
        return;
    }
    // The name of a primary is no service, and goes with its project.
    for (id, primary) in directory.iter().filter(|(id, _)| view.service(id).is_none()) {
        let mut siblings = directory.iter().filter(|(_, other)| other.project == primary.project);
        let copy = siblings.find_map(|(sibling, _)| copies.get(sibling).cloned());
        copies.extend(copy.map(|copy| (*id, copy)));
    }
    let mut users: BTreeMap<String, BTreeSet<Option<&String>>> = BTreeMap::new();
    for (id, service) in &*directory {
        for network in service.networks.keys() {
            users.entry(network.clone()).or_default().insert(copies.get(id));
        }
    }
    for (id, service) in directory {
        let Some(copy) = copies.get(id) else { continue };
        service.is_isolated = true;
        service.links.retain(|_, target| copies.get(target) == Some(copy));
        for (shared, _) in users.iter().filter(|(_, users)| users.len() > 1) {
            let own = format!("{shared}@{copy}");
            if let Some(address) = service.fixed.remove(shared) {
                service.fixed.insert(own.clone(), address);
            }
            if let Some(aliases) = service.networks.remove(shared) {
                service.networks.insert(own, aliases);
            }
        }
    }
}
