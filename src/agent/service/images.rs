//! Fetches container images ahead of need: every node with a replica of a volume holds the image of
//! its service. A missing image comes from a peer if one has it, so that all nodes run the same
//! image, and otherwise from the registry.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use flocker_base::sync::locked;
use flocker_base::{BootTime, Epoch, StoreId, VolumeId};
use flocker_gossip::map::MapView;
use flocker_gossip::model::{
    ContainerOptions, ContainerSpec, ImagePin, PullPolicy, ServiceSpec, VolumeSpec,
};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

mod cleanup;

use crate::agent::context::Context;
use crate::agent::context::replicas::{has_failover_candidate, replica_nodes};
use crate::agent::node::image_store::{Answer, Wanted};
use crate::agent::state::{lifecycle, updates};
use crate::supervisor::Supervisor;

/// Time between two looks at what is wanted here.
const LOOK_EVERY: Duration = Duration::from_secs(2);
/// An image that is here is looked for again after this: somebody may have removed it.
const KNOWN_FOR: Duration = Duration::from_secs(4);
/// The wait after nobody gave one, the shortest and the longest.
const RETRY: [Duration; 2] = [Duration::from_secs(15), Duration::from_secs(600)];
/// In between it is so many times what the try took: that is work for others, too.
const RETRY_RATIO: u32 = 4;
/// Time for a registry to give an image.
const PULL_DEADLINE: Duration = Duration::from_secs(1800);
/// A service waits so long for its image before its start has failed.
const FETCH_TIMEOUT: Duration = Duration::from_secs(600);
/// Meanwhile it is asked so often whether it is here.
const COMES_EVERY: Duration = Duration::from_millis(500);
/// Images that are looked for at the same time: a slow one does not hold up all others.
const MAX_LOOKS: usize = 4;
/// Most peers that are asked for one.
const MAX_ASKED: usize = 16;

/// Why an image is not here.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ImageError {
    /// This says nothing against the image.
    #[error("the nodes that have image '{0}' are busy sending images")]
    Busy(String),
    #[error("{0}")]
    Unavailable(String),
}

impl From<String> for ImageError {
    fn from(why: String) -> Self {
        Self::Unavailable(why)
    }
}

/// Sees that an image is here that a container needs, with this volume if it has one; `Err` says who was asked
/// in vain.
pub(crate) async fn have(
    cx: &Context,
    volume: Option<VolumeId>,
    image: &str,
) -> Result<(), ImageError> {
    let view = cx.map_view();
    let container = definitions(&view).into_iter().find_map(|service| {
        service.engine.container().filter(|it| it.pinned_image() == image).cloned()
    });
    let ContainerSpec { image: tag, pin, options, .. } = container.unwrap_or_default();
    match pin {
        Some(pin) => Box::pin(have_pinned(cx, volume, (&tag, &pin), &options)).await?,
        None => have_as(cx, volume, image, &options).await?,
    }
    let Some(found) = cx.images.local.architecture_of(image).await? else {
        return Err(format!(
            "image '{image}' is incomplete on this node: remove it with docker rmi"
        )
        .into());
    };
    // Docker pulls an image for one platform whatever that is, and only warns when it creates the container.
    let own = architecture_in(std::env::consts::ARCH).unwrap_or_default();
    if options.platform.is_none() && !runs_on(&found, own) && !has_emulator() {
        return Err(format!("image '{image}' is for {found}, and this node is {own}").into());
    }
    Ok(())
}

fn has_emulator() -> bool {
    let mut handlers =
        std::fs::read_dir("/proc/sys/fs/binfmt_misc").into_iter().flatten().flatten();
    handlers.any(|it| {
        it.file_name().to_str().is_some_and(|it| it.starts_with("qemu-") || it == "rosetta")
    })
}

/// Whether a node of one architecture runs an image of another without emulation. In doubt, it does.
fn runs_on(image: &str, node: &str) -> bool {
    !matches!(
        (image, node),
        ("arm" | "arm64", "amd64")
            | ("386" | "amd64", "arm64")
            | ("ppc64le" | "riscv64" | "s390x", "amd64" | "arm64")
    )
}

/// Sees that one version of an image is here under its pinned name. A node that has no image under the tag
/// gives it that too.
async fn have_pinned(
    cx: &Context,
    volume: Option<VolumeId>,
    (tag, pin): (&str, &ImagePin),
    options: &ContainerOptions,
) -> Result<(), ImageError> {
    let (local, name) = (&cx.images.local, pin.name(tag));
    let tagged = local.identify(tag).await?;
    if local.architecture_of(&name).await?.is_none() {
        let asked = options.platform.as_deref().and_then(architecture_in).map(str::to_owned);
        let is_foreign = asked.is_none() && local.architecture().await? != pin.architecture;
        if tagged.as_ref().is_some_and(|it| it.id == pin.id) {
            return Ok(local.tag(&pin.id, &name).await?);
        }
        if let Err(asked) = from_peers(cx, volume, &name, options).await? {
            let source = pin.digest.as_deref().unwrap_or(tag);
            if is_foreign && pin.digest.is_none() {
                have_as(cx, volume, tag, options).await?;
            } else {
                pull_instead(cx, source, options, asked).await?;
            }
            let found = local.identify(source).await?;
            if pin.digest.is_none() && !is_foreign && found.is_none_or(|it| it.id != pin.id) {
                return Err(format!(
                    "no node has image '{tag}' as deployed ({}), and its registry has a \
                     different one: deploy again to use that",
                    pin.short_id()
                )
                .into());
            }
            local.tag(source, &name).await?;
        }
    }
    if tagged.is_none() && local.architecture_of(tag).await?.is_none() {
        local.tag(&name, tag).await?;
    }
    Ok(())
}

/// The same by the platform and pull policy in these options.
pub(crate) async fn have_as(
    cx: &Context,
    volume: Option<VolumeId>,
    image: &str,
    options: &ContainerOptions,
) -> Result<(), ImageError> {
    match from_peers(cx, volume, image, options).await? {
        Ok(()) => Ok(()),
        Err(asked) => Ok(pull_instead(cx, image, options, asked).await?),
    }
}

/// Copies an image from a peer unless it is here. The inner error is the number of peers that do not have it.
async fn from_peers(
    cx: &Context,
    volume: Option<VolumeId>,
    image: &str,
    options: &ContainerOptions,
) -> Result<Result<(), usize>, ImageError> {
    let (images, platform) = (&cx.images, options.platform.as_deref());
    let asked = platform.and_then(architecture_in);
    let is_here = async || {
        let found = images.local.architecture_of(image).await?;
        Ok::<_, String>(found.is_some_and(|found| asked.is_none_or(|asked| asked == found)))
    };
    if is_here().await? {
        return Ok(Ok(()));
    }
    let turn = images.turn(image);
    let _turn = turn.lock().await;
    if is_here().await? {
        return Ok(Ok(()));
    }
    let architecture = match asked {
        Some(asked) => asked.to_owned(),
        None => images.local.architecture().await?,
    };
    let wanted = Wanted { image: image.to_owned(), architecture };
    let began = cx.now();
    // What a peer gives has its tags, and no digest to find it by.
    let peers = if image.contains('@') { Vec::new() } else { likely(cx, volume) };
    let mut busy = false;
    for peer in &peers {
        match Box::pin(images.fetch(*peer, &wanted, false)).await {
            Ok(Answer::Here) => {
                let took = (cx.now() - began).as_millis();
                let text = format!("{} fetched {image} from {}", cx.name, cx.name_of(*peer));
                tracing::info!(took_ms = took, "{text}");
                cx.events.add(cx.clock.wall(), "image.fetched", image, text);
                return Ok(Ok(()));
            }
            Ok(Answer::NotHere) => {}
            Ok(Answer::Busy) => busy = true,
            Err(error) => {
                tracing::warn!(
                    peer = %cx.name_of(*peer),
                    image,
                    %error,
                    "cannot fetch an image from a peer"
                );
            }
        }
    }
    if busy {
        return Err(ImageError::Busy(image.to_owned()));
    }
    Ok(Err(peers.len()))
}

/// Pulls an image that none of so many peers has.
async fn pull_instead(
    cx: &Context,
    image: &str,
    options: &ContainerOptions,
    asked: usize,
) -> Result<(), String> {
    pull(cx, image, options).await.map_err(|why| {
        let text = format!(
            "image '{image}' is not available from {asked} other node(s) and cannot be pulled \
             ({why}): load or pull it on any node"
        );
        cx.events.add_news(cx.clock.wall(), "image.missing", image, text.clone());
        text
    })
}

/// Pulls an image from its registry, if these options allow that.
pub(crate) async fn pull(
    cx: &Context,
    image: &str,
    options: &ContainerOptions,
) -> Result<(), String> {
    if options.pull_policy == PullPolicy::Never {
        return Err("its pull_policy is 'never'".to_owned());
    }
    let login = super::logins::for_image(cx, image);
    let pulled = cx.images.local.pull_as(image, options.platform.as_deref(), login);
    let late = |_late| Err("the registry timed out".to_owned());
    tokio::time::timeout(PULL_DEADLINE, pulled).await.unwrap_or_else(late)
}

/// The architecture in a platform such as `linux/arm64/v8`, as images name it.
fn architecture_in(platform: &str) -> Option<&str> {
    match platform.split('/').find(|part| *part != "linux")? {
        "x86_64" | "x86-64" => Some("amd64"),
        "aarch64" => Some("arm64"),
        other => Some(other),
    }
}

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
            && !cx.locks.is_paused(spec.id)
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

/// The peers to ask: those with copies of the volume first, for they have had the same service.
fn likely(cx: &Context, volume: Option<VolumeId>) -> Vec<StoreId> {
    let view = cx.map_view();
    let placement = volume.and_then(|volume| cx.placement(volume));
    let spec = volume.and_then(|volume| view.volume(&volume));
    let holders = spec.map(|v| replica_nodes(&v.spec, placement.as_ref()).to_vec());
    let holders = holders.unwrap_or_default();
    let mut peers = cx.live_peers();
    peers.sort_by_key(|peer| {
        let near = cx.region_of(*peer).as_ref() == Some(&cx.region);
        (!holders.contains(peer), !near, *peer)
    });
    peers.truncate(MAX_ASKED);
    peers
}

/// Keeps what is wanted here at hand, and removes what no revision uses.
pub(crate) fn spawn(supervisor: &Supervisor, cx: &Arc<Context>) {
    let (cx, other) = (Arc::clone(cx), Arc::clone(cx));
    supervisor.spawn("image cleanup", move |stop| cleanup::run(Arc::clone(&other), stop));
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
}

async fn run(cx: Arc<Context>, stop: CancellationToken) -> anyhow::Result<()> {
    let mut schedule = Schedule::default();
    let mut looks: JoinSet<(String, Duration)> = JoinSet::new();
    loop {
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            () = tokio::time::sleep(LOOK_EVERY) => {}
            Some(ended) = looks.join_next() => {
                let (image, pause) = ended?;
                schedule.end(image, cx.now() + pause);
            }
        }
        if !cx.docker.answers() || cx.removed.is_set() {
            continue;
        }
        let wanted = wanted_here(&cx);
        locked(&cx.images.at_hand).retain(|image| wanted.contains_key(image));
        locked(&cx.images.unavailable).retain(|image| wanted.contains_key(image));
        for (image, volume) in schedule.begin(cx.now(), wanted) {
            looks.spawn(look(Arc::clone(&cx), volume, image));
        }
    }
}

/// Sees that one image is here; says after which wait to look again.
async fn look(cx: Arc<Context>, volume: Option<VolumeId>, image: String) -> (String, Duration) {
    let began = cx.now();
    let had = have(&cx, volume, &image).await;
    // A peer has it and is sending it to others: it is on its way.
    let is_queued = matches!(had, Err(ImageError::Busy(_)));
    if is_queued {
        locked(&cx.images.at_hand).remove(&image);
        locked(&cx.images.unavailable).remove(&image);
    } else if cx.images.note(&image, had.is_ok()) {
        // Services that run as they were go on until it is here.
        cx.wake.for_all();
    }
    let pause = match had.map_err(|error| error.to_string()) {
        Ok(()) => KNOWN_FOR,
        Err(why) => {
            if !is_queued {
                tracing::warn!("a service could not be started here: {why}");
            }
            for service in waiting_for(&cx, &image) {
                cx.events.failed(cx.clock.wall(), &cx.name, &service, &why);
                if !is_queued {
                    cx.update_failures.did_not_start(&cx.map_view(), &service, &why);
                }
            }
            if is_queued { LOOK_EVERY } else { pause_after(cx.now() - began) }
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
        None => cx.stateless.wants(it.id),
    });
    here.cloned().collect()
}

/// The wait after a try in vain that took so long.
fn pause_after(took: Duration) -> Duration {
    let [shortest, longest] = RETRY;
    took.saturating_mul(RETRY_RATIO).clamp(shortest, longest)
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
fn wanted_here(cx: &Context) -> BTreeMap<String, Option<VolumeId>> {
    let view = cx.map_view();
    let services = definitions(&view).into_iter().filter_map(|service| {
        let image = service.engine.container()?.pinned_image();
        let Some(volume) = service.volume_id() else {
            return cx.stateless.wants(service.id).then_some((image, None));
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
