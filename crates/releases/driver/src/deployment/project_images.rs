//! Fetches and inspects the images of a project before it is deployed: they may declare volumes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flocker_agent::context::Context;
use flocker_agent::context::capabilities::{Capability, lacks};
use flocker_agent::context::nodes::has_docker;
use flocker_agent::context::rpc_client::query_peer;
use flocker_agent::node::image_store::is_name;
use flocker_agent::rpc::{AddedRequest, InspectImage};
use flocker_agent::service::images::{self, ImageError};
use flocker_api::{ApiError, ErrorCode};
use flocker_base::StoreId;
use flocker_base::sync::locked;
use flocker_engine::docker::registry;
use flocker_gossip::model::{ContainerOptions, ImagePin, PullPolicy};
use flocker_manifest::Deployment;
use flocker_plan::deploy::project::{Images, unit};
use flocker_plan::image_layout::ImageLayout;
use flocker_plan::model::Decode as _;
use flocker_records::images::architecture;
use flocker_records::pulls;
use flocker_releases_core::definitions::fingerprint;
use futures_util::future::{BoxFuture, join_all};
use futures_util::{FutureExt as _, StreamExt as _, stream};
use tokio::time::{sleep, timeout};

use super::image_pins::built_name;
use super::registry_logins::{self, Logins};
use crate::deployment::fetches::{Fetch, Fetches, Inspected, MAX_FETCHES};

/// How long one request waits for its images: half of what the API allows it.
const FETCH_DEADLINE: Duration = Duration::from_secs(30);
/// Time to inspect the images that are here.
const INSPECT_DEADLINE: Duration = Duration::from_secs(10);
/// How long the outcome of a fetch is kept after a request has last asked for it.
const KEPT: Duration = Duration::from_secs(60);
/// The timeouts for a peer to inspect an image, and to fetch one.
const PEER_INSPECT_TIMEOUT: Duration = Duration::from_secs(4);
const PEER_FETCH_TIMEOUT: Duration = Duration::from_secs(1800);
const MAX_PEERS: usize = 16;
/// How often a fetch asks again while the image's holders are busy.
const BUSY_INTERVAL: Duration = Duration::from_secs(1);

/// One request for each of a deployment's images.
fn wanted(cx: &Context, deployment: &Deployment, logins: &Logins) -> Vec<InspectImage> {
    let (view, now) = (cx.map_view(), cx.clock.wall());
    let policy = |container| pulls::policy(&view, container, now);
    let mut containers: Vec<_> =
        deployment.services.iter().filter_map(|draft| draft.engine.container()).collect();
    containers.sort_by_key(|container| policy(container) == PullPolicy::Always);
    let options: BTreeMap<_, _> = containers
        .into_iter()
        .map(|container| (&container.image, (&container.options, policy(container))))
        .collect();
    let request = |(image, (options, policy)): (&String, (&ContainerOptions, PullPolicy))| {
        let mut logins = logins.clone();
        logins.retain(|host, _| host == registry::of(image));
        InspectImage {
            image: image.clone(),
            platform: options.platform.clone(),
            fetch: Some(policy),
            logins,
        }
    };
    options.into_iter().filter(|(image, _)| is_name(image)).map(request).collect()
}

impl Fetches {
    /// Brings a deployment's images to the cluster. The error lists those that are still on their way.
    pub async fn fetch(
        &self,
        cx: &Arc<Context>,
        deployment: &Deployment,
        logins: &Logins,
    ) -> Result<Images, Vec<String>> {
        let requests = wanted(cx, deployment, logins);
        let keys: Vec<u64> = requests.iter().map(fingerprint).collect();
        let begin = |(request, key): (InspectImage, u64)| {
            let mut all = locked(&self.all);
            let now = cx.now();
            all.retain(|_, (asked, fetch)| fetch.peek().is_none() || now - *asked < KEPT);
            let image = request.image.clone();
            let mut containers = deployment.services.iter().filter_map(|it| it.engine.container());
            let is_periodic =
                containers.any(|it| it.image == image && it.options.pull_period().is_some());
            let start = || (now, self.start(cx, request, is_periodic));
            let (asked, fetch) = all.entry(key).or_insert_with(start);
            *asked = now;
            (image, fetch.clone())
        };
        let (images, fetches): (Vec<String>, Vec<Fetch>) =
            requests.into_iter().zip(keys.clone()).map(begin).unzip();
        let Ok(outcomes) = timeout(FETCH_DEADLINE, join_all(fetches.clone())).await else {
            let late = images.into_iter().zip(fetches).filter(|(_, fetch)| fetch.peek().is_none());
            return Err(late.map(|(image, _)| image).collect());
        };
        locked(&self.all).retain(|key, _| !keys.contains(key));
        let mut images: Images = images.into_iter().zip(outcomes).collect();
        inspect_builds(cx, deployment, &mut images).await;
        Ok(images)
    }

    /// [`require`] for a deployment without a project. Its client cannot wait, so a slow pull passes.
    /// It gets no volumes from its images, so it may also wait for a node with Docker.
    pub async fn check(&self, cx: &Arc<Context>, deployment: &Deployment) -> Result<(), ApiError> {
        if !cx.docker.answers() && peers(cx).is_empty() {
            return Ok(());
        }
        let images = self.fetch(cx, deployment, &Logins::new()).await.unwrap_or_default();
        require(cx, deployment, &images).await
    }

    fn start(&self, cx: &Arc<Context>, request: InspectImage, is_periodic: bool) -> Fetch {
        let tasks = cx.tasks.clone();
        let cx = Arc::clone(cx);
        let turns = Arc::clone(&self.turns);
        let fetch = async move {
            // An image that is here does not wait for the pulls of other projects.
            if request.fetch != Some(PullPolicy::Always) && request.platform.is_none() {
                let present = InspectImage { fetch: None, ..request.clone() };
                if let Ok(layout) = own(&cx, &present).await {
                    return Ok(layout);
                }
            }
            let _turn = turns.acquire().await;
            let layout = fetch_anywhere(&cx, &request).await?;
            if request.fetch == Some(PullPolicy::Always) && layout.pull_error.is_none() {
                record_pull(&cx, &request.image, is_periodic);
            }
            Ok(layout)
        };
        let fetch = fetch.boxed().shared();
        tasks.spawn(fetch.clone());
        fetch
    }
}

/// Takes the layouts of built images from their pinned names, because another build may have taken their tags.
async fn inspect_builds(cx: &Context, deployment: &Deployment, images: &mut Images) {
    for draft in &deployment.services {
        let Some(container) = draft.engine.container() else { continue };
        let Some(image) = built_name(container) else { continue };
        let platform = container.options.platform.clone();
        let request = InspectImage { image, platform, fetch: None, logins: Logins::new() };
        let built = own(cx, &request).await;
        if let (Ok(built), Some(Ok(tagged))) = (built, images.get_mut(&container.image)) {
            *tagged = ImageLayout { pull_error: tagged.pull_error.take(), ..built };
        }
    }
}

/// Begins a new period for an image that has just been pulled, if this or an earlier deployment has given it one.
pub fn record_pull(cx: &Context, image: &str, is_periodic: bool) {
    let view = cx.map_view();
    if (is_periodic || pulls::is_recorded(&view, image))
        && let Err(error) =
            cx.map.edit_annotated(&[], &pulls::record(&view, image, cx.me, cx.clock.wall()))
    {
        tracing::warn!(%error, image, "cannot record a pull, so the next deployment repeats it");
    }
}

/// Refuses a deployment that would create a service without its image, whose volumes are then unknown.
/// An update to such an image is rolled back instead. It also refuses if a demanded pull has failed. The deployment has the cluster's names.
pub async fn require(
    cx: &Context,
    deployment: &Deployment,
    images: &Images,
) -> Result<(), ApiError> {
    // Older agents cannot be asked, and may be the only ones with Docker.
    if !cx.docker.answers()
        && peers(cx).is_empty()
        && cx.live_peers().iter().any(|peer| has_docker(cx, *peer))
    {
        return Ok(());
    }
    let view = cx.map_view();
    for draft in &deployment.services {
        let Some(container) = draft.engine.container() else { continue };
        let is_new = || view.services().all(|service| *unit(&service.spec) != draft.name);
        let must_pull = pulls::policy(&view, container, cx.clock.wall()) == PullPolicy::Always;
        let failure = match images.get(&container.image) {
            Some(Ok(layout)) => layout
                .pull_error
                .as_ref()
                .map(|why| format!("cannot pull '{}': {why}", container.image)),
            Some(Err(why)) if must_pull || is_new() => Some(why.clone()),
            _ => None,
        };
        if let Some(why) = failure {
            return Err(ApiError::new(
                ErrorCode::CannotPlace,
                format!("service {}: {why}", draft.name),
            )
            .hint("nothing was changed; check the image's name and your login, and deploy again"));
        }
    }
    Ok(())
}

/// Answers a request with this node's Docker.
pub fn own<'a>(cx: &'a Context, request: &'a InspectImage) -> BoxFuture<'a, Inspected> {
    Box::pin(async move {
        let image = &request.image;
        if !is_name(image) {
            return Err("the image's name is invalid".to_owned());
        }
        let mut options =
            ContainerOptions { platform: request.platform.clone(), ..ContainerOptions::default() };
        let mut pull_error = None;
        if let Some(policy) = request.fetch {
            options.pull_policy = policy;
            let login = registry_logins::for_image(&request.logins, image);
            if policy == PullPolicy::Always {
                pull_error = images::pull(cx, image, &options, login.clone()).await.err();
            }
            let deadline = cx.now() + PEER_FETCH_TIMEOUT;
            let fetched = loop {
                match Box::pin(images::have_as(cx, image, &options, login.clone())).await {
                    Err(ImageError::Busy(_)) if cx.now() < deadline => sleep(BUSY_INTERVAL).await,
                    outcome => break outcome,
                }
            };
            fetched.map_err(|error| error.to_string())?;
        }
        let found = cx.images.local.details(image).await?;
        let found = found
            .ok_or_else(|| format!("image '{image}' is missing or incomplete on {}", cx.name))?;
        let own = cx.images.architecture().await?;
        images::check_architecture(image, &found.identity.architecture, &own, &options)
            .map_err(|error| error.to_string())?;
        Ok(ImageLayout {
            volumes: found.volumes,
            entrypoint: found.entrypoint,
            command: found.command,
            environment: found.environment,
            working_dir: found.working_dir,
            pull_error,
        })
    })
}

/// The layout of a pinned image, from the node that it comes from.
pub async fn of_pin(cx: &Context, pin: &ImagePin, options: &ContainerOptions) -> Inspected {
    let (image, platform) = (pin.id.clone(), options.platform.clone());
    let request = InspectImage { image, platform, fetch: None, logins: Logins::new() };
    let Some(peer) = pin.source.filter(|node| *node != cx.me) else {
        return own(cx, &request).await;
    };
    let request = AddedRequest::InspectImage(Box::new(request));
    let answer = query_peer::<Inspected>(cx, peer, &request, FETCH_DEADLINE).await;
    answer.unwrap_or_else(|| Err(format!("{} cannot inspect it", cx.name_of(peer))))
}

/// The peers that can inspect an image.
fn peers(cx: &Context) -> Vec<StoreId> {
    let mut peers = cx.live_peers();
    peers.retain(|peer| has_docker(cx, *peer) && !lacks(cx, *peer, Capability::Images));
    peers
}

/// An image's layout on a peer that has it already.
async fn on_any_peer(cx: &Context, request: &InspectImage) -> Option<ImageLayout> {
    let request = InspectImage { fetch: None, logins: Logins::new(), ..request.clone() };
    let request = AddedRequest::InspectImage(Box::new(request));
    let ask = |peer| query_peer::<Inspected>(cx, peer, &request, PEER_INSPECT_TIMEOUT);
    let answers = join_all(peers(cx).into_iter().take(MAX_PEERS).map(ask)).await;
    answers.into_iter().find_map(|answer| answer?.ok())
}

/// Fetches an image to this node, or else to a peer: this node may lack Docker, the image's architecture
/// or a way to the registry. One peer of each architecture tries.
async fn fetch_anywhere(cx: &Context, request: &InspectImage) -> Inspected {
    let mut why = match own(cx, request).await {
        Ok(layout) => return Ok(layout),
        Err(why) => why,
    };
    let view = cx.map_view();
    let message = AddedRequest::InspectImage(Box::new(request.clone()));
    let mut tried = BTreeSet::new();
    for peer in peers(cx) {
        if !tried.insert(architecture(&view, peer)) {
            continue;
        }
        match query_peer::<Inspected>(cx, peer, &message, PEER_FETCH_TIMEOUT).await {
            Some(Ok(layout)) => return Ok(layout),
            Some(Err(theirs)) if !cx.docker.answers() => why = theirs,
            _ => {}
        }
    }
    let Some(layout) = on_any_peer(cx, request).await else { return Err(why) };
    Ok(ImageLayout {
        pull_error: (request.fetch == Some(PullPolicy::Always)).then_some(why),
        ..layout
    })
}

/// The layouts of those of a deployment's images that the cluster has already.
pub async fn inspect(cx: &Context, deployment: &Deployment) -> Images {
    let one = |request: InspectImage| async move {
        let request = InspectImage { fetch: None, ..request };
        let layout = match own(cx, &request).await {
            Ok(layout) => layout,
            Err(_) => on_any_peer(cx, &request).await?,
        };
        Some((request.image, Ok(layout)))
    };
    let all =
        stream::iter(wanted(cx, deployment, &Logins::new())).map(one).buffer_unordered(MAX_FETCHES);
    let found: Vec<_> = all.take_until(sleep(INSPECT_DEADLINE)).collect().await;
    found.into_iter().flatten().collect()
}
