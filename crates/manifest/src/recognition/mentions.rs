//! Finds the services that a text names as hosts. A service is often called like a program, a path, a user or a
//! database, so a plain word counts only where a host is expected.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use super::candidate::{Candidate, stem};
use super::kinds::Words;

/// The endings of the keys that hosts follow.
#[rustfmt::skip]
const HOST_KEYS: Words = &[
    "host", "hostname", "addr", "addres", "seed", "join", "node", "peer", "server", "member", "connect", "primary",
    "master", "leader", "replicaof", "slaveof",
];
/// The endings of the keys that a replica's source follows.
const SOURCE_KEYS: Words = &["master-host", "source-host", "primary-host", "replicaof", "slaveof"];
const ACCOUNT_KEYS: Words = &["user", "username", "password", "-db", "database", "dbname"];
/// Parts of the keys that list a server's peers.
#[rustfmt::skip]
const PEER_WORDS: Words = &[
    "cluster", "peer", "seed", "join", "raft", "quorum", "replica", "gossip", "bootstrap", "discovery", "member", "nodes",
];
/// How many words may lie between such a key or a peer, and the next peer.
const PEER_DISTANCE: usize = 8;

/// The services that a text names, by their indices.
#[derive(Debug, Default)]
pub(super) struct Mentions {
    pub(super) all: BTreeSet<usize>,
    /// Those in a list of peers.
    pub(super) peers: BTreeSet<usize>,
    /// Those that a replica is told to copy.
    pub(super) sources: BTreeSet<usize>,
}

/// A project's host names and addresses.
pub(super) struct Hosts<'a> {
    all: &'a [Candidate],
    exact: BTreeMap<&'a str, Vec<usize>>,
    /// The first labels of names without their numbers, and those numbers.
    stems: BTreeMap<&'a str, Vec<(usize, Option<u32>)>>,
}

/// A run of the characters of host names, between all that precedes and follows it.
struct Word<'a> {
    before: &'a str,
    text: &'a str,
    after: &'a str,
}

fn words(text: &str) -> impl Iterator<Item = Word<'_>> {
    let is_part = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '.';
    let mut end = 0;
    std::iter::from_fn(move || {
        let start = end + text[end..].find(|c: char| c.is_ascii_alphanumeric())?;
        end = text[start..].find(|c| !is_part(c)).map_or(text.len(), |length| start + length);
        Some(Word { before: &text[..start], text: &text[start..end], after: &text[end..] })
    })
}

fn leading_digits(text: &str) -> &str {
    &text[..text.bytes().take_while(u8::is_ascii_digit).count()]
}

fn first_label(host: &str) -> &str {
    host.split('.').next().unwrap_or(host)
}

fn ends_with_any(key: &str, endings: Words) -> bool {
    let key = stem(key).trim_end_matches('.');
    let key = key.strip_suffix('s').unwrap_or(key);
    endings.iter().any(|ending| key.ends_with(ending))
}

impl Word<'_> {
    /// Whether it is in a URL or has a port.
    fn is_address(&self) -> bool {
        let digits =
            |mark| self.after.strip_prefix(mark).map_or(0, |rest| leading_digits(rest).len());
        digits(':') >= 2
            || (4..=5).contains(&digits(' '))
            || self.before.ends_with('@')
            || (self.before.ends_with("://") && !self.is_login())
    }

    /// Whether it is the user of a URL.
    fn is_login(&self) -> bool {
        let mut authority = self.after.bytes().take(256).take_while(|c| !b"/ ,".contains(c));
        authority.any(|c| c == b'@')
    }

    /// Whether it is a key, a scheme, a tag, a part of a path or an account.
    fn is_no_host(&self, previous: &str) -> bool {
        self.after.starts_with(['=', '>', '/', '@'])
            || self.after.starts_with("://")
            || self.before.ends_with(['/', '$'])
            || self.before.ends_with("${")
            || (self.before.ends_with('=') && ends_with_any(previous, ACCOUNT_KEYS))
    }

    /// The numbers that complete it, as in `node{1...4}`, `node$i` or `"node" + i`.
    fn numbers(&self) -> Option<RangeInclusive<u32>> {
        let range = || {
            let rest = self.after.strip_prefix('{')?;
            let first = leading_digits(rest);
            let last =
                leading_digits(rest[first.len()..].strip_prefix("..")?.trim_start_matches('.'));
            Some(first.parse().ok()?..=last.parse().ok()?)
        };
        let is_pattern = ["{", "$", "\" +", "' +"].iter().any(|mark| self.after.starts_with(mark));
        is_pattern.then(|| range().unwrap_or(0..=u32::MAX))
    }
}

impl<'a> Hosts<'a> {
    pub(super) fn of(all: &'a [Candidate]) -> Self {
        let mut hosts = Self { all, exact: BTreeMap::new(), stems: BTreeMap::new() };
        for (index, candidate) in all.iter().enumerate() {
            for host in &candidate.hosts {
                let label = first_label(host);
                let number = label[stem(label).len()..].trim_start_matches('-').parse().ok();
                hosts.exact.entry(host).or_default().push(index);
                hosts.stems.entry(stem(label)).or_default().push((index, number));
            }
        }
        hosts.stems.remove("");
        hosts
    }

    /// The services that a word stands for, if it is a host.
    fn resolve(&self, author: &Candidate, word: &Word<'_>, name: &str) -> Vec<usize> {
        let name = name.strip_prefix("tasks.").unwrap_or(name);
        let name = author.links.get(name).map_or(name, String::as_str);
        // Elsewhere a dot more likely begins a file's extension than a domain.
        let label = if word.is_address() { first_label(name) } else { name };
        let numbers = word.numbers();
        let exact = self.exact.get(name).or_else(|| self.exact.get(label));
        if let Some(exact) = exact.filter(|_| numbers.is_none()) {
            return exact.clone();
        }
        let is_meant = |(index, number): &&(usize, Option<u32>)| match number {
            Some(number) => numbers.as_ref().is_some_and(|numbers| numbers.contains(number)),
            None => self.all[*index].instances > 1,
        };
        let alike = self.stems.get(stem(label)).into_iter().flatten();
        alike.filter(is_meant).map(|(index, _)| *index).collect()
    }

    /// Adds the services that `author` names in this text, and can reach.
    pub(super) fn scan(&self, author: &Candidate, text: &str, found: &mut Mentions) {
        let mut previous = "";
        let mut is_in_list = false;
        let mut peer_words_left = 0_usize;
        for word in words(text).filter(|word| leading_digits(word.text) != word.text) {
            let attached = word.text.strip_prefix('h').filter(|_| word.before.ends_with(" -"));
            let is_expected = is_in_list
                || attached.is_some()
                || previous == "h"
                || ends_with_any(previous, HOST_KEYS);
            let is_plain =
                word.numbers().is_none() && word.text.bytes().all(|c| c.is_ascii_alphabetic());
            let is_host =
                word.is_address() || (!word.is_no_host(previous) && (is_expected || !is_plain));
            let mut named = if is_host {
                self.resolve(author, &word, attached.unwrap_or(word.text))
            } else {
                Vec::new()
            };
            named.retain(|index| author.reaches(&self.all[*index]));
            found.all.extend(&named);
            if ends_with_any(previous, SOURCE_KEYS) {
                found.sources.extend(&named);
            }
            let is_peer = peer_words_left > 0 && !named.is_empty();
            if is_peer {
                found.peers.extend(&named);
            }
            let is_peer_key =
                named.is_empty() && PEER_WORDS.iter().any(|key| word.text.contains(key));
            // As in `--peers a=http://a`.
            let is_peer_label =
                peer_words_left == PEER_DISTANCE && self.exact.contains_key(word.text);
            let is_next_setting = word.after.starts_with('=')
                && word.before.trim_end_matches('-').ends_with(' ')
                && !is_peer_label;
            peer_words_left = match (is_peer || is_peer_key, is_next_setting) {
                (true, _) => PEER_DISTANCE,
                (false, true) => 0,
                (false, false) => peer_words_left.saturating_sub(1),
            };
            is_in_list = !named.is_empty() || (is_expected && word.after.starts_with(','));
            previous = word.text;
        }
    }
}
