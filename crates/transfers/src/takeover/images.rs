//! Pins each service to the image that Docker Compose ran on its data, whatever the tag stands for by now.
//! It moves none of the user's tags.

use flocker_agent::context::nodes::{has_docker, old_node};
use flocker_api::{ApiError, ErrorCode, ProjectRequest, StepState};
use flocker_base::{Name, StoreId};
use flocker_engine::docker::inventory::Container;
use flocker_gossip::model::{ContainerSpec, EngineKind, ImagePin, PullPolicy};
use flocker_plan::deploy::project::{Images, repository};
use flocker_protocol::compose::normalized;
use flocker_protocol::messages::MachineCommand;
use flocker_releases::deployment::{image_pins, project_images};

use super::findings::Machine;
use crate::{CLIENT, Coordinator, Site, WORK_TIMEOUT, ask_node};

/// Whether a container was created from this tag. Compose 1 writes `_` in the name of a build.
fn has_tag(container: &Container, image: &str) -> bool {
    let parts = |image: &str| {
        let tag = image.rsplit_once(':').map(|(_, tag)| tag).filter(|tag| !tag.contains('/'));
        (normalized(repository(image)), tag.unwrap_or("latest").to_owned())
    };
    parts(&container.image) == parts(image)
}

fn container_of<'a>(machine: &'a Machine, service: &Name) -> Option<&'a Container> {
    let all = machine.survey.containers.iter();
    all.filter(|container| normalized(&container.service) == service.as_str())
        .min_by_key(|container| (!container.is_running, container.number))
}

impl Coordinator {
    /// Sets the pins, and returns the layouts of the pinned images.
    pub(super) async fn keep_images(
        &mut self,
        request: &mut ProjectRequest,
        machine: &Machine,
        notes: &mut Vec<String>,
    ) -> Result<Images, ApiError> {
        let (mut layouts, is_plan) = (Images::new(), request.plan);
        for draft in &mut request.project.deployment.services {
            let EngineKind::Container(spec) = &mut draft.engine else { continue };
            let (service, image) = (&draft.name, spec.image.clone());
            let ran = container_of(machine, service);
            // Without a container, Compose too would build or pull.
            let is_renewed = spec.pin.is_some() || spec.options.pull_policy == PullPolicy::Always;
            let kept = match ran {
                Some(ran) if !has_tag(ran, &image) => Err(format!("that is {}", ran.image)),
                _ if image.contains('@') => continue,
                None if is_renewed => continue,
                _ if old_node(&self.cx).is_some() => Err("a node runs release 0.1".to_owned()),
                Some(ran) if !ran.image_id.is_empty() => {
                    match Box::pin(self.keep_id(machine, ran, spec, is_plan)).await? {
                        None if is_plan && machine.site == Site::Client => {
                            notes.push(format!("the image of {} would be sent", ran.name));
                            continue;
                        }
                        pin => pin.ok_or_else(|| "the build has replaced that".to_owned()),
                    }
                }
                // Release 0.3 reports no id, but it reports a tag only while that has the image.
                _ => match machine.site {
                    Site::Node(node) => self.find(node, &image, !is_plan).await,
                    Site::Client => None,
                }
                .ok_or_else(|| format!("{} does not say which that is", machine.name)),
            };
            let inspected = match kept {
                Ok(pin) => match project_images::of_pin(&self.cx, &pin, &spec.options).await {
                    // Only a machine that is no node can have an architecture that the cluster lacks.
                    Err(why) if machine.site != Site::Client => {
                        return Err(ApiError::new(
                            ErrorCode::CannotPlace,
                            format!("image {image}: {why}"),
                        ));
                    }
                    layout => layout.map(|layout| (pin, layout)),
                },
                Err(why) => Err(why),
            };
            match inspected {
                Ok((pin, layout)) => {
                    let id = pin.short_id();
                    notes.push(format!("service {service} keeps its image {image} ({id})"));
                    layouts.insert(image, Ok(layout));
                    // On the node that received the image, its tag may always have meant another.
                    let source = pin.source.filter(|_| machine.site != Site::Client);
                    spec.pin = Some(ImagePin { source, ..pin });
                }
                Err(why) => {
                    let text = format!(
                        "service {service} gets {image}, and not the image that Docker Compose ran: {why}"
                    );
                    self.user.warn(ran.is_some().then_some(text)).await;
                }
            }
        }
        Ok(layouts)
    }

    async fn find(&self, node: StoreId, image: &str, tag: bool) -> Option<ImagePin> {
        image_pins::ask(&self.cx, node, &[image.to_owned()], tag).await.pop().map(|(_, pin)| pin)
    }

    /// Gives a container's image its pinned name on a node. `None` if a plan would have to send it, or if
    /// this deployment's build has removed it, as it can in the containerd image store.
    async fn keep_id(
        &mut self,
        machine: &Machine,
        ran: &Container,
        spec: &ContainerSpec,
        is_plan: bool,
    ) -> Result<Option<ImagePin>, ApiError> {
        let cx = self.cx.clone();
        let node = match machine.site {
            Site::Node(node) => node,
            Site::Client => {
                let mut nodes = [cx.me].into_iter().chain(cx.live_peers());
                nodes.find(|node| has_docker(&cx, *node)).unwrap_or(cx.me)
            }
        };
        let mut found = self.find(node, &ran.image_id, false).await;
        if found.is_none() && machine.site == Site::Client {
            if is_plan {
                return Ok(None);
            }
            let pin = ImagePin { id: ran.image_id.clone(), ..ImagePin::default() };
            let name = pin.name(&spec.image);
            self.user.step("images", StepState::Started, format!("sending {name}")).await;
            let tag = |reply| MachineCommand::TagImage {
                id: pin.id.clone(),
                image: spec.image.clone(),
                reply,
            };
            self.links[CLIENT].ask(tag, WORK_TIMEOUT).await?;
            let send =
                |reply| MachineCommand::SendImage { id: pin.id, image: spec.image.clone(), reply };
            let target = self.open(Site::Node(node)).await?;
            let receive = (target, MachineCommand::ReceiveImage);
            self.relay((CLIENT, send), receive, (&name, 0, 0)).await?;
            // Another image store gives it another id.
            found = self.find(node, &name, false).await;
        }
        match found {
            Some(pin) if !is_plan => {
                let tag = |reply| MachineCommand::TagImage {
                    id: pin.id.clone(),
                    image: spec.image.clone(),
                    reply,
                };
                ask_node(&cx, node, tag).await?;
                // Only a name leads to the digest in its repository.
                Ok(self.find(node, &pin.name(&spec.image), false).await.or(Some(pin)))
            }
            None if spec.pin.is_none() => {
                let text = format!("cannot find the image of {} on {}", ran.name, machine.name);
                Err(ApiError::new(ErrorCode::CannotPlace, text)
                    .hint("run 'docker compose up -d' there, check the application, and try again"))
            }
            found => Ok(found),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tag_is_recognized_in_any_spelling() {
        for (ran, file, expected) in [
            ("postgres:latest", "docker.io/library/postgres", true),
            ("shop_web", "shop-web", true),
            ("host:5000/app", "host:5000/app:latest", true),
            ("postgres:16", "postgres:17", false),
            ("mysql", "mariadb", false),
        ] {
            let mut container = Container::default();
            container.image = ran.to_owned();
            assert_eq!(has_tag(&container, file), expected, "{ran} {file}");
        }
    }
}
