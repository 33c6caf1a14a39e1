//! Decides which addresses a name's records have, which node writes them, and when. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use flocker_base::{BootTime, Name, WallTime};
use serde::{Deserialize, Serialize};

/// The label that replaces a node's address: a list with commas, or `none`.
pub const ADDRESS_LABEL: &str = "dns-address";
/// Of each type, so that an answer fits a datagram.
const MAX_ADDRESSES: usize = 16;
/// How long a node has seen a majority before it trusts its map and its view of the others.
const WARM_UP: Duration = Duration::from_secs(10);
const LEAVE_AFTER: Duration = Duration::from_secs(6);
/// Doubles with each further departure.
const RETURN_AFTER: Duration = Duration::from_secs(10);
const MAX_DOUBLINGS: u32 = 5;
/// A node that stays healthy for this long starts afresh.
const FORGET_AFTER: Duration = Duration::from_secs(15 * 60);
/// A writer that has not removed a dead node by then loses its turn.
const STALLED_AFTER: Duration = Duration::from_secs(60);
/// Unchanged records are written again, which repairs a late write and tests the credentials.
const REFRESH_AFTER: Duration = Duration::from_secs(10 * 60);

/// A node that has not been removed.
#[derive(Debug)]
pub struct Node {
    pub name: Name,
    pub is_live: bool,
    /// It is not drained, and has not found that it cannot serve a route.
    pub is_fit: bool,
    /// Its release can update records.
    pub can_write: bool,
    /// `None` if it is not meant to take requests.
    pub address: Option<IpAddr>,
    pub label: Option<String>,
}

impl Node {
    /// `None` if its label is not valid.
    pub fn addresses(&self, allows_private: bool) -> Option<Vec<IpAddr>> {
        match self.label.as_deref() {
            Some("none") => Some(Vec::new()),
            Some(list) => list.split(',').map(|one| one.trim().parse().ok()).collect(),
            None => {
                Some(Vec::from_iter(self.address.filter(|own| allows_private || !is_private(*own))))
            }
        }
    }

    const fn is_healthy(&self) -> bool {
        self.is_live && self.is_fit
    }
}

const fn is_private(address: IpAddr) -> bool {
    address.is_loopback()
        || match address {
            IpAddr::V4(v4) => {
                v4.is_private() || v4.is_link_local() || matches!(v4.octets(), [100, 64..128, ..])
            }
            IpAddr::V6(v6) => v6.is_unique_local() || v6.is_unicast_link_local(),
        }
}

/// The name in lower case and without a final dot, if it is a host name or a wildcard.
pub fn host_name(text: &str) -> Option<String> {
    let name = text.strip_suffix('.').unwrap_or(text).to_ascii_lowercase();
    let base = name.strip_prefix("*.").unwrap_or(&name);
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && label.trim_matches('-') == label
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
    };
    let is_valid = name.len() <= 253
        && base.contains('.')
        && base.split('.').all(is_label)
        && base.parse::<IpAddr>().is_err();
    is_valid.then_some(name)
}

/// The latest attempt to update a name, as the map stores it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outcome {
    pub node: Name,
    pub at: WallTime,
    /// Those of the last success.
    pub addresses: Vec<IpAddr>,
    /// How many attempts in a row have failed.
    pub failures: u32,
    pub error: Option<String>,
}

pub fn has_majority(nodes: &[Node]) -> bool {
    nodes.iter().filter(|node| node.is_live).count() * 2 > nodes.len()
}

/// The last writer goes on until it fails or is lost, so a node that returns does not judge itself.
/// Then it is the turn of the next by name.
pub fn writer<'a>(nodes: &'a [Node], last: Option<&Outcome>) -> Option<&'a Name> {
    let has_had_turn = |name: &Name| {
        last.is_some_and(|last| *name < last.node || (*name == last.node && last.failures > 0))
    };
    let able = nodes.iter().filter(|node| node.is_live && node.can_write).map(|node| &node.name);
    able.min_by_key(|name| (has_had_turn(name), *name)).filter(|_| has_majority(nodes))
}

/// Damps the nodes' health. Every node keeps one, so that any can take over as the writer.
#[derive(Debug, Default)]
pub struct Damper {
    majority_since: Option<BootTime>,
    nodes: BTreeMap<Name, History>,
}

#[derive(Debug)]
struct History {
    is_listed: bool,
    is_healthy: bool,
    since: BootTime,
    departures: u32,
}

impl Damper {
    /// Returns whether this node may write.
    pub fn observe(&mut self, nodes: &[Node], now: BootTime) -> bool {
        if !has_majority(nodes) {
            *self = Self::default();
            return false;
        }
        let is_warm = *self.majority_since.get_or_insert(now) + WARM_UP <= now;
        let mut former = std::mem::take(&mut self.nodes);
        for node in nodes {
            let is_healthy = node.is_healthy();
            let is_listed = is_healthy && !is_warm;
            let new = History { is_listed, is_healthy, since: now, departures: 0 };
            let mut history = former.remove(&node.name).filter(|_| is_warm).unwrap_or(new);
            history.observe(is_healthy, now);
            self.nodes.insert(node.name.clone(), history);
        }
        is_warm
    }

    /// Counts a stall as a failure. A writer that keeps restarting, or whose disk is full, records none.
    pub fn judge(&self, nodes: &[Node], mut last: Outcome, now: BootTime) -> Outcome {
        let has_left = |node: &&Node| {
            let history = self.nodes.get(&node.name);
            !node.is_live && history.is_some_and(|history| history.since + STALLED_AFTER <= now)
        };
        let mut dead =
            nodes.iter().filter(has_left).filter_map(|node| node.addresses(true)).flatten();
        // Several nodes can share an address.
        if dead
            .any(|one| last.addresses.contains(&one) && !self.addresses(nodes, true).contains(&one))
        {
            last.failures = last.failures.max(1);
        }
        last
    }

    /// The addresses to publish. A type that no listed node has gets those of any live node.
    pub fn addresses(&self, nodes: &[Node], allows_private: bool) -> Vec<IpAddr> {
        let is_listed = |node: &Node| {
            self.nodes.get(&node.name).map_or(node.is_healthy(), |history| history.is_listed)
        };
        let of_type = |is_ipv4: bool| {
            let of = |is_chosen: &dyn Fn(&Node) -> bool| -> BTreeSet<IpAddr> {
                let chosen = nodes.iter().filter(|node| is_chosen(node));
                let all = chosen.filter_map(|node| node.addresses(allows_private)).flatten();
                all.filter(|address| address.is_ipv4() == is_ipv4).collect()
            };
            let listed = of(&is_listed);
            let all = if listed.is_empty() { of(&|node| node.is_live) } else { listed };
            all.into_iter().take(MAX_ADDRESSES)
        };
        of_type(true).chain(of_type(false)).collect()
    }
}

impl History {
    fn observe(&mut self, is_healthy: bool, now: BootTime) {
        if std::mem::replace(&mut self.is_healthy, is_healthy) != is_healthy {
            self.since = now;
        }
        let steady = now.saturating_since(self.since);
        let doublings = self.departures.saturating_sub(1).min(MAX_DOUBLINGS);
        match (self.is_listed, is_healthy) {
            (true, false) if steady >= LEAVE_AFTER => {
                self.is_listed = false;
                self.departures += 1;
            }
            (false, true) if steady >= RETURN_AFTER * (1 << doublings) => self.is_listed = true,
            (true, true) if steady >= FORGET_AFTER => self.departures = 0,
            _ => {}
        }
    }
}

/// When a name's writer makes its next attempt. It lasts for as long as this node is the writer.
#[derive(Debug)]
pub struct Schedule {
    last: Option<Outcome>,
    since: BootTime,
    has_written: bool,
    /// The attempts whose outcome is not in the map, as when the disk is full.
    unrecorded: u32,
    pause: fn(u32) -> Duration,
}

impl Schedule {
    pub const fn new(pause: fn(u32) -> Duration, now: BootTime) -> Self {
        Self { last: None, since: now, has_written: false, unrecorded: 0, pause }
    }

    /// Whether to write now. A new writer always does, because the last one may have died in an update.
    pub fn start(&mut self, wanted: &[IpAddr], last: Option<Outcome>, now: BootTime) -> bool {
        if self.last != last {
            (self.last, self.since, self.unrecorded) = (last, now, 0);
        }
        let failures = self.last.as_ref().map_or(0, |last| last.failures);
        let failures = failures.saturating_add(self.unrecorded);
        let is_current = self.last.as_ref().is_some_and(|last| last.addresses == wanted);
        let is_idle = self.has_written && failures == 0 && is_current;
        let is_due =
            self.since + if is_idle { REFRESH_AFTER } else { (self.pause)(failures) } <= now;
        if is_due {
            (self.since, self.has_written) = (now, true);
            self.unrecorded += 1;
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> BootTime {
        BootTime::from_millis(seconds * 1000)
    }

    /// `+` is healthy, `-` dead and `d` drained.
    fn nodes(states: &str) -> Vec<Node> {
        let node = |(number, state): (u8, char)| Node {
            name: Name::new(format!("n{number}")).unwrap(),
            is_live: state != '-',
            is_fit: state != 'd',
            can_write: true,
            address: Some([192, 0, 2, number].into()),
            label: None,
        };
        (1..).zip(states.chars()).map(node).collect()
    }

    fn outcome(node: &str, failures: u32) -> Outcome {
        let (node, at) = (Name::new(node).unwrap(), WallTime::from_millis(0));
        Outcome { node, at, addresses: Vec::new(), failures, error: None }
    }

    /// The seconds at which the number of addresses changes. It is 0 while this node may not write.
    fn changes(states: fn(u64) -> &'static str) -> Vec<(u64, usize)> {
        let mut damper = Damper::default();
        let mut counts = Vec::from_iter((0..3000).map(|now| {
            let nodes = nodes(states(now));
            let may_write = damper.observe(&nodes, at(now));
            (now, usize::from(may_write) * damper.addresses(&nodes, false).len())
        }));
        counts.dedup_by_key(|(_, count)| *count);
        counts
    }

    #[test]
    fn a_blip_changes_nothing_and_a_flapping_node_stays_out_until_it_is_steady() {
        let found = changes(|now| match now {
            20..25 | 2000..2010 => "++-",
            100..1000 if now % 50 < 15 => "++-",
            _ => "+++",
        });
        let flaps = [(106, 2), (125, 3), (156, 2), (185, 3), (206, 2), (1005, 3)];
        assert_eq!(found, [&[(0, 0), (10, 3)], &flaps[..], &[(2006, 2), (2020, 3)]].concat());
    }

    #[test]
    fn a_node_that_is_cut_off_removes_nobody_then_or_afterwards() {
        let found = changes(|now| match now {
            100..103 | 200..203 => "++-",
            103..200 => "+--",
            _ => "+++",
        });
        assert_eq!(found, [(0, 0), (10, 3), (103, 0), (210, 3)]);
    }

    #[test]
    fn the_writer_has_a_majority_and_changes_only_if_it_fails_or_is_lost() {
        for (states, last, failures, expected) in [
            ("+++", "n2", 0, Some("n2")),
            ("+++", "n2", 1, Some("n3")),
            ("++-", "n3", 0, Some("n1")),
            ("++--", "n1", 0, None),
            ("+", "n1", 5, Some("n1")),
        ] {
            let last = outcome(last, failures);
            assert_eq!(writer(&nodes(states), Some(&last)).map(Name::as_str), expected);
        }
    }

    #[test]
    fn a_writer_that_leaves_a_dead_node_listed_loses_its_turn() {
        let (mut damper, nodes) = (Damper::default(), nodes("++-"));
        damper.observe(&nodes, at(0));
        for (listed, now, expected) in [(3_u8, 59, "n1"), (3, 60, "n2"), (2, 60, "n1")] {
            let last = Outcome { addresses: vec![[192, 0, 2, listed].into()], ..outcome("n1", 0) };
            let last = damper.judge(&nodes, last, at(now));
            assert_eq!(writer(&nodes, Some(&last)).unwrap().as_str(), expected);
        }
    }

    #[test]
    fn drained_nodes_are_the_last_resort_and_private_addresses_need_consent() {
        let text = |nodes: &[Node], all| format!("{:?}", Damper::default().addresses(nodes, all));
        assert_eq!(text(&nodes("d+-"), false), "[192.0.2.2]");
        assert_eq!(text(&nodes("dd-"), false), "[192.0.2.1, 192.0.2.2]");
        let mut all = nodes("+++");
        all[0].address = Some([100, 100, 0, 1].into());
        all[1].label = Some("2001:db8::2, 10.0.0.2".to_owned());
        all[2].label = Some("none".to_owned());
        assert_eq!(text(&all, false), "[10.0.0.2, 2001:db8::2]");
        assert_eq!(text(&all, true), "[10.0.0.2, 100.100.0.1, 2001:db8::2]");
    }

    #[test]
    fn current_records_are_written_rarely_and_unrecorded_attempts_back_off() {
        for (is_recorded, expected) in [(true, [1, 602, 1203]), (false, [1, 3, 7])] {
            let mut schedule = Schedule::new(|count| Duration::from_secs(1 << count), at(0));
            let mut last = outcome("n1", 0);
            let attempts = (0..2000).filter(|now| {
                let is_due = schedule.start(&[], Some(last.clone()), at(*now));
                if is_due && is_recorded {
                    last.at = WallTime::from_millis(*now);
                }
                is_due
            });
            assert_eq!(Vec::from_iter(attempts.take(3)), expected);
        }
    }

    #[test]
    fn only_host_names_and_wildcards_are_accepted() {
        assert_eq!(host_name("*.Example.com.").as_deref(), Some("*.example.com"));
        for bad in ["", "com", "*.com", "a..b", "-a.b", "a.*.b", "a.b\nsend", "a b.c", "10.0.0.1"] {
            assert_eq!(host_name(bad), None, "{bad}");
        }
    }
}
