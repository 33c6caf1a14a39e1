//! The cluster at a glance: what needs a person first, then regions, volumes, services, routes.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use comfy_table::Table;
use flocker_api::{
    Attention, InstanceStatus, Liveness, NodeStatus, Problem, ServiceState, Status, StatusReport,
    VolumeStatus,
};
use flocker_protocol::style::{Mark, Style};

use super::tables::{fails_over, lines, plain};
use super::values::{
    self, UNKNOWN, of_liveness, of_replica_in, of_severity, of_status, of_volume, or_unknown, span,
    span_or_unknown,
};

/// The mesh view.
#[must_use]
pub fn status(status: &Status, style: &Style) -> String {
    status_with(&status.clone().into(), "", style)
}

/// The same with a further section after the volumes.
pub fn status_with(report: &StatusReport, section: &str, style: &Style) -> String {
    let status = &report.status;
    let mut text = head(status);
    attention(&mut text, report, style);
    nodes(&mut text, status, style);
    volumes(&mut text, report, style);
    text.push_str(section);
    services(&mut text, status, style);
    if !status.routes.is_empty() {
        let _ = writeln!(text, "\n{}", style.heading("Routes"));
        text.push_str(&lines(&route_table(report, style), "  "));
        for project in &report.maintenance {
            let _ = writeln!(text, "  project {project} is in maintenance");
        }
    }
    text.push_str(&super::addresses::section(&report.addresses, style));
    text.push_str(&super::network::paths(&report.paths, style));
    trash(&mut text, status, style);
    operations(&mut text, status, style);
    next(&mut text, status);
    style.paint(text)
}

pub(super) fn head(status: &Status) -> String {
    let age = match status.oldest_fact_ms {
        Some(age) => format!("data up to {} old", span(age)),
        None => "some data of unknown age".to_owned(),
    };
    format!(
        "Cluster {} as seen from {} at {}, {age}\n",
        status.cluster.id.short(),
        status.viewed_from,
        values::time(status.at)
    )
}

fn attention(text: &mut String, report: &StatusReport, style: &Style) {
    if report.problems.is_empty() {
        text.push_str("No problems.\n");
        return;
    }
    let _ = writeln!(text, "\n{}", style.heading("Problems"));
    text.extend(report.causes().map(|(cause, effects)| problem(&cause.entry, effects, style)));
}

/// A problem, with its effects below it.
pub(super) fn problem(cause: &Attention, effects: &[Problem], style: &Style) -> String {
    let (mark, word) = of_severity(cause.severity);
    let command = |entry: &Attention, indent: &str| {
        entry
            .command
            .as_ref()
            .map(|command| format!("{indent}{} {}\n", style.arrow(), values::clean(command)))
    };
    let mut text = format!("  {} {word}: {}\n", style.mark(mark), values::clean(&cause.text));
    text.extend(command(cause, "      "));
    for effect in effects {
        let _ = writeln!(text, "      - {}", values::clean(&effect.entry.text));
        text.extend(command(&effect.entry, "        "));
    }
    text
}

fn nodes(text: &mut String, status: &Status, style: &Style) {
    let mut regions: BTreeMap<&str, Vec<&NodeStatus>> = BTreeMap::new();
    for node in &status.nodes {
        regions.entry(node.region.as_str()).or_default().push(node);
    }
    for (region, nodes) in regions {
        let _ = writeln!(text, "\n{}", style.heading(&format!("Region {region}")));
        let mut table = plain();
        for node in nodes {
            table.add_row(node_row(node, style));
        }
        text.push_str(&lines(&table, "  "));
    }
}

fn node_row(node: &NodeStatus, style: &Style) -> Vec<String> {
    let health = match node.liveness {
        Liveness::Live if node.witness => "live, witness".to_owned(),
        Liveness::Live => "live".to_owned(),
        Liveness::Suspected => {
            format!("suspected for {}", span_or_unknown(node.suspected_for_ms))
        }
        Liveness::Removed => "removed".to_owned(),
        Liveness::Unknown => "never seen".to_owned(),
    };
    let health = health + &values::mark(node.availability);
    let distance = if node.is_self {
        "this node".to_owned()
    } else {
        format!("rtt {}", span_or_unknown(node.rtt_ms))
    };
    let version = node.version.as_deref().map_or_else(|| UNKNOWN.to_owned(), values::clean);
    let pool = node.pool.filter(|_| !node.witness).map(|pool| {
        format!(
            ", {} used, {} free",
            values::bytes(pool.used_bytes),
            values::bytes(pool.free_bytes)
        )
    });
    let mut row = vec![
        format!("{} {}", style.mark(of_liveness(node.liveness)), node.name),
        health,
        distance,
        format!("version {version}"),
        format!("http {}", or_unknown(node.http.as_ref())),
        format!("storage {}{}", or_unknown(node.storage.as_ref()), pool.unwrap_or_default()),
    ];
    if style.wide {
        row.push(format!("control {}", or_unknown(node.control.as_ref())));
        row.push(format!("data {}", or_unknown(node.data.as_ref())));
        row.push(node.store.to_string());
    }
    row
}

fn volumes(text: &mut String, report: &StatusReport, style: &Style) {
    let status = &report.status;
    if status.volumes.is_empty() {
        return;
    }
    let _ = writeln!(text, "\n{}", style.heading("Volumes"));
    for volume in &status.volumes {
        volume_block(text, volume, report, style);
    }
}

fn volume_block(text: &mut String, volume: &VolumeStatus, report: &StatusReport, style: &Style) {
    let (mark, state) = of_volume(volume.state, report.is_redundant(volume));
    let _ = write!(
        text,
        "  {} {}  {state}, master {}, epoch {}",
        style.mark(mark),
        volume.name,
        or_unknown(volume.master.as_ref()),
        or_unknown(volume.epoch.as_ref())
    );
    if let Some(left) = volume.lease_left_ms {
        let _ = write!(text, ", lease expires in {}", span(left));
    }
    let _ = writeln!(text, ", fails over by itself: {}", fails_over(volume));
    let voters: Vec<&str> = volume.voters.iter().map(flocker_base::Name::as_str).collect();
    let id = if style.wide { format!("id {}, ", volume.id) } else { String::new() };
    let _ = writeln!(text, "      {id}voters {}", voters.join(" "));
    let mut table = plain();
    for replica in &volume.replicas {
        let is_master = Some(&replica.node) == volume.master.as_ref();
        let (mark, lag) = if is_master {
            (Mark::Good, "master".to_owned())
        } else {
            of_replica_in(volume, replica)
        };
        let is_down = mark == Mark::Good && values::is_down(&report.status, &replica.node);
        let (mark, lag) =
            if is_down { (Mark::Down, format!("{lag}, node down")) } else { (mark, lag) };
        table.add_row(vec![
            format!("{} {}", style.mark(mark), replica.node),
            lag,
            format!("snapshot {}", or_unknown(replica.head.as_ref())),
        ]);
    }
    if !volume.replicas.is_empty() {
        text.push_str(&lines(&table, "      "));
    }
    let master = volume.replicas.iter().find(|it| Some(&it.node) == volume.master.as_ref());
    if let Some(space) = master.and_then(|it| it.space) {
        let [live, snapshots] = [space.live_bytes, space.snapshot_bytes].map(values::bytes);
        let _ = writeln!(text, "      {live} of data, {snapshots} in snapshots");
    }
    let mut branches = BTreeMap::<_, Vec<&str>>::new();
    for branch in &volume.branches {
        branches.entry((&branch.name, branch.head)).or_default().push(branch.node.as_str());
    }
    for ((name, head), nodes) in branches {
        let _ = writeln!(
            text,
            "      branch on {}: {} up to {}",
            nodes.join(", "),
            values::clean(name),
            or_unknown(head.as_ref())
        );
    }
}

fn services(text: &mut String, status: &Status, style: &Style) {
    if status.services.is_empty() {
        return;
    }
    let _ = writeln!(text, "\n{}", style.heading("Services"));
    let mut table = plain();
    for service in &status.services {
        let (mark, state) = of_status(service);
        let mut row = vec![format!("{} {}", style.mark(mark), service.name), state.to_owned()];
        if let Some(wanted) = service.wanted {
            row.push(format!("on {}", places(&service.instances)));
            row.push(format!("{wanted} desired"));
            table.add_row(row);
            continue;
        }
        row.push(format!("on {}", or_unknown(service.node.as_ref())));
        row.push(format!("volume {}", or_unknown(service.volume.as_ref())));
        row.push(format!("epoch {}", or_unknown(service.epoch.as_ref())));
        if style.wide {
            row.push(format!("at {}", or_unknown(service.address.as_ref())));
            row.push(format!("pid {}", or_unknown(service.pid.as_ref())));
            row.push(service.id.to_string());
        }
        table.add_row(row);
    }
    text.push_str(&lines(&table, "  "));
}

/// The nodes with instances that serve, and how many each has.
pub(super) fn places(instances: &[InstanceStatus]) -> String {
    let mut nodes: BTreeMap<&str, usize> = BTreeMap::new();
    for instance in instances.iter().filter(|i| i.state == ServiceState::Running) {
        *nodes.entry(instance.node.as_str()).or_default() += 1;
    }
    let shown = nodes.iter().map(|(node, count)| match count {
        1 => (*node).to_owned(),
        count => format!("{node} ({count})"),
    });
    let shown: Vec<String> = shown.collect();
    if shown.is_empty() { "no node".to_owned() } else { shown.join(", ") }
}

/// The routes and where they lead.
#[must_use]
pub fn routes(status: &Status, style: &Style) -> String {
    routes_of(&status.clone().into(), style)
}

/// The same with the present primaries.
pub fn routes_of(report: &StatusReport, style: &Style) -> String {
    if report.status.routes.is_empty() {
        return "no routes; add one with 'flocker route add ROUTE SERVICE'\n".to_owned();
    }
    style.paint(lines(&route_table(report, style), ""))
}

fn route_table(report: &StatusReport, style: &Style) -> Table {
    let status = &report.status;
    let mut table = plain();
    for route in &status.routes {
        let primary = report.primaries.get(&route.service);
        let target = primary.unwrap_or(&route.service);
        let role = if primary.is_some() { " (primary)" } else { "" };
        let to = format!("{} {target}{role}", style.arrow());
        let of = status.services.iter().find(|service| service.name == *target);
        let node = match of.filter(|service| service.wanted.is_some()) {
            Some(service) => format!("on {}", places(&service.instances)),
            None if primary.is_some() => {
                format!("on {}", or_unknown(of.and_then(|service| service.node.as_ref())))
            }
            None => format!("on {}", or_unknown(route.node.as_ref())),
        };
        let mut row = vec![values::clean(&route.route), to, node];
        row.extend(
            report.route_rules.get(&route.route).map(|rule| values::clean(&rule.to_string())),
        );
        table.add_row(row);
    }
    table
}

fn trash(text: &mut String, status: &Status, style: &Style) {
    if status.trash.is_empty() {
        return;
    }
    let _ = writeln!(text, "\n{}", style.heading("Trash"));
    for volume in &status.trash {
        let until = values::time(volume.until);
        let _ = writeln!(text, "  volume {} until {until}", volume.name);
    }
}

pub(super) fn operations(text: &mut String, status: &Status, style: &Style) {
    if status.operations.is_empty() {
        return;
    }
    let _ = writeln!(text, "\n{}", style.heading("Operations"));
    for operation in &status.operations {
        let _ = writeln!(
            text,
            "  {}: {}, for {}",
            values::clean(&operation.text),
            values::clean(&operation.step),
            span(operation.elapsed_ms)
        );
    }
}

/// What to do next: for a mesh that has not begun, how to begin.
pub(super) fn next(text: &mut String, status: &Status) {
    let first = status.attention.iter().find_map(|item| item.command.as_deref());
    let line = if let Some(command) = first {
        values::clean(command)
    } else if status.nodes.len() <= 1 {
        "flocker token create    (adds a machine; three nodes tolerate one failure)".to_owned()
    } else if status.services.is_empty() {
        "flocker deploy FILE    ('flocker help deploy' shows an example)".to_owned()
    } else {
        return;
    };
    let _ = writeln!(text, "\nNext: {line}");
}
