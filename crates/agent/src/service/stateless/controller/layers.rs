//! The reconcile loop's part in moving writable layers. See [`handover`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flocker_base::sync::locked;
use flocker_base::{Incarnation, ServiceId, StoreId};
use flocker_gossip::map::view::Listed;
use flocker_gossip::model::{Availability, ServiceSpec};
use flocker_tasks::SpawnBoxed as _;

use super::{Controller, Share, batches};
use crate::context::Context;
use crate::context::capabilities::{Capability, lacks};
use crate::context::error::StepError;
use crate::context::placement::availability;
use crate::service::local_data::transfer::LayerError;
use crate::service::stateless::executor;
use crate::service::stateless::handover::{self, Donor};
use crate::state::stateless::{LocalInstance, OwnShare};

/// For so long the outcome of a check of a singleton's files stands.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

impl Controller {
    /// The live nodes that report more of a service than their share, or a layer without a container.
    pub(super) fn donors(&self, spec: &ServiceSpec, counts: &BTreeMap<StoreId, u16>) -> Vec<Donor> {
        let cx = &self.cx;
        if !handover::applies(spec) {
            return Vec::new();
        }
        let state = locked(&cx.services.stateless.state);
        let donors = state.peer_reports.iter().filter_map(|(node, report)| {
            let share = counts.get(node).copied().unwrap_or(0);
            let runs = report.runs.iter().filter(|runs| runs.service == spec.id);
            let has_more = runs.map(|runs| u32::from(runs.all)).sum::<u32>() > u32::from(share);
            let is_donor = (has_more || report.idle_layers.contains(&spec.id))
                && cx.incarnation_of(*node) == Some(Incarnation(report.number.0))
                && !lacks(cx, *node, Capability::Keeping);
            is_donor.then_some((!has_more, (*node, share)))
        });
        // An instance's layer goes before one that may be left over.
        let mut donors: Vec<_> = donors.collect();
        donors.sort_unstable();
        donors.into_iter().map(|(_, donor)| donor).collect()
    }

    /// This node's share of a service that runs, if it has anything of it.
    pub(super) fn own_share(
        &self,
        service: ServiceId,
        (definition, counts): &Share,
        here: &[(ServiceId, LocalInstance)],
    ) -> Option<OwnShare> {
        let cx = &self.cx;
        let own = counts.get(&cx.me).copied().unwrap_or(0);
        {
            let mut state = locked(&cx.services.stateless.state);
            if here.is_empty() && !state.idle_layers.contains_key(&service) {
                return None;
            }
            // The move that these were to leave for is off.
            for (id, _) in here.iter().filter(|_| here.len() <= usize::from(own)) {
                state.own.entry(*id).and_modify(|own| own.successor = None);
            }
        }
        let others = self.others(service, *definition, counts);
        let lacks_some = |(node, wanted): (&StoreId, &u16)| {
            *node != cx.me && others.get(node).is_none_or(|runs| runs.ready < *wanted)
        };
        let ready = others.values().map(|runs| u32::from(runs.ready)).sum();
        let is_replaced = own == 0 && batches::needs_no_more_than(cx, service, ready);
        Some(OwnShare { own, is_awaited: !is_replaced && counts.iter().any(lacks_some) })
    }

    /// Whether a singleton's files can follow it. It stops before its successor asks for them, so this is checked first.
    pub(super) fn may_leave(&mut self, spec: &ServiceSpec) -> bool {
        let cx = Arc::clone(&self.cx);
        if !handover::applies(spec) || cx.engine.layers().is_none() {
            return true;
        }
        let last = locked(&cx.services.stateless.state).departures.get(&spec.id).copied();
        if let Some((at, may_leave)) = last
            && cx.now().saturating_since(at) < CHECK_INTERVAL
        {
            return may_leave;
        }
        if let Ok(lock) = cx.services.stateless.layer_lock(spec.id).try_lock_owned() {
            let spec = spec.clone();
            self.steps.spawn_boxed(async move {
                let why = handover::check(&cx, &spec).await.err().map(|error| error.message);
                let checked = (cx.now(), why.is_none());
                locked(&cx.services.stateless.state).departures.insert(spec.id, checked);
                cx.services.stateless.note_handover_failure(spec.id, why);
                drop(lock);
                (spec.id, spec.id, Ok(()))
            });
        }
        false
    }

    /// Fetches the layers of a service that does not run from drained nodes, if it would start on this one. Returns
    /// this node's share, if it has a layer.
    pub(super) fn look_after_idle(
        &mut self,
        service: &Arc<Listed<ServiceSpec>>,
    ) -> Option<OwnShare> {
        let cx = Arc::clone(&self.cx);
        let id = service.spec.id;
        let view = cx.map_view();
        let mut donors = self.donors(&service.spec, &BTreeMap::new());
        donors.retain(|(node, _)| availability(&view, *node) >= Availability::Drained);
        let has_layer = locked(&cx.services.stateless.state).idle_layers.contains_key(&id);
        if donors.is_empty() && !has_layer {
            return None;
        }
        let target = self.target(service);
        donors.retain(|(node, _)| !target.1.contains_key(node));
        let is_due = !donors.is_empty()
            && target.1.contains_key(&cx.me)
            && self.has_room()
            && self.failed.get(&id).is_none_or(|retry| cx.now() >= retry.at);
        if is_due && let Ok(lock) = cx.services.stateless.layer_lock(id).try_lock_owned() {
            self.steps.spawn_boxed(async move {
                let asked = handover::ask(&cx, id, &donors, true).await;
                // The donor's report changes only after a while.
                tokio::time::sleep(super::LOOK_EVERY).await;
                drop(lock);
                (id, id, asked.map(drop).map_err(|error| StepError::Unfit(error.message)))
            });
        }
        self.own_share(id, &target, &[])
    }
}

/// Starts an instance on its predecessor's layer. It does not start while that is still to come.
pub(super) async fn start_with_layer(
    cx: &Context,
    id: ServiceId,
    spec: &ServiceSpec,
    donors: &[Donor],
) -> Result<(), StepError> {
    let stateless = &cx.services.stateless;
    let lock = stateless.layer_lock(spec.id).lock_owned().await;
    let made_way = Box::pin(handover::make_way(cx, spec)).await;
    let has_predecessor = !donors.is_empty() || matches!(made_way, Ok(true));
    let fetched = match made_way {
        Err(error) => Err(LayerError::from(error).of_service(&spec.name)),
        Ok(false) if has_predecessor => Box::pin(handover::fetch(cx, spec, donors)).await,
        Ok(_) => Ok(true),
    };
    {
        let mut state = locked(&stateless.state);
        // The loop may have given it up meanwhile.
        let planned = state.own.get_mut(&id).filter(|own| own.awaits_layer && !own.ends);
        let Some(planned) = planned else { return Ok(()) };
        planned.awaits_layer = false;
        if !matches!(fetched, Ok(true)) {
            state.own.remove(&id);
            return fetched.map(drop).map_err(|error| StepError::Unfit(error.message));
        }
    }
    // A layer that has arrived is for this start and no other.
    let _lock = has_predecessor.then_some(lock);
    executor::start(cx, id, spec.clone()).await.inspect_err(|error| {
        cx.services.update_failures.did_not_start(&cx.map_view(), spec, &error.to_string());
        stateless.note_idle_layer(spec.id, cx.now());
        locked(&stateless.state).own.remove(&id);
    })
}
