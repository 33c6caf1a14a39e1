//! Recognizes the services of one project that replicate one another, by their images, commands and
//! variables. Pure.

use std::collections::BTreeMap;

use flocker_gossip::model::ContainerSpec;

/// A kind of software. A marker is text in the command or the variables; the parts of one with `+` must all occur.
struct Kind {
    name: &'static str,
    /// Parts of its images' or programs' names.
    programs: &'static [&'static str],
    /// A service with one of these replicates those of its kind whose host names it mentions.
    peers: &'static [&'static str],
    /// Services replicate one another if one of these is followed by the same word in each.
    shared: &'static [&'static str],
}

type Words = &'static [&'static str];

const fn kind(name: &'static str, programs: Words, peers: Words, shared: Words) -> Kind {
    Kind { name, programs, peers, shared }
}

const REDIS: Words = &["redis", "valkey", "keydb", "dragonfly"];
const MYSQL: Words = &["mariadb", "mysql", "galera", "xtradb", "percona"];
const POSTGRES: Words = &["postgres", "postgis", "timescale", "pgvector", "patroni", "spilo"];

#[rustfmt::skip]
const KINDS: [Kind; 17] = [
    kind("etcd", &["etcd"], &["initial-cluster"], &["initial-cluster-token"]),
    kind("galera", MYSQL, &["gcomm://", "cluster-join"], &["wsrep-cluster-name", "galera-cluster-name"]),
    kind("mysql", MYSQL, &["master-host", "source-host", "group-seeds"], &["group-replication-group-name"]),
    kind("mongodb", &["mongo"], &["initial-primary-host"], &["--replset", "replica-set-name"]),
    kind("patroni", POSTGRES, &[], &["patroni-scope", " scope=", "scope:"]),
    kind("postgres", POSTGRES, &["pg-basebackup+ -r ", "write-recovery-conf", "standby.signal", "primary-conninfo", "master-host", "partner-nodes"], &[]),
    kind("sentinel", REDIS, &[], &["sentinel monitor", "redis-master-set", "sentinel-quorum"]),
    kind("redis", REDIS, &["replicaof", "slaveof", "replication-mode+-host", "redis-nodes"], &["cluster-enabled"]),
    kind("zookeeper", &["zookeeper"], &["zoo-servers", "zookeeper-servers"], &[]),
    kind("kafka", &["kafka", "cp-server", "redpanda"], &["quorum-voters", "quorum-bootstrap", "--seeds"], &["zookeeper-connect="]),
    kind("rabbitmq", &["rabbitmq"], &["join-cluster", "cluster-node", "cluster-formation"], &["erlang-cookie", "erl-cookie"]),
    kind("elasticsearch", &["elasticsearch", "opensearch"], &["seed-hosts", "unicast.hosts", "cluster-hosts"], &[]),
    kind("cassandra", &["cassandra", "scylla"], &["seeds"], &[]),
    kind("cockroach", &["cockroach", "yugabyte", "rqlite"], &["-join"], &[]),
    kind("consul", &["consul", "vault", "openbao"], &["retry-join"], &[]),
    kind("nats", &["nats"], &["-routes"], &[]),
    kind("minio", &["minio"], &[" server +http://", "distributed-nodes"], &["server+://+..."]),
];

/// A service with a volume. Its texts are in lower case, with hyphens for underscores.
pub(crate) struct Candidate {
    hosts: Vec<String>,
    programs: String,
    settings: String,
    is_set: bool,
}

fn normal(text: &str) -> String {
    text.to_ascii_lowercase().replace('_', "-").replace(['\n', '\t', ';'], " ")
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_ascii_alphanumeric() && c != '-').filter(|it| !it.is_empty())
}

impl Candidate {
    pub(crate) fn new<'a>(
        hosts: impl Iterator<Item = &'a String>,
        container: &ContainerSpec,
        (command, variables): (&[String], &BTreeMap<String, String>),
        is_set: bool,
    ) -> Self {
        let command: Vec<_> =
            container.entrypoint.iter().flatten().chain(command).cloned().collect();
        let image = container.image.rsplit('/').next().unwrap_or_default();
        let variables: String =
            variables.iter().map(|(name, value)| format!("{name}={value} ")).collect();
        Self {
            hosts: hosts.map(|it| normal(it.split('.').next().unwrap_or(it))).collect(),
            programs: normal(&format!("{image} {}", command.first().map_or("", String::as_str))),
            settings: normal(&format!(" {} {variables}", command.join(" "))),
            is_set,
        }
    }

    /// The word after a marker. A setting that is switched off is none.
    fn value(&self, marker: &str) -> Option<&str> {
        let rests: Option<Vec<_>> =
            marker.split('+').map(|part| Some(self.settings.split_once(part)?.1)).collect();
        Some(words(rests?.pop()?).next().unwrap_or_default())
            .filter(|it| !["no", "false"].contains(it))
    }

    fn is(&self, kind: &Kind) -> bool {
        kind.programs.iter().any(|it| self.programs.contains(it))
    }

    fn names(&self, other: &Self) -> bool {
        let is_named = |word: &str| {
            let set = word.trim_end_matches(|c: char| c.is_ascii_digit()).trim_end_matches('-');
            other.hosts.iter().any(|host| host == word || (other.is_set && host == set))
        };
        // A user or a database is often called like a service.
        let is_account = |it: &&str| {
            ["user=", "username=", "password=", "-db=", "database="]
                .iter()
                .any(|key| it.contains(key))
        };
        self.settings.split(' ').filter(|it| !is_account(it)).flat_map(words).any(is_named)
    }

    fn replicates(&self, other: &Self, kind: &Kind) -> bool {
        kind.shared.iter().any(|it| self.value(it).is_some() && self.value(it) == other.value(it))
            || (kind.peers.iter().any(|it| self.value(it).is_some()) && self.names(other))
    }
}

/// Each cluster's kind, and the indices of its services.
pub(crate) fn recognize(all: &[Candidate]) -> Vec<(&'static str, Vec<usize>)> {
    let mut found: Vec<(_, Vec<usize>)> = Vec::new();
    for kind in &KINDS {
        let is_free = |index: &usize| found.iter().all(|(_, taken)| !taken.contains(index));
        let mut left: Vec<_> =
            (0..all.len()).rev().filter(|it| all[*it].is(kind) && is_free(it)).collect();
        let are_joined = |a: usize, b: usize| {
            all[a].replicates(&all[b], kind) || all[b].replicates(&all[a], kind)
        };
        while let Some(first) = left.pop() {
            let mut members = vec![first];
            while let Some(next) =
                left.iter().position(|it| members.iter().any(|member| are_joined(*member, *it)))
            {
                members.push(left.remove(next));
            }
            members.sort_unstable();
            // Single servers of these kinds have the same settings, and a cluster has three.
            let are_single = ["mongodb", "rabbitmq"].contains(&kind.name)
                && matches!(members[..], [a, b] if !all[a].names(&all[b]) && !all[b].names(&all[a]));
            if (members.len() > 1 && !are_single) || (all[first].is_set && are_joined(first, first))
            {
                found.push((kind.name, members));
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The services are called `a`, `b` and so on.
    fn found(image: &str, commands: &[&str]) -> String {
        let container = ContainerSpec { image: image.to_owned(), ..ContainerSpec::default() };
        let candidate = |(name, command): (char, &&str)| {
            let command: Vec<_> = command.split(' ').map(str::to_owned).collect();
            Candidate::new(
                [name.to_string()].iter(),
                &container,
                (&command, &BTreeMap::new()),
                false,
            )
        };
        let all: Vec<_> = ('a'..).zip(commands).map(candidate).collect();
        Vec::from_iter(recognize(&all).iter().map(|(kind, members)| format!("{kind}{members:?}")))
            .join(" ")
    }

    #[test]
    fn only_services_that_replicate_one_another_are_members() {
        let cases: [(&str, &[&str], &str); 10] = [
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
}
