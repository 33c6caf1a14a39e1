//! Starts the jobs that are due on this node, and clears up after interrupted ones.

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use flocker_agent::context::{Context, operation};
use flocker_agent::state::operation_records::Subject as Scope;
use flocker_api::ApiError;
use flocker_base::Name;
use flocker_gossip::map::MapView;
use flocker_tasks::supervisor::Supervisor;
use tokio::time::sleep;

use crate::context::BackupContext;
use crate::records::{self, CLUSTER, Settings, Subject};
use crate::schedule::{Job, Schedule};
use crate::{definitions, job, locks, point, source, unobserved};

/// How often the schedules are checked while backups are on.
const VOLUME_INTERVAL: Duration = Duration::from_secs(2);
/// Definitions are saved once they have been the same for this long, so that no half deployment is.
const DEFINITIONS_INTERVAL: Duration = Duration::from_secs(15);
/// Definitions that keep changing are saved after this many intervals.
const MAX_UNSETTLED: u32 = 20;
/// The wait after locks could not be removed.
const UNLOCK_RETRY: Duration = Duration::from_secs(30);

pub fn spawn(supervisor: &Supervisor, cx: &Arc<BackupContext>) {
    source::detach(&source::parent(cx));
    drop(fs::remove_dir_all(cx.backups.directory.join("scratch")));
    let cx = Arc::clone(cx);
    supervisor.spawn("backups", move |stop| {
        let cx = Arc::clone(&cx);
        async move {
            let all = async {
                tokio::join!(points(&cx), volumes(&cx), cluster(&cx), abandoned_locks(&cx))
            };
            stop.run_until_cancelled(Box::pin(all)).await;
            source::detach(&source::parent(&cx));
            Ok(())
        }
    });
}

fn enabled(cx: &Context) -> Option<Settings> {
    records::settings(&cx.map_view()).filter(|settings| !settings.policy.off)
}

fn is_enabled(view: &MapView) -> bool {
    records::settings(view).is_some_and(|settings| !settings.policy.off)
}

/// The volume whose last attempt is the oldest, among those with a job that is due here.
fn next_volume(cx: &Context) -> Option<(Subject, Job)> {
    let (settings, view) = (enabled(cx)?, cx.map_view());
    let own = records::volumes(&view).filter(|volume| {
        job::is_writer(cx, Some(volume.id)) && !cx.volumes.locks.is_paused(volume.id)
    });
    let due = own.filter_map(|volume| {
        let subject = Some(volume.id);
        let policy = settings.policy_of(&view, subject);
        let record = settings.record(&view, subject);
        let project = point::project_of(&view, volume.id);
        let schedule = Schedule::new(subject, policy.every(), settings.since).in_project(project);
        let is_pending = settings.pending_upload(&view, volume.id).is_some();
        let job = if project.is_some() && point::is_supported(cx) {
            schedule.due_from_points(&record, is_pending, cx.clock.wall())?
        } else {
            schedule.due(&record, is_pending, cx.clock.wall())?
        };
        if operation::is_replacing_data(cx, &Scope::of_volume(&view, &volume.name)) {
            return None;
        }
        let attempts = if job == Job::Backup { record.backup } else { record.upkeep };
        (!policy.off).then_some((
            attempts.last_failure.map(|(at, _)| at).or(attempts.last_success),
            subject,
            job,
        ))
    });
    due.min().map(|(_, subject, job)| (subject, job))
}

async fn volumes(cx: &Arc<BackupContext>) {
    loop {
        cx.next_round(VOLUME_INTERVAL, is_enabled).await;
        if let Some((subject, job)) = next_volume(cx)
            && let Ok(_turn) = cx.backups.turn(subject.is_some()).try_lock()
        {
            drop(job::run(cx, subject, job, job::pending(cx, subject), unobserved()).await);
        }
    }
}

fn is_in_minority(cx: &Context) -> bool {
    let nodes = cx.map_view().nodes().filter(|node| !node.removed).count();
    (cx.live_peers().len() + 1) * 2 < nodes
}

/// The node that saves the definitions also takes the restore points.
async fn points(cx: &Arc<BackupContext>) {
    loop {
        cx.next_round(VOLUME_INTERVAL, is_enabled).await;
        let Some(settings) = enabled(cx) else { continue };
        if !job::is_writer(cx, None) || !point::is_supported(cx) || is_in_minority(cx) {
            continue;
        }
        for (project, volumes) in point::covered(&cx.map_view()) {
            if !point::due(cx, &settings, &project, &volumes).is_empty()
                && let Err(error) = Box::pin(take_point(cx, &settings, &project)).await
            {
                tracing::debug!(%project, %error, "a backup's restore point has to wait");
            }
        }
    }
}

async fn take_point(
    cx: &Arc<BackupContext>,
    settings: &Settings,
    project: &Name,
) -> Result<(), ApiError> {
    point::admit(cx, project).await?;
    // Failing definitions have their own retries, and must not hold the data up.
    if settings.record(&cx.map_view(), None).backup.failures == 0 {
        let _turn = cx.backups.turn(false).lock().await;
        if !definitions::is_stored(cx, settings).await {
            drop(job::run(cx, None, Job::Backup, None, unobserved()).await);
        }
    }
    point::admit(cx, project).await?;
    let Some(settings) = enabled(cx) else { return Ok(()) };
    let covered = point::covered(&cx.map_view()).remove(project).unwrap_or_default();
    let due = point::due(cx, &settings, project, &covered);
    if !due.is_empty() {
        point::take(cx, &settings, project, &due, "schedule").await?;
    }
    Ok(())
}

async fn cluster(cx: &Arc<BackupContext>) {
    let mut seen = String::new();
    let mut unsettled = 0;
    loop {
        cx.next_round(DEFINITIONS_INTERVAL, is_enabled).await;
        let _turn = cx.backups.turn(false).lock().await;
        let Some(settings) = enabled(cx).filter(|_| job::is_writer(cx, None)) else { continue };
        let current =
            definitions::fingerprint(cx, &settings, &definitions::capture(cx, Some(&settings)));
        if std::mem::replace(&mut seen, current.clone()) != current && unsettled < MAX_UNSETTLED {
            unsettled += 1;
            continue;
        }
        unsettled = 0;
        let record = settings.record(&cx.map_view(), None);
        // In a partition, the other side may have saved newer definitions.
        // A restore or rollback stops services that must not come back stopped.
        if (record.saved == current && is_in_minority(cx))
            || operation::is_replacing_data(cx, &Scope::Cluster)
        {
            continue;
        }
        let schedule = Schedule::new(None, settings.policy.every(), settings.since);
        if let Some(job) = schedule.due(&record, record.saved != current, cx.clock.wall()) {
            drop(job::run(cx, None, job, None, unobserved()).await);
        }
    }
}

/// They would keep a repository's next writer out.
async fn abandoned_locks(cx: &BackupContext) {
    loop {
        cx.next_round(VOLUME_INTERVAL, |view| records::settings(view).is_some()).await;
        let Some(settings) = records::settings(&cx.map_view()) else { continue };
        for name in locks::noted(&cx.backups.directory) {
            let clearing = async {
                let _turn = cx.backups.turn(name != CLUSTER).lock().await;
                locks::clear(&job::open(cx, &settings, unobserved()).await.ok()?.at(&name))
                    .await
                    .ok()
            };
            if clearing.await.is_none() {
                sleep(UNLOCK_RETRY).await;
            }
        }
    }
}
