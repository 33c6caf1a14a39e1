//! Applies a repository's retention policy, frees its space, and checks a part of its data.

use std::collections::BTreeSet;

use flocker_agent::context::Context;
use flocker_base::VolumeId;
use flocker_protocol::backup::Backup;
use flocker_restic::{Call, Keep, Restic, ResticError};

use crate::layout::{Snapshot, expired_definitions};
use crate::locks::locking;
use crate::point;
use crate::records::{Record, Settings, Subject, volumes};

/// This many checks read all stored data once.
const CHECK_PARTS: u32 = 8;
/// The most snapshots on one command line.
const MAX_OPERANDS: usize = 1000;

pub(crate) async fn run(
    cx: &Context,
    restic: &Restic,
    settings: &Settings,
    subject: Subject,
    record: &Record,
) -> Result<(), ResticError> {
    // Nothing is deleted from a repository that is known to be damaged.
    let part = format!("{}/{CHECK_PARTS}", record.upkeep.successes % CHECK_PARTS + 1);
    locking(restic, || Call::new("check").option("read-data-subset", [&part])).await?;
    let view = cx.map_view();
    let keep = settings.policy_of(&view, subject).keep();
    if keep == Keep::ALL {
        return Ok(());
    }
    let all = crate::snapshots(restic).await?;
    if let Some(volume) = subject {
        let own = Vec::from_iter(all.iter().filter_map(|snapshot| snapshot.complete("")));
        let mut project = vec![(keep, own.clone())];
        let siblings =
            point::covered(&view).into_values().find(|volumes| volumes.contains(&volume));
        for sibling in siblings.unwrap_or_default() {
            if sibling != volume {
                let keep = settings.policy_of(&view, Some(sibling)).keep();
                project.push(match stored(cx, restic, settings, sibling).await {
                    Ok(backups) => (keep, backups),
                    // Its own jobs report the failure.
                    Err(_) => {
                        (Keep::ALL, possible_points(&own, &settings.record(&view, Some(sibling))))
                    }
                });
            }
        }
        let kept = retained(&project);
        let expired = Vec::from_iter(all.iter().filter(|snapshot| {
            snapshot.complete("").is_none_or(|backup| !kept.contains(backup.name()))
        }));
        forget(restic, expired).await?;
    } else {
        let subjects = volumes(&view).map(|volume| Some(volume.id)).chain([None]);
        let policies = subjects.map(|subject| settings.policy_of(&view, subject));
        let reach =
            policies.map(|policy| policy.keep().reach(policy.every())).max().unwrap_or_default();
        let mut backups = Vec::new();
        for volume in settings.recorded(&view) {
            let listed = stored(cx, restic, settings, volume).await;
            backups.extend(
                listed.unwrap_or_else(|_| {
                    possible_backups(&all, &settings.record(&view, Some(volume)))
                }),
            );
        }
        forget(restic, expired_definitions(&all, &backups, reach, cx.clock.wall())).await?;
    }
    prune(restic).await
}

/// Those of a volume's restore points that an unreadable sibling may have a part of. They stay whole for the day
/// of its repair.
fn possible_points(own: &[Backup], sibling: &Record) -> Vec<Backup> {
    let points = own.iter().filter(|backup| backup.origin.point.is_some());
    points
        .filter(|backup| {
            Some(backup.taken) <= sibling.backup.last_success
                || backup.origin.point == sibling.point
        })
        .cloned()
        .collect()
}

/// Stands in for an unreadable repository: a backup under each of the definitions up to its last success.
fn possible_backups(definitions: &[Snapshot], record: &Record) -> Vec<Backup> {
    let last = record.backup.last_success;
    let times =
        definitions.iter().map(Snapshot::taken).filter(|taken| Some(*taken) <= last).chain(last);
    times
        .map(|taken| Backup { project: record.project.clone(), taken, ..Backup::default() })
        .collect()
}

/// The names of the backups that a project's volumes keep. A restore point stays whole while any volume's
/// policy keeps its part. Backups outside a point do not displace the latest point.
fn retained(volumes: &[(Keep, Vec<Backup>)]) -> BTreeSet<&str> {
    let mut kept = BTreeSet::new();
    for (keep, all) in volumes {
        let latest_point =
            all.iter().rfind(|backup| backup.origin.point.is_some() && volumes.len() > 1);
        kept.extend(
            keep.select(all, |backup| backup.taken)
                .into_iter()
                .chain(latest_point)
                .map(Backup::name),
        );
    }
    kept
}

/// The complete backups of a volume, oldest first.
pub(crate) async fn stored(
    cx: &Context,
    restic: &Restic,
    settings: &Settings,
    volume: VolumeId,
) -> Result<Vec<Backup>, ResticError> {
    let name = settings.record(&cx.map_view(), Some(volume)).repository(Some(volume));
    match crate::snapshots(&restic.at(&name)).await {
        Err(ResticError::Missing(_)) => Ok(Vec::new()),
        all => Ok(all?.iter().filter_map(|snapshot| snapshot.complete(&name)).collect()),
    }
}

/// Succeeds only if the location no longer lists these snapshots.
pub(crate) async fn forget(restic: &Restic, snapshots: Vec<&Snapshot>) -> Result<(), ResticError> {
    if snapshots.is_empty() {
        return Ok(());
    }
    for some in snapshots.chunks(MAX_OPERANDS) {
        locking(restic, || Call::new("forget").operands(some.iter().map(|snapshot| &snapshot.id)))
            .await?;
    }
    let forgotten = BTreeSet::from_iter(snapshots.iter().map(|snapshot| &snapshot.id));
    let listed = crate::snapshots(restic).await?;
    match listed.iter().filter(|snapshot| forgotten.contains(&snapshot.id)).count() {
        0 => Ok(()),
        left => Err(ResticError::Undeleted {
            url: restic.url(),
            cause: format!("it still has {left} of {}", forgotten.len()),
        }),
    }
}

pub(crate) async fn prune(restic: &Restic) -> Result<(), ResticError> {
    locking(restic, || Call::new("prune")).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::choice::tests::backups;

    #[test]
    fn a_restore_point_is_kept_whole_or_not_at_all() {
        for (volumes, expected) in [
            ([("1", "p1 p2 p3"), ("1", "p1 p2 p3")], "p3"),
            ([("1", "p1 p2 p3"), ("2", "p1 p2 p3")], "p2 p3"),
            ([("1", "p1 p2 p3"), ("1", "p1")], "p1 p3"),
            ([("1", "p1 p2 s3 s4"), ("1", "p1 p2 s5")], "p2 s4 s5"),
        ] {
            let volumes = volumes.map(|(keep, all)| (keep.parse().unwrap(), backups(all)));
            assert_eq!(Vec::from_iter(retained(&volumes)).join(" "), expected);
        }
    }
}
