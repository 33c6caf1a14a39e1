//! Asks the read replicas of a fixed primary what they have, and keeps their data before they can discard it.

use std::time::Duration;

use flocker_api::{ApiError, ErrorCode};
use flocker_base::{Head, Private, VolumeId};
use flocker_engine::exec::{Order, Output};
use flocker_engine::{Ended, EngineError};
use flocker_gossip::map::Annotation;
use flocker_gossip::model::ServiceSpec;
use flocker_protocol::pairs::{ReplicaState, Role};
use flocker_records::annotations::PROMOTED_REPLICA;
use flocker_records::ensembles;
use flocker_records::nodes::is_removed;
use flocker_releases_core::annotations::RELEASE_HELD;
use flocker_replicate::Guid;

use super::updates::keep_snapshots;
use crate::context::capabilities::{Capability, lacks};
use crate::context::error::of_map;
use crate::context::placement::master_of;
use crate::context::rpc_client::query_peer;
use crate::context::{Context, lookup, operation};
use crate::rpc::{AddedRequest, ReplicaAction, ReplicaAnswer};
use crate::state::events::About;
use crate::state::operation_records::Subject;
use crate::state::pairs::{self, BEFORE_RESYNC, Pair, UNFINISHED};
use crate::state::snapshot_names;

const SCRIPT: &str = include_str!("pairs/replica.sh");
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(25);
const RPC_TIMEOUT: Duration = Duration::from_secs(35);
const MAX_OUTPUT_BYTES: usize = 512;
/// Begins the name of a snapshot that is kept as a precaution. Only the newest few stay.
const PRIMARY_LOST: &str = "primary-lost-";
const MAX_PRECAUTIONS: u64 = 3;

/// Returns the output of [`SCRIPT`], or why it failed.
async fn run_script(cx: &Context, replica: &ServiceSpec, action: &str) -> Result<String, String> {
    let mut command = ["sh", "-c", SCRIPT, "sh", action].map(str::to_owned).to_vec();
    command.extend(
        replica.engine.container().and_then(|own| own.entrypoint.clone()).unwrap_or_default(),
    );
    command.extend_from_slice(&replica.command);
    let order = Order { command, terminal: None };
    let running = async {
        let mut attached =
            cx.engine.attach(replica.id, &order).await.map_err(|error| match error {
                EngineError::Command { reason, .. } => reason,
                other => other.to_string(),
            })?;
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
        let mut output = Vec::new();
        let mut errors = Vec::new();
        loop {
            match attached.output.recv().await {
                Some(Output::Out(bytes)) => output.extend_from_slice(&bytes),
                Some(Output::Err(bytes)) => errors.extend_from_slice(&bytes),
                Some(Output::Ended(Ended::Code(0))) => return Ok(text(&output)),
                // The state is asked for all the time, and would fill the log.
                Some(Output::Ended(how)) if action == "state" => return Err(how.to_string()),
                Some(Output::Ended(how)) => {
                    let step = format!("the database's client failed ({how})");
                    let why = cx.engine.withhold(replica.id, &step, &Private::new(text(&errors)));
                    return Err(format!("{why}; see the service's log"));
                }
                Some(Output::Lost(why)) => return Err(why),
                None => return Err("its container has stopped".to_owned()),
            }
            output.truncate(MAX_OUTPUT_BYTES);
            errors.truncate(MAX_OUTPUT_BYTES);
        }
    };
    let ended = tokio::time::timeout(SCRIPT_TIMEOUT, running).await;
    ended.unwrap_or_else(|_elapsed| Err("it takes too long".to_owned()))
}

fn parse_state(output: &str) -> ReplicaState {
    let mut words = output.split(' ');
    let role = match words.next() {
        Some("following") => Role::Following,
        Some("waiting") => Role::Waiting,
        Some("promoted") => Role::Promoted,
        Some("broken") => Role::Broken,
        _ => return ReplicaState::default(),
    };
    let mut number = || words.next().and_then(|word| word.parse::<u64>().ok());
    ReplicaState { role, position: number(), age_seconds: number() }
}

fn runs_here(cx: &Context, replica: &ServiceSpec) -> bool {
    let mut instances = replica.volume_id().into_iter().flat_map(|volume| cx.instances_of(volume));
    instances.any(|instance| instance.service == replica.id)
}

pub fn volume_of(member: &ServiceSpec) -> Result<VolumeId, ApiError> {
    let none = || ApiError::new(ErrorCode::Usage, format!("{} has no volume", member.name));
    member.volume_id().ok_or_else(none)
}

/// Returns the snapshot with the present files of a replica on this node, unless it has none.
async fn snapshot(cx: &Context, replica: &ServiceSpec) -> Result<Option<Guid>, ApiError> {
    let volume = volume_of(replica)?;
    let taken = if runs_here(cx, replica) {
        Box::pin(cx.replicator.snapshot_now(volume)).await
    } else {
        Box::pin(cx.replicator.snapshot_as_is(volume)).await
    };
    let taken = taken.map_err(|error| {
        ApiError::new(ErrorCode::Busy, format!("cannot snapshot {}: {error}", replica.name))
    })?;
    Ok(taken.present.map(|present| present.guid))
}

/// Acts on the replica with this volume, on its node.
pub async fn answer(
    cx: &Context,
    volume: VolumeId,
    action: ReplicaAction,
) -> Result<ReplicaAnswer, ApiError> {
    lookup::require_master(cx, volume)?;
    let view = cx.map_view();
    let replica = ensembles::member_with(&view, volume)
        .ok_or_else(|| ApiError::not_found("the read replica no longer exists"))?;
    let name = &replica.name;
    let unsaved = |why: String| {
        ApiError::new(ErrorCode::Busy, format!("read replica {name} did not save its data: {why}"))
            .hint(format!(
                "try again; or have it write all its data to disk, and stop it first: flocker service stop /{name}"
            ))
    };
    let mut answer = ReplicaAnswer::default();
    match action {
        _ if !runs_here(cx, replica) => {
            let age =
                cx.replicator.head(volume).map(|(_, at)| cx.clock.wall().saturating_since(at));
            answer.state.role = Role::Down;
            answer.state.age_seconds = age.map(|age| age.as_secs());
        }
        ReplicaAction::State => {
            answer.state = parse_state(&run_script(cx, replica, "state").await.unwrap_or_default());
        }
        ReplicaAction::Seal => drop(run_script(cx, replica, "seal").await.map_err(unsaved)?),
        ReplicaAction::Snapshot => drop(run_script(cx, replica, "save").await.map_err(unsaved)?),
    }
    if action == ReplicaAction::Snapshot {
        answer.snapshot = snapshot(cx, replica).await?;
    }
    Ok(answer)
}

/// The same from any node.
pub async fn ask(
    cx: &Context,
    replica: &ServiceSpec,
    action: ReplicaAction,
) -> Result<ReplicaAnswer, ApiError> {
    let volume = volume_of(replica)?;
    let name = &replica.name;
    let silent = || {
        let text = format!("read replica {name} may have newer data, and its node does not answer");
        ApiError::new(ErrorCode::Busy, text).hint(format!(
            "wait for that node, or if it is gone for good: flocker service replace /{name} --from-snapshot"
        ))
    };
    let node = lookup::master(cx, volume).map_err(|_no_master| silent())?;
    if node == cx.me {
        return Box::pin(answer(cx, volume, action)).await;
    }
    if lacks(cx, node, Capability::Pairs) {
        let node = cx.name_of(node);
        let text = format!("read replica {name} may have newer data, which {node} cannot keep");
        return Err(ApiError::new(ErrorCode::Busy, text)
            .hint(format!("upgrade {node} first; that restarts no service")));
    }
    let request = AddedRequest::ReadReplica(volume, action);
    query_peer(cx, node, &request, RPC_TIMEOUT).await.unwrap_or_else(|| Err(silent()))
}

pub fn store(cx: &Context, changes: &[Annotation]) -> Result<(), ApiError> {
    if !changes.is_empty() {
        cx.map.edit_annotated(&[], changes).map_err(|error| of_map(&error))?;
        keep_snapshots(cx, &cx.map_view());
    }
    Ok(())
}

fn report(cx: &Context, replica: &ServiceSpec, snapshot: &str) -> String {
    let name = replica.name.as_str();
    let text = format!("the data of read replica {name} is kept as its snapshot {snapshot}");
    cx.events.add(cx.clock.wall(), "service.data-kept", About::Service(name), text.clone());
    text
}

/// A name that stays the same until a volume's data or master changes, so that retries do not add snapshots.
fn name_after(cx: &Context, volume: VolumeId) -> String {
    let head: Head = cx.replicator.head(volume).map(|(head, _)| head).unwrap_or_default();
    let epoch = cx.volumes.masters.of(volume).map_or(head.epoch, |(epoch, _)| epoch);
    format!("{BEFORE_RESYNC}{epoch}-{}", head.seq.0)
}

/// Must succeed before a volume's data is set back. If it is a fixed primary's, this names a snapshot of each read
/// replica, which may follow the primary into the past. Returns what to tell the user.
pub async fn keep_replicas(cx: &Context, volume: VolumeId) -> Result<Vec<String>, ApiError> {
    let view = cx.map_view();
    let Some(pair) = Pair::with_primary_on(&view, volume) else { return Ok(Vec::new()) };
    let name = name_after(cx, volume);
    let mut kept = Vec::new();
    let mut names = Vec::new();
    for replica in pair.replicas {
        let own = volume_of(replica)?;
        // When a whole project goes back, each volume keeps its previous state as a branch.
        let goes_back_too = cx.holds(volume).is_some()
            && operation::is_replacing_data(cx, &Subject::of_service(&view, &replica.name))
            && RELEASE_HELD.all(&view).any(|(_, held)| held.contains(&replica.name));
        if goes_back_too || master_of(&view, own).is_some_and(|node| is_removed(&view, node)) {
            continue;
        }
        if let Some(snapshot) = ask(cx, replica, ReplicaAction::Snapshot).await?.snapshot {
            names.push(snapshot_names::set(own, &name, snapshot));
            kept.push(replica);
        }
    }
    store(cx, &names)?;
    Ok(kept.into_iter().map(|replica| report(cx, replica, &name)).collect())
}

/// Names a replica's snapshot that is probably not needed, and releases the oldest of that kind.
pub fn keep_as_precaution(
    cx: &Context,
    replica: &ServiceSpec,
    snapshot: Guid,
) -> Result<String, ApiError> {
    let volume = volume_of(replica)?;
    let given = snapshot_names::given(&cx.map_view(), volume);
    let numbered = given.iter().filter_map(|(name, _)| {
        Some((name.strip_prefix(PRIMARY_LOST)?.parse::<u64>().ok()?, name))
    });
    let next = numbered.clone().map(|(number, _)| number.saturating_add(1)).max().unwrap_or(1);
    let name = format!("{PRIMARY_LOST}{next}");
    let old = numbered.filter(|(number, _)| next - number >= MAX_PRECAUTIONS);
    let mut changes = Vec::from_iter(old.map(|(_, old)| snapshot_names::remove(volume, old)));
    changes.push(snapshot_names::set(volume, &name, snapshot));
    store(cx, &changes)?;
    Ok(report(cx, replica, &name))
}

/// A lost primary may return without its unsaved writes, and Redis would then discard them on the replica too.
pub async fn keep_during_outage(cx: &Context, replica: &ServiceSpec) -> Result<(), ApiError> {
    // If it cannot save, its files are still worth keeping.
    if run_script(cx, replica, "save").await.as_deref() != Ok("durable")
        && let Some(snapshot) = snapshot(cx, replica).await?
    {
        keep_as_precaution(cx, replica, snapshot)?;
    }
    Ok(())
}

/// Refuses to start a primary that has yet to get its replica's data.
pub fn require_recovered(cx: &Context, service: &ServiceSpec) -> Result<(), ApiError> {
    let view = cx.map_view();
    let pair = Pair::of(&view, service).filter(|pair| pair.primary.id == service.id);
    let source = pair.and_then(|pair| pair.unfinished(&view).pop());
    let Some(volume) = source.and_then(|id| view.volume(&id)) else { return Ok(()) };
    let text = format!("the recovery of {} from its read replica is unfinished", service.name);
    Err(ApiError::new(ErrorCode::Busy, text).hint(format!(
        "repeat it as 'flocker status' advises; or, to start on older data, first run: flocker snapshot rm /{} {UNFINISHED}",
        volume.name
    )))
}

/// Must succeed before a service starts: its command may make a promoted replica follow the primary again.
pub(crate) async fn keep_if_promoted(cx: &Context, service: &ServiceSpec) -> Result<(), ApiError> {
    if !pairs::is_promoted(&cx.map_view(), service) {
        return Ok(());
    }
    let volume = volume_of(service)?;
    if let Some(snapshot) = snapshot(cx, service).await? {
        let name = format!("{}-promoted", name_after(cx, volume));
        store(cx, &[snapshot_names::set(volume, &name, snapshot)])?;
        report(cx, service, &name);
    }
    store(cx, &[PROMOTED_REPLICA.set(&service.id, &false)])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_replica_does_not_say_clearly_is_unknown() {
        for (output, role, position, age_seconds) in [
            ("waiting 17 4", Role::Waiting, Some(17), Some(4)),
            ("following  4", Role::Following, None, Some(4)),
            ("following 99999999999999999999 -1", Role::Following, None, None),
            ("promoted", Role::Promoted, None, None),
            ("error 1 2", Role::Unknown, None, None),
        ] {
            assert_eq!(parse_state(output), ReplicaState { role, position, age_seconds });
        }
    }
}
