//! `flocker start`, `stop` and `restart`. The agent drives them, except that of release 0.3.0 or earlier.

use flocker_api::{ApiError, ServiceChanged, ServiceReply, ServiceRequest, ServiceState};
use flocker_base::Name;
use flocker_base::clock::millis;
pub(super) use flocker_protocol::lifecycle::Verb;
use flocker_protocol::lifecycle::{Batch, Definitions, Lifecycle, Restarted, plan};
use flocker_protocol::messages::{Request, UNKNOWN_REQUEST};

use super::session::inspect;
use super::{names_of, selected};
use crate::commands::services::{SETTLING, show_changed};
use crate::commands::{Context, MAY_GO_ON, NOTHING_CHANGED, transfers, unless_interrupted};
use crate::names::Spelled;
use crate::output::Ended;

/// Only a restart has a dry run.
pub(crate) async fn run(
    context: &Context,
    verb: Verb,
    asked: &[Spelled],
    dry_run: bool,
) -> Result<(), Ended> {
    let chosen = selected(context, asked).await?;
    let (project, _) = context.project().await?;
    context.announce(&project)?;
    if chosen.is_empty() && !asked.is_empty() {
        return Err(ApiError::not_found("the service no longer exists").into());
    }
    let request = Lifecycle {
        project,
        verb,
        services: if asked.is_empty() { Vec::new() } else { names_of(&chosen) },
        timeout_ms: context.timeout().map(millis),
    };
    let Restarted { services, containers } = match Box::pin(ask(context, request, dry_run)).await {
        Err(error) if error.message == UNKNOWN_REQUEST && !dry_run => {
            let all = inspect(context, names_of(&selected(context, &[]).await?), false).await?;
            let chosen = chosen.into_iter().map(|service| (service.name, service.state)).collect();
            let batches = plan(verb, &all.definitions, &chosen, !asked.is_empty());
            Restarted { services: send(context, batches).await?, containers: Vec::new() }
        }
        outcome => outcome?,
    };
    let done = match verb {
        Verb::Start => "started",
        Verb::Stop => "stopped",
        Verb::Restart => "restarted",
    };
    let text = match services.len() {
        count if dry_run => format!("{count} service(s) would be {done}; {NOTHING_CHANGED}"),
        count => format!("{count} service(s) {done}"),
    };
    show_changed(context, ServiceReply::Changed(ServiceChanged { services, text, containers }))
}

/// An agent before 0.6.0 has no dry run, and names no containers.
async fn ask(context: &Context, request: Lifecycle, is_plan: bool) -> Result<Restarted, ApiError> {
    if request.verb == Verb::Restart {
        let change = request.clone();
        match transfers::ask(context, |reply| Request::Restart { change, is_plan, reply }).await {
            Err(error) if error.message == UNKNOWN_REQUEST && !is_plan => {}
            outcome => return outcome,
        }
    }
    let services = transfers::ask(context, |reply| Request::Lifecycle(request, reply)).await?;
    Ok(Restarted { services, containers: Vec::new() })
}

pub(super) async fn start_dependencies(
    context: &Context,
    all: &Definitions,
    of: &Name,
) -> Result<(), Ended> {
    let mut batches = plan(Verb::Start, all, &[(of.clone(), ServiceState::Running)].into(), true);
    for batch in &mut batches {
        batch.services.retain(|service| service != of);
    }
    send(context, batches).await.map(drop)
}

/// Sends a request for each service, and returns their names. A failure ends it after that batch.
async fn send(context: &Context, batches: Vec<Batch>) -> Result<Vec<Name>, Ended> {
    let client = &context.client(SETTLING);
    let steps = &context.steps();
    for batch in &batches {
        let changes = batch.apply(|service| async move {
            let request = match batch.verb {
                Verb::Start => ServiceRequest::Start { service },
                Verb::Stop => ServiceRequest::Stop { service },
                Verb::Restart => ServiceRequest::Restart { service },
            };
            client.service(&request, steps).await.map(drop)
        });
        unless_interrupted(changes, MAY_GO_ON).await?;
    }
    Ok(batches.into_iter().flat_map(|batch| batch.services).collect())
}
