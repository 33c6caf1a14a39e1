//! Watches this node's read replicas while their fixed primary is lost. It runs nothing in a healthy pair.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flocker_agent::context::Context;
use flocker_agent::context::placement::master_of;
use flocker_agent::rpc::ReplicaAction;
use flocker_agent::service::pairs::{ask, keep_during_outage, store};
use flocker_agent::state::events::About;
use flocker_agent::state::pairs::{Pair, is_promoted};
use flocker_agent::volume::pending_edits;
use flocker_base::{ServiceId, StoreId};
use flocker_gossip::map::{Amendment, MapView};
use flocker_gossip::model::{ServiceSpec, VolumePolicy};
use flocker_plan::model::Decode as _;
use flocker_protocol::pairs::Role;
use flocker_records::annotations::PROMOTED_REPLICA;
use tokio_util::sync::CancellationToken;

use crate::api::ApiError;

const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// The snapshot interval and lag limit that release 0.3 gave to every member.
const RARE_SNAPSHOTS: [Duration; 2] = [Duration::from_secs(300), Duration::from_secs(1200)];

#[derive(Default)]
struct Watcher {
    /// The replicas on this node, each with its primary's node.
    replicas: Vec<(ServiceSpec, StoreId)>,
    /// Those whose data was kept in the present outage.
    kept: BTreeSet<ServiceId>,
    /// Those that have not followed their primary since an outage.
    detached: BTreeSet<ServiceId>,
}

pub(crate) async fn run(cx: Arc<Context>, stop: CancellationToken) -> anyhow::Result<()> {
    stop.run_until_cancelled(Box::pin(watch(&cx))).await.unwrap_or(Ok(()))
}

async fn watch(cx: &Context) -> anyhow::Result<()> {
    let mut map = cx.map.watch();
    let mut members = cx.members.clone();
    let mut watcher = Watcher::default();
    loop {
        let view = map.borrow_and_update().clone();
        let is_done = watcher.read(cx, &view).await;
        for (replica, node) in watcher.replicas.clone() {
            if let Err(error) = watcher.check(cx, &replica, node).await {
                tracing::warn!(service = %replica.name, %error, "cannot check a read replica");
            }
        }
        if !is_done || !watcher.detached.is_empty() {
            tokio::time::sleep(PROBE_INTERVAL).await;
            continue;
        }
        while !watcher.replicas.iter().any(|(_, node)| cx.is_suspected(*node)) {
            tokio::select! {
                changed = map.changed() => {
                    changed?;
                    break;
                }
                changed = members.changed(), if !watcher.replicas.is_empty() => changed?,
            }
        }
    }
}

impl Watcher {
    /// Returns false if it has to be repeated.
    async fn read(&mut self, cx: &Context, view: &MapView) -> bool {
        let node_of = |service: &ServiceSpec| master_of(view, service.volume_id()?);
        let mut services = Vec::from_iter(view.services().map(|listed| &listed.spec));
        services.retain(|service| node_of(service) == Some(cx.me));
        let mut is_done = true;
        self.replicas.clear();
        for service in services {
            let Some(Pair { primary, .. }) = Pair::of(view, service) else { continue };
            if primary.id == service.id {
                is_done &= restore_frequent_snapshots(cx, view, primary).await.is_ok();
            } else {
                self.replicas.extend(node_of(primary).map(|node| (service.clone(), node)));
            }
        }
        self.detached.retain(|id| self.replicas.iter().any(|(replica, _)| replica.id == *id));
        self.kept.retain(|id| self.detached.contains(id));
        is_done
    }

    async fn check(
        &mut self,
        cx: &Context,
        replica: &ServiceSpec,
        primary_node: StoreId,
    ) -> Result<(), ApiError> {
        let is_lost = cx.is_suspected(primary_node);
        let was_promoted = is_promoted(&cx.map_view(), replica);
        if is_lost || was_promoted {
            self.detached.insert(replica.id);
        }
        if !is_lost {
            self.kept.remove(&replica.id);
        } else if !self.kept.contains(&replica.id) {
            keep_during_outage(cx, replica).await?;
            self.kept.insert(replica.id);
        }
        if !self.detached.contains(&replica.id) {
            return Ok(());
        }
        let role = ask(cx, replica, ReplicaAction::State).await?.state.role;
        if !is_lost && matches!(role, Role::Following | Role::Broken | Role::Unknown) {
            self.detached.remove(&replica.id);
        }
        let accepts_writes = role == Role::Promoted;
        if accepts_writes != was_promoted && !matches!(role, Role::Down | Role::Unknown) {
            store(cx, &[PROMOTED_REPLICA.set(&replica.id, &accepts_writes)])?;
        }
        Ok(())
    }
}

/// Gives a primary that release 0.3 deployed the snapshots of a single container.
async fn restore_frequent_snapshots(
    cx: &Context,
    view: &MapView,
    primary: &ServiceSpec,
) -> Result<(), String> {
    let Some(old) = primary.volume_id().and_then(|id| view.volume(&id)) else { return Ok(()) };
    if primary.options().fixed_primary().is_some()
        || [old.policy.snapshot_interval, old.policy.lag_limit] != RARE_SNAPSHOTS
    {
        return Ok(());
    }
    let usual = VolumePolicy::for_new_volume();
    let mut new = old.spec.clone();
    new.policy.snapshot_interval = usual.snapshot_interval;
    new.policy.lag_limit = usual.lag_limit;
    pending_edits::amend_now(cx, Some(new.id), Amendment::to(old, &new)).await?;
    let interval = humantime::format_duration(usual.snapshot_interval);
    let text =
        format!("{} is a fixed primary, and now has a snapshot every {interval}", primary.name);
    cx.events.add(cx.clock.wall(), "volume.changed", About::Volume(new.name.as_str()), text);
    Ok(())
}
