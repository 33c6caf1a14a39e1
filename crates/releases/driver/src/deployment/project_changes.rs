//! Completes the list of changes that a project's plan or deployment reports.

use std::collections::BTreeMap;

use flocker_agent::context::Context;
use flocker_api::{
    Change, ChangeKind, ChangedRecord, DeployReply, FieldChange, PlanReply, PlannedChange,
};
use flocker_base::Name;
use flocker_gossip::map::MapView;
use flocker_gossip::model::{ProjectSpec, UpdatePolicy};
use flocker_plan::deploy::project::mounts::MountChange;
use flocker_plan::deploy::project::set_of;
use flocker_records::lifecycle::{Phase, named, phase, tasks};
use flocker_records::updates;
use flocker_releases_core::definitions::owns;
use flocker_releases_core::origins;
use flocker_releases_core::spec_diff::{changes, of_updates};

/// Corrects the lines of cloned volumes, and of services with [`other_changes`].
pub(super) fn mark_changes(
    reply: &mut DeployReply,
    others: &BTreeMap<String, Vec<FieldChange>>,
    cloned: &[String],
) {
    for change in &mut reply.changes {
        match change.record {
            ChangedRecord::Service if others.contains_key(&change.name) => {
                change.change = ChangeKind::Changed;
            }
            ChangedRecord::Volume if cloned.contains(&change.name) => {
                change.change = ChangeKind::Created;
            }
            _ => {}
        }
    }
}

/// A note for each running task that the plan changes.
pub(super) fn task_notes(plan: &PlanReply, view: &MapView) -> Vec<String> {
    let note = |line: &PlannedChange| {
        let is_changed =
            line.record == ChangedRecord::Service && line.change == ChangeKind::Changed;
        let name = Name::new(line.name.as_str()).ok().filter(|_| is_changed)?;
        let service = &view.service_named(&name)?.spec;
        let is_running = !service.stopped && phase(view, service) == Phase::Active;
        (is_running && !service.options().job && tasks::runs_once(view, service)).then(|| {
            format!(
                "service {name} has no restart policy: if its update fails, the previous version is not started again"
            )
        })
    };
    plan.changes.iter().filter_map(note).collect()
}

/// Adds the removals of the renamed services that the plan defines again.
pub(super) fn add_superseded(plan: &mut PlanReply, view: &MapView, record: &ProjectSpec) {
    for (key, old) in origins::renamed(view, &record.name) {
        let is_redefined = plan.changes.iter().any(|change| {
            change.record == ChangedRecord::Service
                && change.change != ChangeKind::Removed
                && record.services.get(&key).is_some_and(|name| name.as_str() == change.name)
        });
        if is_redefined && !owns(record, &old) {
            plan.changes.push(planned_removal(&old.name));
        }
    }
}

pub(super) fn planned_removal(service: &Name) -> PlannedChange {
    PlannedChange {
        record: ChangedRecord::Service,
        name: service.to_string(),
        change: ChangeKind::Removed,
        fields: Vec::new(),
    }
}

/// For each deployed service, the changes to settings that are stored outside its definition.
pub(super) fn other_changes(
    cx: &Context,
    policies: &BTreeMap<Name, UpdatePolicy>,
    networks: &BTreeMap<String, FieldChange>,
) -> BTreeMap<String, Vec<FieldChange>> {
    let view = cx.map_view();
    let mut found = BTreeMap::new();
    for (name, policy) in policies {
        for service in named(&view, name) {
            let before = of_updates(updates::policy(&view, service.id));
            let mut fields = changes(&before, &of_updates(*policy));
            fields.extend(networks.get(name.as_str()).cloned());
            found.insert(service.name.to_string(), fields);
        }
    }
    found.retain(|_, fields| !fields.is_empty());
    found
}

pub(super) fn add_fields(plan: &mut PlanReply, mut others: BTreeMap<String, Vec<FieldChange>>) {
    for change in plan.changes.iter_mut().filter(|change| change.record == ChangedRecord::Service) {
        if let Some(fields) = others.remove(&change.name)
            && change.change != ChangeKind::Removed
        {
            change.change = ChangeKind::Changed;
            change.fields.extend(fields);
        }
    }
}

/// Gives the plan of each service a line for each of its mounts whose data changes.
pub(super) fn add_mounts(plan: &mut PlanReply, mounts: &[MountChange]) {
    for change in plan.changes.iter_mut().filter(|change| change.record == ChangedRecord::Service) {
        let Ok(name) = Name::new(change.name.as_str()) else { continue };
        let is_set = mounts.iter().all(|mount| mount.service != name);
        let service = set_of(&name).filter(|_| is_set).unwrap_or(name);
        for mount in mounts.iter().filter(|mount| mount.service == service) {
            let after = match &mount.after {
                Some((volume, content)) => format!("{volume}, {content}"),
                None => "left behind".to_owned(),
            };
            let field = format!("data at {}", mount.target);
            change.fields.push(FieldChange {
                field,
                before: mount.before.clone(),
                after: Some(after),
            });
        }
    }
}

pub(super) fn made(PlannedChange { record, name, change, .. }: PlannedChange) -> Change {
    Change { record, name, change }
}
