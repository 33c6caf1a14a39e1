//! The help of `flocker ps`, `flocker logs` and `flocker down`.

use super::page;
use crate::api::ErrorCode::{Busy, FileMissing, NoAgent, NotFound, TimedOut};

pub(in crate::cli) const PS: &str = "\
Lists the services of a Compose project under their names in the mesh. With -q it prints the names \
only, one a line. 'flocker service ls' lists the services of all projects.";

pub(in crate::cli) const PROJECT_LOGS: &str = "\
Prints the logs of a Compose project's services, each line after the name of its service. The log of \
each comes from the node that runs it; 'flocker service logs --node' reads that of another node.";

pub(in crate::cli) const DOWN: &str = "\
Stops and removes the services of a Compose project, with their routes. Its volumes and secrets stay, \
and the next 'flocker deploy' of the project uses them again.

With --volumes the volumes go to the trash, from where 'flocker volume undelete' restores them for a \
week.";

pub(in crate::cli) fn ps() -> String {
    page(
        &[("The project in this directory:", "flocker ps"), ("Another one:", "flocker ps -p shop")],
        &[NoAgent, NotFound, FileMissing],
    )
}

pub(in crate::cli) fn project_logs() -> String {
    page(
        &[
            ("All services of the project here:", "flocker logs"),
            ("Follow one:", "flocker logs -f web"),
        ],
        &[NoAgent, NotFound, FileMissing],
    )
}

pub(in crate::cli) fn down() -> String {
    page(
        &[
            ("Remove the services and keep the data:", "flocker down"),
            ("Remove the data too, in a script:", "flocker down -p shop --volumes --yes"),
        ],
        &[NoAgent, NotFound, TimedOut, FileMissing, Busy],
    )
}
