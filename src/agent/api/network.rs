//! Lists the containers' addresses, and changes their range.

use flocker_agent::context::Context;
use flocker_agent::network::{range, trust};

use crate::api::{ApiError, NetworkContainer, NetworkStatus, RangeRequest};

pub(super) fn handle(
    cx: &Context,
    change: Option<&RangeRequest>,
) -> Result<NetworkStatus, ApiError> {
    change.map_or(Ok(()), |request| range::set(cx, &request.range, request.restart))?;
    let (view, mut status) = (cx.map_view(), NetworkStatus::default());
    status.range = cx.network.range().to_string();
    status.trusted = trust::ranges(&view).iter().map(ToString::to_string).collect();
    status.paths = trust::paths(cx);
    for (id, service) in &cx.network.directory.borrow().services {
        let Some(listed) = view.service(id) else { continue };
        for endpoint in &service.endpoints {
            let mut row = NetworkContainer::default();
            (row.service, row.node) =
                (listed.spec.name.to_string(), cx.name_of(endpoint.node).to_string());
            (row.address, row.direct) = (endpoint.address.to_string(), service.is_direct);
            row.networks.extend(service.networks.keys().cloned());
            status.containers.push(row);
        }
    }
    status.containers.sort_by(|a, b| a.service.cmp(&b.service));
    Ok(status)
}
