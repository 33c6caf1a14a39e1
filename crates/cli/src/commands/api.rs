//! `flocker api`.

use flocker_api::access::{AccessRequest, AccessStatus, DEFAULT_PORT};
use flocker_api::{ApiError, ErrorCode};

use super::{CHANGING, Context, MAY_GO_ON, unless_interrupted};
use crate::args::access::Api;
use crate::output::{self, Ended};

pub(crate) async fn run(context: &Context, command: &Api) -> Result<(), Ended> {
    let request = match command {
        Api::Enable { port: Some(port) } => AccessRequest::Enable { port: *port },
        Api::Enable { port: None } => {
            let present = ask(context, &AccessRequest::Show).await?.ok_or_else(too_old)?;
            AccessRequest::Enable { port: present.port.unwrap_or(DEFAULT_PORT) }
        }
        Api::Disable => AccessRequest::Disable,
        Api::Status => AccessRequest::Show,
    };
    let status = ask(context, &request).await?.ok_or_else(too_old)?;
    let is_closed = matches!(command, Api::Enable { .. })
        && status.listeners.iter().all(|own| own.url.is_none());
    if context.json() {
        output::document(status)?;
    } else if !context.quiet() {
        output::result(&crate::render::access::listeners(&status, &context.style()))?;
    }
    if is_closed {
        return Err(ApiError::new(ErrorCode::AddressInUse, "no node has opened the port")
            .hint("they keep trying; choose another one with --port")
            .into());
    }
    Ok(())
}

/// `None` if the agent is older than release 0.5.
pub(super) async fn ask(
    context: &Context,
    request: &AccessRequest,
) -> Result<Option<AccessStatus>, ApiError> {
    match unless_interrupted(context.client(CHANGING).access(request), MAY_GO_ON).await {
        Err(error) if is_unknown_route(&error) => Ok(None),
        reply => reply.map(Some),
    }
}

pub(super) fn is_unknown_route(error: &ApiError) -> bool {
    error.code == ErrorCode::NotFound && error.message.starts_with("the API has no ")
}

pub(super) fn too_old() -> ApiError {
    ApiError::new(ErrorCode::Usage, "the agent is too old for this command")
        .hint("restart it with release 0.5 or later: see 'flocker version'")
}
