//! `flocker network`.

use flocker_api::{RangeRequest, TrustRequest};

use super::{CHANGING, Context, MAY_GO_ON, unless_interrupted};
use crate::args::network::Network;
use crate::output::{self, Ended};
use crate::render;

pub(crate) async fn run(context: &Context, command: Network) -> Result<(), Ended> {
    let mut change = None;
    match command {
        Network::Ls => {}
        Network::Range { range, restart } => {
            let request: &mut RangeRequest = change.get_or_insert_default();
            (request.range, request.restart) = (range, restart);
        }
        Network::Trust { range, force } => return trust(context, range, force, false).await,
        Network::Untrust { range } => return trust(context, range, false, true).await,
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

async fn trust(context: &Context, range: String, force: bool, remove: bool) -> Result<(), Ended> {
    let mut request = TrustRequest::default();
    (request.range, request.force, request.remove) = (range, force, remove);
    let mut status =
        unless_interrupted(context.client(CHANGING).trust_network(&request), MAY_GO_ON).await?;
    // The nodes have yet to probe their paths.
    (status.containers, status.paths) = Default::default();
    match (context.json(), context.quiet()) {
        (true, _) => output::document(status),
        (false, true) => Ok(()),
        (false, false) => output::result(&render::network::trust_changed(&status, remove)),
    }
}
