//! The help of `flocker maintenance`.

use flocker_api::ErrorCode::{NoAgent, NotFound};

use super::page;

pub(crate) const ON: &str = "\
Every node answers the requests for the project's HTTP and HTTPS routes with a page, the status 503 \
and Retry-After. The services keep running, and can be deployed or stopped meanwhile. Run it again \
to change a setting; the others stay until maintenance ends.

In your own page, the message replaces {{message}}. The page has at most 30 KiB.";

pub(crate) fn on() -> String {
    page(
        &[
            ("Show a message:", "flocker maintenance on --message 'Back at 14:00'"),
            ("Let the office in:", "flocker maintenance on --allow 203.0.113.0/24"),
            ("Use your own page:", "flocker maintenance on --page maintenance.html"),
        ],
        &[NoAgent, NotFound],
    )
}

pub(crate) fn off() -> String {
    page(
        &[
            ("End the maintenance:", "flocker maintenance off"),
            ("Set a page only for outages:", "flocker maintenance off --page sorry.html"),
        ],
        &[NoAgent, NotFound],
    )
}

pub(crate) fn ls() -> String {
    page(&[("List projects:", "flocker maintenance ls")], &[NoAgent])
}
