//! Starts a project on clones of another's volumes. Pure.
//!
//! A clone must never reach the data or the services of another project, or receive its traffic. Its record
//! names the source, so this holds in later deployments too.

use std::collections::{BTreeMap, BTreeSet};

use flocker_base::Name;
use flocker_documents::{ApiError, ProjectRequest};
use flocker_manifest::project::{Project, VolumeSource};
use flocker_manifest::route::rules::Rules;
use flocker_manifest::{Deployment, RouteDraft};
use flocker_model::{ProjectSpec, ProjectVolume, VolumeSpec};
use flocker_routes_core::copies::note_route;
use flocker_routes_core::sites::Sites;

use super::super::bad;
use super::groups::has_volume;
use super::homes::source_name;
use super::identity::identity;
use super::{Mesh, set_of, unit};
use crate::model::Decode as _;

/// What must be done for a clone before its project is deployed.
#[derive(Clone, Debug, Default)]
pub struct Cloning {
    /// The volumes to create, each with the volume that it is a clone of.
    pub volumes: BTreeMap<Name, Name>,
    /// Whether the request makes a clone of a project that has neither services nor volumes yet.
    pub is_new: bool,
    /// What differs from the file, a sentence each.
    pub warnings: Vec<String>,
}

/// If the project is a clone, or is to be one, removes from the request what it would share with others, and
/// adds the volumes that it will have to `mesh`.
///
/// # Errors
/// If the source does not exist, the project exists and is not a clone of it, or it cannot be kept apart.
pub fn prepare(request: &mut ProjectRequest, mesh: &mut Mesh) -> Result<Cloning, ApiError> {
    let name = request.project.name.clone();
    let find = |name: &Name| mesh.projects.iter().find(|it| it.name == *name).cloned();
    let mut record = find(&name).unwrap_or_else(|| ProjectSpec::new(name.clone()));
    let has_volume = record.volumes.values().any(|it| mesh.existing.volumes.contains_key(it));
    let is_new = record.services.is_empty() && !has_volume;
    // A clone that never had volumes stays one through `down`, as its isolation does.
    if is_new && !record.volumes.is_empty() {
        record.cloned_from = None;
    }
    let mut cloning = Cloning::default();
    if let Some(from) = request.clone_from.as_ref().map(|it| &it.project) {
        if *from == name || (!is_new && record.cloned_from.as_ref() != Some(from)) {
            return Err(bad(format!(
                "project {name} already exists, and is not a clone of {from}"
            ))
            .hint("choose another name for the clone with -p"));
        }
        let source = find(from).ok_or_else(|| {
            ApiError::not_found(format!("there is no project {from}")).hint("check its name")
        })?;
        cloning = clone_volumes(&source, &mut record, mesh)?;
        cloning.is_new = is_new;
    }
    if let Some(from) = &record.cloned_from {
        cloning.warnings.extend(isolate(&mut request.project, from, mesh)?);
    }
    mesh.projects.retain(|it| it.name != name);
    mesh.projects.push(record);
    Ok(cloning)
}

/// Gives the record each volume of the source that it does not have yet.
fn clone_volumes(
    source: &ProjectSpec,
    record: &mut ProjectSpec,
    mesh: &mut Mesh,
) -> Result<Cloning, ApiError> {
    let (project, volumes) = (record.name.clone(), &mut mesh.existing.volumes);
    let mut cloning = Cloning::default();
    let mut kept = false;
    for (key, original) in &source.volumes {
        if record.volumes.get(key).is_some_and(|it| volumes.contains_key(it)) {
            kept = true;
            continue;
        }
        let name = Name::new(format!("{project}-{original}"))
            .ok()
            .filter(|it| !volumes.contains_key(it))
            .ok_or_else(|| {
                bad(format!("the volume name {project}-{original} is in use, or too long"))
                    .hint("choose another project name with -p")
            })?;
        if volumes.contains_key(original) {
            cloning.volumes.insert(name.clone(), original.clone());
        }
        record.volumes.insert(key.clone(), name);
        if let Some(details) = source.volume_details.get(key) {
            let own = ProjectVolume { name: None, external: false, ..details.clone() };
            record.volume_details.insert(key.clone(), own);
        }
    }
    for (index, (name, original)) in cloning.volumes.iter().enumerate() {
        // A placeholder, whose id no service has.
        let id = flocker_base::VolumeId::from_bytes((index as u128).to_be_bytes());
        let spec = VolumeSpec { id, name: name.clone(), ..volumes[original].clone() };
        volumes.insert(name.clone(), spec);
    }
    if kept {
        cloning.warnings.push(format!(
            "project {project} keeps the volumes that it has: to clone them again, first run \
             'flocker down -p {project} --volumes'"
        ));
    } else {
        record.image_volumes.clone_from(&source.image_volumes);
    }
    record.cloned_from = Some(source.name.clone());
    Ok(cloning)
}

/// Makes all volumes and networks the project's own, cuts its links to other services, and leaves
/// others their routes and ports.
fn isolate(project: &mut Project, from: &Name, mesh: &Mesh) -> Result<Vec<String>, ApiError> {
    if let Some(pinned) =
        project.deployment.services.iter().find(|it| it.engine.options().writes_outside())
    {
        return Err(bad(format!(
            "service {} writes to a host path or a share, which cannot be cloned",
            pinned.name
        ))
        .hint("mount a volume there, or mount the path with ':ro'"));
    }
    let source = mesh.projects.iter().find(|it| it.name == *from);
    let mut warnings = Vec::new();
    for (key, volume) in &mut project.storage.volumes {
        let Some(name) = source_name(volume).cloned() else { continue };
        let is_cloned = source.is_some_and(|source| {
            source.volumes.keys().any(|own| own == key || identity(source, own) == name)
        });
        let how = if is_cloned { "a clone of it" } else { "its own, initially empty volume" };
        warnings.push(format!("a clone does not share volume {name}: it has {how}"));
        *volume = VolumeSource::Named(name);
    }
    warnings.extend(cut_links(project));
    warnings.extend(separate_networks(project, mesh));
    let left = leave_addresses(project, mesh);
    if !left.is_empty() {
        warnings.push(format!(
            "project {from} or another keeps {}: reach the clone with 'flocker route add'",
            left.join(", ")
        ));
    }
    warnings.sort();
    warnings.dedup();
    Ok(warnings)
}

fn cut_links(project: &mut Project) -> Vec<String> {
    let services = project.deployment.services.iter().map(|draft| &draft.name);
    let own: BTreeSet<Name> = services.chain(&project.disabled_services).cloned().collect();
    let with_instances =
        project.deployment.services.iter().filter(|draft| draft.instances > Some(1));
    let sets: BTreeSet<Name> =
        with_instances.filter(|draft| has_volume(draft)).map(|set| set.name.clone()).collect();
    let is_own = |target: &Name| {
        own.contains(target) || set_of(target).is_some_and(|set| sets.contains(&set))
    };
    let mut warnings = Vec::new();
    for draft in &mut project.deployment.services {
        let outside: BTreeMap<_, _>;
        (draft.links, outside) =
            std::mem::take(&mut draft.links).into_iter().partition(|(_, target)| is_own(target));
        for (alias, target) in outside {
            warnings.push(format!(
                "a clone does not reach {target}, which is outside its file: service {} has no link \
                 {alias}",
                draft.name
            ));
        }
    }
    warnings
}

fn separate_networks(project: &mut Project, mesh: &Mesh) -> Vec<String> {
    let has = |record: &ProjectSpec, network: &String| {
        record.endpoints.values().any(|endpoints| endpoints.networks.contains_key(network))
    };
    let (own, others): (Vec<_>, Vec<_>) =
        mesh.projects.iter().partition(|record| record.name == project.name);
    // A project that joins a network of the clone later has asked for it.
    let is_foreign = |network: &String| {
        !own.iter().any(|record| has(record, network))
            && others.iter().any(|record| has(record, network))
    };
    let (prefix, mut warnings) = (format!("{}_", project.name), Vec::new());
    for endpoints in project.endpoints.values_mut() {
        for (network, aliases) in std::mem::take(&mut endpoints.networks) {
            let mut name = network.clone();
            while !name.starts_with(&prefix) || is_foreign(&name) {
                name.insert_str(0, &prefix);
            }
            if name != network {
                warnings.push(format!("a clone does not share network {network}: it has its own"));
            }
            endpoints.networks.entry(name).or_default().extend(aliases);
        }
    }
    warnings
}

/// Takes routes out of a copy's deployment, and returns them. Their services remember what they inherit.
pub fn drop_routes(
    deployment: &mut Deployment,
    is_dropped: impl Fn(&RouteDraft) -> bool,
) -> Vec<RouteDraft> {
    let dropped = Vec::from_iter(deployment.routes.extract_if(.., |route| is_dropped(route)));
    let engines = deployment.services.iter().map(|draft| &draft.engine);
    let rules = Vec::from_iter(engines.map(|engine| Rules::of(engine.options())));
    for draft in &mut deployment.services {
        for route in dropped.iter().filter(|route| route.service == draft.name) {
            note_route(&mut draft.engine, &route.key, &rules);
        }
    }
    dropped
}

/// Removes the routes and published ports that others have, and returns them.
fn leave_addresses(project: &mut Project, mesh: &Mesh) -> Vec<String> {
    let (own, others): (Vec<_>, Vec<_>) =
        mesh.projects.iter().partition(|record| record.name == project.name);
    let sites = Sites::new(
        &mut mesh.existing.routes.values(),
        &mut mesh.existing.services.values(),
        &mut mesh.projects.iter(),
    );
    let is_taken = |route: &RouteDraft| {
        let id = mesh.existing.routes.get(&route.key).map(|route| route.service);
        let holder =
            mesh.existing.services.values().find(|service| Some(service.id) == id).map(unit);
        holder.is_some_and(|holder| {
            own.iter().all(|own| own.services.values().all(|name| name != holder))
        }) || sites.obstacle(&route.key, Some(&project.name)).is_some()
    };
    let routes = drop_routes(&mut project.deployment, is_taken);
    let mut left: Vec<String> = routes.iter().map(ToString::to_string).collect();
    let taken =
        || others.iter().flat_map(|other| other.endpoints.values()).flat_map(|own| &own.ports);
    for endpoints in project.endpoints.values_mut() {
        let ports = endpoints.ports.extract_if(.., |port| {
            port.choose_up_to.is_none() && taken().any(|other| other.overlaps(port))
        });
        left.extend(ports.map(|port| port.to_string()));
    }
    left
}
