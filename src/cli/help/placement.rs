//! Help for draining and rebalancing.

use super::page;
use crate::api::ErrorCode::{CannotPlace, NoAgent, NotFound, TimedOut};

pub(in crate::cli) const NODE_DRAIN: &str = "\
Moves every service off the nodes, and waits until they are empty (10 minutes, or --timeout). \
Services with a volume make a planned move; others start elsewhere before they stop. The nodes keep \
their replicas, votes and global services, and still forward requests.

If something has no other place, the command names it and changes nothing. Otherwise the nodes are \
marked, and the drain continues without the command. The mark outlasts restarts, until 'flocker node \
undrain'. See docs/PLACEMENT.md.";

pub(in crate::cli) const NODE_UNDRAIN: &str = "\
Ends a drain or a cordon. The services that a drain for maintenance moved away return in the \
background, unless they were moved by hand since.";

pub(in crate::cli) const NODE_CORDON: &str = "\
Marks nodes so that they get no new service, replica or vote. What they run stays. A cordoned node \
still takes over in a failover if no other node can. 'flocker node undrain' removes the mark.";

pub(in crate::cli) const REBALANCE: &str = "\
Moves services with volumes to the nodes that they prefer, and evens out their number among the nodes \
of each region. Moves are made one at a time, each with its reason.

With --mode it only sets what a node does under lasting CPU or memory pressure: nothing (off), name \
the move that would help (advise, the default), or make that move (auto). See docs/PLACEMENT.md.";

pub(in crate::cli) fn node_drain() -> String {
    page(
        &[
            ("See what would move:", "flocker node drain eu-2 --dry-run"),
            ("Empty a node before a reboot:", "flocker node drain eu-2"),
            ("Empty two nodes for good:", "flocker node drain eu-2 eu-3 --for-removal"),
        ],
        &[NoAgent, NotFound, TimedOut, CannotPlace],
    )
}

pub(in crate::cli) fn node_undrain() -> String {
    page(&[("Bring a node's services back:", "flocker node undrain eu-2")], &[NoAgent, NotFound])
}

pub(in crate::cli) fn node_cordon() -> String {
    let examples = [("Keep new services off a node:", "flocker node cordon eu-2")];
    page(&examples, &[NoAgent, NotFound, CannotPlace])
}

pub(in crate::cli) fn rebalance() -> String {
    page(
        &[
            ("See what would move, and the nodes' advice:", "flocker rebalance --dry-run"),
            ("Give a new node its share:", "flocker rebalance"),
            ("Let nodes relieve themselves:", "flocker rebalance --mode auto"),
        ],
        &[NoAgent, TimedOut, CannotPlace],
    )
}
