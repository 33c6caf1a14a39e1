//! `flocker service replace`.

use super::scope::Use;
use super::{CHANGING, Context, MAY_GO_ON, confirm, unless_interrupted};
use crate::api::ReplaceRequest;
use crate::cli::args::services::Replace;
use crate::cli::output::{self, Ended};

const EMPTY: &str = "starts without data. If it is configured as the primary, or to found a new cluster, \
                     the other members may follow it and lose theirs";
const FROM_SNAPSHOT: &str = "starts on its newest snapshot, without its later writes. Another member must be \
                             the primary by now; etcd and ZooKeeper cannot take such a member back";

pub(super) async fn run(context: &Context, args: &Replace) -> Result<(), Ended> {
    let request = ReplaceRequest::new(
        context.name_of(&args.service, Use::Change).await?,
        args.empty,
        args.node.clone(),
    );
    if !args.yes {
        let meaning = if args.empty { EMPTY } else { FROM_SNAPSHOT };
        confirm(context, &format!("{} {meaning}. Continue?", request.service))?;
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
