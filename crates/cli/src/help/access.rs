//! The help of the commands about the HTTPS API, its tokens and the audit log.

use flocker_api::ErrorCode::{NoAgent, NotFound, NotPermitted};

use super::page;

pub(crate) const ENABLE: &str = "Open the HTTPS listener on all nodes.

It needs no certificate and no restart. Each node presents its own certificate, and a client
verifies the cluster by a fingerprint in its token. Only the holders of tokens are served.";

pub(crate) const CREATE: &str = "Create a token and print it. It cannot be shown again.

The roles are:
  read    sees the status, but no log, variable or file
  deploy  deploys and operates its projects, and cannot reach a node or another project
  admin   does everything, and is equivalent to root on every node

The cluster stores only a hash of it. To use it, set FLOCKER_API_TOKEN, and set FLOCKER_HOST to
https://NODE:4525.";

pub(crate) const GRANT: &str = "Allow a deploy token something that is refused by default.

A refusal names the grant that it needs. These reach what other projects have, and take '*':
  host=NAME  network=NAME  volume=NAME  secret=NAME  service=NAME  image=NAME
  name=CONTAINER_NAME  clone=PROJECT

These reach the nodes, and most of them can make the token root there:
  port=FIRST[-LAST]  path=PATH[:ro]  device=PATH  capability=NAME  key=COMPOSE_KEY";

pub(crate) const AUDIT: &str = "Show who has changed what in the cluster.

Every call that changes something is recorded, whether it was accepted or refused. All nodes keep
a copy of the newest 10,000 accepted and 2,000 refused calls, for up to a year.";

pub(crate) fn enable() -> String {
    page(&[("On port 4525:", "flocker api enable")], &[NoAgent, NotPermitted])
}

pub(crate) fn disable() -> String {
    page(&[("On all nodes:", "flocker api disable")], &[NoAgent, NotPermitted])
}

pub(crate) fn status() -> String {
    page(&[("Each node's address:", "flocker api status")], &[NoAgent, NotPermitted])
}

pub(crate) fn create() -> String {
    let examples = [
        (
            "For a pipeline:",
            "flocker api-token create ci --projects shop --role deploy --expires 90d",
        ),
        ("For a dashboard:", "flocker api-token create dashboard"),
    ];
    page(&examples, &[NoAgent, NotPermitted])
}

pub(crate) fn ls() -> String {
    page(&[("All tokens:", "flocker api-token ls")], &[NoAgent, NotPermitted])
}

pub(crate) fn grant() -> String {
    let example = ("Let it join a shared network:", "flocker api-token grant ci network=proxy");
    page(&[example], &[NoAgent, NotFound, NotPermitted])
}

pub(crate) fn ungrant() -> String {
    let example = ("Take that back:", "flocker api-token ungrant ci network=proxy");
    page(&[example], &[NoAgent, NotFound, NotPermitted])
}

pub(crate) fn revoke() -> String {
    page(&[("On all nodes:", "flocker api-token revoke ci")], &[NoAgent, NotFound, NotPermitted])
}

pub(crate) fn audit() -> String {
    let examples = [
        ("The last day of a project:", "flocker audit -p shop --since 24h"),
        ("What a token was refused:", "flocker audit --by ci --refused"),
    ];
    page(&examples, &[NoAgent, NotPermitted])
}
