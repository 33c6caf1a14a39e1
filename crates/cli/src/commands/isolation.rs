//! `flocker isolation`, and what other commands need to know of isolated copies.

use flocker_api::{ApiError, ErrorCode, Schema};
use flocker_base::Name;
use flocker_documents::isolation::{Isolated, Mark, Restrictions};
use flocker_manifest::project::Project;
use flocker_protocol::reply::Reply;
use flocker_protocol::session::{Request, answer, broken};
use serde::Serialize;

use super::projects::session;
use super::{Context, MAY_GO_ON, NOTHING_CHANGED, READING, unless_interrupted};
use crate::args::projects::{Isolation, Restriction};
use crate::names::{self, Kind};
use crate::output::{self, Ended};
use crate::render;

#[derive(Serialize)]
struct Copies {
    isolated: Vec<Isolated>,
}

impl Schema for Copies {
    const SCHEMA: &'static str = "flocker.isolation/1";
}

pub(super) async fn run(context: &Context, args: &Isolation) -> Result<(), Ended> {
    let project = if args.all {
        context.require_no_project()?;
        None
    } else {
        Some(context.project().await?.0)
    };
    let lift = Restrictions {
        network: args.lift.contains(&Restriction::Network),
        schedules: args.lift.contains(&Restriction::Schedules),
    };
    let isolated = ask(context, project, lift).await?;
    if context.json() {
        output::document(Copies { isolated })
    } else if context.quiet() {
        output::result(&super::names(isolated.iter().filter_map(|copy| copy.project.as_ref())))
    } else {
        output::result(&render::projects::isolation(&isolated))
    }
}

async fn ask(
    context: &Context,
    project: Option<Name>,
    lift: Restrictions,
) -> Result<Vec<Isolated>, ApiError> {
    let asking = async {
        let reply = Reply::default();
        let stream = session::open(context, &Request::Isolation { project, lift, reply }).await?;
        tokio::time::timeout(context.timeout().unwrap_or(READING), answer(stream, reply))
            .await
            .map_err(broken)?
    };
    unless_interrupted(asking, if lift.any() { MAY_GO_ON } else { NOTHING_CHANGED }).await
}

pub(super) async fn list(context: &Context) -> Result<Vec<Isolated>, ApiError> {
    ask(context, None, Restrictions::default()).await
}

/// An agent of release 0.3 would ignore a request for isolation.
pub(super) async fn require_support(context: &Context) -> Result<(), ApiError> {
    list(context).await.map(drop).map_err(|error| match error.code {
        ErrorCode::Internal | ErrorCode::Usage => {
            error.hint("an isolated copy needs release 0.4 on every node: see 'flocker version'")
        }
        _ => error,
    })
}

/// Whether a project has neither services nor volumes.
pub(super) async fn is_new(context: &Context, project: &Name) -> Result<bool, ApiError> {
    let all = context.names().await?;
    let services = all.services.iter().map(|name| (Kind::Service, name));
    let mut records = services.chain(all.volumes.iter().map(|name| (Kind::Volume, name)));
    Ok(!records.any(|(kind, name)| names::belongs_to(&all, project, kind, name.as_str())))
}

/// Makes a deployment ask for isolation.
pub(super) async fn request(context: &Context, project: &mut Project) -> Result<(), ApiError> {
    for draft in &mut project.deployment.services {
        let Some(options) = draft.engine.options_mut() else {
            let text =
                format!("service {} cannot be isolated, because it is a plain process", draft.name);
            return Err(ApiError::new(ErrorCode::BadManifest, text)
                .hint("to open the clone, add --allow-network"));
        };
        Mark::set(options, Some(&Mark::REQUEST));
    }
    require_support(context).await
}
