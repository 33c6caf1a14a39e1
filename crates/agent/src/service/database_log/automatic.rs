//! Chooses the log that is split off where no key names one.
//!
//! A split log is a mount point, which cannot be renamed or deleted. So it stays in the pool whenever something other
//! than its server may work on the data directory. Nobody has asked for the split, so that is never a problem in status.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use flocker_base::VolumeId;
use flocker_engine::Instance;
use flocker_gossip::map::MapView;
use flocker_gossip::model::ServiceSpec;
use flocker_plan::image_layout::ImageLayout;
use flocker_plan::servers::{
    has_plain_command, is_default_port, may_restart_when_new, runs_plainly,
};
use flocker_records::annotations::DEFAULT_LOG;
use flocker_records::lifecycle::{self, Phase};
use flocker_records::updates;
use flocker_tasks::spawn_blocking;

use super::declared::{has_key, may_replace_data};
use super::discovery::{self, Database};
use super::mounts::{self, is_mounted, is_visible};
use crate::context::capabilities::{self, Capability};
use crate::context::{Context, edits};
use crate::state::logs::Start;

/// A command with one of these words may move or delete the data directory.
const REPLACING_TOOLS: [&str; 4] = ["mv", "rm", "pg_basebackup", "pg_upgrade"];
/// Clients wait this long for the restart of a new database to begin.
const RESTART_TIMEOUT: Duration = Duration::from_secs(30);

/// Why a recognised database keeps its log in the pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
enum Obstacle {
    #[error("it is empty or a link")]
    Absent,
    #[error("the volume's 'size' would not limit it")]
    SizeLimit,
    #[error("it is mounted read-only, or by several services")]
    Shared,
    #[error("the service may replace its data directory")]
    Replaceable,
    #[error("the volume has several data directories")]
    Several,
    #[error("the previous start failed")]
    FailedStart,
    #[error("a new program was started, which may have converted the data")]
    NewProgram,
}

/// The log that the master has recognised, and why it was left in the pool, if it was.
pub(crate) fn recorded(view: &MapView, volume: VolumeId) -> Option<(PathBuf, Option<String>)> {
    DEFAULT_LOG.readable(view, &volume).map(|(log, obstacle)| (log.into(), obstacle))
}

/// Whether a service that is to keep running mounts this log, and has no key.
fn has_server(view: &MapView, volume: VolumeId, log: &Path) -> bool {
    view.services_with(volume).any(|service| {
        !service.stopped && !service.options().job && !has_key(service) && is_visible(service, log)
    })
}

/// What the last start has chosen, unless its service has been stopped since.
pub(crate) fn wanted(view: &MapView, volume: VolumeId) -> Option<PathBuf> {
    let (log, obstacle) = recorded(view, volume)?;
    (obstacle.is_none() && has_server(view, volume, &log)).then_some(log)
}

/// The log that is to be split off while this service starts.
pub(crate) async fn choose(
    cx: &Context,
    volume: VolumeId,
    service: &ServiceSpec,
) -> Option<PathBuf> {
    let last_start = cx.health.logs.take(service.id);
    let view = cx.map_view();
    let known = recorded(&view, volume);
    let is_anothers = |log: &Path| !is_visible(service, log) && has_server(&view, volume, log);
    if known.as_ref().is_some_and(|(log, _)| is_anothers(log)) {
        return wanted(&view, volume);
    }
    if service.options().job {
        return None;
    }
    let chosen = match search(cx, volume, service).await {
        Search::Found(database) => {
            let failed = (last_start == Some(Start::Failed)).then_some(Obstacle::FailedStart);
            // A fresh copy is newer than the directory in use, so two starts must agree on one.
            let is_doubtful =
                database.has_rivals && known.as_ref().is_none_or(|(log, _)| *log != database.log);
            let doubt = is_doubtful.then_some(Obstacle::Several);
            let obstacle = obstacle(cx, volume, service, &database).await.or(failed).or(doubt);
            Some((database.log, obstacle.map(|why| why.to_string())))
        }
        Search::Nothing if is_new(&view, service) && may_restart(service) => {
            cx.health.logs.note(service.id, Start::First);
            None
        }
        Search::Nothing | Search::Skipped => None,
    };
    if chosen != known {
        record(cx, volume, chosen.clone()).await;
    }
    chosen.and_then(|(log, obstacle)| obstacle.is_none().then_some(log))
}

/// Replicas prepare their copies of the log by this record. A start does not depend on it.
async fn record(cx: &Context, volume: VolumeId, chosen: Option<(PathBuf, Option<String>)>) {
    let change = match chosen {
        Some((log, obstacle)) => DEFAULT_LOG.set(&volume, &(log.display().to_string(), obstacle)),
        None => DEFAULT_LOG.remove(&volume),
    };
    if let Err(error) = edits::store(cx, vec![change]).await {
        tracing::warn!(%volume, %error, "cannot record where the database's log is");
    }
}

enum Search {
    /// No log could be split off.
    Skipped,
    Nothing,
    Found(Database),
}

async fn search(cx: &Context, volume: VolumeId, service: &ServiceSpec) -> Search {
    if service.engine.container().is_none()
        || has_key(service)
        || capabilities::require(cx, Capability::Keeping).is_err()
    {
        return Search::Skipped;
    }
    let backend = Arc::clone(&cx.backend);
    let parts = mounts::sources(service);
    let searching = spawn_blocking(move || {
        let live = backend.live(volume).ok()?.filter(|_| backend.can_split_log(volume))?;
        let Some(mut database) = discovery::find(&live, &parts) else {
            return Some(Search::Nothing);
        };
        database.is_log_absent &=
            backend.log_directory(volume).ok()?.as_ref() != Some(&database.log);
        Some(Search::Found(database))
    });
    searching.await.ok().flatten().unwrap_or(Search::Skipped)
}

async fn obstacle(
    cx: &Context,
    volume: VolumeId,
    service: &ServiceSpec,
    database: &Database,
) -> Option<Obstacle> {
    let view = cx.map_view();
    let shares_log = |other: &ServiceSpec| {
        other.id != service.id
            && !other.stopped
            && !other.options().job
            && !matches!(cx.phase(other), Phase::Exited(_))
            && is_visible(other, &database.log)
    };
    Some(if database.is_log_absent {
        Obstacle::Absent
    } else if view.volume(&volume).is_some_and(|it| it.spec.policy.size_limit.is_some()) {
        Obstacle::SizeLimit
    } else if mounts::writable_at(service, &database.log).is_none()
        || cx.services_of(volume).iter().any(shares_log)
    {
        Obstacle::Shared
    } else if database.is_copy || may_replace_data(service.options()) || has_replacing_tool(service)
    {
        Obstacle::Replaceable
    } else if is_new_program(&view, service)
        && !only_serves(cx, service, database.major.as_deref()).await
    {
        Obstacle::NewProgram
    } else {
        return None;
    })
}

fn has_replacing_tool(service: &ServiceSpec) -> bool {
    let entrypoint = service.engine.container().and_then(|it| it.entrypoint.as_ref());
    let is_separator = |character: char| !character.is_alphanumeric() && character != '_';
    let arguments = entrypoint.into_iter().flatten().chain(&service.command);
    arguments.flat_map(|text| text.split(is_separator)).any(|word| REPLACING_TOOLS.contains(&word))
}

/// Whether it has never been healthy, on any node.
fn is_new(view: &MapView, service: &ServiceSpec) -> bool {
    lifecycle::progress(view, service.id).healthy.is_none()
}

fn may_restart(service: &ServiceSpec) -> bool {
    service.engine.container().is_some_and(|it| may_restart_when_new(it, &service.command))
}

/// Whether this image and command have yet to be healthy on the volume.
fn is_new_program(view: &MapView, service: &ServiceSpec) -> bool {
    let program = |spec: &ServiceSpec| {
        let container = spec.engine.container()?;
        Some((container.pinned_image(), container.entrypoint.clone(), spec.command.clone()))
    };
    let previous = updates::history(view, service.id).last().and_then(|it| program(&it.spec));
    is_new(view, service)
        || (updates::pending(view, service).is_some() && previous != program(service))
}

/// Whether it starts the server on the data as that is. An image with a newer PostgreSQL may run `pg_upgrade` first.
async fn only_serves(cx: &Context, service: &ServiceSpec, data_major: Option<&str>) -> bool {
    let container = service.engine.container();
    let Some(container) = container.filter(|it| has_plain_command(it, &service.command)) else {
        return false;
    };
    let image = container.pinned_image();
    let Ok(Some(details)) = Box::pin(cx.images.local.details(&image)).await else { return false };
    let major = details.environment.iter().find_map(|line| line.strip_prefix("PG_MAJOR="));
    let is_upgrade = major.zip(data_major).is_some_and(|(new, old)| new != old);
    let layout = ImageLayout {
        entrypoint: details.entrypoint,
        command: details.command,
        ..ImageLayout::default()
    };
    !is_upgrade && runs_plainly(container, &service.command, Some(&layout))
}

/// Whether an instance is a known server that may be creating its database. It can be idle before its port opens.
pub(crate) async fn is_new_server(cx: &Context, instance: &Instance) -> bool {
    let is_candidate =
        cx.health.logs.is_first_start(instance.service) && is_default_port(instance.address.port());
    let view = cx.map_view();
    match view.service(&instance.service).filter(|_| is_candidate) {
        Some(listed) => only_serves(cx, &listed.spec, None).await,
        None => false,
    }
}

/// Precedes the first connection to an instance. If that has just created its database, this has it restarted, and
/// the caller is cancelled meanwhile. `has_opened` is false if the instance became ready without its port.
pub(crate) async fn before_first_client(cx: &Context, instance: &Instance, has_opened: bool) {
    if !cx.health.logs.is_first_start(instance.service) {
        return;
    }
    if has_opened && would_split(cx, instance).await {
        tracing::info!(service = %instance.service, "restarting a new database to split off its log");
        cx.services.readiness.restart(instance.service);
        cx.wake.for_volume(instance.volume);
        tokio::time::sleep(RESTART_TIMEOUT).await;
    }
    cx.health.logs.take(instance.service);
}

async fn would_split(cx: &Context, instance: &Instance) -> bool {
    let volume = instance.volume;
    let services = cx.services_of(volume);
    let Some(service) = services.iter().find(|it| it.id == instance.service) else { return false };
    let Search::Found(database) = search(cx, volume, service).await else { return false };
    // The service is new, so it passes only if it runs nothing but its server.
    obstacle(cx, volume, service, &database).await.is_none()
        && !is_mounted(cx, volume, &[database.log], Some(service.id)).await
}
