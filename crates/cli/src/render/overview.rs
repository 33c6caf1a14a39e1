//! What `flocker status` shows on a terminal: the problems, and a line for each service.

use std::fmt::Write as _;
use std::net::IpAddr;

use flocker_api::{
    BackupStatus, Liveness, ServiceState, ServiceStatus, StatusReport, VolumeStatus,
};
use flocker_base::Name;
use flocker_protocol::style::{Mark, Style};

use super::cluster::{next, operations, places, problem};
use super::tables::{lines, plain};
use super::values::{self, is_down, of_replica_in, of_status, or_unknown, span};

const NOT_APPLICABLE: &str = "-";

/// `backups` is `None` if they could not be read.
pub(crate) fn overview(
    report: &StatusReport,
    backups: Option<&BackupStatus>,
    style: &Style,
) -> String {
    let (status, mut text) = (&report.status, String::new());
    if report.problems.is_empty() {
        text.push_str(match status.oldest_fact_ms {
            Some(_) => "No problems. ",
            None => "No known problems, but a node has not reported. ",
        });
    } else {
        let _ = writeln!(text, "{}", style.heading("Problems"));
        text.extend(report.causes().map(|(cause, effects)| problem(&cause.entry, effects, style)));
        text.push('\n');
    }
    let _ = writeln!(text, "{}", nodes(report));
    if !status.services.is_empty() {
        let mut table = plain();
        table.set_header(["SERVICE", "STATE", "NODE", "URL", "REPLICAS", "BACKUP"]);
        table.add_rows(status.services.iter().map(|service| row(service, report, backups, style)));
        let _ = write!(text, "\n{}", lines(&table, ""));
    }
    for project in &report.maintenance {
        let _ = writeln!(text, "Project {project} is in maintenance.");
    }
    operations(&mut text, status, style);
    if status.services.is_empty() && report.problems.is_empty() {
        next(&mut text, status);
    } else {
        text.push_str("\nNodes, volumes and routes: flocker status --all\n");
    }
    style.paint(text)
}

fn nodes(report: &StatusReport) -> String {
    let all = || report.status.nodes.iter().filter(|node| node.liveness != Liveness::Removed);
    let live = all().filter(|node| node.liveness == Liveness::Live).count();
    let mut text = match all().count() {
        1 if live == 1 => "The only node is live".to_owned(),
        count => format!("{live} of {count} nodes are live"),
    };
    for node in all().filter(|node| !node.availability.is_active()) {
        let _ = write!(text, "; {} is {}", node.name, node.availability);
    }
    text + "."
}

fn row(
    service: &ServiceStatus,
    report: &StatusReport,
    backups: Option<&BackupStatus>,
    style: &Style,
) -> [String; 6] {
    let (mut mark, word) = of_status(service);
    let (mut state, mut node) = (word.to_owned(), or_unknown(service.node.as_ref()));
    if let Some(wanted) = service.wanted {
        node = places(&service.instances);
        let running =
            service.instances.iter().filter(|it| it.state == ServiceState::Running).count();
        if service.state == ServiceState::Running && (wanted > 1 || running != usize::from(wanted))
        {
            state = format!("{word} {running}/{wanted}");
            mark = if running < usize::from(wanted) { Mark::Partly } else { mark };
        }
    }
    let mut urls = urls(report, std::slice::from_ref(&service.name)).into_iter();
    let url = urls.next().map_or_else(
        || NOT_APPLICABLE.to_owned(),
        |(_, url)| if urls.len() == 0 { url } else { format!("{url} (+{})", urls.len()) },
    );
    let marked = |(mark, text): (Mark, String)| format!("{} {text}", style.mark(mark));
    let volume = report.status.volumes.iter().find(|it| Some(&it.name) == service.volume.as_ref());
    let [replicas, backup] = match volume {
        Some(volume) => [
            replicas(volume, report).map_or_else(|| "none".to_owned(), marked),
            backup(volume, backups).map_or_else(|| "off".to_owned(), marked),
        ],
        None => [NOT_APPLICABLE, NOT_APPLICABLE].map(str::to_owned),
    };
    [service.name.to_string(), marked((mark, state)), node, url, replicas, backup]
}

/// The routes of these services, first those for a browser and those with a name.
pub(crate) fn urls(report: &StatusReport, services: &[Name]) -> Vec<(Name, String)> {
    let routes = report.status.routes.iter().filter(|route| services.contains(&route.service));
    let mut routes: Vec<_> = routes.collect();
    routes.sort_by_key(|it| it.route.contains("://:"));
    let routes = routes.into_iter();
    let mut urls: Vec<_> =
        routes.map(|route| (route.service.clone(), address(report, &route.route))).collect();
    urls.sort_by_key(|(_, url)| !url.starts_with("http"));
    urls
}

/// A route without a host answers on every node, so it gets the address of one.
fn address(report: &StatusReport, route: &str) -> String {
    let mut nodes =
        report.status.nodes.iter().filter(|it| it.liveness == Liveness::Live && !it.witness);
    let host = match nodes.find_map(|node| node.control).map(|control| control.ip()) {
        Some(IpAddr::V4(ip)) => ip.to_string(),
        Some(IpAddr::V6(ip)) => format!("[{ip}]"),
        None => return values::clean(route),
    };
    match route {
        "tcp://:80" => format!("http://{host}"),
        "tcp://:443" => format!("https://{host}"),
        _ => values::clean(&route.replacen("://:", &format!("://{host}:"), 1)),
    }
}

/// The replicas that are down, or else the lag of the slowest.
fn replicas(volume: &VolumeStatus, report: &StatusReport) -> Option<(Mark, String)> {
    let all = || volume.replicas.iter().filter(|it| Some(&it.node) != volume.master.as_ref());
    let down = all().filter(|replica| is_down(&report.status, &replica.node)).count();
    if down > 0 {
        let mark = if down == all().count() { Mark::Down } else { Mark::Partly };
        return Some((mark, format!("{down} of {} down", all().count())));
    }
    let judged = all().map(|replica| (of_replica_in(volume, replica), replica.lag_ms));
    judged.max_by_key(|((mark, _), lag)| (*mark != Mark::Good, *lag)).map(|(worst, _)| worst)
}

/// `None` if the volume is not backed up.
fn backup(volume: &VolumeStatus, backups: Option<&BackupStatus>) -> Option<(Mark, String)> {
    let Some(backups) = backups else { return Some((Mark::Unknown, "unknown".to_owned())) };
    let own = backups.repositories.iter().find(|it| it.volume.as_ref() == Some(&volume.name));
    let own = own.filter(|_| backups.enabled)?;
    let is_sound = own.age_ms.is_some() && own.error.is_none() && own.check_error.is_none();
    let mark = match (own.overdue, is_sound) {
        (true, _) => Mark::Down,
        (false, true) => Mark::Good,
        (false, false) => Mark::Partly,
    };
    Some((
        mark,
        own.age_ms.map_or_else(|| "none yet".to_owned(), |age| format!("{} ago", span(age))),
    ))
}
