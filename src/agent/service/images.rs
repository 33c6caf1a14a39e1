//! Fetches container images ahead of need: every node with a replica of a volume holds the image of
//! its service. A missing image comes from a peer if one has it, so that all nodes run the same
//! image, and otherwise from the registry.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use flocker_base::sync::locked;
use flocker_base::{BootTime, Epoch, StoreId, VolumeId};
use flocker_gossip::model::{ContainerOptions, PullPolicy, ServiceSpec, VolumeSpec};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::agent::context::Context;
use crate::agent::context::replicas::{has_failover_candidate, replica_nodes};
use crate::agent::node::image_store::{Answer, Wanted};
use crate::agent::state::lifecycle;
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
const COMES_WITHIN: Duration = Duration::from_secs(600);
/// Meanwhile it is asked so often whether it is here.
const COMES_EVERY: Duration = Duration::from_millis(500);
/// Images that are looked for at the same time: a slow one does not hold up all others.
const MAX_LOOKS: usize = 4;
/// Most peers that are asked for one.
const MAX_ASKED: usize = 16;

/// Sees that an image is here that a container needs, with this volume if it has one; `Err` says who was asked
/// in vain.
pub(crate) async fn have(
    cx: &Context,
    volume: Option<VolumeId>,
    image: &str,
) -> Result<(), String> {
    let view = cx.map_view();
    let mut containers = view.services().filter_map(|it| it.spec.engine.container());
    let options = containers.find(|it| it.image == image).map(|it| it.options.clone());
    have_as(cx, volume, image, &options.unwrap_or_default()).await
}

/// The same by the platform and pull policy in these options.
pub(crate) async fn have_as(
    cx: &Context,
    volume: Option<VolumeId>,
    image: &str,
    options: &ContainerOptions,
) -> Result<(), String> {
    let (images, platform) = (&cx.images, options.platform.as_deref());
    let asked = platform.and_then(architecture_in);
    let is_here = async || {
        let found = images.local.architecture_of(image).await?;
        Ok::<_, String>(found.is_some_and(|found| asked.is_none_or(|asked| asked == found)))
    };
    if is_here().await? {
        return Ok(());
    }
    let turn = images.turn(image);
    let _turn = turn.lock().await;
    if is_here().await? {
        return Ok(());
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
                let text = format!("{} got {image} from {}", cx.name, cx.name_of(*peer));
                tracing::info!(took_ms = took, "{text}");
                cx.events.add(cx.clock.wall(), "image.fetched", image, text);
                return Ok(());
            }
            Ok(Answer::NotHere) => {}
            Ok(Answer::Busy) => busy = true,
            Err(error) => {
                tracing::warn!(peer = %peer.short(), image, %error, "no image from a peer");
            }
        }
    }
    if busy {
        return Err(format!("nodes that have image '{image}' give others to others now"));
    }
    pull(cx, image, options).await.map_err(|why| {
        let text = format!(
            "none of {} other nodes gives image '{image}', and it cannot be pulled ({why}): load or \
             pull it on any node",
            peers.len()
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
    let pulled = cx.images.local.pull_for(image, options.platform.as_deref());
    let late = |_late| Err("its registry takes too long".to_owned());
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
    let (image, late) = (&container.image, cx.now() + COMES_WITHIN);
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
            return Err(format!("image '{image}' is not here, and another node may have it"));
        }
        if cx.now() > late {
            return Err(format!("image '{image}' does not come: load or pull it on any node"));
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

/// Keeps what is wanted here at hand.
pub(crate) fn spawn(supervisor: &Supervisor, cx: &Arc<Context>) {
    let cx = Arc::clone(cx);
    supervisor.spawn("images", move |stop| run(Arc::clone(&cx), stop));
}

async fn run(cx: Arc<Context>, stop: CancellationToken) -> anyhow::Result<()> {
    let mut later: HashMap<String, BootTime> = HashMap::new();
    let mut looked_for: HashSet<String> = HashSet::new();
    let mut looks: JoinSet<(String, Duration)> = JoinSet::new();
    loop {
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            () = tokio::time::sleep(LOOK_EVERY) => {}
            Some(ended) = looks.join_next() => {
                let (image, pause) = ended?;
                looked_for.remove(&image);
                later.insert(image, cx.now() + pause);
            }
        }
        if !cx.docker.answers() || cx.removed.is_set() {
            continue;
        }
        let now = cx.now();
        let wanted = wanted_here(&cx);
        later.retain(|image, at| now < *at && wanted.contains_key(image));
        locked(&cx.images.at_hand).retain(|image| wanted.contains_key(image));
        locked(&cx.images.unavailable).retain(|image| wanted.contains_key(image));
        for (image, volume) in wanted {
            let is_due = !later.contains_key(&image) && !looked_for.contains(&image);
            if is_due && looks.len() < MAX_LOOKS {
                looked_for.insert(image.clone());
                looks.spawn(look(Arc::clone(&cx), volume, image));
            }
        }
    }
}

/// Sees that one image is here; says after which wait to look again.
async fn look(cx: Arc<Context>, volume: Option<VolumeId>, image: String) -> (String, Duration) {
    let began = cx.now();
    let had = have(&cx, volume, &image).await;
    if cx.images.note(&image, had.is_ok()) {
        // Services that run as they were go on until it is here.
        cx.wake.for_all();
    }
    let pause = match had {
        Ok(()) => KNOWN_FOR,
        Err(why) => {
            tracing::warn!("a service could not be started here: {why}");
            for service in waiting_for(&cx, &image) {
                cx.events.failed(cx.clock.wall(), &cx.name, &service, &why);
            }
            pause_after(cx.now() - began)
        }
    };
    (image, pause)
}

/// The services that are to run here with this image.
fn waiting_for(cx: &Context, image: &str) -> Vec<ServiceSpec> {
    let view = cx.map_view();
    let services = view.services().map(|listed| &listed.spec);
    let with = services.filter(|it| it.engine.container().is_some_and(|it| it.image == image));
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

/// The images of services whose volumes have a copy here, each with one such volume, and of those that are to
/// run here without one.
fn wanted_here(cx: &Context) -> BTreeMap<String, Option<VolumeId>> {
    let view = cx.map_view();
    let fallbacks: Vec<_> =
        view.services().filter_map(|it| lifecycle::fallback(&view, &it.spec)).collect();
    let services = view.services().map(|it| &it.spec).chain(&fallbacks).filter_map(|service| {
        let image = service.engine.container()?.image.clone();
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
mod tests {
    use super::*;

    #[test]
    fn what_was_dear_in_vain_is_tried_the_more_seldom() {
        let seconds = |took| pause_after(Duration::from_secs(took)).as_secs();
        assert_eq!([0, 3, 60, 1800].map(seconds), [15, 15, 240, 600]);
    }
}
