//! The keys that `flocker help deploy` describes: all those of `x-flocker` and of version 1 files, and the Compose keys
//! that a file without a project may have.

/// The keys of one kind of mapping.
#[derive(Debug)]
pub struct Known {
    groups: &'static [Group],
    /// The keys of version 1 files that are not supported, with what to do instead.
    unsupported: &'static [(&'static str, &'static str)],
    /// Whether keys that begin with `x-` are left to whoever uses them, as Compose has it.
    extensions: bool,
}

/// Keys that belong together.
#[derive(Debug)]
pub struct Group {
    /// What they are the keys of.
    pub title: &'static str,
    /// Each key with its description, which ends with its default in brackets.
    pub keys: &'static [(&'static str, &'static str)],
}

impl Known {
    const fn only(groups: &'static [Group]) -> Self {
        Self { groups, unsupported: &[], extensions: false }
    }

    /// The keys in their groups.
    #[must_use]
    pub const fn groups(&self) -> &'static [Group] {
        self.groups
    }

    /// The keys alone.
    pub(super) fn names(&self) -> impl Iterator<Item = &'static str> {
        self.groups.iter().flat_map(|group| group.keys).map(|(key, _)| *key)
    }

    /// Whether the key may be there.
    pub(super) fn has(&self, key: &str) -> bool {
        (self.extensions && key.starts_with("x-")) || self.names().any(|known| known == key)
    }

    /// What to do instead of using a key that is not supported.
    pub(super) fn instead_of(&self, key: &str) -> Option<&'static str> {
        self.unsupported.iter().find(|(name, _)| *name == key).map(|(_, instead)| *instead)
    }
}

/// Declares the mappings and the list of all at once: none can be left out of it.
macro_rules! mappings {
    ($($name:ident = $known:expr;)*) => {
        $(pub(super) const $name: Known = $known;)*

        /// All mappings of a deployment file, from the whole to its parts.
        pub const ALL: &[&Known] = &[$(&$name),*];
    };
}

mappings! {
    TOP = Known {
        groups: &[Group {
            title: "Top level",
            keys: &[
                ("services", "services, by name: 1 to 63 letters, digits, '-', '_' and '.'"),
                ("volumes", "volumes that services mount, by name"),
                ("secrets", "secrets that services read, by name"),
                ("name", "project name [the directory's name]"),
                ("x-flocker", "settings of the whole project: see below"),
                ("version", "has no effect"),
            ],
        }],
        unsupported: &[],
        extensions: true,
    };
    TOP_FLOCKER = Known::only(&[Group {
        title: "x-flocker of a project",
        keys: &[
            ("placement", "together: the project's single instances run on one node; spread: each \
                is placed independently [together]"),
            ("shared-paths", "list of host paths that every node has mounted [none]"),
        ],
    }]);
    SERVICE = Known::only(&[
        Group {
            title: "A service",
            keys: &[
                ("command", "program and arguments: a list, or a string that is split as in a \
                    shell; a container defaults to its image's command [required without an \
                    image]"),
                ("environment", "variables, as a mapping or a list of NAME=value; Flocker \
                    sets FLOCKER_VOLUME, FLOCKER_MEMBER, FLOCKER_SECRETS, HOST and PORT; a \
                    container may override the last two [none]"),
                ("volumes", "list of VOLUME:/path; a process can have one, at \
                    $FLOCKER_VOLUME; a service without a volume runs on any node; a container \
                    may also mount relative and absolute paths [none]"),
                ("stop_grace_period", "time between the stop request and the kill, up to 1h [10s]"),
                ("secrets", "list of secrets, provided as in-memory files: /run/secrets/NAME \
                    for a container, $FLOCKER_SECRETS/NAME for a process; see below for the \
                    long form [none]"),
                ("deploy", "number of instances: see below"),
                ("x-flocker", "Flocker's extensions to Compose: see below"),
            ],
        },
        Group {
            title: "A container service",
            keys: &[
                ("image", "image, such as postgres:17; without one, the service runs as a \
                    process of the agent's user and the other keys in this group are not \
                    allowed"),
                ("entrypoint", "entrypoint, placed before the command [the image's]"),
                ("user", "user to run as: a name or ID, optionally followed by :GROUP [the image's]"),
                ("working_dir", "working directory [the image's]"),
                ("expose", "list of TCP ports that the service listens on: traffic goes to \
                    its protocol's standard port if listed, otherwise to the first; '[]' for \
                    none [the lowest that the image exposes]"),
                ("ports", "list of NODE_PORT:PORT: every node forwards that port to the \
                    container [none]"),
                ("mem_limit", "memory limit in bytes, or with suffix k, m or g; at least 6m [no limit]"),
                ("cpus", "CPU limit, such as 0.5 [no limit]"),
                ("links", "list of SERVICE or SERVICE:ALIAS: the container reaches each by \
                    that name, on its exposed port, wherever it runs [none]"),
                ("healthcheck", "command run in the container to check health and readiness: \
                    see below [the image's]"),
            ],
        },
    ]);
    SERVICE_FLOCKER = Known::only(&[Group {
        title: "x-flocker of a service",
        keys: &[
            ("engine", "process: already the default for a service without an image"),
            ("health", "HTTP path that returns 2xx to GET once the service is ready [ready when \
                its port accepts connections]"),
            ("instances", "same as 'deploy.replicas'; with a volume, each instance gets its own, \
                and they are named NAME-1, NAME-2 and so on"),
            ("routes", "addresses that reach the service through every node: http://HOST, \
                https://HOST, tcp://:PORT, or by login: postgres://USER@, postgres:///DATABASE \
                (mysql:// likewise), ftp://USER@, ssh://USER@, imap:// or pop3:// with DOMAIN or \
                USER@DOMAIN, smtp://DOMAIN; add :PORT before the '/' for a non-default port; \
                an HTTP route may be a mapping with rules [none]"),
            ("proxy-protocol", "v1 or v2: send the client's address to the service with that \
                version of HAProxy's PROXY protocol; true means v2; HTTP routes use headers \
                instead [false]"),
            ("certificate", "secret with the PEM certificate, chain and key that nodes use to \
                terminate TLS for the routes; the service receives plaintext [https: the service \
                terminates TLS; others: no TLS]"),
            ("member-of", "services with the same name here replicate one another: they stay apart, go down one at a \
                time and never fail over; false: it is no member [recognized for common databases]"),
            ("fixed-primary", "true: the other members are read replicas of this one, and elect no other; it keeps \
                frequent snapshots, and can be recovered from a replica [recognized for PostgreSQL, MySQL and Redis]"),
            ("primary", "{name: HOST, test: COMMAND}: the host name, and the members' routes and published ports, lead \
                to the member in which the test succeeds; with 'follow: false' only the name does"),
            ("schedule", "runs the service as a job at these times: five cron fields such as '30 2 * * *', \
                or @hourly, @daily, @weekly, @monthly or @yearly; in UTC unless it begins with CRON_TZ=ZONE"),
            ("direct", "true: the kernel carries connections from other containers, and a move ends them; \
                false: the proxy does [true for members, and without a volume]"),
            ("docker-socket", "cluster: a mount of Docker's socket lists the containers of the service's networks on \
                all nodes, read-only; node: it is the real socket [cluster for Traefik, nginx-proxy and caddy-docker-proxy]"),
            ("carry-sessions", "false: a move or restart ends its PostgreSQL, MySQL, MariaDB and Redis sessions \
                instead of resuming them on the new server [true]"),
            ("password-files", "for each of up to 64 database users, the path of the secret with its password, \
                such as {app: /run/secrets/app}; used to resume that user's sessions [the image's \
                standard variables]"),
            ("drain-timeout", "time for long requests in a move or in the update of a stateless service, up to 10m [30s]"),
            ("restart-on-data-loss", "false: it keeps running when the data of a service in its 'depends_on' goes back \
                in a failover, a rollback or a restore [true]"),
            ("ssh-key", "secret with the private key (Ed25519, in ssh-keygen's format) for ssh \
                routes; clients see it as the host key, and the service's authorized_keys must \
                list it [required for ssh routes]"),
        ],
    }]);
    ROUTE = Known::only(&[Group {
        title: "An item of x-flocker.routes, as a mapping",
        keys: &[
            ("url", "http://HOST/PATH or https://HOST/PATH; the path is optional, and the longest \
                wins; *.DOMAIN matches one label [required]"),
            ("strip-prefix", "true: remove the route's path from requests [false]"),
            ("redirect", "URL or path to redirect to [none]"),
            ("redirect-status", "301, 302, 303, 307 or 308 [308]"),
            ("keep-path", "false: do not append the rest of the path and the query to the \
                redirect [true]"),
            ("basic-auth", "secret with an htpasswd file of the permitted users, or false \
                [as the route above]"),
            ("allow", "addresses or networks of the permitted clients, or false \
                [as the route above]"),
            ("trusted-proxies", "addresses or networks whose X-Forwarded-For names the client \
                [none]"),
            ("share-with", "projects that may add paths to this host, or hosts under this \
                wildcard [none]"),
            ("forward-auth", "service that is asked about each request, a mapping, or false \
                [as the route above]"),
        ],
    }]);
    FORWARD_AUTH = Known::only(&[Group {
        title: "forward-auth of a route",
        keys: &[
            ("service", "service of this project, or the cluster's name for another's [required]"),
            ("path", "path that is requested at its main port [/]"),
            ("headers", "headers of its approval that the route's service gets [none]"),
        ],
    }]);
    PRIMARY = Known::only(&[Group {
        title: "x-flocker.primary of a service",
        keys: &[
            ("name", "host name that leads to the primary [required]"),
            ("test", "command that runs in each member every second, and succeeds only in the \
                primary [required]"),
            ("follow", "false: a member's routes and published ports lead to itself [true]"),
        ],
    }]);
    PLACEMENT_FLOCKER = Known::only(&[Group {
        title: "x-flocker of deploy.placement",
        keys: &[
            ("prefer", "list of rules, written as constraints; nodes that match more of them come \
                first [none]"),
            ("near", "list of the project's services with volumes, whose present nodes are \
                preferred; two services may not name each other [none]"),
            ("apart", "list of such services, whose present nodes are avoided [none]"),
            ("rebalance", "what a node under pressure does with the service: off, advise or auto; \
                off also exempts it, or the volumes that it follows, from 'flocker rebalance' [the \
                cluster's mode]"),
        ],
    }]);
    DEPLOY = Known::only(&[Group {
        title: "deploy of a service",
        keys: &[("replicas", "number of instances, 1 to 1000 [unchanged; 1 for a new service]")],
    }]);
    HEALTHCHECK = Known::only(&[Group {
        title: "healthcheck of a container",
        keys: &[
            ("test", "shell command, or a list that begins with CMD or CMD-SHELL [required]"),
            ("interval", "time between checks after the first success, at least 100ms [30s]"),
            ("timeout", "time after which a check fails, at least 100ms [30s]"),
            ("retries", "consecutive failures that make the container unhealthy [3]"),
            ("start_period", "time allowed for the first success, in addition to 'retries' \
                intervals [0s]"),
            ("disable", "true disables the image's health check [false]"),
        ],
    }]);
    MOUNT = Known::only(&[Group {
        title: "volumes of a service, in the long form",
        keys: &[
            ("type", "volume, bind or tmpfs [volume]"),
            ("source", "volume name"),
            ("target", "mount path in the container"),
        ],
    }]);
    SECRET_USE = Known::only(&[Group {
        title: "secrets of a service, in the long form",
        keys: &[
            ("source", "secret name [required]"),
            ("target", "file name, or a path in a container [the secret's name]"),
            ("uid", "user ID of the file's owner [the source file's, or else the agent's]"),
            ("gid", "group ID of the file, likewise"),
            ("mode", "file permissions, in octal [the source file's, or else 0444]"),
        ],
    }]);
    SECRET = Known::only(&[Group {
        title: "A secret",
        keys: &[
            ("external", "true: already set with 'flocker secret set'"),
            ("file", "file to read the value from, relative to this file"),
            ("environment", "environment variable to read the value from"),
            ("name", "must match the key, if present"),
        ],
    }]);
    VOLUME = Known::only(&[Group {
        title: "A volume",
        keys: &[
            ("x-flocker", "replication and snapshot settings: see below [defaults, or the \
                current settings]"),
            ("name", "must match the key, if present"),
        ],
    }]);
    VOLUME_FLOCKER = Known::only(&[Group {
        title: "x-flocker of a volume",
        keys: &[
            ("replicas", "replicas in the master's region, excluding the master, 0 to 7 [1]"),
            ("remote-replicas", "replicas in other regions, 0 to 7 [1]"),
            ("snapshot-every", "interval between snapshots while data changes, 100ms to 1d, or never [5s]"),
            ("storage", "pool (the node's storage) or dir (a plain directory) [as before, or pool]"),
            ("log-directory", "the path of a database's log, which is kept outside a btrfs pool; \
                false: none is [that of a known server]"),
            ("writer", "the only service that writes it; the others get read-only copies, up to \
                2MiB, on any node [none]"),
            ("lag-limit", "maximum replica lag for automatic failover, 100ms to 1y [1m]"),
            ("failover", "action when the master is lost: auto (the best replica takes over), \
                in-region (the best replica in its region) or manual (wait for 'flocker volume \
                promote') [auto]"),
            ("keep-all", "how long to keep every snapshot [10m]"),
            ("keep-hourly", "how long to keep hourly snapshots [1day]"),
            ("keep-daily", "how long to keep daily snapshots [30days]"),
            ("size", "size limit, such as 20GiB, if the storage supports one; or none [none]"),
            ("before-snapshot", "command run in the service's environment before each snapshot [none]"),
            ("after-snapshot", "command run after each snapshot, even if before-snapshot failed [none]"),
            ("hook-timeout", "time limit for each hook, 100ms to 10m [10s]"),
            ("hook-failure", "if before-snapshot fails: skip (take no snapshot) or snapshot (take \
                it anyway) [skip]"),
        ],
    }]);
    APPLICATIONS = Known::only(&[Group {
        title: "An application.yml of Flocker's first version",
        keys: &[
            ("version", "1"),
            ("applications", "applications, by name; a volume is named after its application"),
        ],
    }]);
    APPLICATION = Known {
        groups: &[Group {
            title: "An application",
            keys: &[
                ("image", "image [required]"),
                ("ports", "list with the one port that the application listens on [the lowest \
                    that the image exposes]"),
                ("volume", "volume; without one, the application runs on any node [none]"),
                ("environment", "variables, by name [none]"),
                ("links", "list of other applications that it reaches by name [none]"),
                ("mem_limit", "memory limit in bytes [no limit]"),
                ("command_line", "arguments, or the program to run [the image's]"),
                ("restart_policy", "an application is always restarted"),
            ],
        }],
        unsupported: &[("cpu_shares", "use 'cpus' in a Compose file; remove the key")],
        extensions: false,
    };
    APPLICATION_PORT = Known::only(&[Group {
        title: "ports of an application",
        keys: &[
            ("internal", "port that the application listens on [required]"),
            ("external", "port that every node forwards to it [required]"),
        ],
    }]);
    APPLICATION_VOLUME = Known {
        groups: &[Group {
            title: "volume of an application",
            keys: &[
                ("mountpoint", "mount path in the container [required]"),
                ("maximum_size", "size limit, such as 10G [no limit]"),
            ],
        }],
        unsupported: &[
            ("dataset_id", "a volume is named after its application; remove the key"),
            ("metadata", "remove it"),
        ],
        extensions: false,
    };
    APPLICATION_LINK = Known::only(&[Group {
        title: "links of an application",
        keys: &[
            ("alias", "host name for the linked application [required]"),
            ("local_port", "port at that name: the linked application's internal port [required]"),
            ("remote_port", "the linked application's external port [required]"),
        ],
    }]);
    RESTART_POLICY = Known {
        groups: &[Group { title: "restart_policy of an application", keys: &[("name", "always (the only supported value)")] }],
        unsupported: &[("maximum_retry_count", "a service is always restarted; remove the key")],
        extensions: false,
    };
    PLACES = Known::only(&[Group {
        title: "The accompanying deployment.yml",
        keys: &[
            ("version", "1"),
            ("nodes", "applications of each node, by node name or address; unlisted ones are not \
                deployed"),
        ],
    }]);
}

#[cfg(test)]
mod tests {
    use flocker_model::{Failover, VolumePolicy};

    use super::*;

    #[test]
    fn a_key_is_told_once_and_with_a_meaning() {
        for known in ALL {
            let mut names: Vec<&str> = known.names().collect();
            let all = names.len();
            names.sort_unstable();
            names.dedup();
            assert_eq!(names.len(), all, "{names:?}");
            for group in known.groups() {
                assert!(group.keys.iter().all(|(_, meaning)| !meaning.is_empty()), "{group:?}");
            }
            assert!(known.unsupported.iter().all(|(key, _)| !known.has(key)), "{names:?}");
        }
    }

    /// What stands in brackets is what the model does.
    #[test]
    fn what_holds_without_a_key_is_told_as_it_is() {
        let VolumePolicy { keep, hooks, .. } = VolumePolicy::for_new_volume();
        let usual = VolumePolicy::for_new_volume();
        assert_eq!((usual.failover, usual.size_limit), (Failover::Auto, None));
        let span = |span| humantime::format_duration(span).to_string();
        for (key, default) in [
            ("replicas", usual.local_replicas.to_string()),
            ("remote-replicas", usual.remote_replicas.to_string()),
            ("snapshot-every", span(usual.snapshot_interval)),
            ("lag-limit", span(usual.lag_limit)),
            ("keep-all", span(keep.all)),
            ("keep-hourly", span(keep.hourly)),
            ("keep-daily", span(keep.daily)),
            ("hook-timeout", span(hooks.timeout)),
        ] {
            let mut keys = VOLUME_FLOCKER.groups().iter().flat_map(|group| group.keys);
            let (_, meaning) = keys.find(|(name, _)| *name == key).expect(key);
            assert!(meaning.contains(&format!("[{default}]")), "{key}: {default}");
        }
    }
}
