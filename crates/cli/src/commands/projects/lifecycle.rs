//! `flocker start`, `stop` and `restart`. The agent drives them, except that of release 0.3.0 or earlier.

use flocker_api::{ApiError, ServiceChanged, ServiceReply, ServiceRequest, ServiceState};
use flocker_base::Name;
use flocker_base::clock::millis;
pub(super) use flocker_protocol::lifecycle::Verb;
use flocker_protocol::lifecycle::{Batch, Definitions, Lifecycle, plan};
use flocker_protocol::messages::{Request, UNKNOWN_REQUEST};

use super::session::inspect;
use super::{names_of, selected};
use crate::commands::services::{SETTLING, show_changed};
use crate::commands::{Context, MAY_GO_ON, transfers, unless_interrupted};
use crate::names::Spelled;
use crate::output::Ended;

pub(crate) async fn run(context: &Context, verb: Verb, asked: &[Spelled]) -> Result<(), Ended> {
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
    let outcome = transfers::ask(context, |reply| Request::Lifecycle(request, reply)).await;
    let services: Vec<Name> = match outcome {
        Err(error) if error.message == UNKNOWN_REQUEST => {
            let all = inspect(context, names_of(&selected(context, &[]).await?), false).await?;
            let chosen = chosen.into_iter().map(|service| (service.name, service.state)).collect();
            send(context, plan(verb, &all.definitions, &chosen, !asked.is_empty())).await?
        }
        outcome => outcome?,
    };
    let done = match verb {
        Verb::Start => "started",
        Verb::Stop => "stopped",
        Verb::Restart => "restarted",
    };
    let text = format!("{} service(s) {done}", services.len());
    show_changed(context, ServiceReply::Changed(ServiceChanged { services, text }))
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
