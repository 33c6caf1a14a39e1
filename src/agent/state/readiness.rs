//! Which services with volumes are ready on this node, since when, and the spec hash that each was
//! started with.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use flocker_base::sync::locked;
use flocker_base::{BootTime, Epoch, ServiceId, VolumeId};
use flocker_gossip::map::MapView;
use flocker_gossip::map::typed::Typed as _;
use flocker_gossip::model::ServiceSpec;

use crate::agent::placement::instances::number_of;
use crate::engine::WantedAs;

/// A service gets at most 2 to this times as long as at first to answer.
const MAX_DOUBLED: u32 = 6;

/// What status says of a slow start. It does not show that the definition is broken.
pub(crate) const NOT_READY_YET: &str =
    "it is running but has not become ready; it may be migrating data, or be stuck";
/// This agent's.
const VERSION: &str = env!("CARGO_PKG_VERSION");

/// What the service is wanted as now.
pub(crate) fn spec_hash(view: &MapView, service: &ServiceSpec) -> WantedAs {
    let mut hasher = blake3::Hasher::new();
    add_fields(&mut hasher, service, &[]);
    let (definition, secrets) = (number_of(&hasher.finalize()), revision(view, service));
    WantedAs { definition, secrets, version: VERSION.to_owned() }
}

/// Adds what a service is to be, but for these of its fields.
pub(crate) fn add_fields(hasher: &mut blake3::Hasher, service: &ServiceSpec, but: &[u16]) {
    for (field, bytes) in service.fields().into_iter().filter(|(field, _)| !but.contains(field)) {
        hasher.update(&field.to_le_bytes()).update(&bytes.len().to_le_bytes()).update(&bytes);
    }
}

/// Which instances have answered their health check, and what they were started as.
#[derive(Debug, Default)]
pub(crate) struct Readiness {
    set: Mutex<HashSet<(ServiceId, Epoch)>>,
    /// What each service was wanted as when it was started. Of one that was started by an agent that did not write that
    /// down, it is what its map says when this one first looks.
    launched: Mutex<HashMap<ServiceId, WantedAs>>,
    /// When each was started last, and how long that took once it answers.
    starts: Mutex<HashMap<ServiceId, (BootTime, Option<Duration>)>>,
    /// How often in a row each was ended because it did not answer in time.
    late: Mutex<HashMap<ServiceId, u32>>,
    /// Those that were started on a new volume and have not been ready since.
    initializing: Mutex<HashSet<ServiceId>>,
    /// How often each has failed here.
    failures: Mutex<HashMap<ServiceId, u64>>,
    /// Those that somebody wants started anew though nothing about them changed.
    restarting: Mutex<HashSet<ServiceId>>,
}

impl Readiness {
    pub(crate) fn note(&self, service: ServiceId, epoch: Epoch, now: BootTime) {
        let is_new = locked(&self.set).insert((service, epoch));
        locked(&self.late).remove(&service);
        locked(&self.initializing).remove(&service);
        if let Some((began, took @ None)) =
            locked(&self.starts).get_mut(&service).filter(|_| is_new)
        {
            *took = Some(now.saturating_since(*began));
        }
    }

    /// How long a service may take to answer: at least so long, and twice as long each time that it was not enough. A
    /// database that works through its log would else begin anew for ever.
    pub(crate) fn patience(&self, service: ServiceId, least: Duration) -> Duration {
        let late = locked(&self.late).get(&service).copied().unwrap_or_default();
        least.saturating_mul(1 << late.min(MAX_DOUBLED))
    }

    /// The service starts on a new volume.
    pub(crate) fn begin_initializing(&self, service: ServiceId) {
        locked(&self.initializing).insert(service);
    }

    /// Whether it was started on a new volume and has not been ready since.
    pub(crate) fn is_initializing(&self, service: ServiceId) -> bool {
        locked(&self.initializing).contains(&service)
    }

    /// It did not start, or ended by itself.
    pub(crate) fn failed(&self, service: ServiceId) {
        *locked(&self.failures).entry(service).or_default() += 1;
    }

    /// How often it has.
    pub(crate) fn failures(&self, service: ServiceId) -> u64 {
        locked(&self.failures).get(&service).copied().unwrap_or_default()
    }

    /// It was ended because it did not answer in time.
    pub(crate) fn was_late(&self, service: ServiceId) {
        *locked(&self.late).entry(service).or_default() += 1;
    }

    /// How long a service took to answer when it was started here last, if it was.
    pub(crate) fn took(&self, service: ServiceId) -> Option<Duration> {
        locked(&self.starts).get(&service).and_then(|(_, took)| *took)
    }

    /// How long it has answered since it was started last; what an earlier agent started, for long.
    pub(crate) fn served_for(&self, service: ServiceId, now: BootTime) -> Duration {
        match locked(&self.starts).get(&service) {
            None => Duration::MAX,
            Some((_, None)) => Duration::ZERO,
            Some((began, Some(took))) => now.saturating_since(*began + *took),
        }
    }

    pub(crate) fn launched(&self, service: ServiceId, wanted: WantedAs, now: BootTime) {
        locked(&self.starts).insert(service, (now, None));
        locked(&self.restarting).remove(&service);
        locked(&self.launched).insert(service, wanted);
    }

    /// Learns what a service was wanted as that an earlier agent started.
    pub(crate) fn adopt(&self, service: ServiceId, wanted: &WantedAs) {
        if wanted.version == VERSION {
            locked(&self.launched).entry(service).or_insert_with(|| wanted.clone());
        }
    }

    /// Whether the service was started as it is now wanted, as far as is known.
    pub(crate) fn is_current(&self, service: ServiceId, now: &WantedAs) -> bool {
        let mut launched = locked(&self.launched);
        let then = launched.entry(service).or_insert_with(|| now.clone());
        // One that has lost a secret runs on with what it read.
        let reads_the_same = now.secrets == then.secrets || now.secrets == NONE;
        let same = then.definition == now.definition && reads_the_same;
        same && !locked(&self.restarting).contains(&service)
    }

    /// Whatever runs of the service counts as outdated from now on.
    pub(crate) fn restart(&self, service: ServiceId) {
        locked(&self.restarting).insert(service);
    }

    pub(crate) fn has(&self, service: ServiceId, epoch: Epoch) -> bool {
        locked(&self.set).contains(&(service, epoch))
    }

    pub(crate) fn forget(&self, service: ServiceId) {
        locked(&self.set).retain(|(s, _)| *s != service);
    }
}

/// The services that were put under the guard here and have not been seen to run yet. Docker may take
/// longer to start a container than a lease lasts.
pub(crate) type Admitted = Arc<Mutex<BTreeMap<ServiceId, (VolumeId, Epoch)>>>;

/// The revision of the secrets of a service that has none, or not all that it reads.
pub(crate) const NONE: u64 = 0;

/// Tells apart what the secrets of a service are at different times.
pub(crate) fn revision(view: &MapView, service: &ServiceSpec) -> u64 {
    if service.secrets.is_empty() {
        return NONE;
    }
    let mut hasher = blake3::Hasher::new();
    for wanted in &service.secrets {
        let Some(secret) = view.secret(&wanted.secret) else { return NONE };
        hasher.update(blake3::hash(&secret.spec.sealed).as_bytes());
    }
    number_of(&hasher.finalize())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_gets_longer_each_time_until_it_answers() {
        let (service, least) = (ServiceId::from_bytes([1; 16]), Duration::from_secs(60));
        let ready = Readiness::default();
        assert_eq!(ready.patience(service, least), least);
        ready.was_late(service);
        ready.was_late(service);
        assert_eq!(ready.patience(service, least), 4 * least);
        (0..100).for_each(|_| ready.was_late(service));
        assert_eq!(ready.patience(service, least), 64 * least);
        ready.note(service, Epoch::new(0, 1), BootTime::ZERO);
        assert_eq!(ready.patience(service, least), least);
    }

    #[test]
    fn a_service_initializes_until_it_is_ready_for_the_first_time() {
        let (service, ready) = (ServiceId::from_bytes([1; 16]), Readiness::default());
        assert!(!ready.is_initializing(service));
        ready.begin_initializing(service);
        ready.forget(service);
        assert!(ready.is_initializing(service), "it exited before it was ready");
        ready.note(service, Epoch::new(0, 1), BootTime::ZERO);
        assert!(!ready.is_initializing(service));
    }

    #[test]
    fn what_was_changed_while_no_agent_ran_is_noticed() {
        let service = ServiceId::from_bytes([1; 16]);
        let wanted =
            |definition, secrets| WantedAs { definition, secrets, version: VERSION.to_owned() };
        let ready = Readiness::default();
        ready.adopt(service, &wanted(1, 5));
        assert!(ready.is_current(service, &wanted(1, 5)));
        assert!(ready.is_current(service, &wanted(1, NONE)), "it has read them");
        assert!(!ready.is_current(service, &wanted(2, 5)));
        assert!(!ready.is_current(service, &wanted(1, 6)));
        // What another version worked out says nothing: such a service is left as it is.
        let ready = Readiness::default();
        ready.adopt(service, &WantedAs { version: "0.0.0".to_owned(), ..wanted(1, 5) });
        assert!(ready.is_current(service, &wanted(2, 6)));
        assert!(!ready.is_current(service, &wanted(1, 5)));
    }
}
