//! The evidence that two services replicate one another.

use std::collections::BTreeSet;

use super::candidate::{Candidate, stem};
use super::kinds::{Kind, Words};
use super::mentions::{Hosts, Mentions};

/// A script with one of these commands connects the servers that it names.
#[rustfmt::skip]
const INTRODUCTIONS: Words = &[
    "rs.add(", "cluster create", "cluster meet", "join-cluster", "change master", "change replication", "addinstance",
];
/// What begins and ends a list of one replica set's servers. One script may set up several.
const LISTS: [(&str, &[char]); 2] = [("members", &[')']), ("mongodb://", &['/', ' '])];
/// The most lists of each form that are read from one text.
const MAX_LISTS: usize = 64;
pub(super) const PRIMARY_NAMES: Words = &["master", "primary", "source"];
pub(super) const REPLICA_NAMES: Words = &["slave", "replica", "standby", "secondary"];

/// A service, and the others that it names.
#[derive(Debug)]
pub(super) struct Server<'a> {
    pub(super) index: usize,
    pub(super) own: &'a Candidate,
    /// Those in its command, its variables and the files with a known setting.
    pub(super) configured: BTreeSet<usize>,
    pub(super) mentions: Mentions,
    /// The scripts and lists that connect it to others, by number.
    introductions: BTreeSet<usize>,
    /// Its name without digits and without a last single letter.
    family: String,
    is_known: bool,
    is_keeper: bool,
    is_called_replica: bool,
}

pub(super) fn servers(all: &[Candidate]) -> Vec<Server<'_>> {
    let hosts = Hosts::of(all);
    let mut servers = Vec::new();
    let mut introductions = Vec::new();
    for (index, own) in all.iter().enumerate() {
        let mut mentions = Mentions::default();
        hosts.scan(own, &own.settings, &mut mentions);
        let configured = mentions.all.clone();
        hosts.scan(own, &own.other_text, &mut mentions);
        for text in [&own.settings, &own.other_text] {
            let mut has_script = INTRODUCTIONS.iter().any(|command| text.contains(command));
            for list in lists(text) {
                let mut listed = Mentions::default();
                hosts.scan(own, list, &mut listed);
                // The hosts of this list are in variables.
                has_script |= list.contains('$') && list.matches("host").count() > 2;
                introductions.push(listed.all);
            }
            if has_script {
                introductions.push(mentions.all.iter().copied().chain([index]).collect());
            }
        }
        let lettered = own.name.rsplit_once('-').filter(|(_, last)| last.len() == 1);
        let family = lettered.map_or(own.name.as_str(), |(rest, _)| rest);
        servers.push(Server {
            index,
            own,
            configured,
            mentions,
            introductions: BTreeSet::new(),
            family: family.chars().filter(char::is_ascii_alphabetic).collect(),
            is_known: own.is_known(),
            is_keeper: own.runs(&["keeper"]),
            is_called_replica: is_called(own, REPLICA_NAMES),
        });
    }
    for (number, introduced) in introductions.into_iter().enumerate() {
        for index in introduced {
            servers[index].introductions.insert(number);
        }
    }
    servers
}

fn lists(text: &str) -> impl Iterator<Item = &str> {
    LISTS.into_iter().flat_map(move |(start, ends)| {
        text.split(start).skip(1).take(MAX_LISTS).filter_map(move |rest| rest.split(ends).next())
    })
}

/// Whether a part of the service's name ends with one of these words.
pub(super) fn is_called(service: &Candidate, names: Words) -> bool {
    let mut parts = service.name.split(['-', '.']).map(stem);
    parts.any(|part| names.iter().any(|name| part.ends_with(name)))
}

/// The general signs. They compare services of one image.
impl Server<'_> {
    fn names(&self, other: &Self) -> bool {
        self.mentions.all.contains(&other.index)
    }

    /// Whether the two are numbered copies of one definition.
    fn is_sibling(&self, other: &Self) -> bool {
        self.index != other.index && self.family == other.family && self.own.role == other.own.role
    }

    /// Known software has had its own test, and may name its peers without copying them.
    pub(super) fn is_mutual_peer(&self, other: &Self) -> bool {
        !self.is_known
            && self.is_sibling(other)
            && self.mentions.peers.contains(&other.index)
            && other.mentions.peers.contains(&self.index)
    }

    pub(super) fn names_sibling(&self, other: &Self) -> bool {
        (self.mentions.peers.contains(&other.index) && self.own.role == other.own.role)
            || (self.names(other) && self.is_sibling(other))
            || (self.names(other) && self.is_called_replica && self.index != other.index)
    }

    pub(super) fn coordinates(&self) -> bool {
        self.own.runs(&["zookeeper", "clickhouse-keeper", "etcd"])
    }

    pub(super) fn shares_coordinator(&self, other: &Self, coordinators: &BTreeSet<usize>) -> bool {
        let mut common = self.mentions.all.intersection(&other.mentions.all);
        self.is_sibling(other) && common.any(|index| coordinators.contains(index))
    }

    pub(super) fn is_called_replica_of(&self, other: &Self) -> bool {
        self.is_known
            && self.is_called_replica
            && !other.is_called_replica
            && (is_called(other.own, PRIMARY_NAMES) || self.own.name.starts_with(&other.own.name))
    }
}

/// A service's values for the markers of one [`Kind`]. They are read once, since services are compared in pairs.
pub(super) struct Known<'a> {
    server: &'a Server<'a>,
    has_peers: bool,
    has_registry: bool,
    shared: Vec<(&'static str, &'a str)>,
    distinct: Option<&'a str>,
}

impl<'a> Known<'a> {
    pub(super) fn of(server: &'a Server<'a>, kind: &Kind) -> Self {
        let own = server.own;
        let shared = kind.shared.iter().filter_map(|marker| Some((*marker, own.value(marker)?)));
        Self {
            server,
            has_peers: own.has_any(kind.peers),
            has_registry: kind.has_registry,
            shared: shared.collect(),
            distinct: kind.distinct.and_then(|marker| own.value(marker)),
        }
    }

    /// Whether their settings would fit one cluster.
    pub(super) fn resembles(&self, other: &Self) -> bool {
        let fits = self.shared.iter().any(|value| other.shared.contains(value))
            || self.distinct.zip(other.distinct).is_some_and(|(own, theirs)| own != theirs);
        // A proxy may read the registry with the servers' image and settings.
        fits && (!self.has_registry || self.server.own.role == other.server.own.role)
    }

    pub(super) fn replicates(&self, other: &Self) -> bool {
        let own = self.server;
        let theirs = other.server;
        let is_named = || {
            own.mentions.peers.contains(&theirs.index)
                || !own.introductions.is_disjoint(&theirs.introductions)
                || (self.has_registry && !own.configured.is_disjoint(&theirs.configured))
        };
        // ClickHouse names its Keeper too.
        (self.has_peers
            && own.configured.contains(&theirs.index)
            && own.is_keeper == theirs.is_keeper)
            || (self.resembles(other) && is_named())
    }
}
