//! The containers' network as text.

use super::tables::{finish, plain};
use super::values::clean;
use crate::api::NetworkStatus;
use crate::style::Style;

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
