//! Plans the containers that an upgrade stops and starts. It changes nothing.

use std::fmt;

use flocker_api::{
    ApiError, Availability, ContainerChange, MarkRequest, PlacementReport, PlacementRequest,
    ServiceState, ServiceStatus,
};
use flocker_base::Name;
use serde::Serialize;

use super::plan::Pending;

/// How the notes of an old agent's drain continue after the name of a service without a volume that moves.
const MOVES: [&str; 2] =
    [" starts on other nodes before it stops here", " stops here before it starts on another node"];
/// The same for a service that the drain waits for.
const COMPLETES: &str = " is a job and runs to completion first";

pub(super) type Change = ContainerChange<Place>;

/// Where a container runs.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(untagged)]
pub(super) enum Place {
    Node(Name),
    /// The agents choose it during a drain. It is `null` in JSON.
    AnotherNode,
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Node(name) => name.as_str(),
            Self::AnotherNode => "another node",
        })
    }
}

pub(super) fn on_named_node(change: ContainerChange) -> Change {
    let ContainerChange { service, node, stops, starts } = change;
    Change { service, node: Place::Node(node), stops, starts }
}

/// Empty if no agent answers, as when an upgrade is resumed while its node is down.
pub(super) async fn find(pending: &[Pending<'_>]) -> Vec<Change> {
    let Some(next) = pending.iter().find(|next| next.machine.agent.is_ok()) else {
        return Vec::new();
    };
    let nodes = pending.iter().map(|next| next.node.store.to_string()).collect();
    match next.machine.client().placement(&PlacementRequest::PlanUpgrade { nodes }, |_| {}).await {
        Ok(report) => report.containers.into_iter().map(on_named_node).collect(),
        Err(_too_old) => from_status(next, pending).await.unwrap_or_default(),
    }
}

/// An agent before 0.6.0 says only what runs, what a drain would move, and where each volume would go.
async fn from_status(
    asked: &Pending<'_>,
    pending: &[Pending<'_>],
) -> Result<Vec<Change>, ApiError> {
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
        let report = client.placement(&drain, |_| {}).await?;
        let returns = next.node.availability.is_active();
        changes.extend(of_node(&services, &next.node.name, returns, &report));
    }
    Ok(ContainerChange::sum(changes))
}

/// Each container on a node moves to another, and back if it `returns`. One that cannot move restarts with the agent.
fn of_node(
    services: &[ServiceStatus],
    node: &Name,
    returns: bool,
    drain: &PlacementReport,
) -> Vec<Change> {
    let volume_of = |name: &Name| services.iter().find(|it| it.name == *name)?.volume.as_ref();
    let mut changes = Vec::new();
    for service in services {
        let has_note = |text: &str| drain.notes.contains(&format!("{}{text}", service.name));
        let (count, target) = match &service.volume {
            Some(volume) => {
                let runs_here =
                    service.node.as_ref() == Some(node) && service.state == ServiceState::Running;
                let moved = drain.moves.iter().find(|moved| volume_of(&moved.name) == Some(volume));
                (usize::from(runs_here), moved.map(|moved| Place::Node(moved.to.clone())))
            }
            None if has_note(COMPLETES) => continue,
            None => {
                let count = service.instances.iter().filter(|it| it.node == *node).count();
                (count, MOVES.into_iter().any(has_note).then_some(Place::AnotherNode))
            }
        };
        let count = u16::try_from(count).unwrap_or(u16::MAX);
        let back = if returns || target.is_none() { count } else { 0 };
        let change = |node: Place, stops: u16, starts: u16| Change {
            service: service.name.clone(),
            node,
            stops,
            starts,
        };
        changes.push(change(Place::Node(node.clone()), count, back));
        changes.extend(target.map(|target| change(target, back, count)));
    }
    changes
}

#[cfg(test)]
mod tests {
    use flocker_base::ServiceId;
    use serde_json::{Value, json};

    use super::*;

    /// The plan for node `a`, whose drain would take the volume of `db` to node `c`.
    fn plan(mut service: Value, note: &str, returns: bool) -> Vec<Change> {
        let id = ServiceId::from_bytes([1; 16]);
        service["id"] = json!(id);
        service["name"] = json!("app");
        let db = json!({"id": id, "name": "db", "volume": "data", "state": "stopped"});
        let services: Vec<ServiceStatus> = serde_json::from_value(json!([service, db])).unwrap();
        let moved =
            json!({"name": "db", "from": "a", "to": "c", "has_replica": true, "reason": ""});
        let drain = PlacementReport {
            moves: vec![serde_json::from_value(moved).unwrap()],
            notes: vec![note.to_owned()],
            ..PlacementReport::default()
        };
        ContainerChange::sum(of_node(&services, &Name::new("a").unwrap(), returns, &drain))
    }

    fn with_volume(volume: &str, node: &str, state: &str) -> Value {
        json!({"volume": volume, "node": node, "state": state})
    }

    fn instances(nodes: &[&str]) -> Value {
        let all =
            Vec::from_iter(nodes.iter().map(|node| json!({"node": node, "state": "running"})));
        json!({"state": "running", "instances": all})
    }

    #[test]
    fn an_old_agents_drain_names_what_leaves_a_node_and_what_replaces_it() {
        let server = "app starts on other nodes before it stops here";
        let singleton = "app stops here before it starts on another node";
        let in_place = "restart  app on a\n";
        let away_and_back = "restart  app on a\nrestart  app on another node\n";
        let cases = [
            (
                with_volume("data", "a", "running"),
                "",
                true,
                "restart  app on a\nrestart  app on c\n",
            ),
            (
                with_volume("data", "a", "running"),
                "",
                false,
                "stop     app on a\nstart    app on c\n",
            ),
            (with_volume("data", "a", "completed"), "", true, ""),
            (with_volume("stuck", "a", "running"), "", false, in_place),
            (with_volume("files", "b", "running"), "", true, ""),
            (instances(&["a", "b"]), server, true, away_and_back),
            (instances(&["a"]), singleton, true, away_and_back),
            (instances(&["a"]), server, false, "stop     app on a\nstart    app on another node\n"),
            (
                instances(&["a", "a"]),
                server,
                true,
                "restart  app on a (2 containers)\nrestart  app on another node (2 containers)\n",
            ),
            (instances(&["a", "b"]), "app is a global service and does not move", true, in_place),
            (
                instances(&["a"]),
                "webapp starts on other nodes before it stops here",
                true,
                in_place,
            ),
            (instances(&["a"]), "app is a job and runs to completion first", true, ""),
            (instances(&["b"]), "", true, ""),
        ];
        for (service, note, returns, expected) in cases {
            let text = crate::render::containers(&plan(service.clone(), note, returns));
            assert_eq!(text, expected, "{service}, {note:?}, returns: {returns}");
        }
    }

    #[test]
    fn another_node_is_null_in_json() {
        let changes =
            plan(instances(&["a"]), "app starts on other nodes before it stops here", true);
        let expected = json!([
            {"service": "app", "node": "a", "stops": 1, "starts": 1},
            {"service": "app", "node": null, "stops": 1, "starts": 1},
        ]);
        assert_eq!(json!(changes), expected);
    }
}
