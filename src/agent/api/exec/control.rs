//! Applies a [`Change`] of `flocker compose`. The client orders the changes, and waits for the containers.

use std::sync::Arc;
use std::time::Duration;

use flocker_agent::context::lookup::find_service;
use flocker_agent::context::{Context, barrier, operation};
use flocker_agent::diagnosis::lifecycle::check_can_start;
use flocker_agent::secrets;
use flocker_agent::service::startup;
use flocker_agent::state::operation_records::{Kind, Subject};
use flocker_agent::volume::pending_edits::starts;
use flocker_base::Name;
use flocker_gossip::map::Edit;
use flocker_gossip::model::ServiceSpec;
use flocker_plan::model::Decode as _;
use flocker_protocol::control::Change;
use flocker_records::lifecycle::{Phase, awaited, without_waiting};
use flocker_releases::context::ReleaseContext;
use flocker_releases::deployment::project_removal;
use flocker_releases::deployment::waiting::Awaited;
use flocker_releases::{reruns, revisions, services};
use tokio::sync::mpsc;

use crate::api::{ApiError, DownRequest};

const RELEASE_TIMEOUT: Duration = Duration::from_secs(300);

/// Returns the warnings. Without services, it only brings this node's map up to date.
pub(crate) async fn run(
    cx: &Arc<ReleaseContext>,
    project: Name,
    names: &[Name],
    change: Change,
) -> Result<Vec<String>, ApiError> {
    if names.is_empty() {
        return barrier::require_current(cx).await.map(|()| Vec::new());
    }
    let subject = Subject::Project(project.clone());
    let is_foreign = |name: &&Name| Subject::of_service(&cx.map_view(), name) != subject;
    if let Some(name) = names.iter().find(is_foreign) {
        return Err(ApiError::not_found(format!("project {project} has no service {name}")));
    }
    if let Change::Remove { volumes } = change {
        let command = format!("flocker compose -p {project} rm");
        let op = operation::begin(cx, subject, Kind::Deploy, command).await?;
        let request = DownRequest { project, volumes, purge: false };
        let result = Box::pin(project_removal::remove_in(cx, &op, request, Some(names))).await;
        return Ok(op.end(result).await?.warnings);
    }
    operation::admit(cx, &subject).await?;
    // Otherwise the client would take the previous release's containers for the new ones.
    if change == Change::Resume {
        let progress = mpsc::channel(1).0;
        Awaited::project(cx, &project).until_applied(cx, RELEASE_TIMEOUT, &progress).await?;
    }
    if change != Change::SkipDependencies {
        let specs = names.iter().map(|name| find_service(cx, name));
        starts::cancel_stops(cx, &specs.collect::<Result<Vec<_>, _>>()?).await?;
    }
    let mut warnings = Vec::new();
    for name in names {
        let spec = find_service(cx, name)?;
        warnings.extend(startup::slow_start(cx, &spec).filter(|_| change == Change::Restart));
        Box::pin(apply(cx, spec, change)).await?;
    }
    Ok(warnings)
}

async fn apply(cx: &Arc<Context>, spec: ServiceSpec, change: Change) -> Result<(), ApiError> {
    let phase = cx.phase(&spec);
    if change == Change::SkipDependencies {
        let record = awaited(&cx.map_view(), &spec).map(|_| without_waiting(&spec));
        return secrets::write(cx, Vec::from_iter(record.map(Box::new).map(Edit::PutProgress)));
    }
    let started = services::mark_stopped(cx, &spec.name, false).await?;
    match phase {
        _ if spec.options().is_one_off_only() || change == Change::Resume => Ok(()),
        Phase::Stopped => Ok(()),
        Phase::Exited(_) => reruns::rerun(cx, &started).await.map(drop),
        _ if spec.stopped || change == Change::Start => Ok(()),
        // A member of a database cluster must be back before the next one goes.
        _ if spec.options().ensemble().is_some() => {
            services::restart(cx, &spec.name, &mpsc::channel(1).0).await.map(drop)
        }
        _ => services::begin_restart(cx, spec).await.map(drop),
    }
}

/// Why the service will not start as it was last deployed.
pub(crate) fn obstacle(cx: &Context, spec: &ServiceSpec) -> Option<String> {
    let blocked = check_can_start(cx, spec).err();
    let blocked = blocked.filter(|_| matches!(cx.phase(spec), Phase::Waiting(_)));
    revisions::failed(&cx.map_view(), spec).or(blocked).map(|error| error.message)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::wiring::testing::TestCluster;

    const FILE: &str = "
services:
  db: {image: db, volumes: ['data:/data']}
  web: {image: web, volumes: ['files:/files']}
volumes: {data: , files: }";

    #[tokio::test]
    async fn a_removal_takes_only_the_named_service_and_its_own_volume() {
        let cluster = TestCluster::with_containers(1).await;
        cluster.up(FILE).await;
        let (cx, name) = (&cluster.nodes[0].cx, |text: &str| Name::new(text).unwrap());
        let volume = |service| find_service(cx, &name(service)).unwrap().volume_id().unwrap();
        let volumes = [volume("db"), volume("web")];
        let remove = Change::Remove { volumes: true };
        Box::pin(run(cx, name("other"), &[name("web")], remove)).await.unwrap_err();
        Box::pin(run(cx, name("test"), &[name("web")], remove)).await.unwrap();
        assert!(find_service(cx, &name("web")).is_err() && find_service(cx, &name("db")).is_ok());
        let is_in_trash = |id| cx.map_view().volume(&id).unwrap().policy.trash.is_some();
        assert_eq!(volumes.map(is_in_trash), [false, true]);
    }
}
