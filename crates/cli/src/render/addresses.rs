//! Floating addresses as text.

use comfy_table::Table;
use flocker_api::AddressStatus;
use flocker_base::Name;
use flocker_protocol::style::Style;

use super::tables::{finish, lines, plain};
use super::values::clean;

pub(crate) fn list(all: &[AddressStatus], style: &Style) -> String {
    if all.is_empty() {
        return "no floating addresses; add one with 'flocker address add ADDRESS'\n".to_owned();
    }
    let problems = all.iter().filter_map(|row| row.problem.as_deref());
    problems.fold(finish(&table(all), style), |text, why| format!("{text}{}\n", clean(why)))
}

/// Their part of the status.
pub(super) fn section(all: &[AddressStatus], style: &Style) -> String {
    if all.is_empty() {
        return String::new();
    }
    format!("\n{}\n{}", style.heading("Floating addresses"), lines(&table(all), "  "))
}

fn table(all: &[AddressStatus]) -> Table {
    let mut table = plain();
    table.set_header(["ADDRESS", "NODE", "STANDBY"]);
    for row in all {
        let standby = Vec::from_iter(row.standby.iter().map(Name::as_str)).join(", ");
        let node = row.node.as_ref().map_or("-", Name::as_str);
        table.add_row([row.address.as_str(), node, &standby].map(clean));
    }
    table
}
