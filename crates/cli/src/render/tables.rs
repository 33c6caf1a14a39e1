//! Lists as tables.

use comfy_table::{Cell, CellAlignment, ContentArrangement, Table};
use flocker_api::{InstanceStats, InstanceStatus, ServiceState, ServiceStatus, VolumeStatus};
use flocker_protocol::style::Style;

use super::values::{self, of_replica_in, of_service, of_status, of_volume, or_unknown};

/// The services as a table.
#[must_use]
pub fn services(services: &[ServiceStatus], style: &Style) -> String {
    if services.is_empty() {
        return "no services; deploy some with 'flocker deploy FILE'\n".to_owned();
    }
    let mut table = plain();
    let mut header = vec!["SERVICE", "STATE", "NODE", "VOLUME", "EPOCH"];
    if style.wide {
        header.extend(["ADDRESS", "PID", "ID"]);
    }
    table.set_header(header);
    for service in services {
        let (mark, state) = of_status(service);
        let mut row = vec![service.name.to_string(), format!("{} {state}", style.mark(mark))];
        if let Some(wanted) = service.wanted {
            row.extend(instances(service, wanted, style.wide));
        } else {
            row.push(or_unknown(service.node.as_ref()));
            row.push(or_unknown(service.volume.as_ref()));
            row.push(or_unknown(service.epoch.as_ref()));
            if style.wide {
                row.push(or_unknown(service.address.as_ref()));
                row.push(or_unknown(service.pid.as_ref()));
            }
        }
        if style.wide {
            row.push(service.id.to_string());
        }
        table.add_row(row);
    }
    finish(&table, style)
}

/// The cells of a service without a volume, with a line an instance.
fn instances(service: &ServiceStatus, wanted: u16, wide: bool) -> Vec<String> {
    let lines = |line: &dyn Fn(&InstanceStatus) -> String| {
        let lines: Vec<String> = service.instances.iter().map(line).collect();
        if lines.is_empty() { "none".to_owned() } else { lines.join("\n") }
    };
    let node = |instance: &InstanceStatus| match instance.state {
        ServiceState::Running => instance.node.to_string(),
        state => format!("{} {}", instance.node, of_service(state).1),
    };
    let mut cells = vec![lines(&node), "none".to_owned(), format!("{wanted} desired")];
    if wide {
        cells.push(lines(&|instance| or_unknown(instance.address.as_ref())));
        cells.push(lines(&|instance| or_unknown(instance.pid.as_ref())));
    }
    cells
}

/// What services take of their machines.
#[must_use]
pub fn stats(instances: &[InstanceStats], style: &Style) -> String {
    if instances.is_empty() {
        return "no running instances\n".to_owned();
    }
    let mut table = plain();
    let right = |text: String| Cell::new(text).set_alignment(CellAlignment::Right);
    let figures = ["CPU", "MEMORY", "RECEIVED", "SENT"].map(|it| right(it.to_owned()));
    table.set_header(["SERVICE", "NODE"].map(Cell::new).into_iter().chain(figures));
    let rate = |rate: Option<u64>| {
        rate.map_or_else(|| "-".to_owned(), |it| format!("{}/s", values::bytes(it)))
    };
    for it in instances {
        table.add_row([
            Cell::new(&it.service),
            Cell::new(&it.node),
            right(format!("{}.{}%", it.cpu_milli / 10, it.cpu_milli % 10)),
            right(values::bytes(it.memory_bytes)),
            right(rate(it.received_bytes_per_s)),
            right(rate(it.sent_bytes_per_s)),
        ]);
    }
    finish(&table, style)
}

/// The volumes as a table.
#[must_use]
pub fn volumes(volumes: &[VolumeStatus], style: &Style) -> String {
    volumes_with(volumes, VolumeStatus::is_redundant, style)
}

pub(crate) fn volumes_with(
    volumes: &[VolumeStatus],
    is_redundant: impl Fn(&VolumeStatus) -> bool,
    style: &Style,
) -> String {
    if volumes.is_empty() {
        return "no volumes; deploy some with 'flocker deploy FILE'\n".to_owned();
    }
    let mut table = plain();
    let mut header = vec!["VOLUME", "STATE", "MASTER", "EPOCH", "REPLICAS", "FAILS OVER"];
    if style.wide {
        header.extend(["VOTERS", "BRANCHES", "ID"]);
    }
    table.set_header(header);
    for volume in volumes {
        let (mark, state) = of_volume(volume.state, is_redundant(volume));
        let mut row = vec![
            Cell::new(&volume.name),
            Cell::new(format!("{} {state}", style.mark(mark))),
            Cell::new(or_unknown(volume.master.as_ref())),
            Cell::new(or_unknown(volume.epoch.as_ref())),
            Cell::new(copies(volume)),
            Cell::new(fails_over(volume)),
        ];
        if style.wide {
            let voters: Vec<&str> = volume.voters.iter().map(flocker_base::Name::as_str).collect();
            row.push(Cell::new(voters.join(" ")));
            let branches: std::collections::BTreeSet<_> =
                volume.branches.iter().map(|branch| &branch.name).collect();
            row.push(Cell::new(branches.len()).set_alignment(CellAlignment::Right));
            row.push(Cell::new(volume.id));
        }
        table.add_row(row);
    }
    finish(&table, style)
}

/// The copies beside the master's, a line each.
fn copies(volume: &VolumeStatus) -> String {
    let others: Vec<String> = volume
        .replicas
        .iter()
        .filter(|replica| Some(&replica.node) != volume.master.as_ref())
        .map(|replica| format!("{} {}", replica.node, of_replica_in(volume, replica).1))
        .collect();
    if others.is_empty() { "none".to_owned() } else { others.join("\n") }
}

/// Whether the loss of the master is survived, in words.
pub(super) fn fails_over(volume: &VolumeStatus) -> String {
    match (volume.can_fail_over, &volume.why_not) {
        (true, _) => "yes".to_owned(),
        (false, Some(why)) => format!("no ({})", values::clean(why)),
        (false, None) => "no".to_owned(),
    }
}

/// A table without lines, for columns that line up.
pub(super) fn plain() -> Table {
    let mut table = Table::new();
    table.load_style(comfy_table::presets::NOTHING);
    table.set_content_arrangement(ContentArrangement::Disabled);
    table
}

/// The table as text: no blanks at line ends, symbols coloured.
pub(super) fn finish(table: &Table, style: &Style) -> String {
    style.paint(lines(table, ""))
}

/// The table's lines, each indented.
pub(super) fn lines(table: &Table, indent: &str) -> String {
    // The first column's own left padding is cut off.
    table
        .lines()
        .map(|line| format!("{indent}{}\n", line.strip_prefix(' ').unwrap_or(&line).trim_end()))
        .collect()
}
