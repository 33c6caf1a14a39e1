//! The containers that a restore stops and starts.

use flocker_agent::context::Context;
use flocker_agent::prediction::{Assumption, Prediction};
use flocker_api::{ApiError, ContainerChange};
use flocker_protocol::backup::Action;
use flocker_records::lifecycle::revision;
use flocker_releases::deployment::replacement;

use super::{Task, data, release};
use crate::plan::Plan;

/// The steps before the definitions are written. It must be called before the restore changes anything.
pub(super) async fn of_data<'a>(
    cx: &'a Context,
    task: &Task,
    plan: &Plan,
) -> Result<Prediction<'a>, ApiError> {
    let mut prediction = Prediction::new(cx).await;
    for project in data::replaced_projects(cx, task, plan) {
        replacement::predict_stop(&mut prediction, &project);
    }
    for service in data::users_to_stop(cx, task, plan) {
        prediction.set_stopped(&service, true);
    }
    prediction.settle();
    for (volume, item) in plan.volumes.iter().zip(&plan.report.items) {
        if let Some((new, _)) = &volume.new {
            prediction.assume(Assumption::Volume(Box::new(new.clone())));
        } else if item.action == Action::Replace {
            prediction.replace_data(volume.id);
        }
    }
    for secret in release::seal(cx, &plan.records, |_| true)? {
        prediction.assume(Assumption::Secret(secret));
    }
    Ok(prediction)
}

/// The rest. New services get their ids when they are written, and an id can decide where an instance runs.
pub(super) fn with_definitions(
    mut prediction: Prediction<'_>,
    plan: &Plan,
) -> Vec<ContainerChange> {
    for service in &plan.removed {
        prediction.set_stopped(service, true);
    }
    for project in plan.records.project_specs() {
        prediction.assume(Assumption::Project(Box::new(project.clone())));
    }
    for service in &plan.records.services {
        let exit =
            plan.exit_codes.get(&service.spec.id).map(|code| (revision(&service.spec), *code));
        prediction.define(service.spec.clone());
        prediction.change_progress(service.spec.id, |progress| {
            progress.rules = Some(service.rules.clone());
            progress.exited = exit.or(progress.exited);
        });
    }
    prediction.containers()
}
