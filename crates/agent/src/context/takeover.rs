//! Collects the facts for [`can_take_over`], about this node and about its peers.

use std::sync::atomic::Ordering::Relaxed;

use flocker_api::{ApiError, ErrorCode};
use flocker_base::{StoreId, VolumeId};
use flocker_gossip::map::MapView;
use flocker_gossip::model::{ContainerSpec, Failover};
use flocker_placement::takeover::{
    Contender, Freshness, MissingImage, NodeCondition, Obstacle, Occasion, VolumeCondition,
    can_take_over,
};
use flocker_records::shared_storage;

use super::Context;
use super::host_paths::read_only::{all_lack_files, lacks_files};
use super::nodes::has_docker;

/// This node's condition.
pub fn own_condition(cx: &Context) -> NodeCondition {
    NodeCondition { disk_full: !cx.map.has_room(), ..known_condition(cx) }
}

/// The part of it that takes no system call.
fn known_condition(cx: &Context) -> NodeCondition {
    NodeCondition {
        restored: cx.leases.is_condemned(),
        stopping: cx.shutting_down.load(Relaxed),
        disk_full: false,
        fault: cx.health.fault(),
        docker_down: !cx.docker.answered_last(),
    }
}

/// The containers that are to run with a volume.
fn containers(view: &MapView, volume: VolumeId) -> impl Iterator<Item = &ContainerSpec> {
    let wanted = view.services_with(volume).filter(|service| !service.spec.stopped);
    wanted.filter_map(|service| service.spec.engine.container())
}

/// This node's condition for one volume.
pub(crate) fn volume_condition(cx: &Context, volume: VolumeId) -> VolumeCondition {
    let (view, now) = (cx.map_view(), cx.now());
    let abstains_until =
        cx.health.abstentions.until(volume, now).filter(|_| !is_only_choice(cx, volume));
    VolumeCondition {
        abstains_for: abstains_until.map(|until| until.saturating_since(now).as_secs() + 1),
        needs_docker: containers(&view, volume).next().is_some(),
        missing_image: containers(&view, volume).find_map(|it| {
            let missing = cx.images.missing(&it.pinned_image())?;
            Some(MissingImage { name: it.image.clone(), ..missing })
        }),
    }
}

/// Whether no other node has the volume or could take it, so that abstaining would only keep it down.
fn is_only_choice(cx: &Context, volume: VolumeId) -> bool {
    cx.placement(volume).is_some_and(|placement| {
        let mut peers =
            placement.replicas.iter().filter(|peer| **peer != cx.me && cx.is_live(**peer));
        !peers.any(|peer| *peer == placement.holder || peer_can_receive(cx, volume, *peer))
    })
}

/// Whether this node does not campaign for a volume. The voters judge its replica.
pub fn abstains(cx: &Context, volume: VolumeId, disk_full: bool) -> bool {
    let mut node = NodeCondition { disk_full, ..known_condition(cx) };
    // A master that is shutting down reclaims a release that nobody took up, which frees the voters.
    node.stopping &= cx.map_view().placement(&volume).is_none_or(|it| it.holder != cx.me);
    own_obstacle(cx, volume, &node).is_some_and(|obstacle| !obstacle.only_delays_campaign())
        || (all_lack_files(cx, volume)
            && cx.placement(volume).is_some_and(|placed| placed.holder != cx.me))
}

/// Whether this node lets all other replicas campaign first, because it could not start a service.
pub(crate) fn campaigns_last(cx: &Context, volume: VolumeId) -> bool {
    own_obstacle(cx, volume, &known_condition(cx)).is_some()
        || lacks_shared_storage(cx, volume, cx.me)
        || lacks_files(cx, volume, cx.me)
}

fn own_obstacle(cx: &Context, volume: VolumeId, node: &NodeCondition) -> Option<Obstacle> {
    let condition = volume_condition(cx, volume);
    let occasion = Occasion::Failover(Failover::Auto);
    can_take_over(&Contender::new(Some(node), &condition), occasion).err()
}

/// Whether a peer can take a volume over, as far as membership and the last probe show. Only the
/// peer itself knows its images, its abstentions and the voters that it reaches.
pub(crate) fn peer_can_take_over(
    cx: &Context,
    (volume, store): (VolumeId, StoreId),
    freshness: Freshness,
    occasion: Occasion,
) -> bool {
    let probed = cx.incarnation_of(store).and_then(|it| cx.health.peers.condition(store, it));
    let node = probed.map(|it| NodeCondition { docker_down: !has_docker(cx, store), ..it });
    let needs_docker = containers(&cx.map_view(), volume).next().is_some();
    let condition = VolumeCondition { needs_docker, ..VolumeCondition::default() };
    let contender = Contender {
        freshness,
        in_masters_region: cx.region_of(store).as_ref() == Some(&cx.node.region),
        ..Contender::new(node.as_ref(), &condition)
    };
    can_take_over(&contender, occasion).is_ok()
        && !lacks_shared_storage(cx, volume, store)
        && !lacks_files(cx, volume, store)
}

/// Whether a node has reported that it lacks the shared storage of one of the volume's services.
pub(crate) fn lacks_shared_storage(cx: &Context, volume: VolumeId, store: StoreId) -> bool {
    shared_storage::missing(&cx.map_view(), volume, store).is_some()
}

/// Refuses a move to such a node.
pub fn require_shared_storage(
    cx: &Context,
    volume: VolumeId,
    store: StoreId,
) -> Result<(), ApiError> {
    let Some(why) = shared_storage::missing(&cx.map_view(), volume, store) else { return Ok(()) };
    Err(ApiError::new(ErrorCode::CannotPlace, format!("on node {}, {why}", cx.name_of(store)))
        .hint("make the storage available there, or choose another node"))
}

/// Why a node cannot be handed any volume now, as far as the last probe shows.
pub(crate) fn node_obstacle(cx: &Context, store: StoreId) -> Option<Obstacle> {
    let probed = || cx.incarnation_of(store).and_then(|it| cx.health.peers.condition(store, it));
    let node = if store == cx.me { Some(known_condition(cx)) } else { probed() };
    let any = VolumeCondition::default();
    can_take_over(&Contender::new(node.as_ref(), &any), Occasion::Handover).err()
}

/// Why a node must be given no new volume or replica. A node that has not been probed yet has no such reason.
pub fn lasting_obstacle(cx: &Context, store: StoreId) -> Option<Obstacle> {
    node_obstacle(cx, store).filter(|it| !matches!(it, Obstacle::Unresponsive | Obstacle::Stopping))
}

/// Whether a planned move of the volume to this peer is worth trying.
pub fn peer_can_receive(cx: &Context, volume: VolumeId, store: StoreId) -> bool {
    peer_can_take_over(cx, (volume, store), Freshness::Empty, Occasion::Handover)
}

/// The error with which this node refuses a volume.
pub(crate) fn refusal(cx: &Context, obstacle: &Obstacle) -> ApiError {
    let hint = match obstacle {
        Obstacle::DiskFull => "free some space there, or choose another node",
        Obstacle::NoDocker => "check dockerd there, or choose another node",
        Obstacle::Abstaining(_) => "try again later, or choose another node",
        _ => "choose another node",
    };
    ApiError::new(ErrorCode::CannotPlace, format!("node {} {obstacle}", cx.name)).hint(hint)
}
