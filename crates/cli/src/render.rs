//! Documents as text for people: pure functions, so that every screen is a test.
//!
//! What is not known is `?`. Text from elsewhere never reaches a terminal with control characters
//! in it.

use std::fmt::{Display, Write as _};

use flocker_api::{
    ChangeKind, ChangedRecord, ContainerChange, DeployReply, EventList, Forecast, MoveReport,
    Progress, Promoted, Removed, StepState,
};
use flocker_protocol::style::Style;

pub(crate) mod access;
pub(crate) mod addresses;
pub(crate) mod backups;
mod cluster;
pub mod history;
pub(crate) mod network;
pub mod nodes;
mod overview;
pub mod placement;
pub(crate) mod projects;
mod sanitize;
pub mod secrets;
pub mod services;
pub mod snapshots;
pub mod summary;
mod tables;
pub(crate) mod values;

pub use cluster::{routes, routes_of, status, status_with};
pub use nodes::{node, nodes, removal, tokens};
pub(crate) use overview::{overview, urls};
pub use placement::placement;
pub use sanitize::Harmless;
pub use secrets::secrets;
pub use services::{plan, revisions, service};
pub(crate) use snapshots::volume_with;
pub use snapshots::{branch, branches, diff, files, snapshots, trash, volume};
pub(crate) use summary::summary_of;
pub use summary::{only, summary};
pub(crate) use tables::volumes_with;
pub use tables::{services, stats, volumes};

/// What a deployment did, a record a line.
#[must_use]
pub fn changes(reply: &DeployReply) -> String {
    let mut text = String::new();
    let mut made = 0;
    for change in &reply.changes {
        let record = match change.record {
            ChangedRecord::Volume => "volume",
            ChangedRecord::Service => "service",
            ChangedRecord::Route => "route",
            ChangedRecord::Secret => "secret",
        };
        let kind = match change.change {
            ChangeKind::Created => "created",
            ChangeKind::Changed => "changed",
            ChangeKind::Unchanged => "unchanged",
            ChangeKind::Removed => "removed",
        };
        made += usize::from(change.change != ChangeKind::Unchanged);
        let _ = writeln!(text, "{kind:<9}  {record:<7}  {}", values::clean(&change.name));
    }
    if made == 0 {
        text.push_str("nothing to change\n");
    }
    text
}

/// The containers that an operation stops, starts and restarts: a line for each service, action and node.
#[must_use]
pub fn containers<N: Display + Ord>(changes: &[ContainerChange<N>]) -> String {
    let mut lines = Vec::new();
    for ContainerChange { service, node, stops, starts } in changes {
        let restarts = *stops.min(starts);
        let counts =
            [("stop", stops - restarts), ("start", starts - restarts), ("restart", restarts)];
        for (order, (verb, count)) in counts.into_iter().enumerate() {
            lines.extend((count > 0).then_some((service, order, verb, node, count)));
        }
    }
    lines.sort_unstable();
    let mut text = String::new();
    for (service, _, verb, node, count) in lines {
        let count = if count == 1 { String::new() } else { format!(" ({count} containers)") };
        let _ = writeln!(text, "{verb:<7}  {service} on {node}{count}");
    }
    text
}

fn notes(notes: &[String]) -> String {
    notes.iter().map(|note| format!("note: {}\n", values::clean(note))).collect()
}

/// A step of a move, as a line.
#[must_use]
pub fn step(step: &Progress, style: &Style) -> String {
    let state = match step.state {
        StepState::Started => style.arrow(),
        StepState::Done => "ok",
        StepState::Failed => "failed",
    };
    let elapsed = values::span(step.elapsed_ms);
    let (name, text) = (values::clean(&step.step), values::clean(&step.text));
    format!("{elapsed:>8}  {name:<10}  {state:<6}  {text}")
}

/// What became of a promotion.
#[must_use]
pub fn promoted(it: &Promoted) -> String {
    let how = if it.forced { " (forced)" } else { "" };
    let mut text =
        format!("{} is now master of {} at epoch {}{how}\n", it.node, it.volume, it.epoch);
    if !it.voters.is_empty() {
        let voters: Vec<_> = it.voters.iter().map(flocker_base::Name::as_str).collect();
        let _ = writeln!(text, "the voters are now {}", voters.join(", "));
    }
    if let Some(service) = &it.serving {
        let _ = writeln!(text, "{service} is running on that node");
    }
    text
}

/// How a move went.
#[must_use]
pub fn moved(report: &MoveReport) -> String {
    let ended = match report.ended {
        0 => String::new(),
        1 => "; 1 connection was closed".to_owned(),
        ended => format!("; {ended} connections were closed"),
    };
    let cut = match report.cut {
        0 => String::new(),
        cut => format!(" ({cut} aborted at the deadline)"),
    };
    let effects = containers(&report.containers) + &notes(&report.notes);
    format!(
        "{effects}{} moved from {} to {} in {} (epoch {}); requests were held for at most {}{ended}{cut}\n",
        report.service,
        report.from,
        report.to,
        values::span(report.elapsed_ms),
        report.epoch,
        values::span(report.pause_ms)
    )
}

/// What a move would take.
#[must_use]
pub fn forecast(found: &Forecast) -> String {
    let mut text = format!("{} would move from {} to {}\n", found.service, found.from, found.to);
    if !found.has_copy {
        let _ = writeln!(
            text,
            "  {} has no replica of the volume: the data is sent while the service runs",
            found.to
        );
    }
    let part = |span: Option<u64>| span.map_or_else(|| "unknown".to_owned(), values::span);
    let _ = writeln!(
        text,
        "  requests would be held during\n    stop (at most): {}\n    final snapshot (estimate): \
         {}\n    start (last measured): {}",
        values::span(found.stop_within_ms),
        part(found.last_snapshot_ms),
        part(found.start_ms)
    );
    if let (Some(last), Some(start)) = (found.last_snapshot_ms, found.start_ms) {
        let all = values::span(last.saturating_add(start));
        let _ = writeln!(text, "  total: about {all}, plus the time to stop");
    }
    let hold = flocker_proxy::ProxyConfig::default().max_hold.as_secs();
    if found.start_ms.is_some_and(|start| start / 1000 >= hold) {
        let _ = writeln!(text, "  warning: requests are held for {hold} s, so some would fail");
    }
    text
}

/// What a move would take, and what would become of the open connections.
#[must_use]
pub fn move_preview(preview: &flocker_api::MovePreview) -> String {
    use flocker_api::ConnectionOutcome::{Awaited, Carried};
    let mut text = forecast(&preview.forecast);
    let effects = containers(&preview.containers) + &notes(&preview.notes);
    let Some(groups) = &preview.connections else { return text + &effects };
    text += if groups.is_empty() { "  no open connections\n" } else { "  open connections\n" };
    for group in groups {
        let outcome = match group.outcome {
            Carried => "carried",
            Awaited => "waited for",
            _ => "closed",
        };
        let (count, protocol, service, reason) =
            (group.count, &group.protocol, &group.service, &group.reason);
        let _ = writeln!(text, "    {count} {outcome}: {protocol} to {service} ({reason})");
    }
    text + &effects
}

/// What a removal did.
#[must_use]
pub fn removed(removed: &Removed) -> String {
    let mut text = format!("removed service {}", removed.service);
    for route in &removed.routes {
        let _ = write!(text, " and its route {}", values::clean(route));
    }
    if let Some(volume) = &removed.volume_kept {
        let _ = write!(text, "; its volume {volume} was kept");
    }
    text.push('\n');
    text
}

/// Events, one a line.
#[must_use]
pub fn events(list: &EventList) -> String {
    let mut text = String::new();
    for event in &list.events {
        let (at, kind) = (values::time(event.at), values::clean(&event.kind));
        let _ = writeln!(text, "{at}  {kind:<15}  {}", values::clean(&event.text));
    }
    text
}

#[cfg(test)]
mod tests;
