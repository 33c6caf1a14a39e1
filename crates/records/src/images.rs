//! Each node's architecture, and the state of each service's image there. A node publishes its own in
//! annotations of the map. Pure.
//!
//! ```text
//!   architecture/NODE    amd64
//!   image/SERVICE/NODE   held app:1-0123456789ab
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use flocker_base::StoreId;
use flocker_gossip::map::{Annotation, MapView};
use flocker_model::{ContainerSpec, NodeMatch, ServiceSpec};
use flocker_placement::images::{ImageState, exclusion};

use crate::annotations::{ARCHITECTURE, IMAGE};

const STATES: [(&str, ImageState); 4] = [
    ("held", ImageState::Held),
    ("fetching", ImageState::Fetching),
    ("failed", ImageState::Failed),
    ("foreign", ImageState::Foreign),
];

/// What a node says of one image.
#[derive(Clone)]
pub struct ImageReport {
    pub state: ImageState,
    pub image: String,
}

impl fmt::Display for ImageReport {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let known = STATES.iter().find(|(_, state)| *state == self.state);
        write!(formatter, "{} {}", known.map_or("unknown", |(word, _)| word), self.image)
    }
}

impl FromStr for ImageReport {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let (word, image) = text.split_once(' ').ok_or(())?;
        let (_, state) = STATES.into_iter().find(|(known, _)| *known == word).ok_or(())?;
        Ok(Self { state, image: image.to_owned() })
    }
}

/// What a node's Docker runs, as images name it.
pub fn architecture(view: &MapView, node: StoreId) -> Option<String> {
    ARCHITECTURE.readable(view, &node)
}

fn is_member(view: &MapView, node: StoreId) -> bool {
    view.node(&node).is_none_or(|listed| !listed.spec.removed)
}

/// What the nodes last said of a service's current image.
pub fn states(view: &MapView, service: &ServiceSpec) -> BTreeMap<StoreId, ImageState> {
    let Some(current) = service.engine.container().map(ContainerSpec::pinned_image) else {
        return BTreeMap::new();
    };
    let all = IMAGE.under(view, &service.id).filter_map(|(node, report)| {
        let ImageReport { state, image } = report?;
        (image == current && is_member(view, node)).then_some((node, state))
    });
    all.collect()
}

/// The constraints that keep a service off the architectures for which its image does not exist. There
/// are none while no node can run it, so that its failure is reported.
pub fn exclusions(view: &MapView, service: &ServiceSpec) -> Vec<NodeMatch> {
    let states = states(view, service);
    let with = |wanted: ImageState| -> BTreeSet<String> {
        let nodes = states.iter().filter(|(_, state)| **state == wanted);
        nodes.filter_map(|(node, _)| architecture(view, *node)).collect()
    };
    let foreign = with(ImageState::Foreign);
    if foreign.is_empty() {
        return Vec::new();
    }
    let held = with(ImageState::Held);
    let missing = foreign.difference(&held).filter(|_| !held.is_empty());
    missing.map(String::as_str).filter_map(exclusion).collect()
}

/// The edits that bring a node's annotations up to date, and remove those of deleted services. An image
/// that it has not checked since its start keeps its state.
pub fn changes(
    view: &MapView,
    me: StoreId,
    architecture: &str,
    own: &BTreeMap<String, ImageState>,
) -> Vec<Annotation> {
    let images = view.services().filter_map(|service| {
        let image = service.spec.engine.container()?.pinned_image();
        IMAGE.update(view, &(service.spec.id, me), &ImageReport { state: *own.get(&image)?, image })
    });
    let obsolete = IMAGE.keys(view).filter(|(service, node)| {
        (*node == me || !is_member(view, *node)) && view.service(service).is_none()
    });
    let architecture = ARCHITECTURE.update(view, &me, &architecture.to_owned());
    images.chain(architecture).chain(obsolete.map(|key| IMAGE.remove(&key))).collect()
}
