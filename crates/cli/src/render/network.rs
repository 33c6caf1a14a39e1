//! The containers' network as text.

use flocker_api::NetworkStatus;
use flocker_protocol::style::Style;

use super::tables::{finish, plain};
use super::values::clean;

pub(crate) fn status(status: &NetworkStatus, style: &Style) -> String {
    let range = format!("Containers get their addresses from {}\n", clean(&status.range));
    if status.containers.is_empty() {
        return range;
    }
    let mut table = plain();
    table.set_header(["SERVICE", "NODE", "ADDRESS", "TCP", "NETWORKS"]);
    for row in &status.containers {
        let path = if row.direct { "direct" } else { "proxied" };
        table.add_row(
            [&row.service, &row.node, &row.address, path, &row.networks.join(", ")].map(clean),
        );
    }
    range + &finish(&table, style)
}
