//! One service with all that is known of it, and what a deployment would change.

use std::fmt::Write as _;

use flocker_api::{
    ChangeKind, ChangedRecord, PlanReply, RevisionList, ServiceDetails, ServiceFailure,
    VolumeStatus,
};
use flocker_protocol::style::Style;

use super::values::{clean, of_replica_in, of_service, of_status, or_unknown, span, time};

/// All that is known of a service.
#[must_use]
pub fn service(it: &ServiceDetails, style: &Style) -> String {
    let status = &it.status;
    let (mark, state) = of_status(status);
    let mut text = format!("{}  {} {state}", status.name, style.mark(mark));
    if let Some(node) = &status.node {
        let _ = write!(text, " on {node}");
    }
    if let Some(millis) = it.running_for_ms {
        let _ = write!(text, " for {}", span(millis));
    }
    if it.stopped {
        let _ = write!(text, ", until 'flocker service start {}'", status.name);
    }
    let _ = writeln!(text, "  (id {})", status.id);
    if let Some(address) = status.address {
        let (pid, epoch) = (or_unknown(status.pid.as_ref()), or_unknown(status.epoch.as_ref()));
        let _ = writeln!(text, "  listening on {address} on its node, pid {pid}, epoch {epoch}");
    }
    for one in &status.instances {
        let (mark, state) = of_service(one.state);
        let address = or_unknown(one.address.as_ref());
        let _ = writeln!(text, "  {} {state} on {}, address {address}", style.mark(mark), one.node);
    }
    let routes: Vec<String> = it.routes.iter().map(|route| clean(route)).collect();
    let routes = if routes.is_empty() { "none".to_owned() } else { routes.join(", ") };
    let _ = writeln!(text, "  routes: {routes}");
    match &it.volume {
        Some(it) => text.push_str(&volume(it)),
        None => {
            if let Some(name) = &status.volume {
                let _ = writeln!(text, "  volume {name}: status unknown");
            }
        }
    }
    for line in &it.placement {
        let _ = writeln!(text, "  placement: {}", clean(line));
    }
    text.push_str("  definition:\n");
    for setting in &it.definition {
        let _ = writeln!(text, "    {}: {}", clean(&setting.name), clean(&setting.value));
    }
    if !it.failures.is_empty() {
        text.push_str("  recent failures, newest first:\n");
    }
    for failure in &it.failures {
        text.push_str(&failed(failure));
    }
    style.paint(text)
}

fn volume(it: &VolumeStatus) -> String {
    let others = it.replicas.iter().filter(|copy| Some(&copy.node) != it.master.as_ref());
    let copies: Vec<String> =
        others.map(|copy| format!("{} {}", copy.node, of_replica_in(it, copy).1)).collect();
    let copies = if copies.is_empty() { "none".to_owned() } else { copies.join(", ") };
    let master = or_unknown(it.master.as_ref());
    format!("  volume {}: master {master}, replicas: {copies}\n", it.name)
}

fn failed(it: &ServiceFailure) -> String {
    let times = if it.times > 1 { format!(" ({} times)", it.times) } else { String::new() };
    format!("    {}  {}{times}: {}\n", time(it.at), it.node, clean(&it.text))
}

/// The earlier definitions of a service, each with what a rollback to it would change.
#[must_use]
pub fn revisions(list: &RevisionList) -> String {
    if list.revisions.is_empty() {
        return format!("service {} has no earlier revision\n", list.service);
    }
    let mut text = String::new();
    for it in &list.revisions {
        let snapshot = it.snapshot.as_ref().map(|name| format!(", snapshot {}", clean(name)));
        let (number, replaced, snapshot) =
            (it.number, time(it.replaced), snapshot.unwrap_or_default());
        let _ = writeln!(text, "revision {number}, replaced {replaced}{snapshot}");
        for change in &it.changes {
            let [now, then] =
                [&change.before, &change.after].map(|it| clean(it.as_deref().unwrap_or("(none)")));
            let _ = writeln!(text, "  {}: {then} (now {now})", clean(&change.field));
        }
    }
    text
}

/// What a deployment would change, setting by setting.
#[must_use]
pub fn plan(plan: &PlanReply, style: &Style) -> String {
    let mut text = String::new();
    for change in &plan.changes {
        let record = match change.record {
            ChangedRecord::Volume => "volume",
            ChangedRecord::Service => "service",
            ChangedRecord::Route => "route",
            ChangedRecord::Secret => "secret",
        };
        let kind = match change.change {
            ChangeKind::Created => "create",
            ChangeKind::Changed => "change",
            ChangeKind::Unchanged => "leave",
            ChangeKind::Removed => "remove",
        };
        let _ = writeln!(text, "{kind:<6}  {record:<7}  {}", clean(&change.name));
        for field in &change.fields {
            let (name, after) = (clean(&field.field), field.after.as_deref().map(clean));
            let after = after.unwrap_or_else(|| "(none)".to_owned());
            let _ = match (change.change, &field.before) {
                (ChangeKind::Created, _) => writeln!(text, "{:>17}{name}: {after}", ""),
                (_, before) => {
                    let before = before.as_deref().map_or_else(|| "(none)".to_owned(), clean);
                    writeln!(text, "{:>17}{name}: {before} {} {after}", "", style.arrow())
                }
            };
        }
    }
    match (plan.changed(), plan.changes.len()) {
        (0, _) => text.push_str("nothing would change\n"),
        (changed, all) => {
            let _ = writeln!(
                text,
                "{changed} of {all} would be created or changed; nothing has been applied"
            );
        }
    }
    text
}
