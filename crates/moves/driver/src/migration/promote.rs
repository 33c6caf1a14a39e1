//! Manual failover: makes a replica the master on the operator's request, with a quorum or by
//! force. Forcing requires the name of the node that is gone.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flocker_agent::context::capabilities::{Capability, lacks};
use flocker_agent::context::rpc_client::call_peer;
use flocker_agent::context::{Context, lookup};
use flocker_agent::rpc::{AddedRequest, Reply, Request};
use flocker_agent::service::{gate, pairs};
use flocker_agent::state::events::About;
use flocker_agent::state::gate::Intent;
use flocker_agent::volume::emptying;
use flocker_api::{ApiError, ErrorCode, PromoteRequest, Promoted};
use flocker_base::{Epoch, Name, StoreId};
use flocker_gossip::lease::{CampaignFailure, LeaseError, MOST_VOTERS};
use flocker_gossip::model::{Placement, VolumeSpec, Voters};

use super::depose;
use super::pinned::{self, EmptyPaths};

/// How long the answer may wait for the service to serve here.
const SERVE_TIMEOUT: Duration = Duration::from_secs(15);
/// Time for the new master's announcement to reach the node that has forwarded the request.
const ANNOUNCEMENT_TIMEOUT: Duration = Duration::from_secs(3);
/// Time for another node to do all of it.
pub(super) const RPC_TIMEOUT: Duration = Duration::from_secs(50);

/// Promotes here, or has the node that is named do it.
pub async fn run(cx: &Arc<Context>, request: PromoteRequest) -> Result<Promoted, ApiError> {
    run_with(cx, request, EmptyPaths::Refuse).await
}

pub async fn run_with(
    cx: &Arc<Context>,
    request: PromoteRequest,
    empty: EmptyPaths,
) -> Result<Promoted, ApiError> {
    lookup::require_member(cx)?;
    let view = cx.map_view();
    let Some(node) = &request.node else { return here_with(cx, request, empty).await };
    let known = view.node_named(node).map(|found| found.spec.store);
    let store = known.ok_or_else(|| {
        ApiError::not_found(format!("there is no node {node}")).hint("list them: flocker node ls")
    })?;
    if store == cx.me {
        return here_with(cx, request, empty).await;
    }
    let id = lookup::volume_named(&view, &request.volume).map(|volume| volume.spec.id);
    let request = PromoteRequest { node: None, ..request };
    // A node of release 0.4 checks no host path, and knows only the plain request.
    let checks_paths = !lacks(cx, store, Capability::HostPaths);
    let reply = if checks_paths && empty == EmptyPaths::Allow {
        call_peer(cx, store, &AddedRequest::PromoteAllowingEmpty(request), RPC_TIMEOUT).await
    } else {
        let volume = lookup::volume_named(&view, &request.volume);
        if let Some(volume) = volume.filter(|_| !checks_paths && empty == EmptyPaths::Refuse) {
            Box::pin(pinned::check_promotion(cx, volume, store)).await?;
        }
        call_peer(cx, store, &Request::Promote(request), RPC_TIMEOUT).await
    };
    match reply? {
        Reply::Promoted(promoted) => {
            // The caller's next command is planned with this node's map.
            let is_known = || cx.placement(id?).filter(|placement| placement.holder == store);
            cx.map_changes().until(ANNOUNCEMENT_TIMEOUT, is_known).await;
            Ok(promoted)
        }
        other => Err(ApiError::internal(format!("unexpected response: {other:?}"))),
    }
}

/// Promotes this node's copy.
pub async fn here(cx: &Arc<Context>, request: PromoteRequest) -> Result<Promoted, ApiError> {
    here_with(cx, request, EmptyPaths::Refuse).await
}

pub async fn here_with(
    cx: &Arc<Context>,
    request: PromoteRequest,
    empty: EmptyPaths,
) -> Result<Promoted, ApiError> {
    lookup::require_member(cx)?;
    let view = cx.map_view();
    let named = lookup::volume_named(&view, &request.volume)
        .or_else(|| view.volume(&request.volume.as_str().parse().ok()?));
    let name = named.map_or(&request.volume, |found| &found.spec.name);
    let volume = named.map(|found| found.spec.clone()).ok_or_else(|| {
        ApiError::not_found(format!("there is no volume {name}"))
            .hint("list them: flocker volume ls")
    })?;
    let placement = cx.placement(volume.id);
    if empty == EmptyPaths::Refuse {
        Box::pin(pinned::check_promotion(cx, &volume, cx.me)).await?;
    }
    Box::pin(pinned::fetch_replica(cx, &volume)).await?;
    has_copy(cx, &volume, placement.as_ref())?;
    let voters = match &request.gone {
        Some(gone) => Some(voters(cx, &volume, placement.as_ref(), gone)?),
        None => None,
    };
    gate::check(cx, Intent::Promote, volume.id)?;
    let last = depose::last_node(cx, &volume);
    if last != cx.me && (voters.is_some() || !cx.is_live(last)) {
        Box::pin(pairs::keep_replicas(cx, volume.id)).await?;
    }
    let voters = match voters {
        None => Box::pin(depose::prepare(cx, &volume)).await?,
        named => named,
    };
    let forced = voters.is_some();
    tracing::warn!(
        volume = %name,
        forced,
        gone = ?request.gone,
        "promotion of this replica was requested"
    );
    let _acceptance =
        cx.volumes.presence.loss(volume.id).map(|_| cx.volumes.presence.accept(volume.id));
    let outcome = match (&voters, &request.gone) {
        (Some(voters), None) => Box::pin(depose::force(cx, volume.id, voters)).await,
        _ => Box::pin(cx.leases.promote(volume.id, voters.clone())).await,
    };
    let epoch = outcome.map_err(|why| refused(cx, &request, &why))?;
    tell(cx, &request, epoch, forced);
    cx.wake.for_volume(volume.id);
    let is_whole = || cx.volumes.presence.loss(volume.id).is_none().then_some(());
    if cx.local_changes().until(SERVE_TIMEOUT, is_whole).await.is_none() {
        let text =
            format!("volume {name} was not promoted: {} cannot use what is left of it", cx.name);
        return Err(ApiError::internal(text).hint("see flocker status, and that node's log"));
    }
    let service = cx.service_of(volume.id);
    let mut serving = None;
    if let Some(service) = service {
        let served = cx.until_serving_here(volume.id, SERVE_TIMEOUT).await;
        serving = served.is_some().then_some(service.name);
    }
    let names = |voters: Voters| voters.iter().map(|store| cx.name_of(*store)).collect();
    Ok(Promoted {
        volume: request.volume,
        node: cx.name.clone(),
        epoch,
        forced,
        voters: voters.map(names).unwrap_or_default(),
        serving,
    })
}

fn tell(cx: &Context, request: &PromoteRequest, epoch: Epoch, forced: bool) {
    let how = if forced { " (forced, with a new set of voters)" } else { "" };
    let text = format!(
        "{} is master of volume {} in epoch {epoch}{how}: promoted manually",
        cx.name, request.volume
    );
    cx.events.add(cx.clock.wall(), "volume.promoted", About::Volume(request.volume.as_str()), text);
}

fn has_copy(
    cx: &Context,
    volume: &VolumeSpec,
    placement: Option<&Placement>,
) -> Result<(), ApiError> {
    if cx.replicator.head(volume.id).is_some()
        || cx.holds(volume.id).is_some()
        || emptying::needs_no_data(cx, volume.id)
    {
        return Ok(());
    }
    let replicas = placement.map_or(&volume.birth.replicas, |p| &p.replicas);
    let with: Vec<String> = replicas
        .iter()
        .filter(|store| **store != cx.me && cx.is_live(**store))
        .map(|store| cx.name_of(*store).to_string())
        .collect();
    let error = ApiError::new(
        ErrorCode::CannotPlace,
        format!("{} has no replica of volume {}", cx.name, volume.name),
    );
    Err(match with.first() {
        Some(first) => error.hint(format!(
            "choose one of {}: --node {first}; see flocker volume ls",
            with.join(", ")
        )),
        None => error.hint("no live node is known to have one: see flocker volume ls"),
    })
}

/// The voters to go on with by force: this node and those that live and may have a copy, who is gone not
/// among them. That is the former master; of a volume that this node led last, a voter that it lost.
fn voters(
    cx: &Context,
    volume: &VolumeSpec,
    placement: Option<&Placement>,
    gone: &Name,
) -> Result<Voters, ApiError> {
    let (replicas, former) = match placement {
        Some(placed) => (&placed.replicas, placed.voters.members()),
        None => (&volume.birth.replicas, volume.birth.voters.iter().copied().collect()),
    };
    let master = placement.map_or(volume.birth.master, |placed| placed.holder);
    let lost = match missed(cx.me, master, &former, |store| cx.is_live(store)) {
        Missed::Master(master) => vec![master],
        Missed::Voters(voters) => voters,
    };
    let named = lost.iter().copied().find(|store| cx.name_of(*store) == *gone);
    if let Some(gone) = named {
        return Ok(chosen(cx.me, gone, replicas, &former, |store| cx.is_live(store)).into());
    }
    let name = &volume.name;
    let Some(first) = lost.first().map(|store| cx.name_of(*store)) else {
        let text = format!("{} was the last master of {name}, and all its voters are up", cx.name);
        return Err(ApiError::new(ErrorCode::Usage, text).hint("omit --force"));
    };
    let text = if master == cx.me {
        format!("{gone} is not an unreachable voter of {name}")
    } else {
        format!("the last known master of {name} is {first}, not {gone}")
    };
    Err(ApiError::new(ErrorCode::Usage, text)
        .hint(format!("make sure that {first} is powered off, then use: --force --gone {first}")))
}

/// Whose absence keeps a volume from having a master by election.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Missed {
    /// Its last master.
    Master(StoreId),
    /// Voters, of a volume that the node which is asked led last.
    Voters(Vec<StoreId>),
}

/// Whom a person has to name as gone to promote the copy on `at` by force.
pub(crate) fn missed(
    at: StoreId,
    master: StoreId,
    voters: &BTreeSet<StoreId>,
    lives: impl Fn(StoreId) -> bool,
) -> Missed {
    if master != at {
        return Missed::Master(master);
    }
    Missed::Voters(voters.iter().copied().filter(|store| *store != at && !lives(*store)).collect())
}

/// An odd number of them, replicas first.
fn chosen(
    me: StoreId,
    gone: StoreId,
    replicas: &[StoreId],
    former: &BTreeSet<StoreId>,
    lives: impl Fn(StoreId) -> bool,
) -> BTreeSet<StoreId> {
    let mut all = vec![me];
    for store in replicas.iter().chain(former).copied() {
        if !all.contains(&store) && store != gone && lives(store) {
            all.push(store);
        }
    }
    let most = if all.len().is_multiple_of(2) { all.len() - 1 } else { all.len() };
    all.truncate(most.min(MOST_VOTERS));
    all.into_iter().collect()
}

/// Whom to name as gone to promote this node's copy by force.
fn gone(cx: &Context, volume: &Name) -> Option<String> {
    let spec = cx.map_view().volume_named(volume).map(|found| found.spec.clone())?;
    let placement = cx.placement(spec.id)?;
    let lives = |store| cx.is_live(store);
    match missed(cx.me, placement.holder, &placement.voters.members(), lives) {
        Missed::Master(master) => Some(cx.name_of(master).to_string()),
        Missed::Voters(voters) => voters.first().map(|store| cx.name_of(*store).to_string()),
    }
}

fn refused(cx: &Context, request: &PromoteRequest, why: &LeaseError) -> ApiError {
    let volume = &request.volume;
    let LeaseError::NotPromoted { why, .. } = why else {
        return ApiError::internal(format!("volume {volume} was not promoted: {why}"))
            .hint("try again in a moment");
    };
    let named = |stores: &[StoreId]| {
        let names: Vec<_> = stores.iter().map(|s| cx.name_of(*s).to_string()).collect();
        names.join(", ")
    };
    match why {
        CampaignFailure::Held { holder, epoch } => {
            let holder = cx.name_of(*holder);
            let text = format!(
                "volume {volume} was not promoted: {holder} holds the lease in epoch {epoch}, \
                 and a reachable voter still honors it"
            );
            ApiError::new(ErrorCode::Fenced, text).hint(format!(
                "if {holder} is up, use flocker move; if it has just failed, try again in a few \
                 seconds when its lease has expired"
            ))
        }
        CampaignFailure::NoQuorum { missing } => {
            let text = format!(
                "volume {volume} was not promoted: too few voters are responding; missing: {}",
                named(missing)
            );
            let gone = gone(cx, volume).unwrap_or_else(|| "MASTER".to_owned());
            ApiError::new(ErrorCode::Fenced, text).hint(format!(
                "restart one of them; if {gone} is permanently lost and you accept losing its \
                 unreplicated writes: flocker volume promote {volume} --force --gone {gone}"
            ))
        }
        other => {
            ApiError::new(ErrorCode::Fenced, format!("volume {volume} was not promoted: {other}"))
                .hint("see flocker status")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn store(id: u8) -> StoreId {
        StoreId::from_bytes([id; 16])
    }

    #[test]
    fn an_odd_number_votes_and_neither_the_former_master_nor_who_is_down_is_among_them() {
        let ids = |ids: &[u8]| ids.iter().map(|id| store(*id)).collect::<Vec<_>>();
        let cases: [(&[u8], &[u8], &[u8], &[u8]); 5] = [
            // replicas, former voters, who is down, the voters then
            (&[1, 2], &[1], &[], &[2]),
            (&[1, 2, 3], &[1, 2, 3], &[], &[2]),
            (&[1, 2, 3], &[1, 3, 4], &[], &[2, 3, 4]),
            (&[1, 2, 3, 4, 5, 6, 7, 8], &[9], &[3], &[2, 4, 5, 6, 7]),
            (&[1, 2, 3, 4], &[1, 2, 3], &[3, 4], &[2]),
        ];
        for (replicas, former, down, expected) in cases {
            let (replicas, former) = (ids(replicas), ids(former).into_iter().collect());
            let lives = |store: StoreId| !down.contains(&store.as_bytes()[0]);
            let voters = chosen(store(2), store(1), &replicas, &former, lives);
            assert_eq!(voters.into_iter().collect::<Vec<_>>(), ids(expected), "{replicas:?}");
        }
    }

    #[test]
    fn who_led_last_names_a_lost_voter_and_everybody_else_the_master() {
        let voters: BTreeSet<StoreId> = [1, 2, 3].map(store).into();
        let alone = |at: StoreId| move |store: StoreId| store == at;
        assert_eq!(missed(store(2), store(1), &voters, alone(store(2))), Missed::Master(store(1)));
        let lost = Missed::Voters(vec![store(2), store(3)]);
        assert_eq!(missed(store(1), store(1), &voters, alone(store(1))), lost);
        assert_eq!(missed(store(1), store(1), &voters, |_| true), Missed::Voters(Vec::new()));
    }
}
