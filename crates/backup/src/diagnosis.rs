//! The state of the backups, for status, metrics and the web page. Pure.

use std::collections::BTreeMap;
use std::path::Path;

use flocker_agent::state::operation_records::Subject;
use flocker_api::{BackupRepository, BackupStatus, Severity};
use flocker_base::clock::millis;
use flocker_base::{Name, WallTime};
use flocker_documents::finding::{Finding, Kind, Plural};
use flocker_engine::stored_failure;
use flocker_gossip::map::MapView;
use flocker_gossip::model::ServiceSpec;
use flocker_records::local_data;
use flocker_records::restores::awaits_restore;

use crate::annotations::BACKUP_UNSHOWN_KEY;
use crate::records::{Record, own_policy, settings, volumes};
use crate::schedule::Schedule;

/// Paths that every machine has its own of.
const SYSTEM_PATHS: [&str; 7] =
    ["/dev", "/proc", "/sys", "/run", "/var/run", "/etc/localtime", "/etc/timezone"];

pub fn status(view: &MapView, now: WallTime) -> BackupStatus {
    let mut status = BackupStatus::default();
    let Some(settings) = settings(view) else { return status };
    (status.enabled, status.location) = (!settings.policy.off, Some(settings.location.to_string()));
    let age = |at| millis(now.saturating_since(at));
    let is_emptied = settings.record(view, None).is_missing;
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
        row.age_ms = record.backup.last_success.filter(|_| !is_emptied).map(age);
        row.bytes = row.age_ms.map(|_| record.bytes);
        row.overdue = status.enabled
            && Schedule::new(subject, policy.every(), settings.since).is_overdue(&record, now);
        row.error = record.backup.last_failure.map(|(_, why)| stored_failure(&why));
        row.checked_ms_ago = record.upkeep.last_success.map(age);
        row.check_error = record.upkeep.last_failure.map(|(_, why)| why);
        status.repositories.push(row);
    }
    status.repositories.sort_by(|a, b| a.volume.cmp(&b.volume));
    status.not_covered.extend(view.services().flat_map(|service| host_paths(service)));
    status.not_covered.extend(local_data::all(view).map(|(.., data)| data.to_string()));
    for (project, records) in by_project(view) {
        let alone = records.iter().any(|record| record.point.is_none());
        let why = inconsistency(&records)
            .or(alone.then(|| "its volumes were backed up one by one".to_owned()));
        status
            .not_covered
            .extend(why.map(|why| format!("project {project} at one instant: {why}")));
    }
    status
}

/// The records of each project that has backups of several volumes.
fn by_project(view: &MapView) -> BTreeMap<Name, Vec<Record>> {
    let mut projects = BTreeMap::<_, Vec<_>>::new();
    let Some(settings) = settings(view) else { return projects };
    for volume in volumes(view).filter(|volume| !own_policy(view, volume.id).off) {
        let record = settings.record(view, Some(volume.id));
        if let Some(project) = record.backup.last_success.and(record.project.clone()) {
            projects.entry(project).or_default().push(record);
        }
    }
    projects.retain(|_, records| records.len() > 1);
    projects
}

fn inconsistency(records: &[Record]) -> Option<String> {
    records.iter().find_map(|record| {
        let why = stored_failure(record.inconsistency.as_ref()?);
        Some(format!("volume {}: {why}", record.name.as_ref()?))
    })
}

/// A sentence for each share and each path of its node that a service mounts.
pub(crate) fn host_paths(service: &ServiceSpec) -> impl Iterator<Item = String> {
    let binds = service.options().host_config.get("Binds").and_then(|binds| binds.as_array());
    let paths = binds.into_iter().flatten().filter_map(|bind| bind.as_str()?.split(':').next());
    paths.filter(|path| !SYSTEM_PATHS.iter().any(|system| Path::new(path).starts_with(system))).map(
        |path| {
            let place = if path.starts_with('/') { " of its node" } else { "" };
            format!("service {} mounts {}{place}", service.name, path.escape_debug())
        },
    )
}

/// One finding for each fault of each repository.
pub fn failures(repositories: &[BackupRepository]) -> Vec<Finding> {
    let finding = |row: &BackupRepository, kind: Kind, severity, what, why: Option<&String>| {
        let (id, name) = match &row.volume {
            Some(volume) => (kind.of_volume(volume), volume.as_str()),
            None => (kind.of_cluster(), "the definitions"),
        };
        let why = why.map(|why| format!(": {why}")).unwrap_or_default();
        let mut found = Finding::new(id, severity, format!("{what} {name}")).detail(&why);
        found.plural = Some(Plural::Cause(what, why));
        found.command("flocker backup status".to_owned())
    };
    let backups = repositories.iter().filter(|row| row.overdue || row.error.is_some()).map(|row| {
        let (severity, what) = if row.overdue {
            (Severity::Critical, "there is no recent backup of")
        } else {
            (Severity::Warning, "the last backup failed for")
        };
        finding(row, Kind::BackupFailing, severity, what, row.error.as_ref())
    });
    let checks = repositories.iter().filter(|row| row.check_error.is_some()).map(|row| {
        let what = "checking or pruning the backups failed for";
        finding(row, Kind::BackupCheck, Severity::Warning, what, row.check_error.as_ref())
    });
    backups.chain(checks).collect()
}

pub fn findings(view: &MapView, now: WallTime) -> Vec<Finding> {
    let status = status(view, now);
    let mut found = if status.enabled { failures(&status.repositories) } else { Vec::new() };
    if status.enabled && BACKUP_UNSHOWN_KEY.contains(view, &()) {
        let text = "the recovery key of the backups has not been shown yet".to_owned();
        let unshown = Finding::critical(Kind::BackupKey.of_cluster(), text);
        found.insert(0, unshown.command("flocker backup enable".to_owned()));
    }
    for (project, records) in by_project(view).into_iter().filter(|_| status.enabled) {
        let Some(why) = inconsistency(&records) else { continue };
        let text = format!("the last backup of project {project} is not from one instant");
        let finding = Finding::warning(Kind::BackupInconsistent.of_item(project.as_str()), text);
        found.push(finding.reason(&why).command(format!("flocker backup create -p {project}")));
    }
    for volume in view
        .volumes()
        .filter(|volume| volume.policy.trash.is_none() && awaits_restore(view, volume.id))
    {
        let text = format!(
            "volume {} is not restored yet: if 'flocker backup restore' has ended, repeat it",
            volume.name
        );
        // Only a project's restore marks a volume that is in use.
        let command = match Subject::of_volume(view, &volume.name) {
            Subject::Project(project) if view.service_with(&volume.id).is_some() => {
                Some(format!("flocker backup restore -p {project} --replace"))
            }
            _ => None,
        };
        found.push(
            Finding::warning(Kind::RestoreIncomplete.of_volume(&volume.name), text)
                .command(command),
        );
    }
    found
}
