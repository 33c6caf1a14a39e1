//! The texts of `flocker service`.

use super::page;
use crate::api::ErrorCode::{Busy, Fenced, NoAgent, NotFound, TimedOut};

pub(in crate::cli) const SERVICE_LS: &str = "\
Lists the services: where each is, what it is doing, on which epoch; of one without a volume every \
instance. With -q it prints their names, one a line, for scripts.";

pub(in crate::cli) fn service_ls() -> String {
    page(
        &[
            ("Where is everything?", "flocker service ls"),
            ("With ids and addresses:", "flocker service ls -o wide"),
        ],
        &[NoAgent],
    )
}

pub(in crate::cli) const SERVICE_SHOW: &str = "\
Shows all that is known of one service: where it runs and since when, its volume with its copies, \
the addresses that lead to it, what it was deployed as, and why it did not start or ended lately, on \
each node that may run it. Values of variables that look like secrets are not shown.";

pub(in crate::cli) fn service_show() -> String {
    page(
        &[
            ("Why does it not answer?", "flocker service show tally"),
            ("For a program:", "flocker service show tally --json"),
        ],
        &[NoAgent, NotFound],
    )
}

pub(in crate::cli) const ROLLBACK: &str = "\
Returns a service to an earlier definition, with the image that it ran then, and waits until it is \
healthy. The last five definitions are kept. The one that a rollback replaces becomes the newest of \
them, so a second rollback undoes the first. The next deployment applies its file again.

The service's data stays as it is. With --data its volume returns to the snapshot that was taken \
when that revision was replaced; what was written since is kept as a branch. The last three \
revisions have a snapshot.";

pub(in crate::cli) fn rollback() -> String {
    page(
        &[
            ("Undo the last update:", "flocker rollback web"),
            ("List the revisions:", "flocker rollback db --list"),
            ("Undo a migration too:", "flocker rollback db --to 3 --data"),
        ],
        &[NoAgent, NotFound, TimedOut, Busy],
    )
}

pub(in crate::cli) const SERVICE_LOGS: &str = "\
Prints what a service writes to its standard output and standard error, in a container or not, from \
any node. Each node keeps at least the newest 8 MiB of what the service said there, over all its \
starts; --node reads what it said on a node that it has left.

With --follow it goes on, also when the service moves to another node. Services write no times: \
--since goes by when the agent saw the log grow, to a second or so, and of what was written before the \
agent started it knows only that it is older than that. On a terminal, control characters other than \
colours are not passed on.";

pub(in crate::cli) fn service_logs() -> String {
    page(
        &[
            ("The last thousand lines:", "flocker service logs tally"),
            ("Watch it:", "flocker service logs tally --follow --tail 20"),
            (
                "All that is kept, to search in:",
                "flocker service logs tally --tail all | grep -i error",
            ),
            ("What did it say before its node died?", "flocker service logs tally --node eu-1"),
        ],
        &[NoAgent, NotFound, Fenced],
    )
}

pub(in crate::cli) const SERVICE_EXEC: &str = "\
Runs a command where a service runs, from any node: in its container, or beside its process, with its \
environment and in its volume's folder. The command gets the standard input. If this is a terminal and \
the output goes to it, the command has a terminal too; --no-tty gives it pipes.

It ends with the command's own exit code, or with 128 and the number of the signal that ended it. If the \
command could not be run, it ends with one of the codes below and says why in a line that begins with \
'error:'; a program that a container lacks ends with 126 or 127, as Docker has it. The command is frozen with its service at snapshots, and killed when the service stops or moves, \
or when this program ends.";

pub(in crate::cli) fn service_exec() -> String {
    page(
        &[
            ("Look around:", "flocker service exec db -- sh"),
            ("Load a dump from here:", "flocker service exec db -- psql shop < dump.sql"),
            ("Take one:", "flocker service exec db -- pg_dump shop > dump.sql"),
        ],
        &[NoAgent, NotFound, Fenced, Busy],
    )
}

pub(in crate::cli) const SERVICE_STATS: &str = "\
Shows what each running instance takes of its machine: processor time, where 100% is one core, memory, \
and what comes and goes by its network in a second. Each node looks for half a second. Memory is without \
what the kernel only keeps of files in case they are read again. A service that is no container uses its \
node's network, and has no figures of its own.";

pub(in crate::cli) fn service_stats() -> String {
    page(
        &[
            ("Who keeps the machines busy?", "flocker service stats"),
            ("Watch one:", "watch flocker service stats db"),
        ],
        &[NoAgent, NotFound],
    )
}

pub(in crate::cli) const SERVICE_RESTART: &str = "\
Stops a service in good order and starts it again on the node where it is. Requests in flight finish, \
new ones wait until it answers again. Instances of a service without a volume are replaced one after the \
other, so that some always answer. It returns once the service answers, or says what stands in the way.";

pub(in crate::cli) fn service_restart() -> String {
    page(
        &[("Have it read its configuration again:", "flocker service restart tally")],
        &[NoAgent, NotFound, Fenced, TimedOut],
    )
}

pub(in crate::cli) const SERVICE_STOP: &str = "\
Stops a service in good order. It stays stopped, whatever happens to nodes and agents, until 'flocker \
service start'; deploying it again does not start it. Requests to it are refused at once, with a 503. \
Its volume goes on being snapshotted and replicated, and fails over.";

pub(in crate::cli) fn service_stop() -> String {
    page(
        &[("Stop it for the night:", "flocker service stop tally")],
        &[NoAgent, NotFound, TimedOut, Busy],
    )
}

pub(in crate::cli) const SERVICE_START: &str = "\
Starts a service that was stopped with 'flocker service stop', where its volume's master is. It returns \
once the service answers, or says what stands in the way. Requests that come meanwhile wait.";

pub(in crate::cli) fn service_start() -> String {
    page(
        &[("Start it again:", "flocker service start tally")],
        &[NoAgent, NotFound, TimedOut, Busy],
    )
}

pub(in crate::cli) const SERVICE_SCALE: &str = "\
Runs so many instances of a service without a volume, spread over the nodes, and returns once they all \
answer, or says what is missing. Instances that are too many finish their requests first; none fails.

The number stays, whatever happens to nodes, until somebody says another: this command, or a deployment. A \
file that names a number ('deploy: {replicas: 4}' or 'instances') sets that each time it is deployed; one that names \
none leaves the number as it is. 'flocker deploy FILE --plan' shows which.

A service with a volume runs in one place. With a volume each it can run several times: give 'instances' in \
its file.";

pub(in crate::cli) fn service_scale() -> String {
    page(
        &[
            ("Before a busy evening:", "flocker service scale web 8"),
            ("In a script, waiting at most a minute:", "flocker service scale web 8 --timeout 1m"),
        ],
        &[NoAgent, NotFound, TimedOut, Busy],
    )
}

pub(in crate::cli) const SERVICE_RM: &str = "\
Stops a service and forgets it with its routes. Its volume stays with all its data; deploy the \
service again and it goes on from there. Asks first, unless --yes is given.";

pub(in crate::cli) fn service_rm() -> String {
    page(
        &[
            ("Remove a service, asking first:", "flocker service rm tally"),
            ("In a script:", "flocker service rm tally --yes"),
        ],
        &[NoAgent, NotFound, TimedOut, Busy],
    )
}
