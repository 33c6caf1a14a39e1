//! Backups and restores as text.

use flocker_api::{BackupRepository, BackupStatus};
use flocker_base::Name;
use flocker_protocol::backup::{Action, BackupList, Restored};
use flocker_protocol::style::{Mark, Style};

use super::tables::{finish, plain};
use super::values::{bytes, clean, span, time};

fn subject(volume: Option<&Name>) -> String {
    volume.map_or("(definitions)", Name::as_str).to_owned()
}

fn ago(millis: Option<u64>) -> String {
    millis.map_or_else(|| "none yet".to_owned(), |millis| format!("{} ago", span(millis)))
}

fn last_backup(row: &BackupRepository, style: &Style) -> String {
    let is_good = row.age_ms.is_some() && row.error.is_none() && row.check_error.is_none();
    let mark = if is_good { Mark::Good } else { Mark::Partly };
    format!("{} {}", style.mark(if row.overdue { Mark::Down } else { mark }), ago(row.age_ms))
}

/// The section of `flocker status`. It is empty while backups are off.
pub(crate) fn section(status: &BackupStatus, style: &Style) -> String {
    if !status.enabled {
        return String::new();
    }
    let mut table = plain();
    table.add_rows(
        status
            .repositories
            .iter()
            .map(|row| [subject(row.volume.as_ref()), last_backup(row, style)]),
    );
    format!("\n{}\n{}", style.heading("Backups"), super::tables::lines(&table, "  "))
}

pub(crate) fn status(status: &BackupStatus, style: &Style) -> String {
    let Some(location) = status.location.as_deref().map(clean) else {
        return "no backups; switch them on with 'flocker backup enable LOCATION'\n".to_owned();
    };
    let (mut table, mut notes, columns) = (plain(), String::new(), 6 + usize::from(style.wide));
    table.set_header(
        &["VOLUME", "LAST BACKUP", "SIZE", "EVERY", "KEEP", "LAST CHECK", "REPOSITORY"][..columns],
    );
    for row in &status.repositories {
        let name = subject(row.volume.as_ref());
        notes.extend(
            row.error
                .iter()
                .chain(&row.check_error)
                .map(|why| format!("{name} failed: {}\n", clean(why))),
        );
        let every =
            humantime::format_duration(std::time::Duration::from_millis(row.every_ms)).to_string();
        let size = row.bytes.map_or_else(|| "-".to_owned(), bytes);
        let cells = [
            name,
            last_backup(row, style),
            size,
            every,
            clean(&row.keep),
            ago(row.checked_ms_ago),
            clean(&row.repository),
        ];
        table.add_row(&cells[..columns]);
    }
    notes.extend(status.not_covered.iter().map(|what| format!("not backed up: {}\n", clean(what))));
    let state =
        if status.enabled { "Backups go to" } else { "Backups are off. Earlier ones are in" };
    format!("{state} {location}\n{}{notes}", finish(&table, style))
}

pub(crate) fn list(list: &BackupList, style: &Style) -> String {
    if list.backups.is_empty() {
        return "no backups of volumes\n".to_owned();
    }
    let (mut table, columns) = (plain(), if style.wide { 9 } else { 7 });
    table.set_header(
        &["VOLUME", "PROJECT", "TIME", "FILES", "SIZE", "DIGEST", "POINT", "REPOSITORY", "ID"]
            [..columns],
    );
    for backup in &list.backups {
        let digest = backup
            .volume
            .as_ref()
            .map_or("-", |_| if backup.content_digest.is_some() { "contents" } else { "metadata" });
        let cells = [
            subject(backup.volume.as_ref()),
            backup.project.as_ref().map_or("-", Name::as_str).to_owned(),
            time(backup.taken),
            backup.files.to_string(),
            bytes(backup.bytes),
            digest.to_owned(),
            backup.origin.point.as_deref().map_or_else(|| "-".to_owned(), clean),
            clean(&backup.repository),
            format!("{:.8}", clean(&backup.id)),
        ];
        table.add_row(&cells[..columns]);
    }
    let notes = list.backups.iter().filter_map(|backup| {
        let why = clean(backup.origin.inconsistency.as_ref()?);
        Some(format!(
            "{} is not from one instant: volume {}: {why}\n",
            clean(backup.name()),
            subject(backup.volume.as_ref())
        ))
    });
    finish(&table, style) + &String::from_iter(notes)
}

pub(crate) fn restored(done: &Restored, style: &Style) -> String {
    let mut table = plain();
    for point in &done.points {
        let mut parts = Vec::from_iter(
            point.name.as_ref().map(|name| format!("restore point {}", clean(name))),
        );
        parts.extend(point.release.map(|number| format!("release {number}")));
        parts.push(if point.consistent { "one instant" } else { "not one instant" }.to_owned());
        table.add_row(["project".to_owned(), point.project.to_string(), parts.join(", ")]);
    }
    for item in &done.items {
        let words = match item.action {
            Action::Create => ["restored", "to restore"],
            Action::Replace => ["replaced", "to replace"],
            Action::Keep => ["unchanged"; 2],
        };
        let mut text = words[usize::from(done.is_plan)].to_owned();
        text.extend(item.backup.as_ref().map(|backup| format!(" from {}", time(backup.taken))));
        let is_volume = item.kind == "volume";
        if is_volume && item.backup.is_none() && item.action == Action::Create {
            text += " empty";
        } else if item.kind == "service"
            && done.stopped.iter().chain(&done.unisolated).any(|name| name.as_str() == item.name)
        {
            text += ", stopped";
        }
        let holder = if is_volume { "branch " } else { "" };
        text.extend(
            item.kept
                .as_ref()
                .map(|kept| format!("; the previous data is kept as {holder}{}", clean(kept))),
        );
        table.add_row([clean(&item.kind), clean(&item.name), text]);
    }
    let undo = done.undo.iter().map(|command| format!("to undo that: {}\n", clean(command)));
    finish(&table, style)
        + &super::containers(&done.containers)
        + &String::from_iter(undo)
        + if done.is_plan { "nothing was changed\n" } else { "" }
}
