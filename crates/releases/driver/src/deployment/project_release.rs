//! Turns the plan of a project's deployment into a release.

use std::collections::BTreeMap;
use std::sync::Arc;

use flocker_agent::context::operation::Operation;
use flocker_agent::secrets;
use flocker_api::{ApiError, Change, ChangeKind, ChangedRecord, DeployReply};
use flocker_base::Name;
use flocker_gossip::map::MapView;
use flocker_gossip::model::{ProjectSpec, RouteKey, ServiceSpec, UpdatePolicy};
use flocker_manifest::Deployment;
use flocker_manifest::route::rules::inherits;
use flocker_plan::deploy::project::history::History;
use flocker_plan::deploy::project::{check_unlinked, find_link, link_error, unit};
use flocker_plan::deploy::{Existing, Plan};
use flocker_plan::model::Decode as _;
use flocker_records::view::is_from_file;
use flocker_releases_core::Cause;
use flocker_releases_core::definitions::{Secret, Service, owns};
use flocker_routes::route_rules;

use super::project_removal::removals;
use super::release::Draft;
use super::rules::{self, Rules};
use super::{converge, shrunk};
use crate::context::ReleaseContext;
use crate::{reruns, services};

/// A project as its files define it, with cluster-wide names.
pub struct Deployed {
    pub record: ProjectSpec,
    pub history: History,
    pub deployment: Deployment,
    pub(super) policies: BTreeMap<Name, UpdatePolicy>,
    pub rules: Rules,
    pub(super) orphans: Vec<ServiceSpec>,
}

impl Deployed {
    pub async fn release(
        self,
        cx: &Arc<ReleaseContext>,
        op: &Operation,
    ) -> Result<DeployReply, ApiError> {
        let view = cx.map_view();
        let (plan, existing) = services::plan_records(
            cx,
            &self.deployment,
            &self.rules,
            Some((&self.record, &self.history)),
        )?;
        let (secrets, changes) = secrets::deployed(cx, &self.deployment)?;
        let mut draft = self.draft(&view, &plan, &existing);
        let others = existing.services.values().filter(|other| !draft.wanted.has(other.id));
        let others = others.filter(|other| !self.orphans.contains(other));
        check_unlinked(&plan.surplus, others)?;
        // The map has no name for a new service's id.
        if let Some((user, target)) = find_link(&plan.surplus, draft.wanted.specs()) {
            return Err(link_error(&user.name, target));
        }
        for secret in &secrets {
            draft.wanted.secrets.insert(secret.name.clone(), Secret::of(&view, secret));
        }
        let mut reply = DeployReply { changes, warnings: plan.shortfalls.clone() };
        reply.changes.extend(plan.changes.iter().cloned());
        // Only `flocker run` defines such a service.
        if self.deployment.services.iter().any(|own| own.engine.options().setup().on_demand) {
            for secret in draft.keep_what_is_in_use() {
                reply
                    .changes
                    .retain(|it| it.record != ChangedRecord::Secret || it.name != secret.as_str());
                reply.warnings.push(format!(
                    "secret {secret} keeps its deployed value, which differs from the one here"
                ));
            }
        }
        let ruled = rules::rule_changes(cx, (&self.deployment, &self.rules), &plan.services);
        report_returning_routes(&view, &plan, &mut draft, &mut reply);
        draft.wanted.complete(&view);
        reply.warnings.extend(draft.review_routes(&view).warnings);
        let policy_only = plan.policy_only(&existing);
        // Reruns are part of the release, so that changed services wait for them. Alone, they make no release.
        let changes_services = draft.wanted.services != draft.present.services;
        if changes_services {
            for exited in reruns::mark_due(cx, &mut reply, &policy_only) {
                if let Some(service) = draft.wanted.services.get_mut(&exited.name) {
                    service.spec.restarts = exited.restarts.wrapping_add(1);
                }
            }
        }

        let committed = Box::pin(draft.commit(cx, op)).await?;
        if converge::lacks_pass(&cx.map_view(), &self.record.name) {
            return Err(ApiError::internal(committed.into_warnings().join("; "))
                .hint("a newer release replaces it: correct the cause, and deploy again"));
        }
        for shortfall in &plan.shortfalls {
            tracing::warn!("{shortfall}");
        }
        if committed.delay.is_none() && !changes_services {
            for exited in reruns::mark_due(cx, &mut reply, &policy_only) {
                let rerun = reruns::rerun(cx, &exited).await;
                reply.warnings.extend(rerun.err().map(|error| error.message));
            }
        }
        rules::report(&ruled, &mut reply);
        let mut removed = removals(&view, &self.orphans);
        removed.retain(|change| !reply.changes.contains(change));
        reply.changes.extend(removed);
        for member in &plan.surplus {
            let volume = member.volume_id().and_then(|id| view.volume(&id));
            reply.warnings.push(shrunk(&member.name, volume.map(|volume| &volume.name)));
        }
        reply.warnings.extend(committed.into_warnings());
        Ok(reply)
    }

    /// What it would change about who can reach what.
    pub(super) fn route_warnings(&self, cx: &ReleaseContext) -> Result<Vec<String>, ApiError> {
        let project = Some((&self.record, &self.history));
        let (plan, existing) = services::plan_records(cx, &self.deployment, &self.rules, project)?;
        let view = cx.map_view();
        let mut draft = self.draft(&view, &plan, &existing);
        draft.wanted.complete(&view);
        Ok(draft.review_routes(&view).warnings)
    }

    fn draft(&self, view: &MapView, plan: &Plan, existing: &Existing) -> Draft {
        let mut draft = Draft::new(view, &self.record.name, Cause::Deploy);
        let wanted = &mut draft.wanted;
        wanted.project = self.record.clone();
        wanted.history = Some(self.history.clone());
        // The plan has only what changes, which comes last and wins.
        for spec in existing.services.values().chain(&plan.services) {
            if is_planned(plan, ChangedRecord::Service, spec.name.as_str()) {
                let rules = self.rules.get(unit(spec)).cloned().unwrap_or_default();
                let updates = self.policies.get(unit(spec)).copied().unwrap_or_default();
                wanted
                    .services
                    .insert(spec.name.clone(), Service { spec: spec.clone(), rules, updates });
                draft.redefined.insert(spec.name.clone());
            }
        }
        for spec in existing.volumes.values().chain(&plan.volumes) {
            if is_planned(plan, ChangedRecord::Volume, spec.name.as_str()) {
                wanted.volumes.insert(spec.name.clone(), spec.clone());
            }
        }
        // A service that the project adopts brings its routes.
        for spec in existing.routes.values().filter(|own| !draft.present.has(own.service)) {
            wanted.add_route(spec.clone(), is_from_file(view, &spec.key).unwrap_or(false));
        }
        for spec in existing.routes.values().chain(&plan.routes).filter(|own| !inherits(&own.key)) {
            if is_planned(plan, ChangedRecord::Route, &spec.key.to_string()) {
                wanted.add_route(spec.clone(), true);
            }
        }
        wanted.routes.retain(|_, route| !route_rules::is_removed(&plan.changes, &route.spec));
        wanted.drop_unfit_routes();
        for removed in self.orphans.iter().chain(&plan.surplus) {
            wanted.services.remove(&removed.name);
            wanted.routes.retain(|_, route| route.service != removed.name);
        }
        wanted.services.retain(|_, service| owns(&self.record, &service.spec));
        draft
    }
}

fn is_planned(plan: &Plan, record: ChangedRecord, name: &str) -> bool {
    plan.changes.iter().any(|change| change.record == record && change.name == name)
}

/// Reports the routes that an operator added before `down`, and drops those that cannot return.
fn report_returning_routes(
    view: &MapView,
    plan: &Plan,
    draft: &mut Draft,
    reply: &mut DeployReply,
) {
    let record = ChangedRecord::Route;
    let Draft { wanted, present, .. } = draft;
    let is_in_file = |key: &RouteKey| is_planned(plan, record, &key.to_string());
    reply.warnings.extend(wanted.drop_blocked_routes(view, present, is_in_file));
    for key in wanted.active_routes().map(|route| &route.spec.key) {
        if view.route(key).is_none() && !is_in_file(key) {
            reply.changes.push(Change {
                record,
                name: key.to_string(),
                change: ChangeKind::Created,
            });
        }
    }
}
