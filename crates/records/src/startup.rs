//! What a service does once it has started, as learnt from its instances. The next one is ready when it does the
//! same. Pure.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::time::Duration;

use flocker_base::ServiceId;
use flocker_base::clock::millis;
use flocker_gossip::map::MapView;
use flocker_model::ServiceSpec;
use flocker_plan::model::Decode as _;
use serde::{Deserialize, Serialize};

use crate::annotations::{STARTUP, STARTUP_REQUESTS};

const MAX_PORTS: usize = 32;
const MAX_REQUESTS: usize = 8;
const MAX_REQUESTS_PER_PORT: usize = 4;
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
    /// The TCP ports that it opens beside its main one.
    pub ports: BTreeSet<u16>,
    /// How long its last start took, until it served on all ports.
    ready_ms: Option<u64>,
}

/// A request that it has answered with success.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// `None` stands for its main port.
    pub port: Option<u16>,
    pub is_get: bool,
    pub path: String,
}

impl Startup {
    pub fn of(view: &MapView, service: ServiceId) -> Self {
        STARTUP.readable(view, &service).unwrap_or_default()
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
        let is_near = self.time().unwrap_or_default() <= age + PORT_SPREAD;
        let waits = is_near && !self.ports.is_empty() && service.options().ensemble().is_none();
        if waits { PORT_SPREAD } else { Duration::ZERO }
    }

    /// Ignores a change of less than a quarter.
    pub fn learn_time(&mut self, took: Duration) {
        let known = self.time().unwrap_or_default();
        if took.max(known) >= NOTABLE_START && took.abs_diff(known) * 4 > known {
            self.ready_ms = Some(millis(took));
        }
    }

    /// A young instance may have yet to open some ports, so it only adds to them.
    pub fn learn_ports(&mut self, open: &BTreeSet<u16>, declared: &[u16], is_young: bool) {
        let is_fixed = |port: &&u16| !EPHEMERAL.contains(port) || declared.contains(port);
        self.ports.retain(|_| is_young);
        self.ports.extend(open.iter().filter(is_fixed));
        self.ports = self.ports.iter().copied().take(MAX_PORTS).collect();
    }
}

impl Request {
    /// The request by which an instance is probed. It never repeats a method that is not safe.
    pub fn probe(&self, host: &str) -> Option<String> {
        let (method, path) = (if self.is_get { "GET" } else { "OPTIONS" }, &self.path);
        let is_path = path.starts_with('/') && path.bytes().all(|byte| byte.is_ascii_graphic());
        is_path.then(|| {
            format!(
                "{method} {path} HTTP/1.1\r\nHost: {host}\r\nUser-Agent: flocker-readiness\r\n\
                 Connection: close\r\n\r\n"
            )
        })
    }
}

/// Whether a 503 just after its start counts as loading. A health path says so itself, and a member may
/// answer 503 because of its role.
pub fn is_probed(service: &ServiceSpec) -> bool {
    service.engine.container().is_some()
        && service.health_path.is_none()
        && service.options().ensemble().is_none()
}

pub fn requests(view: &MapView, service: ServiceId) -> Vec<Request> {
    STARTUP_REQUESTS.readable(view, &service).unwrap_or_default()
}

/// Adds a request if it is new, and there is room.
pub fn add_request(known: &mut Vec<Request>, new: Request) {
    let same_port = known.iter().filter(|own| own.port == new.port).count();
    if known.len() < MAX_REQUESTS
        && same_port < MAX_REQUESTS_PER_PORT
        && !known.contains(&new)
        && new.probe("").is_some()
    {
        known.push(new);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_is_forgotten_only_by_an_instance_that_has_had_its_time() {
        let mut known = Startup::default();
        known.learn_ports(&[22, 3000, 41_234, 50_000].into(), &[50_000], true);
        known.learn_ports(&[22].into(), &[], true);
        assert_eq!(known.ports, [22, 3000, 50_000].into());
        known.learn_ports(&[22].into(), &[], false);
        assert_eq!(known.ports, [22].into());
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

    #[test]
    fn a_probe_has_a_safe_method_and_one_request_line() {
        let request = |is_get, path: &str| Request { port: None, is_get, path: path.to_owned() };
        assert!(request(true, "/a").probe("h").unwrap().starts_with("GET /a HTTP/1.1\r\n"));
        assert!(request(false, "/a").probe("h").unwrap().starts_with("OPTIONS /a HTTP/1.1\r\n"));
        let mut known = Vec::new();
        for path in ["/a HTTP/1.1\r\n\r\nPOST /b", "*", "/1", "/1", "/2", "/3", "/4", "/5"] {
            add_request(&mut known, request(true, path));
        }
        assert_eq!(known, ["/1", "/2", "/3", "/4"].map(|path| request(true, path)));
    }
}
