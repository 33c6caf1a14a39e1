//! `flocker node drain`, `undrain` and `cordon`, and `flocker rebalance`.

use std::time::Duration;

use flocker_api::{
    ApiError, Availability, ErrorCode, MarkRequest, PlacementRequest, RebalanceMode,
};
use flocker_base::clock::millis;

use super::{Context, MAY_GO_ON, unless_interrupted};
use crate::args::placement::{Drain, Mode, Nodes, Rebalance};
use crate::output::{self, Ended};

const DRAIN_TIMEOUT: Duration = Duration::from_secs(600);
const REBALANCE_TIMEOUT: Duration = Duration::from_secs(3600);

pub(crate) async fn drain(context: &Context, args: &Drain) -> Result<(), Ended> {
    let timeout = context.timeout().unwrap_or(DRAIN_TIMEOUT);
    let request = MarkRequest {
        nodes: args.nodes.nodes.clone(),
        availability: if args.for_removal { Availability::Retired } else { Availability::Drained },
        dry_run: args.nodes.dry_run,
        partial: args.partial,
        // The agent gives up first, so that it can say what is left.
        within_ms: millis(timeout.saturating_sub(Duration::from_secs(3).min(timeout / 2))),
    };
    run(context, &PlacementRequest::Mark(request), timeout).await
}

pub(crate) async fn mark(
    context: &Context,
    args: &Nodes,
    availability: Availability,
) -> Result<(), Ended> {
    let nodes = args.nodes.clone();
    let request =
        MarkRequest { nodes, availability, dry_run: args.dry_run, partial: false, within_ms: 0 };
    run(context, &PlacementRequest::Mark(request), super::CHANGING).await
}

pub(crate) async fn rebalance(context: &Context, args: &Rebalance) -> Result<(), Ended> {
    let request = match args.mode {
        None => PlacementRequest::Rebalance { dry_run: args.dry_run },
        Some(Mode::Off) => PlacementRequest::SetMode(RebalanceMode::Off),
        Some(Mode::Advise) => PlacementRequest::SetMode(RebalanceMode::Advise),
        Some(Mode::Auto) => PlacementRequest::SetMode(RebalanceMode::Auto),
    };
    run(context, &request, REBALANCE_TIMEOUT).await
}

async fn run(
    context: &Context,
    request: &PlacementRequest,
    timeout: Duration,
) -> Result<(), Ended> {
    let client = context.client(timeout);
    let report = unless_interrupted(client.placement(request, context.steps()), MAY_GO_ON).await?;
    let obstacles = report.obstacles.clone();
    if context.json() {
        output::document(report)?;
    } else if !context.quiet() {
        output::result(&crate::render::placement(&report, &context.style()))?;
    }
    let Some(first) = obstacles.first() else { return Ok(()) };
    let text = match obstacles.len() {
        1 => first.clone(),
        count => format!("{count} obstacles, starting with: {first}"),
    };
    Err(ApiError::new(ErrorCode::CannotPlace, text).into())
}
