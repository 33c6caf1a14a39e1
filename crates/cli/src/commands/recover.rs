//! `flocker recover`. Nodes are removed only after the promotions, because a removal cannot be undone.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::time::Duration;

use flocker_api::client::Client;
use flocker_api::{
    ApiError, ErrorCode, NodeRemove, NodeState, PromoteRequest, RecoveryPlan, ServiceState,
    VolumeRecovery,
};
use flocker_base::Name;
use futures_util::{StreamExt as _, stream};
use tokio::time::{Instant, sleep};

use super::{CHANGING, Context, NOTHING_CHANGED, confirm, unless_interrupted};
use crate::args::Recover;
use crate::output::{self, Ended};
use crate::render::values::time;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const MAX_PROMOTIONS_AT_ONCE: usize = 8;
const RESUME: &str = "run 'flocker recover' again to continue";
const QUESTION: &str = "Until the lost nodes learn of this, they can accept writes of their own. This cannot be \
                        undone. Are they powered off, or cut off from all clients?";

pub(crate) async fn run(context: &Context, args: &Recover) -> Result<(), Ended> {
    let client = context.client(CHANGING);
    let plan = unless_interrupted(client.recovery_plan(), NOTHING_CHANGED).await?;
    unless_interrupted(check_gone(&client, &plan, args), NOTHING_CHANGED).await?;
    let is_verbose = !context.json() && !context.quiet();
    let must_act = !(args.dry_run || (plan.gone.is_empty() && plan.volumes.is_empty()));
    if is_verbose {
        output::result(&describe(&plan, args))?;
    } else if must_act && !args.yes {
        output::note(describe(&plan, args).trim_end());
    }
    if must_act {
        if !args.yes {
            confirm(context, QUESTION)?;
        }
        unless_interrupted(Box::pin(execute(&client, &plan, args)), RESUME).await?;
        if is_verbose {
            output::result("Recovered. Add nodes to restore redundancy: flocker node add\n")?;
        }
    }
    if context.json() { output::document(plan) } else { Ok(()) }
}

/// A script must name every node that it gives up.
async fn check_gone(client: &Client, plan: &RecoveryPlan, args: &Recover) -> Result<(), ApiError> {
    if args.gone.is_empty() && (args.dry_run || !args.yes) {
        return Ok(());
    }
    let usage = |text: String| ApiError::new(ErrorCode::Usage, text);
    if let Some(node) = plan.gone.keys().find(|node| !args.gone.contains(node)) {
        let all = plan.gone.keys().map(Name::as_str).collect::<Vec<_>>().join(",");
        return Err(usage(format!("{node} is down, but --gone does not name it"))
            .hint(format!("start it, or if it is permanently lost, specify --gone {all}")));
    }
    let nodes = client.nodes().await?.nodes;
    let was_removed = |name: &Name| {
        nodes.iter().any(|node| node.name == *name && node.state == NodeState::Removed)
    };
    match args.gone.iter().find(|node| !plan.gone.contains_key(*node) && !was_removed(node)) {
        Some(node) => {
            Err(usage(format!("{node} is not a node that is down")).hint("see flocker node ls"))
        }
        None => Ok(()),
    }
}

fn promotion<'a>(volume: &'a VolumeRecovery, args: &Recover) -> Option<&'a PromoteRequest> {
    volume.promotion.as_ref().filter(|_| volume.member.is_none() || args.with_members)
}

fn describe(plan: &RecoveryPlan, args: &Recover) -> String {
    let mut text = String::new();
    for volume in &plan.volumes {
        let target = promotion(volume, args).and_then(|request| request.node.as_ref());
        let action = match (target, volume.snapshot_at, &volume.member) {
            (Some(node), None, _) => format!("stays on {node}, with all its writes"),
            (Some(node), Some(at), Some(_)) => format!(
                "continues on {node} from the snapshot of {}, without later writes; if a read replica has those, omit --with-members",
                time(at)
            ),
            (Some(node), Some(at), None) => format!(
                "continues on {node} from the snapshot of {}, without later writes",
                time(at)
            ),
            (None, ..) if !volume.host_paths.is_empty() => format!(
                "stays down, because its node had the data in {}; afterwards see 'flocker status'",
                volume.host_paths.join(", ")
            ),
            (None, _, Some(member)) => format!(
                "stays down; afterwards run 'flocker service replace {member}', as status advises"
            ),
            (None, _, None) => "CANNOT BE RECOVERED: no live node has a replica".to_owned(),
        };
        let place = if volume.in_trash { " (in the trash)" } else { "" };
        let _ = writeln!(text, "volume {}{place}: {action}", volume.name);
    }
    for node in plan.gone.keys() {
        let _ = writeln!(
            text,
            "node {node}: is removed permanently; its services start on the remaining nodes"
        );
    }
    if text.is_empty() {
        text.push_str("Nothing to recover: no node is down.\n");
    }
    text
}

async fn execute(client: &Client, plan: &RecoveryPlan, args: &Recover) -> Result<(), ApiError> {
    let left = promote_all(client, plan, args).await?;
    for store in plan.gone.values() {
        client.remove_node(&NodeRemove { node: store.to_string(), force: true }).await?;
    }
    let left: BTreeSet<_> =
        left.into_iter().filter(|volume| !volume.in_trash).map(|volume| volume.name).collect();
    let mut down = await_services(client, &plan.services, &left, args.timeout).await?;
    down.extend(left.iter().map(|volume| format!("volume {volume}")));
    if down.is_empty() {
        return Ok(());
    }
    let text = format!("the plan was carried out, but these are still down: {}", down.join(", "));
    Err(ApiError::new(ErrorCode::Degraded, text).hint("see flocker status"))
}

/// Retries until the leases of the lost nodes have expired. Returns the volumes that stay down.
async fn promote_all(
    client: &Client,
    confirmed: &RecoveryPlan,
    args: &Recover,
) -> Result<Vec<VolumeRecovery>, ApiError> {
    let mut deadline = None;
    let mut failure = None;
    loop {
        let plan = client.recovery_plan().await?;
        if plan.gone != confirmed.gone {
            let text = "a node has returned or failed since the plan was made; none was removed";
            return Err(ApiError::new(ErrorCode::Fenced, text).hint("see flocker status"));
        }
        let requests: Vec<_> =
            plan.volumes.iter().filter_map(|volume| promotion(volume, args)).cloned().collect();
        let Some(first) = requests.first() else { return Ok(plan.volumes) };
        if deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            // The trash must not hold up the rest: a node of release 0.3 cannot promote its volumes.
            if plan
                .volumes
                .iter()
                .all(|volume| volume.in_trash || promotion(volume, args).is_none())
            {
                output::note("warning: some volumes in the trash were not recovered");
                return Ok(plan.volumes);
            }
            let late = ApiError::new(
                ErrorCode::Fenced,
                format!("volume {} has no quorum yet", first.volume),
            );
            return Err(failure.unwrap_or(late).hint(format!("no node was removed; {RESUME}")));
        }
        let promote = |request| async move { client.promote(&request).await };
        let outcomes: Vec<_> = stream::iter(requests)
            .map(promote)
            .buffer_unordered(MAX_PROMOTIONS_AT_ONCE)
            .collect()
            .await;
        failure = outcomes.into_iter().find_map(Result::err);
        if let Some(denied) = failure.take_if(|error| error.code == ErrorCode::NotPermitted) {
            return Err(denied);
        }
        deadline.get_or_insert(Instant::now() + args.timeout);
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns the services that should run and do not, except for those of the volumes that are `left`.
async fn await_services(
    client: &Client,
    expected: &BTreeSet<Name>,
    left: &BTreeSet<Name>,
    timeout: Duration,
) -> Result<Vec<String>, ApiError> {
    let deadline = Instant::now() + timeout;
    loop {
        let status = client.status().await?;
        let down = status.services.iter().filter(|service| {
            expected.contains(&service.name)
                && !matches!(service.state, ServiceState::Running | ServiceState::Completed)
                && service.volume.as_ref().is_none_or(|volume| !left.contains(volume))
        });
        let down: Vec<_> = down.map(|service| format!("service {}", service.name)).collect();
        if down.is_empty() || Instant::now() >= deadline {
            return Ok(down);
        }
        sleep(POLL_INTERVAL).await;
    }
}
