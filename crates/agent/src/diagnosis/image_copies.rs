//! What status, deployments, drains and removals do about an image that is on too few nodes.

use std::collections::BTreeMap;
use std::time::Duration;

use flocker_api::ApiError;
use flocker_base::sync::locked;
use flocker_base::{BootTime, Name, StoreId};
use flocker_documents::finding::{Finding, Kind};
use flocker_gossip::model::{NodeAttribute, PlacementRules, ServiceSpec};
use flocker_placement::images::{ARCHITECTURE_LABEL, ImageState};

use crate::context::Context;
use crate::context::capabilities::{self, Capability};
use crate::context::images::{Copies, copies};

/// Copies are missing for this long before status reports it, unless a node has failed to get one.
const GRACE: Duration = Duration::from_secs(20);
/// The longest that a deployment waits for copies once its services are ready.
const MAX_WAIT: Duration = Duration::from_secs(60);
/// The time that is left for the reply to reach a client that waits.
const REPLY_MARGIN: Duration = Duration::from_secs(2);

fn is_being_copied(image: &Copies<'_>) -> bool {
    image.missing.iter().any(|node| image.states.get(node) != Some(&ImageState::Failed))
}

/// One warning for each image that would not outlast the failures that the cluster does.
pub(super) fn findings(cx: &Context) -> Vec<Finding> {
    let view = cx.map_view();
    let mut found = BTreeMap::new();
    for image in copies(cx, &view) {
        let Some(problem) = problem(cx, &image) else { continue };
        let name = &image.container.image;
        let service = &image.service.name;
        let held = image.states.iter().filter(|(_, state)| **state == ImageState::Held);
        let text = format!("image {name} of service {service} {problem}");
        let finding = Finding::warning(Kind::ImageCopies.of_item(name), text)
            .caused_by(image.missing.iter().map(|node| Kind::DiskFull.of_node(&cx.name_of(*node))))
            .caused_by(held.map(|(node, _)| Kind::NodeDown.of_node(&cx.name_of(*node))))
            .caused_by([Kind::ServiceDown.of_service(service)]);
        found.entry(name).or_insert(Finding { is_transient: is_being_copied(&image), ..finding });
    }
    found.into_values().collect()
}

fn problem(cx: &Context, image: &Copies<'_>) -> Option<String> {
    let names = |nodes: &[StoreId]| {
        let mut names: Vec<_> = nodes.iter().map(|node| cx.name_of(*node).to_string()).collect();
        names.sort();
        names.join(", ")
    };
    if image.missing.is_empty() {
        let is_alone = image.holders.len() == 1 && !image.service.options().pinned;
        let foreign = image.foreign.as_ref().filter(|_| is_alone)?;
        return Some(format!(
            "runs only on {}: it does not exist for {foreign}",
            names(&image.holders)
        ));
    }
    let holders = names(&image.holders);
    let missing = names(&image.missing);
    if is_being_copied(image) {
        let since = *locked(&cx.images.short_since).get(&image.container.pinned_image())?;
        (cx.now().saturating_since(since) >= GRACE)
            .then(|| format!("is on too few nodes: it has not reached {missing} yet"))
    } else if holders.is_empty() {
        Some("is on no live node: build, load or pull it on any node, and deploy again".to_owned())
    } else {
        Some(format!("is only on {holders}: {missing} cannot get it; 'flocker events' says why"))
    }
}

/// Waits while the images of these services are being copied. Status reports what is left after that.
pub async fn wait(cx: &Context, services: &[ServiceSpec], deadline: BootTime) {
    let deadline = deadline.min(cx.now() + MAX_WAIT);
    let is_awaited = |image: &Copies<'_>| {
        is_being_copied(image) && services.iter().any(|service| service.id == image.service.id)
    };
    let are_copied = || (!copies(cx, &cx.map_view()).iter().any(is_awaited)).then_some(());
    cx.cluster_changes()
        .until(deadline.saturating_since(cx.now() + REPLY_MARGIN), are_copied)
        .await;
}

/// The services whose images only `leaving` nodes have, though another node could. Each comes with one holder.
pub fn last_copies(cx: &Context, leaving: &[StoreId]) -> Vec<(Name, StoreId)> {
    let view = cx.map_view();
    let all = copies(cx, &view).into_iter().filter_map(|image| {
        let holder =
            leaving.iter().find(|node| image.states.get(*node) == Some(&ImageState::Held))?;
        let stays = |node: &StoreId| !leaving.contains(node);
        let is_last = !image.holders.iter().any(stays) && image.missing.iter().any(stays);
        is_last.then(|| (image.service.name.clone(), *holder))
    });
    all.collect()
}

/// Older agents do not know the built-in label, unless an operator has set it.
pub fn check_architecture_rules(cx: &Context, rules: &PlacementRules) -> Result<(), ApiError> {
    let view = cx.map_view();
    let matched = rules.constraints.iter().chain(&rules.prefer).map(|rule| &rule.attribute);
    let is_built_in = matched.chain(&rules.spread).any(|attribute| {
        matches!(attribute, NodeAttribute::Label(key)
            if key.as_str() == ARCHITECTURE_LABEL
                && view.nodes().all(|node| !node.spec.labels.contains_key(key)))
    });
    if is_built_in { capabilities::require(cx, Capability::Images) } else { Ok(()) }
}
