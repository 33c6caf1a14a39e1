//! What status says of log directories. Only a volume's master knows where its log is.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use flocker_api::{LogDirectory, Problem};
use flocker_base::sync::locked;
use flocker_base::{StoreId, VolumeId};
use flocker_documents::finding::{Finding, Kind};
use flocker_gossip::map::MapView;
use flocker_records::annotations::DEFAULT_LOG;
use flocker_tasks::spawn_blocking;
use futures_util::future::join_all;

use crate::context::capabilities::{Capability, lacks};
use crate::context::rpc_client::query_peer;
use crate::context::{Context, lookup};
use crate::rpc::AddedRequest;
use crate::service::database_log::automatic::recorded;
use crate::service::database_log::declared::{has_key, of_service};
use crate::service::database_log::mounts::is_visible;
use crate::volume::log_directory::wanted;

/// Time for a master to answer, beside two round trips.
const TIMEOUT: Duration = Duration::from_millis(150);
const MAX_TIMEOUT: Duration = Duration::from_secs(1);
/// The most entries in one answer.
const MAX_ENTRIES: usize = 1000;

fn describe(
    cx: &Context,
    view: &MapView,
    volume: VolumeId,
    present: Option<&Path>,
) -> Option<LogDirectory> {
    let wanted = wanted(view, volume);
    let defined = || view.services_with(volume).find_map(|service| of_service(service));
    let is_in_use = |log: &Path| view.services_with(volume).any(|it| is_visible(it, log));
    let known = recorded(view, volume).filter(|(log, _)| defined().is_none() && is_in_use(log));
    let (found, obstacle) = known.unzip();
    let path = present.map(PathBuf::from).or_else(defined).or(found)?.display().to_string();
    let reason = if wanted.as_deref() == present {
        present
            .is_none()
            .then(|| obstacle.flatten().unwrap_or_else(|| "its service is stopped".to_owned()))
    } else {
        let known = locked(&cx.health.logs.obstacles).get(&volume).cloned();
        Some(cx.with_names(known.as_deref().unwrap_or("it can change places only at a start")))
    };
    cx.writable_epoch(volume)?;
    Some(LogDirectory::new(view.volume(&volume)?.name.clone(), path, present.is_some(), reason))
}

/// Those of the volumes whose master this node is.
pub async fn own(cx: &Context) -> Vec<LogDirectory> {
    let backend = Arc::clone(&cx.backend);
    let volumes = cx.volumes.promoted.volumes();
    let reading = spawn_blocking(move || {
        let read = |volume| Some((volume, backend.log_directory(volume).ok()?));
        volumes.into_iter().filter_map(read).collect::<Vec<_>>()
    });
    let found = reading.await.unwrap_or_default();
    let view = cx.map_view();
    found
        .into_iter()
        .filter_map(|(volume, present)| describe(cx, &view, volume, present.as_deref()))
        .take(MAX_ENTRIES)
        .collect()
}

/// A log that is not where the key says is a problem once its services run as they are defined.
pub(super) async fn own_findings(cx: &Context) -> Vec<Finding> {
    let logs = own(cx).await;
    let view = cx.map_view();
    let finding = |log: LogDirectory| {
        let reason = log.reason?;
        let volume = view.volume_named(&log.volume)?.id;
        let running = cx.instances_of(volume);
        let mut users = cx.services_of(volume);
        users.retain(|service| {
            running.iter().any(|instance| instance.service == service.id)
                && is_visible(service, Path::new(&log.path))
        });
        if !view.services_with(volume).any(|service| has_key(service))
            || users.iter().any(|service| service.stopped || !cx.is_current(service))
            || (!log.split && wanted(&view, volume).is_none())
        {
            return None;
        }
        let each = |verb: &str| {
            let commands = users.iter().map(|user| format!("flocker service {verb} {}", user.name));
            commands.collect::<Vec<_>>().join(" && ")
        };
        let command = match users.len() {
            0 => return None,
            1 => each("restart"),
            _ => format!("{} && {}", each("stop"), each("start")),
        };
        let place = if log.split { "outside" } else { "in" };
        let text = format!("the log directory of volume {} is {place} the pool", log.volume);
        let id = Kind::LogDirectory.of_volume(&log.volume);
        Some(Finding::warning(id, text).reason(&reason).command(command))
    };
    logs.into_iter().filter_map(finding).collect()
}

/// Asks the masters of the volumes that have the key, a recognised database, or a problem with a log.
pub async fn gather(cx: &Context, problems: &[Problem]) -> Vec<LogDirectory> {
    let ask = |master| async move {
        let within = TIMEOUT + cx.control_rtt(master).unwrap_or_default() * 2;
        let request = AddedRequest::LogDirectories;
        query_peer::<Vec<LogDirectory>>(cx, master, &request, within.min(MAX_TIMEOUT)).await
    };
    let answers = join_all(masters(cx, problems).into_iter().map(ask)).await;
    let mut all = own(cx).await;
    all.extend(answers.into_iter().flatten().flatten());
    all.sort_by(|first, second| first.volume.cmp(&second.volume));
    all
}

fn masters(cx: &Context, problems: &[Problem]) -> BTreeSet<StoreId> {
    let view = cx.map_view();
    let defined =
        view.services().filter_map(|service| of_service(service).and(service.volume_id()));
    let reported = problems
        .iter()
        .filter(|problem| problem.kind == Kind::LogDirectory)
        .flat_map(|problem| &problem.subjects)
        .filter_map(|subject| Some(view.volume_named(subject.volume.as_ref()?)?.id));
    defined
        .chain(DEFAULT_LOG.keys(&view))
        .chain(reported)
        .filter_map(|volume| lookup::remote_master(cx, volume))
        .filter(|master| cx.is_live(*master) && !lacks(cx, *master, Capability::LogDirectory))
        .collect()
}
