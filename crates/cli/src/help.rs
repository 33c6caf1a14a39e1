//! The texts that teach: what a command does, when to use it, examples, exit codes.

use std::fmt::Write as _;

use flocker_api::ErrorCode;

pub(crate) mod access;
pub(crate) mod addresses;
pub(crate) mod backups;
pub(crate) mod conflicts;
pub(crate) mod deploy;
pub(crate) mod dns;
pub(crate) mod groups;
pub(crate) mod maintenance;
mod nodes;
pub(crate) mod notify;
mod placement;
mod projects;
mod remote;
mod routes;
mod secrets;
mod services;
pub(crate) mod snapshots;
mod transfers;

use ErrorCode::{
    AddressInUse, AlreadyRunning, Busy, CannotPlace, Degraded, Fenced, FileMissing, NoAgent,
    NotFound, TimedOut,
};
pub(super) use deploy::*;
pub(super) use nodes::*;
pub(super) use placement::*;
pub(super) use projects::*;
pub(super) use remote::*;
pub(super) use routes::*;
pub(super) use secrets::*;
pub(super) use services::*;
pub(crate) use transfers::{VOLUME_EXPORT, VOLUME_IMPORT, volume_export, volume_import};

pub(crate) const ABOUT: &str = "\
Runs Docker Compose applications on a cluster of identical servers. Volumes are replicated, and \
services move to another server when theirs fails. Every node accepts every command.

In a Compose project's directory, or with -p, commands take the names in its file. Elsewhere, and \
after a leading '/', a name is the cluster-wide one.";

pub(crate) const UP: &str = "\
Runs this machine's agent in the foreground until it is stopped (Ctrl-C, SIGTERM).

The first node creates the cluster. Other nodes join with the command that 'flocker token create' \
prints on any node. A node that has already joined needs no token: run 'flocker up' again and it \
rejoins using its state directory.

A second agent on the same machine needs its own --state-dir, --socket, --control-port, \
--data-port and --http.";

pub(crate) const STATUS: &str = "\
Shows the problems and the commands that fix them, and then a line for each service: its state, its \
node, its URL, how far its replicas are behind, and its last backup.

With --all, or if the output is not a terminal, it shows nodes by region, volumes and their \
replicas, services, routes and running operations.

The agent queries the live nodes and waits at most 2 s, so the command works even if no other \
node responds, and reports that. Unknown values are shown as '?', never as 0. Lag is measured \
from the newest snapshot that a replica has acknowledged as durable.

If the services do not fit the terminal, a summary of problems, regions and counts is shown.";

pub(crate) const EVENTS: &str = "\
Shows the last 1,000 events, oldest first: deployments, failures, volumes that moved, and nodes that \
joined, shut down, stopped responding or returned. These are the events that this node has seen, \
timed by its clock. '-o wide' and --json add this node's part in each election.

With --follow, new events are printed until Ctrl-C. With --json, the output is one document, plus \
one for each batch of new events.";

pub(crate) const MOVE: &str = "\
Moves a service with its volume. Flocker replicates missing data while the service runs, holds \
new requests, stops the service, sends the final snapshot, transfers the lease, starts the \
service on the destination and releases the requests. \
If a step fails, the service stays on the original node; if it fails to start, it moves back. A \
service that is only slow to start stays on the destination.

Long requests, transactions and transfers first get the service's drain-timeout (30 s) to finish, \
and those that began meanwhile get the same again. If some do not finish, the move is refused, \
unless --force aborts them. PostgreSQL, MySQL, MariaDB, Redis and Valkey sessions continue if \
their state can be restored. Streams and most other open connections are closed, which can \
interrupt work on an encrypted one (see docs/MOVES.md).

Use this command before node maintenance, or to move a service closer to its users. Ctrl-C stops \
the progress output but does not cancel the move.";

pub(crate) const VOLUME_LS: &str = "\
Lists volumes with their master, epoch, replicas and lag, and whether they can fail over \
automatically. With -q, prints only the names, one per line.";

pub(crate) const IDENTITY_CSR: &str = "\
Creates this node's key if it does not exist, and writes a certificate signing request (PKCS #10, \
PEM). Have your certificate authority sign it with the name unchanged (a single DNS name of the \
form STORE.node.flocker) and with the extended key usages serverAuth and clientAuth. The key \
never leaves the machine.

Then start the node with 'flocker up --ca-cert CA --cert CERT --key KEY', adding --join on every \
node except the first. To renew the certificate, overwrite the file: the agent reloads it within \
a minute, without a restart.";

pub(crate) const DEMO: &str = "\
Runs three agents in two regions as separate processes on this machine. The demo deploys a small \
stateful service, sends load through all nodes, moves the service under that load, kills its \
node, and reports the measurements. It needs neither root nor Docker, and cleans up after itself.";

pub(crate) fn top() -> String {
    let mut codes = "  0    done\n".to_owned();
    for code in ErrorCode::ALL {
        let _ = writeln!(codes, "  {:<4} {}", code.exit_code(), code.meaning());
    }
    format!(
        "\
Examples:
  Try it on this machine:
    flocker demo
  Set up machines over SSH, and deploy the Compose file in this directory:
    flocker node add root@10.0.0.1              (repeat for each machine)
    flocker deploy --wait
  Read about a command:
    flocker help deploy

Exit codes:
{codes}
Files and variables:
  State is in /var/lib/flocker and the socket is /run/flocker/flocker.sock; non-root users have
  them in ~/.local/state/flocker and $XDG_RUNTIME_DIR. Access to the socket is equivalent to root
  on the whole cluster. FLOCKER_SOCKET, FLOCKER_STATE_DIR, FLOCKER_JOIN, FLOCKER_TOKEN,
  FLOCKER_SEEDS, FLOCKER_LOG, FLOCKER_ASCII, FLOCKER_HOST, FLOCKER_CONTEXT and FLOCKER_CONFIG set
  the corresponding flags. FLOCKER_API_TOKEN is the token for an https:// host. NO_COLOR and
  CLICOLOR_FORCE are supported. Contexts are stored in ~/.config/flocker."
    )
}

pub(crate) fn up() -> String {
    page(
        &[
            ("Start the first node, in region 'eu':", "flocker up --region eu"),
            ("Join another node:", "flocker up --region us --join flk1-...@10.0.0.1,10.0.0.2"),
            (
                "Add a witness, so that two nodes can fail over automatically:",
                "flocker up --witness --join flk1-...@10.0.0.1",
            ),
            (
                "Join without exposing the token to other users:",
                "FLOCKER_TOKEN=$(cat token) flocker up --join 10.0.0.1,10.0.0.2",
            ),
        ],
        &[FileMissing, AddressInUse, AlreadyRunning],
    )
}

pub(crate) fn status() -> String {
    page(
        &[
            ("Show the cluster:", "flocker status"),
            ("Watch one region:", "flocker status --watch --region eu"),
            ("Use in a monitoring check:", "flocker status --check --quiet || page-someone"),
        ],
        &[Degraded, NoAgent],
    )
}

pub(crate) fn events() -> String {
    page(
        &[
            ("Show recent events:", "flocker events"),
            ("Follow events as JSON:", "flocker events --follow --json"),
        ],
        &[NoAgent],
    )
}

pub(crate) fn relocate() -> String {
    page(
        &[
            ("Move to a node:", "flocker move tally --to eu-2"),
            (
                "Move to the best node in a region, waiting at most a minute:",
                "flocker move tally --region us --timeout 1m",
            ),
            ("Estimate how long requests would be held:", "flocker move tally --to eu-2 --dry-run"),
        ],
        &[NoAgent, NotFound, Fenced, TimedOut, CannotPlace, Busy],
    )
}

pub(crate) fn volume_ls() -> String {
    page(
        &[
            ("Check replica lag:", "flocker volume ls"),
            ("Print as JSON:", "flocker volume ls --json"),
        ],
        &[NoAgent],
    )
}

pub(crate) const VOLUME_PROMOTE: &str = "\
Promotes a node's replica to master of the volume. Flocker elects a master automatically if the \
failover policy allows it, a majority of the voters responds, and a replica is within the lag \
limit. Use this command when one of these conditions is not met; 'flocker status' shows which.

Without --force, a majority of the voters must still respond. The replica may be behind; newer \
data on other replicas is fetched first. With --force, no majority is needed: make sure that the \
former master is down, then name it with --gone. The promotion is refused while any responding \
voter still grants the lease to a node. When the former master returns, it stops its service and \
keeps its unreplicated writes as a branch.

If a service of the volume writes to a host path, the node must have files in that path. It needs \
no replica then, because it fetches one first.

A database member's only voter is its own node. If that is down, half of all nodes must respond \
instead, and the promotion is forced without --force.";

pub(crate) fn volume_promote() -> String {
    page(
        &[
            (
                "Promote this node's replica although it exceeds the lag limit:",
                "flocker volume promote data",
            ),
            ("Promote another node's replica:", "flocker volume promote data --node eu-2"),
            (
                "Recover a two-node cluster after losing the other node:",
                "flocker volume promote data --force --gone eu-1",
            ),
        ],
        &[NoAgent, NotFound, Fenced, CannotPlace],
    )
}

pub(crate) fn identity_csr() -> String {
    page(
        &[
            ("Create a request for a new node:", "flocker identity csr --out node.csr"),
            (
                "Use a key stored elsewhere:",
                "flocker identity csr --key /etc/flocker/node.key --out node.csr",
            ),
        ],
        &[AlreadyRunning],
    )
}

pub(crate) fn demo() -> String {
    page(
        &[
            ("Run the demo, then explore the cluster:", "flocker demo"),
            ("Run it as a test:", "flocker demo --once"),
        ],
        &[AddressInUse],
    )
}

pub(crate) fn version() -> String {
    page(
        &[("Print as text:", "flocker version"), ("Print as JSON:", "flocker version --json")],
        &[],
    )
}

/// Examples, then the exit codes that matter beside 0, 1, 2 and 130.
pub(super) fn page(examples: &[(&str, &str)], codes: &[ErrorCode]) -> String {
    let mut text = "Examples:\n".to_owned();
    for (what, line) in examples {
        let _ = writeln!(text, "  {what}\n    {line}");
    }
    text.push_str("\nExit codes:\n  0    done\n");
    let mut all = vec![ErrorCode::Internal, ErrorCode::Usage];
    all.extend(codes);
    all.push(ErrorCode::Interrupted);
    for code in all {
        let _ = writeln!(text, "  {:<4} {}", code.exit_code(), code.meaning());
    }
    text.truncate(text.trim_end().len());
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_codes_are_distinct_and_stable() {
        let codes: Vec<u8> = ErrorCode::ALL.iter().map(|code| code.exit_code()).collect();
        assert_eq!(codes, [1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 130]);
    }
}
