//! Help for `flocker token` and `flocker node`.

use flocker_api::ErrorCode::{Degraded, Fenced, NoAgent, NotFound, NotPermitted};

use super::page;

pub(crate) const TOKEN_CREATE: &str = "\
Creates a join token and prints the command to run on a new node. The token pins this cluster's \
certificate authority and contains a secret. Anyone who has it can join until it expires, and \
every node effectively has root access to all others.

By default, any node accepts the token, any number of times, until it expires or is revoked. With \
--uses, the number of joins is limited and only the node that created the token accepts it, \
because uses cannot be counted across a network partition. Such a token cannot be used while that \
node is down.

With --region or --name, the joining node gets these values, and is refused if it requests \
different ones.";

pub(crate) const TOKEN_LS: &str = "\
Lists valid join tokens, newest first. With --all, also lists tokens that expired, were used up \
or were revoked within the last day. Token secrets are never shown. A blocked token has had too \
many failed authentication attempts on the queried node; other nodes still accept it.

With -q, prints only the ids, one per line.";

pub(crate) const TOKEN_REVOKE: &str = "\
Revokes join tokens: either all of the given tokens or none. Each node rejects them once the \
revocation reaches it, normally within about a second, or later if the node is partitioned. A \
revocation cannot be undone.

Nodes that have already joined stay in the cluster: 'flocker node show NODE' shows which token a \
node used, and 'flocker node rm' removes the node.";

pub(crate) const NODE_LS: &str = "\
Lists nodes by region with their state, time in that state and version. -o wide adds addresses, \
start count, labels and id; --all includes removed nodes. With -q, prints only the names, one per \
line.";

pub(crate) const NODE_SHOW: &str = "\
Shows the details of a node: how it joined, the volumes for which it is master, replica or voter, \
and the consequences of removing it.";

pub(crate) const NODE_RM: &str = "\
Permanently removes a node from the cluster. The other nodes close their connections to it and \
refuse new ones, the tokens that it created become invalid, and its name is released. The removed \
node, once it hears of that, stops its services and erases the cluster's keys, secrets and \
variables. Its volumes stay readable. It cannot rejoin with its old state: to reuse the machine, move its state directory away and join it as a new node.

Use this command for a node that is permanently lost or was stolen. A node that is only down \
rejoins automatically. To remove a live node, stop its agent first, which moves its services to \
other nodes. --force removes a node even if it is live, is the master of a volume, has the only \
copy of a snapshot or a branch, or has a vote that a volume needs to keep a master. It may also \
be needed on a node that reaches no majority.

Nodes hold the certificate authority's key, so a compromised node may be able to readmit itself: \
see docs/SECURITY.md.

Prompts for the node's name unless --yes is given.";

pub(crate) const NODE_LABEL: &str = "\
Sets or removes node labels. Placement rules can match labels, and a service moves off a node \
that no longer meets its constraints. Concurrent edits of different labels on different nodes are \
merged.

A label name has 1 to 63 characters from a-z, 0-9, '-', '.' and '/'; a value has at most 128 \
bytes. A node can have up to 64 labels.";

pub(crate) const RECOVER: &str = "\
Continues without the nodes that are down. Shows a plan and asks for confirmation, promotes the \
newest live replica of each volume that has lost its master or its quorum, permanently removes \
those nodes, and waits for the services. If it is interrupted, run it again.

First make sure that the nodes are powered off or cut off from all clients. A removed node stops \
as soon as it reaches a remaining one, erases its secrets, and keeps its volumes. Never run this on both sides of a \
partition: they would become two clusters for good.

A lost member of a database cluster stays down unless --with-members is given, because not every \
database can take back a member with older data: see 'flocker service replace --help'.";

pub(crate) fn recover() -> String {
    page(
        &[
            ("Show the plan:", "flocker recover --dry-run"),
            ("Recover without prompting:", "flocker recover --gone eu-1,eu-2 --yes"),
        ],
        &[Degraded, NoAgent, Fenced],
    )
}

pub(crate) fn token_create() -> String {
    page(
        &[
            ("Create a token valid for an hour:", "flocker token create"),
            (
                "Print only the value for '--join', valid for a day:",
                "flocker token create --expires 1d -q",
            ),
            (
                "Admit exactly three machines to a new region:",
                "flocker token create --uses 3 --region us --note 'rack 7'",
            ),
        ],
        &[NoAgent],
    )
}

pub(crate) fn token_ls() -> String {
    page(
        &[
            ("List valid tokens:", "flocker token ls"),
            ("Include recently ended tokens:", "flocker token ls --all"),
        ],
        &[NoAgent],
    )
}

pub(crate) fn token_revoke() -> String {
    page(
        &[
            ("Revoke a token by the end of its id:", "flocker token revoke 5be1a3f9"),
            ("Revoke all tokens:", "flocker token revoke $(flocker token ls -q)"),
        ],
        &[NoAgent, NotFound],
    )
}

pub(crate) fn node_ls() -> String {
    page(
        &[
            ("List nodes:", "flocker node ls"),
            ("Include addresses, start counts and labels:", "flocker node ls -o wide"),
        ],
        &[NoAgent],
    )
}

pub(crate) fn node_show() -> String {
    page(
        &[
            ("Show a node:", "flocker node show eu-2"),
            ("Print as JSON:", "flocker node show eu-2 --json"),
        ],
        &[NoAgent, NotFound],
    )
}

pub(crate) fn node_rm() -> String {
    page(
        &[
            ("Preview the consequences:", "flocker node rm eu-2 --dry-run"),
            ("Remove a permanently lost node:", "flocker node rm eu-2"),
            ("Remove a stolen node without prompting:", "flocker node rm eu-2 --force --yes"),
        ],
        &[NoAgent, NotFound, NotPermitted],
    )
}

pub(crate) fn node_label() -> String {
    page(
        &[
            ("Set two labels:", "flocker node label eu-2 rack=r7 disk=ssd"),
            ("Remove a label:", "flocker node label eu-2 rack-"),
        ],
        &[NoAgent, NotFound],
    )
}
