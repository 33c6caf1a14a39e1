//! Sends images that were built on this machine to a remote node, without the layers that it has.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use flocker_api::ApiError;
use flocker_engine::docker::images::{ImageIdentity, LocalImages, MAX_LAYER_BYTES};
use flocker_engine::docker::registry;
use flocker_manifest::loader::Build;
use flocker_manifest::project::Project;
use flocker_model::{ContainerOptions, EngineKind, ImagePin, PullPolicy};
use flocker_protocol::image::ImageTask;
use futures_util::TryStreamExt as _;

use super::{build, upload};
use crate::commands::Context;
use crate::remote::ssh::Session;
use crate::render::values::clean;
use crate::{output, remote};

/// Does nothing unless the cluster is remote and this machine has a Docker.
pub(super) async fn send(
    context: &Context,
    project: &mut Project,
    builds: &[Build],
    is_plan: bool,
) -> Result<(), ApiError> {
    let Some(remote) = context.remote() else { return Ok(()) };
    let sender = Sender { context, project, builds, is_plan };
    let sent = match (remote.ssh(), local_docker_socket().await) {
        (Ok(session), Some(socket)) => {
            return sender.through_ssh(session, &LocalImages(socket)).await;
        }
        (Ok(_), None) => return Ok(()),
        (Err(_), None) if build::output(None, &["version"]).await.is_err() => return Ok(()),
        (Err(_), _) => {
            let send =
                async |socket: &Path| sender.over_https(&LocalImages(socket.to_owned())).await;
            build::with_own_docker(send).await?
        }
    };
    // Without a pin, the agent would look for them in a registry.
    for draft in project.deployment.services.iter_mut().filter(|_| is_plan) {
        if let EngineKind::Container(container) = &mut draft.engine
            && sent.contains(&container.image)
        {
            container.pin = Some(ImagePin::default());
        }
    }
    Ok(())
}

struct Sender<'a> {
    context: &'a Context,
    project: &'a Project,
    builds: &'a [Build],
    is_plan: bool,
}

/// An image that the node cannot get from a registry.
struct Candidate<'a> {
    image: &'a str,
    own: ImageIdentity,
    options: &'a ContainerOptions,
}

impl Sender<'_> {
    fn note(&self, text: &str) {
        if !self.context.quiet() {
            output::note(&clean(text));
        }
    }

    async fn candidates(&self, local: &LocalImages) -> Vec<Candidate<'_>> {
        let containers =
            self.project.deployment.services.iter().filter_map(|it| it.engine.container());
        let containers =
            containers.filter(|it| self.builds.iter().all(|build| build.tag != it.image));
        let mut candidates = Vec::new();
        for (image, options) in
            containers.map(|it| (&it.image, &it.options)).collect::<BTreeMap<_, _>>()
        {
            // A Docker that is not running has nothing to send.
            let Ok(own) = local.identify(registry::short_name(image)).await else { break };
            let own = own.filter(|own| is_local(image, own, options));
            candidates.extend(own.map(|own| Candidate { image, own, options }));
        }
        candidates
    }

    /// Whether an image is to be sent to a node of this architecture. It says why not, and what a plan would do.
    fn is_due(
        &self,
        Candidate { image, own, options }: &Candidate<'_>,
        architecture: &str,
    ) -> bool {
        if own.architecture != architecture && options.platform.is_none() {
            let own = &own.architecture;
            self.note(&format!("warning: image {image} is not sent: it is for {own}, and the node is {architecture}"));
            return false;
        }
        if self.is_plan {
            self.note(&format!("note: the image {image} would be sent"));
        }
        true
    }

    async fn through_ssh(
        &self,
        session: &Arc<Session>,
        local: &LocalImages,
    ) -> Result<(), ApiError> {
        let candidates = self.candidates(local).await;
        if candidates.is_empty() {
            return Ok(());
        }
        let probe = async |socket: &Path| {
            LocalImages(socket.to_owned()).architecture().await.map_err(ApiError::internal)
        };
        // A node without Docker, such as a witness, can still deploy what other nodes have.
        let architecture = match remote::docker::with_socket(session, probe).await {
            Ok(architecture) => architecture,
            Err(error) => {
                self.note(&format!("warning: local images are not sent: {}", error.message));
                return Ok(());
            }
        };
        let to_node = async |socket: &Path| {
            let node = LocalImages(socket.to_owned());
            for candidate in &candidates {
                let image = candidate.image;
                let failed = |why: String| {
                    ApiError::internal(format!("cannot send image {image}: {why}"))
                        .hint("nothing was deployed")
                };
                let found = node.identify(image).await.map_err(failed)?;
                let found = found.as_ref().map(|it| (it.id.as_str(), it.created_ms()));
                if replaces(&candidate.own, found)
                    && self.is_due(candidate, &architecture)
                    && !self.is_plan
                {
                    copy(self.context, [local, &node], image, |text| self.note(&text))
                        .await
                        .map_err(failed)?;
                }
            }
            Ok(())
        };
        remote::docker::with_socket(session, to_node).await
    }

    /// Returns the images that were sent, or would be.
    async fn over_https(&self, local: &LocalImages) -> Result<Vec<String>, ApiError> {
        let (context, project, mut sent) = (self.context, &self.project.name, Vec::new());
        for candidate in self.candidates(local).await {
            let image = candidate.image;
            let node = upload::ask(context, project, image, ImageTask::Find(Vec::new())).await?;
            let found = node.id.as_deref().map(|id| (id, node.created_ms));
            if replaces(&candidate.own, found) && self.is_due(&candidate, &node.architecture) {
                if !self.is_plan {
                    upload::send(context, project, local, image, image).await?;
                }
                sent.push(image.to_owned());
            }
        }
        Ok(sent)
    }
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
fn replaces(own: &ImageIdentity, on_node: Option<(&str, u64)>) -> bool {
    on_node.is_none_or(|(id, created_ms)| id != own.id && created_ms <= own.created_ms())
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
        let replaces = |own, other: Option<&ImageIdentity>| {
            replaces(own, other.map(|it| (it.id.as_str(), it.created_ms())))
        };
        assert!(replaces(&own, Some(&image("old", 2020, None))));
        // Reproducible builds give all images one date.
        assert!(replaces(&own, Some(&image("other", 2021, None))));
        assert!(!replaces(&own, Some(&own)));
        assert!(!replaces(&own, Some(&image("new", 2022, None))));
    }
}
