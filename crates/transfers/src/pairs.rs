//! Restarts a fixed primary on the data of a read replica, so that both keep the roles that their file gives them.
//!
//! The primary is stopped from before its volume is promoted until the copy is complete. So an interruption leaves
//! only stopped services and named snapshots, and the command can be repeated.

use std::sync::Arc;
use std::time::Duration;

use flocker_agent::admission;
use flocker_agent::catalog::inventory;
use flocker_agent::context::capabilities::{Capability, lacks};
use flocker_agent::context::error::of_map;
use flocker_agent::context::{Context, barrier, lookup, placement};
use flocker_agent::rpc::{AddedRequest, ReplicaAction};
use flocker_agent::service::pairs::{ask, keep_as_precaution, keep_replicas, store, volume_of};
use flocker_agent::state::events::About;
use flocker_agent::state::pairs::{
    BEFORE_RESYNC, Pair, UNFINISHED, is_stop_pending, kept_snapshots,
};
use flocker_agent::state::snapshot_names;
use flocker_api::{ApiError, ErrorCode, Progress, ReplaceRequest, VolumeChanged};
use flocker_base::{StoreId, VolumeId};
use flocker_gossip::map::{Amendment, MapView};
use flocker_gossip::model::ServiceSpec;
use flocker_moves::migration::replace;
use flocker_protocol::pairs::{Copies, CopiesOf, FromReplica, ReplicaState, Role};
use flocker_protocol::with_hint;
use flocker_records::annotations::{PROMOTED_REPLICA, START_EMPTY};
use flocker_releases::lifecycle;
use flocker_snapshots::context::SnapshotContext;
use flocker_snapshots::operations::{self, StepReporter};
use flocker_snapshots::{changed, replica_copy};
use futures_util::future::join_all;
use tokio::sync::mpsc;

/// How long a restarted replica may take to reach its primary before the user is warned.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

fn usage(text: String) -> ApiError {
    ApiError::new(ErrorCode::Usage, text)
}

async fn state_of(cx: &Context, replica: &ServiceSpec) -> ReplicaState {
    let down = ReplicaState { role: Role::Down, ..ReplicaState::default() };
    ask(cx, replica, ReplicaAction::State).await.map_or(down, |answer| answer.state)
}

pub(crate) async fn copies(cx: &Arc<Context>, of: &CopiesOf) -> Result<Copies, ApiError> {
    let volume = match of {
        CopiesOf::Service(name) => volume_of(&lookup::find_service(cx, name)?)?,
        CopiesOf::Volume(name) => lookup::find_volume(cx, name)?.id,
    };
    let view = cx.map_view();
    let replicas =
        Pair::with_primary_on(&view, volume).map(|pair| pair.replicas).unwrap_or_default();
    let asked = Vec::from_iter(replicas.iter().map(|replica| state_of(cx, replica)));
    let states = join_all(asked).await;
    let (catalog, _) = inventory::gather(cx, volume).await;
    let newest = catalog.line.last().map(|newest| newest.info.taken_at);
    Ok(Copies {
        snapshot_age_seconds: newest.map(|at| cx.clock.wall().saturating_since(at).as_secs()),
        replicas: replicas.iter().map(|replica| replica.name.clone()).zip(states).collect(),
    })
}

struct Plan {
    primary: ServiceSpec,
    replica: ServiceSpec,
    volume: VolumeId,
    node: StoreId,
    copies: Copies,
}

async fn plan(cx: &Arc<Context>, request: &FromReplica) -> Result<Plan, ApiError> {
    let primary = lookup::find_service(cx, &request.primary)?;
    let name = &primary.name;
    let volume = volume_of(&primary)?;
    let view = cx.map_view();
    let pair = Pair::with_primary_on(&view, volume).filter(|pair| pair.primary.id == primary.id);
    let pair = pair.ok_or_else(|| {
        usage(format!("{name} is not a fixed primary")).hint("use --empty or --from-snapshot")
    })?;
    let copies = copies(cx, &CopiesOf::Service(name.clone())).await?;
    let chosen = match &request.replica {
        Some(replica) => lookup::find_service(cx, replica)?.name,
        None => copies.freshest().cloned().map_err(|why| {
            usage(format!("{why}: {copies}")).hint("add --replica NAME, or use --from-snapshot")
        })?,
    };
    let replica = pair.replicas.into_iter().find(|replica| replica.name == chosen);
    let replica =
        replica.ok_or_else(|| usage(format!("{chosen} is not a read replica of {name}")))?;
    replica_copy::counterparts(&primary, replica)?;
    let role = copies.replicas.iter().find(|(own, _)| *own == chosen).map(|(_, state)| state.role);
    if role == Some(Role::Down) {
        // A stopped replica can be copied. This fails if its node cannot be asked.
        ask(cx, replica, ReplicaAction::State).await?;
    }
    let is_promoted = role == Some(Role::Promoted);
    if lookup::master(cx, volume).is_ok() && !primary.stopped && !is_promoted {
        return Err(usage(format!(
            "the node of {name} is up, and may have newer data than {chosen}"
        ))
        .hint(format!("to replace that data, stop it first: flocker service stop /{name}")));
    }
    let node = choose_node(cx, &view, request, volume, replica)?;
    Ok(Plan { replica: replica.clone(), primary, volume, node, copies })
}

/// The primary's node if that is up. Otherwise one with its snapshots, which have its configuration.
fn choose_node(
    cx: &Context,
    view: &MapView,
    request: &FromReplica,
    volume: VolumeId,
    replica: &ServiceSpec,
) -> Result<StoreId, ApiError> {
    let master = lookup::master(cx, volume).ok();
    let node = match &request.node {
        Some(name) => {
            let named = view.node_named(name).map(|node| node.store);
            let named =
                named.filter(|node| cx.is_live(*node) && master.is_none_or(|own| own == *node));
            named.ok_or_else(|| {
                usage(format!("{} cannot be replaced on {name}", request.primary))
                    .hint("choose a live node, and its own if that is up")
            })?
        }
        None => {
            let order = placement::takeover_order(cx, volume);
            let holders = cx.placement(volume).into_iter().flat_map(|placed| placed.replicas);
            let best = holders.filter(|node| cx.is_live(*node)).min_by_key(|node| order(*node));
            master.or(best).map_or(lookup::master(cx, volume_of(replica)?), Ok)?
        }
    };
    if lacks(cx, node, Capability::Pairs) {
        return Err(usage(format!("{} runs an older release", cx.name_of(node)))
            .hint("upgrade it, or choose another with --node"));
    }
    Ok(node)
}

pub async fn from_replica(
    cx: &Arc<SnapshotContext>,
    mut request: FromReplica,
    progress: &mpsc::Sender<Progress>,
) -> Result<VolumeChanged, ApiError> {
    let Plan { primary, replica, volume, node, copies } = Box::pin(plan(cx, &request)).await?;
    if request.dry_run {
        let text = format!(
            "{copies}. {} restarts on {} with the data of {}, which is stopped during the copy. Its own data is kept as a branch",
            primary.name,
            cx.name_of(node),
            replica.name
        );
        let volume = operations::spec(cx, volume)?;
        return Ok(VolumeChanged { dry_run: true, ..changed(&volume.name, text) });
    }
    // A project's operation may be waiting for the lost primary, and must not prevent its recovery.
    if lookup::master(cx, volume).is_ok() {
        admission::service(cx, &primary.name).await?;
    }
    request.node = Some(cx.name_of(node));
    let operation = if node == cx.me {
        start(cx, request)
    } else {
        operations::start_on(cx, node, &AddedRequest::FromReplica(request)).await?
    };
    operations::follow(cx, node, operation, progress).await
}

/// Starts the recovery on this node, which is to run the primary.
pub fn start(cx: &Arc<SnapshotContext>, request: FromReplica) -> u64 {
    let shared = Arc::clone(cx);
    cx.snapshot_operations
        .start(move |progress| async move { Box::pin(recover(&shared, &request, progress)).await })
}

async fn recover(
    cx: &Arc<Context>,
    request: &FromReplica,
    progress: mpsc::Sender<Progress>,
) -> Result<VolumeChanged, ApiError> {
    let steps = StepReporter::new(cx, progress);
    let id = volume_of(&lookup::find_service(cx, &request.primary)?)?;
    // A second recovery would copy over the writes that follow the first.
    let Some(_only) = cx.volumes.locks.begin_recovery(id) else {
        return Err(ApiError::new(
            ErrorCode::Busy,
            format!("{} is being replaced", request.primary),
        ));
    };
    let plan = Box::pin(plan(cx, request)).await?;
    let Plan { primary, replica, .. } = &plan;
    let replica_volume = volume_of(replica)?;
    let kept_before = kept_snapshots(&cx.map_view(), replica_volume);
    steps.step("fence", "keeping the replica's data, and stopping the primary");
    Box::pin(take_stopped(cx, &plan)).await?;
    mark_unfinished(cx, replica_volume, &kept_before)?;
    let repeat = format!(
        "do not start {0} on its older data, but repeat: flocker service replace /{0} --from-replica --replica /{1}",
        primary.name, replica.name
    );
    steps.step("copy", "stopping the replica, and copying its data");
    let kept = Box::pin(copy(cx, &plan)).await.map_err(|error| with_hint(error, &repeat))?;

    // The primary now has all that the replica had.
    let view = cx.map_view();
    let mut obsolete = kept_snapshots(&view, replica_volume);
    obsolete.retain(|name| name != UNFINISHED && !kept_before.contains(name));
    let mut changes =
        Vec::from_iter(obsolete.iter().map(|name| snapshot_names::remove(replica_volume, name)));
    let marked = Pair::of(&view, primary).map(|pair| pair.unfinished(&view)).unwrap_or_default();
    changes.extend(marked.into_iter().map(|volume| snapshot_names::remove(volume, UNFINISHED)));
    changes.push(PROMOTED_REPLICA.set(&replica.id, &false));
    changes
        .extend(START_EMPTY.contains(&view, &primary.id).then(|| START_EMPTY.remove(&primary.id)));
    store(cx, &changes)?;
    barrier::catch_up(cx).await;

    steps.step("start", "starting the primary, and then the replica");
    let rest = format!(
        "the data was copied; once the primary runs: flocker service start /{}",
        replica.name
    );
    for service in [primary, replica] {
        set_stopped(cx, service, false).await.map_err(|error| with_hint(error, &rest))?;
    }
    let mut text =
        format!("{} runs on {} with the data of {}", primary.name, cx.name, replica.name);
    text.extend(
        kept.iter().map(|branch| format!("; its previous data is kept as branch {branch}")),
    );
    cx.events.add(
        cx.clock.wall(),
        "service.replaced",
        About::Service(primary.name.as_str()),
        text.clone(),
    );
    let warnings = Vec::from_iter(await_rejoin(cx, replica).await);
    Ok(VolumeChanged { kept, warnings, ..changed(&operations::spec(cx, id)?.name, text) })
}

/// Gives the name [`UNFINISHED`] to the replica's snapshot that was just kept.
pub fn mark_unfinished(
    cx: &Context,
    volume: VolumeId,
    kept_before: &[String],
) -> Result<(), ApiError> {
    let mut kept = snapshot_names::given(&cx.map_view(), volume);
    kept.retain(|(name, _)| name.starts_with(BEFORE_RESYNC));
    let newest = kept.into_iter().max_by_key(|(name, _)| !kept_before.contains(name));
    let change = newest.map(|(_, snapshot)| snapshot_names::set(volume, UNFINISHED, snapshot));
    store(cx, change.as_slice())
}

pub async fn set_stopped(
    cx: &Arc<Context>,
    service: &ServiceSpec,
    stopped: bool,
) -> Result<(), ApiError> {
    let names = std::slice::from_ref(&service.name);
    Box::pin(lifecycle::set_stopped(cx, names, stopped, &mpsc::channel(1).0)).await
}

/// Makes this node the master of the primary's volume, without starting the primary.
async fn take_stopped(cx: &Arc<Context>, plan: &Plan) -> Result<(), ApiError> {
    let Plan { primary, volume, .. } = plan;
    if cx.holds(*volume).is_some() {
        keep_replicas(cx, *volume).await?;
        return set_stopped(cx, primary, true).await;
    }
    let view = cx.map_view();
    let running = view.service(&primary.id).filter(|listed| !listed.stopped);
    let stop =
        running.map(|old| Amendment::to(old, &ServiceSpec { stopped: true, ..old.spec.clone() }));
    let pending =
        stop.map(|stop| cx.map.add_pending(stop)).transpose().map_err(|error| of_map(&error))?;
    let is_empty = cx.replicator.head(*volume).is_none();
    let request = ReplaceRequest::new(primary.name.clone(), is_empty, Some(cx.name.clone()));
    if let Err(error) = Box::pin(replace::run(cx, request)).await {
        let pending = pending.filter(|_| cx.holds(*volume).is_none());
        return Err(match pending.map(|number| cx.map.remove_pending(number)) {
            Some(Ok(())) => error,
            _ => with_hint(error, &format!("{} stays stopped", primary.name)),
        });
    }
    cx.until_map(|view| !is_stop_pending(view, primary)).await;
    set_stopped(cx, primary, true).await
}

/// Returns the branch with the primary's previous data.
async fn copy(cx: &Arc<Context>, plan: &Plan) -> Result<Option<String>, ApiError> {
    let Plan { primary, replica, .. } = plan;
    ask(cx, replica, ReplicaAction::Seal).await?;
    set_stopped(cx, replica, true).await?;
    let answer = ask(cx, replica, ReplicaAction::Snapshot).await?;
    if answer.state.role != Role::Down {
        return Err(ApiError::new(ErrorCode::Busy, format!("{} is still running", replica.name)));
    }
    let snapshot = answer.snapshot.ok_or_else(|| usage(format!("{} has no data", replica.name)))?;
    keep_as_precaution(cx, replica, snapshot)?;
    let volume = volume_of(replica)?;
    let source = replica_copy::Source { volume, snapshot, node: lookup::master(cx, volume)? };
    Box::pin(replica_copy::run(cx, primary, replica, source)).await
}

/// Returns a warning unless the replica is seen to follow its primary.
async fn await_rejoin(cx: &Context, replica: &ServiceSpec) -> Option<String> {
    let deadline = cx.now() + REJOIN_TIMEOUT;
    let name = &replica.name;
    while state_of(cx, replica).await.role != Role::Following {
        if cx.now() >= deadline {
            return Some(format!(
                "{name} was not seen to follow the primary again: check it, and see 'flocker service logs /{name}'"
            ));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    None
}
