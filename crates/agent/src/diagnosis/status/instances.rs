//! The status of a stateless service, built from the instances that nodes report.

use flocker_api::{InstanceStatus, ServiceState, ServiceStatus};
use flocker_gossip::model::ServiceSpec;

use super::{Sources, down_reason};

/// The service with the instances that nodes report.
pub(super) fn status(sources: &Sources, service: &ServiceSpec) -> ServiceStatus {
    let reported = sources.reports.iter().flat_map(|(store, report)| {
        let own = report.instances.iter().filter(|i| i.service == service.id);
        own.map(|i| InstanceStatus {
            node: sources.name(*store),
            state: match i {
                _ if i.frozen => ServiceState::Frozen,
                _ if i.held => ServiceState::Held,
                _ if i.ready => ServiceState::Running,
                _ if i.unhealthy => ServiceState::Unhealthy,
                _ => ServiceState::Starting,
            },
            address: Some(i.address),
            pid: Some(i.pid),
        })
    });
    let mut instances: Vec<InstanceStatus> = reported.collect();
    instances.sort_by(|a, b| (&a.node, a.address).cmp(&(&b.node, b.address)));
    let silent = sources
        .nodes
        .iter()
        .filter(|node| !node.witness)
        .any(|node| sources.lives(node.store) && !sources.reports.contains_key(&node.store));
    let state = match serving(&instances) {
        serving if serving >= service.instances => ServiceState::Running,
        // The other instances may be on the node whose report is late.
        serving if silent && usize::from(serving) == instances.len() => ServiceState::Unknown,
        0 if instances.is_empty() => ServiceState::Stopped,
        0 if instances.iter().all(|one| one.state == ServiceState::Unhealthy) => {
            ServiceState::Unhealthy
        }
        0 if instances.iter().all(|one| one.state == ServiceState::Frozen) => ServiceState::Frozen,
        _ => ServiceState::Starting,
    };
    ServiceStatus {
        id: service.id,
        name: service.name.clone(),
        volume: None,
        node: None,
        state,
        reason: down_reason(sources, service, state),
        address: None,
        pid: None,
        epoch: None,
        wanted: Some(service.instances),
        instances,
    }
}

/// Says that a service is served by fewer instances than it is to be, if it is by some.
pub(super) fn too_few(service: &ServiceStatus) -> Option<String> {
    let (wanted, serving) = (service.wanted?, serving(&service.instances));
    (serving > 0 && serving < wanted)
        .then(|| format!("service {}: {serving}/{wanted} instances healthy", service.name))
}

fn serving(instances: &[InstanceStatus]) -> u16 {
    let serving = instances.iter().filter(|i| i.state == ServiceState::Running).count();
    u16::try_from(serving).unwrap_or(u16::MAX)
}
