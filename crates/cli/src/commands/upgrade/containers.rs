//! Finds the containers that an upgrade stops and starts.

use flocker_api::{
    ApiError, Availability, ContainerChange, MarkRequest, PlacementRequest, PlannedMove,
    ServiceState, ServiceStatus,
};
use flocker_base::Name;

use super::plan::Pending;

/// Empty if no agent answers, as when an upgrade is resumed while its node is down.
pub(super) async fn find(pending: &[Pending<'_>]) -> Vec<ContainerChange> {
    let Some(next) = pending.iter().find(|next| next.machine.agent.is_ok()) else {
        return Vec::new();
    };
    let nodes = pending.iter().map(|next| next.node.store.to_string()).collect();
    match next.machine.client().placement(&PlacementRequest::PlanUpgrade { nodes }, |_| {}).await {
        Ok(report) => report.containers,
        Err(_too_old) => from_status(next, pending).await.unwrap_or_default(),
    }
}

/// An agent before 0.6.0 says only what runs, and where a drain would take each volume.
async fn from_status(
    asked: &Pending<'_>,
    pending: &[Pending<'_>],
) -> Result<Vec<ContainerChange>, ApiError> {
    let client = asked.machine.client();
    let services = client.status().await?.services;
    let mut changes = Vec::new();
    for next in pending {
        let drain = PlacementRequest::Mark(MarkRequest {
            nodes: vec![next.node.store.to_string()],
            availability: Availability::Drained,
            dry_run: true,
            partial: true,
            within_ms: 0,
        });
        let moves = client.placement(&drain, |_| {}).await?.moves;
        changes.extend(of_node(&services, &next.node.name, &moves));
    }
    Ok(ContainerChange::sum(changes))
}

/// What runs on a node leaves it and returns. A service with a volume runs on the target of its move meanwhile.
fn of_node(services: &[ServiceStatus], node: &Name, moves: &[PlannedMove]) -> Vec<ContainerChange> {
    let volume_of = |name: &Name| services.iter().find(|it| it.name == *name)?.volume.as_ref();
    let mut changes = Vec::new();
    for service in services {
        let mut nodes = Vec::new();
        if let Some(volume) = &service.volume {
            if service.node.as_ref() == Some(node) && service.state == ServiceState::Running {
                let moved = moves.iter().find(|moved| volume_of(&moved.name) == Some(volume));
                nodes.push(node);
                nodes.extend(moved.map(|moved| &moved.to));
            }
        } else {
            nodes.extend(service.instances.iter().map(|it| &it.node).filter(|on| *on == node));
        }
        changes.extend(nodes.into_iter().map(|node| ContainerChange {
            service: service.name.clone(),
            node: node.clone(),
            stops: 1,
            starts: 1,
        }));
    }
    changes
}

#[cfg(test)]
mod tests {
    use flocker_base::ServiceId;
    use serde_json::json;

    use super::*;

    #[test]
    fn an_old_agents_status_names_a_whole_group_and_the_instances_of_the_node() {
        let id = ServiceId::from_bytes([1; 16]);
        let instance = |node| json!({"node": node, "state": "running"});
        let services = json!([
            {"id": id, "name": "app", "volume": "data", "node": "a", "state": "running"},
            {"id": id, "name": "db", "volume": "data", "node": "a", "state": "running"},
            {"id": id, "name": "job", "volume": "data", "node": "a", "state": "completed"},
            {"id": id, "name": "other", "volume": "files", "node": "b", "state": "running"},
            {"id": id, "name": "web", "state": "running", "instances": [instance("a"), instance("b")]},
        ]);
        let moved =
            json!({"name": "db", "from": "a", "to": "c", "has_replica": true, "reason": ""});
        let changes = of_node(
            &serde_json::from_value::<Vec<_>>(services).unwrap(),
            &Name::new("a").unwrap(),
            &[serde_json::from_value(moved).unwrap()],
        );
        let named = Vec::from_iter(changes.iter().map(|it| format!("{} {}", it.service, it.node)));
        assert_eq!(named, ["app a", "app c", "db a", "db c", "web a"]);
    }
}
