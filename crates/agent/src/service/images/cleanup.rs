//! Removes the images that no service can return to. It only removes tags, without force, so Docker keeps an
//! image that has a container or another tag. The user's tag stays on the node that an image came from,
//! unless it is the default name of a build whose project is purged.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flocker_base::{BootTime, ServiceId, StoreId};
use flocker_engine::docker::registry::short_name;
use flocker_gossip::map::MapView;
use flocker_gossip::model::ContainerSpec;
use flocker_protocol::image::PRIVATE_REGISTRY;
use flocker_records::updates;
use flocker_releases_core::Retained;
use tokio_util::sync::CancellationToken;

use crate::context::Context;

/// The time between two checks while the map changes or an image is waiting for its removal.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How long the image of an expired revision is kept: a service and its history may arrive separately.
const EXPIRED_GRACE: Duration = Duration::from_secs(4);
/// How long any other unused image is kept: a deployment or a restore may be about to use it.
pub(super) const UNUSED_GRACE: Duration = Duration::from_secs(24 * 3600);
const RETRY_INTERVAL: Duration = Duration::from_secs(300);
/// The time between two searches for tags that became unused while no agent ran.
const SEARCH_INTERVAL: Duration = Duration::from_secs(3600);

/// The images of [`for_each_used`].
#[derive(Debug, Default)]
struct Used {
    /// By pinned name: a service that uses it, and the user's tag unless the image came from this node.
    pinned: BTreeMap<String, (ServiceId, Option<String>)>,
    tags: BTreeSet<String>,
    services: BTreeSet<ServiceId>,
    projects: BTreeSet<String>,
    /// The project of each name that a service's build would have by default.
    default_tags: BTreeMap<String, String>,
    built: Built,
}

/// By pinned name: the project and the tag of each image that has its build's default name.
type Built = BTreeMap<String, (String, String)>;

/// A name as Docker lists it.
pub(super) fn listed_name(image: &str) -> String {
    let has_tag = image.rsplit('/').next().is_some_and(|last| last.contains(':'));
    format!("{}{}", short_name(image), if has_tag { "" } else { ":latest" })
}

/// Visits the containers of all current and earlier revisions, and of the releases that must stay available.
pub(super) fn for_each_used(
    view: &MapView,
    retained: &mut Retained,
    mut visit: impl FnMut(ServiceId, &ContainerSpec),
) {
    let current = super::definitions(view);
    let earlier = view.services().flat_map(|service| updates::history(view, service.id));
    let earlier = earlier.map(|revision| &revision.spec).chain(retained.read(view));
    for service in current.iter().map(|spec| &**spec).chain(earlier) {
        if let Some(container) = service.engine.container() {
            visit(service.id, container);
        }
    }
}

impl Used {
    fn of(view: &MapView, me: StoreId, retained: &mut Retained) -> Self {
        let projects = view.projects().map(|project| project.name.to_string()).collect();
        let mut used = Self { projects, ..Self::default() };
        for project in view.projects().map(|listed| &listed.spec) {
            for key in project.services.keys() {
                let tag = format!("{}-{key}:latest", project.name);
                used.default_tags.insert(tag, project.name.to_string());
            }
        }
        for_each_used(view, retained, |service, container| used.add(service, container, me));
        used
    }

    fn add(&mut self, service: ServiceId, container: &ContainerSpec, me: StoreId) {
        let (tag, name) = (listed_name(&container.image), listed_name(&container.pinned_image()));
        self.services.insert(service);
        self.tags.extend([tag.clone(), name.clone()]);
        if let Some(pin) = &container.pin {
            if let Some(project) = self.default_tags.get(&tag.replace(['_', '.'], "-")) {
                self.built.insert(name.clone(), (project.clone(), tag.clone()));
            }
            let (_, copy) = self.pinned.entry(name).or_insert((service, Some(tag)));
            copy.take_if(|_| pin.source.is_none_or(|source| source == me));
        }
    }
}

/// Decides when each tag is removed. Pure.
#[derive(Debug, Default)]
struct Collector {
    used: Used,
    /// By pinned name: when it is removed, and the tag to remove with it.
    unused: BTreeMap<String, (BootTime, Option<String>)>,
}

impl Collector {
    fn update(&mut self, now: BootTime, mut used: Used) {
        // A project's record no longer has its services by the time that it goes.
        used.built.append(&mut self.used.built);
        for (name, (service, tag)) in std::mem::replace(&mut self.used, used).pinned {
            let has_expired = self.used.services.contains(&service);
            let entry =
                if has_expired { (now + EXPIRED_GRACE, tag) } else { (now + UNUSED_GRACE, None) };
            self.unused.insert(name, entry);
        }
        self.unused.retain(|name, _| !self.used.tags.contains(name));
        let Used { built, projects, tags, .. } = &mut self.used;
        built.retain(|name, _| tags.contains(name) || self.unused.contains_key(name));
        for (name, (project, tag)) in &*built {
            if let Some((_, with)) = self.unused.get_mut(name)
                && !projects.contains(project)
            {
                *with = Some(tag.clone());
            }
        }
    }

    /// Takes note of a tag in Docker. It is a pin if it ends in its image's id, in a repository that has pins.
    /// A project's private images go with the project.
    fn found(&mut self, now: BootTime, name: &str, id: &str) {
        let Some((repository, tag)) = name.rsplit_once(':') else { return };
        let is_pin = tag.rsplit('-').next() == id.trim_start_matches("sha256:").get(..12);
        let mut pins = self.used.pinned.keys().filter_map(|pin| pin.rsplit_once(':'));
        let is_ownerless = match Vec::from_iter(repository.split('/'))[..] {
            [PRIVATE_REGISTRY, project, _, ..] => !self.used.projects.contains(project),
            _ => false,
        };
        let is_ours = is_ownerless || (is_pin && pins.any(|(own, _)| own == repository));
        if is_ours && !self.used.tags.contains(name) {
            self.unused.entry(name.to_owned()).or_insert((now + UNUSED_GRACE, None));
        }
    }

    /// The next tags to remove. They are due again later, unless the caller forgets them.
    fn due(&mut self, now: BootTime) -> Option<(String, Option<String>)> {
        let (name, (at, tag)) = self.unused.iter_mut().find(|(_, (at, _))| *at <= now)?;
        *at = now + RETRY_INTERVAL;
        Some((name.clone(), tag.clone().filter(|tag| !self.used.tags.contains(tag))))
    }
}

pub(super) async fn run(cx: Arc<Context>, stop: CancellationToken) -> anyhow::Result<()> {
    stop.run_until_cancelled(Box::pin(collect(&cx))).await;
    Ok(())
}

async fn collect(cx: &Context) {
    let (mut seen, mut next_search) = (cx.map_view(), cx.now() + RETRY_INTERVAL);
    let mut retained = Retained::default();
    let used = Used::of(&seen, cx.me, &mut retained);
    let mut collector = Collector { used, ..Collector::default() };
    loop {
        let view = cx.map_view();
        if !Arc::ptr_eq(&seen, &view) {
            collector.update(cx.now(), Used::of(&view, cx.me, &mut retained));
            seen = view;
        }
        if cx.docker.answers() && !cx.removed.is_set() {
            if let Some((name, tag)) = collector.due(cx.now()) {
                match Box::pin(remove(cx, &name, tag.as_deref())).await {
                    Ok(()) => drop(collector.unused.remove(&name)),
                    Err(why) => {
                        tracing::debug!(image = name, why, "an unused image is kept for now");
                    }
                }
                continue;
            }
            if cx.now() >= next_search {
                next_search = cx.now() + SEARCH_INTERVAL;
                for (name, id) in cx.images.local.tags().await.unwrap_or_default() {
                    collector.found(cx.now(), &name, &id);
                }
            }
        }
        let has_work =
            |_: &MapView| !Arc::ptr_eq(&seen, &cx.map_view()) || !collector.unused.is_empty();
        // The search is due by time alone, and may be late.
        let _in_time =
            tokio::time::timeout(RETRY_INTERVAL, cx.next_round(POLL_INTERVAL, has_work)).await;
    }
}

async fn remove(cx: &Context, name: &str, tag: Option<&str>) -> Result<(), String> {
    let local = &cx.images.local;
    let Some(image) = local.identify(name).await? else { return Ok(()) };
    if let Some(tag) = tag
        && local.identify(tag).await?.is_some_and(|tagged| tagged.id == image.id)
    {
        local.untag(tag).await?;
    }
    local.untag(name).await?;
    tracing::info!(image = name, "removed an image that no revision uses");
    Ok(())
}

#[cfg(test)]
mod tests {
    use flocker_gossip::model::ImagePin;

    use super::*;

    const START: BootTime = BootTime::ZERO;

    /// One service's revisions as node 1 sees them: the tag, a digit of the id, and the node that it came from.
    fn used(revisions: &[(&str, &str, u8)]) -> Used {
        let (mut used, node) = (Used::default(), |number| StoreId::from_bytes([number; 16]));
        for (image, digit, source) in revisions {
            let pin = Some(ImagePin {
                id: digit.repeat(64),
                source: Some(node(*source)),
                ..ImagePin::default()
            });
            let container =
                ContainerSpec { image: (*image).to_owned(), pin, ..ContainerSpec::default() };
            used.add(ServiceId::from_bytes([1; 16]), &container, node(1));
        }
        used
    }

    fn removed(collector: &mut Collector, after: Duration) -> Vec<String> {
        let due = std::iter::from_fn(|| collector.due(START + after));
        due.flat_map(|(name, tag)| [name].into_iter().chain(tag)).collect()
    }

    #[test]
    fn an_expired_revision_loses_its_pin_and_the_unused_tag_of_a_copy() {
        let mut collector = Collector::default();
        collector.update(START, used(&[("app:1", "a", 1), ("app:2", "b", 2), ("app", "c", 2)]));
        collector.update(START, used(&[("docker.io/library/app:latest", "d", 2)]));
        assert!(removed(&mut collector, Duration::ZERO).is_empty());
        assert_eq!(
            removed(&mut collector, EXPIRED_GRACE),
            ["app:1-aaaaaaaaaaaa", "app:2-bbbbbbbbbbbb", "app:2", "app:cccccccccccc"]
        );
    }

    #[test]
    fn a_removed_service_keeps_its_images_for_a_day_and_regains_them() {
        let mut collector = Collector::default();
        collector.update(START, used(&[("app:1", "a", 2), ("app:2", "b", 2)]));
        collector.update(START, used(&[]));
        assert!(removed(&mut collector, SEARCH_INTERVAL).is_empty());
        collector.update(START, used(&[("app:2", "b", 2)]));
        assert_eq!(removed(&mut collector, UNUSED_GRACE), ["app:1-aaaaaaaaaaaa"]);
    }

    #[test]
    fn the_default_tag_of_a_build_goes_only_with_its_project() {
        let shop = || Used { projects: ["shop".to_owned()].into(), ..Used::default() };
        for (image, is_purged, count) in
            [("shop-web", true, 2), ("shop-web", false, 1), ("shop-tools", true, 1)]
        {
            let node = StoreId::from_bytes([1; 16]);
            let pin = ImagePin { id: "a".repeat(64), source: Some(node), ..ImagePin::default() };
            let container = ContainerSpec {
                image: image.to_owned(),
                pin: Some(pin),
                ..ContainerSpec::default()
            };
            let mut used = shop();
            used.default_tags.insert("shop-web:latest".to_owned(), "shop".to_owned());
            used.add(ServiceId::from_bytes([1; 16]), &container, node);
            let mut collector = Collector { used, ..Collector::default() };
            collector.update(START, shop());
            collector.update(START, if is_purged { Used::default() } else { shop() });
            assert_eq!(removed(&mut collector, UNUSED_GRACE).len(), count, "{image}");
        }
    }

    #[test]
    fn a_search_finds_the_private_images_of_projects_that_are_gone() {
        let mut collector = Collector::default();
        let projects = ["shop".to_owned()].into();
        collector.update(START, Used { projects, ..used(&[("flocker.invalid/old/used", "a", 2)]) });
        for name in ["shop/web", "old/web", "old/used", "ambassador"] {
            collector.found(START, &format!("flocker.invalid/{name}:latest"), "sha256:0");
        }
        assert_eq!(removed(&mut collector, UNUSED_GRACE), ["flocker.invalid/old/web:latest"]);
    }

    #[test]
    fn a_search_finds_only_unused_pins_of_deployed_repositories() {
        let mut collector = Collector::default();
        collector.update(START, used(&[("docker.io/library/app", "a", 1)]));
        for name in [
            "app:aaaaaaaaaaaa",
            "app:1-aaaaaaaaaaaa",
            "app:0123456789ab",
            "app:1",
            "other:aaaaaaaaaaaa",
        ] {
            collector.found(START, name, &format!("sha256:{}", "a".repeat(64)));
        }
        assert_eq!(removed(&mut collector, UNUSED_GRACE), ["app:1-aaaaaaaaaaaa"]);
    }
}
