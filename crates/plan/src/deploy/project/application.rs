//! Tells a new version of a project from a different application that has the same name. Pure.

use std::collections::BTreeMap;

use flocker_base::Name;
use flocker_documents::{ApiError, ProjectRequest};
use flocker_manifest::ServiceDraft;
use flocker_model::{EngineKind, ServiceSpec};
use flocker_placement::instances::number_of;
use serde::{Deserialize, Serialize};

use super::super::bad;
use super::adoption::repository;
use super::history::History;
use super::{Mesh, groups};
use crate::deploy::sets::MEMBER;

/// What identifies a service across versions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fingerprint {
    /// The repository of its image, or the program of a process.
    program: String,
    /// A hash of its command and variables.
    settings: u64,
    has_volume: bool,
    /// The program of a process is a part of its command, which is private.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_process: bool,
}

impl Fingerprint {
    fn new(
        engine: &EngineKind,
        command: &[String],
        environment: &BTreeMap<String, String>,
        has_volume: bool,
    ) -> Self {
        let image = engine.container().map(|container| repository(&container.image));
        let program = image.or(command.first().map(String::as_str)).unwrap_or_default().to_owned();
        let variables = environment.iter().filter(|(name, _)| *name != MEMBER);
        let mut hasher = blake3::Hasher::new();
        for word in command.iter().chain(variables.flat_map(|(name, value)| [name, value])) {
            hasher.update(word.as_bytes()).update(&[0]);
        }
        Self {
            program,
            settings: number_of(&hasher.finalize()),
            has_volume,
            is_process: image.is_none(),
        }
    }

    fn of_service(service: &ServiceSpec) -> Self {
        Self::new(&service.engine, &service.command, &service.environment, service.volume.is_some())
    }

    pub(crate) fn of_draft(draft: &ServiceDraft) -> Self {
        Self::new(&draft.engine, &draft.command, &draft.environment, groups::has_volume(draft))
    }
}

type Services = BTreeMap<Name, Fingerprint>;

/// Refuses a file that seems to be another application's than the project of its name. Returns a
/// warning if it is accepted although a different program gets a service's data.
///
/// # Errors
/// `BadManifest`, unless the request adopts.
pub fn check(
    request: &ProjectRequest,
    directory: Option<&str>,
    mesh: &Mesh,
    history: &History,
) -> Result<Option<String>, ApiError> {
    let project = &request.project;
    let old = deployed(&project.name, mesh, history);
    let drafts = project.deployment.services.iter();
    let new: Services =
        drafts.map(|draft| (draft.name.clone(), Fingerprint::of_draft(draft))).collect();
    if request.adopt == Some(true) || old.is_empty() || new.is_empty() {
        return Ok(None);
    }
    let with_data = || {
        let both = old.iter().filter_map(|(key, old)| Some((key, old, new.get(key)?)));
        both.filter(|(_, old, _)| old.has_volume)
    };
    let replaced = with_data().find(|(_, old, new)| old.program != new.program);
    let replaced = replaced.map(|(key, old, new)| {
        if old.is_process || new.is_process {
            format!("service {key} would run another program on its data")
        } else {
            format!("service {key} would run {} on the data of {}", new.program, old.program)
        }
    });
    let why = match history.directory.as_deref().zip(directory) {
        Some((before, now)) if before != now => {
            let reconfigured = with_data().find(|(_, old, new)| old.settings != new.settings);
            let reconfigured = reconfigured.filter(|_| !project.explicit_name).map(|(key, ..)| {
                format!("service {key} would get another command or other variables")
            });
            let gone = unmatched(&old, &new).find(|key| !project.disabled_services.contains(key));
            let swapped = gone.zip(unmatched(&new, &old).next());
            let swapped =
                swapped.map(|(old, new)| format!("this file has service {new} in place of {old}"));
            let why = replaced.clone().or(swapped).or(reconfigured);
            why.map(|why| format!("it was deployed from {before}, and {why}"))
        }
        // An edit in the same directory may change an image, but does not replace all of them.
        Some(_) => {
            let is_kept = |(key, old): (&Name, &Fingerprint)| {
                project.disabled_services.contains(key)
                    || new.values().any(|new| new.program == old.program)
            };
            replaced.clone().filter(|_| old.len() > 1 && !old.iter().any(is_kept))
        }
        None => replaced.clone(),
    };
    let Some(why) = why else { return Ok(replaced) };
    let text =
        format!("project {} exists, and seems to be another application: {why}", project.name);
    Err(bad(text).hint(
        "give this one its own name with -p or 'name:'; if it is the same application, deploy with \
         --adopt",
    ))
}

/// The services of a project that has services or data. Those that run take precedence.
fn deployed(project: &Name, mesh: &Mesh, history: &History) -> Services {
    let Some(record) = mesh.projects.iter().find(|record| record.name == *project) else {
        return Services::new();
    };
    let running = record.services.iter().filter_map(|(key, name)| {
        Some((key.clone(), Fingerprint::of_service(mesh.services(name).first()?)))
    });
    let has_data = record.volumes.values().any(|name| mesh.existing.volumes.contains_key(name));
    let mut services = if has_data { history.services.clone() } else { Services::new() };
    services.extend(running);
    services
}

/// The services of one side whose name and program the other side lacks.
fn unmatched<'a>(one: &'a Services, other: &'a Services) -> impl Iterator<Item = &'a Name> {
    let is_matched = |key: &Name, own: &Fingerprint| {
        other.contains_key(key) || other.values().any(|theirs| theirs.program == own.program)
    };
    one.iter().filter(move |(key, own)| !is_matched(key, own)).map(|(key, _)| key)
}
