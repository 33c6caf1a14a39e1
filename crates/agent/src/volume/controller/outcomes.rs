//! Records how each step ended: which failures count against this node, and when to try again.

use std::time::Duration;

use flocker_base::{Epoch, VolumeId};
use flocker_records::instance::limits::WITH_VOLUME;

use super::{Controller, Purpose};
use crate::context::error::StepError;
use crate::state::locks::StepGuard;

/// The wait after a copy that is not wanted here could not be discarded. It takes little but room, and
/// what keeps it changes seldom.
const KEPT_RETRY: Duration = Duration::from_secs(60);
/// The same while the time is not confirmed, as just after a start.
const UNPROVEN_RETRY: Duration = Duration::from_secs(2);
/// The same while other replicas are copying its snapshots and branches.
const UNCOPIED_RETRY: Duration = Duration::from_secs(10);

impl Controller {
    pub(super) fn finished(
        &mut self,
        (step, purpose, result): (StepGuard, Purpose, Result<(), StepError>),
    ) {
        let volume = step.volume;
        self.queue.concern(volume);
        let leads = match purpose {
            Purpose::Member(service, epoch) => {
                let is_idle = self.cx.instances_of(volume).is_empty();
                match &result {
                    Err(StepError::Unfit(_)) => {}
                    Err(error) if is_idle => self.count_failure(volume, epoch, error),
                    _ => drop(self.unwritable.remove(&volume)),
                }
                return self.member_started(service, result);
            }
            Purpose::Leading(epoch) => Some(epoch),
            Purpose::Other => None,
        };
        // What does not suit the service does so nowhere.
        let is_unfit = matches!(result, Err(StepError::Unfit(_)));
        if let (Some(epoch), Err(error), false) = (leads, &result, is_unfit) {
            self.count_failure(volume, epoch, error);
        }
        match result {
            Ok(()) => {
                self.retries.remove(&volume);
                if leads.is_some() {
                    self.unwritable.remove(&volume);
                }
            }
            Err(StepError::Kept(why)) => {
                tracing::info!(
                    %volume,
                    why,
                    again_in = ?KEPT_RETRY,
                    "keeping a surplus replica for now"
                );
                self.kept.insert(volume, self.cx.now() + KEPT_RETRY);
            }
            Err(error @ StepError::TimeUnproven) => {
                tracing::debug!(%volume, %error, "keeping a surplus replica for now");
                self.kept.insert(volume, self.cx.now() + UNPROVEN_RETRY);
            }
            Err(error @ StepError::Uncopied(_)) => {
                tracing::debug!(%volume, %error, "keeping a surplus replica for now");
                self.kept.insert(volume, self.cx.now() + UNCOPIED_RETRY);
            }
            Err(error) => {
                if matches!(error, StepError::NotGivenUp(_)) {
                    // It is this node's again, and may do better now.
                    self.cx.health.abstentions.end(volume);
                    self.unwritable.remove(&volume);
                }
                let wait = self
                    .retries
                    .entry(volume)
                    .or_default()
                    .fail(self.cx.now(), WITH_VOLUME.backoff);
                tracing::warn!(%volume, %error, again_in = ?wait, "a reconciliation step failed");
                for service in self.cx.active_with(volume) {
                    self.failed(service.id, &error.to_string());
                }
            }
        }
    }

    fn count_failure(&mut self, volume: VolumeId, epoch: Epoch, error: &StepError) {
        let weight = if matches!(error, StepError::Stalled(_)) { u32::MAX } else { 1 };
        let (of, failures) = self.unwritable.entry(volume).or_insert((epoch, 0));
        *failures = if *of == epoch { failures.saturating_add(weight) } else { weight };
        *of = epoch;
    }
}
