//! Each node's architecture, and the state of each service's image there. A node publishes its own in
//! annotations of the map. Pure.
//!
//! ```text
//!   architecture/NODE    amd64
//!   image/SERVICE/NODE   held app:1-0123456789ab
//! ```

use std::collections::{BTreeMap, BTreeSet};

use flocker_base::StoreId;
use flocker_gossip::map::{Annotation, MapView};
use flocker_gossip::model::{ContainerSpec, NodeMatch, ServiceSpec};

use crate::agent::placement::images::{ImageState, exclusion};

const ARCHITECTURE: &str = "architecture/";
const IMAGE: &str = "image/";
const STATES: [(&str, ImageState); 4] = [
    ("held", ImageState::Held),
    ("fetching", ImageState::Fetching),
    ("failed", ImageState::Failed),
    ("foreign", ImageState::Foreign),
];

/// What a node's Docker runs, as images name it.
pub(crate) fn architecture(view: &MapView, node: StoreId) -> Option<&str> {
    str::from_utf8(view.annotation(&format!("{ARCHITECTURE}{node}"))?).ok()
}

fn is_member(view: &MapView, node: StoreId) -> bool {
    view.node(&node).is_none_or(|listed| !listed.spec.removed)
}

/// What the nodes last said of a service's current image.
pub(crate) fn states(view: &MapView, service: &ServiceSpec) -> BTreeMap<StoreId, ImageState> {
    let Some(current) = service.engine.container().map(ContainerSpec::pinned_image) else {
        return BTreeMap::new();
    };
    let all = view.annotations(format!("{IMAGE}{}/", service.id)).filter_map(|(node, value)| {
        let (word, image) = str::from_utf8(value).ok()?.split_once(' ')?;
        let (_, state) = STATES.iter().find(|(known, _)| *known == word)?;
        let node = node.parse().ok()?;
        (image == current && is_member(view, node)).then_some((node, *state))
    });
    all.collect()
}

/// The constraints that keep a service off the architectures for which its image does not exist. There
/// are none while no node can run it, so that its failure is reported.
pub(crate) fn exclusions(view: &MapView, service: &ServiceSpec) -> Vec<NodeMatch> {
    let states = states(view, service);
    let with = |wanted: ImageState| -> BTreeSet<&str> {
        let nodes = states.iter().filter(|(_, state)| **state == wanted);
        nodes.filter_map(|(node, _)| architecture(view, *node)).collect()
    };
    let foreign = with(ImageState::Foreign);
    if foreign.is_empty() {
        return Vec::new();
    }
    let held = with(ImageState::Held);
    foreign.difference(&held).filter(|_| !held.is_empty()).copied().filter_map(exclusion).collect()
}

/// The edits that bring a node's annotations up to date, and remove those of deleted services. An image
/// that it has not checked since its start keeps its state.
pub(crate) fn changes(
    view: &MapView,
    me: StoreId,
    architecture: &str,
    own: &BTreeMap<String, ImageState>,
) -> Vec<Annotation> {
    let images = view.services().filter_map(|service| {
        let image = service.spec.engine.container()?.pinned_image();
        let (word, _) = STATES.iter().find(|(_, state)| Some(state) == own.get(&image))?;
        Some((format!("{IMAGE}{}/{me}", service.spec.id), format!("{word} {image}")))
    });
    let current = images.chain([(format!("{ARCHITECTURE}{me}"), architecture.to_owned())]);
    let changed = current.filter(|(key, value)| view.annotation(key) != Some(value.as_bytes()));
    let obsolete = view.annotations(IMAGE.to_owned()).filter_map(|(key, _)| {
        let (service, node) = key.split_once('/')?;
        let node: StoreId = node.parse().ok()?;
        let is_gone = (node == me || !is_member(view, node))
            && view.service(&service.parse().ok()?).is_none();
        is_gone.then(|| Annotation::remove(format!("{IMAGE}{key}")))
    });
    changed.map(|(key, value)| Annotation::set(key, value.into_bytes())).chain(obsolete).collect()
}
