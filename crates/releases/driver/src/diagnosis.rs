//! Reports the releases that are not fully applied, those that have lost to a rival, and unfinished rollbacks.

use std::time::Duration;

use flocker_agent::context::Context;
use flocker_agent::state::operation_records::{self, Subject};
use flocker_base::{Name, WallTime};
use flocker_documents::finding::{Finding, Kind};
use flocker_gossip::map::MapView;
use flocker_plan::model::Decode as _;
use flocker_records::restores::awaits_restore;
use flocker_releases_core::target::Target;
use flocker_releases_core::{Cause, Release, held, passes, unfinished};

pub mod advice;

/// For so long, a new release is shown only as an operation.
const FIRST_PASS: Duration = Duration::from_secs(30);

pub fn findings(cx: &Context, view: &MapView) -> Vec<Finding> {
    let mut found = Vec::new();
    for project in flocker_releases_core::projects(view) {
        let own =
            incomplete(view, &project, cx.clock.wall()).into_iter().chain(lost(cx, view, &project));
        found.extend(own.map(|own| own.command(format!("flocker history -p {project}"))));
        if !has_replacing_operation(view, &project) {
            found.extend(half_rolled_back(view, &project));
            found.extend(left_stopped(view, &project));
        }
    }
    found
}

fn incomplete(view: &MapView, project: &Name, now: WallTime) -> Option<Finding> {
    let work = passes::unfinished(view, project)?;
    let release = flocker_releases_core::current(view, project)?;
    let reason = match work {
        passes::Work { left: Some(left), .. } => left.reason,
        work if work.is_contested => "it is replacing the changes of another release".to_owned(),
        _ if now.saturating_since(release.created) < FIRST_PASS => return None,
        _ => "its records could not be written; deploy again".to_owned(),
    };
    let number = release.id.number;
    let text = format!("release {number} of project {project} is not fully applied yet");
    let id = Kind::ReleaseIncomplete.of_item(project.as_str());
    Some(Finding::warning(id, text).transient().reason(&reason))
}

/// Status shows such an operation itself, until a deployment or a `down` takes its place.
fn has_replacing_operation(view: &MapView, project: &Name) -> bool {
    let subject = Subject::Project(project.clone());
    let mut records = operation_records::all(view).into_iter().map(|stored| stored.record);
    records.any(|record| record.kind.replaces_data() && record.subject.overlaps(&subject))
}

fn half_rolled_back(view: &MapView, project: &Name) -> Option<Finding> {
    let mark = unfinished::read(view, project)?;
    let text = format!(
        "the rollback of project {project} is unfinished, and its volumes may be from different times"
    );
    let id = Kind::OperationInterrupted.of_item(format!("rollback/{project}"));
    Some(Finding::warning(id, text).command(mark.rollback?))
}

/// The services that a rollback or restore has stopped and not started again, unless another finding says how to go on.
fn left_stopped(view: &MapView, project: &Name) -> Vec<Finding> {
    if unfinished::read(view, project).is_some_and(|mark| mark.rollback.is_some()) {
        return Vec::new();
    }
    let finding = |name: Name| {
        let service = view.service_named(&name).filter(|service| service.stopped)?;
        if service.volume_id().is_some_and(|id| awaits_restore(view, id)) {
            return None;
        }
        let mut text = format!("a rollback or restore has left service {name} stopped");
        if service.options().ensemble().is_some() {
            text.push_str("; start the members with the newest data first");
        }
        let found = Finding::warning(Kind::OperationInterrupted.of_service(&name), text);
        Some(found.command(format!("flocker service start /{name}")))
    };
    held(view, project).into_iter().filter_map(finding).collect()
}

fn lost(cx: &Context, view: &MapView, project: &Name) -> Option<Finding> {
    let all = flocker_releases_core::whole(view, project);
    let loser = flocker_releases_core::rivals(&all).find(|rival| rival.cause != Cause::Found)?;
    let target = Target::read(view, project)?;
    let describe = |Release { id, by, .. }: &Release| {
        format!("release {} by {by} on {}", id.number, cx.name_of(id.node))
    };
    let text = format!("project {project} was changed on both sides of a partition");
    let mut found = Finding::warning(Kind::ReleaseSuperseded.of_item(project.as_str()), text)
        .reason(&format!("{} has lost to {}", describe(loser), describe(&target.release)));
    let strays = target.strays.iter().filter_map(|stray| view.volume(&stray.id));
    for volume in strays.filter(|volume| volume.policy.trash.is_none()) {
        found = found.detail(&format!("; its volume {} is kept", volume.name));
    }
    Some(found.detail("; deploy the version that you want"))
}
