//! The ports that a service's next instance is to open, and how long that takes, as learnt from its instances. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::Duration;

use flocker_base::ServiceId;
use flocker_base::clock::millis;
use flocker_gossip::map::MapView;
use flocker_model::ServiceSpec;
use flocker_plan::model::Decode as _;
use serde::{Deserialize, Serialize};

use crate::annotations::STARTUP;
use crate::view::networks_of;

const MAX_PORTS: usize = 32;
/// The kernel picks from these for a server that asks for any port, so the next instance has others.
const EPHEMERAL: RangeInclusive<u16> = 32_768..=60_999;
/// A shorter start is not worth a write to the map.
const NOTABLE_START: Duration = Duration::from_secs(1);
/// Ports that open within this time get their connections together.
const PORT_SPREAD: Duration = Duration::from_secs(5);
/// The least and the most time after an instance's start in which its ports are waited for.
const PORT_WAIT: [Duration; 2] = [Duration::from_secs(30), Duration::from_secs(600)];

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Startup {
    /// The TCP ports beside its main one that are waited for: it opens them, and they have had clients or its file
    /// names them.
    pub ports: BTreeSet<u16>,
    /// Whether it opens any port beside its main one.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    listens: bool,
    /// Whether those ports and its main one opened shortly after each other in its last start.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    together: bool,
    /// How long its last start took, until it served on all ports.
    ready_ms: Option<u64>,
}

impl Startup {
    pub fn of(view: &MapView, service: ServiceId) -> Self {
        STARTUP.readable(view, &service).unwrap_or_default()
    }

    /// Whether it opens a port beside its main one, with or without clients.
    pub fn has_other_ports(&self) -> bool {
        self.listens || !self.ports.is_empty()
    }

    pub fn time(&self) -> Option<Duration> {
        self.ready_ms.map(Duration::from_millis)
    }

    /// For how long after an instance's start a port that is still closed is waited for.
    pub fn port_wait(&self) -> Duration {
        self.time().unwrap_or_default().saturating_mul(2).clamp(PORT_WAIT[0], PORT_WAIT[1])
    }

    /// How long an open port of an instance of this age waits for the others. It does not wait for one that opens
    /// much later, or at all in a member, whose peers may have to connect first.
    pub fn wait_for_other_ports(&self, service: &ServiceSpec, age: Duration) -> Duration {
        let waits = self.are_ports_near(age) && service.options().ensemble().is_none();
        if waits { PORT_SPREAD } else { Duration::ZERO }
    }

    fn are_ports_near(&self, age: Duration) -> bool {
        let is_due = self.time().unwrap_or_default() <= age + PORT_SPREAD;
        !self.ports.is_empty() && (self.together || is_due)
    }

    /// Takes in the ages at which an instance has `opened` its ports. Unlike the duration of a start, their spread
    /// does not depend on how long the container took to be created, or its first start to set things up.
    pub fn learn_spread(&mut self, opened: &BTreeMap<u16, Duration>, main: u16) {
        let ages = || self.ports.iter().chain([&main]).filter_map(|port| opened.get(port).copied());
        let spread = ages().max().zip(ages().min()).map(|(last, first)| last.saturating_sub(first));
        self.together = !self.ports.is_empty() && spread.is_some_and(|it| it <= PORT_SPREAD);
    }

    /// Ignores a change of less than a quarter.
    pub fn learn_time(&mut self, took: Duration) {
        let known = self.time().unwrap_or_default();
        if took.max(known) >= NOTABLE_START && took.abs_diff(known) * 4 > known {
            self.ready_ms = Some(millis(took));
        }
    }

    /// Takes in the ports that an instance has `open`, and those that it has `used` for clients. A young instance may
    /// have yet to open some, so it only adds to them.
    pub fn learn_ports(
        &mut self,
        open: &BTreeSet<u16>,
        used: &BTreeSet<u16>,
        named: &BTreeSet<u16>,
        is_young: bool,
    ) {
        let is_fixed = |port: &u16| !EPHEMERAL.contains(port) || named.contains(port);
        let is_needed = |port: &u16| used.contains(port) || named.contains(port);
        self.listens = (self.listens && is_young) || open.iter().any(is_fixed);
        self.ports.retain(|port| is_young || open.contains(port));
        self.ports.extend(open.iter().copied().filter(is_fixed).filter(is_needed));
        self.ports = self.ports.iter().copied().take(MAX_PORTS).collect();
    }
}

/// The container's ports that its file has under `expose` or `ports`.
pub fn named_ports(view: &MapView, service: &ServiceSpec) -> BTreeSet<u16> {
    let networks = networks_of(view);
    let own = networks.published().filter(|(_, of, _)| of.id == service.id);
    let mut named: BTreeSet<u16> = own.flat_map(|(.., published)| published.targets()).collect();
    named.extend(service.engine.container().iter().flat_map(|container| &container.ports));
    named
}

/// Whether a 503 just after its start counts as loading. A health path says so itself, and a member may
/// answer 503 because of its role.
pub fn may_be_loading(service: &ServiceSpec) -> bool {
    service.engine.container().is_some()
        && service.health_path.is_none()
        && service.options().ensemble().is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_port_that_had_clients_or_is_named_is_waited_for() {
        let (mut known, none) = (Startup::default(), BTreeSet::new());
        let open = BTreeSet::from([22, 3000, 12_345, 41_234, 50_000]);
        known.learn_ports(&open, &none, &none, true);
        assert!(known.ports.is_empty() && known.has_other_ports());
        known.learn_ports(&open, &[3000, 41_234].into(), &[22, 443, 50_000].into(), true);
        assert_eq!(known.ports, [22, 3000, 50_000].into());
    }

    #[test]
    fn a_port_is_forgotten_only_by_an_instance_that_has_had_its_time_to_open_it() {
        let (mut known, none) = (Startup::default(), BTreeSet::new());
        known.learn_ports(&[22, 3000].into(), &[22, 3000].into(), &none, true);
        known.learn_ports(&[22].into(), &none, &none, true);
        assert_eq!(known.ports, [22, 3000].into());
        known.learn_ports(&[22].into(), &none, &none, false);
        assert_eq!(known.ports, [22].into());
        known.learn_ports(&none, &none, &none, false);
        assert!(!known.has_other_ports());
    }

    #[test]
    fn after_a_slow_start_a_port_waits_only_for_those_that_opened_soon_after_it() {
        let mut known = Startup { ports: [3000].into(), ..Startup::default() };
        for (second, expected) in [(22, true), (30, false)] {
            let opened = [(22, 20), (3000, second), (9000, 60)];
            known
                .learn_spread(&opened.map(|(port, at)| (port, Duration::from_secs(at))).into(), 22);
            known.learn_time(Duration::from_secs(second));
            assert_eq!(known.are_ports_near(Duration::from_secs(1)), expected, "{second}");
        }
    }

    #[test]
    fn only_a_notable_change_of_the_start_time_is_recorded() {
        let mut known = Startup::default();
        for (took, expected) in
            [(400, None), (40_000, Some(40_000)), (45_000, Some(40_000)), (500, Some(500))]
        {
            known.learn_time(Duration::from_millis(took));
            assert_eq!(known.ready_ms, expected, "{took}");
        }
    }
}
