//! A project's releases and restore points as text.

use flocker_api::{ProjectHistory, RestorePointEntry};
use flocker_base::{Name, WallTime};
use flocker_protocol::style::Style;

use super::tables::{finish, plain};
use super::values::{clean, time};

pub fn history(history: &ProjectHistory, style: &Style) -> String {
    let mut releases = plain();
    releases.set_header(["RELEASE", "CREATED", "BY", "CAUSE", "STATE", "CHANGES"]);
    for release in &history.releases {
        let mut changes: Vec<_> = release.changes.iter().map(|line| clean(line)).collect();
        changes.extend(release.failed.iter().map(|name| format!("service {name} has failed")));
        releases.add_row([
            release.number.to_string(),
            time(WallTime::from_millis(release.created_unix_ms)),
            clean(&release.by),
            clean(&release.cause),
            clean(&release.state),
            changes.join("\n"),
        ]);
    }
    let text = if history.releases.is_empty() {
        format!("project {} gets its first release when it next changes\n", history.project)
    } else {
        finish(&releases, style)
    };
    if history.restore_points.is_empty() {
        return text;
    }
    let mut points = plain();
    points.set_header(["RESTORE POINT", "TAKEN", "BY", "CAUSE", "RELEASE", "VOLUMES"]);
    for point in &history.restore_points {
        points.add_row([
            clean(&point.name),
            time(WallTime::from_millis(point.taken_unix_ms)),
            clean(&point.by),
            clean(&point.cause),
            point.release.map_or_else(|| "-".to_owned(), |number| number.to_string()),
            volumes(point),
        ]);
    }
    format!("{text}\n{}", finish(&points, style))
}

fn volumes(point: &RestorePointEntry) -> String {
    let list = |names: &[Name]| Vec::from_iter(names.iter().map(Name::as_str)).join(", ");
    let mut text = list(&point.volumes);
    text.extend(point.reason.as_ref().map(|why| format!("\nnot of one instant: {}", clean(why))));
    if !point.missing.is_empty() {
        text = format!("{text}\nno live node has: {}", list(&point.missing));
    }
    text
}
