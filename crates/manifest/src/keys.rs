//! Every key that a deployment file may have, and what it means. The reader and `flocker help deploy` go by this
//! one list: a mapping is opened with a [`Known`] of it or not at all, so the help can't lack a key.

/// The keys of one kind of mapping.
#[derive(Debug)]
pub struct Known {
    groups: &'static [Group],
    /// What Compose knows and we do not support, with what to do instead.
    unsupported: &'static [(&'static str, &'static str)],
    /// Whether keys that begin with `x-` are left to whoever uses them, as Compose has it.
    extensions: bool,
}

/// Keys that belong together.
#[derive(Debug)]
pub struct Group {
    /// What they are the keys of.
    pub title: &'static str,
    /// Each with its meaning, its unit or form, and what holds without it.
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

    /// What to do instead of using a key of Compose that we do not support.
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

const WITHOUT_NETWORKS: (&str, &str) =
    ("networks", "services reach each other through 'links' and routes");

mappings! {
    TOP = Known {
        groups: &[Group {
            title: "The file",
            keys: &[
                ("services", "the services by name: 1 to 63 letters, digits, '-', '_' and '.'"),
                ("volumes", "the volumes that services mount, by name"),
                ("secrets", "the secrets that services read, by name"),
                ("name", "the project's name [the directory's]"),
                ("version", "has no effect"),
            ],
        }],
        unsupported: &[
            WITHOUT_NETWORKS,
            ("configs", "put the file into the service's volume"),
            ("include", "write one file"),
        ],
        extensions: true,
    };
    SERVICE = Known {
        groups: &[
            Group {
                title: "A service",
                keys: &[
                    ("command", "the program with its arguments: a list, or a string that is split as a shell \
                        does; of a container what its image says [needed without an image]"),
                    ("environment", "variables, as a mapping or as a list of NAME=value; flocker itself gives \
                        FLOCKER_VOLUME, FLOCKER_MEMBER, FLOCKER_SECRETS, and HOST and PORT, which a container may set [none]"),
                    ("volumes", "a list of VOLUME:/path; a process has one, and finds it in $FLOCKER_VOLUME; without \
                        one the service runs on any nodes; a container may also mount relative and absolute paths [none]"),
                    ("stop_grace_period", "time from the request to stop to the kill, up to 1h [10s]"),
                    ("secrets", "a list of secrets, which it reads from files in memory: a container from \
                        /run/secrets/NAME, a process from $FLOCKER_SECRETS/NAME; see below for the long form [none]"),
                    ("deploy", "how many of it run: see below"),
                    ("x-flocker", "what Compose lacks: see below"),
                ],
            },
            Group {
                title: "A service that is a container",
                keys: &[
                    ("image", "its image, such as postgres:17; without one the service is a process of the \
                        agent's user, and none of these may be there"),
                    ("entrypoint", "what is run before the command [the image's]"),
                    ("user", "whom it runs as: a name or number, with a group after a colon [the image's]"),
                    ("working_dir", "the folder that it starts in [the image's]"),
                    ("expose", "a list of the TCP ports that it is reached at: what has a usual port among them goes \
                        there, all else to the first; '[]' if it listens nowhere [the lowest that the image exposes]"),
                    ("ports", "a list of NODE_PORT:PORT: every node forwards that port to the container [none]"),
                    ("mem_limit", "the most memory: bytes, or with k, m or g, at least 6m [no limit]"),
                    ("cpus", "the most processor time, in processors, such as 0.5 [no limit]"),
                    ("links", "a list of services, or of SERVICE:ALIAS: it reaches each by that name, at the port \
                        that it 'exposes', wherever it runs [none]"),
                    ("healthcheck", "a command in it that tells whether it is healthy, and so ready: see below [the \
                        image's]"),
                ],
            },
        ],
        unsupported: &[
            ("build", "build the image first, and name it in 'image'"),
            ("env_file", "write the variables in 'environment'"),
            ("restart", "a service is always restarted; leave it out"),
            ("depends_on", "services start on their own; leave it out"),
            WITHOUT_NETWORKS,
            ("scale", "write how many in 'deploy: {replicas: ...}'"),
            ("container_name", "services have the name of their key"),
        ],
        extensions: false,
    };
    SERVICE_FLOCKER = Known::only(&[Group {
        title: "x-flocker of a service",
        keys: &[
            ("engine", "process: says what holds anyway for a service without an image"),
            ("health", "path of an HTTP GET that answers 2xx once the service is ready [it is when its port \
                takes connections]"),
            ("instances", "the same as 'deploy.replicas'; with a volume each gets one of its own, and they are \
                called NAME-1, NAME-2 and so on"),
            ("routes", "what it is reached by through every node: http://HOST, https://HOST, tcp://:PORT, or what clients \
                say by their protocol: postgres://USER@, postgres:///DATABASE (mysql:// likewise), ftp://USER@, \
                ssh://USER@, imap:// or pop3:// with DOMAIN or USER@DOMAIN, smtp://DOMAIN; with :PORT before the '/' \
                if it is another [none]"),
            ("proxy-protocol", "v1 or v2: connections by its routes begin with their client's address, as that version of \
                HAProxy's PROXY protocol has it; true is v2; with HTTP headers say it [false]"),
            ("certificate", "the secret with the certificate, its chain and its key in PEM, by which the nodes end the \
                TLS of its routes; the service gets what is within [https: it has the certificate itself; others: no TLS]"),
            ("carry-sessions", "false: a move or restart ends its PostgreSQL, MariaDB and Redis sessions instead of \
                resuming them on the new server [true]"),
            ("password-files", "for each database user, the path of the secret with its password, such as \
                {app: /run/secrets/app}: nodes resume that user's sessions with it [the image's usual variables]"),
            ("drain-timeout", "how long a move waits for long requests before it holds new ones, up to 10m [30s]"),
            ("ssh-key", "the secret with the private key (Ed25519, as ssh-keygen writes it) of its ssh routes: what clients \
                see as the server's, and what the service's authorized_keys must have too [needed for ssh routes]"),
        ],
    }]);
    DEPLOY = Known {
        groups: &[Group {
            title: "deploy of a service",
            keys: &[("replicas", "how many run, 1 to 1000 [as many as do; of a new service 1]")],
        }],
        unsupported: &[
            ("mode", "say in 'replicas' how many are to run"),
            ("endpoint_mode", "requests take turns over all instances; leave it out"),
            ("labels", "leave it out"),
            ("placement", "instances are spread over machines, zones and regions; leave it out"),
            ("resources", "use 'mem_limit' and 'cpus'"),
            ("restart_policy", "a service is always restarted; leave it out"),
            ("rollback_config", "deploy the former file again; leave it out"),
            ("update_config", "instances are replaced one after the other; leave it out"),
        ],
        extensions: false,
    };
    HEALTHCHECK = Known {
        groups: &[Group {
            title: "healthcheck of a container",
            keys: &[
                ("test", "a line for a shell, or a list that begins with CMD or CMD-SHELL [needed]"),
                ("interval", "time from one run to the next once one has passed, 100ms to 1h [30s]"),
                ("timeout", "a run that takes longer has failed, 100ms to 1h [30s]"),
                ("retries", "so many failures in a row make it unhealthy, up to 255 [3]"),
                ("start_period", "it may take so long and 'retries' intervals until the first run passes, up to 1h [0s]"),
                ("disable", "true leaves out the check that the image has [false]"),
            ],
        }],
        unsupported: &[("start_interval", "tests follow one another soon until one passes; leave it out")],
        extensions: false,
    };
    MOUNT = Known {
        groups: &[Group {
            title: "volumes of a service, in the long form",
            keys: &[
                ("type", "volume, bind or tmpfs [volume]"),
                ("source", "the volume"),
                ("target", "where a container sees it"),
            ],
        }],
        unsupported: &[
            ("read_only", "a service owns its volume; leave it out"),
            ("volume", "leave it out"),
            ("bind", "only volumes can be mounted"),
            ("tmpfs", "only volumes can be mounted"),
            ("consistency", "leave it out"),
        ],
        extensions: false,
    };
    SECRET_USE = Known::only(&[Group {
        title: "secrets of a service, in the long form",
        keys: &[
            ("source", "the secret [needed]"),
            ("target", "the file that it is read from: a name, or in a container a path [the secret's name]"),
            ("uid", "the number of the user who owns that file [the agent's, which for containers is 0]"),
            ("gid", "the same of the group"),
            ("mode", "who may read it, in octal [0444]"),
        ],
    }]);
    SECRET = Known {
        groups: &[Group {
            title: "A secret",
            keys: &[
                ("external", "true: it was set with 'flocker secret set'"),
                ("file", "the file to take it from, as seen from this one"),
                ("environment", "the variable to take it from"),
                ("name", "the same as its key, if it is there at all"),
            ],
        }],
        unsupported: &[
            ("labels", "leave it out"),
            ("driver", "flocker itself keeps secrets; leave it out"),
            ("driver_opts", "flocker itself keeps secrets; leave it out"),
            ("template_driver", "write the file as it is to be; leave it out"),
        ],
        extensions: false,
    };
    VOLUME = Known {
        groups: &[Group {
            title: "A volume",
            keys: &[
                ("x-flocker", "how it is kept: see below [as is usual, or as it is]"),
                ("name", "the same as its key, if it is there at all"),
            ],
        }],
        unsupported: &[
            ("driver", "every volume here is kept by flocker; leave it out"),
            ("driver_opts", "give options in 'x-flocker'"),
            ("external", "name the volume; one that exists is taken as it is"),
            ("labels", "leave it out"),
        ],
        extensions: false,
    };
    VOLUME_FLOCKER = Known::only(&[Group {
        title: "x-flocker of a volume",
        keys: &[
            ("replicas", "copies beside the master in its region, 0 to 7 [1]"),
            ("remote-replicas", "copies in other regions, 0 to 7 [1]"),
            ("snapshot-every", "time from one snapshot to the next if something changed, 100ms to 1d [5s]"),
            ("lag-limit", "a copy that is further behind does not take over by itself, 100ms to 1y [1m]"),
            ("failover", "what happens when the master is lost: auto (the best copy takes over), in-region (the \
                best of its region) or manual (nothing until 'flocker volume promote') [auto]"),
            ("keep-all", "snapshots: all of so long are kept [10m],"),
            ("keep-hourly", "one an hour of so long [1day],"),
            ("keep-daily", "one a day of so long [30days]"),
            ("size", "the most that it may hold, such as 20GiB, where the storage can limit it; or none [none]"),
            ("before-snapshot", "a command that is run in the service's place before each snapshot [none]"),
            ("after-snapshot", "the same after each, whatever became of the first [none]"),
            ("hook-timeout", "how long each of the two may take, 100ms to 10m [10s]"),
            ("hook-failure", "when the first fails: skip the snapshot, or take a snapshot all the same [skip]"),
        ],
    }]);
    APPLICATIONS = Known::only(&[Group {
        title: "An application.yml of Flocker's first version",
        keys: &[
            ("version", "1"),
            ("applications", "what runs, by name; its volume has the same one"),
        ],
    }]);
    APPLICATION = Known {
        groups: &[Group {
            title: "One application of it",
            keys: &[
                ("image", "its image [needed]"),
                ("ports", "a list of the one port that it is reached at [the lowest that the image exposes]"),
                ("volume", "its volume; without one it runs on any node [none]"),
                ("environment", "variables, by name [none]"),
                ("links", "a list of the others that it reaches by name [none]"),
                ("mem_limit", "the most memory, in bytes [no limit]"),
                ("command_line", "the program's arguments, or the program [the image's]"),
                ("restart_policy", "it is always restarted"),
            ],
        }],
        unsupported: &[("cpu_shares", "a Compose file can limit it with 'cpus'; leave it out")],
        extensions: false,
    };
    APPLICATION_PORT = Known::only(&[Group {
        title: "ports of it",
        keys: &[
            ("internal", "the port that it listens on [needed]"),
            ("external", "the port at which every node leads to it [needed]"),
        ],
    }]);
    APPLICATION_VOLUME = Known {
        groups: &[Group {
            title: "volume of it",
            keys: &[
                ("mountpoint", "where it sees the volume [needed]"),
                ("maximum_size", "the most that it may hold, such as 10G [no limit]"),
            ],
        }],
        unsupported: &[
            ("dataset_id", "a volume has the name of its application; leave it out"),
            ("metadata", "leave it out"),
        ],
        extensions: false,
    };
    APPLICATION_LINK = Known::only(&[Group {
        title: "links of it",
        keys: &[
            ("alias", "the name that it has for the other [needed]"),
            ("local_port", "the port at that name: the other's internal one [needed]"),
            ("remote_port", "the other's external port [needed]"),
        ],
    }]);
    RESTART_POLICY = Known {
        groups: &[Group { title: "restart_policy of it", keys: &[("name", "always, the only one")] }],
        unsupported: &[("maximum_retry_count", "a service is always restarted; leave it out")],
        extensions: false,
    };
    PLACES = Known::only(&[Group {
        title: "The deployment.yml beside it",
        keys: &[
            ("version", "1"),
            ("nodes", "the applications of each node, by its name or address; others are not deployed"),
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
