//! The texts of `flocker service`.

use flocker_api::ErrorCode::{Busy, Fenced, NoAgent, NotFound, TimedOut};

use super::page;

pub(crate) const SERVICE_LS: &str = "\
Lists services with their node, state and epoch. For a service without a volume, lists every \
instance. With -q, prints only the names, one per line.";

pub(crate) fn service_ls() -> String {
    page(
        &[
            ("List services:", "flocker service ls"),
            ("Include ids and addresses:", "flocker service ls -o wide"),
        ],
        &[NoAgent],
    )
}

pub(crate) const SERVICE_SHOW: &str = "\
Shows the details of a service: where and how long it has been running, its volume and replicas, \
its routes, its definition, and recent start failures and exits on each node that can run it. \
Private values, such as commands and variables, are hidden without --show-values.";

pub(crate) fn service_show() -> String {
    page(
        &[
            ("Find out why a service is not responding:", "flocker service show tally"),
            ("Print as JSON:", "flocker service show tally --json"),
        ],
        &[NoAgent, NotFound],
    )
}

pub(crate) const ROLLBACK: &str = "\
Rolls a service back to an earlier definition and the image that it used, and waits until it is \
healthy. The last five definitions are kept. The replaced definition becomes the newest of them, \
so a second rollback undoes the first. The next deployment applies its file again.

The service's data is not changed. With --data, its volume is restored to the snapshot taken when \
that revision was replaced, and later writes are kept as a branch. The last three revisions have \
a snapshot.

With --all, the whole project returns to a release that 'flocker history' lists. With --data too, \
it is stopped, its present data is kept as a restore point, and its volumes return to the restore \
point from before the last release, or from before the first attempt if that was retried. The \
services get the definitions that ran then. A volume that was added since keeps its data.";

pub(crate) fn history() -> String {
    page(&[("Show who changed what, and when:", "flocker history -p shop")], &[NoAgent, NotFound])
}

pub(crate) fn rollback() -> String {
    page(
        &[
            ("Undo the last update:", "flocker rollback web"),
            ("List the revisions:", "flocker rollback db --list"),
            ("See what would go back:", "flocker rollback --all --data --dry-run"),
            ("Undo a migration too:", "flocker rollback db --to 3 --data"),
            ("Undo a release and its migration:", "flocker rollback --all --data"),
        ],
        &[NoAgent, NotFound, TimedOut, Busy],
    )
}

pub(crate) const SERVICE_LOGS: &str = "\
Prints the standard output and standard error of a service (container or process), from any node. \
Each node keeps at least the last 8 MiB that the service logged there, across restarts; use \
--node to read the log on a node where it ran before.

With --follow, output continues even when the service moves to another node. The times of \
--timestamps and --since are accurate to about a second. Output from while the agent was down has \
the time of its last line. On a terminal, \
control characters other than colours are filtered out.";

pub(crate) fn service_logs() -> String {
    page(
        &[
            ("Show the last 1,000 lines:", "flocker service logs tally"),
            ("Follow the log:", "flocker service logs tally --follow --tail 20"),
            ("Search the whole log:", "flocker service logs tally --tail all | grep -i error"),
            ("Show the log on a previous node:", "flocker service logs tally --node eu-1"),
        ],
        &[NoAgent, NotFound, Fenced],
    )
}

pub(crate) const SERVICE_EXEC: &str = "\
Runs a command in a service, from any node: in its container, or alongside its process with the \
same environment and in its volume's directory. Standard input is passed to the command. If input \
and output are a terminal, the command gets a terminal too; --no-tty uses pipes instead.

Exits with the command's exit code, or with 128 plus the number of the signal that killed it. If \
the command cannot be run, exits with one of the codes below and prints a line starting with \
'error:'. As in Docker, a program missing from a container gives 126 or 127. The command is \
frozen with its service during snapshots, and is killed when the service stops or moves, or when \
this program exits.";

pub(crate) fn service_exec() -> String {
    page(
        &[
            ("Open a shell:", "flocker service exec db -- sh"),
            ("Load a local dump:", "flocker service exec db -- psql shop < dump.sql"),
            ("Create a dump:", "flocker service exec db -- pg_dump shop > dump.sql"),
        ],
        &[NoAgent, NotFound, Fenced, Busy],
    )
}

pub(crate) const SERVICE_STATS: &str = "\
Shows the resource usage of each running instance: CPU (100% is one core), memory, and network \
traffic per second. Each node samples for half a second. Memory excludes reclaimable file cache. \
A service that is not a container shares its node's network and has no network statistics.";

pub(crate) fn service_stats() -> String {
    page(
        &[
            ("Show all services:", "flocker service stats"),
            ("Watch one service:", "watch flocker service stats db"),
        ],
        &[NoAgent, NotFound],
    )
}

pub(crate) const SERVICE_RESTART: &str = "\
Gracefully stops a service and starts it again, on the same node if it has a volume. Running \
requests finish, and new requests are held until the service is ready. Instances of a service \
without a volume are replaced one at a time, so that some are always available. Returns when the \
service is ready, or reports why it is not.";

pub(crate) fn service_replace() -> String {
    page(
        &[
            (
                "Have a new member copy the data from its peers:",
                "flocker service replace db2 --empty",
            ),
            (
                "Recover a lost primary with all that its read replica has:",
                "flocker service replace db --from-replica",
            ),
        ],
        &[NoAgent, NotFound, Fenced],
    )
}

pub(crate) fn service_restart() -> String {
    page(
        &[("Restart a service to reload its configuration:", "flocker service restart tally")],
        &[NoAgent, NotFound, Fenced, TimedOut],
    )
}

pub(crate) const SERVICE_STOP: &str = "\
Gracefully stops a service. It stays stopped across node and agent failures until 'flocker \
service start'; redeploying does not start it. Requests are refused immediately with a 503. \
Snapshots, replication and failover of its volume continue.";

pub(crate) fn service_stop() -> String {
    page(&[("Stop a service:", "flocker service stop tally")], &[NoAgent, NotFound, TimedOut, Busy])
}

pub(crate) const SERVICE_START: &str = "\
Starts a service stopped with 'flocker service stop', on its volume's master. Returns when the \
service is ready, or reports why it is not. Requests are held in the meantime.";

pub(crate) fn service_start() -> String {
    page(
        &[("Start a stopped service:", "flocker service start tally")],
        &[NoAgent, NotFound, TimedOut, Busy],
    )
}

pub(crate) const SERVICE_SCALE: &str = "\
Sets the number of instances of a service without a volume and spreads them across the nodes. \
Returns when all are ready, or reports what is missing. Surplus instances finish their requests \
first, so no request fails.

The number persists across node failures until this command or a deployment changes it. A file \
that specifies a number ('deploy: {replicas: 4}' or 'instances') sets it on every deployment; \
other files leave it unchanged. 'flocker deploy FILE --plan' shows which applies.

A service with a volume has one instance. To run several, each with its own volume, set \
'instances' in its file.";

pub(crate) fn service_scale() -> String {
    page(
        &[
            ("Scale a service:", "flocker service scale web 8"),
            ("Wait at most a minute:", "flocker service scale web 8 --timeout 1m"),
        ],
        &[NoAgent, NotFound, TimedOut, Busy],
    )
}

pub(crate) const SERVICE_RM: &str = "\
Stops a service and removes it with its routes. Its volume and data are kept, and are reused if \
the service is deployed again. Prompts for confirmation unless --yes is given.";

pub(crate) fn service_rm() -> String {
    page(
        &[
            ("Remove a service:", "flocker service rm tally"),
            ("Remove it without prompting:", "flocker service rm tally --yes"),
        ],
        &[NoAgent, NotFound, TimedOut, Busy],
    )
}
