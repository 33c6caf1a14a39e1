//! Which services with volumes are ready on this node, since when, and the spec hash that each was
//! started with.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use flocker_base::sync::locked;
use flocker_base::{BootTime, Epoch, ServiceId, VolumeId};
use flocker_engine::{Instance, WantedAs};
use flocker_gossip::model::ServiceSpec;
use flocker_plan::model::Decode as _;
use flocker_records::instance::{Condition, Health};
use flocker_records::spec_hash::{NONE, VERSION};

/// A record for each service with a volume that has run here.
#[derive(Debug, Default)]
pub struct Readiness(Mutex<HashMap<ServiceId, Record>>);

#[derive(Debug, Default)]
struct Record {
    /// What its instance's monitor published last.
    condition: Option<(Epoch, Condition)>,
    /// It is being stopped, and gets no connections whatever its monitor finds.
    is_withdrawn: bool,
    /// What it was started as. If an earlier agent did not record that, what the map said at first sight.
    launched: Option<WantedAs>,
    /// When it was started, and how long it took to get connections.
    start: Option<(BootTime, Option<Duration>)>,
    healthy_since: Option<BootTime>,
    failures: u64,
    is_restarting: bool,
    /// The storage and layout in the definition that this agent has started it with.
    format: Option<VolumeFormat>,
    /// It was started on its old storage, because a job was running.
    has_deferred_change: bool,
}

#[derive(Debug, PartialEq, Eq)]
struct VolumeFormat {
    plain_directory: Option<bool>,
    is_regrouped: bool,
}

impl VolumeFormat {
    fn of(service: &ServiceSpec) -> Self {
        let options = service.options();
        Self {
            plain_directory: options.setup().plain_directory,
            is_regrouped: options.root_member.is_some(),
        }
    }
}

impl Readiness {
    fn with<T>(&self, service: ServiceId, access: impl FnOnce(&mut Record) -> T) -> T {
        access(locked(&self.0).entry(service).or_default())
    }

    pub fn publish(&self, instance: &Instance, condition: Condition, now: BootTime) {
        self.with(instance.service, |record| {
            if record.is_withdrawn
                || record.start.is_some_and(|(began, _)| instance.started < began)
            {
                return;
            }
            record.condition = Some((instance.epoch, condition));
            record.healthy_since = condition.is_healthy().then_some(now);
            record.is_restarting |= condition.health == Health::Expired;
            if let Some((began, took @ None)) = &mut record.start {
                *took = condition.is_routable.then(|| now.saturating_since(*began));
            }
        });
    }

    pub fn condition(&self, service: ServiceId, epoch: Epoch) -> Condition {
        let published =
            self.with(service, |record| record.condition).filter(|(of, _)| *of == epoch);
        published.map(|(_, condition)| condition).unwrap_or_default()
    }

    pub fn healthy_since(&self, service: ServiceId) -> Option<BootTime> {
        self.with(service, |record| record.condition.and(record.healthy_since))
    }

    /// Whether its instance of this epoch gets connections.
    pub fn has(&self, service: ServiceId, epoch: Epoch) -> bool {
        self.condition(service, epoch).is_routable
    }

    /// Withdraws an instance that is about to be stopped, or has exited.
    pub fn forget(&self, service: ServiceId) {
        self.with(service, |record| (record.condition, record.is_withdrawn) = (None, true));
    }

    pub(crate) fn is_withdrawn(&self, service: ServiceId) -> bool {
        self.with(service, |record| record.is_withdrawn)
    }

    /// Ends a withdrawal. Returns whether there was one.
    pub fn resume(&self, service: ServiceId) -> bool {
        self.with(service, |record| std::mem::take(&mut record.is_withdrawn))
    }

    /// Counts a failed start or an unexpected exit.
    pub fn failed(&self, service: ServiceId) {
        self.with(service, |record| record.failures += 1);
    }

    pub fn failures(&self, service: ServiceId) -> u64 {
        self.with(service, |record| record.failures)
    }

    /// How long its last start here took.
    pub fn took(&self, service: ServiceId) -> Option<Duration> {
        self.with(service, |record| record.start?.1)
    }

    /// How long it has been ready since its last start. What an earlier agent started has been for long.
    pub(crate) fn served_for(&self, service: ServiceId, now: BootTime) -> Duration {
        match self.with(service, |record| record.start) {
            None => Duration::MAX,
            Some((_, None)) => Duration::ZERO,
            Some((began, Some(took))) => now.saturating_since(began + took),
        }
    }

    pub(crate) fn launched(&self, service: ServiceId, wanted: WantedAs, now: BootTime) {
        self.with(service, |record| {
            let (launched, start) = (Some(wanted), Some((now, None)));
            *record = Record { launched, start, failures: record.failures, ..Record::default() };
        });
    }

    /// Follows `launched`. A service that has deferred a change of storage restarts to make it.
    pub fn mounted(&self, service: &ServiceSpec, has_deferred_change: bool) {
        self.with(service.id, |record| {
            record.format = Some(VolumeFormat::of(service));
            record.has_deferred_change = has_deferred_change;
            record.is_restarting |= has_deferred_change;
        });
    }

    /// Whether its next start changes its volume's storage or layout, as far as is known.
    pub(crate) fn is_change_due(&self, service: &ServiceSpec) -> bool {
        self.with(service.id, |record| {
            record.has_deferred_change
                || record.format.as_ref().is_some_and(|format| *format != VolumeFormat::of(service))
        })
    }

    /// Learns what an earlier agent started a service as.
    pub fn adopt(&self, service: ServiceId, wanted: &WantedAs) {
        if wanted.version == VERSION {
            self.with(service, |record| _ = record.launched.get_or_insert_with(|| wanted.clone()));
        }
    }

    /// Whether the service was started as it is now wanted, as far as is known.
    pub fn is_current(&self, service: ServiceId, now: &WantedAs) -> bool {
        self.with(service, |record| {
            let then = record.launched.get_or_insert_with(|| now.clone());
            // One that has lost a secret runs on with what it read.
            let reads_the_same = now.secrets == then.secrets || now.secrets == NONE;
            then.definition == now.definition && reads_the_same && !record.is_restarting
        })
    }

    /// Whatever runs of the service counts as outdated from now on.
    pub fn restart(&self, service: ServiceId) {
        self.with(service, |record| record.is_restarting = true);
    }
}

/// The services that were put under the guard here and have not been seen to run yet. Docker may take
/// longer to start a container than a lease lasts.
pub type Admitted = Arc<Mutex<BTreeMap<ServiceId, (VolumeId, Epoch)>>>;

#[cfg(test)]
mod tests {
    use super::*;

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
