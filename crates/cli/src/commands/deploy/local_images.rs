//! Sends images that were built on this machine to a remote node, without the layers that it has.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use flocker_api::ApiError;
use flocker_engine::docker::images::{ImageIdentity, LocalImages, MAX_LAYER_BYTES};
use flocker_engine::docker::registry;
use flocker_manifest::Deployment;
use flocker_manifest::loader::Build;
use flocker_model::{ContainerOptions, PullPolicy};
use futures_util::TryStreamExt as _;

use super::build;
use crate::commands::Context;
use crate::render::values::clean;
use crate::{output, remote};

/// Does nothing unless the cluster is remote and this machine has a Docker.
pub(super) async fn send(
    context: &Context,
    deployment: &Deployment,
    builds: &[Build],
    is_plan: bool,
) -> Result<(), ApiError> {
    let Some(remote) = context.remote() else { return Ok(()) };
    let Some(local) = local_docker_socket().await.map(LocalImages) else { return Ok(()) };
    let containers = deployment.services.iter().filter_map(|it| it.engine.container());
    let containers = containers.filter(|it| builds.iter().all(|build| build.tag != it.image));
    let mut candidates = Vec::new();
    for (image, options) in
        containers.map(|it| (&it.image, &it.options)).collect::<BTreeMap<_, _>>()
    {
        match local.identify(registry::short_name(image)).await {
            Ok(own) => candidates.extend(
                own.filter(|own| is_local(image, own, options)).map(|own| (image, own, options)),
            ),
            // A Docker that is not running has nothing to send.
            Err(_) => break,
        }
    }
    if candidates.is_empty() {
        return Ok(());
    }
    let note = |text: String| {
        if !context.quiet() {
            output::note(&clean(&text));
        }
    };
    let probe = async |socket: &Path| {
        LocalImages(socket.to_owned()).architecture().await.map_err(ApiError::internal)
    };
    // A node without Docker, such as a witness, can still deploy what other nodes have.
    let architecture = match remote::docker::with_socket(&remote.session, probe).await {
        Ok(architecture) => architecture,
        Err(error) => {
            note(format!("warning: local images are not sent: {}", error.message));
            return Ok(());
        }
    };
    let to_node = async |socket: &Path| {
        let node = LocalImages(socket.to_owned());
        for (image, own, options) in &candidates {
            let failed = |why: String| {
                ApiError::internal(format!("cannot send image {image}: {why}"))
                    .hint("nothing was deployed")
            };
            if !replaces(own, node.identify(image).await.map_err(failed)?.as_ref()) {
                continue;
            }
            if own.architecture != architecture && options.platform.is_none() {
                let own = &own.architecture;
                note(format!(
                    "warning: image {image} is not sent: it is for {own}, and the node is {architecture}"
                ));
            } else if is_plan {
                note(format!("note: the image {image} would be sent"));
            } else {
                copy(context, [&local, &node], image, note).await.map_err(failed)?;
            }
        }
        Ok(())
    };
    remote::docker::with_socket(&remote.session, to_node).await
}

/// The daemon that the user's `docker` command uses, if that is on a local socket.
pub(crate) async fn local_docker_socket() -> Option<PathBuf> {
    let arguments = ["context", "inspect", "--format={{.Endpoints.docker.Host}}"];
    let host = build::output(None, &arguments).await.ok()?;
    Some(PathBuf::from(host.strip_prefix("unix://")?))
}

/// Whether the node could not get this image from a registry.
fn is_local(image: &str, own: &ImageIdentity, options: &ContainerOptions) -> bool {
    match options.pull_policy {
        _ if image.contains('@') => false,
        PullPolicy::Always => false,
        PullPolicy::Missing => own.digest.is_none(),
        PullPolicy::Never => true,
    }
}

/// An image that is known to be older must not undo an update.
fn replaces(own: &ImageIdentity, on_node: Option<&ImageIdentity>) -> bool {
    on_node.is_none_or(|it| it.id != own.id && it.created_ms() <= own.created_ms())
}

async fn copy(
    context: &Context,
    [from, to]: [&LocalImages; 2],
    image: &str,
    note: impl Fn(String),
) -> Result<(), String> {
    let layers = from.layers_of(image, MAX_LAYER_BYTES).await?;
    let mut skipped = to.has_of(&layers).await.unwrap_or(0);
    loop {
        note(match (layers.len(), skipped) {
            (_, 0) => format!("sending image {image}"),
            (all, _) => format!("sending image {image} ({} of {all} layers)", all - skipped),
        });
        let (bar, mut sent) = (context.bar(), 0);
        let archive = from.save_without(image, skipped).await.map_err(|it| it.to_string())?;
        let archive = archive.inspect_ok(move |piece| {
            sent += piece.len();
            bar.show(&format!("{} MiB sent", sent >> 20));
        });
        match to.load(archive).await {
            // A layer may have been removed there meanwhile.
            Err(_) if skipped > 0 => skipped = 0,
            loaded => return loaded,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn image(id: &str, year: u32, digest: Option<&str>) -> ImageIdentity {
        ImageIdentity {
            id: id.to_owned(),
            architecture: "amd64".to_owned(),
            digest: digest.map(str::to_owned),
            created: format!("{year}-01-01T00:00:00Z"),
        }
    }

    #[test]
    fn an_image_from_a_registry_is_sent_only_if_it_may_not_be_pulled() {
        let (built, pulled) = (image("a", 2020, None), image("a", 2020, Some("app@sha256:00")));
        let sent = |name, own, pull_policy| {
            is_local(name, own, &ContainerOptions { pull_policy, ..ContainerOptions::default() })
        };
        assert!(sent("app", &built, PullPolicy::Missing));
        assert!(sent("app", &pulled, PullPolicy::Never));
        assert!(!sent("app", &pulled, PullPolicy::Missing));
        assert!(!sent("app", &built, PullPolicy::Always));
        assert!(!sent("app@sha256:00", &pulled, PullPolicy::Never));
    }

    #[test]
    fn a_fully_qualified_name_is_shortened_as_in_digests() {
        for (path, short) in [("library/db:1", "db:1"), ("me/app", "me/app")] {
            assert_eq!(registry::short_name(&format!("{}/{path}", registry::DEFAULT)), short);
        }
        assert_eq!(registry::short_name("host.test/library/db"), "host.test/library/db");
    }

    #[test]
    fn a_newer_image_on_the_node_is_kept() {
        let own = image("own", 2021, None);
        assert!(replaces(&own, None));
        assert!(replaces(&own, Some(&image("old", 2020, None))));
        // Reproducible builds give all images one date.
        assert!(replaces(&own, Some(&image("other", 2021, None))));
        assert!(!replaces(&own, Some(&own)));
        assert!(!replaces(&own, Some(&image("new", 2022, None))));
    }
}
