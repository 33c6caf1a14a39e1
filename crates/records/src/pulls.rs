//! Decides whether a deployment must pull an image, by its policy and the cluster's last pull. Pure.
//!
//! Compose reads the time at which Docker last tagged the image. That would not do here: each deployment tags it, and
//! the next one may go through another node.

use std::collections::BTreeSet;
use std::time::Duration;

use flocker_base::{StoreId, WallTime};
use flocker_gossip::map::{Annotation, MapView};
use flocker_model::{ContainerSpec, PullPolicy};
use flocker_plan::model::Decode as _;

use crate::annotations::PULLED;

/// The record of an image that no service has is kept for this long, as its deployment may be under way.
const KEPT: Duration = Duration::from_secs(24 * 3600);

fn key(image: &str) -> String {
    blake3::hash(image.as_bytes()).to_hex()[..32].to_owned()
}

/// `None` if that time is in the future.
fn age(pulled: WallTime, now: WallTime) -> Option<Duration> {
    now.as_millis().checked_sub(pulled.as_millis()).map(Duration::from_millis)
}

/// The policy for a deployment at this time: a periodic one demands no pull until its period has passed.
pub fn policy(view: &MapView, container: &ContainerSpec, now: WallTime) -> PullPolicy {
    let last = PULLED.readable(view, &key(&container.image));
    // Another node's clock may be ahead, but must not put a pull off for more than a period.
    let distance = last.and_then(|(at, _)| age(at, now).or_else(|| age(now, at)));
    let is_fresh =
        distance.zip(container.options.pull_period()).is_some_and(|(age, max)| age < max);
    match container.options.pull_policy {
        PullPolicy::Always if is_fresh => PullPolicy::Missing,
        policy => policy,
    }
}

/// Whether a deployment through this node finds the image of the last demanded pull there.
pub fn is_pulled_on(view: &MapView, container: &ContainerSpec, node: StoreId) -> bool {
    let is_last =
        || PULLED.readable(view, &key(&container.image)).is_some_and(|(_, by)| by == node);
    container.options.pull_policy == PullPolicy::Always
        && (container.options.pull_period().is_none() || is_last())
}

/// Whether the image's pulls are recorded.
pub fn is_recorded(view: &MapView, image: &str) -> bool {
    PULLED.contains(view, &key(image))
}

/// Records a pull, and forgets those of images that are no longer used.
pub fn record(view: &MapView, image: &str, node: StoreId, now: WallTime) -> Vec<Annotation> {
    let containers = view.services().filter_map(|service| service.spec.engine.container());
    let used: BTreeSet<_> =
        containers.map(|it| it.image.as_str()).chain([image]).map(key).collect();
    let unused =
        PULLED.all(view).filter(|(key, (at, _))| !used.contains(key) && age(*at, now) > Some(KEPT));
    let removals = unused.map(|(key, _)| PULLED.remove(&key));
    removals.chain([PULLED.set(&key(image), &(now, node))]).collect()
}
