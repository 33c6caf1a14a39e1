//! What a scoped token sees of the cluster: its projects, and the nodes.

use std::collections::BTreeSet;

use flocker_base::{Name, VolumeId};
use flocker_documents::finding::Finding;
use flocker_documents::{
    ApiError, BackupStatus, ClusterNames, EventEntry, OperationRecord, OperationStatus,
    ProblemKind, Status, StatusReport, Subject,
};
use flocker_gossip::map::MapView;
use flocker_model::SecretName;
use flocker_plan::deploy::project::unit;

use crate::owners::Owners;
use crate::references::own_volumes;
use crate::rights::Rights;

pub struct Visible<'a> {
    rights: &'a Rights,
    owners: Owners,
    /// The names that only a project's record still has. An operation would look further for them, and could find
    /// another project's `PROJECT-NAME`.
    absent_services: BTreeSet<Name>,
    absent_volumes: BTreeSet<Name>,
    /// Its volumes, with those in the trash.
    volume_ids: BTreeSet<VolumeId>,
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
        let named = owners.volumes.keys().filter_map(|name| Some(view.volume_named(name)?.id));
        let trashed = owners
            .trash
            .iter()
            .filter_map(|(id, (_, project))| rights.covers(project.as_ref()?).then_some(*id));
        let volume_ids = named.chain(trashed).collect();
        Self { rights, owners, absent_services, absent_volumes, volume_ids }
    }

    pub fn has_volume_id(&self, id: VolumeId) -> bool {
        self.volume_ids.contains(&id)
    }

    /// Returns the project of a volume in the trash, if the volume is still that project's under this name.
    pub fn undelete(&self, view: &MapView, id: VolumeId, name: &Name) -> Result<Name, ApiError> {
        let Some((former, Some(project))) =
            self.owners.trash.get(&id).filter(|_| self.has_volume_id(id))
        else {
            return Err(self.rights.no_access(&format!("volume {name}")));
        };
        let is_claimed = view.projects().any(|any| own_volumes(view, &any.spec).contains(name));
        if self.owners.volumes.get(name) == Some(project) || (name == former && !is_claimed) {
            Ok(project.clone())
        } else {
            Err(self.rights.needs_admin("undelete a volume under a name that is not its project's"))
        }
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

    /// An event without a project is hidden, unless it only says whether a node is there.
    pub fn has_event(&self, event: &EventEntry) -> bool {
        match &event.project {
            Some(project) => self.rights.covers(project),
            None => {
                matches!(event.kind.as_str(), "node.suspected" | "node.returned" | "node.joined")
            }
        }
    }

    /// The report's problems must have been made of [`Self::findings`]. The result is built from an empty report, so that
    /// a field of a later release stays hidden.
    pub fn report(&self, all: StatusReport) -> StatusReport {
        let Status { viewed_from, at, oldest_fact_ms, cluster, nodes, .. } = all.status;
        let Status { mut volumes, mut services, mut routes, mut trash, .. } = all.status;
        volumes.retain(|volume| self.has_volume_id(volume.id));
        trash.retain(|volume| self.has_volume_id(volume.id));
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
        let operations = operations.collect();
        let status = Status {
            viewed_from,
            at,
            oldest_fact_ms,
            cluster,
            attention: Vec::new(),
            nodes,
            volumes,
            services,
            routes,
            trash,
            operations,
        };
        let mut own = StatusReport::new(status, all.problems);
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
            && subject
                .volume
                .as_ref()
                .is_none_or(|name| self.owners.of_volumes_named(name).is_some())
    }

    /// Those of its services and volumes, and the nodes that are down. They are chosen before they are grouped, because a
    /// group has the names and the severity of all its members.
    pub fn findings(&self, all: Vec<Finding>) -> Vec<Finding> {
        all.into_iter().filter_map(|finding| self.finding(finding)).collect()
    }

    fn finding(&self, finding: Finding) -> Option<Finding> {
        let subject = &finding.id.subject;
        match finding.id.kind {
            // A node belongs to no project, so nothing but its name is taken over.
            ProblemKind::NodeDown => {
                let text = format!("node {} is not responding", subject.node.as_ref()?);
                Some(Finding::warning(finding.id, text))
            }
            _ if !self.has_subject(subject) => None,
            // Their details quote the location.
            ProblemKind::BackupFailing | ProblemKind::BackupCheck => {
                Some(Finding::new(finding.id, finding.severity, finding.summary))
            }
            _ => Some(finding),
        }
    }
}
