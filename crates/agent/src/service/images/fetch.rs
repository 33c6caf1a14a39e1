//! Brings one image to this node: from its own archive or from a peer, so that all nodes run the same
//! image, and otherwise from its registry.

use std::time::Duration;

use flocker_base::sync::locked;
use flocker_base::{StoreId, VolumeId};
use flocker_engine::docker::registry::Login;
use flocker_gossip::model::{ContainerOptions, ContainerSpec, ImagePin, PullPolicy};
use flocker_placement::images::{ImageState, runs_on};
use flocker_records::images::states;

use super::{RETRY, archiving, definitions};
use crate::context::Context;
use crate::context::nodes::has_docker;
use crate::context::replicas::replica_nodes;
use crate::node::image_store::{Answer, FailedPulls, Wanted};
use crate::service::logins;
use crate::state::events::About;

const PULL_DEADLINE: Duration = Duration::from_secs(1800);
/// The most peers that are asked for an image.
const MAX_ASKED: usize = 16;
/// What Docker's two image stores say if a registry lacks an image for the platform. Neither has a code for it.
const NO_PLATFORM: [&str; 2] = ["no matching manifest", "no match for platform"];

/// Why an image is not here.
#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    /// This says nothing against the image.
    #[error("the nodes that have image '{0}' are busy sending images")]
    Busy(String),
    /// It does not exist for this node's architecture.
    #[error("{0}")]
    Foreign(String),
    #[error("{0}")]
    Unavailable(String),
    /// This node's Docker failed or timed out. The image may be here.
    #[error("{0}")]
    Docker(String),
}

impl From<String> for ImageError {
    fn from(why: String) -> Self {
        Self::Docker(why)
    }
}

/// The peers that were asked for an image in vain.
#[derive(Debug, Default)]
struct Asked {
    /// How many do not have it.
    lacking: usize,
    /// Why the transfer from one that may have it failed.
    failure: Option<String>,
}

impl Asked {
    /// The error after the pull has failed too. It is recorded as an event.
    fn error(&self, cx: &Context, image: &str, why: &str) -> ImageError {
        let text = match &self.failure {
            Some(failure) => format!(
                "image '{image}' cannot be copied from {failure}, and cannot be pulled ({why})"
            ),
            None => format!(
                "image '{image}' is not available from {} other node(s) and cannot be pulled \
                 ({why}): load or pull it on any node",
                self.lacking
            ),
        };
        cx.events.add_news(cx.clock.wall(), "image.missing", About::Cluster(image), text.clone());
        if NO_PLATFORM.iter().any(|marker| why.contains(marker)) {
            return ImageError::Foreign(text);
        }
        ImageError::Unavailable(text)
    }
}

/// Makes sure that a deployed image is here. The replicas of `volume` are asked first.
pub async fn have(cx: &Context, volume: Option<VolumeId>, image: &str) -> Result<(), ImageError> {
    let view = cx.map_view();
    let container = definitions(&view).into_iter().find_map(|service| {
        service.engine.container().filter(|container| container.pinned_image() == image).cloned()
    });
    let ContainerSpec { image: tag, pin, options, .. } = container.unwrap_or_default();
    if let Some(pin) = pin {
        Box::pin(have_pinned(cx, volume, (&tag, &pin), &options)).await?;
    } else if let Err(asked) = from_peers(cx, volume, image, requested(&options)).await? {
        pull_with_backoff(cx, image, image, &options)
            .await
            .map_err(|why| asked.error(cx, image, &why))?;
    }
    let Some(found) = cx.images.local.architecture_of(image).await? else {
        return Err(ImageError::Unavailable(format!(
            "image '{image}' is incomplete on this node: remove it with docker rmi"
        )));
    };
    check_architecture(image, &found, &cx.images.architecture().await?, &options)?;
    locked(&cx.images.failed_pulls).remove(image);
    Ok(())
}

/// Docker pulls an image for one platform whatever that is, and only warns when it creates the container.
pub fn check_architecture(
    image: &str,
    found: &str,
    own: &str,
    options: &ContainerOptions,
) -> Result<(), ImageError> {
    if options.platform.is_some() || can_run(found, own) {
        return Ok(());
    }
    Err(foreign(image, found, own))
}

fn foreign(image: &str, found: &str, own: &str) -> ImageError {
    ImageError::Foreign(format!("image '{image}' is for {found}, and this node is {own}"))
}

pub(super) fn can_run(image: &str, own: &str) -> bool {
    runs_on(image, own) || has_emulator(image)
}

fn has_emulator(architecture: &str) -> bool {
    let has =
        |handler: &str| std::path::Path::new("/proc/sys/fs/binfmt_misc").join(handler).exists();
    match architecture {
        "amd64" => has("qemu-x86_64") || has("rosetta"),
        "arm64" => has("qemu-aarch64"),
        "386" => has("qemu-i386"),
        other => has(&format!("qemu-{other}")),
    }
}

/// Makes sure that one version of an image is here under its pinned name. A node that has no image under
/// the tag gives it that too.
pub async fn have_pinned(
    cx: &Context,
    volume: Option<VolumeId>,
    (tag, pin): (&str, &ImagePin),
    options: &ContainerOptions,
) -> Result<(), ImageError> {
    let local = &cx.images.local;
    let name = pin.name(tag);
    let own = cx.images.architecture().await?;
    let is_usable = |found: &str| check_architecture(tag, found, &own, options).is_ok();
    let tagged = local.identify(tag).await?.filter(|tagged| is_usable(&tagged.architecture));
    // A restore may have loaded the image of another architecture under this name.
    if !local.architecture_of(&name).await?.is_some_and(|found| is_usable(&found)) {
        if tagged.as_ref().is_some_and(|tagged| tagged.id == pin.id) {
            return Ok(local.tag(&pin.id, &name).await?);
        }
        // An emulator is the last resort.
        let has_native = pin.digest.is_some()
            || tagged.as_ref().is_some_and(|tagged| tagged.architecture == own);
        let is_foreign = options.platform.is_none()
            && !runs_on(&pin.architecture, &own)
            && (has_native || !is_usable(&pin.architecture));
        let architecture =
            requested(options).unwrap_or(if is_foreign { &own } else { &pin.architecture });
        if let Err(asked) = from_peers(cx, volume, &name, Some(architecture)).await? {
            let source = pin.digest.as_deref().unwrap_or(tag);
            if is_foreign && pin.digest.is_none() {
                // What a registry has under this name need not be related to the deployed image.
                if !has_native {
                    return Err(foreign(tag, &pin.architecture, &own));
                }
            } else if pin.digest.is_none()
                || options.platform.is_some()
                || local.architecture_of(source).await?.as_deref() != Some(architecture)
            {
                pull_with_backoff(cx, &name, source, options)
                    .await
                    .map_err(|why| asked.error(cx, source, &why))?;
                if pin.digest.is_none()
                    && local.identify(source).await?.is_none_or(|found| found.id != pin.id)
                {
                    return Err(ImageError::Unavailable(format!(
                        "no node has image '{tag}' as deployed ({}), and its registry has a \
                         different one: deploy again to use that",
                        pin.short_id()
                    )));
                }
            }
            local.tag(source, &name).await?;
        }
    }
    if tagged.is_none() && !tag.contains('@') && local.architecture_of(tag).await?.is_none() {
        local.tag(&name, tag).await?;
    }
    Ok(())
}

/// Gets an image for a deployment. It asks the registry even if that has just failed.
pub async fn have_as(
    cx: &Context,
    image: &str,
    options: &ContainerOptions,
    login: Option<Login>,
) -> Result<(), ImageError> {
    let Err(asked) = from_peers(cx, None, image, requested(options)).await? else { return Ok(()) };
    pull(cx, image, options, login).await.map_err(|why| asked.error(cx, image, &why))
}

/// Loads an image from this node's archive or from a peer unless it is here, for `architecture` if that is given.
async fn from_peers(
    cx: &Context,
    volume: Option<VolumeId>,
    image: &str,
    architecture: Option<&str>,
) -> Result<Result<(), Asked>, ImageError> {
    let images = &cx.images;
    let is_here = async || {
        let found = images.local.architecture_of(image).await?;
        Ok::<_, String>(found.is_some_and(|found| architecture.is_none_or(|asked| asked == found)))
    };
    if is_here().await? {
        return Ok(Ok(()));
    }
    let turn = images.turn(image);
    let _turn = turn.lock().await;
    if is_here().await? {
        return Ok(Ok(()));
    }
    if Box::pin(archiving::restore(cx, image)).await && is_here().await? {
        return Ok(Ok(()));
    }
    if images.missing(image).is_none() {
        images.note(image, ImageState::Fetching);
    }
    let architecture = match architecture {
        Some(asked) => asked.to_owned(),
        None => images.architecture().await?,
    };
    let wanted = Wanted { image: image.to_owned(), architecture };
    let began = cx.now();
    // A copy from a peer has its tags, and no digest to find it by.
    let peers = if image.contains('@') { Vec::new() } else { likely(cx, volume, image) };
    let mut asked = Asked::default();
    let mut is_busy = false;
    for peer in peers {
        let name = cx.name_of(peer);
        match Box::pin(images.fetch(peer, &wanted, false)).await {
            Ok(Answer::Here) => {
                let took = (cx.now() - began).as_millis();
                let text = format!("{} fetched {image} from {name}", cx.name);
                tracing::info!(took_ms = took, "{text}");
                cx.events.add(cx.clock.wall(), "image.fetched", About::Cluster(image), text);
                return Ok(Ok(()));
            }
            Ok(Answer::NotHere) => asked.lacking += 1,
            Ok(Answer::Busy) => is_busy = true,
            Err(error) => {
                tracing::warn!(peer = %name, image, %error, "cannot fetch an image from a peer");
                asked.failure.get_or_insert_with(|| format!("{name} ({error})"));
            }
        }
    }
    if is_busy { Err(ImageError::Busy(image.to_owned())) } else { Ok(Err(asked)) }
}

/// The peers to ask, first those that are known or likely to have the image.
fn likely(cx: &Context, volume: Option<VolumeId>, image: &str) -> Vec<StoreId> {
    let view = cx.map_view();
    let placement = volume.and_then(|volume| cx.placement(volume));
    let spec = volume.and_then(|volume| view.volume(&volume));
    let replicas = spec.map(|listed| replica_nodes(&listed.spec, placement.as_ref()).to_vec());
    let mut holders = replicas.unwrap_or_default();
    for service in view.services().map(|listed| &listed.spec) {
        let Some(container) = service.engine.container() else { continue };
        if container.image == image || container.pinned_image() == image {
            holders.extend(container.pin.as_ref().and_then(|pin| pin.source));
            let held =
                states(&view, service).into_iter().filter(|(_, state)| *state == ImageState::Held);
            holders.extend(held.map(|(node, _)| node));
        }
    }
    let mut peers = cx.live_peers();
    peers.retain(|peer| has_docker(cx, *peer));
    peers.sort_by_key(|peer| {
        let near = cx.region_of(*peer).as_ref() == Some(&cx.node.region);
        (!holders.contains(peer), !near, *peer)
    });
    peers.truncate(MAX_ASKED);
    peers
}

/// The wait after so many pulls in vain. Registries limit how often they are asked.
pub fn pull_backoff(failures: u32) -> Duration {
    let [shortest, longest] = RETRY;
    shortest.saturating_mul(2_u32.saturating_pow(failures.saturating_sub(1))).min(longest)
}

/// Pulls `source` for the image `name`. The pull counts as failed until [`have`] finds the image usable.
async fn pull_with_backoff(
    cx: &Context,
    name: &str,
    source: &str,
    options: &ContainerOptions,
) -> Result<(), String> {
    let before = locked(&cx.images.failed_pulls).get(name).cloned();
    let count = match before {
        Some(failed) if cx.now() < failed.last + pull_backoff(failed.count) => {
            return Err(failed.why);
        }
        Some(failed) => failed.count.saturating_add(1),
        None => 1,
    };
    let pulled = pull(cx, source, options, None).await;
    let why =
        pulled.clone().err().unwrap_or_else(|| "the registry has a different image".to_owned());
    locked(&cx.images.failed_pulls)
        .insert(name.to_owned(), FailedPulls { count, last: cx.now(), why });
    pulled
}

/// Pulls an image from its registry, if these options allow that. Without a user's login it uses the cluster's.
pub async fn pull(
    cx: &Context,
    image: &str,
    options: &ContainerOptions,
    login: Option<Login>,
) -> Result<(), String> {
    if options.pull_policy == PullPolicy::Never {
        return Err("its pull_policy is 'never'".to_owned());
    }
    let login = login.or_else(|| logins::for_image(cx, image));
    let pulled = cx.images.local.pull_as(image, options.platform.as_deref(), login);
    let late = |_late| Err("the registry timed out".to_owned());
    tokio::time::timeout(PULL_DEADLINE, pulled).await.unwrap_or_else(late)
}

/// The architecture in a `platform` such as `linux/arm64/v8`, as images name it.
pub(super) fn requested(options: &ContainerOptions) -> Option<&str> {
    match options.platform.as_ref()?.split('/').find(|part| *part != "linux")? {
        "x86_64" | "x86-64" => Some("amd64"),
        "aarch64" => Some("arm64"),
        other => Some(other),
    }
}
