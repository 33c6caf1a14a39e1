//! Who may use an image. A node's Docker has one set of tags, so what a scoped token uploads gets a name that only
//! its project can use.

use flocker_base::Name;
use flocker_gossip::map::MapView;
use flocker_model::{ContainerSpec, ImagePin};
use flocker_protocol::image::{PRIVATE_REGISTRY, private_name};
use flocker_releases_core::definitions::owns;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Owner {
    /// The project has uploaded it, or runs it already.
    Project,
    /// Another one has uploaded it, or runs something of that name that is not from a registry.
    Other,
    /// The project may use it if its registry serves it to the token's holder.
    Registry,
}

/// An image's name without the defaults that Docker adds.
fn plain(image: &str) -> &str {
    let name =
        image.strip_prefix("index.").filter(|rest| rest.starts_with("docker.io/")).unwrap_or(image);
    let name = name.strip_prefix("docker.io/").unwrap_or(name);
    let name = name.strip_prefix("library/").unwrap_or(name);
    name.strip_suffix(":latest").unwrap_or(name)
}

pub fn owner(view: &MapView, project: &Name, image: &str) -> Owner {
    if image.to_ascii_lowercase().starts_with(PRIVATE_REGISTRY) {
        let is_own = image.starts_with(&private_name(project, ""));
        return if is_own { Owner::Project } else { Owner::Other };
    }
    let is_meant = |container: &ContainerSpec| plain(&container.image) == plain(image);
    let record = view.project(project);
    let mut owner = Owner::Registry;
    for service in view.services() {
        let Some(container) = service.engine.container().filter(|own| is_meant(own)) else {
            continue;
        };
        if record.is_some_and(|record| owns(record, service)) {
            return Owner::Project;
        }
        if !container.pin.as_ref().is_none_or(ImagePin::is_from_registry) {
            owner = Owner::Other;
        }
    }
    owner
}

/// Whether a deployed service has exactly this image.
pub fn is_deployed(view: &MapView, image: &str) -> bool {
    view.services().filter_map(|service| service.engine.container()).any(|own| own.image == image)
}

/// Whether a service of another project has an image of this name.
pub fn is_shared(view: &MapView, project: &Name, image: &str) -> bool {
    let record = view.project(project);
    let others =
        view.services().filter(|service| !record.is_some_and(|record| owns(record, service)));
    others
        .filter_map(|service| service.engine.container())
        .any(|own| plain(&own.image) == plain(image))
}
