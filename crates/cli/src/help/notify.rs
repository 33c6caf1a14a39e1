//! The help of `flocker notify`.

use flocker_api::ErrorCode::{NoAgent, NotFound};

use super::page;

pub(crate) const ADD: &str = "\
Adds a receiver. It gets one message when a problem of 'flocker status' begins, and one when it \
ends. If the node that sends them fails, another takes over.

A heartbeat address is requested every minute instead, so that a monitoring service notices when \
all nodes are gone.

The address is stored encrypted, and is never shown again.";

pub(crate) fn add() -> String {
    page(
        &[
            ("Notify an ntfy topic:", "flocker notify add phone https://ntfy.example.com/TOPIC"),
            (
                "Keep the address out of the shell's history:",
                "flocker notify add ops --type slack < address.txt",
            ),
            (
                "Send a heartbeat:",
                "flocker notify add alive https://monitor.example.com/ID --type heartbeat",
            ),
        ],
        &[NoAgent],
    )
}

pub(crate) fn ls() -> String {
    page(&[("List receivers:", "flocker notify ls")], &[NoAgent])
}

pub(crate) fn test() -> String {
    page(&[("Test all receivers:", "flocker notify test")], &[NoAgent, NotFound])
}

pub(crate) fn rm() -> String {
    page(&[("Remove a receiver:", "flocker notify rm ops")], &[NoAgent, NotFound])
}
