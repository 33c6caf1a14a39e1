//! `flocker service replace`.

use flocker_api::{ApiError, ErrorCode, ReplaceRequest};
use flocker_protocol::messages::Request;
use flocker_protocol::pairs::{CopiesOf, FromReplica};

use super::scope::Use;
use super::{
    CHANGING, Context, MAY_GO_ON, confirm, require_terminal, transfers, unless_interrupted,
};
use crate::args::services::Replace;
use crate::output::{self, Ended};

const EMPTY: &str = "starts without data. If it is configured as the primary, or to found a new cluster, \
                     the other members may follow it and lose theirs";
const FROM_SNAPSHOT: &str = "starts on its newest snapshot, without its later writes. Another member must be \
                             the primary by now; etcd and ZooKeeper cannot take such a member back";
const PRIMARY_FROM_SNAPSHOT: &str = "starts on its newest snapshot, without its later writes";
const REPLICAS_FOLLOW: &str = "warning: a read replica may discard its newer writes, which are first kept in a \
                               snapshot. To continue with them, use 'flocker service replace --from-replica' instead";
const QUESTION: &str = "If its node is only cut off, clients there can write to the old instance until it \
                        reconnects, and those writes become a branch. Continue?";

/// Prints the age of each copy before a prompt, and always for a fixed primary. Returns whether it is one.
pub(super) async fn show_copies(
    context: &Context,
    of: CopiesOf,
    will_prompt: bool,
) -> Result<bool, ApiError> {
    if !will_prompt && (context.json() || context.quiet()) {
        return Ok(false);
    }
    let copies = match transfers::ask(context, |reply| Request::Copies(of, reply)).await {
        Ok(copies) => copies,
        Err(error) if error.code == ErrorCode::Interrupted => return Err(error),
        // An older agent cannot tell, and the command itself reports any other error.
        Err(_) => return Ok(false),
    };
    let is_primary = !copies.replicas.is_empty();
    if will_prompt || is_primary {
        output::note(&copies.to_string());
    }
    if is_primary {
        output::note(REPLICAS_FOLLOW);
    }
    Ok(is_primary)
}

pub(super) async fn run(context: &Context, args: &Replace) -> Result<(), Ended> {
    if args.from_replica {
        return Box::pin(from_replica(context, args)).await;
    }
    let request = ReplaceRequest::new(
        context.name_of(&args.service, Use::Change).await?,
        args.empty,
        args.node.clone(),
    );
    require_terminal(!args.yes)?;
    let is_primary =
        show_copies(context, CopiesOf::Service(request.service.clone()), !args.yes).await?;
    if !args.yes {
        let meaning = match (args.empty, is_primary) {
            (true, _) => EMPTY,
            (false, true) => PRIMARY_FROM_SNAPSHOT,
            (false, false) => FROM_SNAPSHOT,
        };
        confirm(context, &format!("{} {meaning}. {QUESTION}", request.service))?;
    }
    let promoted =
        unless_interrupted(context.client(CHANGING).replace(&request), MAY_GO_ON).await?;
    let how = if args.empty { "without data" } else { "from a snapshot" };
    match (context.json(), context.quiet()) {
        (true, _) => output::document(promoted),
        (false, true) => Ok(()),
        (false, false) => output::result(&format!(
            "{} was replaced on {}, {how}\n",
            request.service, promoted.node
        )),
    }
}

async fn from_replica(context: &Context, args: &Replace) -> Result<(), Ended> {
    let primary = context.name_of(&args.service, Use::Change).await?;
    let replica = match &args.replica {
        Some(replica) => Some(context.name_of(replica, Use::Read).await?),
        None => None,
    };
    let request = FromReplica { primary, replica, node: args.node.clone(), dry_run: false };
    let preview = FromReplica { dry_run: true, ..request.clone() };
    let plan = transfers::ask(context, |reply| Request::FromReplica(preview, reply)).await?;
    if !args.yes {
        confirm(context, &format!("{}. {QUESTION}", plan.text))?;
    } else if !context.json() && !context.quiet() {
        output::note(&plan.text);
    }
    let done = transfers::ask(context, |reply| Request::FromReplica(request, reply)).await?;
    if context.json() {
        return output::document(done);
    }
    for warning in &done.warnings {
        output::note(&format!("warning: {warning}"));
    }
    if context.quiet() { Ok(()) } else { output::result(&format!("{}\n", done.text)) }
}
