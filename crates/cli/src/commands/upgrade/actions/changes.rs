//! The changes in behaviour that need action, and what each affects. `docs/UPGRADING.md` lists the same names.

use std::collections::BTreeSet;

use flocker_engine::docker::storage_driver;

use super::{Container, Facts};

pub(super) struct Change {
    pub(super) name: &'static str,
    pub(super) advice: &'static str,
    pub(super) affects: fn(&Facts) -> BTreeSet<String>,
}

/// The releases that have such changes, oldest first.
pub(super) const RELEASES: [(&str, &[Change]); 3] =
    [("0.4.0", &OF_0_4), ("0.5.0", &OF_0_5), ("0.6.0", &OF_0_6)];

const OF_0_4: [Change; 7] = [
    Change {
        name: "configuration",
        advice: "Quotes, trailing comments and CR line ends in flocker.conf are read differently. \
            Compare 'flocker config show' of both releases.",
        affects: |facts| facts.nodes(|node| node.get("quoted").is_some()),
    },
    Change {
        name: "log-driver",
        advice: "Containers without 'logging' will use Docker's default log driver. In daemon.json, \
            set 'max-size' in 'log-opts', or make a driver that needs a server asynchronous.",
        affects: |facts| {
            let is_used = facts.containers.iter().any(|one| one.get("docker.LogConfig").is_none());
            facts.nodes(|node| match node.get("log-driver") {
                None | Some("local" | "journald" | "none") => false,
                Some("json-file") => is_used && node.get("log-limit").is_none(),
                Some(_) => is_used,
            })
        },
    },
    Change {
        name: "client-address",
        advice: "These web servers will see their clients' addresses instead of a private proxy. \
            Check their access rules and trusted proxies.",
        affects: |facts| {
            let found =
                facts.containers.iter().filter(|one| one.will_see_clients(&facts.http_ports));
            found.map(|one| one.name.clone()).collect()
        },
    },
    Change {
        name: "docker-networks",
        advice: "Services will join Docker's networks of these names, and reach the containers on \
            them. Rename a network that must stay apart.",
        affects: |facts| {
            let is_dockers = |name: &&String| {
                facts.nodes.iter().any(|(_, node)| node.get(&format!("network/{name}")).is_some())
            };
            facts.networks.iter().filter(is_dockers).cloned().collect()
        },
    },
    Change {
        name: "https-proxy",
        advice: "Alerts and certificate orders will use the agent's HTTPS_PROXY. \
            List exceptions in NO_PROXY.",
        affects: |facts| facts.nodes(|node| node.get("proxy").is_some()),
    },
    Change {
        name: "webhooks",
        advice: "Alerts have other texts and ids. Match 'kind' and 'subject', and add a monitoring \
            service again to make it a heartbeat.",
        affects: |facts| facts.webhooks.clone(),
    },
    Change {
        name: "restores",
        advice: "A project's restore will return it to one point in time, and a copy made with \
            --as is isolated. Check scripts that run 'flocker backup restore'.",
        affects: |facts| facts.backed_up_projects.clone(),
    },
];

const OF_0_5: [Change; 6] = [
    Change {
        name: "dependants",
        advice: "These services will restart when the data of a dependency goes back in time. \
            Set 'restart-on-data-loss: false' for one that must keep running.",
        affects: Facts::dependants,
    },
    Change {
        name: "pull-policy",
        advice: "A failed pull will fail the deployment of these services. \
            Change their 'pull_policy' if you must deploy without the registry.",
        affects: |facts| {
            let pulls = |container: &&Container| container.get("pull_policy") == Some("always");
            facts.containers.iter().filter(pulls).map(|container| container.name.clone()).collect()
        },
    },
    Change {
        name: "restricted-paths",
        advice: "These paths will stay closed after their service is removed, \
            until you run 'flocker route rm URL'.",
        affects: |facts| {
            let mut routes = facts.routes_with(&["basic-auth", "allow"]);
            routes.retain(|url| url.split('/').nth(3).is_some_and(|path| !path.is_empty()));
            routes
        },
    },
    Change {
        name: "forwarding-headers",
        advice: "These routes will pass on 'Forwarded' only if their trusted proxy sends it, \
            and it agrees with the other headers.",
        affects: |facts| facts.routes_with(&["trusted-proxies"]),
    },
    Change {
        name: "log-names",
        advice: "The log filter of these nodes names a module. Check that it still matches: \
            'flocker::agent::volume' is now 'flocker_agent::volume'.",
        affects: |facts| facts.nodes(|node| node.get("log-filter").is_some()),
    },
    Change {
        name: "exit-codes",
        advice: "Five commands have other exit codes in some situations. Check your scripts.",
        affects: scripts,
    },
];

const OF_0_6: [Change; 22] = [
    Change {
        name: "storage-driver",
        advice: "These nodes can run no container until Docker uses overlay2 there. \
            Drain each, change its driver, and upgrade it.",
        affects: |facts| {
            facts.nodes(|node| {
                node.get("storage-driver").is_some_and(|it| storage_driver::check(it).is_err())
            })
        },
    },
    Change {
        name: "host-paths",
        advice: "These services mount paths of their node. They will run only where a read-only path \
            has files, and their next deployment is refused if a path is in the project's directory.",
        affects: |facts| {
            let found = facts.containers.iter().filter(|one| one.get("docker.Binds").is_some());
            found.map(|container| container.name.clone()).collect()
        },
    },
    Change {
        name: "tasks",
        advice: "These services have no restart policy. They will not be restarted after an error, nor, \
            unless they are servers, after a failover or a reboot. Give each worker 'restart: always'.",
        affects: |facts| facts.effects.tasks.clone(),
    },
    Change {
        name: "singletons",
        advice: "These services will be frozen while their agent is down or cut off from most nodes. \
            Give 'update_config.order: start-first' to one that should rather run twice.",
        affects: |facts| facts.effects.singletons.clone(),
    },
    Change {
        name: "loading-servers",
        advice: "Flocker will not ask these servers whether they have loaded. If one answers 503 after \
            a start, requests such as POST can fail: give it a health check.",
        affects: |facts| facts.effects.probed.clone(),
    },
    Change {
        name: "history",
        advice: "The replicas of these services' volumes will copy the earlier snapshots that they \
            lack. Check that their pools have room.",
        affects: |facts| {
            let found = facts.services.iter().filter(|service| service.has_volume);
            found.map(|service| service.name.clone()).collect()
        },
    },
    Change {
        name: "backups",
        advice: "A restore needs --at if a removed volume had the same name. \
            On an append-only location, use '--keep all'.",
        affects: |facts| facts.backed_up_projects.clone(),
    },
    Change {
        name: "refusals",
        advice: "Commands that would lose data or choose the wrong data are refused. Check your scripts.",
        affects: scripts,
    },
    Change {
        name: "followers",
        advice: "If these services take no requests, or have files outside volumes, they stay on their \
            node when their database moves. Restart them to bring them along.",
        affects: |facts| {
            let stateless = facts.services.iter().filter(|service| !service.has_volume);
            let stateless: BTreeSet<_> = stateless.map(|service| service.name.clone()).collect();
            &facts.dependants() & &stateless
        },
    },
    Change {
        name: "deleted-routes",
        advice: "These routes are no longer in their Compose file, so its next deployment removes them. \
            Put back those that must stay.",
        affects: |facts| facts.effects.deleted_routes.clone(),
    },
    Change {
        name: "inherited-restrictions",
        advice: "These routes get the restrictions of the route above them when a node is upgraded. \
            To keep one open, give it 'basic-auth: false', 'allow: false' or 'forward-auth: false'.",
        affects: |facts| facts.effects.inheriting_routes.clone(),
    },
    Change {
        name: "added-routes",
        advice: "These routes were added by a command, and get their service's restrictions with its \
            next deployment. To keep one open, write it into the Compose file.",
        affects: |facts| facts.effects.restricted_added_routes.clone(),
    },
    Change {
        name: "secret-files",
        advice: "The next deployment restarts these services, whose secrets get the owner and mode of \
            their files. Check that the container's user can read them, or set 'mode: 0444'.",
        affects: |facts| facts.effects.services_with_other_secrets.clone(),
    },
    Change {
        name: "not-compared",
        advice: "'deleted-routes', 'secret-files' or 'tasks' may apply to these routes and services, whose \
            Compose file was not read. Name it with --project-directory, and its profiles in COMPOSE_PROFILES.",
        affects: |facts| facts.effects.not_compared.clone(),
    },
    Change {
        name: "ssh-restrictions",
        advice: "On these routes, a key with options in authorized_keys needs its derived key there, \
            and the server sees its clients' addresses.",
        affects: |facts| facts.effects.ssh_routes.clone(),
    },
    Change {
        name: "default-bridge",
        advice: "These nodes have other containers on Docker's default bridge, which will not reach \
            a service's bridge address. Use a published port, a route or a named network.",
        affects: |facts| facts.nodes(|node| node.get("other-on-bridge").is_some()),
    },
    Change {
        name: "private-values",
        advice: "Plans, 'service show' and the read-only page hide commands, variables and logs. \
            Add --show-values where you need them.",
        affects: scripts,
    },
    Change {
        name: "kept-settings",
        advice: "'https enable', 'route add' and similar commands keep the settings that they leave out. \
            Check scripts that rely on a reset.",
        affects: scripts,
    },
    Change {
        name: "isolated-clones",
        advice: "A new clone has no outside network and no schedules. \
            Add --allow-network or --allow-schedules to 'deploy --clone-from' where it needs them.",
        affects: scripts,
    },
    Change {
        name: "existing-clones",
        advice: "These clones stay as they are. One that is removed and cloned again is isolated.",
        affects: |facts| facts.effects.clones.clone(),
    },
    Change {
        name: "split-logs",
        advice: "A database's log leaves the btrfs pool at its next start. A script that copies a running \
            database from the pool must use 'flocker volume export' instead.",
        affects: scripts,
    },
    Change {
        name: "removed-nodes",
        advice: "A removed node erases the cluster's keys, secrets and definitions, and keeps its volumes. \
            Save a definition that only such a node has before you start this release there.",
        affects: scripts,
    },
];

/// Scripts cannot be seen, so their changes are always named.
fn scripts(_: &Facts) -> BTreeSet<String> {
    ["scripts".to_owned()].into()
}

/// What the check itself lacks, whatever the release.
pub(super) const GAPS: [Change; 2] = [
    Change {
        name: "earlier-release",
        advice: "These nodes are older than 0.3.0. The changes up to that release are not checked: \
            read them too.",
        affects: |facts| facts.earlier.clone(),
    },
    Change {
        name: "not-checked",
        advice: "This could not be read, so other changes may apply too.",
        affects: |facts| facts.unread.clone(),
    },
];
