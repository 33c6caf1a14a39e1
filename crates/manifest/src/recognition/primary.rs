//! Tells a fixed primary with read replicas from a cluster that elects its primary.

use super::kinds::{KINDS, MYSQL, POSTGRES, REDIS, WITH_QUORUM, Words};
use super::links::{PRIMARY_NAMES, REPLICA_NAMES, Server, is_called};

/// The programs and the settings of members that elect, or that all take writes.
const ELECTING_PROGRAMS: Words = &["patroni", "spilo", "repmgr", "xtradb", "cluster", "sentinel"];
#[rustfmt::skip]
const ELECTING_SETTINGS: Words = &[
    "gcomm://", "cluster-join", "group-replication", "patroni", "restapi+scope:", "partner-nodes", "repmgrd", "pg-autoctl",
    "cluster-enabled", "redis-nodes", "active-replica", "--sentinel", "sentinel monitor", "sentinel-host",
];
/// The settings of other services that elect for them.
const ELECTOR_SETTINGS: Words = &["auto-failover", "dba.createcluster"];
const REPLICA_SETTINGS: Words = &["-read-only", " read-only", "relay-log", "pg-basebackup"];

/// The programs of these servers, if they are PostgreSQL, MySQL or Redis and nothing elects among them.
fn without_elector(all: &[Server<'_>], indices: &[usize]) -> Option<Words> {
    let members: Vec<_> = indices.iter().filter_map(|index| all.get(*index)).collect();
    let runs = |programs: Words| members.iter().any(|one| one.own.runs(programs));
    let programs = [POSTGRES, MYSQL, REDIS].into_iter().find(|programs| runs(programs))?;
    let elects = runs(WITH_QUORUM)
        || runs(ELECTING_PROGRAMS)
        || members.iter().any(|one| one.own.enables(ELECTING_SETTINGS))
        || all.iter().any(|other| elects_for(other, all, indices, programs));
    (!elects).then_some(programs)
}

pub(super) fn is_unelected_set(all: &[Server<'_>], indices: &[usize]) -> bool {
    let members = || indices.iter().filter_map(|index| all.get(*index));
    // Of these programs, only the kinds that elect have a shared setting.
    let has_cluster_setting = |programs: Words| {
        let mut kinds = KINDS.iter().filter(|kind| kind.programs == programs);
        kinds.any(|kind| members().any(|one| one.own.has_any(kind.shared)))
    };
    members().any(|one| one.own.instances > 1)
        && without_elector(all, indices).is_some_and(|programs| !has_cluster_setting(programs))
        && fixed(all, indices).is_none()
}

pub(super) fn fixed(all: &[Server<'_>], indices: &[usize]) -> Option<usize> {
    let programs = without_elector(all, indices)?;
    let members: Vec<_> = indices.iter().filter_map(|index| all.get(*index)).collect();
    if members.len() < 2 {
        return None;
    }
    let follows = |one: &Server<'_>| {
        KINDS.iter().any(|kind| kind.programs == programs && one.own.has_any(kind.peers))
            && indices.iter().any(|other| *other != one.index && one.configured.contains(other))
    };
    let is_source =
        |one: &Server<'_>| all.iter().any(|other| other.mentions.sources.contains(&one.index));
    let only = |test: &dyn Fn(&Server<'_>) -> bool| {
        let mut passing = members.iter().filter(|one| test(one));
        passing.next().filter(|_| passing.next().is_none()).map(|one| one.index)
    };
    // Servers that all copy one another have no primary, whatever they are called.
    if members.iter().all(|one| is_source(one)) {
        return None;
    }
    only(&|one| !follows(one))
        .or_else(|| only(&is_source))
        .or_else(|| only(&|one| !one.own.enables(REPLICA_SETTINGS)))
        .or_else(|| only(&|one| is_called(one.own, PRIMARY_NAMES)))
        .or_else(|| only(&|one| !is_called(one.own, REPLICA_NAMES)))
        .filter(|index| all[*index].own.instances == 1)
}

/// An elector that names no server has its settings where they were not read, so it may watch these.
fn elects_for(other: &Server<'_>, all: &[Server<'_>], members: &[usize], programs: Words) -> bool {
    let own = other.own;
    let is_sentinel = own.runs(&["sentinel"])
        || is_called(own, &["sentinel"])
        || own.has_any(&["--sentinel", "sentinel monitor"]);
    let is_elector = if programs == REDIS { is_sentinel } else { own.enables(ELECTOR_SETTINGS) };
    let is_server = |index: &&usize| **index != other.index && all[**index].own.runs(programs);
    let mut named = other.mentions.all.iter().filter(is_server).peekable();
    is_elector && (named.peek().is_none() || named.any(|index| members.contains(index)))
}
