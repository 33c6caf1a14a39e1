//! The router's iptables rules. Only a connection's first packet passes the chains that change. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, Ipv6Addr};

use flocker_base::{ServiceId, StoreId};
use flocker_model::Link;

use crate::kernel::links::NODE_MAC;
use crate::router::Interface;
use crate::trusted::{ROUTER_ADDRESSES, device_name};
use crate::{Directory, Range, Service};

pub(crate) const PROXY_PORT: u16 = 61_900;
pub(crate) const OUTGOING_QUEUE: u8 = 1;
/// Keeps a packet in the tunnel.
pub(crate) const OVERSIZE_MARK: u32 = 4;
/// Sends a packet of a [spliced](crate::splice) connection to its queue.
pub(crate) const HELD_MARK: i32 = 5;
pub(crate) const HELD_QUEUE: u8 = 2;
/// The flows that each container may add while the router's table is more than half full.
const MAX_FLOWS_WHEN_CROWDED: u32 = 2048;

/// The rules that never change. Marks 1 to 3 are the values of [`crate::admission::Verdict`].
///
/// Proxied connections are not tracked. A packet that comes from another node and would leave for one has no
/// container; a SYN is dropped, because its repetition may find one. Only routers connect to a router's own address.
/// A socket with mark 3 stands by for a spliced connection, and all but a reset for it is refused.
/// A connection from Docker's bridge is refused unless the chain `policy` accepts it.
const FIXED: [(&str, &str); 4] = [
    (
        "raw",
        "\
:local -
:verdict -
:from-peer -
-A PREROUTING -i vx+ -g from-peer
-A from-peer -s 248.0.0.0/6 -d 248.0.0.0/6 -j CT --notrack
-A from-peer -j senders
-A PREROUTING -i tunnel -s 248.0.0.0/6 -d 248.0.0.0/6 -j CT --notrack
-A PREROUTING -m mark --mark 5 -j NFQUEUE --queue-num 2
-A PREROUTING -i c+ -p tcp --syn -g verdict
-A PREROUTING -i c+ -m socket --transparent -j local
-A verdict -m mark --mark 1 -j local
-A verdict -m mark --mark 0 -j syn
-A local -j MARK --set-mark 1
-A local -j CT --notrack
-A OUTPUT -p udp --sport 61900 -j ACCEPT
-A OUTPUT -j CT --notrack
",
    ),
    (
        "mangle",
        "\
-A PREROUTING -p tcp --syn -m mark --mark 1 -j TPROXY --on-ip 127.0.0.1 --on-port 61900
-A PREROUTING -i c+ -m conntrack --ctstate NEW -j outgoing
-A PREROUTING -i c+ ! -p tcp -j oversize
",
    ),
    (
        "nat",
        "\
-A PREROUTING -i c+ -p udp -j marks
-A PREROUTING -i c+ -j aliases
-A PREROUTING -j inbound
-A POSTROUTING -j outbound
",
    ),
    (
        "filter",
        "\
:refuse -
:stray -
:routers -
-A refuse -p tcp -j REJECT --reject-with tcp-reset
-A refuse -j DROP
-A stray -p tcp --syn -j DROP
-A stray -j refuse
-A FORWARD -i vx+ -o c+ -j ACCEPT
-A FORWARD -i vx+ -j stray
-A FORWARD -i tunnel -o tunnel -j stray
-A FORWARD -i tunnel -o vx+ -j stray
-A FORWARD -m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT
-A FORWARD -m mark --mark 3 -j refuse
-A FORWARD -i tunnel -o c+ -j ACCEPT
-A FORWARD -o uplink -m conntrack --ctstate INVALID -j DROP
-A FORWARD -j limit
-A FORWARD -j policy
-A FORWARD -m mark --mark 2 ! -o uplink -j ACCEPT
-A FORWARD -o uplink -j REJECT --reject-with icmp-net-unreachable
-A FORWARD -j refuse
-A INPUT -i uplink -j refuse
-A INPUT -m mark --mark 3 -j refuse
-A INPUT -i c+ -p tcp ! --tcp-flags RST RST -m socket --transparent --restore-skmark -m mark --mark 3 -j refuse
-A INPUT -d 248.0.0.0/6 -p tcp --syn -j routers
-A INPUT -i vx+ ! -d 248.0.0.0/6 -j DROP
-A routers -i vx+ -s 248.0.0.0/6 -j ACCEPT
-A routers -i tunnel -s 248.0.0.0/6 -j ACCEPT
-A routers -j refuse
",
    ),
];

/// The chains that follow from a directory and the node's containers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rules {
    pub(crate) range: Range,
    /// The interface and address of each container that has IPv6.
    pub(crate) ipv6: Vec<(String, Ipv6Addr)>,
    /// Whether the node may open connections from Docker's bridge.
    pub(crate) admits_node: bool,
    /// Which SYNs wait for the agent.
    syn: Vec<String>,
    /// Which flows wait until the router has their containers' routes.
    outgoing: Vec<String>,
    /// Where the addresses lead that no container has.
    aliases: Vec<String>,
    /// The indices in `aliases` for each address that containers may send to.
    translations: BTreeMap<Ipv4Addr, Vec<usize>>,
    /// Marks each UDP flow with its destination, by which it can be flushed.
    marks: Vec<String>,
    /// Replacing this chain resets its counts.
    limit: Vec<String>,
    /// The translation from and to the addresses on Docker's bridge.
    inbound: Vec<String>,
    outbound: Vec<String>,
    /// Which container may open connections to where.
    policy: Vec<String>,
    /// The members of each network that a local container is in.
    networks: Vec<Vec<String>>,
    /// The addresses that only one node may send from over VXLAN.
    senders: Vec<String>,
    /// Marks the datagrams that VXLAN cannot carry.
    oversize: Vec<String>,
}

impl Rules {
    /// `local` has the node's containers, the newest first, each with its service and whether its networks
    /// are all internal.
    #[must_use]
    pub fn of(
        directory: &Directory,
        local: &[(Interface, ServiceId, bool)],
        is_crowded: bool,
    ) -> Self {
        let (range, mut chains) = (directory.range, BTreeMap::new());
        let mut rules = Self { range, ..Self::default() };
        if is_crowded {
            rules.limit.push(format!(
                "-i c+ -m connlimit --connlimit-above {MAX_FLOWS_WHEN_CROWDED} -j refuse"
            ));
        }
        for (interface, id, is_internal) in local {
            rules.translate(interface, *is_internal);
            let (Some(own), name) = (directory.services.get(id), &interface.name) else { continue };
            for network in own.networks.keys() {
                let number = *chains.entry(network).or_insert_with(|| {
                    let members = directory
                        .services
                        .iter()
                        .filter(|(_, it)| it.networks.contains_key(network));
                    rules
                        .networks
                        .push(members.flat_map(|(id, _)| accept(directory, *id)).collect());
                    rules.networks.len() - 1
                });
                rules.policy.push(format!("-i {name} -j network{number}"));
            }
            let linked = own.links.values().flat_map(|id| accept(directory, *id));
            rules.policy.extend(linked.map(|rule| format!("-i {name} {rule}")));
            for (address, id, service) in directory.fixed_for(own) {
                rules.syn.push(format!("-i {name} -d {address} -j NFQUEUE"));
                rules.alias(&format!("-i {name}"), address, id, service);
            }
        }
        if let Some((Interface { bridge_gateway, .. }, ..)) = local.first() {
            // As under Docker, a container's default gateway is its node.
            rules.inbound.push(format!(
                "-i c+ -d {} -j DNAT --to-destination {bridge_gateway}",
                range.gateway()
            ));
            rules.syn.push(format!("-d {},{bridge_gateway} -j ACCEPT", range.gateway()));
        }
        let is_reached = |id, service: &Service| {
            service.networks.keys().any(|it| chains.contains_key(it))
                || local.iter().any(|(_, from, _)| directory.allows(*from, id))
        };
        for (address, id, service) in
            directory.addresses().filter(|(_, id, it)| is_reached(*id, it))
        {
            if directory.is_vacant(address) {
                let siblings = local.iter().filter(|it| it.1 == id);
                rules
                    .aliases
                    .extend(siblings.map(|it| format!("-i {} -d {address} -j RETURN", it.0.name)));
            }
            rules.translations.entry(address).or_default();
            rules.destination(address, id, service);
        }
        rules.policy.push(format!("-i c+ ! -o uplink -d {ROUTER_ADDRESSES} -j refuse"));
        // Only a source route leads an outside address anywhere but to the uplink.
        rules.policy.push(format!("-i c+ ! -o uplink ! -d {range} -j ACCEPT"));
        rules.marks = rules.translations.keys().copied().map(mark_flows).collect();
        rules.syn.push(format!("-d {range},{}/{} -j NFQUEUE", Link::NETWORK, Link::BITS));
        rules
    }

    /// Lets the node, and nothing else on Docker's bridge, open connections to the containers. This is only safe after
    /// [`crate::router::Router::recognize_node`].
    pub fn admit_node(&mut self) {
        self.admits_node = true;
        let sender = format!("-m mac --mac-source {NODE_MAC}");
        self.policy.push(format!("-i uplink -o c+ {sender} -m conntrack --ctstate DNAT -j ACCEPT"));
    }

    /// Lets the node's ambassadors reach this service. Each sends only to its own.
    pub fn admit_ambassador(&mut self, directory: &Directory, id: ServiceId) {
        let Some(service) = directory.services.get(&id) else { return };
        self.policy.extend(accept(directory, id).map(|rule| format!("-i cd+ {rule}")));
        let address = self.range.service_address(id);
        if !self.translations.contains_key(&address) {
            self.marks.push(mark_flows(address));
            self.destination(address, id, service);
        }
    }

    /// Queues the first packet of each flow that a container opens to the outside, before it is routed.
    /// Without an agent it passes.
    pub fn hold_outgoing(&mut self, interface: &Interface) {
        self.outgoing.push(format!(
            "-i {} ! -d {} -m conntrack ! --ctstatus CONFIRMED -j NFQUEUE --queue-num {OUTGOING_QUEUE} --queue-bypass",
            interface.name, self.range
        ));
    }

    /// Drops the packets from this address that any other node sends over VXLAN.
    pub fn restrict_sender(&mut self, address: Ipv4Addr, node: StoreId) {
        self.senders.push(format!("-s {address} ! -i {} -j DROP", device_name(node)));
    }

    /// Keeps larger datagrams in the tunnel. TCP adapts to an MTU without a loss, and other protocols do not.
    pub fn limit_vxlan(&mut self, mtu: u32) {
        self.oversize.push(format!(
            "-d {} -m length --length {}: -j MARK --set-mark {OVERSIZE_MARK}",
            self.range,
            mtu + 1
        ));
    }

    /// Lets a container open no connection to its node or beyond. Other containers stay within its reach.
    pub fn isolate(&mut self, interface: &Interface) {
        let name = &interface.name;
        // The kernel limits the rate of ICMP errors, so only a reset always fails a connection at once.
        self.policy.insert(0, format!("-i {name} -o uplink -p tcp -j refuse"));
        self.policy
            .insert(1, format!("-i {name} -o uplink -j REJECT --reject-with icmp-net-unreachable"));
        self.ipv6.retain(|(other, _)| other != name);
    }

    fn translate(&mut self, interface: &Interface, is_internal: bool) {
        let (Interface { name, address, bridge_address, bridge_gateway, .. }, mark) =
            (interface, interface.mark());
        self.ipv6.extend(interface.ipv6.map(|address| (name.clone(), address)));
        // The queue comes before the kernel's own check of the source.
        self.syn.push(format!("-i {name} ! -s {address} -j DROP"));
        self.inbound.push(format!("-d {bridge_address} -j DNAT --to-destination {address}"));
        self.outbound.push(format!(
            "-o uplink -m connmark --mark {mark} -j SNAT --to-source {bridge_address}"
        ));
        // A container that reaches itself by an alias.
        self.outbound.push(format!("-o {name} -s {address} -j SNAT --to-source {bridge_gateway}"));
        let only = if is_internal { format!("-d {bridge_gateway} ") } else { String::new() };
        self.policy.push(format!("-i {name} -o uplink -j CONNMARK --set-mark {mark}"));
        self.policy.push(format!("-i {name} -o uplink {only}-j ACCEPT"));
    }

    fn destination(&mut self, address: Ipv4Addr, id: ServiceId, service: &Service) {
        let is_permanent = service.has_volume && address == self.range.service_address(id);
        let target = match service.endpoint(address).map(|it| it.state) {
            None if !is_permanent || service.is_unattached => {
                return self.alias("-i c+", address, id, service);
            }
            _ if service.has_volume && !service.is_direct => return,
            Some(state)
                if !service.has_volume
                    && state.is_settled
                    && state.is_healthy
                    && !state.is_stopping =>
            {
                "ACCEPT"
            }
            // Without an agent, these are routed.
            _ => "NFQUEUE --queue-bypass",
        };
        self.syn.push(format!("-d {address} -j {target}"));
    }

    fn alias(&mut self, from: &str, address: Ipv4Addr, id: ServiceId, service: &Service) {
        let selector = format!("{from} -d {address}");
        self.translations.entry(address).or_default().push(self.aliases.len());
        self.aliases.push(match service.preferred() {
            None if service.is_unattached => {
                format!(
                    "{selector} -p udp -j DNAT --to-destination {}:{PROXY_PORT}",
                    self.range.gateway()
                )
            }
            endpoint => {
                let address = endpoint.map_or(self.range.service_address(id), |it| it.address);
                format!("{selector} -j DNAT --to-destination {address}")
            }
        });
    }

    /// The addresses that lead elsewhere than before.
    pub(crate) fn redirected_since(&self, before: &Self) -> Vec<Ipv4Addr> {
        let targets = |rules: &Self, indices: &[usize]| -> BTreeSet<String> {
            indices
                .iter()
                .filter_map(|it| Some(rules.aliases[*it].rsplit_once(' ')?.1.to_owned()))
                .collect()
        };
        let known = self
            .translations
            .iter()
            .filter_map(|(to, now)| Some((*to, now, before.translations.get(to)?)));
        known
            .filter(|(_, now, then)| targets(self, now) != targets(before, then))
            .map(|it| it.0)
            .collect()
    }

    /// Each chain's table, name and rules. There are at least `networks` chains for networks.
    fn chains(&self, networks: usize) -> Vec<(&str, String, Option<&Vec<String>>)> {
        let named = [
            ("raw", "syn", &self.syn),
            ("raw", "senders", &self.senders),
            ("mangle", "outgoing", &self.outgoing),
            ("mangle", "oversize", &self.oversize),
            ("nat", "aliases", &self.aliases),
            ("nat", "marks", &self.marks),
            ("filter", "limit", &self.limit),
            ("nat", "inbound", &self.inbound),
            ("nat", "outbound", &self.outbound),
            ("filter", "policy", &self.policy),
        ];
        let numbered = (0..networks.max(self.networks.len()))
            .map(|n| ("filter", format!("network{n}"), self.networks.get(n)));
        named
            .into_iter()
            .map(|(table, name, rules)| (table, name.to_owned(), Some(rules)))
            .chain(numbered)
            .collect()
    }

    /// The input of `iptables-restore`. After the first time it has only the chains that differ: replacing a
    /// built-in chain would drop the queued SYNs.
    pub(crate) fn script(&self, before: Option<&Self>) -> String {
        let old = before.map(|it| it.chains(0)).unwrap_or_default();
        let mut changed = self.chains(before.map_or(0, |it| it.networks.len()));
        changed.retain(|chain| !old.contains(chain));
        let mut script = String::new();
        for (table, fixed) in FIXED.iter().rev() {
            let own = || changed.iter().filter(|chain| chain.0 == *table);
            let mut text: String = own().map(|(_, name, _)| format!(":{name} -\n")).collect();
            text.extend(before.is_none().then_some(*fixed));
            for (_, name, rules) in own() {
                text.extend(
                    rules.iter().copied().flatten().map(|rule| format!("-A {name} {rule}\n")),
                );
            }
            script.extend((!text.is_empty()).then(|| format!("*{table}\n{text}COMMIT\n")));
        }
        script
    }
}

fn mark_flows(to: Ipv4Addr) -> String {
    format!("-d {to} -j CONNMARK --set-mark {}", to.to_bits())
}

/// Accepts packets for a service's containers. A move does not change these rules.
fn accept(directory: &Directory, id: ServiceId) -> impl Iterator<Item = String> {
    let stateless = directory.services.get(&id).filter(|it| !it.has_volume);
    let instances = stateless.into_iter().flat_map(|it| &it.endpoints).map(|it| it.address);
    let is_ours = stateless.is_none_or(|service| service.docker_name.is_none());
    instances
        .chain(is_ours.then_some(directory.range.service_address(id)))
        .map(|address| format!("-d {address} -j ACCEPT"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fuzzing::example::{self, WEB, address};

    fn interface() -> Interface {
        serde_json::from_value(serde_json::json!({
            "name": "c1", "index": 1, "address": address(WEB, 0), "bridge": 2,
            "bridge_address": "172.17.0.2", "bridge_gateway": "172.17.0.1",
        }))
        .unwrap()
    }

    #[test]
    fn only_the_node_connects_from_dockers_bridge() {
        let mut rules = Rules::of(&example::directory(), &[(interface(), WEB, false)], false);
        assert!(!rules.script(None).contains("-A policy -i uplink"));
        rules.admit_node();
        let script = rules.script(None);
        assert_eq!(
            Vec::from_iter(script.lines().filter(|rule| rule.contains("-i uplink"))),
            [
                "-A INPUT -i uplink -j refuse",
                "-A policy -i uplink -o c+ -m mac --mac-source 02:00:00:00:00:00 -m conntrack --ctstate DNAT -j ACCEPT",
            ]
        );
    }

    #[test]
    fn an_isolated_container_is_refused_the_uplink_before_any_rule_accepts_it() {
        let interface = interface();
        let internal = Rules::of(&example::directory(), &[(interface.clone(), WEB, true)], false);
        let mut isolated = internal.clone();
        isolated.isolate(&interface);
        assert!(isolated.policy[1].starts_with("-i c1 -o uplink -j REJECT"));
        assert_eq!(isolated.policy[2..], internal.policy);
    }
}
