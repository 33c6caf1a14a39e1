//! Changes secrets as a part of an update, so that a rollback returns their values too.

use std::collections::BTreeSet;
use std::sync::Arc;

use flocker_agent::context::Context;
use flocker_agent::context::capabilities::{self, Capability};
use flocker_agent::context::error::of_map;
use flocker_agent::diagnosis::examination;
use flocker_api::{ApiError, ServiceState};
use flocker_base::ServiceId;
use flocker_gossip::map::{Annotation, Edit};
use flocker_gossip::model::{SecretSpec, ServiceSpec};
use flocker_manifest::Deployment;
use flocker_plan::deploy::project::unit;
use flocker_records::{held_secrets, saved_secrets, updates};

/// New values of secrets, with what a rollback of their readers needs.
pub struct SecretUpdate {
    edits: Vec<Edit>,
    annotations: Vec<Annotation>,
}

/// Whether a previous definition can keep its values. All nodes must agree on which of its instances are current.
pub(super) fn can_hold(cx: &Context) -> bool {
    capabilities::require(cx, Capability::Keeping).is_ok()
}

/// The update for a deployment, whose `changed` services get new definitions.
pub(super) async fn of_deployment(
    cx: &Arc<Context>,
    secrets: Vec<SecretSpec>,
    deployment: &Deployment,
    changed: &[ServiceSpec],
) -> SecretUpdate {
    let view = cx.map_view();
    let is_deployed =
        |old: &&ServiceSpec| deployment.services.iter().any(|draft| draft.name == *unit(old));
    let services = view.services().map(|listed| &listed.spec).filter(is_deployed);
    let services =
        services.map(|old| (old, changed.iter().find(|new| new.id == old.id).unwrap_or(old)));
    prepare(cx, secrets, services.collect()).await
}

/// The update for these services, each with its present and its next definition.
pub async fn prepare(
    cx: &Arc<Context>,
    secrets: Vec<SecretSpec>,
    mut services: Vec<(&ServiceSpec, &ServiceSpec)>,
) -> SecretUpdate {
    let reads = |service: &ServiceSpec, secret: &SecretSpec| {
        service.secrets.iter().any(|used| used.secret == secret.name)
    };
    let holders = if can_hold(cx) { services.as_slice() } else { &[] };
    let mut annotations = held_secrets::for_update(&cx.map_view(), &secrets, holders);
    let is_supported = capabilities::require(cx, Capability::SecretRollback).is_ok();
    services.retain(|(old, _)| {
        is_supported && !old.options().job && secrets.iter().any(|secret| reads(old, secret))
    });
    let broken = if services.is_empty() { BTreeSet::new() } else { broken(cx).await };
    let (view, mut edits) = (cx.map_view(), Vec::new());
    let is_stale = |saved: &saved_secrets::Saved| {
        updates::history(&view, saved.service)
            .first()
            .is_some_and(|oldest| saved.revision < oldest.number)
    };
    annotations.extend(saved_secrets::all(&view).filter(is_stale).map(|saved| saved.removal()));
    for (old, new) in services {
        let number = updates::fallback_number(&view, old);
        let changing = secrets.iter().filter(|secret| reads(old, secret));
        annotations.extend(
            changing.filter_map(|secret| saved_secrets::save(&view, old.id, number, &secret.name)),
        );
        // The update of a definition is recorded by the node that applies it.
        if updates::is_same(old, new) {
            let record =
                updates::update(&view, (old, new), !broken.contains(&old.id), cx.clock.wall());
            edits.push(Edit::PutProgress(Box::new(record)));
        }
    }
    edits.extend(secrets.into_iter().map(Edit::PutSecret));
    SecretUpdate { edits, annotations }
}

/// The services that do not work now, so that returning to their present state would not help.
async fn broken(cx: &Arc<Context>) -> BTreeSet<ServiceId> {
    use ServiceState::{Completed, Failed, Starting, Stopped, Unhealthy, Waiting};
    let services = examination::current_status(cx).await.services.into_iter();
    let broken = services.filter(|service| {
        matches!(service.state, Starting | Unhealthy | Stopped | Waiting | Completed | Failed)
    });
    broken.map(|service| service.id).collect()
}

impl SecretUpdate {
    pub fn write(self, cx: &Context) -> Result<(), ApiError> {
        if self.edits.is_empty() && self.annotations.is_empty() {
            return Ok(());
        }
        cx.map.edit_annotated(&self.edits, &self.annotations).map_err(|error| of_map(&error))
    }
}
