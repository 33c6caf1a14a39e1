//! The mesh on one screen: problems first, then regions and counts. Whatever is left out is counted.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use flocker_api::{Liveness, NodeStatus, Severity, Status, StatusReport};
use flocker_base::Name;
use flocker_protocol::style::{Mark, Style};

use super::cluster::{head, problem};
use super::tables::{lines, plain};
use super::values::{self, of_status, of_volume};

/// The fewest lines that a summary is given.
const MIN_ROWS: usize = 16;
/// The most nodes that are named as down in one region.
const MAX_NAMED: usize = 3;

/// The mesh in at most `rows` lines.
#[must_use]
pub fn summary(status: &Status, style: &Style, rows: usize) -> String {
    summary_of(&status.clone().into(), style, rows)
}

pub(crate) fn summary_of(report: &StatusReport, style: &Style, rows: usize) -> String {
    let status = &report.status;
    let counts = counts(report, style);
    // The head, two headings with their gaps, and the last line with its gap.
    let free = rows.max(MIN_ROWS) - counts.lines().count() - 7;
    let problems = problems(report, style, free / 6);
    let regions = regions(status, style);
    let wanted: usize = problems.iter().map(|it| it.lines().count()).sum();
    let regions = fit(&regions, free.saturating_sub(wanted).max(free / 3), "regions");
    let mut text = head(status);
    if problems.is_empty() {
        text.push_str("No problems.\n");
    } else {
        let _ = writeln!(text, "\n{}", style.heading("Problems"));
        text.push_str(&fit(&problems, free - regions.lines().count(), "problems"));
    }
    let _ = write!(text, "\n{}\n{regions}{counts}", style.heading("Regions"));
    text.push_str("\nDetails: flocker status --all, --region REGION or --node NODE\n");
    style.paint(text)
}

/// As many whole entries as fit into these lines, and the number of the others.
fn fit(entries: &[String], rows: usize, what: &str) -> String {
    let all = entries.concat();
    if all.lines().count() <= rows {
        return all;
    }
    let mut used = 0;
    let fits = |entry: &&String| {
        used += entry.lines().count();
        used < rows
    };
    let shown = entries.iter().take_while(fits).count();
    format!("{}  and {} more {what}\n", entries[..shown].concat(), entries.len() - shown)
}

fn problems(report: &StatusReport, style: &Style, most_effects: usize) -> Vec<String> {
    let mut items: Vec<_> = report.causes().collect();
    items.sort_by_key(|(cause, _)| cause.entry.severity != Severity::Critical);
    let entries = items.into_iter().map(|(cause, effects)| {
        let (shown, others) = effects.split_at(effects.len().min(most_effects));
        let mut entry = problem(&cause.entry, shown, style);
        if !others.is_empty() {
            let _ = writeln!(entry, "      and {} more effect(s)", others.len());
        }
        entry
    });
    entries.collect()
}

/// A line for each region, those with nodes that are down first.
fn regions(status: &Status, style: &Style) -> Vec<String> {
    let mut regions: BTreeMap<&Name, Vec<&NodeStatus>> = BTreeMap::new();
    for node in status.nodes.iter().filter(|node| node.liveness != Liveness::Removed) {
        regions.entry(&node.region).or_default().push(node);
    }
    let mut regions: Vec<_> = regions.into_iter().collect();
    regions.sort_by_key(|(_, nodes)| nodes.iter().all(|node| node.liveness == Liveness::Live));
    let mut table = plain();
    for (region, nodes) in regions {
        let down = nodes.iter().filter(|node| node.liveness != Liveness::Live);
        let down: Vec<&str> = down.map(|node| node.name.as_str()).collect();
        let names: BTreeSet<&Name> = nodes.iter().map(|node| &node.name).collect();
        let masters = status.volumes.iter().filter_map(|volume| volume.master.as_ref());
        let (mark, down_names) = match down.len() {
            0 => (Mark::Good, String::new()),
            1..=MAX_NAMED => (Mark::Partly, format!("down: {}", down.join(", "))),
            _ => (Mark::Partly, format!("down: {}, ...", down[..MAX_NAMED].join(", "))),
        };
        table.add_row(vec![
            format!(
                "{} {region}",
                style.mark(if down.len() == nodes.len() { Mark::Down } else { mark })
            ),
            format!("{}/{} nodes live", nodes.len() - down.len(), nodes.len()),
            format!("masters: {}", masters.filter(|master| names.contains(master)).count()),
            down_names,
        ]);
    }
    lines(&table, "  ").lines().map(|line| format!("{line}\n")).collect()
}

fn counts(report: &StatusReport, style: &Style) -> String {
    let status = &report.status;
    let tally = |states: &mut dyn Iterator<Item = &str>| {
        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        states.for_each(|state| *counts.entry(state).or_default() += 1);
        let parts: Vec<String> = counts.iter().map(|(state, n)| format!("{n} {state}")).collect();
        if parts.is_empty() { "none".to_owned() } else { parts.join(", ") }
    };
    let mut volumes = tally(&mut status.volumes.iter().map(|it| of_volume(it.state, true).1));
    let fragile = status.volumes.iter().filter(|volume| !report.is_redundant(volume)).count();
    if fragile > 0 {
        let _ = write!(volumes, "; {fragile} cannot fail over");
    }
    if !status.trash.is_empty() {
        let _ = write!(volumes, "; {} in the trash", status.trash.len());
    }
    let services = tally(&mut status.services.iter().map(|it| of_status(it).1));
    let mut rows = vec![
        ("Volumes", volumes),
        ("Services", services),
        ("Routes", status.routes.len().to_string()),
    ];
    if let Some(first) = status.operations.first() {
        let more = status.operations.len() - 1;
        let more = if more > 0 { format!(", and {more} more") } else { String::new() };
        rows.push(("Operation", values::clean(&first.text) + &more));
    }
    let line =
        |(name, text): (&str, String)| format!("{} {text}\n", style.heading(&format!("{name:<9}")));
    format!("\n{}", rows.into_iter().map(line).collect::<String>())
}

/// The part of a status that concerns one node or region; `None` if no node matches. Problems stay.
#[must_use]
pub fn only(mut status: Status, node: Option<&Name>, region: Option<&Name>) -> Option<Status> {
    status.nodes.retain(|it| {
        node.is_none_or(|name| it.name == *name) && region.is_none_or(|name| it.region == *name)
    });
    let names: BTreeSet<&Name> = status.nodes.iter().map(|it| &it.name).collect();
    let is_here = |node: &Option<Name>| node.as_ref().is_some_and(|it| names.contains(it));
    status.volumes.retain(|it| {
        is_here(&it.master) || it.replicas.iter().any(|replica| names.contains(&replica.node))
    });
    status.services.retain(|it| {
        is_here(&it.node) || it.instances.iter().any(|instance| names.contains(&instance.node))
    });
    status.routes.retain(|route| status.services.iter().any(|it| it.name == route.service));
    (!status.nodes.is_empty()).then_some(status)
}
