//! Opens sessions, and finds the containers that they are for.

use std::num::NonZeroUsize;

use flocker_base::{Name, ServiceId};

use crate::api::{ApiError, Duplex, ErrorCode};
use crate::cli::commands::scope::Use;
use crate::cli::commands::{Context, NOTHING_CHANGED, READING, transfers, unless_interrupted};
use crate::cli::names::Spelled;
use crate::cli::output::Ended;
use crate::transfer::session::{Action, Inventory, Request, answer, broken};

/// A service, and the node and id of one of its containers unless the agent may choose.
pub(in crate::cli) type Target = (Name, Option<(Name, ServiceId)>);

pub(in crate::cli) async fn open(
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

pub(in crate::cli) async fn enter(
    context: &Context,
    (service, container): Target,
    action: Action,
) -> Result<Box<dyn Duplex>, ApiError> {
    open(context, &Request::Enter { service, container, action, hops: 0 }).await
}

pub(super) async fn inspect(
    context: &Context,
    services: Vec<Name>,
    processes: bool,
) -> Result<Inventory, ApiError> {
    let asking = async {
        let stream = open(context, &Request::Inspect { services, processes }).await?;
        tokio::time::timeout(context.timeout().unwrap_or(READING), answer(stream))
            .await
            .map_err(broken)?
    };
    unless_interrupted(asking, NOTHING_CHANGED).await
}

/// The instance with this index. Without one, all of them or the first.
pub(in crate::cli) async fn targets(
    context: &Context,
    spelled: &Spelled,
    index: Option<NonZeroUsize>,
    takes_all: bool,
) -> Result<Vec<Target>, Ended> {
    let name: Name = context.name_of(spelled, Use::Enter).await?;
    let members = super::members(&context.names().await?, &name);
    let mut all: Vec<Target> = members.iter().map(|member| (member.clone(), None)).collect();
    if all.len() == 1 && (takes_all || index.is_some()) {
        let containers = inspect(context, members, false).await?.containers.into_iter();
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
