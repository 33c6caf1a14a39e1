//! Fetches container images ahead of need. A node holds the images of its instances and of its volumes'
//! replicas, and spare copies of others, so that no failover depends on a registry.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use flocker_base::sync::locked;
use flocker_base::{BootTime, Epoch, VolumeId};
use flocker_gossip::map::MapView;
use flocker_gossip::model::{ServiceSpec, VolumeSpec};
use flocker_placement::images::ImageState;
use flocker_records::{images, lifecycle, updates};
use flocker_tasks::spawn_blocking;
use flocker_tasks::supervisor::Supervisor;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

mod archiving;
mod cleanup;
pub mod fetch;

use crate::context::Context;
use crate::context::images::copies;
use crate::context::replicas::{has_failover_candidate, replica_nodes};
pub use archiving::have_archived;
pub use fetch::{ImageError, check_architecture, have, have_as, pull};

/// How often the wanted images are determined. Nothing announces that Docker has lost one, or that a pull has failed.
const LOOK_EVERY: Duration = Duration::from_secs(2);
/// An image that is here is checked again after this: somebody may have removed it.
pub const KNOWN_FOR: Duration = Duration::from_secs(4);
/// The same for a spare copy.
const SPARE_KNOWN_FOR: Duration = Duration::from_secs(12);
/// The shortest and the longest wait after a failure.
const RETRY: [Duration; 2] = [Duration::from_secs(15), Duration::from_secs(600)];
/// Within those bounds, the wait is this many times as long as the attempt took.
const RETRY_RATIO: u32 = 4;
/// The longest wait while a service on this node needs the image.
const LONGEST_URGENT_RETRY: Duration = Duration::from_secs(30);
/// An image keeps its state through this many consecutive errors of Docker.
const DOCKER_RETRIES: u32 = 3;
/// A start fails if its image does not arrive in this time.
const FETCH_TIMEOUT: Duration = Duration::from_secs(600);
/// How often a start asks Docker for its image.
const COMES_EVERY: Duration = Duration::from_millis(500);
/// The most concurrent checks of needed images, and of spare ones.
const MAX_LOOKS: usize = 4;

/// Waits until the image is here that a service is to start with under this epoch: it is fetched by who
/// keeps images at hand anyway. Says whether the service is still to start here.
///
/// Who has taken over does not wait if another node may have the image.
pub(crate) async fn await_for(
    cx: &Context,
    spec: &VolumeSpec,
    service: &ServiceSpec,
    epoch: Epoch,
) -> Result<bool, String> {
    let Some(container) = service.engine.container() else { return Ok(true) };
    let (image, late) = (&container.pinned_image(), cx.now() + FETCH_TIMEOUT);
    while cx.images.local.architecture_of(image).await?.is_none() {
        let is_wanted = cx.holds(spec.id) == Some(epoch)
            && !cx.volumes.locks.is_paused(spec.id)
            && cx.services_of(spec.id).contains(service);
        if !is_wanted {
            return Ok(false);
        }
        let placement = cx.placement(spec.id);
        let has_taken_over = placement.as_ref().is_some_and(|placed| placed.holder != cx.me);
        if has_taken_over && has_failover_candidate(cx, spec, placement.as_ref()) {
            return Err(format!("image '{image}' is not on this node; another node may have it"));
        }
        if cx.now() > late {
            return Err(format!(
                "timed out waiting for image '{image}': load or pull it on any node"
            ));
        }
        tokio::time::sleep(COMES_EVERY).await;
    }
    Ok(true)
}

/// Keeps what is wanted here at hand, and removes what no revision uses.
pub(crate) fn spawn(supervisor: &Supervisor, cx: &Arc<Context>) {
    let own = Arc::clone(cx);
    supervisor.spawn("image cleanup", move |stop| cleanup::run(Arc::clone(&own), stop));
    let own = Arc::clone(cx);
    supervisor.spawn("image archives", move |stop| archiving::run(Arc::clone(&own), stop));
    let cx = Arc::clone(cx);
    supervisor.spawn("images", move |stop| run(Arc::clone(&cx), stop));
}

/// When to check each image. Pure.
#[derive(Debug, Default)]
struct Schedule {
    /// When the next check is due. An image without an entry is due now.
    next: HashMap<String, BootTime>,
    running: HashSet<String>,
}

impl Schedule {
    /// The images whose checks begin now. One that is wanted again, as in a rollback, does not wait.
    fn begin<T>(&mut self, now: BootTime, mut wanted: BTreeMap<String, T>) -> BTreeMap<String, T> {
        self.next.retain(|image, at| now < *at && wanted.contains_key(image));
        wanted.retain(|image, _| {
            let is_due = !self.next.contains_key(image) && self.running.len() < MAX_LOOKS;
            is_due && self.running.insert(image.clone())
        });
        wanted
    }

    fn end(&mut self, image: String, next: BootTime) {
        self.running.remove(&image);
        self.next.insert(image, next);
    }

    /// Brings the checks of urgent images forward to `latest`.
    fn expedite(&mut self, latest: BootTime, is_urgent: impl Fn(&str) -> bool) {
        for (image, next) in &mut self.next {
            if *next > latest && is_urgent(image) {
                *next = latest;
            }
        }
    }
}

async fn run(cx: Arc<Context>, stop: CancellationToken) -> anyhow::Result<()> {
    // Spare copies have their own schedule, so that they hold up no start.
    let mut needed_schedule = Schedule::default();
    let mut spare_schedule = Schedule::default();
    let mut needed_looks: JoinSet<(String, Duration)> = JoinSet::new();
    let mut spare_looks: JoinSet<(String, Duration)> = JoinSet::new();
    let mut ticks = tokio::time::interval(LOOK_EVERY);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut spare = BTreeMap::new();
    loop {
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            _ = ticks.tick() => spare = spare_here(&cx),
            Some(ended) = needed_looks.join_next() => {
                let (image, pause) = ended?;
                needed_schedule.end(image, cx.now() + pause);
            }
            Some(ended) = spare_looks.join_next() => {
                let (image, pause) = ended?;
                spare_schedule.end(image, cx.now() + pause);
            }
        }
        if !cx.docker.answers() || cx.removed.is_set() {
            continue;
        }
        let needed = wanted_here(&cx);
        let is_wanted = |image: &String| needed.contains_key(image) || spare.contains_key(image);
        locked(&cx.images.states).retain(|image, _| is_wanted(image));
        locked(&cx.images.failed_pulls).retain(|image, _| is_wanted(image));
        let mut only_spare = spare.clone();
        only_spare.retain(|image, _| !needed.contains_key(image));
        let is_urgent = |image: &str| !waiting_for(&cx, image).is_empty();
        needed_schedule.expedite(cx.now() + LONGEST_URGENT_RETRY, is_urgent);
        for (image, volume) in needed_schedule.begin(cx.now(), needed) {
            needed_looks.spawn(look(Arc::clone(&cx), volume, image, KNOWN_FOR));
        }
        for (image, volume) in spare_schedule.begin(cx.now(), only_spare) {
            spare_looks.spawn(look(Arc::clone(&cx), volume, image, SPARE_KNOWN_FOR));
        }
        stop.run_until_cancelled(Box::pin(publish(&cx))).await;
    }
}

/// The images that this node is to get as spare copies, or has had before. Also notes which lack copies.
fn spare_here(cx: &Context) -> BTreeMap<String, Option<VolumeId>> {
    let view = cx.map_view();
    let all = copies(cx, &view);
    let mut short_since = locked(&cx.images.short_since);
    let before = std::mem::take(&mut *short_since);
    let mut spare = BTreeMap::new();
    for image in all {
        let name = image.container.pinned_image();
        if !image.missing.is_empty() {
            short_since
                .insert(name.clone(), before.get(&name).copied().unwrap_or_else(|| cx.now()));
        }
        // A node that has failed tries again only if no other can make up the copies.
        if image.states.get(&cx.me).is_some_and(|state| *state != ImageState::Failed)
            || (image.missing.contains(&cx.me) && cx.map.has_room())
        {
            spare.insert(name, image.service.volume_id());
        }
    }
    spare
}

/// Writes this node's architecture and the states of its images to the map, if they have changed.
async fn publish(cx: &Context) {
    let Ok(architecture) = cx.images.architecture().await else { return };
    let view = cx.map_view();
    let mut states = locked(&cx.images.states).clone();
    // A `platform` is tried on any node, but placement avoids those that have no emulator for it.
    for container in view.services().filter_map(|service| service.spec.engine.container()) {
        if fetch::requested(&container.options)
            .is_some_and(|asked| !fetch::can_run(asked, &architecture))
        {
            states.entry(container.pinned_image()).and_modify(|state| *state = ImageState::Foreign);
        }
    }
    let changes = images::changes(&view, cx.me, &architecture, &states);
    if changes.is_empty() {
        return;
    }
    let map = cx.map.clone();
    if let Ok(Err(error)) = spawn_blocking(move || map.edit_annotated(&[], &changes)).await {
        tracing::debug!(%error, "cannot record which images this node has");
    }
}

/// A transient error of Docker must not bar a failover or fail an update. A request also times out while this
/// process is paused.
async fn have_with_retries(
    cx: &Context,
    volume: Option<VolumeId>,
    image: &str,
) -> Result<(), ImageError> {
    let mut retries = 0;
    loop {
        match Box::pin(have(cx, volume, image)).await {
            Err(ImageError::Docker(_)) if retries < DOCKER_RETRIES => retries += 1,
            result => return result,
        }
        tokio::time::sleep(KNOWN_FOR).await;
    }
}

/// Makes sure that one image is here. Returns the wait until its next check.
pub async fn look(
    cx: Arc<Context>,
    volume: Option<VolumeId>,
    image: String,
    known_for: Duration,
) -> (String, Duration) {
    let began = cx.now();
    let had = have_with_retries(&cx, volume, &image).await;
    let state = match &had {
        Ok(()) => ImageState::Held,
        Err(ImageError::Busy(_)) => ImageState::Fetching,
        Err(ImageError::Foreign(_)) => ImageState::Foreign,
        Err(ImageError::Unavailable(_) | ImageError::Docker(_)) => ImageState::Failed,
    };
    let is_queued = state == ImageState::Fetching;
    let is_news = cx.images.note(&image, state);
    if is_news && had.is_ok() {
        // Outdated instances have been waiting for it.
        cx.wake.for_all();
    }
    let pause = match had {
        Ok(()) => known_for,
        Err(error) => {
            let why = error.to_string();
            if is_news && !is_queued {
                tracing::warn!("a service could not be started here: {why}");
            }
            for service in waiting_for(&cx, &image) {
                cx.events.failed(cx.clock.wall(), &cx.name, &service, &why);
                if !is_queued {
                    cx.services.update_failures.did_not_start(&cx.map_view(), &service, &why);
                }
            }
            pause_after(&error, cx.now() - began)
        }
    };
    (image, pause)
}

/// The services that are to run here with this image.
fn waiting_for(cx: &Context, image: &str) -> Vec<ServiceSpec> {
    let view = cx.map_view();
    let services = view.services().map(|listed| &listed.spec);
    let with =
        services.filter(|it| it.engine.container().is_some_and(|it| it.pinned_image() == image));
    let here = with.filter(|it| match it.volume_id() {
        Some(volume) => cx.holds(volume).is_some(),
        None => cx.services.stateless.wants(it.id),
    });
    here.cloned().collect()
}

/// The backoff after a failed attempt. It grows with the attempt's duration if that may have been a transfer.
fn pause_after(error: &ImageError, took: Duration) -> Duration {
    let [shortest, longest] = RETRY;
    match error {
        ImageError::Busy(_) => LOOK_EVERY,
        ImageError::Docker(_) => KNOWN_FOR,
        ImageError::Foreign(_) | ImageError::Unavailable(_) => {
            took.saturating_mul(RETRY_RATIO).clamp(shortest, longest)
        }
    }
}

/// The definitions that run or may have to: those in the map, and those that an update is replacing.
fn definitions(view: &MapView) -> Vec<Cow<'_, ServiceSpec>> {
    let mut all = Vec::new();
    for service in view.services().map(|it| &it.spec) {
        all.push(Cow::Borrowed(service));
        all.extend(lifecycle::fallback(view, service).map(Cow::Owned));
        if updates::pending(view, service).is_some_and(|it| it.update.reversible) {
            all.extend(updates::history(view, service.id).last().map(|it| Cow::Borrowed(&it.spec)));
        }
    }
    all
}

/// The images of services whose volumes have a copy here, each with one such volume, and of those that are to
/// run here without one.
pub fn wanted_here(cx: &Context) -> BTreeMap<String, Option<VolumeId>> {
    let view = cx.map_view();
    let services = definitions(&view).into_iter().filter_map(|service| {
        let image = service.engine.container()?.pinned_image();
        let Some(volume) = service.volume_id() else {
            return cx.services.stateless.wants(service.id).then_some((image, None));
        };
        let volume = view.volume(&volume)?;
        let placement = view.placement(&volume.spec.id);
        let copies = replica_nodes(&volume.spec, placement.map(|placed| &**placed));
        let is_here = copies.contains(&cx.me) || cx.holds(volume.spec.id).is_some();
        is_here.then_some((image, Some(volume.spec.id)))
    });
    services.collect()
}

#[cfg(test)]
mod tests;
