//! Leads routes and published ports to the primaries of ensembles. Pure.

use std::collections::HashMap;

use flocker_base::ServiceId;
use flocker_plan::model::Decode as _;
use flocker_plan::networks::{Member, Networks};
use flocker_proxy::{HttpRoute, Place, Publisher, RouteTable};
use flocker_records::primaries::Primary;

/// Adds a primary to the table, and leads the routes that follow it there.
pub(crate) fn apply(primary: &Primary, table: &mut RouteTable, routes: &mut [HttpRoute]) {
    let place = primary.elected.and_then(|it| table.services.get(&it)).copied();
    let place = place.filter(|it| matches!(it, Place::Local { .. } | Place::Remote { .. }));
    table.shared.insert(primary.id, place.into_iter().collect());
    table.names.insert(primary.id, primary.name.clone());
    table.apart.insert(primary.id);
    for (member, _) in &primary.members {
        table.exposed.extend(table.exposed.get(member).cloned().map(|it| (primary.id, it)));
        table.told.extend(table.told.get(member).map(|it| (primary.id, *it)));
    }
    let named = table.callers.values_mut().flat_map(|it| it.names.values_mut());
    let targets = table
        .hosts
        .values_mut()
        .chain(table.tls_names.values_mut())
        .chain(routes.iter_mut().map(|route| &mut route.service))
        .chain(table.ports.values_mut());
    targets.chain(named).filter(|it| primary.is_followed_by(**it)).for_each(|it| *it = primary.id);
}

/// The services that see their clients on routes, and the primaries that take their traffic.
pub(crate) fn publishers(
    networks: &Networks<'_>,
    primaries: &[Primary],
    http: &[u16],
) -> HashMap<ServiceId, Publisher> {
    let mut all = HashMap::new();
    for Member { service, endpoints, .. } in networks.members() {
        let main = service.engine.container().and_then(|container| container.port);
        let is_plain = service.options().setup().plain;
        if flocker_manifest::route::is_publisher(endpoints, main, is_plain, http) {
            let kind = if is_plain { Publisher::Direct } else { Publisher::Proxied };
            let primary = primaries.iter().find(|primary| primary.is_followed_by(service.id));
            all.insert(service.id, kind);
            all.extend(primary.map(|primary| (primary.id, kind)));
        }
    }
    all
}
