//! Opens sessions, and finds the containers that they are for.

use std::num::NonZeroUsize;

use flocker_api::{ApiError, Duplex, ErrorCode};
use flocker_base::{Name, ServiceId};
use flocker_protocol::control::Extras;
use flocker_protocol::reply::Reply;
use flocker_protocol::session::{Action, Inventory, Request, answer, broken};

use crate::commands::scope::Use;
use crate::commands::{CHANGING, Context, NOTHING_CHANGED, READING, transfers, unless_interrupted};
use crate::names::Spelled;
use crate::output::Ended;

/// A service, and the node and id of one of its containers unless the agent may choose.
pub(crate) type Target = (Name, Option<(Name, ServiceId)>);

pub(crate) async fn open(
    context: &Context,
    request: &Request,
) -> Result<Box<dyn Duplex>, ApiError> {
    let mut stream = match context.client(READING).session().await {
        Err(error) if error.code == ErrorCode::NotFound => return Err(transfers::too_old()),
        opened => opened?,
    };
    request.send(&mut stream).await?;
    Ok(Box::new(stream))
}

pub(crate) async fn enter(
    context: &Context,
    (service, container): Target,
    action: Action,
) -> Result<Box<dyn Duplex>, ApiError> {
    open(context, &Request::Enter { service, container, action, hops: 0 }).await
}

pub(crate) async fn inspect(
    context: &Context,
    services: Vec<Name>,
    processes: bool,
) -> Result<Inventory, ApiError> {
    unless_interrupted(
        inspect_with(context, services, processes, Extras::default()),
        NOTHING_CHANGED,
    )
    .await
}

/// It does not give way to Ctrl-C.
pub(crate) async fn inspect_with(
    context: &Context,
    services: Vec<Name>,
    processes: bool,
    extras: Extras,
) -> Result<Inventory, ApiError> {
    let reply = Reply::default();
    let stream = open(context, &Request::Inspect { services, processes, extras, reply }).await?;
    let limit = context.timeout().unwrap_or(if extras.docker { CHANGING } else { READING });
    tokio::time::timeout(limit, answer(stream, reply)).await.map_err(broken)?
}

/// The instance with this index. Without one, all of them or the first.
pub(crate) async fn targets(
    context: &Context,
    spelled: &Spelled,
    index: Option<NonZeroUsize>,
    takes_all: bool,
) -> Result<Vec<Target>, Ended> {
    let name: Name = context.name_of(spelled, Use::Enter).await?;
    let members = super::members(&context.names().await?, &name);
    let mut all: Vec<Target> = members.iter().map(|member| (member.clone(), None)).collect();
    if all.len() == 1 && (takes_all || index.is_some() || context.numbers_replicas) {
        let extras = Extras { docker: context.numbers_replicas, exited: false };
        let containers =
            inspect_with(context, members, false, extras).await?.containers.into_iter();
        let own: Vec<_> = containers
            .filter(|one| !one.one_off)
            .map(|one| (one.service, Some((one.node, one.id))))
            .collect();
        all = if own.is_empty() { all } else { own };
    }
    match index {
        // The agent says what is wrong with the name.
        _ if all.is_empty() => Ok(vec![(name, None)]),
        None if takes_all => Ok(all),
        _ => all
            .get(index.map_or(0, |index| index.get() - 1))
            .map(|one| vec![one.clone()])
            .ok_or_else(|| {
                ApiError::not_found(format!("service {spelled} has only {} instance(s)", all.len()))
                    .into()
            }),
    }
}
