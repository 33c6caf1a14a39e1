//! The marks in the map that say where a service's container was stopped through Docker. Pure.
//!
//! A mark holds for one revision. That of a single instance outlasts its container, and keeps the service from
//! starting on any node.

use flocker_base::StoreId;
use flocker_gossip::map::MapView;
use flocker_model::ServiceSpec;

use crate::annotations::DOCKER_STOP;
use crate::lifecycle::revision;

/// The nodes with a valid mark.
pub fn nodes(view: &MapView, service: &ServiceSpec) -> Vec<StoreId> {
    let marks = DOCKER_STOP.under(view, &service.id);
    let valid = marks.filter(|(_, marked)| !service.stopped && *marked == Some(revision(service)));
    valid.map(|(node, _)| node).collect()
}

pub fn is_marked(view: &MapView, service: &ServiceSpec) -> bool {
    !nodes(view, service).is_empty()
}

pub fn is_single(service: &ServiceSpec) -> bool {
    service.volume.is_some() || (service.instances == 1 && !service.options().global)
}

/// What a node has of a service.
#[derive(Clone, Copy, Debug)]
pub enum Local {
    Nothing,
    /// A container that runs, or has just been started.
    Running,
    Stopped,
}

/// Whether a node removes a mark. Its map may be behind, so it judges only the validity of its own.
pub const fn is_over(local: Local, is_own: bool, is_valid: bool, is_single: bool) -> bool {
    match local {
        Local::Running => is_own || is_single,
        Local::Stopped => is_own && !is_valid,
        Local::Nothing => is_own && !(is_valid && is_single),
    }
}
