//! Help for draining and rebalancing.

use flocker_api::ErrorCode::{CannotPlace, NoAgent, NotFound, TimedOut};

use super::page;

pub(crate) const NODE_DRAIN: &str = "\
Moves all services off the nodes and waits until they are empty (10 minutes, or --timeout). \
Services with a volume make a planned move; others start elsewhere before they stop. The nodes \
keep their replicas, votes and global services, and still forward requests. With --for-removal, \
replicas and votes move too, and the drain ends when other nodes have all snapshots and branches.

If a service cannot be placed elsewhere, the command reports it and changes nothing. Otherwise \
the nodes are marked, and the drain continues even if the command exits. The mark persists across \
restarts until 'flocker node undrain'. See docs/PLACEMENT.md.";

pub(crate) const NODE_UNDRAIN: &str = "\
Ends a drain or cordon. Services moved by a maintenance drain return in the background, unless \
they have been moved manually since.";

pub(crate) const NODE_CORDON: &str = "\
Marks nodes so that they get no new services, replicas or votes. Running services stay. A \
cordoned node still takes over in a failover if no other node can. 'flocker node undrain' removes \
the mark.";

pub(crate) const REBALANCE: &str = "\
Moves services with volumes to their preferred nodes, brings each project's single instances \
together unless its file says 'placement: spread', and spreads projects evenly across the nodes of \
each region. Moves run one at a time, and each is listed with its reason.

With --mode, only sets how a node reacts to sustained CPU, memory or I/O pressure: do nothing (off), \
recommend a move (advise), or make that move (auto). The default is auto, or advise in a cluster \
upgraded from 0.1. See docs/PLACEMENT.md.";

pub(crate) fn node_drain() -> String {
    page(
        &[
            ("Preview the moves:", "flocker node drain eu-2 --dry-run"),
            ("Drain a node before a reboot:", "flocker node drain eu-2"),
            ("Drain two nodes for removal:", "flocker node drain eu-2 eu-3 --for-removal"),
        ],
        &[NoAgent, NotFound, TimedOut, CannotPlace],
    )
}

pub(crate) fn node_undrain() -> String {
    page(&[("Bring a node's services back:", "flocker node undrain eu-2")], &[NoAgent, NotFound])
}

pub(crate) fn node_cordon() -> String {
    let examples = [("Keep new services off a node:", "flocker node cordon eu-2")];
    page(&examples, &[NoAgent, NotFound, CannotPlace])
}

pub(crate) fn rebalance() -> String {
    page(
        &[
            ("Preview the moves and the nodes' recommendations:", "flocker rebalance --dry-run"),
            ("Rebalance after adding a node:", "flocker rebalance"),
            ("Move services automatically under pressure:", "flocker rebalance --mode auto"),
        ],
        &[NoAgent, TimedOut, CannotPlace],
    )
}
