//! The help of `flocker ps`, `flocker logs` and `flocker down`.

use super::page;
use crate::api::ErrorCode::{Busy, FileMissing, NoAgent, NotFound, TimedOut};

pub(in crate::cli) const PS: &str = "\
Lists the services of a Compose project by their names in the cluster. With -q, prints only the \
names, one per line. 'flocker service ls' lists the services of all projects.";

pub(in crate::cli) const PROJECT_LOGS: &str = "\
Prints the logs of a Compose project's services, prefixing each line with the service name. Each \
log comes from the node that runs the service; use 'flocker service logs --node' to read another \
node's log.";

pub(in crate::cli) const DOWN: &str = "\
Stops and removes the services and routes of a Compose project. Its volumes and secrets are kept, \
and the next 'flocker deploy' of the project reuses them.

With --volumes, the volumes are moved to the trash, where 'flocker volume undelete' can restore \
them for a week. The data of bind mounts and external volumes is kept. A volume that shares a group \
with those is removed from it, and kept in a branch.";

pub(in crate::cli) fn ps() -> String {
    page(
        &[
            ("List the project in this directory:", "flocker ps"),
            ("List another project:", "flocker ps -p shop"),
        ],
        &[NoAgent, NotFound, FileMissing],
    )
}

pub(in crate::cli) fn project_logs() -> String {
    page(
        &[
            ("Show the logs of the project in this directory:", "flocker logs"),
            ("Follow one service:", "flocker logs -f web"),
        ],
        &[NoAgent, NotFound, FileMissing],
    )
}

pub(in crate::cli) fn down() -> String {
    page(
        &[
            ("Remove the services and keep the data:", "flocker down"),
            ("Also remove the data, without prompting:", "flocker down -p shop --volumes --yes"),
        ],
        &[NoAgent, NotFound, TimedOut, FileMissing, Busy],
    )
}
