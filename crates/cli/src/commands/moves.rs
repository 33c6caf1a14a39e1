//! `flocker move`: previews a service's move, or makes it and shows its steps.

use std::time::Duration;

use flocker_api::{ApiError, Destination, ErrorCode, MoveEvent, MoveRequest, Progress};

use super::scope::Use;
use super::{Context, NOTHING_CHANGED, unless_interrupted};
use crate::args;
use crate::output::{self, Ended};

/// Time to find out what a move would take.
const FORECASTING: Duration = Duration::from_secs(15);
/// Time for a move.
const MOVING: Duration = Duration::from_secs(600);

pub(crate) async fn relocate(context: &Context, args: args::Move) -> Result<(), Ended> {
    let to = match (args.to, args.region) {
        (Some(node), _) => Destination::Node(node),
        (None, Some(region)) => Destination::Region(region),
        (None, None) => {
            let error = ApiError::new(ErrorCode::Usage, "no destination specified");
            return Err(error.hint("specify --to NODE or --region REGION").into());
        }
    };
    let usage = if args.dry_run { Use::Read } else { Use::Change };
    let request = MoveRequest { service: context.name_of(&args.service, usage).await?, to };
    if args.dry_run {
        let client = context.client(FORECASTING);
        let found = unless_interrupted(client.preview_move(&request), NOTHING_CHANGED).await?;
        return if context.json() {
            output::document(found)
        } else {
            output::result(&crate::render::move_preview(&found))
        };
    }
    let client = context.client(MOVING);
    let mut reader = Ok(());
    let (show, outcome) = (context.steps(), &mut reader);
    let on_step = move |step: &Progress| {
        if context.json() && outcome.is_ok() {
            *outcome = output::document(MoveEvent::Step(step.clone()));
        }
        show(step);
    };
    let moving = async {
        if args.force {
            client.force_move(&request, on_step).await
        } else {
            client.move_service(&request, on_step).await
        }
    };
    let moved =
        unless_interrupted(moving, "the move continues: follow it with 'flocker status'").await;
    if context.json()
        && let Err(error) = &moved
    {
        output::document(MoveEvent::Failed(error.clone()))?;
    }
    let report = moved?;
    reader?;
    if report.ended > 0 && !context.json() {
        output::note("warning: the move closed connections, and may have interrupted work on them");
    }
    if context.json() {
        output::document(MoveEvent::Done(report))
    } else if context.quiet() {
        Ok(())
    } else {
        output::result(&crate::render::moved(&report))
    }
}
