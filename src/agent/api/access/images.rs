//! Decides which image a scoped token's name stands for, and whether it may use that.

use std::collections::BTreeMap;
use std::time::Duration;

use flocker_access::grants::Kind;
use flocker_access::images::{self, Owner};
use flocker_access::rights::{Need, Rights};
use flocker_agent::context::Context;
use flocker_agent::node::image_store::is_name;
use flocker_api::{ApiError, ErrorCode, ProjectRequest};
use flocker_base::Name;
use flocker_model::{EngineKind, PullPolicy};
use flocker_protocol::image::private_name;
use flocker_releases::deployment::registry_logins::{self, Logins};
use flocker_releases::deployment::{image_pins, project_images};
use futures_util::{StreamExt as _, stream};
use tokio::time::timeout;

use crate::agent::api::exec::session;

const REGISTRY_TIMEOUT: Duration = Duration::from_secs(15);
const ASKED_AT_ONCE: usize = 16;

/// The private name of an image, if the project has uploaded one.
async fn uploaded(cx: &Context, project: &Name, image: &str) -> Option<String> {
    let name = Some(private_name(project, image)).filter(|name| !name.contains('@'))?;
    let exists = images::is_deployed(&cx.map_view(), &name)
        || !image_pins::own(cx, std::slice::from_ref(&name), false).await.is_empty();
    exists.then_some(name)
}

/// Pulls an image. As with Docker, it replaces the project's own image of that name.
pub(super) async fn pull(
    cx: &Context,
    rights: &Rights,
    project: &Name,
    (image, platform): (&str, Option<&str>),
    logins: &Logins,
) -> Result<(), ApiError> {
    rights.require_project(project)?;
    registry_logins::check(logins)?;
    rights.require(platform.and_then(|_| platform_need(cx, project, image)))?;
    // To the client this is a pull that has failed, after which it may build the image.
    let allowed = rights.require(need(cx, rights, project, image, logins).await);
    allowed.map_err(|refusal| ApiError { code: ErrorCode::Internal, ..refusal })?;
    session::pull(cx, image, platform, logins).await?;
    project_images::record_pull(cx, image, false);
    match uploaded(cx, project, image).await {
        Some(name) => cx.images.local.tag(image, &name).await.map_err(ApiError::internal),
        None => Ok(()),
    }
}

/// Gives the request's uploaded images their private names, and refuses the others unless the token may use them.
pub(super) async fn admit(
    cx: &Context,
    rights: &Rights,
    request: &mut ProjectRequest,
) -> Result<(), ApiError> {
    registry_logins::check(&request.logins)?;
    let (project, mut users) = (request.project.name.clone(), BTreeMap::new());
    for draft in &mut request.project.deployment.services {
        let EngineKind::Container(container) = &mut draft.engine else { continue };
        // As with Docker, the project's own image goes before a registry's. The client pins what it has built.
        let is_built = container.pin.is_some();
        match uploaded(cx, &project, &container.image).await {
            Some(name) if is_built || container.options.pull_policy != PullPolicy::Always => {
                container.image = name;
            }
            None if is_built && request.plan => {
                container.image = private_name(&project, &container.image);
            }
            _ => {}
        }
        if container.options.platform.is_some() {
            rights.require(
                platform_need(cx, &project, &container.image)
                    .map(|need| need.of_service(&draft.name)),
            )?;
        }
        users.insert(container.image.clone(), draft.name.clone());
    }
    let (project, logins) = (&project, &request.logins);
    let ask = |(image, service): (String, Name)| async move {
        Some(need(cx, rights, project, &image, logins).await?.of_service(&service))
    };
    let needs: Vec<_> =
        stream::iter(users).map(ask).buffer_unordered(ASKED_AT_ONCE).collect().await;
    rights.require(needs.into_iter().flatten())
}

/// Docker keeps one image under each name, so a pull for another platform would replace the other projects' image.
fn platform_need(cx: &Context, project: &Name, image: &str) -> Option<Need> {
    let what = format!("another project uses the image {image}");
    images::is_shared(&cx.map_view(), project, image)
        .then(|| Need::new("platform", what, Kind::Image.of(image)))
}

/// A node may have an image because another project's login has pulled it. So the registry decides, by the caller's own.
async fn need(
    cx: &Context,
    rights: &Rights,
    project: &Name,
    image: &str,
    logins: &Logins,
) -> Option<Need> {
    let grant = Kind::Image.of(image);
    let what = match images::owner(&cx.map_view(), project, image) {
        _ if !is_name(image) => return Some(Need::new("image", "the name is not valid", None)),
        _ if rights.has(&grant) => return None,
        Owner::Project => return None,
        Owner::Other => format!("the image {image} is not the project's own"),
        Owner::Registry => {
            let asking =
                cx.images.local.ask_registry(image, registry_logins::for_image(logins, image));
            let answer = timeout(REGISTRY_TIMEOUT, asking).await;
            let why = answer.unwrap_or_else(|_late| Err("no answer".to_owned())).err()?;
            format!(
                "the image {image} is not built here, and its registry does not serve it to you ({why:.150})"
            )
        }
    };
    Some(Need::new("image", what, grant))
}
