//! `flocker pull`, and the pulls that spare a build. One node pulls; the next deployment pins the new images,
//! and the others copy them from there.

use std::collections::BTreeMap;
use std::path::Path;

use flocker_api::{ApiError, ErrorCode, Schema};
use flocker_base::Name;
use flocker_engine::docker::images::LocalImages;
use flocker_manifest::project::Project;
use flocker_manifest::{Deployment, SecretValue};
use flocker_model::PullPolicy;
use flocker_protocol::image::ImageTask;
use flocker_protocol::reply::Reply;
use flocker_protocol::session::{Request, answer};
use serde::Serialize;

use super::{
    Source, load, local_docker_socket, logins, no_project, options_with, selection, upload, warn,
};
use crate::args::projects::Pull;
use crate::commands::projects::session;
use crate::commands::{Context, unless_interrupted};
use crate::output::{self, Ended};
use crate::render::values::clean;
use crate::{config_file, remote};

#[derive(Default, Serialize)]
struct Pulled {
    images: Vec<String>,
    failures: Vec<String>,
}

impl Schema for Pulled {
    const SCHEMA: &'static str = "flocker.pulled/1";
}

pub(crate) async fn run(context: &Context, args: &Pull) -> Result<(), Ended> {
    let services = args.services.names.iter().map(|name| selection::key(&name.to_string()));
    let (services, options) =
        (services.collect::<Result<Vec<_>, _>>()?, options_with(context, &args.source)?);
    let Source::Project(prepared) = load(context, options, &services, |_| args.include_deps)?
    else {
        return Err(no_project().into());
    };
    let deployment = &prepared.project.deployment;
    let is_built = |image: &String| prepared.builds.iter().any(|build| build.tag == *image);
    let mut images = platforms(deployment);
    images.retain(|image, _| match prepared.details.prebuilt.get(image) {
        Some(policy) => *policy != PullPolicy::Never,
        None => !is_built(image),
    });
    let (logins, mut pulled) = (logins::read(deployment).await, Pulled::default());
    for (image, platform) in images {
        let pulling =
            pull(context, &prepared.project.name, image.clone(), platform, logins.clone());
        match unless_interrupted(pulling, "no service was changed").await {
            Ok(_) if context.json() || context.quiet() => pulled.images.push(image),
            Ok(node) => output::result(&format!("pulled {} on {node}\n", clean(&image)))?,
            Err(error) if error.code == ErrorCode::Internal && is_built(&image) => {
                warn(&[error.message]);
            }
            Err(error) if error.code == ErrorCode::Internal => pulled.failures.push(error.message),
            Err(error) => return Err(error.into()),
        }
    }
    if !pulled.failures.is_empty() && !args.ignore_pull_failures {
        Err(ApiError::internal(pulled.failures.join("; ")).into())
    } else if context.json() {
        output::document(pulled)
    } else {
        warn(&pulled.failures);
        Ok(())
    }
}

/// Pulls the `prebuilt` images as their policies say, and returns those that need no build.
pub(super) async fn before_build(
    context: &Context,
    Project { name: project, deployment, .. }: &Project,
    prebuilt: &BTreeMap<String, PullPolicy>,
    is_plan: bool,
) -> Result<Vec<String>, ApiError> {
    let note = |text: &str| {
        if !context.quiet() {
            output::note(&format!("note: {}", clean(text)));
        }
    };
    let mut available = Vec::new();
    for (image, platform) in platforms(deployment) {
        let Some(policy) = prebuilt.get(&image) else { continue };
        let is_present = is_on_node(context, project, &image).await;
        let is_available = match policy {
            PullPolicy::Never => is_present,
            PullPolicy::Missing if is_present => true,
            _ if is_plan => {
                note(&format!("the image {image} would be pulled"));
                true
            }
            _ => match pull(
                context,
                project,
                image.clone(),
                platform,
                logins::read(deployment).await,
            )
            .await
            {
                Ok(_) => true,
                Err(error) => {
                    note(&error.message);
                    is_present
                }
            },
        };
        available.extend(is_available.then_some(image));
    }
    Ok(available)
}

/// The images that may be pulled, each with its platform.
pub(super) fn platforms(deployment: &Deployment) -> BTreeMap<String, Option<String>> {
    let containers = deployment.services.iter().filter_map(|service| service.engine.container());
    containers
        .filter(|container| container.options.pull_policy != PullPolicy::Never)
        .map(|container| (container.image.clone(), container.options.platform.clone()))
        .collect()
}

pub(super) async fn is_on_node(context: &Context, project: &Name, image: &str) -> bool {
    if context.uses_https() {
        let found = upload::ask(context, project, image, ImageTask::Find(Vec::new())).await;
        return found.is_ok_and(|found| found.id.is_some());
    }
    let find = async |socket: &Path| {
        LocalImages(socket.to_owned()).identify(image).await.map_err(ApiError::internal)
    };
    matches!(with_docker(context, find).await, Ok(Some(_)))
}

/// Works with the socket of the node's Docker.
pub(super) async fn with_docker<T>(
    context: &Context,
    work: impl AsyncFnOnce(&Path) -> Result<T, ApiError>,
) -> Result<T, ApiError> {
    match context.remote() {
        Some(remote) => remote::docker::with_socket(remote.ssh()?, work).await,
        None => work(&local_docker_socket().await.unwrap_or_else(config_file::docker_socket)).await,
    }
}

/// Returns the node that has pulled it.
pub(super) async fn pull(
    context: &Context,
    project: &Name,
    image: String,
    platform: Option<String>,
    logins: BTreeMap<String, SecretValue>,
) -> Result<Name, ApiError> {
    let bar = context.bar();
    bar.show(&format!("pulling {}", clean(&image)));
    let reply = Reply::default();
    let request = Request::Pull { project: Some(project.clone()), image, platform, logins, reply };
    answer(session::open(context, &request).await?, reply).await
}
