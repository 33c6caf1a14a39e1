//! Keeps an archive of each image on this node that a revision or a release needs and that could not be
//! pulled again, and gives it back to a Docker that has lost it.
//!
//! `docker image prune -a` deletes every image without a container, often on all nodes in the same minute.
//! A stopped container would not protect one, because `docker system prune -a` deletes those first.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use flocker_base::BootTime;
use flocker_engine::docker::images::archives::{Fallback, ImageArchives};
use flocker_engine::docker::registry::{self, short_name};
use flocker_gossip::map::MapView;
use flocker_gossip::model::{ContainerSpec, PullPolicy};
use flocker_releases_core::Retained;
use flocker_tasks::spawn_blocking;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use tokio_util::io::ReaderStream;
use tokio_util::sync::CancellationToken;

use super::cleanup::{UNUSED_GRACE, for_each_used, listed_name};
use crate::context::Context;
use crate::state::events::About;

/// The shortest time between two rounds. The arrival of an image changes the map, which starts one.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The longest, because nothing announces a prune.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_secs(600);
/// Each attempt on a full disk takes the free space down to the reserve for a while.
const FULL_DISK_RETRY_INTERVAL: Duration = Duration::from_secs(6 * 3600);
/// The registries that keep an image after its tag has moved on. One's own is often cleaned up, or runs
/// in this cluster.
const PUBLIC_REGISTRIES: [&str; 8] = [
    registry::DEFAULT,
    "gcr.io",
    "ghcr.io",
    "lscr.io",
    "mcr.microsoft.com",
    "public.ecr.aws",
    "quay.io",
    "registry.k8s.io",
];
const REGISTRY_TIMEOUT: Duration = Duration::from_secs(10);
/// How much of an archive is read or written at a time.
const CHUNK_BYTES: usize = 1 << 20;

/// Where an image could be pulled from.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Origin {
    /// It was built or loaded, may not be pulled, or is in no public registry.
    Local,
    /// One of Docker's official images, which need no login.
    Official,
    /// This reference, if the registry answers without a login. A login is not stored, or expires.
    Registry(String),
}

impl Origin {
    /// `None` for an image without a pin, whose name may come to mean another.
    fn of(container: &ContainerSpec) -> Option<Self> {
        let pin = container.pin.as_ref()?;
        let may_pull = pin.is_from_registry() && container.options.pull_policy != PullPolicy::Never;
        Some(match pin.digest.as_ref().filter(|_| may_pull) {
            None => Self::Local,
            Some(digest) if !PUBLIC_REGISTRIES.contains(&registry::of(digest)) => Self::Local,
            Some(digest) if !short_name(digest).contains('/') => Self::Official,
            Some(digest) => Self::Registry(digest.clone()),
        })
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Step {
    /// Saves the image, unless this reference can be pulled.
    Protect(Option<String>),
    Restore,
    Forget,
}

/// What each image needs. An unused one keeps its archive for as long as it is in Docker. Pure.
fn steps(
    used: &BTreeMap<String, Origin>,
    stored: &BTreeMap<String, Fallback>,
    in_docker: &BTreeSet<String>,
) -> Vec<(String, Step)> {
    let all = BTreeSet::from_iter(used.keys().chain(stored.keys()));
    let step =
        |image: &String| match (used.get(image), stored.get(image), in_docker.contains(image)) {
            (Some(Origin::Local), None | Some(Fallback::Registry), true) => {
                Some(Step::Protect(None))
            }
            (Some(Origin::Registry(digest)), None, true) => {
                Some(Step::Protect(Some(digest.clone())))
            }
            (Some(_), Some(Fallback::Archive(_)), false) => Some(Step::Restore),
            (None, Some(_), false) => Some(Step::Forget),
            _ => None,
        };
    all.into_iter().filter_map(|image| Some((image.clone(), step(image)?))).collect()
}

/// The images that this node is to protect if it has them.
fn used(view: &MapView, retained: &mut Retained) -> BTreeMap<String, Origin> {
    let mut all = BTreeMap::new();
    for_each_used(view, retained, |_, container| {
        let image = listed_name(&container.pinned_image());
        match Origin::of(container) {
            Some(Origin::Local) => drop(all.insert(image, Origin::Local)),
            Some(origin @ Origin::Registry(_)) => {
                all.entry(image).or_insert(origin);
            }
            _ => {}
        }
    });
    all
}

async fn on_disk<T: Send + 'static>(
    cx: &Context,
    work: impl FnOnce(ImageArchives) -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let archives = ImageArchives(cx.node.state_directory.join("images"));
    spawn_blocking(move || work(archives)).await?
}

pub(super) async fn run(cx: Arc<Context>, stop: CancellationToken) -> anyhow::Result<()> {
    Ok(stop.run_until_cancelled(Box::pin(maintain(&cx))).await.unwrap_or(Ok(()))?)
}

async fn maintain(cx: &Context) -> io::Result<()> {
    let mut retained = Retained::default();
    let mut retries = BTreeMap::<String, BootTime>::new();
    let mut last_used = BTreeMap::<String, BootTime>::new();
    let mut stored = sweep(cx).await?;
    loop {
        let view = cx.map_view();
        let used = used(&view, &mut retained);
        let has_images = !used.is_empty() || !stored.is_empty();
        retries.retain(|_, at| cx.now() < *at);
        if has_images
            && cx.docker.answers()
            && !cx.removed.is_set()
            && let Ok(tags) = cx.images.local.tags().await
        {
            let mut in_docker = BTreeSet::from_iter(tags.into_iter().map(|(name, _)| name));
            // The cleanup leaves some tags in Docker for good, such as those of a stopped container.
            last_used.retain(|image, _| stored.contains_key(image) && !used.contains_key(image));
            for image in stored.keys().filter(|image| !used.contains_key(*image)) {
                let since = *last_used.entry(image.clone()).or_insert_with(|| cx.now());
                if cx.now() >= since + UNUSED_GRACE {
                    in_docker.remove(image);
                }
            }
            for (image, step) in steps(&used, &stored, &in_docker) {
                if retries.contains_key(&image) {
                    continue;
                }
                if let Some(pause) = Box::pin(execute(cx, &image, step)).await {
                    retries.insert(image, cx.now() + pause);
                }
                stored = sweep(cx).await?;
            }
        }
        let has_changed = |_: &MapView| !Arc::ptr_eq(&view, &cx.map_view());
        let change = cx.next_round(POLL_INTERVAL, has_changed);
        if has_images {
            drop(tokio::time::timeout(CHECK_INTERVAL, change).await);
        } else {
            change.await;
        }
    }
}

/// Frees unused space, and returns what is stored.
async fn sweep(cx: &Context) -> io::Result<BTreeMap<String, Fallback>> {
    on_disk(cx, |archives| archives.sweep().and_then(|()| archives.list())).await
}

/// After a failure, returns the wait until the next attempt.
async fn execute(cx: &Context, image: &str, step: Step) -> Option<Duration> {
    let name = image.to_owned();
    match step {
        Step::Protect(digest) => {
            let error = protect(cx, image, digest).await.err()?;
            let text = format!(
                "{} cannot archive image {image}, so a prune there deletes it: {error}",
                cx.name
            );
            tracing::warn!("{text}");
            cx.events.add_news(cx.clock.wall(), "image.unprotected", About::Cluster(image), text);
            let is_full = error.kind() == io::ErrorKind::StorageFull;
            Some(if is_full { FULL_DISK_RETRY_INTERVAL } else { RETRY_INTERVAL })
        }
        Step::Restore => (!have_archived(cx, image).await).then_some(RETRY_INTERVAL),
        Step::Forget => {
            let removed = on_disk(cx, move |archives| archives.remove(&name)).await;
            removed.is_err().then_some(RETRY_INTERVAL)
        }
    }
}

async fn protect(cx: &Context, image: &str, digest: Option<String>) -> io::Result<()> {
    let name = image.to_owned();
    if let Some(digest) = digest {
        let asking = cx.images.local.ask_registry(&digest, None);
        if matches!(tokio::time::timeout(REGISTRY_TIMEOUT, asking).await, Ok(Ok(()))) {
            return on_disk(cx, move |archives| archives.rely_on_registry(&name)).await;
        }
    }
    let mut saved = pin!(cx.images.local.save_checked(image).await.map_err(io::Error::other)?);
    on_disk(cx, |archives| archives.begin()).await?;
    let mut chunk = Vec::new();
    while let Some(bytes) = saved.try_next().await? {
        chunk.extend_from_slice(&bytes);
        if chunk.len() >= CHUNK_BYTES {
            let full = std::mem::take(&mut chunk);
            on_disk(cx, move |archives| archives.append(&full)).await?;
        }
    }
    on_disk(cx, move |archives| archives.append(&chunk).and_then(|()| archives.commit(&name))).await
}

/// Loads an image from this node's archive unless Docker has it. Returns false without a usable archive.
pub async fn have_archived(cx: &Context, image: &str) -> bool {
    let name = listed_name(image);
    if !matches!(on_disk(cx, move |archives| archives.pieces(&name)).await, Ok(Some(_))) {
        return false;
    }
    let turn = cx.images.turn(image);
    let _turn = turn.lock().await;
    let is_here = cx.images.local.architecture_of(image).await.is_ok_and(|found| found.is_some());
    is_here || restore(cx, image).await
}

/// Loads an image from its archive, and returns whether that worked. The caller has the image's turn.
pub(super) async fn restore(cx: &Context, image: &str) -> bool {
    let name = listed_name(image);
    let loading = async {
        let Some(pieces) = on_disk(cx, move |archives| archives.pieces(&name)).await? else {
            return Ok(false);
        };
        let files = stream::iter(pieces).then(tokio::fs::File::open);
        let archive = files.map_ok(|file| ReaderStream::with_capacity(file, CHUNK_BYTES));
        cx.images.local.load(archive.try_flatten()).await.map_err(io::Error::other)?;
        io::Result::Ok(true)
    };
    match loading.await {
        Ok(false) => false,
        Ok(true) => {
            let text = format!("Docker on {} had lost image {image}; it is loaded again", cx.name);
            tracing::info!("{text}");
            cx.events.add(cx.clock.wall(), "image.restored", About::Cluster(image), text);
            true
        }
        Err(error) => {
            tracing::warn!(image, %error, "cannot load an image from its archive");
            false
        }
    }
}

#[cfg(test)]
mod tests {
    use flocker_gossip::model::ImagePin;

    use super::*;

    #[test]
    fn only_a_public_registrys_image_that_may_be_pulled_has_an_origin_there() {
        let private = Origin::Registry("anna/app@sha256:b".to_owned());
        for (digest, pull_policy, expected) in [
            (None, PullPolicy::default(), Origin::Local),
            // The containerd image store gives a built image its id as a digest.
            (Some("app@sha256:a"), PullPolicy::default(), Origin::Local),
            (Some("postgres@sha256:b"), PullPolicy::default(), Origin::Official),
            (Some("postgres@sha256:b"), PullPolicy::Never, Origin::Local),
            (Some("host.test/app@sha256:b"), PullPolicy::default(), Origin::Local),
            (Some("anna/app@sha256:b"), PullPolicy::default(), private),
        ] {
            let digest = digest.map(str::to_owned);
            let pin = ImagePin { id: "sha256:a".to_owned(), digest, ..ImagePin::default() };
            let mut container = ContainerSpec { pin: Some(pin), ..ContainerSpec::default() };
            container.options.pull_policy = pull_policy;
            assert_eq!(Origin::of(&container), Some(expected));
        }
    }

    #[test]
    fn an_image_is_archived_restored_and_forgotten_in_turn() {
        let local = || Some(Origin::Local);
        let remote = || Some(Origin::Registry("digest".to_owned()));
        let archive = || Some(Fallback::Archive(Vec::new()));
        for (origin, fallback, is_in_docker, expected) in [
            (local(), None, false, None),
            (local(), None, true, Some(Step::Protect(None))),
            (local(), Some(Fallback::Registry), true, Some(Step::Protect(None))),
            (local(), archive(), true, None),
            (local(), archive(), false, Some(Step::Restore)),
            (remote(), None, true, Some(Step::Protect(Some("digest".to_owned())))),
            (remote(), Some(Fallback::Registry), true, None),
            (remote(), Some(Fallback::Registry), false, None),
            (None, archive(), true, None),
            (None, archive(), false, Some(Step::Forget)),
        ] {
            let image = || "app:1".to_owned();
            let used = origin.map(|origin| (image(), origin)).into_iter().collect();
            let stored = fallback.map(|fallback| (image(), fallback)).into_iter().collect();
            let in_docker = is_in_docker.then(image).into_iter().collect();
            let step = steps(&used, &stored, &in_docker).pop().map(|(_, step)| step);
            assert_eq!(step, expected, "{used:?} {stored:?} {in_docker:?}");
        }
    }
}
