//! Recognizes the services of one project that replicate one another, by their images, commands, variables and
//! configuration files. Pure.

use std::collections::{BTreeMap, BTreeSet};

use flocker_model::{ContainerSpec, Endpoints};

type Words = &'static [&'static str];

/// A kind of software. A marker is text in a service's settings; the parts of one with `+` must all occur.
struct Kind {
    name: &'static str,
    /// Parts of its images' or programs' names.
    programs: Words,
    /// A service with one of these replicates those of its kind whose host names or addresses it mentions.
    peers: Words,
    /// Services replicate one another if one of these is followed by the same word in each.
    shared: Words,
    /// A service with the first marker replicates those that have another value for the second.
    pairs: &'static [(&'static str, &'static str)],
    /// The name and the marker of dedicated voters, whose majority is counted without the other services.
    voters: Option<(&'static str, &'static str)>,
}

const fn kind(name: &'static str, programs: Words, peers: Words, shared: Words) -> Kind {
    Kind { name, programs, peers, shared, pairs: &[], voters: None }
}

const REDIS: Words = &["redis", "valkey", "keydb", "dragonfly"];
const MYSQL: Words = &["mariadb", "mysql", "galera", "xtradb", "percona"];
const POSTGRES: Words = &["postgres", "postgis", "timescale", "pgvector", "patroni", "spilo"];
/// The programs that take no writes without a majority. `keeper` is also a part of `zookeeper`.
const WITH_QUORUM: Words = &["etcd", "keeper", "mongo", "galera", "cockroach", "rqlite"];

#[rustfmt::skip]
const KINDS: &[Kind] = &[
    kind("etcd", &["etcd"], &["initial-cluster"], &["initial-cluster-token"]),
    kind("galera", MYSQL, &["gcomm://", "cluster-join"], &["wsrep-cluster-name", "galera-cluster-name"]),
    Kind {
        pairs: &[("server-id+relay-log", "server-id"), ("server-id+read-only", "server-id")],
        ..kind("mysql", MYSQL, &["master-host", "source-host", "group-seeds"], &["group-replication-group-name"])
    },
    kind("mongodb", &["mongo"], &["initial-primary-host"], &["--replset", "replsetname", "replica-set-name"]),
    kind("patroni", POSTGRES, &[], &["patroni-scope", " scope=", "restapi+scope:"]),
    kind("postgres", POSTGRES, &["pg-basebackup+ -r ", "pg-basebackup+ -pr ", "write-recovery-conf", "standby.signal", "primary-conninfo", "master-host", "partner-nodes"], &[]),
    kind("sentinel", REDIS, &[], &["sentinel monitor", "redis-master-set", "sentinel-quorum"]),
    kind("sentinel", &["sentinel"], &[], &["master-host"]),
    kind("redis", REDIS, &["replicaof", "slaveof", "replication-mode+-host", "redis-nodes"], &["cluster-enabled"]),
    kind("zookeeper", &["zookeeper"], &["zoo-servers", "zookeeper-servers", "server.1="], &[]),
    Kind {
        voters: Some(("kafka-controller", "roles=controller ")),
        ..kind("kafka", &["kafka", "cp-server", "redpanda"], &["quorum-voters", "quorum.voters", "quorum-bootstrap", "--seeds"], &["kafka-zookeeper-connect=", "cfg-zookeeper-connect=", " zookeeper.connect="])
    },
    kind("rabbitmq", &["rabbitmq"], &["join-cluster", "cluster-node", "cluster-formation"], &["erlang-cookie", "erl-cookie"]),
    kind("elasticsearch", &["elasticsearch", "opensearch"], &["seed-hosts", "unicast.hosts", "cluster-hosts"], &[]),
    kind("keeper", &["clickhouse"], &["<raft-configuration>"], &[]),
    kind("clickhouse", &["clickhouse"], &["<zookeeper>+<replica>"], &[]),
    kind("cassandra", &["cassandra", "scylla"], &["seeds"], &[]),
    kind("cockroach", &["cockroach", "yugabyte", "rqlite"], &["-join"], &[]),
    Kind { voters: Some(("consul-server", " -server")), ..kind("consul", &["consul"], &["-join"], &[]) },
    kind("vault", &["vault", "openbao"], &["retry-join"], &[]),
    kind("nats", &["nats"], &["routes"], &[]),
    kind("minio", &["minio"], &[" server +http://", "distributed-nodes"], &["server+://+..."]),
];

/// A service. Its texts are in lower case, with hyphens for underscores.
#[derive(Debug)]
pub struct Candidate {
    hosts: Vec<String>,
    addresses: Vec<String>,
    programs: String,
    settings: String,
    instances: usize,
}

fn normal(text: &str) -> String {
    text.to_ascii_lowercase().replace('_', "-").replace(['\n', '\t', ';'], " ")
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_ascii_alphanumeric() && c != '-').filter(|it| !it.is_empty())
}

fn programs(container: &ContainerSpec, command: &[String]) -> String {
    let image = container.image.rsplit('/').next().unwrap_or_default();
    let first = container.entrypoint.iter().flatten().chain(command).next();
    normal(&format!("{image} {}", first.map_or("", String::as_str)))
}

/// Whether this software is known to stop when one of two members is down.
#[must_use]
pub fn needs_majority(container: &ContainerSpec, command: &[String]) -> bool {
    let programs = programs(container, command);
    WITH_QUORUM.iter().any(|it| programs.contains(it))
}

impl Candidate {
    /// `None` if the service runs no known software.
    #[must_use]
    pub fn new(
        endpoints: &Endpoints,
        container: &ContainerSpec,
        (command, variables): (&[String], &BTreeMap<String, String>),
        instances: usize,
    ) -> Option<Self> {
        let hosts = endpoints.networks.values().flatten().chain([&endpoints.name]);
        let words: Vec<_> = container.entrypoint.iter().flatten().chain(command).cloned().collect();
        let variables: String =
            variables.iter().map(|(name, value)| format!("{name}={value} ")).collect();
        let addresses = container.options.behaviour().addresses;
        let candidate = Self {
            hosts: hosts.map(|it| normal(it.split('.').next().unwrap_or(it))).collect(),
            addresses: addresses.values().map(ToString::to_string).collect(),
            programs: programs(container, command),
            settings: normal(&format!(" {} {variables}", words.join(" "))),
            instances,
        };
        KINDS.iter().any(|kind| candidate.is(kind)).then_some(candidate)
    }

    /// Adds a configuration file, without its comments: those of a stock file mention every setting.
    /// A file without any marker is ignored, so that its words are not taken for host names.
    pub(crate) fn add_file(&mut self, text: &str) {
        let mut parts = text.trim_start_matches('\u{feff}').split("<!--");
        let (first, mut settings) = (parts.next(), String::from(" "));
        let parts = first.into_iter().chain(parts.filter_map(|it| Some(it.split_once("-->")?.1)));
        for line in parts.flat_map(|it| it.split(['\n', '\r'])).map(str::trim) {
            if !["#", ";", "//", "%", "-- "].iter().any(|it| line.starts_with(it)) {
                for word in line.split_whitespace().take_while(|it| !it.starts_with('#')) {
                    settings.extend([&normal(word), " "]);
                }
            }
        }
        let markers = KINDS.iter().filter(|kind| self.is(kind)).flat_map(|kind| {
            kind.peers.iter().chain(kind.shared).chain(kind.pairs.iter().map(|(own, _)| own))
        });
        if markers.flat_map(|it| it.split('+')).any(|it| settings.contains(it)) {
            self.settings.push_str(&settings);
        }
    }

    /// The word after a marker. A setting that is switched off is none.
    fn value(&self, marker: &str) -> Option<&str> {
        let rests: Option<Vec<_>> =
            marker.split('+').map(|part| Some(self.settings.split_once(part)?.1)).collect();
        Some(words(rests?.pop()?).next().unwrap_or_default())
            .filter(|it| !["no", "false", "off"].contains(it))
    }

    fn is(&self, kind: &Kind) -> bool {
        kind.programs.iter().any(|it| self.programs.contains(it))
    }
}

/// The host names and addresses that a service's settings may refer to.
struct Mentions<'a> {
    words: BTreeSet<&'a str>,
    /// The words without the number of an instance.
    stems: BTreeSet<&'a str>,
    addresses: BTreeSet<&'a str>,
}

impl<'a> Mentions<'a> {
    fn of(candidate: &'a Candidate) -> Self {
        // A user or a database is often called like a service.
        let is_account = |setting: &&str| {
            ["user=", "username=", "password=", "-db=", "database="]
                .iter()
                .any(|key| setting.contains(key))
        };
        let settings = &candidate.settings;
        let words: BTreeSet<_> =
            settings.split(' ').filter(|setting| !is_account(setting)).flat_map(words).collect();
        let stems = words
            .iter()
            .map(|word| word.trim_end_matches(|c: char| c.is_ascii_digit()).trim_end_matches('-'))
            .collect();
        let numbers = settings.split(|c: char| !c.is_ascii_digit() && c != '.');
        Self { words, stems, addresses: numbers.filter(|number| !number.is_empty()).collect() }
    }

    fn include(&self, other: &Candidate) -> bool {
        other.hosts.iter().map(String::as_str).any(|host| {
            self.words.contains(host) || (other.instances > 1 && self.stems.contains(host))
        }) || other.addresses.iter().any(|address| self.addresses.contains(address.as_str()))
    }
}

/// A service's values for the markers of one [`Kind`]. They are read once, since services are compared in pairs.
struct Markers<'a> {
    index: usize,
    candidate: &'a Candidate,
    peers: Option<Mentions<'a>>,
    shared: Vec<Option<&'a str>>,
    pairs: Vec<(bool, Option<&'a str>)>,
}

impl<'a> Markers<'a> {
    fn of(index: usize, candidate: &'a Candidate, kind: &Kind) -> Self {
        let has_peers = kind.peers.iter().any(|marker| candidate.value(marker).is_some());
        let pairs = kind.pairs.iter().map(|(own, theirs)| {
            (candidate.value(own).is_some_and(|value| value != "0"), candidate.value(theirs))
        });
        Self {
            index,
            candidate,
            peers: has_peers.then(|| Mentions::of(candidate)),
            shared: kind.shared.iter().map(|marker| candidate.value(marker)).collect(),
            pairs: pairs.collect(),
        }
    }

    fn is_empty(&self) -> bool {
        self.peers.is_none() && self.pairs.is_empty() && self.shared.iter().all(Option::is_none)
    }

    fn replicates(&self, other: &Self) -> bool {
        self.shared.iter().zip(&other.shared).any(|(own, theirs)| own.is_some() && own == theirs)
            || self.peers.as_ref().is_some_and(|peers| peers.include(other.candidate))
            || self.pairs.iter().zip(&other.pairs).any(|((is_replica, own), (_, theirs))| {
                *is_replica && theirs.is_some() && own != theirs
            })
    }
}

/// Each cluster's kind, and the indices of its services.
#[must_use]
pub fn recognize(all: &[Candidate]) -> Vec<(&'static str, Vec<usize>)> {
    let mut found: Vec<(_, Vec<usize>)> = Vec::new();
    for kind in KINDS {
        let is_free = |index: &usize| found.iter().all(|(_, taken)| !taken.contains(index));
        let mut left: Vec<_> = (0..all.len())
            .rev()
            .filter(|index| all[*index].is(kind) && is_free(index))
            .map(|index| Markers::of(index, &all[index], kind))
            .collect();
        if left.iter().all(Markers::is_empty) {
            continue;
        }
        while let Some(first) = left.pop() {
            let replicates_itself = first.replicates(&first);
            let mut members = Vec::new();
            let mut reached = vec![first];
            while let Some(member) = reached.pop() {
                members.push(member.index);
                reached.extend(
                    left.extract_if(.., |other| {
                        member.replicates(other) || other.replicates(&member)
                    }),
                );
            }
            members.sort_unstable();
            if members.len() > 1 || replicates_itself {
                found.extend(clusters(all, kind, members));
            }
        }
    }
    found
}

/// The clusters that these connected services form.
fn clusters(
    all: &[Candidate],
    kind: &Kind,
    members: Vec<usize>,
) -> Vec<(&'static str, Vec<usize>)> {
    let is_voter =
        |it: &usize| kind.voters.is_some_and(|(_, marker)| all[*it].value(marker).is_some());
    let (voters, others) = members.into_iter().partition(is_voter);
    let is_cluster = |members: &[usize]| {
        let mut instances =
            members.iter().flat_map(|it| std::iter::repeat_n(&all[*it], all[*it].instances));
        match [instances.next(), instances.next(), instances.next()] {
            // Single servers of these kinds have the same settings, and a cluster has three.
            [Some(a), Some(b), None] if ["mongodb", "rabbitmq"].contains(&kind.name) => {
                Mentions::of(a).include(b) || Mentions::of(b).include(a)
            }
            [_, second, _] => second.is_some(),
        }
    };
    let both = kind.voters.map(|(name, _)| (name, voters)).into_iter().chain([(kind.name, others)]);
    both.filter(|(_, members): &(_, Vec<_>)| is_cluster(members)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The services are called `a`, `b` and so on.
    fn found(image: &str, commands: &[&str]) -> String {
        let container = ContainerSpec { image: image.to_owned(), ..ContainerSpec::default() };
        let candidate = |(name, command): (char, &&str)| {
            let command: Vec<_> = command.split(' ').map(str::to_owned).collect();
            let endpoints = Endpoints { name: name.to_string(), ..Endpoints::default() };
            Candidate::new(&endpoints, &container, (&command, &BTreeMap::new()), 1)
        };
        let all: Vec<_> = ('a'..).zip(commands).filter_map(candidate).collect();
        Vec::from_iter(recognize(&all).iter().map(|(kind, members)| format!("{kind}{members:?}")))
            .join(" ")
    }

    #[test]
    fn only_services_that_replicate_one_another_are_members() {
        let [controller, broker] = ["controller", "broker"]
            .map(|role| format!("PROCESS_ROLES={role} QUORUM_VOTERS=1@a,2@b"));
        let cases: [(&str, &[&str], &str); 16] = [
            ("mysql", &["--server-id=1 --relay-log=r"; 2], ""),
            (
                "kafka",
                &[&controller, &controller, &broker, &broker],
                "kafka-controller[0, 1] kafka[2, 3]",
            ),
            ("cp-kafka", &["KAFKA_ZOOKEEPER_CONNECT=z", "CONNECT_ZOOKEEPER_CONNECT=z"], ""),
            ("consul", &["-server", "-server -join a", "-join a"], "consul-server[0, 1]"),
            ("mysql", &["--server-id=1 --log-bin", "--server-id=2 --read-only=1"], "mysql[0, 1]"),
            ("mysql", &["--server-id=1 --log-bin", "--server-id=2 --read-only=0"], ""),
            ("etcd:3", &["ETCD_INITIAL_CLUSTER=a=http://a:2380,b=http://b:2380"; 2], "etcd[0, 1]"),
            (
                "etcd:3",
                &["--initial-cluster a=http://a:2380", "--initial-cluster b=http://b:2380"],
                "",
            ),
            (
                "mongo",
                &[
                    "--replSet one",
                    "--replSet=two",
                    "--replSet=one",
                    "--replSet two",
                    "--replSet one",
                ],
                "mongodb[0, 2, 4]",
            ),
            ("mongo", &["--replSet one", ""], ""),
            ("postgres", &["", "", "pg_basebackup -h a -R POSTGRES_USER=b"], "postgres[0, 2]"),
            ("postgres", &["", "pg_basebackup -h a -D /backups"], ""),
            (
                "redis",
                &["", "--replicaof a 6379", "sentinel monitor m a", "sentinel monitor m a"],
                "sentinel[2, 3] redis[0, 1]",
            ),
            ("redis", &["--cluster-enabled no"; 2], ""),
            ("minio/minio", &["server http://node{1...2}/data"; 2], "minio[0, 1]"),
            ("shop", &["run --replicaof b", ""], ""),
        ];
        for (image, commands, expected) in cases {
            assert_eq!(found(image, commands), expected, "{commands:?}");
        }
    }

    #[test]
    fn the_longest_chain_of_replicas_is_one_cluster() {
        let container = ContainerSpec { image: "redis".to_owned(), ..ContainerSpec::default() };
        let candidate = |number: usize| {
            let command = [format!("--replicaof r{} {}", number + 1, "--save 60 ".repeat(20))];
            let endpoints = Endpoints { name: format!("r{number}"), ..Endpoints::default() };
            Candidate::new(&endpoints, &container, (&command, &BTreeMap::new()), 1)
        };
        let all: Vec<_> = (0..1000).filter_map(candidate).collect();
        assert_eq!(recognize(&all), [("redis", Vec::from_iter(0..1000))]);
    }
}
