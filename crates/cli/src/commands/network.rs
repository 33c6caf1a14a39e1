//! `flocker network`.

use flocker_api::RangeRequest;

use super::{CHANGING, Context, MAY_GO_ON, unless_interrupted};
use crate::args::network::Network;
use crate::output::{self, Ended};
use crate::render;

pub(crate) async fn run(context: &Context, command: Network) -> Result<(), Ended> {
    let mut change = None;
    if let Network::Range { range, restart } = command {
        let request: &mut RangeRequest = change.get_or_insert_default();
        (request.range, request.restart) = (range, restart);
    }
    let mut status =
        unless_interrupted(context.client(CHANGING).network(change.as_ref()), MAY_GO_ON).await?;
    status.containers.retain(|_| change.is_none());
    match (context.json(), context.quiet()) {
        (true, _) => output::document(status),
        (false, true) => Ok(()),
        (false, false) => output::result(&render::network::status(&status, &context.style())),
    }
}
