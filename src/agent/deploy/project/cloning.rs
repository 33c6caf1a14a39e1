//! Starts a project on clones of another's volumes. Pure.
//!
//! A clone must never write to its source's data, or receive its traffic. Its record names the source, so
//! this holds in later deployments too.

use std::collections::BTreeMap;

use flocker_base::Name;
use flocker_gossip::model::{ProjectSpec, ProjectVolume, VolumeSpec};

use super::{Mesh, bad, unit};
use crate::api::{ApiError, ProjectRequest};
use crate::manifest::RouteDraft;
use crate::manifest::project::{Project, VolumeSource};

/// What must be done for a clone before its project is deployed.
#[derive(Clone, Debug, Default)]
pub struct Cloning {
    /// The volumes to create, each with the volume that it is a clone of.
    pub volumes: BTreeMap<Name, Name>,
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
    if is_new {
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

/// Makes all volumes and networks the project's own, and leaves the source its routes and ports.
fn isolate(project: &mut Project, from: &Name, mesh: &Mesh) -> Result<Vec<String>, ApiError> {
    if let Some(pinned) = project.deployment.services.iter().find(|it| it.engine.options().pinned) {
        return Err(bad(format!(
            "service {} writes to a host path, which cannot be cloned",
            pinned.name
        ))
        .hint("mount a volume there, or mount the path with ':ro'"));
    }
    let source = mesh.projects.iter().find(|it| it.name == *from);
    let (mut warnings, mut left) = (Vec::new(), Vec::new());
    project.storage.volumes.retain(|key, it| {
        let (VolumeSource::Named(name) | VolumeSource::External(name)) = it else { return true };
        let is_cloned = source.is_some_and(|it| it.volumes.contains_key(key));
        let how = if is_cloned { "a clone of it" } else { "its own, initially empty volume" };
        warnings.push(format!("a clone does not share volume {name}: it has {how}"));
        false
    });
    let is_of_source = |route: &RouteDraft| {
        let id = mesh.existing.routes.get(&route.key).map(|it| it.service);
        let holder = mesh.existing.services.values().find(|it| Some(it.id) == id).map(unit);
        source.is_some_and(|it| it.services.values().any(|it| Some(it) == holder))
    };
    let routes = project.deployment.routes.extract_if(.., |it| is_of_source(it));
    left.extend(routes.map(|it| it.to_string()));
    let taken = || source.into_iter().flat_map(|it| it.endpoints.values()).flat_map(|it| &it.ports);
    let prefix = format!("{}_", project.name);
    for endpoints in project.endpoints.values_mut() {
        let ports = endpoints.ports.extract_if(.., |port| {
            port.choose_up_to.is_none() && taken().any(|it| it.overlaps(port))
        });
        left.extend(ports.map(|it| it.to_string()));
        for (network, aliases) in std::mem::take(&mut endpoints.networks) {
            let mut own = network.clone();
            if !network.starts_with(&prefix) {
                warnings.push(format!("a clone does not share network {network}: it has its own"));
                own.insert_str(0, &prefix);
            }
            endpoints.networks.entry(own).or_default().extend(aliases);
        }
    }
    if !left.is_empty() {
        warnings.push(format!(
            "project {from} keeps {}: reach the clone with 'flocker route add'",
            left.join(", ")
        ));
    }
    warnings.sort();
    warnings.dedup();
    Ok(warnings)
}
