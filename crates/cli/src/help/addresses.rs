//! The help of `flocker address`.

use flocker_api::ErrorCode::{Busy, CannotPlace, NoAgent, NotFound, TimedOut};

use super::page;

pub(crate) const ADD: &str = "\
Adds an address that one healthy node holds and announces on its network, and waits until one does. \
Routes and published ports answer on it. It moves when its node fails, stops or is drained.

Where a provider routes the address, each new holder runs --command with FLOCKER_ADDRESS and \
FLOCKER_NODE set. The command has 60 s, is retried, and must be safe to repeat.";

pub(crate) fn add() -> String {
    page(
        &[
            ("On the nodes' own network:", "flocker address add 192.0.2.10"),
            ("In a cloud:", "flocker address add 192.0.2.10 --command /opt/assign-ip"),
        ],
        &[NoAgent, NotFound, CannotPlace, Busy, TimedOut],
    )
}

pub(crate) fn ls() -> String {
    page(&[("List floating addresses:", "flocker address ls")], &[NoAgent])
}

pub(crate) fn rm() -> String {
    page(&[("Remove one:", "flocker address rm 192.0.2.10")], &[NoAgent, NotFound, TimedOut])
}
