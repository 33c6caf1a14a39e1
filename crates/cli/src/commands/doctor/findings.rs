//! Judges facts. Pure. Every finding that is not `ok` has a fix, and what is not known is never `ok`.

use std::collections::BTreeSet;

use flocker_api::{ApiError, Liveness, NodeStatus, ProblemKind, Severity, StatusReport};
use flocker_engine::docker::storage_driver::{self, Unsupported};
use serde::{Deserialize, Serialize};

use super::firewall;
use super::machine::Facts;

/// QUIC needs datagrams of 1200 bytes; this leaves room for the headers of IPv6 and UDP.
const MIN_MTU: u32 = 1248;
/// The largest difference between two clocks that is not reported.
const MAX_CLOCK_OFFSET_MS: u64 = 2000;
/// The fewest nodes that can lose one.
const MIN_NODES: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Level {
    Ok,
    Warning,
    #[serde(other)]
    Problem,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Finding {
    pub(super) check: String,
    pub(super) level: Level,
    pub(super) text: String,
    pub(super) fix: Option<String>,
}

pub(super) fn ok(check: &str, text: impl Into<String>) -> Finding {
    Finding { check: check.to_owned(), level: Level::Ok, text: text.into(), fix: None }
}

pub(super) fn warning(check: &str, text: impl Into<String>, fix: impl Into<String>) -> Finding {
    Finding { level: Level::Warning, fix: Some(fix.into()), ..ok(check, text) }
}

fn problem(check: &str, text: impl Into<String>, fix: impl Into<String>) -> Finding {
    Finding { level: Level::Problem, ..warning(check, text, fix) }
}

pub(super) fn of_error(check: &str, error: &ApiError) -> Finding {
    let fix = Some(error.hint.as_str()).filter(|hint| !hint.is_empty());
    problem(check, &error.message, fix.unwrap_or("run 'flocker doctor --local' on that machine"))
}

/// `theirs` was read between `before` and `after` by this machine's clock.
pub(super) fn of_clock(before: u64, theirs: u64, after: u64) -> Finding {
    let (ahead, behind) = (theirs.saturating_sub(after), before.saturating_sub(theirs));
    if ahead.max(behind) <= MAX_CLOCK_OFFSET_MS {
        return ok("clock", "agrees with this machine's");
    }
    let (seconds, side) = (ahead.max(behind) / 1000, if ahead > 0 { "ahead of" } else { "behind" });
    let text = format!("is {seconds} s {side} this machine's");
    warning("clock", text, "on both machines: timedatectl set-ntp true")
}

pub(super) fn of_machine(facts: &Facts) -> Vec<Finding> {
    let mut found = vec![match &facts.agent {
        Ok(name) => ok("agent", format!("node {name} is responding")),
        Err(error) => problem(
            "agent",
            &error.message,
            "as root: systemctl start flocker; if that fails, see journalctl -u flocker",
        ),
    }];
    if facts.enabled == Some(false) {
        found.push(warning("agent", "not enabled at boot", "systemctl enable flocker"));
    }
    if facts.stops_on_oom {
        let text = "systemd stops the agent and its services if the OOM killer takes restic";
        found.push(warning("agent", text, "set OOMPolicy=continue with: systemctl edit flocker"));
    }
    found.push(match &facts.docker {
        Ok(()) => ok("docker", "answers"),
        Err(why) => warning(
            "docker",
            format!("containers cannot run on this machine: {why}"),
            "install Docker if it is missing, and see: systemctl status docker",
        ),
    });
    if let Some(Err(error)) = facts.storage_driver.as_deref().map(storage_driver::check) {
        found.push(problem("docker", error.to_string(), Unsupported::FIX));
    }
    found.extend(facts.restic.as_ref().map(|version| match version {
        Ok(version) => ok("restic", format!("version {version} can make backups")),
        Err(why) => problem(
            "restic",
            format!("backups fail on this machine: {why}"),
            flocker_restic::INSTALL_HINT,
        ),
    }));
    if facts.selinux {
        let text = "Docker uses SELinux: it labels volumes and secrets at each start, so moves take longer";
        found.push(ok("selinux", text));
    }
    found.extend(facts.synchronised.map(|is| match is {
        true => ok("clock", "is synchronised"),
        false => warning("clock", "is not synchronised", "timedatectl set-ntp true"),
    }));
    found.extend(facts.mtu.as_ref().map(|(mtu, peer)| match *mtu >= MIN_MTU {
        true => ok("mtu", format!("the MTU to all peers is at least {mtu} bytes")),
        false => problem(
            "mtu",
            format!("the MTU to {peer} is {mtu} bytes; at least {MIN_MTU} is required"),
            "ip link set INTERFACE mtu 1280, or raise the MTU of the tunnel",
        ),
    }));
    let obstacle = facts.network.as_ref().filter(|_| facts.docker.is_ok());
    found.extend(obstacle.map(|(why, fix)| problem("network", why, *fix)));
    found.push(firewall::judge(&facts.firewall, facts.ports, &facts.client_ports));
    found.extend(facts.outgoing.as_ref().map(|(why, fix)| problem("firewall", why, *fix)));
    found
}

pub(super) fn without_cluster() -> Vec<Finding> {
    vec![problem("nodes", "no agent in the cluster is responding", "fix the problems above first")]
}

pub(super) fn of_cluster(report: &StatusReport) -> Vec<Finding> {
    let nodes: Vec<&NodeStatus> =
        report.status.nodes.iter().filter(|node| node.liveness != Liveness::Removed).collect();
    let mut found = vec![match nodes.len() {
        count @ MIN_NODES.. => ok("nodes", format!("{count} nodes")),
        count => warning(
            "nodes",
            format!("automatic failover needs {MIN_NODES} nodes, and the cluster has {count}"),
            "flocker node add USER@HOST",
        ),
    }];
    let (links, others): (Vec<_>, Vec<_>) = report
        .causes()
        .map(|(cause, _)| cause)
        .filter(|cause| cause.kind != ProblemKind::NodeDown)
        .partition(|cause| matches!(cause.kind, ProblemKind::LinkDown | ProblemKind::LinkIndirect));
    let open = "allow the control and data ports (UDP 4523 and 4524 by default) in both directions";
    let mut ports: Vec<Finding> =
        links.iter().map(|link| problem("ports", &link.entry.text, open)).collect();
    for node in &nodes {
        if node.liveness != Liveness::Live {
            let text = format!("node {} is not responding", node.name);
            ports.push(problem("ports", text, format!("start its agent, and {open}")));
        } else if node.control.is_some_and(|at| at.ip().is_loopback()) && nodes.len() == 1 {
            let text = format!("node {} advertises a loopback address", node.name);
            ports.push(warning("ports", text, "set 'advertise = IP' in /etc/flocker/flocker.conf"));
        }
    }
    if ports.is_empty() {
        ports.push(ok("ports", "no node reports an unreachable peer"));
    }
    found.extend(ports);
    found.extend([versions(&nodes), storage(&nodes)]);
    found.extend(others.into_iter().map(|other| &other.entry).map(|it| {
        let fix = it.command.as_deref().unwrap_or("see 'flocker status' and 'flocker events'");
        match it.severity {
            Severity::Warning => warning("status", &it.text, fix),
            Severity::Critical => problem("status", &it.text, fix),
        }
    }));
    found
}

fn listed<'a>(words: impl Iterator<Item = &'a str>) -> Vec<&'a str> {
    words.collect::<BTreeSet<_>>().into_iter().collect()
}

fn versions(nodes: &[&NodeStatus]) -> Finding {
    match &listed(nodes.iter().filter_map(|node| node.version.as_deref()))[..] {
        [version] => ok("versions", format!("all nodes run {version}")),
        several => warning(
            "versions",
            format!("the nodes run different versions: {}", several.join(", ")),
            "upgrade them one at a time; 'flocker status --all' shows each node's version",
        ),
    }
}

fn storage(nodes: &[&NodeStatus]) -> Finding {
    let full = || nodes.iter().filter(|node| !node.witness);
    let low = full().filter(|node| node.pool.is_some_and(|it| it.free_bytes <= it.reserve_bytes));
    let low = listed(low.map(|node| node.name.as_str()));
    if !low.is_empty() {
        let text = format!("the pool is nearly full on {}", low.join(", "));
        return problem("storage", text, "remove volumes or snapshots, or raise 'pool-size'");
    }
    match &listed(full().filter_map(|node| Some(node.storage.as_ref()?.as_str())))[..] {
        ["dir"] => warning(
            "storage",
            "volumes are plain directories, so snapshots are slow",
            "install btrfs-progs on a machine before adding it",
        ),
        [kind] => ok("storage", format!("volumes are on {kind}")),
        several => warning(
            "storage",
            format!(
                "volumes replicate only between nodes with the same storage type; found: {}",
                several.join(", ")
            ),
            "add nodes with the same 'storage' setting",
        ),
    }
}

#[cfg(test)]
mod tests {
    use flocker_base::Name;

    use super::*;

    fn healthy() -> Facts {
        let name = Name::new("a").expect("a name");
        Facts {
            agent: Ok(name.clone()),
            enabled: Some(true),
            docker: Ok(()),
            storage_driver: Some("overlayfs".into()),
            restic: Some(Ok("0.18.1".into())),
            selinux: false,
            synchronised: Some(true),
            mtu: Some((1500, name)),
            ports: [4523, 4524],
            firewall: firewall::Firewall::Inactive,
            client_ports: BTreeSet::new(),
            stops_on_oom: false,
            network: None,
            outgoing: None,
        }
    }

    #[test]
    fn each_fault_of_a_machine_is_one_finding_with_a_fix() {
        for (facts, wanted) in [
            (healthy(), None),
            (Facts { outgoing: Some(("x".into(), "restart it")), ..healthy() }, Some("restart it")),
            (Facts { stops_on_oom: true, ..healthy() }, Some("OOMPolicy")),
            (Facts { agent: Err(ApiError::internal("x")), ..healthy() }, Some("start flocker")),
            (Facts { enabled: Some(false), ..healthy() }, Some("enable flocker")),
            (Facts { docker: Err("x".into()), ..healthy() }, Some("install Docker")),
            (Facts { storage_driver: Some("zfs".into()), ..healthy() }, Some("overlay2")),
            (Facts { restic: Some(Err("x".into())), ..healthy() }, Some("install restic")),
            (Facts { synchronised: Some(false), ..healthy() }, Some("set-ntp")),
            (Facts { mtu: healthy().mtu.map(|it| (1200, it.1)), ..healthy() }, Some("mtu 1280")),
            (
                Facts { network: Some(("no".into(), "install iptables")), ..healthy() },
                Some("install iptables"),
            ),
        ] {
            let fixes: Vec<String> =
                of_machine(&facts).into_iter().filter_map(|it| it.fix).collect();
            assert_eq!(fixes.len(), usize::from(wanted.is_some()), "{facts:?}");
            assert!(wanted.is_none_or(|part| fixes[0].contains(part)), "{fixes:?}");
        }
    }

    #[test]
    fn selinux_is_mentioned_where_docker_uses_it() {
        for selinux in [false, true] {
            let found = of_machine(&Facts { selinux, ..healthy() });
            let level = found.iter().find(|it| it.check == "selinux").map(|it| it.level);
            assert_eq!(level, selinux.then_some(Level::Ok));
        }
    }

    #[test]
    fn a_slow_answer_is_not_a_wrong_clock() {
        assert_eq!(of_clock(10_000, 19_000, 20_000).level, Level::Ok);
        assert_eq!(of_clock(10_000, 15_100, 10_100).text, "is 5 s ahead of this machine's");
        assert_eq!(of_clock(10_000, 7_000, 10_100).text, "is 3 s behind this machine's");
    }
}
