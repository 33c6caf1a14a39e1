//! `flocker route`.

use super::scope::Use;
use super::{CHANGING, Context, MAY_GO_ON, NOTHING_CHANGED, READING, unless_interrupted};
use crate::api::{ChangeKind, RouteChanged, RouteList, RouteRequest, RouteStatus};
use crate::cli::args::routes::{Add, Route};
use crate::cli::names::Kind;
use crate::cli::output::{self, Ended};
use crate::render::values;

pub(in crate::cli) async fn route(context: &Context, command: Route) -> Result<(), Ended> {
    let request = match command {
        Route::Ls => return list(context).await,
        Route::Add(Add { route, service, certificate, proxy_protocol: told, replace }) => {
            let certificate = match certificate {
                Some(secret) => Some(context.name_of(&secret, Use::Read).await?),
                None => None,
            };
            let service = context.name_of(&service, Use::Change).await?;
            RouteRequest::Add { route, service, certificate, told, replace }
        }
        Route::Rm(rm) => RouteRequest::Remove { route: rm.route },
    };
    let client = context.client(CHANGING);
    let done = unless_interrupted(client.route(&request), MAY_GO_ON).await?;
    if context.json() {
        return output::document(done);
    }
    if context.quiet() {
        return Ok(());
    }
    let RouteChanged { route, service, change } = done;
    let route = values::clean(&route);
    let to = service.map_or_else(|| "a removed service".to_owned(), |it| it.to_string());
    output::result(&match change {
        ChangeKind::Created | ChangeKind::Changed => format!("{route} is routed to {to}\n"),
        ChangeKind::Unchanged => format!("{route} is already routed to {to}\n"),
        ChangeKind::Removed => format!("{route} removed; it was routed to {to}\n"),
    })
}

async fn list(context: &Context) -> Result<(), Ended> {
    let client = context.client(READING);
    let mut status = unless_interrupted(client.status(), NOTHING_CHANGED).await?;
    context.retain_own(&mut status.routes, Kind::Service, |route| route.service.as_str()).await?;
    if context.json() {
        output::document(RouteList { routes: status.routes })
    } else if context.quiet() {
        let line = |it: &RouteStatus| format!("{}\n", values::clean(&it.route));
        output::result(&status.routes.iter().map(line).collect::<String>())
    } else {
        output::result(&crate::render::routes(&status, &context.style()))
    }
}
