//! The stop timeouts that commands have set on this node, and how its instances last ended. Neither is stored.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use flocker_base::clock::millis;
use flocker_base::sync::locked;
use flocker_base::{BootTime, ServiceId};
use flocker_engine::{Ended, Exit};
use flocker_protocol::control::{LastExit, STOP_TIMEOUT_LEASE};

/// Beyond this many instances, the oldest exit is forgotten.
const MAX_EXITS: usize = 4096;
/// Docker's code for an exit that it did not see.
const UNKNOWN_CODE: i32 = 255;

#[derive(Debug, Default)]
pub struct Stops {
    /// By service, with their expiry.
    timeouts: Mutex<BTreeMap<ServiceId, (Duration, BootTime)>>,
    /// By instance.
    exits: Mutex<BTreeMap<ServiceId, (Exit, BootTime)>>,
}

impl Stops {
    pub fn set_timeout(&self, service: ServiceId, timeout: Option<Duration>, now: BootTime) {
        let mut all = locked(&self.timeouts);
        all.retain(|id, (_, expiry)| *id != service && now < *expiry);
        all.extend(timeout.map(|timeout| (service, (timeout, now + STOP_TIMEOUT_LEASE))));
    }

    /// What replaces the service's `stop_grace_period` now.
    pub fn timeout(&self, service: ServiceId, now: BootTime) -> Option<Duration> {
        let (timeout, expiry) = *locked(&self.timeouts).get(&service)?;
        (now < expiry).then_some(timeout)
    }

    pub fn record(&self, exit: &Exit, now: BootTime) {
        let mut all = locked(&self.exits);
        all.insert(exit.service, (exit.clone(), now));
        if all.len() > MAX_EXITS {
            let oldest = all.values().map(|(_, at)| *at).min();
            all.retain(|_, (_, at)| Some(*at) != oldest);
        }
    }

    pub fn last_exit(&self, instance: ServiceId, now: BootTime) -> Option<LastExit> {
        let (exit, at) = locked(&self.exits).get(&instance)?.clone();
        let code = match exit.how {
            Ended::Code(code) => code,
            Ended::Signal(signal) => 128 + signal,
            Ended::Unknown => UNKNOWN_CODE,
        };
        Some(LastExit { code, asked: exit.asked, age_ms: millis(now.saturating_since(at)) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timeout_does_not_outlive_its_command() {
        let (stops, id, now) =
            (Stops::default(), ServiceId::from_bytes([1; 16]), BootTime::default());
        stops.set_timeout(id, Some(Duration::ZERO), now);
        assert_eq!(stops.timeout(id, now), Some(Duration::ZERO));
        assert_eq!(stops.timeout(id, now + STOP_TIMEOUT_LEASE), None);
        stops.set_timeout(id, None, now);
        assert_eq!(stops.timeout(id, now), None);
    }
}
