//! The state of the backups, for status, metrics and the web page. Pure.

use std::collections::BTreeMap;
use std::path::Path;

use flocker_base::WallTime;
use flocker_base::clock::millis;
use flocker_gossip::map::MapView;
use flocker_gossip::model::ServiceSpec;

use super::schedule::Schedule;
use super::{awaits_restore, settings, volumes};
use crate::agent::state::local_data;
use crate::api::{Attention, BackupRepository, BackupStatus, Severity};

/// Paths that every machine has its own of.
const SYSTEM_PATHS: [&str; 7] =
    ["/dev", "/proc", "/sys", "/run", "/var/run", "/etc/localtime", "/etc/timezone"];
/// The most volumes that one problem names.
const MAX_NAMED: usize = 5;

pub(crate) fn status(view: &MapView, now: WallTime) -> BackupStatus {
    let mut status = BackupStatus::default();
    let Some(settings) = settings(view) else { return status };
    (status.enabled, status.location) = (!settings.policy.off, Some(settings.location.to_string()));
    let age = |at| millis(now.saturating_since(at));
    for volume in volumes(view).map(Some).chain([None]) {
        let subject = volume.map(|volume| volume.id);
        let (policy, record) = (settings.policy_of(view, subject), settings.record(view, subject));
        if let Some(volume) = volume.filter(|_| policy.off) {
            status.not_covered.push(format!("volume {} has opted out", volume.name));
            continue;
        }
        let mut row = BackupRepository::default();
        row.volume = volume.map(|volume| volume.name.clone());
        row.repository = record.repository(subject);
        (row.every_ms, row.keep) = (millis(policy.every()), policy.keep().to_string());
        row.age_ms = record.backup.last_success.map(age);
        row.bytes = row.age_ms.map(|_| record.bytes);
        row.overdue = status.enabled
            && Schedule::new(subject, policy.every(), settings.since).is_overdue(&record, now);
        row.error = record.backup.last_failure.map(|(_, why)| why);
        row.checked_ms_ago = record.upkeep.last_success.map(age);
        row.check_error = record.upkeep.last_failure.map(|(_, why)| why);
        status.repositories.push(row);
    }
    status.repositories.sort_by(|a, b| a.volume.cmp(&b.volume));
    status.not_covered.extend(view.services().flat_map(|service| host_paths(service)));
    status.not_covered.extend(local_data::all(view).map(|(.., data)| data.to_string()));
    status
}

/// A sentence for each path of its node that a service mounts.
pub(crate) fn host_paths(service: &ServiceSpec) -> impl Iterator<Item = String> {
    let binds = service.options().host_config.get("Binds").and_then(|binds| binds.as_array());
    let paths = binds.into_iter().flatten().filter_map(|bind| bind.as_str()?.split(':').next());
    paths
        .filter(|path| !SYSTEM_PATHS.iter().any(|system| Path::new(path).starts_with(system)))
        .map(|path| format!("service {} mounts {} of its node", service.name, path.escape_debug()))
}

/// One problem for each kind of trouble, with the volumes that have it.
pub(crate) fn problems(view: &MapView, now: WallTime) -> Vec<Attention> {
    let status = status(view, now);
    let mut kinds = BTreeMap::<_, (Vec<&str>, Option<&String>)>::new();
    for row in status.repositories.iter().filter(|_| status.enabled) {
        let all = [
            (row.overdue, (true, "there is no recent backup of"), &row.error),
            (
                !row.overdue && row.error.is_some(),
                (false, "the last backup failed for"),
                &row.error,
            ),
            (
                row.check_error.is_some(),
                (false, "checking or pruning the backups failed for"),
                &row.check_error,
            ),
        ];
        for (_, kind, why) in all.into_iter().filter(|(applies, ..)| *applies) {
            let (names, cause) = kinds.entry(kind).or_default();
            names.push(row.volume.as_ref().map_or("the definitions", |name| name.as_str()));
            *cause = cause.or(why.as_ref());
        }
    }
    let mut found = Vec::new();
    if status.enabled && view.annotation(super::UNSHOWN_KEY).is_some() {
        let text = "the recovery key of the backups has not been shown yet".to_owned();
        found.push(Attention {
            severity: Severity::Critical,
            text,
            command: Some("flocker backup enable".to_owned()),
        });
    }
    for ((is_critical, what), (names, cause)) in kinds.into_iter().rev() {
        let mut text = format!("{what} {}", names[..names.len().min(MAX_NAMED)].join(", "));
        text.extend(
            (names.len() > MAX_NAMED).then(|| format!(" and {} more", names.len() - MAX_NAMED)),
        );
        text.extend(cause.map(|cause| format!(": {cause}")));
        let severity = if is_critical { Severity::Critical } else { Severity::Warning };
        found.push(Attention { severity, text, command: Some("flocker backup status".to_owned()) });
    }
    for volume in view
        .volumes()
        .filter(|volume| volume.policy.trash.is_none() && awaits_restore(view, volume.id))
    {
        let text = format!(
            "volume {} is not restored yet: if 'flocker backup restore' has ended, repeat it",
            volume.name
        );
        found.push(Attention { severity: Severity::Warning, text, command: None });
    }
    found
}
