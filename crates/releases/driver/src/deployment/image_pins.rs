//! Pins the images of a deployment by their ids, so that every node runs the same one.
//!
//! Nodes may hold different images under one tag. `choose` decides which of them is meant; it never
//! returns to an older image only because the deployment was made on a node that still has it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flocker_agent::context::Context;
use flocker_agent::context::capabilities::{self, Capability};
use flocker_agent::context::nodes::old_node;
use flocker_agent::context::rpc_client::call_peer;
use flocker_agent::node::image_store::is_name;
use flocker_agent::rpc::{Reply, Request};
use flocker_agent::service::images::have_archived;
use flocker_base::StoreId;
use flocker_engine::docker::images::ImageIdentity;
use flocker_gossip::model::{ContainerSpec, EngineKind, ImagePin, PullPolicy, ServiceSpec};
use flocker_manifest::{Deployment, ServiceDraft};
use flocker_plan::deploy::project::{is_same_command, unit};
use futures_util::{StreamExt as _, stream};

const ASK_TIMEOUT: Duration = Duration::from_secs(6);
const MAX_NODES_ASKED: usize = 64;
/// The most images in one request.
const MAX_IMAGES: usize = 50;

/// Those of these images that this node has. With `tag` each is given the name of its pin.
pub async fn own(cx: &Context, images: &[String], tag: bool) -> Vec<(String, ImagePin)> {
    let mut found = Vec::new();
    for image in images.iter().filter(|it| is_name(it) && cx.docker.answers()).take(MAX_IMAGES) {
        // Docker may have been pruned a moment ago.
        Box::pin(have_archived(cx, image)).await;
        let Ok(Some(details)) = cx.images.local.details(image).await else { continue };
        let created = details.identity.created_ms();
        let ImageIdentity { id, architecture, mut digest, .. } = details.identity;
        if id.is_empty() {
            continue;
        }
        if image.contains('@') {
            digest = Some(image.clone());
        } else if details.is_pulled {
            digest = digest.map(|digest| ImagePin::confirmed(&digest, &id));
        }
        let pin = ImagePin { id, architecture, digest, created, source: Some(cx.me) };
        if !tag || cx.images.local.tag(&pin.id, &pin.name(image)).await.is_ok() {
            found.push((image.clone(), pin));
        }
    }
    found
}

/// As [`own`], on any node.
pub async fn ask(
    cx: &Context,
    node: StoreId,
    images: &[String],
    tag: bool,
) -> Vec<(String, ImagePin)> {
    let mut found = Vec::new();
    for some in images.chunks(MAX_IMAGES) {
        let request = Request::Images { images: some.to_vec(), tag };
        if node == cx.me {
            found.extend(own(cx, some, tag).await);
        } else if let Ok(Reply::Images(pins)) = call_peer(cx, node, &request, ASK_TIMEOUT).await {
            found.extend(pins);
        }
    }
    found
}

/// Whether a container's image can be pulled, or a live node has it.
pub(super) async fn is_available(cx: &Context, container: &ContainerSpec) -> bool {
    if container.pin.as_ref().is_none_or(ImagePin::is_from_registry) {
        return true;
    }
    let image = [container.pinned_image()];
    for node in [cx.me].into_iter().chain(cx.live_peers()) {
        if !ask(cx, node, &image, false).await.is_empty() {
            return true;
        }
    }
    false
}

/// Chooses among the images that nodes have under one tag. In this order:
///
/// 1. at the first deployment, or if the node `me` has made a demanded pull, the image of that node;
/// 2. an image that was created since `before` was pinned;
/// 3. the image that has replaced `before` on the node from which that came;
/// 4. `before`.
fn choose(
    me: StoreId,
    found: &[&ImagePin],
    before: Option<&ImagePin>,
    container: &ContainerSpec,
    has_pulled: bool,
) -> Option<ImagePin> {
    let on = |node| found.iter().copied().find(|it| it.source == node);
    let newest = found.iter().copied().max_by_key(|it| (it.created, it.source == Some(me)));
    let built = container.pin.as_ref().and_then(|built| found.iter().find(|it| it.id == built.id));
    let pulled = on(Some(me)).filter(|_| has_pulled);
    let chosen = built.copied().or(pulled).or_else(|| match before {
        None => on(Some(me)).or(newest),
        Some(before) => {
            let fits = |it: &&ImagePin| it.architecture == before.architecture;
            let newer = found.iter().copied().filter(fits).filter(|it| it.created > before.created);
            newer.max_by_key(|it| it.created).or_else(|| on(before.source)).or(Some(before))
        }
    })?;
    Some(before.filter(|before| is_same_image(before, chosen)).cloned().unwrap_or_else(|| {
        let seen = newest.into_iter().chain(before).map(|it| it.created).max();
        // A copy from a peer has lost its digest.
        let digest = chosen.digest.clone().or_else(|| {
            found
                .iter()
                .filter(|other| other.id == chosen.id)
                .find_map(|other| other.digest.clone())
        });
        ImagePin { created: seen.unwrap_or_default(), digest, ..chosen.clone() }
    }))
}

/// Docker's two image stores give one image different ids, but the same registry digest.
fn is_same_image(a: &ImagePin, b: &ImagePin) -> bool {
    let hash = |pin: &ImagePin| Some(pin.digest.as_ref()?.rsplit_once('@')?.1.to_owned());
    a.id == b.id || (hash(a).is_some() && hash(a) == hash(b) && a.architecture == b.architecture)
}

/// The pinned name that the command line has given to the image that it has built.
pub(super) fn built_name(container: &ContainerSpec) -> Option<String> {
    let pin = container.pin.as_ref()?;
    (pin.architecture.is_empty() && !pin.id.is_empty()).then(|| pin.name(&container.image))
}

/// Lists a built image under its tag, if the build of another project has taken that.
fn add_build(surveyed: &mut Vec<(String, ImagePin)>, container: &ContainerSpec) {
    let (Some(name), Some(built)) = (built_name(container), &container.pin) else { return };
    let under = |name: &str| {
        let found = surveyed.iter().find(|(own, pin)| own == name && pin.id == built.id);
        found.map(|(_, pin)| pin.clone())
    };
    if let (None, Some(pin)) = (under(&container.image), under(&name)) {
        surveyed.push((container.image.clone(), pin));
    }
}

/// What the live nodes have under a deployment's tags, and under the pinned names of their deployed versions.
async fn survey(cx: &Context, deployment: &Deployment) -> Vec<(String, ImagePin)> {
    let pins_digests = capabilities::require(cx, Capability::Images).is_ok();
    let containers: Vec<&ContainerSpec> =
        deployment.services.iter().filter_map(|draft| draft.engine.container()).collect();
    let mut images: BTreeSet<_> =
        containers.iter().map(|container| container.image.clone()).collect();
    images.retain(|image| pins_digests || !image.contains('@'));
    for container in cx.map_view().services().filter_map(|service| service.spec.engine.container())
    {
        if images.contains(&container.image) {
            images.insert(container.pinned_image());
        }
    }
    images.extend(containers.iter().copied().filter_map(built_name));
    let images = Vec::from_iter(images);
    // Release 0.1 would run the tag all the same, and disagree about what is up to date.
    let nodes = cx.live_peers().into_iter().chain([cx.me]).filter(|_| old_node(cx).is_none());
    let answers = stream::iter(nodes.collect::<Vec<_>>()).map(|node| ask(cx, node, &images, false));
    let mut surveyed = answers.buffer_unordered(MAX_NODES_ASKED).concat().await;
    for container in containers {
        add_build(&mut surveyed, container);
    }
    surveyed
}

/// The images under a tag. A copy of the deployed one gets the id of its pin, which in another image
/// store it does not have.
fn tagged(
    surveyed: &[(String, ImagePin)],
    image: &str,
    deployed: Option<&ImagePin>,
) -> Vec<ImagePin> {
    let named =
        |name: String| surveyed.iter().filter(move |(own, _)| *own == name).map(|(_, pin)| pin);
    let mut found: Vec<_> = named(image.to_owned()).cloned().collect();
    let Some(deployed) = deployed else { return found };
    for pin in &mut found {
        if named(deployed.name(image)).any(|copy| copy.id == pin.id) {
            pin.id.clone_from(&deployed.id);
        }
    }
    found
}

/// Whether a service runs as this draft says, but was deployed before its image could be pinned.
fn is_unchanged_without_pin(draft: &ServiceDraft, old: &ServiceSpec) -> bool {
    let is_plain =
        |it: &ContainerSpec| it.pin.is_none() && it.options.pull_policy != PullPolicy::Always;
    [&draft.engine, &old.engine].iter().all(|it| it.container().is_some_and(is_plain))
        && is_same_command(draft, old)
}

/// Keeps only the newest of the images. Returns whether it has replaced another of its architecture.
fn keep_newest(found: &mut Vec<&ImagePin>) -> bool {
    let Some(newest) = found.iter().copied().max_by_key(|it| it.created) else { return false };
    let replaces =
        |it: &&ImagePin| it.architecture == newest.architecture && it.created < newest.created;
    let is_new = found.iter().any(replaces);
    found.retain(|it| it.id == newest.id);
    is_new
}

/// Sets the pin of each container whose image some node has. Returns warnings.
pub async fn pin(cx: &Context, deployment: &mut Deployment, is_plan: bool) -> Vec<String> {
    pin_with(cx, deployment, is_plan, false).await
}

/// The pin of a container whose image a takeover has chosen. That of a build has only an id.
pub fn kept(engine: &EngineKind) -> Option<&ImagePin> {
    engine.container()?.pin.as_ref().filter(|pin| !pin.architecture.is_empty())
}

/// As [`pin`]. With `keeps`, it leaves the [`kept`] images.
pub(super) async fn pin_with(
    cx: &Context,
    deployment: &mut Deployment,
    is_plan: bool,
    keeps: bool,
) -> Vec<String> {
    let surveyed = survey(cx, deployment).await;
    let (view, mut warnings) = (cx.map_view(), BTreeSet::new());
    let names: Vec<_> = deployment.services.iter().map(|it| it.name.clone()).collect();
    let mut to_tag: BTreeMap<StoreId, BTreeSet<String>> = BTreeMap::new();
    for draft in &mut deployment.services {
        let all = || view.services().map(|it| &it.spec);
        let old = all().find(|it| *unit(it) == draft.name);
        let is_unpinned = old.is_some_and(|it| is_unchanged_without_pin(draft, it));
        let is_kept = keeps && kept(&draft.engine).is_some();
        let EngineKind::Container(container) = &mut draft.engine else { continue };
        let image = container.image.clone();
        if let Some(pin) = container.pin.as_mut().filter(|_| is_kept) {
            // What other nodes have now must not pass for an update at the next deployment.
            let others = surveyed.iter().filter(|(name, _)| *name == image);
            pin.created = others.map(|(_, other)| other.created).fold(pin.created, u64::max);
            continue;
        }
        // A new service follows the others with its image, first those of its own deployment.
        let before =
            old.into_iter().chain(all().filter(|it| names.contains(unit(it)))).chain(all());
        let before = before.filter_map(|it| it.engine.container()).filter(|it| it.image == image);
        let before = before.filter_map(|it| it.pin.as_ref()).next();
        let found = tagged(&surveyed, &image, before);
        let mut found = Vec::from_iter(&found);
        // A pin restarts it, which only a new image justifies.
        let is_exempt = old_node(cx).is_some() || (is_unpinned && !keep_newest(&mut found));
        let has_pulled = flocker_records::pulls::is_pulled_on(&view, container, cx.me);
        let built = built_name(container);
        container.pin = choose(cx.me, &found, before, container, has_pulled).filter(|_| !is_exempt);
        let Some(pin) = &container.pin else { continue };
        let same = surveyed.iter().filter(|(name, found)| *name == image && found.id == pin.id);
        for node in same.filter_map(|(_, found)| found.source) {
            to_tag.entry(node).or_default().insert(image.clone());
        }
        let differs = |own: &&ImagePin| own.source == Some(cx.me) && !is_same_image(own, pin);
        if built != Some(pin.name(&image)) && found.iter().any(differs) {
            warnings.insert(format!(
                "image {image} on {} differs from the deployed one ({}) and is not newer: to \
                 deploy it, give it another tag",
                cx.name,
                pin.short_id()
            ));
        }
    }
    let to_tag: Vec<_> = to_tag.into_iter().filter(|_| !is_plan).collect();
    let tag = |(node, images): (StoreId, BTreeSet<String>)| async move {
        ask(cx, node, &Vec::from_iter(images), true).await
    };
    stream::iter(to_tag).map(tag).buffer_unordered(MAX_NODES_ASKED).count().await;
    warnings.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn image(node: u8, id: &str, created: u64) -> ImagePin {
        let source = Some(StoreId::from_bytes([node; 16]));
        ImagePin { id: id.to_owned(), created, source, ..ImagePin::default() }
    }

    fn deploy(on: u8, found: &[ImagePin], before: Option<&ImagePin>) -> ImagePin {
        let (me, found) = (StoreId::from_bytes([on; 16]), Vec::from_iter(found));
        choose(me, &found, before, &ContainerSpec::default(), false).expect("a pin")
    }

    #[test]
    fn a_new_image_under_the_same_tag_is_deployed_from_any_node_and_stays() {
        let first = deploy(1, &[image(1, "old", 10)], None);
        let found = [image(1, "old", 10), image(2, "new", 20), image(3, "old", 10)];
        let second = deploy(1, &found, Some(&first));
        assert_eq!(second.id, "new");
        for node in 1..=3 {
            assert_eq!(deploy(node, &found, Some(&second)), second);
        }
        assert_eq!(deploy(1, &found[..1], Some(&second)), second, "its node is down");
    }

    #[test]
    fn one_digest_is_one_image_in_either_image_store() {
        let pulled = |id| ImagePin { digest: Some("app@sha256:1".to_owned()), ..image(1, id, 10) };
        let first = deploy(1, &[pulled("config")], None);
        assert_eq!(deploy(1, &[pulled("manifest")], Some(&first)), first);
    }

    #[test]
    fn a_tag_that_is_moved_back_is_followed_and_stays() {
        let first = deploy(1, &[image(1, "new", 20)], None);
        let found = [image(1, "old", 10), image(2, "new", 20)];
        let second = deploy(1, &found, Some(&first));
        assert_eq!(second.id, "old");
        assert_eq!(deploy(2, &found, Some(&second)), second);
    }

    #[test]
    fn a_copy_of_a_built_image_in_the_other_store_is_the_deployed_image() {
        let first = deploy(1, &[image(1, "aa", 10)], None);
        let surveyed =
            [("app".to_owned(), image(1, "bb", 10)), (first.name("app"), image(2, "bb", 10))];
        assert_eq!(deploy(1, &tagged(&surveyed, "app", Some(&first)), Some(&first)), first);
    }

    #[test]
    fn a_copy_gets_the_digest_of_the_node_that_pulled_it() {
        let unconfirmed = ImagePin { digest: Some("app@aa".to_owned()), ..image(2, "aa", 10) };
        assert!(!unconfirmed.is_from_registry());
        let pulled = ImagePin { digest: Some(ImagePin::confirmed("app@aa", "aa")), ..unconfirmed };
        let pin = deploy(1, &[image(1, "aa", 10), pulled], None);
        assert!(pin.is_from_registry());
        assert_eq!(pin.name("app:1@sha256:00"), "app:1-aa");
    }

    #[test]
    fn an_image_from_a_client_is_replaced_only_by_a_later_one() {
        let sent = ImagePin { source: None, ..image(1, "ran", 20) };
        assert_eq!(deploy(1, &[image(1, "namesake", 20)], Some(&sent)), sent);
        assert_eq!(deploy(1, &[image(1, "later", 30)], Some(&sent)).id, "later");
    }
}
