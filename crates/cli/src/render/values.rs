//! Formats single values: times, sizes and states.

use std::fmt::Display;
use std::time::{Duration, SystemTime};

use flocker_api::{
    DownReason, Liveness, ReplicaStatus, ServiceState, ServiceStatus, Severity, Status,
    VolumeState, VolumeStatus,
};
use flocker_base::{Name, WallTime};
use flocker_manifest::policy::NEVER_MS;
use flocker_protocol::style::Mark;

/// What is not known.
pub(super) const UNKNOWN: &str = "?";

/// The value, or that it is not known.
pub(super) fn or_unknown<T: Display>(value: Option<&T>) -> String {
    value.map_or_else(|| UNKNOWN.to_owned(), T::to_string)
}

/// A span as people say it: two figures at most.
pub(super) fn span(millis: u64) -> String {
    let seconds = millis / 1000;
    match seconds {
        _ if millis < 1000 => format!("{millis} ms"),
        0..60 => format!("{seconds}.{} s", millis % 1000 / 100),
        60..3600 => format!("{} min {} s", seconds / 60, seconds % 60),
        3600..86_400 => format!("{} h {} min", seconds / 3600, seconds % 3600 / 60),
        _ => format!("{} d {} h", seconds / 86_400, seconds % 86_400 / 3600),
    }
}

/// A size as people say it.
pub(super) fn bytes(bytes: u64) -> String {
    let units = ["KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
    let Some(power) = (1..=units.len()).rev().find(|power| bytes >> (10 * power) > 0) else {
        return format!("{bytes} B");
    };
    let tenths = u128::from(bytes) * 10 / (1 << (10 * power));
    format!("{}.{} {}", tenths / 10, tenths % 10, units[power - 1])
}

/// A span that may not be known.
pub(super) fn span_or_unknown(millis: Option<u64>) -> String {
    millis.map_or_else(|| UNKNOWN.to_owned(), span)
}

/// A wall-clock time, in UTC.
pub(crate) fn time(at: WallTime) -> String {
    let since_epoch = Duration::from_millis(at.as_millis());
    // Beyond the year 9999 there is no such text, and formatting would fail.
    match SystemTime::UNIX_EPOCH.checked_add(since_epoch) {
        Some(time) if since_epoch.as_secs() < 253_402_300_800 => {
            humantime::format_rfc3339_seconds(time).to_string()
        }
        _ => UNKNOWN.to_owned(),
    }
}

/// Text without control characters, and not endless.
pub(crate) fn clean(text: &str) -> String {
    let harmless = |c: char| {
        let reorders = matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
        if c.is_control() || reorders { '?' } else { c }
    };
    text.chars().take(500).map(harmless).collect()
}

/// What follows a node's state if it is cordoned or drained.
pub(super) fn mark(availability: flocker_api::Availability) -> String {
    if availability.is_active() { String::new() } else { format!(", {availability}") }
}

/// A node that a filter has left out does not count as down.
pub(super) fn is_down(status: &Status, node: &Name) -> bool {
    let mut named = status.nodes.iter().filter(|it| it.name == *node).peekable();
    named.peek().is_some() && named.all(|it| it.liveness != Liveness::Live)
}

pub(super) const fn of_liveness(liveness: Liveness) -> Mark {
    match liveness {
        Liveness::Live => Mark::Good,
        Liveness::Suspected => Mark::Partly,
        Liveness::Removed => Mark::Fenced,
        Liveness::Unknown => Mark::Unknown,
    }
}

pub(super) const fn of_volume(state: VolumeState, can_fail_over: bool) -> (Mark, &'static str) {
    match state {
        VolumeState::Active if can_fail_over => (Mark::Good, "active"),
        VolumeState::Active => (Mark::Partly, "active"),
        VolumeState::Frozen => (Mark::Fenced, "frozen"),
        VolumeState::Moving => (Mark::Partly, "moving"),
        VolumeState::Electing => (Mark::Partly, "electing"),
        VolumeState::NeedsDecision => (Mark::Down, "needs a decision"),
        VolumeState::Deleted => (Mark::Down, "deleted"),
        VolumeState::Unknown => (Mark::Unknown, "unknown"),
    }
}

/// A service's state, or the reason for which it is down.
pub(super) const fn of_status(service: &ServiceStatus) -> (Mark, &'static str) {
    match (service.state, service.reason) {
        (ServiceState::Stopped, Some(DownReason::Restarting)) => (Mark::Down, "restarting"),
        (ServiceState::Stopped, Some(DownReason::WaitingForImage)) => {
            (Mark::Down, "waiting for image")
        }
        (state, _) => of_service(state),
    }
}

pub(super) const fn of_service(state: ServiceState) -> (Mark, &'static str) {
    match state {
        ServiceState::Running => (Mark::Good, "running"),
        ServiceState::Starting => (Mark::Partly, "starting"),
        ServiceState::Unhealthy => (Mark::Partly, "unhealthy"),
        ServiceState::Frozen => (Mark::Fenced, "frozen"),
        ServiceState::Held => (Mark::Partly, "held"),
        ServiceState::Moving => (Mark::Partly, "moving"),
        ServiceState::Stopped => (Mark::Down, "stopped"),
        ServiceState::Waiting => (Mark::Partly, "waiting"),
        ServiceState::Completed => (Mark::Good, "completed"),
        ServiceState::Failed => (Mark::Down, "failed"),
        ServiceState::Unknown => (Mark::Unknown, "unknown"),
    }
}

pub(super) const fn of_severity(severity: Severity) -> (Mark, &'static str) {
    match severity {
        Severity::Warning => (Mark::Partly, "warning"),
        Severity::Critical => (Mark::Down, "critical"),
    }
}

const CURRENT: &str = "current";

/// How a copy fares: its mark and its lag in words.
pub(super) fn of_replica(replica: &ReplicaStatus) -> (Mark, String) {
    match (replica.acked, replica.lag_ms) {
        (true, None | Some(0)) => (Mark::Good, CURRENT.to_owned()),
        (_, Some(lag)) => (Mark::Partly, format!("{} behind", span(lag))),
        (false, None) => (Mark::Unknown, "lag ?".to_owned()),
    }
}

/// The same with the age of the saved state, if a server has more in its memory.
pub(super) fn of_replica_in(volume: &VolumeStatus, replica: &ReplicaStatus) -> (Mark, String) {
    let (mark, lag) = of_snapshots(volume, replica);
    let Some(unsaved) = &volume.unsaved else { return (mark, lag) };
    let (saved_mark, saved) = match unsaved.age_ms {
        Some(age) => {
            let is_recent = age / 2 < volume.snapshot_every_ms && unsaved.error.is_none();
            (if is_recent { Mark::Good } else { Mark::Partly }, format!("saved {} ago", span(age)))
        }
        None => (Mark::Unknown, "last save unknown".to_owned()),
    };
    let text = if lag == CURRENT { saved } else { format!("{lag}, {saved}") };
    (if mark == Mark::Good { saved_mark } else { mark }, text)
}

/// A copy's lag, judged by how often its volume is snapshotted.
fn of_snapshots(volume: &VolumeStatus, replica: &ReplicaStatus) -> (Mark, String) {
    let (mark, text) = of_replica(replica);
    match replica.lag_ms {
        _ if volume.snapshot_every_ms == NEVER_MS => (mark, "no periodic snapshots".to_owned()),
        // A volume that is being written always has a snapshot on its way.
        Some(lag) if lag / 2 < volume.snapshot_every_ms && replica.head.is_some() => {
            (Mark::Good, text)
        }
        _ => (mark, text),
    }
}
