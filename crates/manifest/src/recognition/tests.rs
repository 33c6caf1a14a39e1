//! Tables of projects, and the clusters in them.

use std::collections::BTreeMap;

use flocker_model::{ContainerSpec, Endpoints};

use super::*;

/// Services are separated by `|`. Each is `NAME[,NAME...] IMAGE COMMAND...`, and `NAME*` is a set.
fn candidates(project: &str) -> Vec<Candidate> {
    let mut all = Vec::new();
    for service in project.split('|') {
        let words: Vec<_> = service.split_whitespace().map(str::to_owned).collect();
        let container = ContainerSpec { image: words[1].clone(), ..ContainerSpec::default() };
        for name in words[0].split(',') {
            let endpoints = Endpoints { name: name.replace('*', ""), ..Endpoints::default() };
            let size = if name.ends_with('*') { 3 } else { 1 };
            all.push(Candidate::of(&endpoints, &container, (&words[2..], &BTreeMap::new()), size));
        }
    }
    all
}

fn check(cases: &[(&str, &str)]) {
    let shown = |Cluster { kind, members, doubt }: Cluster| {
        format!("{kind}{members:?}{}", doubt.map(|doubt| format!("{doubt:?}")).unwrap_or_default())
    };
    let wrong = cases.iter().filter_map(|(project, expected)| {
        let clusters = Survey::of(&candidates(project)).clusters();
        let found = Vec::from_iter(clusters.into_iter().map(shown)).join(" ");
        (found != *expected).then(|| format!("{project}: {found}\n"))
    });
    assert_eq!(wrong.collect::<String>(), "");
}

#[test]
#[rustfmt::skip]
fn servers_that_are_named_to_one_another_are_a_cluster() {
    check(&[
        ("a,b kafka PROCESS_ROLES=controller QUORUM_VOTERS=1@a,2@b | c,d kafka QUORUM_VOTERS=1@a,2@b", "kafka-controller[0, 1] kafka[2, 3]"),
        ("a,b cp-kafka KAFKA_ZOOKEEPER_CONNECT=z:2181 | z zookeeper", "kafka[0, 1]"),
        ("a consul -server | b consul -server -join a | c consul -join a", "consul-server[0, 1]"),
        ("a,b etcd:3 ETCD_INITIAL_CLUSTER=a=http://a:2380,b=http://b:2380", "etcd[0, 1]"),
        ("e* etcd --initial-cluster x=http://e-1:2380", "etcd[0]"),
        ("a,b mongo --replSet one | c mongo --replSet two | job x members:[{host:'a'},{host:'b'}])", "mongodb[0, 1]"),
        ("m1,m2 mongo --replSet one | app x URL=mongodb://u:p@m1,m2/shop", "mongodb[0, 1]"),
        ("m1,m2 mongo --replSet one | job x members: [{host: f'm{n}'}])", "mongodb[0, 1]"),
        ("a,postgres postgres | c postgres pg_basebackup -ha -U postgres -R && exec postgres", "postgres[0, 2]"),
        ("a,b patroni PATRONI_SCOPE=s HOSTS=e | lb patroni haproxy PATRONI_SCOPE=s HOSTS=e | e etcd", "patroni[0, 1]"),
        ("a redis | b redis --replicaof a 6379 | c,d redis sentinel monitor m a 6379", "sentinel[2, 3] redis[0, 1]"),
        ("a,b redis --cluster-enabled yes | job redis --cluster create a:6379 b:6379", "redis[0, 1]"),
        ("n1,n2 minio server http://n{1...2}/d | n3,n4 minio server http://n{3...4}/d", "minio[0, 1] minio[2, 3]"),
        ("a,b clickhouse server <zookeeper><host>k</host><replica><host>a</host> | k clickhouse-keeper", "clickhouse[0, 1]"),
        ("s1.x,s2.x acme/store:2 seed_hosts: - s1.x - s2.x", "store[0, 1]"),
    ]);
}

#[test]
#[rustfmt::skip]
fn less_evidence_leaves_a_doubt() {
    check(&[
        ("a,b,c mongo --replSet rs0", "mongodb[0, 1, 2]Unnamed"),
        ("a,b mongo --replSet r | job x -h a members:[{host:'a'}]) -h b members:[{host:'b'}])", "mongodb[0, 1]Unnamed"),
        ("a,b,c mongo --replSet r | job x members:[{host:'a'},{host:'b'}])", "mongodb[0, 1] mongodb[0, 1, 2]Unnamed"),
        ("a mysql --server-id=1 | b mysql --server-id=2 --read-only=1", "mysql[0, 1]Unnamed"),
        ("a,b mongo --replSet r A=mongodb://a/?replicaSet=r B=mongodb://b/", "mongodb[0, 1]Unnamed"),
        ("a store | b store --join a", "store[0, 1]Purpose"),
        ("s1,s2 store CLUSTER=eu OTHERS=s1:80,s2:80", "store[0, 1]Purpose"),
        ("s1,s2 store ZK=z:2181 | z zookeeper", "store[0, 1]Coordinator"),
        ("m1,m2 meta --peers=m1,m2 | s1,s2 store --meta=m1,m2", "meta[0, 1] store[2, 3]Coordinator"),
        ("m1,m2 meta --join m1 | s1,s2 store --meta=m1", "meta[0, 1]Purpose store[2, 3]Coordinator"),
        ("db,db-replica,other postgres", "postgres[0, 1]Names"),
    ]);
}

#[test]
#[rustfmt::skip]
fn unrelated_services_draw_no_guess() {
    check(&[
        ("a,b mysql --server-id=1 --relay-log=r", ""),
        ("a kafka KAFKA_ZOOKEEPER_CONNECT=z:2181/a | b kafka KAFKA_ZOOKEEPER_CONNECT=z:2181/b | z zookeeper", ""),
        ("a etcd --initial-cluster a=http://a:2380 | b etcd --initial-cluster b=http://b:2380", ""),
        ("a postgres | b postgres pg_basebackup -h a -D /backups", ""),
        ("a,b redis --cluster-enabled no", ""),
        ("redis,b redis --rename-command SLAVEOF x HOST=redis", ""),
        ("redis,b redis /etc/redis/redis.conf --replicaof elsewhere 6379 USER=redis", ""),
        ("web,worker shop API=http://web:80 JOBS=http://worker:80", ""),
        ("web1,web2 shop DB=db:5432 | db postgres", ""),
    ]);
}

#[test]
#[rustfmt::skip]
fn a_primary_is_fixed_unless_something_elects() {
    for (project, expected) in [
        ("master redis --replicaof b 6379 | b redis", Some(1)),
        ("a postgres | b* postgres pg_basebackup -h a -R", Some(0)),
        ("a,b mariadb | job x CHANGE MASTER TO MASTER_HOST='b'", Some(1)),
        ("a mysql --read-only=1 | b mysql --read-only=0", Some(1)),
        ("db,db-replica postgres", Some(0)),
        ("a,c redis --replicaof a 6379 | x redis | s redis sentinel monitor m x 6379", Some(0)),
        ("a,c redis --replicaof a 6379 | s redis sentinel monitor m a 6379", None),
        ("a,c redis --replicaof a 6379 | s redis /s.conf --sentinel", None),
        ("master,slave redis --cluster-enabled yes", None),
        ("master mysql MASTER_HOST=b | b mysql MASTER_HOST=master", None),
        ("a,b mariadb gcomm://a", None),
        ("a,b postgresql-repmgr PRIMARY_HOST=a", None),
        ("primary,secondary percona-server-mongodb", None),
        ("a,b postgres", None),
    ] {
        assert_eq!(Survey::of(&candidates(project)).fixed_primary(&[0, 1]), expected, "{project}");
    }
}

#[test]
#[rustfmt::skip]
fn a_set_with_its_own_primary_is_a_cluster_only_if_something_elects() {
    check(&[
        ("r* redis --replicaof r-1 6379", "redis[0]Unelected"),
        ("r*,extra redis --replicaof r-1 6379", "redis[0, 1]Unelected"),
        ("p* postgres pg_basebackup -h p-1 -R", "postgres[0]Unelected"),
        ("m* mariadb MASTER_HOST=m-1", "mysql[0]Unelected"),
        ("a redis | r* redis --replicaof a 6379", "redis[0, 1]"),
        ("r* redis --replicaof r-1 6379 | s* redis sentinel monitor m r-1 6379", "sentinel[1] redis[0]"),
        ("r* redis --cluster-enabled yes | job x --cluster create r-1:6379", "redis[0]"),
        ("p* postgres SCOPE=s HOSTS=e | e etcd", "patroni[0]"),
        ("m* mariadb gcomm://m-1", "galera[0]"),
    ]);
}

#[test]
fn the_longest_chain_of_replicas_is_one_cluster() {
    let replica = |number: usize| format!("r{number} redis --replicaof r{}", number + 1);
    let all = candidates(&Vec::from_iter((0..1000).map(replica)).join("|"));
    assert_eq!(recognize(&all), [("redis", Vec::from_iter(0..1000))]);
}

proptest::proptest! {
    #[test]
    fn no_file_makes_a_cluster_of_services_that_it_does_not_name(
        text in "(replicaof|members|://|<!--|[-.:{$@ \n0-9hé=])*",
    ) {
        let mut all = candidates("x,y redis");
        all[0].add_file(&text);
        proptest::prop_assert!(Survey::of(&all).clusters().is_empty());
    }
}
