//! What a scoped token sees of the cluster: its projects, and the nodes.

use std::collections::{BTreeMap, BTreeSet};

use flocker_base::Name;
use flocker_documents::{
    ApiError, BackupStatus, ClusterNames, EventEntry, OperationRecord, OperationStatus, Problem,
    ProblemKind, Status, StatusReport, Subject,
};
use flocker_gossip::map::MapView;
use flocker_model::SecretName;
use flocker_plan::deploy::project::unit;

use crate::references::{is_internal, own_volumes};
use crate::rights::Rights;

/// The project of each service, volume and secret, by its name in the cluster. One that two projects claim has none.
#[derive(Default)]
pub struct Owners {
    pub services: BTreeMap<Name, Name>,
    pub volumes: BTreeMap<Name, Name>,
    pub secrets: BTreeMap<SecretName, Name>,
    /// By URL.
    pub routes: BTreeMap<String, Name>,
}

fn unique<K: Ord>(claims: impl IntoIterator<Item = (K, Name)>) -> BTreeMap<K, Name> {
    let mut all: BTreeMap<K, BTreeSet<Name>> = BTreeMap::new();
    for (key, project) in claims {
        all.entry(key).or_default().insert(project);
    }
    all.retain(|_, projects| projects.len() == 1);
    all.into_iter().filter_map(|(key, mut projects)| Some((key, projects.pop_first()?))).collect()
}

impl Owners {
    pub fn of(view: &MapView) -> Self {
        let (mut services, mut volumes, mut secrets) = (Vec::new(), Vec::new(), Vec::new());
        for record in view.projects().map(|listed| &listed.spec) {
            let project = || record.name.clone();
            services.extend(record.services.values().map(|name| (name.clone(), project())));
            volumes.extend(own_volumes(view, record).into_iter().map(|name| (name, project())));
            let own = record.secrets.values().filter(|name| !is_internal(name));
            secrets.extend(own.map(|name| (name.clone(), project())));
        }
        let mut services = unique(services);
        // The members of a set belong to the set's project, whatever a record says of their own names.
        for member in view.services().filter(|service| service.member.is_some()) {
            match services.get(unit(member)).cloned() {
                Some(project) => services.insert(member.name.clone(), project),
                None => services.remove(&member.name),
            };
        }
        let routes = view.routes().filter_map(|route| {
            Some((
                route.spec.key.to_string(),
                services.get(&view.service(&route.spec.service)?.name)?.clone(),
            ))
        });
        Self {
            routes: routes.collect(),
            services,
            volumes: unique(volumes),
            secrets: unique(secrets),
        }
    }
}

pub struct Visible<'a> {
    rights: &'a Rights,
    owners: Owners,
    /// The names that only a project's record still has. An operation would look further for them, and could find
    /// another project's `PROJECT-NAME`.
    absent_services: BTreeSet<Name>,
    absent_volumes: BTreeSet<Name>,
}

impl<'a> Visible<'a> {
    pub fn new(rights: &'a Rights, view: &MapView) -> Self {
        let mut owners = Owners::of(view);
        owners.services.retain(|_, project| rights.covers(project));
        owners.volumes.retain(|_, project| rights.covers(project));
        owners.secrets.retain(|_, project| rights.covers(project));
        let present: BTreeSet<&Name> =
            view.services().flat_map(|it| [&it.name, unit(it)]).collect();
        let absent_services =
            owners.services.keys().filter(|name| !present.contains(name)).cloned().collect();
        let absent_volumes = owners
            .volumes
            .keys()
            .filter(|name| view.volume_named(name).is_none())
            .cloned()
            .collect();
        Self { rights, owners, absent_services, absent_volumes }
    }

    pub fn has_service(&self, name: &Name) -> bool {
        self.owners.services.contains_key(name)
    }

    pub fn has_volume(&self, name: &Name) -> bool {
        self.owners.volumes.contains_key(name)
    }

    /// The project of one of the token's services.
    pub fn service(&self, name: &Name) -> Result<Name, ApiError> {
        if self.absent_services.contains(name) {
            return Err(ApiError::not_found(format!("there is no service {name}")));
        }
        let project = self.owners.services.get(name).cloned();
        project.ok_or_else(|| self.rights.no_access(&format!("service {name}")))
    }

    pub fn volume(&self, name: &Name) -> Result<Name, ApiError> {
        if self.absent_volumes.contains(name) {
            return Err(ApiError::not_found(format!("there is no volume {name}")));
        }
        let project = self.owners.volumes.get(name).cloned();
        project.ok_or_else(|| self.rights.no_access(&format!("volume {name}")))
    }

    pub fn secret(&self, name: &SecretName) -> Result<Name, ApiError> {
        let project = self.owners.secrets.get(name).cloned();
        project.ok_or_else(|| self.rights.no_access(&format!("secret {name}")))
    }

    pub fn all_services(&self) -> Vec<Name> {
        self.owners.services.keys().cloned().collect()
    }

    pub fn names(&self, mut names: ClusterNames) -> ClusterNames {
        names.projects.retain(|project| self.rights.covers(&project.name));
        names.services.retain(|name| self.has_service(name));
        names.volumes.retain(|name| self.has_volume(name));
        names
    }

    pub fn backups(&self, all: BackupStatus) -> BackupStatus {
        let mut own = BackupStatus::default();
        own.enabled = all.enabled;
        own.repositories = all.repositories;
        own.repositories.retain(|it| it.volume.as_ref().is_some_and(|name| self.has_volume(name)));
        // The texts of errors quote the location.
        for repository in &mut own.repositories {
            for error in [&mut repository.error, &mut repository.check_error].into_iter().flatten()
            {
                "an administrator can see why".clone_into(error);
            }
        }
        own
    }

    pub fn has_event(&self, event: &EventEntry) -> bool {
        let Ok(subject) = Name::new(event.subject.as_str()) else { return false };
        match event.kind.split('.').next() {
            Some("service") => self.has_service(&subject),
            Some("volume" | "snapshots") => self.has_volume(&subject),
            _ => matches!(event.kind.as_str(), "node.suspected" | "node.returned" | "node.joined"),
        }
    }

    /// It is built from an empty report, so that a field of a later release stays hidden.
    pub fn report(&self, all: StatusReport) -> StatusReport {
        let Status { viewed_from, at, oldest_fact_ms, cluster, nodes, .. } = all.status;
        let Status { mut volumes, mut services, mut routes, .. } = all.status;
        volumes.retain(|volume| self.has_volume(&volume.name));
        services.retain(|service| self.has_service(&service.name));
        routes.retain(|route| self.has_service(&route.service));
        let mut records = all.operation_records;
        records.retain(|record| self.has_operation(record));
        let running = records.iter().filter(|record| !record.interrupted);
        let operations = running.map(|record| OperationStatus {
            id: record.node.clone(),
            text: format!(
                "{} of {} by {}",
                record.kind,
                record.subject.replace('/', " "),
                record.by
            ),
            step: record.step.clone(),
            elapsed_ms: at.as_millis().saturating_sub(record.started_unix_ms),
        });
        let (operations, attention, trash) = (operations.collect(), Vec::new(), Vec::new());
        let status = Status {
            viewed_from,
            at,
            oldest_fact_ms,
            cluster,
            attention,
            nodes,
            volumes,
            services,
            routes,
            trash,
            operations,
        };
        let mut own = StatusReport::new(status, self.problems(all.problems));
        own.operation_records = records;
        own.member_volumes = all.member_volumes;
        if let Some(ids) = &mut own.member_volumes {
            ids.retain(|id| own.status.volumes.iter().any(|volume| volume.id == *id));
        }
        own.primaries = all.primaries;
        own.primaries.retain(|service, _| self.has_service(service));
        own.route_rules = all.route_rules;
        own.route_rules.retain(|url, _| own.status.routes.iter().any(|route| route.route == *url));
        own.closed_paths = all.closed_paths;
        own.closed_paths
            .retain(|_, project| project.as_ref().is_some_and(|it| self.rights.covers(it)));
        own.maintenance = all.maintenance;
        own.maintenance.retain(|project| self.rights.covers(project));
        own
    }

    fn has_operation(&self, record: &OperationRecord) -> bool {
        let project = record.subject.strip_prefix("project/").and_then(|name| Name::new(name).ok());
        project.is_some_and(|project| self.rights.covers(&project))
    }

    fn has_subject(&self, subject: &Subject) -> bool {
        (subject.service.is_some() || subject.volume.is_some())
            && subject.service.as_ref().is_none_or(|name| self.has_service(name))
            && subject.volume.as_ref().is_none_or(|name| self.has_volume(name))
    }

    /// Those of its services and volumes, and the nodes that are down.
    fn problems(&self, all: Vec<Problem>) -> Vec<Problem> {
        let (mut own, mut has_cause) = (Vec::new(), false);
        for mut problem in all {
            let count = problem.subjects.len();
            if problem.kind != ProblemKind::NodeDown {
                problem.subjects.retain(|subject| self.has_subject(subject));
            }
            if problem.cause.is_none() {
                has_cause = !problem.subjects.is_empty();
            }
            if problem.subjects.is_empty() {
                continue;
            }
            // The text of a shared problem names the others, and that of a backup its location.
            if problem.subjects.len() < count
                || matches!(problem.kind, ProblemKind::BackupFailing | ProblemKind::BackupCheck)
            {
                let names = problem
                    .subjects
                    .iter()
                    .filter_map(|it| it.service.as_ref().or(it.volume.as_ref()));
                let names: Vec<&str> = names.map(Name::as_str).collect();
                let kind = serde_json::to_value(problem.kind).unwrap_or_default();
                let kind = kind.as_str().unwrap_or_default().replace('-', " ");
                problem.entry.text = format!("{}: {kind}", names.join(", "));
                problem.entry.command = None;
            }
            problem.cause.take_if(|_| !has_cause);
            own.push(problem);
        }
        own
    }
}
