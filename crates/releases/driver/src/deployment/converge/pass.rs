//! One pass over a project's records. It never deletes a volume, and leaves edits that are newer than the release.

use std::collections::BTreeSet;
use std::sync::Arc;

use flocker_agent::context::Context;
use flocker_agent::secrets;
use flocker_agent::service::resizing;
use flocker_api::ApiError;
use flocker_base::Name;
use flocker_gossip::map::typed::Typed as _;
use flocker_gossip::map::{Amendment, Edit, MapView};
use flocker_gossip::model::{
    ProjectSpec, RouteSpec, SecretSpec, ServiceProgress, ServiceSpec, VolumeSpec,
};
use flocker_plan::deploy::order_by_dependencies;
use flocker_plan::deploy::project::unit;
use flocker_records::lifecycle::revision;
use flocker_records::{groups, updates};
use flocker_releases_core::definitions::{Secret, Service, essence};
use flocker_releases_core::passes::{Left, Work};
use flocker_releases_core::target::Target;

use super::super::writer::{Mode, Record, Writer};
use super::super::{projects, secret_updates};

/// Returns what it could not write.
pub(super) async fn run(
    cx: &Arc<Context>,
    target: &Target,
    work: &Work,
    is_author: bool,
) -> Result<Option<Left>, ApiError> {
    let mode = if target.body.has_new_data { Mode::ReleaseWithNewData } else { Mode::Release };
    let mut pass = Pass { cx, target, work, is_author, writer: Writer::new(cx, mode) };
    tracing::debug!(release = target.release.id.number, is_author, ?work, "applying a release");
    Box::pin(pass.run()).await?;
    tracing::debug!(release = target.release.id.number, left = ?pass.writer.left, "ended a pass");
    Ok(pass.writer.left)
}

struct Pass<'a> {
    cx: &'a Arc<Context>,
    target: &'a Target,
    work: &'a Work,
    is_author: bool,
    writer: Writer<'a>,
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
        for twin in &twins {
            self.writer.remove(twin).await?;
        }
        let services = self.services();
        if is_first {
            // A new secret begins an update, which the new policy must judge.
            self.write_policies()?;
            self.write_secrets(&services).await?;
        }
        self.write_volumes().await?;
        self.writer.write_services(&self.cx.map_view(), &services).await?;
        self.writer.commit()?;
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
                self.writer.postpone(Record::Service(name, orphan.volume_id()), &why);
            } else {
                self.writer.remove(orphan).await?;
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
        if !self.is_author && !is_due {
            tracing::debug!(service = %new.name, "a service was changed after its release");
            return None;
        }
        Some(new)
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

    /// Changes the existing volumes. New ones are committed with their services.
    async fn write_volumes(&mut self) -> Result<(), ApiError> {
        let Target { body, strays, .. } = self.target;
        let wanted = &body.definitions;
        let view = self.cx.map_view();
        for stray in strays {
            let Some(old) = view.volume(&stray.id).map(|listed| listed.written()) else { continue };
            // The project finds its volumes by name.
            if wanted.volumes.contains_key(&old.name)
                && let Ok(name) = Name::new(format!("{:.40}-{}", old.name.as_str(), old.id.short()))
            {
                self.amend_volume(&old, &VolumeSpec { name, ..old.clone() }).await?;
            }
        }
        for volume in wanted.volumes.values() {
            if !self.work.has_volume(volume.id) || view.is_volume_deleted(&volume.id) {
                continue;
            }
            let Some(old) = view.volume(&volume.id).map(|listed| listed.written()) else {
                if self.cx.map_view().volume_named(&volume.name).is_some() {
                    self.writer
                        .postpone(Record::Volume(&volume.name, volume.id), "its name is in use");
                } else {
                    self.writer.local.push(Edit::PutVolume(volume.clone()));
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
                self.amend_volume(&old, &new).await?;
            }
        }
        Ok(())
    }

    async fn amend_volume(&mut self, old: &VolumeSpec, new: &VolumeSpec) -> Result<(), ApiError> {
        self.writer.amend_volume(&old.name, Amendment::change(old, new), new).await
    }

    fn write_routes(&self) -> Result<(), ApiError> {
        let view = self.cx.map_view();
        let body = &self.target.body;
        let wanted = &body.definitions;
        let dropped = view.routes().filter(|old| {
            self.work.left.is_none() && body.replaces(&old.spec) && wanted.has(old.service)
        });
        let left_over = view.dangling_routes().filter(|old| body.removed.contains(&old.service));
        let mut edits = Vec::new();
        for old in dropped.chain(left_over) {
            if wanted.active_routes().all(|new| new.spec.key != old.key) {
                edits.push(Edit::DeleteRoute(old.key.clone()));
            }
        }
        for new in wanted.active_routes().filter(|route| self.work.has_service(&route.service)) {
            let is_due = view
                .route(&new.spec.key)
                .is_none_or(|old| old.spec != new.spec && body.replaces(&old.spec));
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
            let waits =
                self.writer.left.as_ref().is_some_and(|left| left.services.contains(&spec.name));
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
