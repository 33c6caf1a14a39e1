//! What a deployment says of the things that containers take from their node: shared storage, its
//! address and its ports. Pure.

use std::collections::BTreeSet;

use flocker_manifest::ServiceDraft;
use flocker_model::{ContainerOptions, NetworkMode};
use serde_json::Value;

use super::groups::has_volume;
use crate::model::Decode as _;

/// The most ports that a note lists.
const MAX_LISTED: usize = 12;

/// `taken` are the ports on which the agents listen.
pub fn notes(services: &[ServiceDraft], taken: &BTreeSet<u16>) -> Vec<String> {
    let mut notes: Vec<String> = services.iter().filter_map(shared_storage).collect();
    let names = |applies: fn(&ContainerOptions) -> bool| {
        let concerned = services.iter().filter(|draft| applies(draft.engine.options()));
        let names = Vec::from_iter(concerned.map(|draft| draft.name.as_str())).join(", ");
        Some(names).filter(|names| !names.is_empty())
    };
    if let Some(names) = names(has_host_gateway) {
        notes.push(format!(
            "'host-gateway' is whichever node runs the container, and changes with a move \
             ({names}): to reach one machine, write its address or add a placement constraint"
        ));
    }
    if let Some(names) = names(|options| options.network_mode == Some(NetworkMode::Host)) {
        let ports = Vec::from_iter(taken.iter().take(MAX_LISTED).map(u16::to_string)).join(", ");
        let more = if taken.len() > MAX_LISTED { " and more" } else { "" };
        notes.push(format!(
            "with 'network_mode: host' ({names}), the ports that Flocker has on every node cannot \
             be bound: {ports}{more}, and the HTTPS port once a route uses it"
        ));
    }
    notes
}

fn has_host_gateway(options: &ContainerOptions) -> bool {
    let hosts = options.host_config.get("ExtraHosts").and_then(Value::as_array);
    hosts.into_iter().flatten().filter_map(Value::as_str).any(|host| host.ends_with("host-gateway"))
}

fn shared_storage(draft: &ServiceDraft) -> Option<String> {
    let shared = draft.engine.options().shared();
    let volumes = shared.volumes.values().map(|own| format!("{} volume {}", own.kind, own.key));
    let places: BTreeSet<String> = shared.paths.keys().cloned().chain(volumes).collect();
    let places = places.into_iter().reduce(|all, next| format!("{all}, {next}"))?;
    let is_single = has_volume(draft) && draft.instances.unwrap_or(1) == 1;
    let writers =
        if shared.writes && !is_single { "; its instances write at the same time" } else { "" };
    Some(format!(
        "service {} starts only on nodes that have {places}: Flocker neither replicates nor backs \
         up that data{writers}",
        draft.name
    ))
}
