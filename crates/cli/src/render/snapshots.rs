//! Snapshots, branches, files and differences as text.

use std::fmt::Write as _;

use comfy_table::{Cell, CellAlignment};
use flocker_api::{
    BranchEntry, BranchList, CopyCheck, DiffReport, EntryKind, FileEntry, FilePath, Listing,
    LogDirectory, SnapshotList, Totals, TrashStatus, VolumeDetails,
};
use flocker_protocol::style::Style;
use flocker_replicate::tree::shown;

use super::tables::{finish, plain};
use super::values::{bytes, clean, or_unknown, time};

fn path(path: &FilePath) -> String {
    shown(path.as_bytes())
}

fn right(text: impl std::fmt::Display) -> Cell {
    Cell::new(text).set_alignment(CellAlignment::Right)
}

fn names(nodes: &[flocker_base::Name]) -> String {
    nodes.iter().map(flocker_base::Name::as_str).collect::<Vec<_>>().join(" ")
}

/// All that is known of a volume.
#[must_use]
pub fn volume(it: &VolumeDetails, style: &Style) -> String {
    volume_with(it, None, style)
}

fn log_directory(log: &LogDirectory) -> String {
    let place = if log.split { "on the master's own file system" } else { "in the pool" };
    let reason = log.reason.as_ref().map(|why| format!(": {}", clean(why))).unwrap_or_default();
    format!("  log directory {} is {place}{reason}\n", clean(&log.path))
}

pub(crate) fn volume_with(it: &VolumeDetails, log: Option<&LogDirectory>, style: &Style) -> String {
    let span =
        |millis| humantime::format_duration(std::time::Duration::from_millis(millis)).to_string();
    let service = it.service.as_ref().map_or_else(|| "none".to_owned(), ToString::to_string);
    let limit = it.size_limit.map_or_else(|| "none".to_owned(), bytes);
    let failover = format!("{:?}", it.failover).to_lowercase();
    let snapshots = match it.snapshot_every_ms {
        flocker_manifest::policy::NEVER_MS => {
            "no periodic snapshots: replicas lack the writes since the last one".to_owned()
        }
        every => format!(
            "snapshot every {} if data changed; lag limit for failover: {}",
            span(every),
            span(it.lag_limit_ms)
        ),
    };
    let mut text = format!(
        "{}  (id {})\n  service {service}, master {}, size limit {limit}\n  desired replicas: {} \
         local, {} remote; failover: {failover}\n  {snapshots}\n  \
         retention: all snapshots for {}, hourly for {}, daily for {}\n",
        it.name,
        it.id,
        or_unknown(it.master.as_ref()),
        it.replicas,
        it.remote_replicas,
        span(it.keep_all_ms),
        span(it.keep_hourly_ms),
        span(it.keep_daily_ms),
    );
    text.push_str(&hooks(it));
    text.extend(log.map(log_directory));
    if !it.not_replicated.is_empty() {
        let _ = writeln!(text, "  not replicated: {}", clean(&it.not_replicated.join(", ")));
    }
    let size = |size: Option<u64>| right(or_unknown(size.map(bytes).as_ref()));
    let mut table = plain();
    table.set_header([
        "NODE",
        "FILES",
        "ON DISK",
        "SNAPSHOTS",
        "LIVE",
        "IN SNAPSHOTS",
        "BRANCHES",
        "CHECKED",
    ]);
    for copy in &it.copies {
        let branches: Vec<String> = copy.branches.iter().map(|name| clean(name)).collect();
        table.add_row([
            Cell::new(&copy.node),
            right(bytes(copy.bytes)),
            size(copy.space.map(|it| it.live_bytes.saturating_add(it.snapshot_bytes))),
            right(copy.snapshots),
            size(copy.space.map(|it| it.live_bytes)),
            size(copy.space.map(|it| it.snapshot_bytes)),
            Cell::new(if branches.is_empty() { "none".to_owned() } else { branches.join("\n") }),
            Cell::new(copy.check.as_ref().map_or_else(|| "never".to_owned(), checked)),
        ]);
    }
    if !it.copies.is_empty() {
        text.push_str(&finish(&table, style));
    }
    text
}

fn checked(it: &CopyCheck) -> String {
    match &it.damage {
        None => format!("healthy {}", time(it.at)),
        Some(why) => format!("damaged {}\n{}", time(it.at), clean(why)),
    }
}

/// What is run round its snapshots, and why there are none.
fn hooks(it: &VolumeDetails) -> String {
    let mut text = String::new();
    let words = |command: &[String]| clean(&command.join(" "));
    if !it.before_snapshot.is_empty() {
        let failed = if it.snapshot_anyway {
            "the snapshot is still taken"
        } else {
            "the snapshot is skipped"
        };
        let command = words(&it.before_snapshot);
        let _ = writeln!(text, "  before each snapshot: {command} (if it fails, {failed})");
    }
    if !it.after_snapshot.is_empty() {
        let _ = writeln!(text, "  after each snapshot: {}", words(&it.after_snapshot));
    }
    if let Some(why) = &it.snapshot_error {
        let _ = writeln!(text, "  snapshots are failing: {}", clean(why));
    }
    text
}

/// A volume's snapshots as a table.
#[must_use]
pub fn snapshots(list: &SnapshotList, style: &Style) -> String {
    if list.snapshots.is_empty() {
        return format!("volume {} has no snapshot yet\n", list.volume);
    }
    let mut table = plain();
    let mut header = vec!["SNAPSHOT", "TAKEN", "SIZE", "FILES", "NODES"];
    if style.wide {
        header.push("ID");
    }
    table.set_header(header);
    for it in &list.snapshots {
        let labels = it.labels.iter().map(|label| format!(" ({label})"));
        let name: String = [it.name.clone()].into_iter().chain(labels).collect();
        let mut row = vec![
            Cell::new(clean(&name)),
            Cell::new(time(it.taken)),
            right(bytes(it.bytes)),
            right(it.files),
            Cell::new(names(&it.nodes)),
        ];
        if style.wide {
            row.push(Cell::new(clean(&it.id)));
        }
        table.add_row(row);
    }
    let mut text = finish(&table, style);
    if list.more > 0 {
        let all = list.more + list.snapshots.len() as u64;
        let _ = writeln!(text, "and {} older snapshots; list them with --limit {all}", list.more);
    }
    text
}

/// Branches as a table.
#[must_use]
pub fn branches(list: &BranchList, style: &Style) -> String {
    if list.branches.is_empty() {
        return "no branches\n".to_owned();
    }
    let mut table = plain();
    let mut header = vec!["VOLUME", "BRANCH", "CREATED", "SIZE", "NODES", "DESCRIPTION"];
    if style.wide {
        header.push("ID");
    }
    table.set_header(header);
    for it in &list.branches {
        let mut row = vec![
            Cell::new(&it.volume),
            Cell::new(clean(&it.name)),
            Cell::new(time(it.kept)),
            right(bytes(it.tip.bytes)),
            Cell::new(names(&it.tip.nodes)),
            Cell::new(clean(&it.why)),
        ];
        if style.wide {
            row.push(Cell::new(clean(&it.tip.id)));
        }
        table.add_row(row);
    }
    finish(&table, style)
}

/// One branch, and what can be done with it.
#[must_use]
pub fn branch(it: &BranchEntry) -> String {
    let (volume, name) = (&it.volume, clean(&it.name));
    format!(
        "{name}  of volume {volume}\n  {}\n  created {} on {}; {} snapshots, the newest {} taken \
         {} with {} in {} files and directories\n\ncompare with the volume:  flocker volume diff \
         {volume} {name}\nrestore a file:           flocker snapshot restore {volume} {name} \
         PATH\nclone to a new volume:    flocker volume clone {volume}@{name} NEWNAME\nmount \
         read-only:          flocker snapshot mount {volume} {name} DIR\n\
         delete:                   flocker volume branch drop {volume} {name}\n",
        clean(&it.why),
        time(it.kept),
        names(&it.tip.nodes),
        it.snapshots,
        clean(&it.tip.name),
        time(it.tip.taken),
        bytes(it.tip.bytes),
        it.tip.files,
    )
}

/// What differs between two snapshots, a path a line.
#[must_use]
pub fn diff(report: &DiffReport, only_paths: bool) -> String {
    let mut text = String::new();
    for it in &report.changes {
        let end = if it.folder { "/" } else { "" };
        let path = format!("{}{end}", path(&it.path));
        if only_paths {
            let _ = writeln!(text, "{path}");
            continue;
        }
        let (sign, size) = match (it.old_bytes, it.new_bytes) {
            _ if it.folder && it.old_bytes.is_none() => ('+', String::new()),
            _ if it.folder && it.new_bytes.is_none() => ('-', String::new()),
            _ if it.folder => ('~', String::new()),
            (None, new) => ('+', bytes(new.unwrap_or(0))),
            (old, None) => ('-', bytes(old.unwrap_or(0))),
            (Some(old), Some(new)) if old == new => ('~', bytes(new)),
            (Some(old), Some(new)) => ('~', format!("{} -> {}", bytes(old), bytes(new))),
        };
        let _ = writeln!(text, "{}", format!("{sign} {path}  {size}").trim_end());
    }
    if only_paths {
        return text;
    }
    let DiffReport { added, removed, changed, from, to, .. } = report;
    let all = added.files + removed.files + changed.files;
    if all == 0 {
        return format!("{} and {} are the same\n", clean(from), clean(to));
    }
    let more = all - report.changes.len() as u64;
    if more > 0 {
        let _ = writeln!(text, "... and {more} more; list them with --limit {all}");
    }
    let sum = |it: &Totals| format!("{} ({})", it.files, bytes(it.bytes));
    let _ = writeln!(
        text,
        "from {} to {}: {} added, {} removed, {} changed",
        clean(from),
        clean(to),
        sum(added),
        sum(removed),
        sum(changed)
    );
    text
}

/// What a folder of a snapshot holds, an entry a line.
#[must_use]
pub fn files(listing: &Listing, only_names: bool) -> String {
    let mut text = String::new();
    for it in &listing.entries {
        let FileEntry { name, kind, target, bytes: size, mode, uid, gid, modified } = it;
        let end = if *kind == EntryKind::Folder { "/" } else { "" };
        let name = format!("{}{end}", path(name));
        if only_names {
            let _ = writeln!(text, "{name}");
            continue;
        }
        let letter = match kind {
            EntryKind::File => '-',
            EntryKind::Folder => 'd',
            EntryKind::Link => 'l',
            EntryKind::Other => '?',
        };
        let to = target.as_ref().map(|to| format!(" -> {}", path(to))).unwrap_or_default();
        let owner = format!("{uid}:{gid}");
        let (size, at) = (bytes(*size), time(*modified));
        let _ = writeln!(text, "{letter}{mode:04o}  {owner:<11} {size:>10}  {at}  {name}{to}");
    }
    text
}

/// What lies in the trash, as a table.
#[must_use]
pub fn trash(list: &[TrashStatus], style: &Style) -> String {
    if list.is_empty() {
        return "the trash is empty\n".to_owned();
    }
    let mut table = plain();
    table.set_header(["VOLUME", "REMOVED", "EXPIRES", "ID"]);
    for it in list {
        let row = [it.name.to_string(), time(it.since), time(it.until), it.id.to_string()];
        table.add_row(row);
    }
    finish(&table, style)
}
