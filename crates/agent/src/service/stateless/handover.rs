//! Moves a stateless instance's writable layer to its successor on another node.
//!
//! A node that is about to start an instance first asks the live nodes that have more than their share:
//!
//! | The other node has | It does this |
//! |---|---|
//! | an instance with data | copies the layer, stops the instance, and sends the rest |
//! | an instance without | copies the layer, lets it serve until the successor is ready, and sends what data it has by then |
//! | an idle layer | sends it |
//!
//! A node discards a layer only after another has adopted it. Nodes that are down are not asked: that is a failover.

use std::sync::Arc;
use std::time::Duration;

use flocker_api::ApiError;
use flocker_base::sync::locked;
use flocker_base::{ServiceId, StoreId};
use flocker_engine::layer::Layer;
use flocker_gossip::model::ServiceSpec;
use flocker_records::{lifecycle, local_data};
use flocker_tasks::spawn_blocking;

mod offer;

use super::layout::files;
use super::{count, executor, nodes_of};
use crate::context::Context;
use crate::context::capabilities::{Capability, lacks};
use crate::context::nodes::has_docker;
use crate::context::rpc_client::query_peer;
use crate::rpc::{AddedRequest, LayerAnswer, LayerRequest};
use crate::service::local_data::transfer::{self, LayerError, Outgoing, PASS_TIMEOUT, Purpose};
use crate::state::events::About;
use crate::state::stateless::{self, LocalInstance};
use offer::{Holdings, Offer, Running, offer};

/// The pause before a node is asked again, or a layer is sent again.
const RETRY: Duration = Duration::from_millis(100);
/// After so long the asker computes the shares again.
const ASK_FOR: Duration = Duration::from_secs(1);
/// For so long the last serving instance waits for the one that was moved before it.
const TURN_TIMEOUT: Duration = Duration::from_secs(30);
/// For so long a node tries to deliver what an instance wrote while its successor started.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// For so long it then keeps that.
const UNDELIVERED_GRACE: Duration = Duration::from_secs(7 * 86_400);

/// A node that may have a layer to spare, with its share.
pub(super) type Donor = (StoreId, u16);

/// Whether a service's instances take their files along. Jobs and global services never move.
pub fn applies(service: &ServiceSpec) -> bool {
    service.volume.is_none()
        && service.engine.container().is_some()
        && !service.options().job
        && !service.options().global
}

pub(super) fn definition(cx: &Context, service: ServiceId) -> Option<ServiceSpec> {
    let view = cx.map_view();
    view.service(&service).map(|listed| lifecycle::effective(&view, &listed.spec)).filter(applies)
}

/// Stops an outdated instance here whose data the next one is to have, as in a restart. Returns whether it did. An
/// update has another layer key, and an instance without data serves until its successor is ready. The caller holds
/// the service's layer lock.
pub(super) async fn make_way(cx: &Context, service: &ServiceSpec) -> std::io::Result<bool> {
    let wanted = stateless::definition(&cx.map_view(), service);
    let mut outdated = instances(cx, service.id);
    outdated.retain(|(_, own)| own.definition != wanted && !own.ends);
    if outdated.is_empty() {
        return Ok(false);
    }
    let mut predecessor = None;
    let mut blank = Vec::new();
    for layer in transfer::list(cx, service).await? {
        let has_data = transfer::survey(&layer).await?.has_data;
        match layer.instance {
            Some(id) if has_data && outdated.iter().any(|(own, _)| *own == id) => {
                predecessor = Some(id);
            }
            None if !has_data => blank.push(layer),
            _ => {}
        }
    }
    let Some(predecessor) = predecessor else { return Ok(false) };
    // The next start could take one of these instead.
    for layer in &blank {
        transfer::discard(cx, service.id, layer).await;
    }
    stop(cx, service.id, predecessor).await
}

/// Gets the layer for an instance that is about to start, if a donor has one. Returns whether it may start. The
/// caller holds the service's layer lock.
pub(super) async fn fetch(
    cx: &Context,
    service: &ServiceSpec,
    donors: &[Donor],
) -> Result<bool, ApiError> {
    let own = transfer::list(cx, service).await;
    let own = own.map_err(|error| LayerError::from(error).of_service(&service.name))?;
    let has_layer = own.iter().any(|layer| layer.instance.is_none());
    if has_layer && local_data::path(&cx.map_view(), service.id, cx.me).is_some() {
        // A database returns from a failover. What its substitute has begun must not be mixed with it.
        return Ok(true);
    }
    ask(cx, service.id, donors, !has_layer).await
}

/// Returns whether the donors have answered for good.
pub(super) async fn ask(
    cx: &Context,
    service: ServiceId,
    donors: &[Donor],
    needs_layer: bool,
) -> Result<bool, ApiError> {
    let began = cx.now();
    for &(donor, share) in donors {
        let request = LayerRequest { service, to: cx.me, share, needs_layer };
        loop {
            match ask_one(cx, donor, request).await? {
                LayerAnswer::Nothing => break,
                LayerAnswer::Sent | LayerAnswer::Follows => return Ok(true),
                LayerAnswer::Later if cx.now() - began >= ASK_FOR => return Ok(false),
                LayerAnswer::Later => tokio::time::sleep(RETRY).await,
            }
        }
    }
    Ok(true)
}

async fn ask_one(
    cx: &Context,
    donor: StoreId,
    request: LayerRequest,
) -> Result<LayerAnswer, ApiError> {
    let request = AddedRequest::HandOverLayer(request);
    let incarnation = cx.incarnation_of(donor);
    let mut members = cx.members.clone();
    let gone = async {
        while incarnation.is_some()
            && cx.incarnation_of(donor) == incarnation
            && members.changed().await.is_ok()
        {}
    };
    let answer = tokio::select! {
        answer = query_peer(cx, donor, &request, PASS_TIMEOUT * 3) => answer,
        () = gone => None,
    };
    answer.unwrap_or(Ok(if cx.is_live(donor) { LayerAnswer::Later } else { LayerAnswer::Nothing }))
}

/// Answers a node that is about to start an instance.
pub async fn answer(cx: &Context, request: LayerRequest) -> Result<LayerAnswer, ApiError> {
    // If the instance has ended because Docker has failed here, the new one is a failover.
    let runs = instances(cx, request.service).iter().any(|(_, own)| own.place.is_some());
    let service = definition(cx, request.service).filter(|_| runs || cx.docker.answers());
    let Some(service) = service else { return Ok(LayerAnswer::Nothing) };
    let answered = Box::pin(hand_over(cx, &service, request)).await;
    let answered = answered.map_err(|error| error.of_service(&service.name));
    let failure = answered.as_ref().err().map(|error| error.message.clone());
    cx.services.stateless.note_handover_failure(service.id, failure);
    answered
}

async fn hand_over(
    cx: &Context,
    service: &ServiceSpec,
    request: LayerRequest,
) -> Result<LayerAnswer, LayerError> {
    // An instance with files may be one that stays.
    if files::find(cx, service).await? {
        return Ok(LayerAnswer::Later);
    }
    // Two nodes may ask each other, so neither waits for its lock.
    let lock = cx.services.stateless.layer_lock(service.id).try_lock_owned();
    let (holdings, layers) = holdings(cx, service).await?;
    let instance = match offer(&holdings, request.to, request.share) {
        Offer::Nothing => return Ok(LayerAnswer::Nothing),
        _ if !request.needs_layer && holdings.running.len() <= usize::from(request.share) => {
            return Ok(LayerAnswer::Nothing);
        }
        Offer::IdleLayer if lock.is_ok() => None,
        Offer::Instance(id) if lock.is_ok() => Some(id),
        _ => return Ok(LayerAnswer::Later),
    };
    let Some(layer) = layers.iter().rfind(|layer| layer.instance == instance) else {
        return Ok(LayerAnswer::Later);
    };
    let Some(survey) = transfer::admit(cx, service.id, layer).await? else {
        return Ok(LayerAnswer::Nothing);
    };
    if let Some(id) = instance {
        if !survey.has_data || !request.needs_layer {
            let is_noted = change(cx, id, |own| own.successor = Some(request.to));
            if is_noted && request.needs_layer && survey.size.entries > 0 {
                // Its directories have owners and modes. They do not hold up a move that has no file to lose.
                let sent = (layer, survey.size);
                let copy = Outgoing::open(cx, request.to, service, sent, Purpose::StartBeside);
                if let Err(error) = async { copy.await?.finish(cx).await }.await {
                    tracing::info!(service = %service.name, %error, "cannot copy an instance's directories");
                }
            }
            return Ok(if is_noted { LayerAnswer::Follows } else { LayerAnswer::Later });
        }
        if must_wait_for_turn(cx, service) {
            return Ok(LayerAnswer::Later);
        }
    }
    let sent = (layer, survey.size);
    let mut copy = Outgoing::open(cx, request.to, service, sent, Purpose::Start).await?;
    if instance.is_some() {
        copy.pre_copy(cx, survey.size).await?;
    }
    if !is_surplus(cx, service, layer, request).await? {
        return Ok(LayerAnswer::Later);
    }
    if let Some(id) = instance
        && !stop(cx, service.id, id).await?
    {
        return Ok(LayerAnswer::Later);
    }
    copy.finish(cx).await?;
    locked(&cx.services.stateless.state).handed_over.insert(service.id, cx.now());
    transfer::discard(cx, service.id, layer).await;
    tracing::info!(service = %service.name, to = %cx.name_of(request.to), "moved an instance's files");
    Ok(LayerAnswer::Sent)
}

async fn holdings(
    cx: &Context,
    service: &ServiceSpec,
) -> Result<(Holdings, Vec<Layer>), LayerError> {
    // Before and after the list, so that an instance which starts or ends meanwhile is seen as changing.
    let before = instances(cx, service.id);
    let layers = transfer::list(cx, service).await?;
    let after = instances(cx, service.id);
    let wanted = stateless::definition(&cx.map_view(), service);
    let mut holdings = Holdings {
        share: cx.services.stateless.share(service.id).map(|share| share.own),
        idle: layers.iter().filter(|layer| layer.instance.is_none()).count(),
        ..Holdings::default()
    };
    for (id, own) in after.iter().filter(|(_, own)| !own.awaits_layer) {
        let has_layer = layers.iter().any(|layer| layer.instance == Some(*id));
        let is_steady =
            own.place.is_some() && !own.ends && before.iter().any(|(_, it)| it.pid == own.pid);
        if has_layer && is_steady {
            let running = Running { id: *id, is_ready: own.is_ready(), successor: own.successor };
            holdings.running.push(running);
        } else if !is_steady && (has_layer || own.definition == wanted) {
            holdings.changing += 1;
        }
    }
    let is_unknown = |id: &ServiceId| after.iter().all(|(own, _)| own != id);
    holdings.changing +=
        layers.iter().filter_map(|layer| layer.instance).filter(is_unknown).count();
    Ok((holdings, layers))
}

/// Whether the layer is still the one to go: a drain may have been cancelled, or the instance restarted.
async fn is_surplus(
    cx: &Context,
    service: &ServiceSpec,
    layer: &Layer,
    request: LayerRequest,
) -> Result<bool, LayerError> {
    let (holdings, layers) = holdings(cx, service).await?;
    let expected = layer.instance.map_or(Offer::IdleLayer, Offer::Instance);
    Ok(offer(&holdings, request.to, request.share) == expected
        && layers.iter().any(|now| now.is_same(layer) && now.instance == layer.instance))
}

fn instances(cx: &Context, service: ServiceId) -> Vec<(ServiceId, LocalInstance)> {
    let state = locked(&cx.services.stateless.state);
    let own = state.own.iter().filter(|(_, own)| own.service == service);
    own.map(|(id, own)| (*id, *own)).collect()
}

/// Returns false if the instance is ending or gone.
fn change(cx: &Context, id: ServiceId, change: impl FnOnce(&mut LocalInstance)) -> bool {
    let mut state = locked(&cx.services.stateless.state);
    state.own.get_mut(&id).filter(|own| !own.ends).map(change).is_some()
}

/// A service with several instances keeps one that serves.
fn must_wait_for_turn(cx: &Context, service: &ServiceSpec) -> bool {
    let last = locked(&cx.services.stateless.state).handed_over.get(&service.id).copied();
    service.instances > 1
        && last.is_some_and(|at| cx.now().saturating_since(at) < TURN_TIMEOUT)
        && count(cx, service.id, stateless::definition(&cx.map_view(), service)).serving <= 1
}

/// Returns false if something else is stopping the instance.
async fn stop(cx: &Context, service: ServiceId, id: ServiceId) -> std::io::Result<bool> {
    let is_marked = change(cx, id, |own| {
        own.ends = true;
        own.successor = None;
    });
    if is_marked {
        cx.services.stateless.note_idle_layer(service, cx.now());
        Box::pin(executor::stop(cx, id)).await.map_err(std::io::Error::other)?;
    }
    Ok(is_marked)
}

/// The layer of an instance whose successor has started without it.
pub(super) struct Remainder {
    service: ServiceSpec,
    layer: Layer,
    successor: StoreId,
}

impl Remainder {
    /// The instance must still run: only then can its mount points be told from its files.
    pub(super) async fn of(cx: &Context, id: ServiceId, own: LocalInstance) -> Option<Self> {
        let successor = own.successor?;
        let service = definition(cx, own.service)?;
        let layers = transfer::list(cx, &service).await.ok()?;
        let layer = layers.into_iter().find(|layer| layer.instance == Some(id))?;
        Some(Self { service, layer, successor })
    }

    /// Sends its data, if it has any. The instance must have ended.
    pub(super) async fn deliver(self, cx: &Context) {
        let Self { service, layer, .. } = &self;
        let began = cx.now();
        let outcome = loop {
            match self.send(cx).await {
                Err(_) if cx.now() - began < DELIVERY_TIMEOUT => {
                    tokio::time::sleep(RETRY * 10).await;
                }
                outcome => break outcome,
            }
        };
        let Err(error) = outcome else { return transfer::discard(cx, service.id, layer).await };
        locked(&cx.services.kept_layers).insert(service.id, cx.now() + UNDELIVERED_GRACE);
        let text = format!("{}; they stay on {}", error.of_service(&service.name).message, cx.name);
        cx.events.add(
            cx.clock.wall(),
            "placement.blocked",
            About::Service(service.name.as_str()),
            text,
        );
    }

    async fn send(&self, cx: &Context) -> Result<(), LayerError> {
        let survey = transfer::survey(&self.layer).await?;
        if !survey.has_data {
            return Ok(());
        }
        let mut nodes = nodes_of(cx, self.service.id);
        nodes.retain(|node| *node != cx.me);
        let to = nodes.into_iter().min_by_key(|node| *node != self.successor);
        let sent = (&self.layer, survey.size);
        let to = to.unwrap_or(self.successor);
        Outgoing::open(cx, to, &self.service, sent, Purpose::Restart).await?.finish(cx).await
    }
}

/// Stops the newest instance here, and merges its layer into one that has arrived late. Where both have a file, the
/// predecessor's stands. The caller holds the service's layer lock, so the next start gets the result.
pub(crate) async fn restart_with(cx: &Arc<Context>, service: ServiceId, arrived: &Layer) {
    let Some(service) = definition(cx, service) else { return };
    let merged = async {
        let layers = transfer::list(cx, &service).await?;
        let running = cx.engine.instances().await;
        let started = |layer: &Layer| {
            running.iter().find(|it| Some(it.service) == layer.instance).map(|it| it.started)
        };
        let Some(own) = layers.into_iter().max_by_key(started) else { return Ok(()) };
        let Some(id) = own.instance else { return Ok(()) };
        if stop(cx, service.id, id).await? {
            let arrived = arrived.clone();
            let absorbed = own.clone();
            for directory in spawn_blocking(move || arrived.absorb(&absorbed)).await?? {
                let text = format!(
                    "two instances of {} wrote to the same file in {} during a move: only the older one's files there were kept",
                    service.name,
                    directory.display()
                );
                cx.events.add(
                    cx.clock.wall(),
                    "placement.moved",
                    About::Service(service.name.as_str()),
                    text,
                );
            }
            transfer::discard(cx, service.id, &own).await;
        }
        std::io::Result::Ok(())
    };
    if let Err(error) = merged.await {
        tracing::warn!(service = %service.name, %error, "cannot merge the files of two instances");
    }
}

/// Discards the idle layers of a service that has all its instances, as Compose does when it scales down.
pub(crate) async fn discard_spare(cx: &Context, service: ServiceId) -> Result<(), LayerError> {
    let Some(spec) = definition(cx, service).filter(|spec| cx.is_active(spec)) else {
        return Ok(());
    };
    let Ok(_lock) = cx.services.stateless.layer_lock(service).try_lock_owned() else {
        return Ok(());
    };
    let (holdings, layers) = holdings(cx, &spec).await?;
    let is_complete = cx.services.stateless.share(service).is_some_and(|share| {
        share.own > 0 && !share.is_awaited && holdings.running.len() >= usize::from(share.own)
    });
    if is_complete && holdings.changing == 0 {
        for layer in layers.iter().filter(|layer| layer.instance.is_none()) {
            transfer::discard(cx, service, layer).await;
        }
    }
    Ok(())
}

/// Whether another node has yet to fetch a layer with data from this one.
pub(super) async fn is_awaited(cx: &Context) -> bool {
    let shares = locked(&cx.services.stateless.state).shares.clone();
    for (service, share) in shares {
        if cx.services.stateless.layer_lock(service).try_lock().is_err() {
            return true;
        }
        let service = definition(cx, service).filter(|it| share.is_awaited && cx.is_active(it));
        let Some(service) = service else { continue };
        for layer in transfer::list(cx, &service).await.unwrap_or_default() {
            if transfer::survey(&layer).await.is_ok_and(|survey| survey.has_data) {
                return true;
            }
        }
    }
    false
}

/// The services that do not run, and whose files have yet to leave this node.
pub fn stranded(cx: &Context) -> Vec<ServiceId> {
    let idle = {
        let state = locked(&cx.services.stateless.state);
        let must_leave = |service: &&ServiceId| {
            state.shares.get(*service).is_none_or(|share| share.own == 0 && share.is_awaited)
        };
        state.idle_layers.keys().filter(must_leave).copied().collect::<Vec<_>>()
    };
    idle.into_iter().filter(|service| definition(cx, *service).is_some()).collect()
}

/// Refuses to move a service that has too much outside volumes on this node, or any data while its successor may
/// start on a node that would not ask for that.
pub(crate) async fn check(cx: &Context, service: &ServiceSpec) -> Result<(), ApiError> {
    let is_old = |node: &StoreId| lacks(cx, *node, Capability::Keeping) && has_docker(cx, *node);
    let old = cx.live_peers().into_iter().find(is_old);
    let admitted = async {
        for layer in transfer::list(cx, service).await? {
            let survey = transfer::admit(cx, service.id, &layer).await?;
            if let Some(old) = old.filter(|_| survey.is_some_and(|survey| survey.has_data)) {
                return Err(LayerError::OldRelease(cx.name_of(old)));
            }
        }
        Ok::<_, LayerError>(())
    };
    admitted.await.map_err(|error| error.of_service(&service.name))
}
