//! Collects where each service's image is, and which nodes still have to get it.

use std::collections::BTreeMap;

use flocker_base::StoreId;
use flocker_gossip::map::MapView;
use flocker_gossip::model::{Availability, ContainerSpec, ServiceSpec};
use flocker_placement::eligibility::Host;
use flocker_placement::images::{ImageState, Keeper, missing_copies};
use flocker_records::images::{architecture, states};

use super::Context;
use super::capabilities::{Capability, lacks};
use super::nodes::has_docker;
use super::placement::{attributes, availability, rules_of};

/// The copies of one service's image.
#[derive(Debug)]
pub struct Copies<'a> {
    pub service: &'a ServiceSpec,
    pub container: &'a ContainerSpec,
    /// What each node last said, even if it is down.
    pub states: BTreeMap<StoreId, ImageState>,
    /// The live nodes that have it, and are not drained for removal.
    pub holders: Vec<StoreId>,
    /// The nodes that are to get it.
    pub missing: Vec<StoreId>,
    /// An architecture that the service's constraints allow, but for which the image does not exist.
    pub foreign: Option<String>,
}

/// One entry for each container service.
pub fn copies<'a>(cx: &Context, view: &'a MapView) -> Vec<Copies<'a>> {
    let members = || view.nodes().map(|node| &node.spec).filter(|node| !node.removed);
    let mut groups: BTreeMap<String, Vec<Host>> = BTreeMap::new();
    for node in members().filter(|node| !node.witness).map(|node| node.store) {
        if cx.is_live(node)
            && has_docker(cx, node)
            && !lacks(cx, node, Capability::Images)
            && availability(view, node) != Availability::Retired
            && let Some(architecture) = architecture(view, node)
        {
            groups.entry(architecture).or_default().extend(attributes(cx, view, node));
        }
    }
    let size = members().count();
    view.services().filter_map(|service| of_service(view, &service.spec, &groups, size)).collect()
}

fn of_service<'a>(
    view: &MapView,
    service: &'a ServiceSpec,
    groups: &BTreeMap<String, Vec<Host>>,
    cluster_size: usize,
) -> Option<Copies<'a>> {
    let container = service.engine.container()?;
    let states = states(view, service);
    let rules = rules_of(view, service);
    let source = container.pin.as_ref().and_then(|pin| pin.source);
    let placement = service.volume_id().and_then(|volume| view.placement(&volume));
    let mut copies = Copies {
        service,
        container,
        states,
        holders: Vec::new(),
        missing: Vec::new(),
        foreign: None,
    };
    for (architecture, hosts) in groups {
        let nodes = hosts.iter().map(|host| Keeper {
            host,
            state: copies.states.get(&host.store()).copied(),
            is_allowed: rules.is_none_or(|rules| host.meets(rules).is_ok()),
            is_preferred: source == Some(host.store())
                || placement.is_some_and(|placed| placed.replicas.contains(&host.store())),
        });
        let mut nodes: Vec<_> = nodes.collect();
        let is_held = nodes.iter().any(Keeper::holds);
        if !is_held && !nodes.iter().any(|node| node.is_allowed) {
            continue;
        }
        nodes.retain(|node| node.state != Some(ImageState::Foreign));
        if !is_held && nodes.len() < hosts.len() {
            copies.foreign = Some(architecture.clone());
            continue;
        }
        copies
            .holders
            .extend(nodes.iter().filter(|node| node.holds()).map(|node| node.host.store()));
        copies.missing.extend(missing_copies(&container.image, &nodes, cluster_size));
    }
    Some(copies)
}
