//! A drain or a rebalancing as text.

use std::fmt::Write as _;

use flocker_api::PlacementReport;
use flocker_protocol::style::Style;

use super::tables::{finish, plain};
use super::values::clean;

/// The moves as a table, then the containers, the notes, the obstacles and the outcome.
#[must_use]
pub fn placement(report: &PlacementReport, style: &Style) -> String {
    let mut table = plain();
    table.set_header(["NAME", "FROM", "TO", "DATA", "REASON"]);
    for it in &report.moves {
        let data = if it.has_replica { "replica" } else { "full copy" };
        table.add_row([
            it.name.as_str(),
            it.from.as_str(),
            it.to.as_str(),
            data,
            &clean(&it.reason),
        ]);
    }
    let mut text = if report.moves.is_empty() { String::new() } else { finish(&table, style) };
    text += &super::containers(&report.containers);
    for (label, lines) in [("note", &report.notes), ("obstacle", &report.obstacles)] {
        for line in lines {
            let _ = writeln!(text, "{label}: {}", clean(line));
        }
    }
    let _ = writeln!(text, "{}", clean(&report.summary));
    text
}
