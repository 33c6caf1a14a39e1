//! The reconcile loop's part in tasks with several instances. An instance that has ended is not replaced, and one that
//! runs is stopped only for a command. With `restart: on-failure`, the instances that have not ended are ordinary ones.

use std::collections::BTreeMap;
use std::sync::Arc;

use flocker_base::{ServiceId, StoreId};
use flocker_gossip::model::{Availability, ServiceSpec};
use flocker_records::lifecycle::tasks::{
    Run, counts_runs, due_on, instances_left, is_retried, remaining_shares, runs,
};

use super::Controller;
use crate::context::Context;
use crate::context::placement::availability;
use crate::service::tasks::is_restarted_until_upgraded;
use crate::state::stateless::LocalInstance;

pub(super) fn is_drained(cx: &Context, node: StoreId) -> bool {
    availability(&cx.map_view(), node) >= Availability::Drained
}

/// The runs of a service with several instances and `restart: on-failure` that have ended for good.
pub(super) fn ended_retries(cx: &Context, spec: &ServiceSpec) -> Vec<Run> {
    let view = cx.map_view();
    let applies =
        spec.instances > 1 && is_retried(&view, spec) && !is_restarted_until_upgraded(cx, spec);
    if applies { runs(&view, spec) } else { Vec::new() }
}

/// Whether all other instances of a running service have ended. Nobody asks for their files, so no drain waits for that.
pub(super) fn needs_no_more_than(cx: &Context, service: ServiceId, ready: u32) -> bool {
    let view = cx.map_view();
    view.service(&service).map(|listed| &listed.spec).is_some_and(|spec| {
        counts_runs(&view, spec)
            && cx.is_active(spec)
            && u32::from(instances_left(&view, spec)) <= ready
    })
}

impl Controller {
    /// The shares without those runs, if there are any.
    pub(super) fn remaining_shares(
        &self,
        spec: &ServiceSpec,
        definition: u64,
        counts: &BTreeMap<StoreId, u16>,
        here: usize,
    ) -> Option<BTreeMap<StoreId, u16>> {
        let ended = ended_retries(&self.cx, spec);
        if ended.is_empty() {
            return None;
        }
        let others = self.others(spec.id, definition, counts);
        let running = |node: StoreId| {
            if node == self.cx.me {
                u16::try_from(here).unwrap_or(u16::MAX)
            } else {
                others.get(&node).map_or(0, |other| other.all)
            }
        };
        Some(remaining_shares(counts, ended.iter().map(|run| run.node), running))
    }

    /// Starts and stops what is due of a batch.
    pub(super) fn act_on_batch(
        &mut self,
        spec: &ServiceSpec,
        definition: u64,
        counts: &BTreeMap<StoreId, u16>,
        here: &[(ServiceId, LocalInstance)],
    ) {
        let cx = Arc::clone(&self.cx);
        let view = cx.map_view();
        let mut begun = runs(&view, spec);
        begun.retain(|run| run.node == cx.me && run.code.is_none());
        let share = usize::from(counts.get(&cx.me).copied().unwrap_or(0));
        let mut count = here.len();
        // One that is being created could not be stopped yet.
        for (id, own) in here.iter().filter(|(_, own)| !own.is_being_created()) {
            let is_surplus = count > share && !counts.is_empty();
            // One without a mark began before the service was a task.
            let must_stop =
                begun.iter().find(|run| run.instance == *id).map_or(is_surplus, |run| {
                    run.number >= spec.instances || (is_surplus && is_drained(&cx, cx.me))
                });
            if must_stop || own.definition != definition {
                self.stop(spec.id, *id);
                count -= 1;
            }
        }
        // An instance that is ending has yet to lose its mark, and may have files for its successor.
        if self.pace(spec).is_ending {
            return;
        }
        begun.retain(|run| {
            run.number < spec.instances && here.iter().all(|(id, _)| *id != run.instance)
        });
        // The start of such a run records that it was interrupted.
        for run in begun {
            self.start(spec, definition, counts, Some(run.number));
        }
        for number in due_on(&view, spec, cx.me, counts) {
            if count < share && self.has_room() {
                count += usize::from(self.start(spec, definition, counts, Some(number)).is_some());
            }
        }
    }
}
