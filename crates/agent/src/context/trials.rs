//! Stores the records of [`flocker_records::trials`], and keeps clients from a new version until its record says that
//! it has some.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use async_trait::async_trait;
use flocker_base::sync::locked;
use flocker_base::{ServiceId, VolumeId};
use flocker_engine::Instance;
use flocker_gossip::model::ServiceSpec;
use flocker_proxy::Admission;
use flocker_records::annotations::TRIAL;
use flocker_records::trials::{self, Stage, Trial};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;

use super::capabilities::{self, Capability};
use super::error::StepError;
use super::{Context, barrier};
use crate::state::changes::Changes;
use crate::state::trials::Request;

/// The pause after too few voters have answered.
const RETRY: Duration = Duration::from_millis(200);

/// Stores what `change` makes of the service's newest trial, unless that is `None`. Returns whether it has stored one.
pub(crate) fn store(
    cx: &Context,
    service: &ServiceSpec,
    change: impl FnOnce(Option<Trial>) -> Option<Trial>,
) -> Result<bool, StepError> {
    let Some(volume) = service.volume_id() else { return Ok(false) };
    let _exclusive = locked(&cx.services.trials.writing);
    let known = trials::newest(&cx.map_view(), service).map(|(_, trial)| trial);
    let Some(mut trial) = change(known) else { return Ok(false) };
    trial.epoch = cx.holds(volume).ok_or(StepError::LeaseEnded(volume))?;
    trial.is_portable = capabilities::require(cx, Capability::Keeping).is_ok();
    cx.map.edit_annotated(&[], &[TRIAL.set(&(service.id, (volume, cx.me)), &trial)])?;
    Ok(true)
}

/// Changes the service's newest trial, if it has one. Returns whether that has made a difference.
pub(crate) fn amend(
    cx: &Context,
    service: &ServiceSpec,
    change: impl FnOnce(&mut Trial),
) -> Result<bool, StepError> {
    store(cx, service, |known| {
        let known = known?;
        let epoch = service.volume_id().and_then(|volume| cx.holds(volume));
        let mut trial = known.clone();
        if Some(known.epoch) != epoch {
            trial = trial.taken_over(None);
        }
        change(&mut trial);
        (trial != known).then_some(trial)
    })
}

/// The same for an undecided trial, and for a change that no client waits for.
pub(crate) fn note(cx: &Context, service: &ServiceSpec, change: impl FnOnce(&mut Trial)) {
    if trials::undecided(&cx.map_view(), service).is_some()
        && let Err(error) = amend(cx, service, change)
    {
        tracing::warn!(service = %service.name, %error, "cannot record how far an update has come");
    }
}

/// Exchanges the map's changes with a quorum of the volume's voters. Any two quorums have a node in common, so a master
/// that does this learns what an earlier one has stored before doing it.
pub(crate) async fn synchronise(cx: &Context, volume: VolumeId) -> Result<(), StepError> {
    loop {
        let lease = cx.lease(volume).filter(|_| cx.holds(volume).is_some());
        let voters = lease.ok_or(StepError::LeaseEnded(volume))?.config;
        let mut reached = BTreeSet::new();
        let mut answers = FuturesUnordered::new();
        for voter in voters.members() {
            if voter == cx.me || capabilities::lacks(cx, voter, Capability::Operations) {
                reached.insert(voter);
            } else {
                answers.push(Box::pin(barrier::exchange(cx, vec![voter])));
            }
        }
        while !voters.is_quorum(&reached) {
            let Some(answer) = answers.next().await else { break };
            reached.extend(answer.into_keys());
        }
        if voters.is_quorum(&reached) {
            return Ok(());
        }
        tokio::time::sleep(RETRY).await;
    }
}

/// Whether a client may reach this local service now. If not, it soon may.
pub(crate) fn may_admit(cx: &Context, service: ServiceId) -> bool {
    let view = cx.map_view();
    let trial = view.service(&service).and_then(|listed| trials::undecided(&view, &listed.spec));
    if trial.is_some_and(|trial| trial.stage == Stage::Closed) {
        cx.services.trials.request(Request::Admit(service));
        return false;
    }
    // In this order: the request stays until the voters have the new record.
    !cx.services.trials.requests.borrow().contains(&Request::Admit(service))
}

/// Waits until a client may reach the local instance at this address. Cancel safe.
pub async fn admit(cx: &Context, to: SocketAddr) {
    // Any port of a container's own address is that container's.
    let is_at = |instance: &&Instance| {
        instance.address == to || (instance.address.ip() == to.ip() && to.ip() != cx.node.host)
    };
    let found = locked(&cx.services.instances).iter().find(is_at).map(|instance| instance.service);
    if let Some(service) = found.filter(|service| !may_admit(cx, *service)) {
        let mut changes = Changes::of(cx.services.trials.requests.subscribe());
        changes.wait_for(|| may_admit(cx, service).then_some(())).await;
    }
}

/// [`admit`] for the proxy. The context owns that, so this does not keep it alive.
pub fn admission(cx: &Arc<Context>) -> Arc<dyn Admission> {
    Arc::new(FirstClients(Arc::downgrade(cx)))
}

/// It also notes which ports have clients.
struct FirstClients(Weak<Context>);

#[async_trait]
impl Admission for FirstClients {
    async fn admit(&self, backend: SocketAddr) {
        if let Some(cx) = self.0.upgrade() {
            cx.network.note_client(backend);
            admit(&cx, backend).await;
        }
    }
}
