//! The help of the commands that reach and set up other machines.

use flocker_api::ErrorCode::{
    AddressInUse, Degraded, FileMissing, NoAgent, NotFound, NotPermitted, TimedOut,
};

use super::page;

pub(crate) const CONTEXT_ADD: &str = "\
A context names a cluster and lists some of its nodes. Commands connect with 'ssh' to the first \
node that responds. The account must be root or have passwordless sudo.

Each node is contacted once, to check that all belong to the same cluster.";

pub(crate) const NODE_ADD: &str = "\
Sets up a machine over SSH: checks it, installs flocker and its systemd unit, and joins it to the \
current context's cluster. With --create, or if there is no context and no local agent, creates a \
cluster and a context. A machine that is already a node is left unchanged.

The account must be root or have passwordless sudo. If Docker or another package is missing, the \
command offers to install it from the machine's distribution.";

pub(crate) const UPGRADE: &str = "\
Upgrades the nodes to this release over SSH, one at a time: checks the new binary and the cluster, \
drains the node, restarts its agent, waits for it, and undrains it.

It stops at the first problem, and continues where it stopped when it is run again. If the new \
agent does not start, that node returns to its previous binary. A node accepts no connections \
while its agent restarts. --timeout applies to each step [default: 10m].";

pub(crate) fn upgrade() -> String {
    page(
        &[
            ("Upgrade the current context's cluster:", "flocker upgrade"),
            (
                "Name what the upgrade changes for two projects:",
                "flocker upgrade --dry-run --project-directory shop --project-directory blog",
            ),
            ("Try a build on one node:", "flocker upgrade --node eu-1 --binary ./flocker"),
        ],
        &[Degraded, NoAgent, NotFound, TimedOut, flocker_api::ErrorCode::CannotPlace],
    )
}

pub(crate) const DOCTOR: &str = "\
Checks the cluster (connectivity in both directions, versions, storage) and its machines (agent, \
Docker, clock, MTU, firewall), and suggests a fix for each problem. Changes nothing.

With a context, checks every machine in the context; otherwise checks this machine.";

pub(crate) const CONFIG_SHOW: &str = "\
Shows the options of 'flocker up' as set by the configuration file, the environment and the \
defaults. Flags of a running agent are not included.

The file has one 'NAME = VALUE' per line, where NAME is a flag of 'flocker up' without the \
leading dashes.";

pub(crate) fn context_add() -> String {
    let example = "flocker context add prod root@10.0.0.1 root@10.0.0.2";
    page(&[("Add a cluster with two nodes:", example)], &[NoAgent, NotPermitted])
}

pub(crate) fn context_ls() -> String {
    page(&[("Show the current context:", "flocker context ls")], &[])
}

pub(crate) fn context_use() -> String {
    page(
        &[
            ("Switch to a context:", "flocker context use prod"),
            ("Use a context for one command:", "flocker --context staging status"),
        ],
        &[NotFound],
    )
}

pub(crate) fn context_rm() -> String {
    page(
        &[
            ("Remove a context:", "flocker context rm staging"),
            ("Remove one of its nodes:", "flocker context rm prod root@10.0.0.2"),
        ],
        &[NotFound],
    )
}

pub(crate) fn node_add() -> String {
    page(
        &[
            (
                "Set up the first node of a new cluster:",
                "flocker node add root@10.0.0.1 --create prod",
            ),
            ("Add another node:", "flocker node add ubuntu@10.0.0.2 --region eu"),
            ("Add a witness:", "flocker node add root@10.0.0.3 -- --witness"),
        ],
        &[NoAgent, TimedOut, NotPermitted, FileMissing],
    )
}

pub(crate) fn doctor() -> String {
    page(&[("Check everything:", "flocker doctor")], &[Degraded])
}

pub(crate) fn config_show() -> String {
    page(&[("Check a file:", "flocker config show --config flocker.conf")], &[FileMissing])
}

pub(crate) fn completion() -> String {
    page(
        &[
            ("In ~/.bashrc:", "source <(flocker completion bash)"),
            ("For fish:", "flocker completion fish > ~/.config/fish/completions/flocker.fish"),
        ],
        &[],
    )
}

pub(crate) fn ui() -> String {
    page(
        &[
            ("For another cluster:", "flocker --context prod ui"),
            ("With actions:", "flocker ui --admin"),
        ],
        &[NoAgent, AddressInUse],
    )
}
