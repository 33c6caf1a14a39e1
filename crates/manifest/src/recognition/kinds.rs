//! The settings by which known software replicates. Other software is found by the general signs in
//! [`super::links`], so a kind is needed only where one server's mention of another must suffice.

pub(super) type Words = &'static [&'static str];

/// A kind of software. A marker is text in a service's settings; the parts of one with `+` must all occur.
pub(super) struct Kind {
    pub(super) name: &'static str,
    /// Parts of its images' or programs' names.
    pub(super) programs: Words,
    /// A service with one of these replicates those of its kind that it names.
    pub(super) peers: Words,
    /// The servers of a cluster have the same value for one of these. Unrelated servers may have too.
    pub(super) shared: Words,
    /// The servers of a cluster have different values for this.
    pub(super) distinct: Option<&'static str>,
    /// Whether servers with a shared value learn of one another from a service that they all name.
    pub(super) has_registry: bool,
    /// The name and the marker of dedicated voters, whose majority is counted without the other services.
    pub(super) voters: Option<(&'static str, &'static str)>,
}

const fn kind(name: &'static str, programs: Words, peers: Words, shared: Words) -> Kind {
    Kind { name, programs, peers, shared, distinct: None, has_registry: false, voters: None }
}

const fn registered(name: &'static str, programs: Words, peers: Words, shared: Words) -> Kind {
    Kind { has_registry: true, ..kind(name, programs, peers, shared) }
}

pub(super) const REDIS: Words = &["redis", "valkey", "keydb", "dragonfly"];
pub(super) const MYSQL: Words = &["mariadb", "mysql", "galera", "xtradb", "percona"];
pub(super) const POSTGRES: Words =
    &["postgres", "postgis", "timescale", "pgvector", "patroni", "spilo"];
/// The programs that take no writes without a majority. `keeper` is also a part of `zookeeper`.
pub(super) const WITH_QUORUM: Words = &["etcd", "keeper", "mongo", "galera", "cockroach", "rqlite"];

#[rustfmt::skip]
pub(super) const KINDS: &[Kind] = &[
    kind("etcd", &["etcd"], &["initial-cluster"], &["initial-cluster-token"]),
    kind("galera", MYSQL, &["gcomm://", "cluster-join"], &["wsrep-cluster-name", "galera-cluster-name"]),
    Kind {
        distinct: Some("server-id"),
        ..kind("mysql", MYSQL, &["master-host", "source-host", "group-seeds"], &["group-replication-group-name"])
    },
    kind("mongodb", &["mongo"], &["primary-host"], &["--replset", "replsetname", "replica-set-name"]),
    registered("patroni", POSTGRES, &[], &["patroni-scope", " scope=", "restapi+scope:"]),
    kind("postgres", POSTGRES, &["pg-basebackup+ -r ", "pg-basebackup+ -pr ", "write-recovery-conf", "standby.signal", "primary-conninfo", "master-host", "partner-nodes"], &[]),
    registered("sentinel", REDIS, &[], &["sentinel monitor", "redis-master-set", "sentinel-quorum"]),
    registered("sentinel", &["sentinel"], &[], &["master-host"]),
    kind("redis", REDIS, &["replicaof", "slaveof", "replication-mode+-host", "redis-nodes"], &["cluster-enabled"]),
    kind("zookeeper", &["zookeeper"], &["zoo-servers", "zookeeper-servers", "server.1=", ":2888"], &[]),
    Kind {
        voters: Some(("kafka-controller", "roles=controller ")),
        ..registered("kafka", &["kafka", "cp-server", "redpanda"], &["quorum-voters", "quorum.voters", "quorum-bootstrap", "--seeds"], &["kafka-zookeeper-connect=", "cfg-zookeeper-connect=", " zookeeper.connect="])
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
    kind("minio", &["minio"], &[" server +http://", "://+...", "distributed-nodes"], &["server+://+..."]),
];
