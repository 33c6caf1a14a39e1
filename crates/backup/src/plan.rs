//! Plans a restore: matches saved definitions with the cluster's by name, gives new ids and nodes to
//! what is missing, and never takes what belongs to another project. Pure.

use std::collections::{BTreeMap, BTreeSet};

use flocker_api::{ApiError, ErrorCode};
use flocker_base::{Name, ServiceId, VolumeId, WallTime};
use flocker_gossip::model::{
    Condition, ContainerOptions, EngineKind, RouteSpec, ServiceSpec, VolumeSpec,
};
use flocker_manifest::{Deployment, ServiceDraft, route};
use flocker_plan::deploy::placing::Placer;
use flocker_plan::deploy::project::unit;
use flocker_plan::deploy::{Existing, linking};
use flocker_plan::model::Decode as _;
use flocker_protocol::api_token::TokenId;
use flocker_protocol::backup::{Action, Backup, Policy, Restored, RestoredItem};
use flocker_records::groups;
use flocker_releases_core::restore_points::late_members;
use flocker_routes_core::sites::Sites;

mod later_members;
pub(crate) mod selection;
mod volumes;

use crate::saved::{Definitions, SavedService, is_job};
use selection::Selected;

pub(crate) struct Input<'a> {
    pub(crate) selected: &'a Selected,
    /// By the saved ids of their volumes.
    pub(crate) backups: &'a BTreeMap<VolumeId, Backup>,
    pub(crate) current: &'a Definitions,
    /// The volumes of an interrupted restore, each with the backup that it has received.
    pub(crate) unfinished: BTreeMap<VolumeId, Option<String>>,
    /// Whether those are of this very restore, which an agent continues.
    pub(crate) is_resumed: bool,
    pub(crate) leaves_stopped: bool,
    pub(crate) now: WallTime,
}

#[derive(Debug, Default)]
pub(crate) struct Plan {
    /// Each has the item of the same index in the report.
    pub(crate) volumes: Vec<PlannedVolume>,
    /// The projects, services, routes and secrets to write.
    pub(crate) records: Definitions,
    /// The services that the projects have gained since.
    pub(crate) removed: Vec<Name>,
    /// The members that start after those with newer data.
    pub(crate) late: Vec<ServiceId>,
    /// The services that are not waited for.
    pub(crate) never_ready: BTreeSet<Name>,
    /// The tasks that do not run again.
    pub(crate) exit_codes: BTreeMap<ServiceId, i32>,
    pub(crate) report: Restored,
    pub(crate) warnings: Vec<String>,
    /// Why no whole volume can be replaced.
    pub(crate) obstacle: Option<ApiError>,
}

#[derive(Debug)]
pub(crate) struct PlannedVolume {
    pub(crate) id: VolumeId,
    saved: VolumeId,
    pub(crate) new: Option<(VolumeSpec, Policy)>,
    /// The members that its group has gained since the backup, and that keep their data.
    pub(crate) kept: Vec<Name>,
    /// Those that cannot.
    pub(crate) emptied: Vec<Name>,
    /// The member that the backup of a plain volume becomes beside the kept ones.
    root: Option<Name>,
}

/// What placement needs to know of a service.
pub(crate) fn draft(name: &Name, service: &ServiceSpec) -> ServiceDraft {
    ServiceDraft {
        name: name.clone(),
        engine: service.engine.clone(),
        instances: Some(service.instances),
        command: Vec::new(),
        environment: BTreeMap::new(),
        volume: None,
        volume_path: String::new(),
        health_path: None,
        stop_grace_ms: 0,
        links: BTreeMap::new(),
        secrets: Vec::new(),
    }
}

fn taken(kind: &str, name: &dyn std::fmt::Display, owner: Option<&Name>) -> ApiError {
    let owner = owner
        .map_or_else(|| "another application".to_owned(), |project| format!("project {project}"));
    ApiError::new(ErrorCode::Busy, format!("{kind} {name} belongs to {owner} in this cluster"))
        .hint("restore the volume or project under another name with --as")
}

/// Whether a backup has every member that a container mounts. One may have been added since.
fn has_mounts(backup: &Backup, options: &ContainerOptions) -> bool {
    let members = if backup.is_group { &backup.members } else { options.root_member.as_slice() };
    options
        .mounts
        .iter()
        .filter_map(|mount| mount.part()?.member.as_ref())
        .all(|member| members.contains(member))
}

fn action<T: PartialEq>(old: Option<&T>, new: &T) -> Action {
    match old {
        None => Action::Create,
        Some(old) if old == new => Action::Keep,
        Some(_) => Action::Replace,
    }
}

impl Input<'_> {
    pub(crate) fn plan(
        &self,
        mut placer: Placer,
        mut random: impl FnMut() -> [u8; 10],
    ) -> Result<Plan, ApiError> {
        let (saved, mut plan) = (&self.selected.saved, Plan::default());
        self.check_projects()?;
        for volume in &saved.volumes {
            self.volume(&mut plan, volume, &mut placer, VolumeId::new(self.now, random()))?;
        }
        let services =
            self.current.service_specs().map(|spec| (spec.name.clone(), spec.clone())).collect();
        let existing = Existing { services, ..Existing::default() };
        let services = saved.service_specs().map(|spec| draft(&spec.name, spec)).collect();
        let drafts = Deployment { services, ..Deployment::default() };
        let by_name = linking::ids(&drafts, &existing, self.now, random);
        let others = self
            .current
            .service_specs()
            .filter(|_| !self.selected.is_isolated)
            .map(|spec| (spec.id, spec.id));
        let ids = others
            .chain(saved.service_specs().map(|spec| (spec.id, by_name[&spec.name])))
            .collect();
        for (service, draft) in saved.services.iter().zip(&drafts.services) {
            self.service(&mut plan, service.clone(), &ids)?;
            if service.spec.volume.is_none() {
                placer.check_instances(draft, (ids[&service.spec.id], service.spec.instances))?;
            }
        }
        self.keep_outcomes(&mut plan, &ids);
        self.later_services(&mut plan);
        self.order_members(&mut plan, &ids);
        self.secrets(&mut plan)?;
        self.routes(&mut plan, &ids);
        self.projects(&mut plan);
        let kept = plan.volumes.iter().flat_map(|volume| &volume.kept);
        plan.report
            .items
            .extend(kept.map(|member| RestoredItem::new("volume", member, Action::Keep)));
        plan.report.items.extend(
            saved
                .attachments
                .images
                .keys()
                .map(|image| RestoredItem::new("image", image, Action::Create)),
        );
        Ok(plan)
    }

    /// A project of the same name must be the same application, or its records would be orphaned.
    fn check_projects(&self) -> Result<(), ApiError> {
        for saved in self.selected.saved.project_specs() {
            let Some(old) = self.current.project_specs().find(|old| old.name == saved.name) else {
                continue;
            };
            let is_other_copy = self.selected.is_isolated && old.cloned_from != saved.cloned_from;
            let differs =
                |then: Option<&Name>, now| is_other_copy || then.is_some_and(|then| then != now);
            let mut services =
                old.services.iter().filter(|(key, name)| differs(saved.services.get(key), *name));
            let mut volumes =
                old.volumes.iter().filter(|(key, name)| differs(saved.volumes.get(key), *name));
            if services
                .any(|(_, name)| self.current.service_specs().any(|service| unit(service) == name))
                || volumes
                    .any(|(_, name)| self.current.volumes.iter().any(|volume| volume.name == *name))
            {
                let text = format!(
                    "project {} exists with other services or volumes than in the backup",
                    old.name
                );
                return Err(
                    ApiError::new(ErrorCode::Busy, text).hint("choose an unused name with --as")
                );
            }
        }
        Ok(())
    }

    fn service(
        &self,
        plan: &mut Plan,
        mut service: SavedService,
        ids: &BTreeMap<ServiceId, ServiceId>,
    ) -> Result<(), ApiError> {
        let (spec, current) = (&mut service.spec, self.current);
        let (name, saved_owner) = (spec.name.clone(), self.selected.saved.service_owner(spec));
        let old = current.services.iter().find(|old| old.spec.name == name);
        let owner = current.service_owner(old.map_or(spec, |old| &old.spec));
        if (old.is_some() || owner.is_some()) && owner != saved_owner {
            return Err(taken("service", &name, owner));
        }
        let is_in_use = old.is_some_and(|old| !old.spec.stopped);
        let mut lacks_data = spec.options().writes_outside() && !is_in_use;
        let is_job = is_job(spec);
        let (options, mut root) = (spec.engine.options(), None);
        if let Some(mount) = &mut spec.volume {
            let mut all = plan.volumes.iter().zip(&plan.report.items);
            let (volume, item) =
                all.find(|(volume, _)| volume.saved == mount.volume).ok_or_else(|| {
                    ApiError::not_found(format!("the backup lacks the volume of service {name}"))
                        .hint("try an earlier one with --at")
                })?;
            let is_present =
                item.action == Action::Keep && (is_in_use || volume.id == volume.saved);
            // A job creates its directories in a group when it first runs.
            lacks_data |= !is_present
                && !self
                    .backups
                    .get(&volume.saved)
                    .is_some_and(|backup| is_job || has_mounts(backup, options));
            (mount.volume, root) = (volume.id, volume.root.clone());
        }
        if let Some(regrouped) = root.and_then(|member| groups::in_group(spec.clone(), member)) {
            *spec = regrouped;
        }
        if self.selected.saved.never_ready.contains(&spec.id) {
            plan.never_ready.insert(name.clone());
            plan.warnings
                .push(format!("service {name} had not yet been ready then, and is not waited for"));
        }
        lacks_data &= !self.selected.saved.never_run.contains(&spec.id);
        plan.report.stopped.extend((lacks_data && !spec.stopped).then(|| name.clone()));
        (spec.id, spec.stopped) =
            (ids[&spec.id], spec.stopped || lacks_data || self.leaves_stopped);
        spec.restarts = old.map_or(0, |old| old.spec.restarts);
        if let EngineKind::Container(container) = &mut spec.engine {
            let mut relink = |alias: &String, id: &mut ServiceId| {
                let found = ids.get(id).map(|new| *id = *new).is_some();
                plan.warnings.extend((!found).then(|| {
                    format!("service {name} loses its link to {alias}, which is not restored")
                }));
                found
            };
            container.links.retain(|alias, link| relink(alias, &mut link.service));
            container.options.peers.retain(relink);
        }
        plan.report.items.push(RestoredItem::new("service", &name, action(old, &service)));
        let depends_on = &service.spec.options().depends_on;
        let is_part_of_migration = self.selected.saved.is_awaited(&service.spec)
            || depends_on.iter().any(|on| on.condition == Condition::Completed);
        if old.is_some() && !self.backups.is_empty() && is_part_of_migration {
            // What it has reached here says nothing of the restored data.
            service.spec.restarts = service.spec.restarts.wrapping_add(1);
        }
        plan.records.services.push(service);
        Ok(())
    }

    /// A task that had ended stays so. A job that services wait for runs if the restored data may lack its work.
    fn keep_outcomes(&self, plan: &mut Plan, ids: &BTreeMap<ServiceId, ServiceId>) {
        let saved = &self.selected.saved;
        let mut incomplete = Vec::from_iter(saved.service_specs());
        incomplete.retain(|service| plan.report.stopped.contains(&service.name));
        for service in saved.service_specs().filter(|own| !own.options().is_one_off_only()) {
            let code = saved.exit_codes.get(&service.id).copied();
            let owner = saved.service_owner(service);
            let has_data = incomplete.iter().all(|other| saved.service_owner(other) != owner);
            if saved.is_awaited(service) && !(code == Some(0) && has_data) {
                plan.warnings.push(format!(
                    "job {} will run again, because the backup may lack its work",
                    service.name
                ));
                self.renew_dependencies(plan, service);
            } else if let Some(code) = code {
                plan.exit_codes.insert(ids[&service.id], code);
                plan.never_ready.extend((code != 0).then(|| service.name.clone()));
            }
        }
    }

    /// Makes a job wait for its dependencies, whose records say that they were ready before the restore.
    fn renew_dependencies(&self, plan: &mut Plan, job: &ServiceSpec) {
        for SavedService { spec, .. } in &mut plan.records.services {
            let is_needed = job.options().depends_on.iter().any(|on| on.service == *unit(spec));
            let old = self.current.services.iter().find(|old| old.spec.name == spec.name);
            if let Some(old) = old.filter(|_| is_needed && !self.backups.is_empty()) {
                spec.restarts = old.spec.restarts.wrapping_add(1);
            }
        }
    }

    /// A member with older data must not become the leader, and overwrite the newest.
    fn order_members(&self, plan: &mut Plan, ids: &BTreeMap<ServiceId, ServiceId>) {
        let saved = &self.selected.saved;
        let mut ensembles = BTreeMap::<_, Vec<_>>::new();
        for service in saved.service_specs() {
            let set = service.member.as_ref().map(|member| member.set.to_string());
            let backup = service.volume_id().and_then(|volume| self.backups.get(&volume));
            if let Some((name, backup)) = service.options().ensemble().or(set).zip(backup) {
                ensembles
                    .entry((saved.service_owner(service), name))
                    .or_default()
                    .push((service, backup));
            }
        }
        for members in ensembles.values() {
            let is_one_point =
                members.iter().all(|(_, backup)| backup.name() == members[0].1.name());
            let times = members.iter().map(|(service, backup)| {
                (*service, is_one_point && backup.origin.inconsistency.is_none(), backup.taken)
            });
            for service in late_members(&Vec::from_iter(times)) {
                plan.late.push(ids[&service.id]);
                let effect = if self.leaves_stopped { "start it last" } else { "it starts last" };
                plan.warnings.push(format!(
                    "member {} was backed up at another instant: {effect}",
                    service.name
                ));
            }
        }
    }

    fn is_restored(&self, service: &ServiceSpec) -> bool {
        self.selected.saved.service_specs().any(|saved| saved.name == service.name)
    }

    /// A service that a project has gained since must not run on the earlier data.
    fn later_services(&self, plan: &mut Plan) {
        for service in self.current.service_specs() {
            if !self.is_restored(service) && !self.is_outsider(service) {
                plan.warnings.push(format!(
                    "service {} is not in the backup, and is removed; its volumes stay",
                    service.name
                ));
                plan.removed.push(service.name.clone());
            }
        }
    }

    /// Whether a service of the cluster is no part of what is restored.
    fn is_outsider(&self, service: &ServiceSpec) -> bool {
        let owner = self.current.service_owner(service);
        !self.is_restored(service)
            && self.selected.saved.project_specs().all(|project| Some(&project.name) != owner)
    }

    fn secrets(&self, plan: &mut Plan) -> Result<(), ApiError> {
        let of_others = self.current.secrets_of(|service| self.is_outsider(service));
        // Release 0.4 backs up the tokens that it does not know. One may have been revoked since.
        let saved = self.selected.saved.secrets.iter();
        for (name, value) in saved.filter(|(name, _)| TokenId::of_secret(name.as_str()).is_none()) {
            let action = match action(self.current.secrets.get(name), value) {
                Action::Replace if self.selected.shared_secrets.contains(name) => Action::Keep,
                Action::Replace if of_others.contains(name) => {
                    return Err(taken("secret", name, None));
                }
                action => action,
            };
            plan.records
                .secrets
                .extend((action != Action::Keep).then(|| (name.clone(), value.clone())));
            plan.report.items.push(RestoredItem::new("secret", name, action));
        }
        Ok(())
    }

    fn routes(&self, plan: &mut Plan, ids: &BTreeMap<ServiceId, ServiceId>) {
        let outsiders: BTreeSet<_> = self
            .current
            .service_specs()
            .filter(|service| self.is_outsider(service))
            .map(|service| service.id)
            .collect();
        let sites = Sites::new(
            &mut self.current.routes.iter(),
            &mut self.current.service_specs(),
            &mut self.current.project_specs(),
        )
        .with_stored(self.current.route_rules.clone());
        let all = &self.selected.saved;
        for saved in &all.routes {
            let spec = all.service_specs().find(|spec| spec.id == saved.service);
            let project = spec.and_then(|spec| all.service_owner(spec));
            let Some(&service) = ids.get(&saved.service) else { continue };
            let (new, all) =
                (RouteSpec { service, ..saved.clone() }, || self.current.routes.iter());
            let old = all().find(|old| old.key == new.key);
            let is_contested = route::contested(&new.key, all().map(|route| &route.key)).is_some()
                || sites.obstacle(&new.key, project).is_some();
            if is_contested || old.is_some_and(|old| outsiders.contains(&old.service)) {
                plan.warnings.push(left_to_others(&new.key));
                continue;
            }
            plan.report.items.push(RestoredItem::new("route", &new.key, action(old, &new)));
            plan.records.routes.push(new);
        }
    }

    /// A project keeps the volumes and secrets that it has gained since.
    fn projects(&self, plan: &mut Plan) {
        fn keep<K: Ord + Clone, V: Clone>(saved: &mut BTreeMap<K, V>, later: &BTreeMap<K, V>) {
            *saved = later.clone().into_iter().chain(std::mem::take(saved)).collect();
        }
        let saved = &self.selected.saved;
        let others = self
            .current
            .project_specs()
            .filter(|other| saved.project_specs().all(|own| own.name != other.name));
        let ports: Vec<_> = others
            .flat_map(|other| other.endpoints.values())
            .flat_map(|endpoints| &endpoints.ports)
            .collect();
        for mut project in saved.projects.iter().cloned() {
            let spec = &mut project.spec;
            for endpoints in spec.endpoints.values_mut() {
                let taken = endpoints
                    .ports
                    .extract_if(.., |port| ports.iter().any(|other| other.overlaps(port)));
                plan.warnings.extend(taken.map(|port| left_to_others(&port)));
            }
            if let Some(mut old) =
                self.current.project_specs().find(|old| old.name == spec.name).cloned()
            {
                // A restored volume has the layout of its backup, and the members that it has gained since.
                for key in plan.volumes.iter().flat_map(|it| it.kept.iter().chain(&it.root)) {
                    let is_own = |name: &&Name| spec.volumes.values().any(|own| own == *name);
                    if let Some(name) = old.volumes.get(key).filter(is_own) {
                        spec.volumes.insert(key.clone(), name.clone());
                        spec.volume_details.extend(old.volume_details.remove_entry(key));
                    }
                }
                old.volumes.retain(|key, name| {
                    !spec.volumes.contains_key(key) && spec.volumes.values().all(|own| own != name)
                });
                old.volume_details.retain(|key, _| old.volumes.contains_key(key));
                keep(&mut spec.volumes, &old.volumes);
                keep(&mut spec.volume_details, &old.volume_details);
                keep(&mut spec.secrets, &old.secrets);
            }
            plan.records.projects.push(project);
        }
    }
}

fn left_to_others(address: &dyn std::fmt::Display) -> String {
    format!(
        "{address} is not restored, because another service has it: add a route with 'flocker route add'"
    )
}
