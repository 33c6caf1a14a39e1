//! `flocker rollback`.

use std::time::Duration;

use flocker_base::Name;

use super::scope::Use;
use super::services::show_changed;
use super::{
    Context, MAY_GO_ON, NOTHING_CHANGED, READING, confirm, require_terminal, unless_interrupted,
};
use crate::api::RollbackRequest;
use crate::cli::args::services::Rollback;
use crate::cli::output::{self, Ended};

/// The agent gives up sooner.
const TIMEOUT: Duration = Duration::from_secs(3600);

pub(in crate::cli) async fn run(context: &Context, args: &Rollback) -> Result<(), Ended> {
    require_terminal(args.data && !args.yes && !args.list)?;
    let usage = if args.list { Use::Read } else { Use::Change };
    let service: Name = context.name_of(&args.service, usage).await?;
    if args.list {
        let client = context.client(READING);
        let list = unless_interrupted(client.revisions(&service), NOTHING_CHANGED).await?;
        return if context.json() {
            output::document(list)
        } else {
            output::result(&crate::render::revisions(&list))
        };
    }
    if args.data && !args.yes {
        confirm(
            context,
            &format!(
                "Restore the volumes of {service} to their state before the update? This also \
                 affects services that share them. Later writes are kept as a branch."
            ),
        )?;
    }
    let (client, request) =
        (context.client(TIMEOUT), RollbackRequest { service, to: args.to, data: args.data });
    let asking = client.rollback(&request, context.steps());
    show_changed(context, unless_interrupted(asking, MAY_GO_ON).await?)
}
