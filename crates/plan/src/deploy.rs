//! From a deployment to the records that have to change: a pure plan. Everything is checked
//! before anything is written, so that a refused deployment changes nothing.

use std::collections::{BTreeMap, BTreeSet};

use flocker_base::{Name, ServiceId, VolumeId, WallTime};
use flocker_documents::{ApiError, Change, ChangeKind, ChangedRecord, ErrorCode};
use flocker_manifest::{Deployment, ServiceDraft, VolumeDraft, policy, route};
use flocker_model::{RouteKey, RouteSpec, ServiceSpec, VolumeMount, VolumeSpec};
use flocker_placement::allocate::Candidate;

pub mod linking;
pub mod naming;
pub mod placing;
pub mod project;
mod sets;
mod siblings;

pub use sets::key_of_member;

use crate::model::{self, Decode as _};
use placing::{Placer, Users};
use sets::{Expanded, expand};

/// What there is already, by name.
#[derive(Clone, Debug, Default)]
pub struct Existing {
    /// The volumes.
    pub volumes: BTreeMap<Name, VolumeSpec>,
    /// The services.
    pub services: BTreeMap<Name, ServiceSpec>,
    /// The routes.
    pub routes: BTreeMap<RouteKey, RouteSpec>,
}

/// The routes of a deployment, with one for each member in place of a set's.
///
/// # Errors
/// If a set cannot be formed.
pub fn routes_of_members(
    deployment: &Deployment,
    existing: &Existing,
) -> Result<Vec<flocker_manifest::RouteDraft>, ApiError> {
    Ok(expand(deployment, existing)?.deployment.routes)
}

/// The records to write, in this order, and what to tell the user.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// New or changed volumes.
    pub volumes: Vec<VolumeSpec>,
    /// New or changed services.
    pub services: Vec<ServiceSpec>,
    /// New or changed routes.
    pub routes: Vec<RouteSpec>,
    /// Members of sets that are smaller now: they are removed, and their volumes stay.
    pub surplus: Vec<ServiceSpec>,
    /// A line a record.
    pub changes: Vec<Change>,
    /// What the mesh is too small for, a sentence each.
    pub shortfalls: Vec<String>,
}

/// Plans a deployment on these nodes, of which the first is the one that deploys. `random` gives the random part of new ids.
///
/// # Errors
/// [`ErrorCode::CannotPlace`] without a live node, [`ErrorCode::BadManifest`] for a change that
/// cannot be made to what exists.
pub fn plan(
    deployment: &Deployment,
    existing: &Existing,
    candidates: &[Candidate],
    now: WallTime,
    random: impl FnMut() -> [u8; 10],
) -> Result<Plan, ApiError> {
    let warnings = check_volumes_stay(deployment, existing)?;
    let mut plan = plan_with(deployment, existing, Placer::plain(candidates), now, random)?;
    plan.shortfalls.extend(warnings);
    Ok(plan)
}

/// Refuses to change the volume of a service that has one to itself: outside a project, nothing else
/// would say that it starts empty. Returns a warning for each volume that a group's service leaves.
pub fn check_volumes_stay(
    deployment: &Deployment,
    existing: &Existing,
) -> Result<Vec<String>, ApiError> {
    let mut warnings = Vec::new();
    for (old, left) in volume_changes(deployment, existing)? {
        if mounts_whole(old) || old.engine.container().is_none() {
            return Err(fixed_volume(&old.name));
        }
        warnings.extend(left.map(|left| {
            format!("service {} no longer uses volume {}, which is kept", old.name, left.name)
        }));
    }
    Ok(warnings)
}

/// The services whose volume a deployment changes, each with the one that it leaves, if it has one.
pub fn volume_changes<'a>(
    deployment: &Deployment,
    existing: &'a Existing,
) -> Result<Vec<(&'a ServiceSpec, Option<&'a VolumeSpec>)>, ApiError> {
    let changed = |draft: &ServiceDraft| {
        let old = existing.services.get(&draft.name)?;
        let left = existing.volumes.values().find(|volume| Some(volume.id) == old.volume_id());
        (left.map(|left| &left.name) != draft.volume.as_ref()).then_some((old, left))
    };
    Ok(expand(deployment, existing)?.deployment.services.iter().filter_map(changed).collect())
}

/// Whether a service mounts its volume in the form of release 0.1.
pub fn mounts_whole(service: &ServiceSpec) -> bool {
    service.volume.as_ref().is_some_and(|mount| !mount.path.is_empty())
}

fn fixed_volume(service: &Name) -> ApiError {
    bad(format!(
        "service {service} is already deployed with a different volume or none, which cannot be \
         changed"
    ))
    .hint(format!("remove it first: flocker service rm {service}"))
}

/// Plans as [`plan`] does, under placement rules. Services may change their volumes.
pub fn plan_with(
    deployment: &Deployment,
    existing: &Existing,
    mut placer: Placer,
    now: WallTime,
    mut random: impl FnMut() -> [u8; 10],
) -> Result<Plan, ApiError> {
    let Expanded { deployment, members, surplus } = expand(deployment, existing)?;
    let mut plan = Plan { surplus, ..Plan::default() };
    let mut volume_ids: BTreeMap<&Name, VolumeId> =
        existing.volumes.iter().map(|(name, v)| (name, v.id)).collect();
    let mut volumes: Vec<_> = deployment.volumes.iter().map(|it| (it, Vec::new())).collect();
    for (draft, users) in &mut volumes {
        let all = deployment.services.iter().filter(|s| s.volume.as_ref() == Some(&draft.name));
        users.extend(all.map(|s| (members.get(&s.name).map_or(&s.name, |it| &it.set), s)));
    }
    volumes.sort_by_key(|(_, users)| placer.turn(users));
    let mut siblings = siblings::Siblings::foresee(&volumes, existing, &placer);
    for (draft, users) in volumes {
        let change = match existing.volumes.get(&draft.name) {
            Some(old) => {
                plan.shortfalls.extend(placer.check_volume(old.id, &users)?);
                change_volume(&mut plan, draft, old)?
            }
            None => {
                let id = VolumeId::new(now, random());
                volume_ids.insert(&draft.name, id);
                create_volume(&mut plan, (draft, id), &mut placer, &users, &mut siblings)?;
                ChangeKind::Created
            }
        };
        plan.note(ChangedRecord::Volume, draft.name.to_string(), change);
    }
    plan.shortfalls.extend(siblings.warnings());
    let service_ids = linking::ids(&deployment, existing, now, &mut random);
    for draft in &deployment.services {
        let mounted = |name: &Name| {
            volume_ids.get(name).copied().ok_or_else(|| {
                bad(format!("service {} mounts volume {name}, which does not exist", draft.name))
            })
        };
        let volume = draft.volume.as_ref().map(mounted).transpose()?;
        let old = existing.services.get(&draft.name);
        check_volume_free(existing, draft, volume, old)?;
        let id = service_ids[&draft.name];
        let engine = linking::engine(draft, &deployment, existing, &service_ids)?;
        let member = members.get(&draft.name).cloned();
        let (stopped, restarts) = old.map_or((false, 0), |s| (s.stopped, s.restarts));
        // Somebody may have scaled it since.
        let instances = draft.instances.or(old.map(|s| s.instances)).unwrap_or(1);
        if volume.is_none() {
            placer.check_instances(draft, (id, instances))?;
        }
        let new = service_spec(draft, id, volume);
        let mut new = ServiceSpec { engine, instances, member, stopped, restarts, ..new };
        model::inherit_baseline(&mut new, old);
        model::inherit_isolation(&mut new, old);
        model::apply_directives(&mut new, old);
        let change = plan.put(old, new, |p| &mut p.services);
        plan.note(ChangedRecord::Service, draft.name.to_string(), change);
    }
    rerun_jobs(&mut plan, existing);
    order_by_dependencies(&mut plan.services);
    plan_routes(&mut plan, &deployment, existing, &service_ids)?;
    Ok(plan)
}

/// A job runs once for each deployment that changes more of a service than its policy.
fn rerun_jobs(plan: &mut Plan, existing: &Existing) {
    let policy_only = plan.policy_only(existing);
    if plan.services.len() == policy_only.len() {
        return;
    }
    let runs_once = |job: &ServiceSpec| job.options().job && !job.options().is_one_off_only();
    for job in &mut plan.services {
        if runs_once(job) && policy_only.contains(job.name.as_str()) {
            job.restarts = job.restarts.wrapping_add(1);
        }
    }
    let services = plan.changes.iter_mut().filter(|it| it.record == ChangedRecord::Service);
    for change in services.filter(|it| it.change == ChangeKind::Unchanged) {
        let old =
            Name::new(change.name.as_str()).ok().and_then(|name| existing.services.get(&name));
        if let Some(job) = old.filter(|old| runs_once(old)) {
            plan.services
                .push(ServiceSpec { restarts: job.restarts.wrapping_add(1), ..job.clone() });
            change.change = ChangeKind::Changed;
        }
    }
}

/// Puts each service after those that it depends on, so that none sees a dependency as it was before.
pub fn order_by_dependencies(services: &mut Vec<ServiceSpec>) {
    let mut left = std::mem::take(services);
    while !left.is_empty() {
        let names: BTreeSet<Name> = left.iter().map(|it| project::unit(it).clone()).collect();
        let is_free = |it: &ServiceSpec| {
            it.options().depends_on.iter().all(|it| !names.contains(&it.service))
        };
        // In a cycle any order will do.
        let is_cycle = !left.iter().any(is_free);
        services.extend(left.extract_if(.., |it| is_cycle || is_free(it)));
    }
}

fn plan_routes(
    plan: &mut Plan,
    deployment: &Deployment,
    existing: &Existing,
    service_ids: &BTreeMap<&Name, ServiceId>,
) -> Result<(), ApiError> {
    for draft in &deployment.routes {
        let service = service_ids.get(&draft.service).copied().ok_or_else(|| {
            bad(format!("{draft} points to service {}, which does not exist", draft.service))
        })?;
        if let Some(other) = route::contested(&draft.key, existing.routes.keys()) {
            return Err(bad(format!("the route {draft} uses the same port as {other}")).hint(
                format!("use another port, or remove that route: flocker route rm {other}"),
            ));
        }
        let certificate = draft.certificate.clone();
        let new = RouteSpec { key: draft.key.clone(), service, certificate, told: draft.told };
        let change = plan.put(existing.routes.get(&new.key), new, |p| &mut p.routes);
        plan.note(ChangedRecord::Route, draft.to_string(), change);
    }
    Ok(())
}

impl Plan {
    /// The names of the services of which only the policy changes.
    #[doc(hidden)]
    pub fn policy_only(&self, existing: &Existing) -> BTreeSet<String> {
        let keeps_container = |new: &&ServiceSpec| {
            existing
                .services
                .get(&new.name)
                .is_some_and(|old| model::hashed(old) == model::hashed(new))
        };
        self.services.iter().filter(keeps_container).map(|new| new.name.to_string()).collect()
    }

    /// All nodes must agree on a revision, so with an older one a new policy is an ordinary update.
    #[doc(hidden)]
    pub fn drop_baselines(&mut self, existing: &Existing, old_node: &Name) {
        for name in self.policy_only(existing) {
            self.shortfalls.push(format!(
                "this change restarts service {name}, because node {old_node} runs an older release"
            ));
        }
        self.services.iter_mut().for_each(|new| model::inherit_baseline(new, None));
    }

    fn note(&mut self, record: ChangedRecord, name: String, change: ChangeKind) {
        self.changes.push(Change { record, name, change });
    }

    fn put<T: PartialEq>(
        &mut self,
        old: Option<&T>,
        new: T,
        list: impl FnOnce(&mut Self) -> &mut Vec<T>,
    ) -> ChangeKind {
        let change = match old {
            Some(old) if *old == new => return ChangeKind::Unchanged,
            Some(_) => ChangeKind::Changed,
            None => ChangeKind::Created,
        };
        list(self).push(new);
        change
    }
}

fn create_volume(
    plan: &mut Plan,
    (draft, id): (&VolumeDraft, VolumeId),
    placer: &mut Placer,
    users: &Users<'_>,
    siblings: &mut siblings::Siblings,
) -> Result<(), ApiError> {
    let policy = draft.policy();
    let place = siblings.allocate(placer, draft, users)?;
    for (missing, what) in
        [(place.missing_local, "in its region"), (place.missing_remote, "in other regions")]
    {
        if missing > 0 {
            let on = place.storage.as_ref().map_or_else(String::new, |kind| format!(" on {kind}"));
            let which = if placer.restricts(users) { "eligible " } else { "" };
            plan.shortfalls.push(format!(
                "volume {} is missing {missing} replica(s) {what}: no other {which}node that \
                 stores volumes{on} is available. Flocker will add them when one joins",
                draft.name
            ));
        }
    }
    let birth = place.birth;
    plan.volumes.push(VolumeSpec { id, name: draft.name.clone(), policy, birth });
    Ok(())
}

fn change_volume(
    plan: &mut Plan,
    draft: &VolumeDraft,
    old: &VolumeSpec,
) -> Result<ChangeKind, ApiError> {
    let policy = draft.policy.onto(&old.policy);
    policy::check(&policy)
        .map_err(|(what, hint)| bad(format!("volume {}: {what}", draft.name)).hint(hint))?;
    Ok(plan.put(Some(old), VolumeSpec { policy, ..old.clone() }, |p| &mut p.volumes))
}

fn check_volume_free(
    existing: &Existing,
    draft: &ServiceDraft,
    volume: Option<VolumeId>,
    old: Option<&ServiceSpec>,
) -> Result<(), ApiError> {
    if volume.is_some() && old.is_some_and(|old| old.volume.is_none() && old.instances > 1) {
        return Err(fixed_volume(&draft.name));
    }
    // Only the services of a group, which have no path of their own, share a volume.
    let Some(mounted) = draft
        .volume
        .as_ref()
        .filter(|_| !draft.volume_path.is_empty() || draft.engine.container().is_none())
    else {
        return Ok(());
    };
    let mut others = existing.services.values().filter(|s| s.name != draft.name);
    match others
        .find(|s| s.volume_id() == volume && (mounts_whole(s) || s.engine.container().is_none()))
    {
        Some(other) => Err(bad(format!(
            "volume {mounted} belongs to service {} and cannot be mounted twice",
            other.name
        ))
        .hint("give each service its own volume")),
        None => Ok(()),
    }
}

fn service_spec(draft: &ServiceDraft, id: ServiceId, volume: Option<VolumeId>) -> ServiceSpec {
    ServiceSpec {
        id,
        name: draft.name.clone(),
        command: draft.command.clone(),
        environment: draft.environment.clone(),
        volume: volume.map(|volume| VolumeMount { volume, path: draft.volume_path.clone() }),
        health_path: draft.health_path.clone(),
        stop_grace: draft.stop_grace(),
        engine: draft.engine.clone(),
        instances: 1,
        member: None,
        stopped: false,
        restarts: 0,
        secrets: draft.secrets.clone(),
    }
}

fn bad(message: String) -> ApiError {
    ApiError::new(ErrorCode::BadManifest, message)
}

#[cfg(test)]
mod tests {
    use flocker_base::StoreId;
    use flocker_manifest::RouteDraft;
    use flocker_model::EngineKind;

    use super::*;

    pub(super) fn name(text: &str) -> Name {
        Name::new(text).expect("a name")
    }

    pub(super) fn deployment() -> Deployment {
        Deployment {
            volumes: vec![VolumeDraft::with_defaults(name("data"))],
            services: vec![ServiceDraft {
                name: name("tally"),
                command: vec!["flocker".into(), "tally".into()],
                environment: BTreeMap::new(),
                volume: Some(name("data")),
                volume_path: "/data".into(),
                health_path: Some("/healthz".into()),
                stop_grace_ms: 5_000,
                engine: EngineKind::Process,
                instances: None,
                links: BTreeMap::new(),
                secrets: Vec::new(),
            }],
            secrets: Vec::new(),
            routes: vec![RouteDraft {
                key: RouteKey::HttpHost("tally.demo".into()),
                service: name("tally"),
                certificate: None,
                told: None,
            }],
        }
    }

    pub(super) fn nodes() -> Vec<Candidate> {
        let node = |n: u8, region| Candidate {
            store: StoreId::from_bytes([n; 16]),
            region: name(region),
            zone: None,
            witness: false,
            load: 0,
            storage: None,
            docker: n != 3,
        };
        vec![node(1, "eu"), node(2, "eu"), node(3, "us")]
    }

    pub(super) fn run(deployment: &Deployment, existing: &Existing) -> Result<Plan, ApiError> {
        let mut n = 0u8;
        plan(deployment, existing, &nodes(), WallTime::from_millis(5), || {
            n += 1;
            [n; 10]
        })
    }

    pub(super) fn after(plan: &Plan) -> Existing {
        Existing {
            volumes: plan.volumes.iter().map(|v| (v.name.clone(), v.clone())).collect(),
            services: plan.services.iter().map(|s| (s.name.clone(), s.clone())).collect(),
            routes: plan.routes.iter().map(|r| (r.key.clone(), r.clone())).collect(),
        }
    }

    #[test]
    fn a_deployment_creates_once_and_then_changes_nothing() {
        let first = run(&deployment(), &Existing::default()).expect("plans");
        assert!(first.changes.iter().all(|c| c.change == ChangeKind::Created));
        assert_eq!(first.volumes[0].birth.replicas.len(), 3);
        let second = run(&deployment(), &after(&first)).expect("plans");
        assert!(second.changes.iter().all(|c| c.change == ChangeKind::Unchanged));
        assert!(
            second.volumes.is_empty() && second.services.is_empty() && second.routes.is_empty()
        );
    }

    #[test]
    fn a_changed_file_changes_what_changed() {
        let existing = after(&run(&deployment(), &Existing::default()).expect("plans"));
        let mut changed = deployment();
        changed.services[0].environment.insert("A".into(), "b".into());
        let plan = run(&changed, &existing).expect("plans");
        assert_eq!((plan.volumes.len(), plan.services.len(), plan.routes.len()), (0, 1, 0));
        assert_eq!(plan.services[0].id, existing.services[&name("tally")].id);
    }

    #[test]
    fn a_number_of_instances_stays_unless_the_file_names_one() {
        let mut many = deployment();
        many.volumes.clear();
        many.services[0].volume = None;
        let mut existing = after(&run(&many, &Existing::default()).expect("plans"));
        assert_eq!(existing.services[&name("tally")].instances, 1);
        existing.services.get_mut(&name("tally")).expect("it is there").instances = 6;
        assert!(run(&many, &existing).expect("plans").services.is_empty());
        many.services[0].instances = Some(4);
        assert_eq!(run(&many, &existing).expect("plans").services[0].instances, 4);
    }

    #[test]
    fn what_is_stopped_stays_so() {
        let mut existing = after(&run(&deployment(), &Existing::default()).expect("plans"));
        existing.services.get_mut(&name("tally")).expect("it is there").stopped = true;
        assert!(run(&deployment(), &existing).expect("plans").services.is_empty());
        let mut changed = deployment();
        changed.services[0].command.push("--loud".into());
        assert!(run(&changed, &existing).expect("plans").services[0].stopped);
    }

    #[test]
    fn the_number_of_copies_may_change_and_the_volume_stays_where_it_was_born() {
        let existing = after(&run(&deployment(), &Existing::default()).expect("plans"));
        let mut fewer = deployment();
        fewer.volumes[0].policy.replicas = Some(0);
        let plan = run(&fewer, &existing).expect("plans");
        let before = existing.volumes.values().next().expect("it is there");
        assert_eq!(plan.volumes[0].policy.local_replicas, 0);
        assert_eq!(plan.volumes[0].birth, before.birth);
    }

    #[test]
    fn what_cannot_be_done_is_refused_with_a_way_out() {
        let existing = after(&run(&deployment(), &Existing::default()).expect("plans"));
        let mut second = deployment();
        second.services[0].name = name("other");
        second.routes.clear();
        let error = run(&second, &existing).expect_err("refused");
        assert!(error.message.contains("belongs to service tally"), "{error}");
        let nowhere =
            plan(&deployment(), &Existing::default(), &[], WallTime::from_millis(5), || [0; 10]);
        assert_eq!(nowhere.expect_err("refused").code, ErrorCode::CannotPlace);
    }
}
