//! Decides whether a service of no project is the one that a file describes.

use flocker_base::Name;
use flocker_documents::{ApiError, ProjectRequest};
use flocker_manifest::ServiceDraft;
use flocker_model::{EngineKind, ServiceSpec};

use super::super::bad;
use crate::deploy::sets::MEMBER;

/// Refuses to adopt a service with a volume that seems to be another application's. Returns a warning
/// if a service without a volume is replaced by another image.
pub(super) fn check(
    request: &ProjectRequest,
    draft: &ServiceDraft,
    old: &ServiceSpec,
) -> Result<Option<String>, ApiError> {
    if request.adopt == Some(true) {
        return Ok(None);
    }
    let (name, before) = (&old.name, image(&old.engine));
    let other_image = before.map(repository) != image(&draft.engine).map(repository);
    let runs = before.unwrap_or("a process");
    if old.volume.is_none() {
        return Ok(other_image.then(|| format!("service {name}, which ran {runs}, is replaced")));
    }
    let why = if other_image {
        format!("runs {runs}")
    } else if request.project.explicit_name && !same_definition(draft, old) {
        "has a different definition".to_owned()
    } else {
        return Ok(None);
    };
    Err(bad(format!("service {name} exists outside any project, has data, and {why}")).hint(format!(
        "--adopt makes it and its data part of project {}; --no-adopt leaves it alone and creates a \
         new service with an empty volume",
        request.project.name
    )))
}

/// The error for a volume that another service has mounted.
pub(super) fn volume_in_use(volume: &Name, user: &ServiceSpec, unowned: bool) -> ApiError {
    let text =
        format!("volume {volume} belongs to service {} and cannot be mounted twice", user.name);
    let or = if unowned { "; --no-adopt creates a new, empty volume instead" } else { "" };
    bad(text).hint(format!("to use its data, first run 'flocker service rm {}'{or}", user.name))
}

fn same_definition(draft: &ServiceDraft, old: &ServiceSpec) -> bool {
    same_command(draft, old) && old.volume.as_ref().is_some_and(|it| it.path == draft.volume_path)
}

/// Whether a service would run the same image and command, with the same variables.
pub(super) fn same_command(draft: &ServiceDraft, old: &ServiceSpec) -> bool {
    let mut environment = old.environment.clone();
    if old.member.is_some() {
        environment.remove(MEMBER);
    }
    let settings = |engine: &EngineKind| {
        engine.container().map(|it| (it.image.clone(), it.entrypoint.clone(), it.user.clone()))
    };
    environment == draft.environment
        && old.command == draft.command
        && settings(&old.engine) == settings(&draft.engine)
}

fn image(engine: &EngineKind) -> Option<&str> {
    engine.container().map(|it| it.image.as_str())
}

/// An image's name without its tag, its digest and Docker Hub's default prefixes.
pub fn repository(image: &str) -> &str {
    let name = image.split_once('@').map_or(image, |(name, _)| name);
    let untagged = name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/'));
    let name = untagged.map_or(name, |(name, _)| name);
    let name = name.strip_prefix("docker.io/").unwrap_or(name);
    name.strip_prefix("library/").unwrap_or(name)
}
