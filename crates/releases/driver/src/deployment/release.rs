//! Commits a project's definitions as a release. Whatever can refuse does so before the one write that
//! stores it; [`converge`] then applies it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flocker_agent::context::barrier::catch_up;
use flocker_agent::context::error::of_map;
use flocker_agent::context::operation::Operation;
use flocker_agent::context::{Context, edits};
use flocker_agent::state::operation_records::Kind;
use flocker_api::{ApiError, ErrorCode};
use flocker_base::{Name, ServiceId, VolumeId};
use flocker_gossip::map::{Annotation, Edit, MapView};
use flocker_gossip::model::{
    Condition, SecretName, SecretUse, ServiceProgress, ServiceSpec, UpdateOutcome,
};
use flocker_manifest::route::rules::{Rules, url};
use flocker_plan::model::Decode as _;
use flocker_plan::servers;
use flocker_records::annotations::BACKUP_POLICY;
use flocker_records::route_changes::{Authority, Reviewed, RouteChange};
use flocker_records::updates;
use flocker_records::view::is_from_file;
use flocker_releases_core::annotations::RELEASE_HELD;
use flocker_releases_core::definitions::{Definitions, Route, Service, fingerprint};
use flocker_releases_core::repetition::{self, Attempt};
use flocker_releases_core::target::{Target, present};
use flocker_releases_core::unfinished::{self, Unfinished};
use flocker_releases_core::{
    Body, Cause, Release, ReleaseId, Undo, held, known, origins, passes, restore_points, summary,
};

use super::{converge, projects, secret_updates};
use crate::context::ReleaseContext;
use crate::restore_point;

/// A release that follows a failed one within this time of the first attempt is its retry.
pub(super) const RETRY_WINDOW: Duration = Duration::from_secs(24 * 3600);

/// A release before its commit.
pub(super) struct Draft {
    cause: Cause,
    pub(super) present: Definitions,
    pub(super) wanted: Definitions,
    /// The services that it redefines, which dismisses their failed updates.
    pub(super) redefined: BTreeSet<Name>,
    /// As [`Body::has_new_data`].
    pub(super) has_new_data: bool,
    /// With new data, the services that stay stopped until the caller starts them.
    pub(super) held: BTreeSet<Name>,
    /// The releases and the held services of the view that it was planned from. More can arrive before its commit.
    known: Vec<ReleaseId>,
    was_held: BTreeSet<Name>,
    /// The release that a rollback returns to.
    pub(super) returns_to: Option<u32>,
}

#[derive(Debug, Default)]
pub(super) struct Committed {
    pub(super) warnings: Vec<String>,
    /// Why it is not fully applied yet. The agents finish it.
    pub(super) delay: Option<String>,
}

impl Committed {
    pub(super) fn into_warnings(self) -> Vec<String> {
        self.warnings.into_iter().chain(self.delay).collect()
    }
}

impl Draft {
    /// A draft that changes nothing yet.
    pub(super) fn new(view: &MapView, project: &Name, cause: Cause) -> Self {
        let present = present(view, project);
        Self {
            cause,
            wanted: present.clone(),
            present,
            redefined: BTreeSet::new(),
            has_new_data: false,
            held: BTreeSet::new(),
            known: known(view, project),
            was_held: held(view, project),
            returns_to: None,
        }
    }

    /// An error means that no definition has changed.
    pub(super) async fn commit(
        mut self,
        cx: &Arc<ReleaseContext>,
        op: &Operation,
    ) -> Result<Committed, ApiError> {
        let project = self.wanted.project.name.clone();
        let view = cx.map_view();
        self.wanted.complete(&view);
        let mut committed = Committed::default();
        if op.kind() == Kind::Edit && self.changes_only_on_demand() {
            Box::pin(self.apply_unrecorded(cx, op)).await?;
        } else if self.is_change(&view) {
            if secret_updates::can_hold(cx) {
                self.wanted.restart_secret_readers(&view);
            }
            let mut body = self.body(&view);
            body.encode()?;
            committed.warnings.extend(self.superseded(&view).iter().map(|(key, service)| {
                format!("service {} is removed: it was the project's service {key}", service.name)
            }));
            if matches!(op.kind(), Kind::Deploy | Kind::Down) {
                op.step("release").await?;
            }
            record_present(cx, &project)?;
            let point = Box::pin(self.take_point(cx, op, &mut committed.warnings)).await;
            replace_arrivals(&mut body, &cx.map_view(), &project);
            self.write(cx, op, &body.encode()?, point)?;
            catch_up(cx).await;
            if let Err(error) = converge::run(cx, &project, true).await {
                committed.warnings.push(error.message);
            }
        } else if let Some(listed) = view.project(&project) {
            edits::store(cx, self.review_routes(&view).annotations).await?;
            projects::write(cx, listed, self.wanted.history.as_ref()).await?;
        }
        committed.delay = converge::delay(&cx.map_view(), &project);
        Ok(committed)
    }

    /// Compares who can reach what, before and after it.
    pub(super) fn review_routes(&self, view: &MapView) -> Reviewed {
        let Self { present, wanted, redefined, .. } = self;
        let deployed = wanted.regular_specs().map(|spec| &spec.name);
        let services =
            BTreeSet::from_iter(deployed.filter(|own| redefined.contains(*own)).cloned());
        let authority = match self.cause {
            Cause::Deploy if !services.is_empty() => {
                let named = wanted.active_routes().filter(|route| route.is_from_file);
                let named = named.filter(|route| services.contains(&route.service));
                let urls = named.map(|route| url(&route.spec.key)).collect();
                Authority::Deployment { services, urls }
            }
            Cause::Deploy | Cause::Down => Authority::Removal,
            _ => Authority::GoingBack,
        };
        let is_own = |service| present.has(service) || wanted.has(service);
        let own = view.routes().map(|route| &route.spec).filter(|route| is_own(route.service));
        let change = RouteChange {
            from_file: self.route_origins(view, &authority),
            authority,
            project: Some(&wanted.project),
            services: wanted.specs().collect(),
            removed_services: present
                .specs()
                .map(|own| own.id)
                .filter(|id| !wanted.has(*id))
                .collect(),
            written: wanted.active_routes().map(|route| &route.spec).collect(),
            removed: own.collect(),
        };
        change.review(view)
    }

    /// Whether each route is the file's, by URL. Release 0.5 also took routes of unknown origin for added ones, so one
    /// counts as added only if a deployment has left it out of its service, or if it returns with its service.
    fn route_origins(&self, view: &MapView, authority: &Authority) -> BTreeMap<String, bool> {
        let is_known = |route: &&Route| {
            let is_deployed = matches!(authority, Authority::Deployment { services, .. }
                if services.contains(&route.service));
            let is_from_backup = self.cause == Cause::Restore
                && !self.present.routes.contains_key(&route.spec.key.to_string());
            let returns = view.route(&route.spec.key).is_none() && !is_from_backup;
            route.is_from_file || is_deployed || returns
        };
        let known = self.wanted.active_routes().filter(is_known);
        known.map(|route| (url(&route.spec.key), route.is_from_file)).collect()
    }

    /// Whether it only defines services for `flocker run`, with new volumes and with secrets of their own.
    fn changes_only_on_demand(&self) -> bool {
        let Self { present, wanted, .. } = self;
        present.regular_specs().eq(wanted.regular_specs())
            && present.volumes.iter().all(|(name, old)| wanted.volumes.get(name) == Some(old))
            && self.changed_secrets_in_use().is_empty()
    }

    /// The secrets that it changes, and that a regular service or a route reads.
    fn changed_secrets_in_use(&self) -> BTreeSet<SecretName> {
        let Self { present, wanted, .. } = self;
        let mut used = BTreeSet::from_iter(
            present.routes.values().filter_map(|route| route.spec.certificate.clone()),
        );
        for service in present.regular_specs() {
            used.extend(service.secrets.iter().map(|it| it.secret.clone()));
            used.extend(Rules::secrets(service.options()));
        }
        used.retain(|name| present.secrets.get(name) != wanted.secrets.get(name));
        used
    }

    /// Keeps what the project already uses as it is, for `flocker run`. Returns the secrets that differ in the file.
    pub(super) fn keep_what_is_in_use(&mut self) -> BTreeSet<SecretName> {
        let differing = self.changed_secrets_in_use();
        let mut kept = self.present.secrets.clone();
        kept.retain(|name, _| differing.contains(name));
        self.wanted.secrets.extend(kept);
        self.wanted.volumes.extend(self.present.volumes.clone());
        differing
    }

    /// A release would pause the project, fail a `deploy --wait`, and become what a rollback undoes.
    async fn apply_unrecorded(&self, cx: &Arc<Context>, op: &Operation) -> Result<(), ApiError> {
        let mut body = Body::new(self.wanted.clone());
        body.definitions.services.retain(|name, _| self.redefined.contains(name));
        body.encode()?;
        let project = &self.wanted.project.name;
        let release =
            Release::next(&cx.map_view(), project, cx.me, self.cause, op.by(), cx.clock.wall());
        converge::once(cx, &Target { release, body, strays: Vec::new() }).await
    }

    fn is_change(&self, view: &MapView) -> bool {
        let project = &self.wanted.project.name;
        let comparable = |definitions: &Definitions| {
            let mut all = Definitions { history: None, ..definitions.clone() };
            all.routes.values_mut().for_each(|route| route.is_from_file = false);
            all
        };
        comparable(&self.present) != comparable(&self.wanted)
            || view.project(project).is_none()
            || !self.dismissals(view).is_empty()
            || !self.superseded(view).is_empty()
            || flocker_releases_core::rivals(&flocker_releases_core::whole(view, project))
                .next()
                .is_some()
            || (self.has_new_data && self.held != held(view, project))
    }

    pub(super) fn body(&self, view: &MapView) -> Body {
        let project = &self.wanted.project.name;
        let mut body = Body::new(self.wanted.clone());
        for old in [&self.present, &Definitions::read(view, project)] {
            body.replaced.extend(old.fingerprints());
            body.removed.extend(old.specs().map(|spec| spec.id));
        }
        if let Some(parent) = Target::read(view, project) {
            body.removed.extend(parent.surplus(view).iter().map(|spec| spec.id));
        }
        body.removed.extend(self.superseded(view).iter().map(|(_, service)| service.id));
        body.removed.retain(|id| !self.wanted.has(*id));
        // What the project adopts is replaced too.
        let mut adopted = self.wanted.clone();
        for service in adopted.services.values_mut() {
            if let Some(listed) = view.service(&service.spec.id) {
                service.spec = listed.written();
            }
        }
        adopted.volumes.clear();
        adopted.secrets.clear();
        adopted.complete(view);
        body.replaced.extend(adopted.fingerprints());
        let routes = self.wanted.active_routes().filter_map(|route| view.route(&route.spec.key));
        body.replaced.extend(routes.map(|route| fingerprint(&route.spec)));
        let adopted = view.routes().filter(|route| {
            self.wanted.has(route.service) && is_from_file(view, &route.key) == Some(true)
        });
        body.replaced.extend(adopted.map(|route| fingerprint(&route.spec)));
        body.has_new_data = self.has_new_data;
        body.changes = summary::summary(&self.present, &self.wanted);
        body
    }

    /// The renamed services that it removes or defines again, each with its name in the file.
    fn superseded(&self, view: &MapView) -> Vec<(Name, ServiceSpec)> {
        let project = &self.wanted.project;
        let mut renamed = origins::renamed(view, &project.name);
        renamed.retain(|(key, service)| {
            let name = project.services.get(key);
            let is_redefined = name.is_some_and(|name| self.redefined.contains(name));
            !self.wanted.has(service.id) && (self.cause == Cause::Down || is_redefined)
        });
        renamed
    }

    fn dismissals(&self, view: &MapView) -> Vec<Edit> {
        let dismissal = |name| {
            let service = view.service_named(name)?;
            let (update, _) = updates::rolled_back(view, service)?;
            let outcome = Some(UpdateOutcome { update: update.id, failure: None, instance: None });
            let record = ServiceProgress { outcome, ..ServiceProgress::new(service.id) };
            Some(Edit::PutProgress(Box::new(record)))
        };
        self.redefined.iter().filter_map(dismissal).collect()
    }

    /// The services with volumes that it stops, before any job has run on their data. Members of a database take
    /// turns, and their data must stay from one instant. A server with a transaction log saves nothing new on exit.
    fn stops(&self) -> BTreeSet<ServiceId> {
        let Self { present, wanted, .. } = self;
        let is_stopped = |old: &&ServiceSpec| {
            let Some(Service { spec: new, .. }) = wanted.services.get(&old.name) else {
                return true;
            };
            let is_changed = |used: &SecretUse| {
                present.secrets.get(&used.secret) != wanted.secrets.get(&used.secret)
            };
            (!updates::is_same(old, new) || old.secrets.iter().any(is_changed))
                && new.options().depends_on.iter().all(|on| on.condition != Condition::Completed)
        };
        let servers = present.specs().filter(|old| {
            let is_member = old.member.is_some() || old.options().ensemble().is_some();
            let is_durable = old.engine.container().is_some_and(servers::has_server_image);
            old.volume.is_some() && !old.stopped && !old.options().job && !is_member && !is_durable
        });
        servers.filter(is_stopped).map(|old| old.id).collect()
    }

    /// The restore point from before this release.
    async fn take_point(
        &self,
        cx: &Arc<ReleaseContext>,
        op: &Operation,
        warnings: &mut Vec<String>,
    ) -> Option<String> {
        let (view, project) = (cx.map_view(), &self.wanted.project.name);
        if let Some(mark) = unfinished::read(&view, project) {
            return Some(mark.undo);
        }
        let volumes = restore_points::volumes_of(&view, project);
        let has_run = flocker_releases_core::running(&view, project).is_some();
        // A `down` changes no data. A takeover keeps the original data, and its application is down meanwhile.
        let is_needless =
            self.has_new_data || self.cause == Cause::Down || op.kind() == Kind::TakeOver;
        if is_needless || volumes.is_empty() || !has_run {
            return None;
        }
        let cause = restore_points::Cause::Release;
        match restore_point::take(cx, project, &volumes, cause, &op.by()).await {
            Ok(point) if point.volumes.is_empty() => None,
            Ok(point) => {
                warnings.extend(point.reason().map(|why| {
                    format!("restore point {} is not of one instant: {why}", point.name)
                }));
                Some(point.name)
            }
            Err(error) => {
                warnings.push(format!("no restore point was taken: {}", error.message));
                None
            }
        }
    }

    /// The services that are held once it is stored.
    fn held_after(&self, view: &MapView) -> BTreeSet<Name> {
        if self.has_new_data {
            return self.held.clone();
        }
        let project = &self.wanted.project.name;
        let mut all = held(view, project);
        // Another node holds a service before it stops it.
        let arrived = &all - &self.was_held;
        // A rollback or restore that is replaced before it has been applied leaves its services stopped.
        if let Some(parent) = Target::read(view, project).filter(|it| it.body.has_new_data)
            && !flocker_releases_core::is_applied(view, project)
        {
            let due = parent.body.definitions.specs().filter(|spec| !spec.stopped);
            all.extend(due.map(|spec| spec.name.clone()));
        }
        // A release without new data neither stops nor starts a service that exists.
        let is_stopped = |Service { spec, .. }: &Service| {
            view.service(&spec.id).map_or(spec.stopped, |listed| listed.stopped)
        };
        all.retain(|name| {
            let wanted = self.wanted.services.get(name);
            wanted.is_some_and(|own| is_stopped(own) || arrived.contains(name))
        });
        all
    }

    fn write(
        &self,
        cx: &Context,
        op: &Operation,
        body: &[u8],
        point: Option<String>,
    ) -> Result<(), ApiError> {
        let project = &self.wanted.project.name;
        let view = cx.map_view();
        let now = cx.clock.wall();
        let mut release = Release::next(&view, project, cx.me, self.cause, op.by(), now);
        release.set_planned_with(&view, project, &self.known);
        let still_held = self.held_after(&view);
        release.undo = Undo {
            release: flocker_releases_core::running(&view, project),
            ran: release.before.clone(),
            point: point.clone(),
            first_attempt: now,
        };
        release.stops = if point.is_some() { self.stops() } else { BTreeSet::new() };
        let command = op.command();
        let undo = repetition::first_undo(&view, project, &command, now).or_else(|| point.clone());
        release.attempt = undo.filter(|_| self.has_new_data).map(|undo| Attempt { command, undo });
        release.point = point;
        let mut annotations = self.review_routes(&view).annotations;
        // Until a service starts, the data stays as it is.
        let is_unfinished =
            !self.has_new_data && (self.cause == Cause::Down || !still_held.is_empty());
        if let Some(mark) = unfinished::read(&view, project).filter(|_| is_unfinished) {
            let mark = Unfinished { release: Some(release.id), ..mark };
            annotations.push(unfinished::store(project, mark));
        }
        if let Some(parent) = Target::read(&view, project) {
            release.has_failed_parent = !parent.failed(&view).is_empty();
            self.inherit_undo(&view, &mut release, &parent);
            annotations.extend(self.backup_policies(&view, &parent.body.definitions));
        }
        if still_held != held(&view, project) {
            annotations.push(RELEASE_HELD.set(project, &still_held));
        }
        annotations.extend(release.store(&view, project, body));
        cx.map.edit_annotated(&self.dismissals(&view), &annotations).map_err(|error| of_map(&error))
    }

    fn inherit_undo(&self, view: &MapView, release: &mut Release, parent: &Target) {
        let is_converting = parent.is_converting(view);
        let parent = &parent.release;
        let has_failed =
            release.has_failed_parent || (parent.cause == Cause::Down && parent.has_failed_parent);
        let is_retry = (has_failed || is_converting)
            && matches!(self.cause, Cause::Deploy | Cause::Down)
            && parent.undo.release.is_some()
            && release.created.saturating_since(parent.undo.first_attempt) < RETRY_WINDOW;
        if is_retry && (parent.undo.point.is_some() || release.undo.point.is_none()) {
            release.undo = parent.undo.clone();
        } else if let Some(number) = self.returns_to.filter(|_| !self.has_new_data) {
            // Whoever has taken only the code back may find that the data must follow.
            let project = &self.wanted.project.name;
            let is_of_code = |name: &&String| {
                restore_points::find(view, project, name)
                    .is_some_and(|it| it.release == Some(number))
            };
            release.undo.point =
                parent.undo.point.iter().chain(&parent.point).find(is_of_code).cloned();
        }
    }

    /// A volume that replaces a removed one of its name gets its backup settings.
    fn backup_policies(&self, view: &MapView, earlier: &Definitions) -> Vec<Annotation> {
        let new = self.wanted.volumes.values().filter(|volume| view.volume(&volume.id).is_none());
        let heirs: BTreeMap<VolumeId, VolumeId> =
            new.filter_map(|own| Some((own.id, earlier.volumes.get(&own.name)?.id))).collect();
        let copy = |(new, old)| Some(BACKUP_POLICY.set(new, &BACKUP_POLICY.readable(view, old)?));
        heirs.iter().filter_map(copy).collect()
    }
}

/// Records may arrive ahead of their release while the restore point is taken. A later pass must not take them for
/// newer edits.
fn replace_arrivals(body: &mut Body, view: &MapView, project: &Name) {
    let mut arrived = Definitions::read(view, project);
    // A route that is replaced and not wanted would be deleted.
    arrived.routes.retain(|_, own| {
        body.definitions.active_routes().any(|wanted| wanted.spec.key == own.spec.key)
    });
    body.replaced.extend(arrived.fingerprints());
}

/// Makes a release of what the project runs, unless its current release says that.
pub(crate) fn record_present(cx: &Context, project: &Name) -> Result<(), ApiError> {
    let view = cx.map_view();
    let parent = Target::read(&view, project);
    let mut body = Body::new(present(&view, project));
    if body.definitions.services.is_empty()
        || !flocker_releases_core::is_applied(&view, project)
        || parent.as_ref().is_some_and(|parent| !parent.is_modified(&view))
    {
        return Ok(());
    }
    let by = cx.name.to_string();
    let mut release = Release::next(&view, project, cx.me, Cause::Found, by, cx.clock.wall());
    if let Some(parent) = parent {
        body.changes = summary::summary(&parent.body.definitions, &body.definitions);
        release.undo = parent.release.undo;
    }
    // A project that has outgrown the limits can still be made smaller, or be removed.
    let Ok(bytes) = body.encode() else { return Ok(()) };
    let pass = passes::record(&view, project, cx.me, release.id, None);
    let mut annotations = release.store(&view, project, &bytes);
    annotations.push(pass);
    cx.map.edit_annotated(&[], &annotations).map_err(|error| of_map(&error))
}

/// An error after the first change must not look like a refusal.
pub(crate) fn after_change(error: ApiError) -> ApiError {
    match error.code {
        ErrorCode::TimedOut | ErrorCode::Fenced => error,
        _ => ApiError { code: ErrorCode::Internal, ..error },
    }
}
