//! The part of `flocker deploy` that concerns Docker Compose. The agent decides; this machine is one of
//! those that it searches and reads.

use std::collections::BTreeSet;

use flocker_api::{ApiError, ErrorCode, ProjectRequest, ReleaseReply};
use flocker_base::Name;
use flocker_base::clock::millis;
use flocker_manifest::project::Project;
use flocker_protocol::machine::Grant;
use flocker_protocol::messages::{Inspection, Request, TakeoverOptions};

pub(super) mod sources;

use super::WAITING;
use crate::args::services::Deploy;
use crate::commands::{Context, transfers};
use crate::output::Ended;

pub(super) fn options(args: &Deploy, self_named: BTreeSet<Name>) -> TakeoverOptions {
    TakeoverOptions {
        may_stop: args.takeover.take_over,
        is_declined: args.takeover.no_take_over || args.clone_from.is_some(),
        from: args.takeover.take_over_from.clone(),
        clone_from: args.clone_from.as_ref().map(|source| source.project.clone()),
        self_named,
        source_paths: None,
    }
}

/// Has the agent look for the project under Docker Compose. An older agent finds nothing.
pub(super) async fn inspect(
    context: &Context,
    args: &Deploy,
    project: &Project,
    options: TakeoverOptions,
) -> Result<Inspection, ApiError> {
    let Some(stream) = transfers::open(context).await? else {
        return if options.is_asked() {
            Err(transfers::too_old())
        } else {
            Ok(Inspection::default())
        };
    };
    let grant = Grant::for_project(&options.in_docker(project));
    let request =
        |reply| Request::Inspect { project: project.clone(), is_plan: args.plan, options, reply };
    let found = transfers::run(context, stream, request, grant).await?;
    Ok(Inspection { is_first: found.is_first && args.clone_from.is_none(), ..found })
}

/// Deploys, or plans, a project whose volumes are filled first. `local` are the relative paths to send.
pub(super) async fn deploy(
    context: &Context,
    options: TakeoverOptions,
    request: ProjectRequest,
    directory: String,
    local: BTreeSet<Name>,
) -> Result<ReleaseReply, ApiError> {
    let stream = transfers::open(context).await?.ok_or_else(transfers::too_old)?;
    let grant = Grant::for_project(&options.in_docker(&request.project));
    let ready_within_ms = millis(context.timeout().unwrap_or(WAITING));
    let request =
        |reply| Request::TakeOver { request, directory, options, local, ready_within_ms, reply };
    transfers::run(context, stream, request, grant).await
}

/// A takeover has installed signal handlers, so what follows it has to watch them.
pub(super) async fn unless_terminated(
    work: impl Future<Output = Result<(), Ended>>,
) -> Result<(), Ended> {
    let mut termination = transfers::Termination::listen()?;
    tokio::select! {
        done = work => done,
        () = termination.requested() => Err(ApiError::new(ErrorCode::Interrupted, "interrupted").into()),
    }
}
