//! Fetches and inspects the images of a project before it is deployed: they may declare volumes.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use flocker_base::BootTime;
use flocker_base::sync::locked;
use flocker_gossip::model::{ContainerOptions, PullPolicy};
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Shared, join_all};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::registry_logins;
use crate::agent::context::Context;
use crate::agent::deploy::project::ImageVolumes;
use crate::agent::node::image_store::is_name;
use crate::agent::service::images;
use crate::api::ProjectRequest;
use crate::engine::docker::registry::Login;
use crate::manifest::Deployment;

/// How long one request waits for its images: half of what the API allows it.
const FETCH_DEADLINE: Duration = Duration::from_secs(30);
/// Time to inspect the images that are here.
const INSPECT_DEADLINE: Duration = Duration::from_secs(10);
/// Images that are fetched at the same time.
const MAX_FETCHES: usize = 4;
/// How long the outcome of a fetch is kept after a request has last asked for it.
const KEPT: Duration = Duration::from_secs(60);

type Fetch = Shared<BoxFuture<'static, Result<(), String>>>;

/// The fetches that outlast a request, each with the time when it was last asked for. The client repeats its
/// request until all have ended.
pub(crate) struct Fetches {
    all: Mutex<HashMap<String, (BootTime, Fetch)>>,
    turns: Arc<Semaphore>,
}

impl Default for Fetches {
    fn default() -> Self {
        Self { all: Mutex::default(), turns: Arc::new(Semaphore::new(MAX_FETCHES)) }
    }
}

fn wanted(deployment: &Deployment) -> BTreeMap<String, ContainerOptions> {
    let mut containers: Vec<_> =
        deployment.services.iter().filter_map(|it| it.engine.container()).collect();
    containers.sort_by_key(|it| it.options.pull_policy == PullPolicy::Always);
    containers
        .into_iter()
        .filter(|it| is_name(&it.image))
        .map(|it| (it.image.clone(), it.options.clone()))
        .collect()
}

impl Fetches {
    /// Brings a deployment's images to this node. Returns why each that failed did, or else the images that are
    /// still on their way.
    pub(super) async fn fetch(
        &self,
        cx: &Arc<Context>,
        request: &ProjectRequest,
    ) -> Result<BTreeMap<String, String>, Vec<String>> {
        let begin = |(image, options): (String, ContainerOptions)| {
            let (mut all, now) = (locked(&self.all), cx.now());
            all.retain(|_, (asked, fetch)| fetch.peek().is_none() || now - *asked < KEPT);
            let login = registry_logins::for_image(&request.logins, &image);
            let (asked, fetch) = all
                .entry(image.clone())
                .or_insert_with(|| (now, self.start(cx, image.clone(), options, login)));
            *asked = now;
            (image, fetch.clone())
        };
        let (images, fetches): (Vec<String>, Vec<Fetch>) =
            wanted(&request.project.deployment).into_iter().map(begin).unzip();
        let Ok(outcomes) = timeout(FETCH_DEADLINE, join_all(fetches.clone())).await else {
            let late = images.into_iter().zip(fetches).filter(|(_, fetch)| fetch.peek().is_none());
            return Err(late.map(|(image, _)| image).collect());
        };
        locked(&self.all).retain(|image, _| !images.contains(image));
        Ok(images
            .into_iter()
            .zip(outcomes)
            .filter_map(|(image, it)| Some((image, it.err()?)))
            .collect())
    }

    fn start(
        &self,
        cx: &Arc<Context>,
        image: String,
        options: ContainerOptions,
        login: Option<Login>,
    ) -> Fetch {
        let (tasks, cx, turns) = (cx.moves.tasks.clone(), Arc::clone(cx), Arc::clone(&self.turns));
        let fetch = async move {
            let _turn = turns.acquire().await;
            locked(&cx.images.logins).extend(login.map(|it| (image.clone(), it)));
            let pulled = match options.pull_policy {
                PullPolicy::Always => images::pull(&cx, &image, &options).await,
                PullPolicy::Missing | PullPolicy::Never => Ok(()),
            };
            let outcome = Box::pin(images::have_as(&cx, None, &image, &options)).await;
            locked(&cx.images.logins).remove(&image);
            outcome.map_err(|error| error.to_string()).and(pulled)
        };
        let fetch = fetch.boxed().shared();
        tasks.spawn(fetch.clone());
        fetch
    }
}

/// Gives an error to each image that was fetched but not inspected, so that the deployment warns of it.
pub(super) fn mark_uninspected(deployment: &Deployment, images: &mut ImageVolumes) {
    for image in wanted(deployment).into_keys() {
        images.entry(image).or_insert_with(|| Err("Docker did not answer".to_owned()));
    }
}

/// The `VOLUME` paths of those of a deployment's images that are here.
pub(super) async fn inspect(cx: &Context, deployment: &Deployment) -> ImageVolumes {
    let mut found = ImageVolumes::new();
    let all = async {
        for image in wanted(deployment).into_keys() {
            if let Ok(paths) = cx.images.local.volumes_of(&image).await {
                found.insert(image, Ok(paths));
            }
        }
    };
    drop(timeout(INSPECT_DEADLINE, all).await);
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::testing::TestCluster;
    use crate::api::ProjectOutcome;

    #[tokio::test]
    async fn an_image_that_is_fetched_but_not_inspected_gets_a_warning() {
        let mut cluster = TestCluster::with_containers(1).await;
        cluster.override_docker(0, |head| head.contains("/images/db/json").then_some((500, "{}")));
        let (node, done) = (&cluster.nodes[0], std::future::ready(Ok(())).boxed().shared());
        locked(&node.api.fetches.all).insert("db".to_owned(), (node.cx.now(), done));
        let outcome = cluster.try_up("services: {db: {image: db}}").await.unwrap().outcome;
        let ProjectOutcome::Deployed(reply) = outcome else { panic!("{outcome:?}") };
        assert!(reply.warnings.concat().contains("image db could not be inspected"), "{reply:?}");
    }
}
