//! Finds out whether the node's firewall lets traffic from Docker's bridge leave. Pure.
//!
//! Docker installs the rules for that when it starts, and a firewall's reload can remove them. Any rule that does
//! their job counts, whoever has made it. A rule that cannot be understood counts too, so that a warning is never a guess.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

/// The words of iptables and nftables that limit a rule to some destinations, protocols or marks.
const NARROWING: [&str; 9] =
    ["-d", "-p", "--mark", "--src-type", "--dst-type", "daddr", "dport", "mark", "fib"];

/// Docker's default bridge.
#[derive(Clone, Debug)]
pub struct Bridge {
    name: String,
    network: Ipv4Addr,
}

impl Bridge {
    /// `None` unless the subnet is an IPv4 prefix.
    #[must_use]
    pub fn new(name: &str, subnet: &str) -> Option<Self> {
        Some(Self { name: name.to_owned(), network: prefix(subnet)?.0 })
    }

    /// Whether a rule translates the source of its outgoing traffic. `rules` is the output of `iptables-save`,
    /// or of `nft list ruleset`.
    #[must_use]
    pub fn is_masqueraded(&self, rules: &str) -> bool {
        let translates = |word: &&str| {
            ["masquerade", "snat"].iter().any(|target| word.eq_ignore_ascii_case(target))
        };
        rules.lines().map(words).any(|rule| rule.iter().any(translates) && self.matches(&rule))
    }

    /// Whether the chain `FORWARD` in this output of `iptables-save` accepts its outgoing traffic.
    #[must_use]
    pub fn is_forwarded(&self, rules: &str) -> bool {
        let filter = rules.lines().skip_while(|line| *line != "*filter");
        let filter = Vec::from_iter(filter.take_while(|line| *line != "COMMIT").map(words));
        if !filter.iter().any(|line| line.starts_with(&[":FORWARD", "DROP"])) {
            return true;
        }
        let (mut reached, mut pending) = (BTreeSet::new(), vec!["FORWARD"]);
        while let Some(chain) = pending.pop() {
            let own = filter.iter().filter(|rule| rule.starts_with(&["-A", chain]));
            let targets = own.filter(|rule| self.matches(rule)).filter_map(|rule| {
                rule.windows(2).find(|pair| matches!(pair[0], "-j" | "-g")).map(|pair| pair[1])
            });
            pending.extend(targets.filter(|target| reached.insert(*target)));
        }
        reached.contains("ACCEPT")
    }

    /// Whether a rule may apply to every new connection from the bridge to the outside.
    fn matches(&self, rule: &[&str]) -> bool {
        let is_bridge = |name: &str| match name.strip_suffix(['+', '*']) {
            Some(start) => self.name.starts_with(start),
            None => name == self.name,
        };
        let has_source = |(network, bits): (Ipv4Addr, u32)| {
            (network.to_bits() ^ self.network.to_bits()).leading_zeros() >= bits
        };
        rule.windows(2).enumerate().all(|(index, pair)| {
            let is_negated = pair[1] == "!=" || (index > 0 && rule[index - 1] == "!");
            match (pair[0], pair[1]) {
                ("-s" | "saddr", source) => {
                    prefix(source).is_none_or(|source| has_source(source) != is_negated)
                }
                ("-i", name) => is_bridge(name) != is_negated,
                ("-o" | "oifname", name) => is_negated || !is_bridge(name),
                ("--ctstate" | "--state", states) => states.contains("NEW") != is_negated,
                (option, _) => is_negated || !NARROWING.contains(&option),
            }
        })
    }
}

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().map(|word| word.trim_matches('"')).collect()
}

fn prefix(text: &str) -> Option<(Ipv4Addr, u32)> {
    let (network, bits) = text.split_once('/').unwrap_or((text, "32"));
    Some((network.parse().ok()?, bits.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bridge() -> Bridge {
        Bridge::new("docker0", "172.17.0.0/16").unwrap()
    }

    #[test]
    fn any_rule_that_translates_all_outgoing_traffic_counts() {
        for (rule, expected) in [
            ("-A POSTROUTING -s 172.17.0.0/16 ! -o docker0 -j MASQUERADE", true),
            ("-A POSTROUTING -s 172.16.0.0/12 ! -d 10.0.0.0/8 -j SNAT --to-source 192.0.2.1", true),
            ("-A POSTROUTING -o eth0 -j MASQUERADE", true),
            ("oifname != \"docker0\" ip saddr 172.17.0.0/16 counter masquerade", true),
            ("ip saddr @private masquerade", true),
            (":POSTROUTING ACCEPT [0:0]", false),
            ("-A POSTROUTING -s 172.18.0.0/16 ! -o br-0123456789ab -j MASQUERADE", false),
            ("-A POSTROUTING -o docker0 -m addrtype --src-type LOCAL -j MASQUERADE", false),
            ("-A ts-postrouting -m mark --mark 0x40000/0xff0000 -j MASQUERADE", false),
            ("ip saddr 10.8.0.0/24 masquerade", false),
        ] {
            assert_eq!(bridge().is_masqueraded(rule), expected, "{rule}");
        }
    }

    #[test]
    fn a_chain_that_drops_needs_a_way_to_a_rule_that_accepts() {
        let accepts = "-A DOCKER-FORWARD -i docker0 -j ACCEPT";
        for (policy, rules, expected) in [
            ("ACCEPT", &[][..], true),
            ("DROP", &["-A FORWARD -i docker0 ! -o docker0 -j ACCEPT"], true),
            ("DROP", &["-A FORWARD -j DOCKER-FORWARD", accepts], true),
            ("DROP", &[accepts], false),
            ("DROP", &["-A FORWARD -i docker0 -o docker0 -j ACCEPT"], false),
            ("DROP", &["-A FORWARD -i wg+ -j ACCEPT", "-A FORWARD -p icmp -j ACCEPT"], false),
            ("DROP", &["-A FORWARD -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT"], false),
        ] {
            let text = format!("*filter\n:FORWARD {policy} [0:0]\n{}\nCOMMIT\n", rules.join("\n"));
            assert_eq!(bridge().is_forwarded(&text), expected, "{text}");
        }
    }
}
