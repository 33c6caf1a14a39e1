//! The help of the commands that reach and set up other machines.

use super::page;
use crate::api::ErrorCode::{
    AddressInUse, Degraded, FileMissing, NoAgent, NotFound, NotPermitted, TimedOut,
};

pub(in crate::cli) const CONTEXT_ADD: &str = "\
A context names a cluster and lists some of its nodes. Commands reach the first node that answers, \
through 'ssh'. The account must be root, or be allowed to run sudo without a password.

Each node is contacted once, to check that all belong to one cluster.";

pub(in crate::cli) const NODE_ADD: &str = "\
Sets up a machine over SSH: checks it, installs flocker and its systemd unit, and joins it to the \
current context's cluster. With no context and no local agent, or with --create, it creates a \
cluster and a context. A machine that is a member already is left as it is.

The account must be root, or be allowed to run sudo without a password. Docker is not installed.";

pub(in crate::cli) const DOCTOR: &str = "\
Checks the cluster (links between nodes in both directions, versions, storage) and machines (agent, \
Docker, clock, MTU, firewall), and says how to fix each finding. It changes nothing.

With a context it checks each machine that the context lists; otherwise this one.";

pub(in crate::cli) const CONFIG_SHOW: &str = "\
Shows the options of 'flocker up' as the configuration file, the environment and the defaults give \
them. Flags of a running agent are not included.

The file has one 'NAME = VALUE' a line, where NAME is a flag of 'flocker up' without its dashes.";

pub(in crate::cli) fn context_add() -> String {
    let example = "flocker context add prod root@10.0.0.1 root@10.0.0.2";
    page(&[("Two nodes of one cluster:", example)], &[NoAgent, NotPermitted])
}

pub(in crate::cli) fn context_ls() -> String {
    page(&[("Which cluster do commands use?", "flocker context ls")], &[])
}

pub(in crate::cli) fn context_use() -> String {
    page(
        &[
            ("From now on:", "flocker context use prod"),
            ("For one command:", "flocker --context staging status"),
        ],
        &[NotFound],
    )
}

pub(in crate::cli) fn context_rm() -> String {
    page(
        &[
            ("A context:", "flocker context rm staging"),
            ("One of its nodes:", "flocker context rm prod root@10.0.0.2"),
        ],
        &[NotFound],
    )
}

pub(in crate::cli) fn node_add() -> String {
    page(
        &[
            ("The first node of a new cluster:", "flocker node add root@10.0.0.1 --create prod"),
            ("Another node:", "flocker node add ubuntu@10.0.0.2 --region eu"),
            ("One that only votes:", "flocker node add root@10.0.0.3 -- --witness"),
        ],
        &[NoAgent, TimedOut, NotPermitted, FileMissing],
    )
}

pub(in crate::cli) fn doctor() -> String {
    page(&[("Check everything:", "flocker doctor")], &[Degraded])
}

pub(in crate::cli) fn config_show() -> String {
    page(&[("Check a file:", "flocker config show --config flocker.conf")], &[FileMissing])
}

pub(in crate::cli) fn completion() -> String {
    page(
        &[
            ("In ~/.bashrc:", "source <(flocker completion bash)"),
            ("For fish:", "flocker completion fish > ~/.config/fish/completions/flocker.fish"),
        ],
        &[],
    )
}

pub(in crate::cli) fn ui() -> String {
    page(&[("For another cluster:", "flocker --context prod ui")], &[NoAgent, AddressInUse])
}
