//! One pass over a project's records. It never deletes a volume, and leaves edits that are newer than the release.

use std::collections::BTreeSet;
use std::sync::Arc;

use flocker_agent::context::Context;
use flocker_agent::context::barrier::catch_up;
use flocker_agent::secrets;
use flocker_agent::service::resizing;
use flocker_agent::volume::pending_edits;
use flocker_api::ApiError;
use flocker_base::{Name, VolumeId};
use flocker_gossip::map::typed::Typed as _;
use flocker_gossip::map::{Amendment, Edit, MapView};
use flocker_gossip::model::{
    ProjectSpec, RevisionSnapshot, RouteSpec, SecretSpec, ServiceProgress, ServiceSpec, Update,
    VolumeSpec,
};
use flocker_plan::deploy::order_by_dependencies;
use flocker_plan::deploy::project::unit;
use flocker_records::lifecycle::{self, revision};
use flocker_records::{groups, updates};
use flocker_releases_core::definitions::{Secret, Service, essence};
use flocker_releases_core::passes::{Left, Work};
use flocker_releases_core::target::Target;

use super::super::{forget_traces, projects, secret_updates};
use crate::reruns;

const MAX_REASON_CHARS: usize = 500;

/// Returns what it could not write.
pub(super) async fn run(
    cx: &Arc<Context>,
    target: &Target,
    work: &Work,
    is_author: bool,
) -> Result<Option<Left>, ApiError> {
    let mut pass = Pass { cx, target, work, is_author, left: None };
    Box::pin(pass.run()).await?;
    Ok(pass.left)
}

struct Pass<'a> {
    cx: &'a Arc<Context>,
    target: &'a Target,
    work: &'a Work,
    is_author: bool,
    left: Option<Left>,
}

impl Pass<'_> {
    async fn run(&mut self) -> Result<(), ApiError> {
        let target = self.target;
        let wanted = &target.body.definitions;
        let is_first = self.work.left.is_none();
        // The project's record comes first, so that what is created has an owner.
        if is_first {
            self.write_project(wanted.project.clone(), true).await?;
        }
        let (twins, orphans): (Vec<_>, Vec<_>) = target
            .surplus(&self.cx.map_view())
            .into_iter()
            .partition(|service| wanted.services.contains_key(&service.name));
        self.remove(&twins).await?;
        let services = self.services();
        if is_first {
            // A new secret begins an update, which the new policy must judge.
            self.write_policies()?;
            self.write_secrets(&services).await?;
        }
        let created = self.amend_volumes().await;
        self.write_services(created, &services).await?;
        self.remove_orphans(orphans).await?;
        self.write_routes()?;
        let view = self.cx.map_view();
        if let Some(listed) = view.project(&wanted.project.name) {
            let mut record = listed.spec.clone();
            record.services.retain(|key, _| wanted.project.services.contains_key(key));
            record.endpoints.retain(|key, _| wanted.project.services.contains_key(key));
            self.write_project(record, false).await?;
        }
        if self.work.is_contested { self.settle_conflicts() } else { Ok(()) }
    }

    fn postpone(&mut self, kind: &str, name: &Name, why: &str) -> &mut Left {
        self.left.get_or_insert_with(|| Left {
            reason: format!("{kind} {name}: {why}").chars().take(MAX_REASON_CHARS).collect(),
            ..Left::default()
        })
    }

    fn postpone_service(&mut self, name: &Name, volume: Option<VolumeId>, why: &str) {
        let left = self.postpone("service", name, why);
        left.services.insert(name.clone());
        left.volumes.extend(volume);
    }

    /// A master that has failed once is not asked again in this pass.
    async fn amend(&self, volume: Option<VolumeId>, amendment: Amendment) -> Result<(), String> {
        if self.left.as_ref().zip(volume).is_some_and(|(left, id)| left.volumes.contains(&id)) {
            return Err("an earlier edit of its volume is waiting".to_owned());
        }
        pending_edits::amend_now(self.cx, volume, amendment).await
    }

    /// A service stays in the record for as long as it exists.
    async fn write_project(
        &self,
        mut record: ProjectSpec,
        with_history: bool,
    ) -> Result<(), ApiError> {
        let view = self.cx.map_view();
        if let Some(old) = view.project(&record.name) {
            for (key, name) in &old.services {
                let is_shared = view.projects().any(|other| {
                    other.name != old.name && other.services.values().any(|own| own == name)
                });
                let exists = view.services().any(|service| unit(service) == name);
                if exists && !is_shared && !record.services.contains_key(key) {
                    record.services.insert(key.clone(), name.clone());
                    let endpoints = old.endpoints.get(key).cloned();
                    record.endpoints.extend(endpoints.map(|own| (key.clone(), own)));
                }
            }
        }
        let history = self.target.body.definitions.history.as_ref().filter(|_| with_history);
        projects::write(self.cx, &record, history).await
    }

    async fn remove(&mut self, services: &[ServiceSpec]) -> Result<(), ApiError> {
        for service in services {
            match self.amend(service.volume_id(), Amendment::deletion(service)).await {
                Ok(()) => forget_traces(self.cx, service.id).await?,
                Err(why) => self.postpone_service(&service.name, service.volume_id(), &why),
            }
        }
        Ok(())
    }

    /// Keeps the members that the majority of their ensemble still needs.
    async fn remove_orphans(&mut self, mut orphans: Vec<ServiceSpec>) -> Result<(), ApiError> {
        // Members leave in this order, so that one pass can remove several.
        orphans.sort_by(|one, other| other.name.cmp(&one.name));
        for orphan in &orphans {
            let name = &orphan.name;
            if resizing::is_needed(self.cx, name).await {
                let why = format!(
                    "it leaves once the other members are healthy and up to date \
                     (to risk an outage instead: flocker service rm /{name})"
                );
                self.postpone_service(name, orphan.volume_id(), &why);
            } else {
                self.remove(std::slice::from_ref(orphan)).await?;
            }
        }
        Ok(())
    }

    /// What the services of this pass are to be, each after those that it depends on.
    fn services(&self) -> Vec<ServiceSpec> {
        let view = self.cx.map_view();
        let all = self.target.body.definitions.specs();
        let due = all.filter(|spec| self.work.has_service(&spec.name));
        let mut services = due.filter_map(|spec| self.service(&view, spec)).collect();
        order_by_dependencies(&mut services);
        services
    }

    /// `None` if the service was changed after the release, and stays so.
    fn service(&self, view: &MapView, released: &ServiceSpec) -> Option<ServiceSpec> {
        let body = &self.target.body;
        // A rival may have turned its volume into a group.
        let regrouped =
            self.work.is_contested.then(|| groups::restorable(view, released, released));
        let mut new = regrouped.flatten().unwrap_or_else(|| released.clone());
        let Some(old) = view.service(&new.id).map(|listed| listed.written()) else {
            return Some(new);
        };
        new.restarts = new.restarts.max(old.restarts);
        if !body.has_new_data || self.work.is_repeated {
            new.stopped = old.stopped;
        }
        if !body.replaces(&(old.id, old.instances)) {
            new.instances = old.instances;
        }
        let is_due = match updates::rolled_back(view, &old) {
            Some((update, _)) => update.revision != revision(&new),
            None => {
                self.work.is_contested
                    || body.replaces(&essence(&old))
                    || essence(&old) == essence(&new)
            }
        };
        (self.is_author || is_due).then_some(new)
    }

    async fn write_secrets(&self, services: &[ServiceSpec]) -> Result<(), ApiError> {
        let view = self.cx.map_view();
        let body = &self.target.body;
        let mut changed = Vec::new();
        for (name, secret) in &body.definitions.secrets {
            let old = view.secret(name).map(|old| Secret::of(&view, old));
            let is_due = |old: Secret| old != *secret && (self.is_author || body.replaces(&old));
            if !secret.is_revoked(&view, name) && old.is_none_or(is_due) {
                changed.extend(secret.spec(name, self.cx.clock.wall()));
            }
        }
        let mut readers = Vec::new();
        for new in services.iter().filter(|_| !body.has_new_data) {
            readers.extend(view.service(&new.id).map(|old| (&old.spec, new)));
        }
        secret_updates::prepare(self.cx, changed, readers).await.write(self.cx)
    }

    /// A new service needs its policy before it starts, which tells whether it is a singleton.
    fn write_policies(&self) -> Result<(), ApiError> {
        let view = self.cx.map_view();
        let mut edits = Vec::new();
        for new in self.target.body.definitions.services.values() {
            let old = Service::of(&view, &new.spec);
            if old != *new {
                edits.push(Edit::PutProgress(Box::new(ServiceProgress {
                    rules: (old.rules != new.rules).then(|| new.rules.clone()),
                    policy: (old.updates != new.updates).then_some(new.updates),
                    ..ServiceProgress::new(new.spec.id)
                })));
            }
        }
        secrets::write(self.cx, edits)
    }

    /// Changes the existing volumes, and returns the edits that create the others.
    async fn amend_volumes(&mut self) -> Vec<Edit> {
        let Target { body, strays, .. } = self.target;
        let wanted = &body.definitions;
        let view = self.cx.map_view();
        for stray in strays {
            let Some(old) = view.volume(&stray.id).map(|listed| listed.written()) else { continue };
            // The project finds its volumes by name.
            if wanted.volumes.contains_key(&old.name)
                && let Ok(name) = Name::new(format!("{:.40}-{}", old.name.as_str(), old.id.short()))
            {
                self.amend_volume(&old, &VolumeSpec { name, ..old.clone() }).await;
            }
        }
        let mut created = Vec::new();
        for volume in wanted.volumes.values() {
            if !self.work.has_volume(volume.id) || view.is_volume_deleted(&volume.id) {
                continue;
            }
            let Some(old) = view.volume(&volume.id).map(|listed| listed.written()) else {
                if self.cx.map_view().volume_named(&volume.name).is_some() {
                    let left = self.postpone("volume", &volume.name, "its name is in use");
                    left.volumes.insert(volume.id);
                } else {
                    created.push(Edit::PutVolume(volume.clone()));
                }
                continue;
            };
            let mut new = old.clone();
            if body.replaces(&(old.id, &old.policy)) {
                new.policy = volume.policy.clone();
            }
            if wanted.specs().any(|service| service.volume_id() == Some(old.id)) {
                new.policy.trash = None;
            }
            if new != old {
                self.amend_volume(&old, &new).await;
            }
        }
        created
    }

    async fn amend_volume(&mut self, old: &VolumeSpec, new: &VolumeSpec) {
        let is_made = |map: &MapView| map.volume(&new.id).is_none_or(|own| own.written() == *new);
        match self.amend(Some(old.id), Amendment::change(old, new)).await {
            Ok(()) => self.cx.until_map(is_made).await,
            Err(why) => drop(self.postpone("volume", &old.name, &why).volumes.insert(old.id)),
        }
    }

    /// New services are written last, and if possible together with their volumes.
    async fn write_services(
        &mut self,
        mut created: Vec<Edit>,
        services: &[ServiceSpec],
    ) -> Result<(), ApiError> {
        let view = self.cx.map_view();
        for new in services {
            let Some(old) = view.service(&new.id).map(|listed| listed.written()) else { continue };
            if old.volume_id() != new.volume_id() {
                secrets::write(self.cx, std::mem::take(&mut created))?;
            }
            if old != *new && !self.target.body.has_new_data {
                reruns::keep_running(self.cx, &view, new);
            }
        }
        let mut waiting = BTreeSet::new();
        for new in services {
            let old = view.service(&new.id).map(|listed| listed.written());
            if old.as_ref() == Some(new) {
                continue;
            }
            if let Some(why) = self.obstacle(new, &waiting) {
                self.postpone_service(&new.name, None, why);
                waiting.insert(unit(new));
            } else if let Some(old) = old {
                if let Err(why) = self.update(&old, new).await {
                    self.postpone_service(&new.name, old.volume_id(), &why);
                    waiting.insert(unit(new));
                }
            } else {
                created.push(Edit::PutService(new.clone()));
            }
        }
        secrets::write(self.cx, created)
    }

    fn obstacle(&self, new: &ServiceSpec, waiting: &BTreeSet<&Name>) -> Option<&'static str> {
        let view = self.cx.map_view();
        let is_unusable = |id: VolumeId| match view.volume(&id) {
            Some(volume) => volume.policy.trash.is_some(),
            None => {
                view.is_volume_deleted(&id)
                    || self.left.as_ref().is_some_and(|left| left.volumes.contains(&id))
            }
        };
        if new.options().depends_on.iter().any(|other| waiting.contains(&other.service)) {
            // It would take the result of an earlier migration for that of its own.
            Some("a service that it depends on is waiting")
        } else if new.volume_id().is_some_and(is_unusable) {
            Some("its volume was removed; deploy again")
        } else {
            let is_new = view.service(&new.id).is_none();
            (is_new && view.service_named(&new.name).is_some()).then_some("its name is in use")
        }
    }

    async fn update(&self, old: &ServiceSpec, new: &ServiceSpec) -> Result<(), String> {
        if !self.target.body.has_new_data {
            return self.amend_service(old, new).await;
        }
        let stopped = ServiceSpec { stopped: old.stopped || new.stopped, ..new.clone() };
        self.amend_service(old, &stopped).await?;
        catch_up(self.cx).await;
        let record = irreversible(&self.cx.map_view(), new);
        self.cx
            .map
            .edit([Edit::PutProgress(Box::new(record))])
            .map_err(|error| error.to_string())?;
        catch_up(self.cx).await;
        self.amend_service(&stopped, new).await
    }

    async fn amend_service(&self, old: &ServiceSpec, new: &ServiceSpec) -> Result<(), String> {
        if old != new {
            self.amend(old.volume_id(), Amendment::change(old, new)).await?;
            let is_made =
                |map: &MapView| map.service(&new.id).is_none_or(|own| own.written() == *new);
            self.cx.until_map(is_made).await;
        }
        Ok(())
    }

    fn write_routes(&self) -> Result<(), ApiError> {
        let view = self.cx.map_view();
        let body = &self.target.body;
        let wanted = &body.definitions;
        let is_dangling =
            |old: &RouteSpec| view.deleted(&ServiceSpec::key_of(&old.service)).is_some();
        let mut edits = Vec::new();
        for old in view.routes().map(|listed| &listed.spec) {
            let is_dropped =
                self.work.left.is_none() && body.replaces(old) && wanted.has(old.service);
            let is_left_over = body.removed.contains(&old.service) && is_dangling(old);
            if (is_dropped || is_left_over)
                && wanted.active_routes().all(|new| new.spec.key != old.key)
            {
                edits.push(Edit::DeleteRoute(old.key.clone()));
            }
        }
        for new in wanted.active_routes().filter(|route| self.work.has_service(&route.service)) {
            let is_due = view.route(&new.spec.key).is_none_or(|old| {
                old.spec != new.spec && (body.replaces(&old.spec) || is_dangling(old))
            });
            if is_due && view.service(&new.spec.service).is_some() {
                edits.push(Edit::PutRoute(new.spec.clone()));
            }
        }
        secrets::write(self.cx, edits)
    }

    /// Settles the conflicts in which the release's value is the one in use.
    fn settle_conflicts(&self) -> Result<(), ApiError> {
        let view = self.cx.map_view();
        let wanted = &self.target.body.definitions;
        let mut keys = BTreeSet::from([ProjectSpec::key_of(&wanted.project.name)]);
        for spec in wanted.specs() {
            let waits = self.left.as_ref().is_some_and(|left| left.services.contains(&spec.name));
            keys.extend((!waits).then(|| ServiceSpec::key_of(&spec.id)));
        }
        for spec in wanted.volumes.values() {
            let found = view.volume(&spec.id).filter(|own| own.spec == *spec);
            keys.extend(found.map(|_| VolumeSpec::key_of(&spec.id)));
        }
        for route in wanted.active_routes() {
            let found = view.route(&route.spec.key).filter(|own| own.spec == route.spec);
            keys.extend(found.map(|_| RouteSpec::key_of(&route.spec.key)));
        }
        for (name, secret) in &wanted.secrets {
            let found = view.secret(name).filter(|own| Secret::of(&view, own) == *secret);
            keys.extend(found.map(|_| SecretSpec::key_of(name)));
        }
        let edits = view
            .conflicts()
            .filter(|conflict| keys.contains(&conflict.key) && conflict.field_name() != "stopped")
            .map(|own| Edit::Settle { key: own.key.clone(), field: own.field, to: None });
        secrets::write(self.cx, edits.collect())
    }
}

/// The record that keeps every other definition of a service from running on its replaced data.
fn irreversible(view: &MapView, service: &ServiceSpec) -> ServiceProgress {
    let ServiceProgress { update, mut history, fallback, .. } =
        lifecycle::progress(view, service.id).into_owned();
    for earlier in history.iter_mut().flatten() {
        if earlier.snapshot == RevisionSnapshot::Due {
            earlier.snapshot = RevisionSnapshot::None;
        }
    }
    let fallback = fallback.filter(|(of, _)| *of == revision(service));
    ServiceProgress {
        update: update.map(|update| Update { reversible: false, ..update }),
        history,
        fallback: fallback.and(lifecycle::without_waiting(service).fallback),
        ..ServiceProgress::new(service.id)
    }
}
