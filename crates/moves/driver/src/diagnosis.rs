//! Finds services and replicas that are on the wrong node.

use flocker_agent::context::Context;
use flocker_agent::context::placement::{attributes, ruled};
use flocker_agent::service::stateless;
use flocker_documents::finding::{Finding, Kind};
use flocker_gossip::model::Availability;

/// Warns of services on drained nodes, and of services and replicas on nodes that their constraints exclude.
pub fn examine(cx: &Context, found: &mut Vec<Finding>) {
    let view = cx.map_view();
    let mark_of = |store| view.node_marks(&store).availability;
    for node in view.nodes().filter(|it| mark_of(it.store) >= Availability::Drained && !it.removed)
    {
        let own = view.placements().filter(|it| it.holder == node.store);
        let count = own
            .filter(|it| view.volume(&it.volume).is_some_and(|it| it.policy.trash.is_none()))
            .count();
        let (name, mark) = (&node.spec.name, mark_of(node.store));
        if count > 0 {
            let text = format!("node {name} is {mark}, and is still master of {count} volume(s)");
            let incomplete =
                Finding::warning(Kind::DrainIncomplete.of_node(name), text).transient();
            found.push(incomplete.command(format!("flocker node drain {name} --dry-run")));
        }
    }
    for (service, rules) in ruled(&view).filter(|(_, it)| !it.constraints.is_empty()) {
        let placed = service.volume_id().and_then(|it| view.placement(&it));
        let running = || stateless::nodes_of(cx, service.id);
        let nodes = placed.map_or_else(running, |it| it.replicas.clone());
        for host in nodes.into_iter().filter_map(|it| attributes(cx, &view, it)) {
            let Err(refusal) = host.meets(rules) else { continue };
            let is_replica = placed.is_some_and(|it| it.holder != host.store());
            let (what, name) =
                (if is_replica { "a replica of service" } else { "service" }, &service.name);
            let text = format!(
                "{what} {name} stays on {} until another node can take it: its current node \
                 {refusal}",
                host.name
            );
            let id = Kind::Misplaced.of_service(name).on(&cx.name_of(host.store()));
            found.push(
                Finding::warning(id, text)
                    .transient()
                    .command(format!("flocker service show {name}")),
            );
        }
    }
}
