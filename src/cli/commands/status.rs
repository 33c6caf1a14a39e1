//! `flocker status`. A terminal gets a summary if the whole would not fit; a pipe always gets the whole.

use std::io::{self, IsTerminal as _};
use std::time::Duration;

use super::{Context, NOTHING_CHANGED, READING, unless_interrupted};
use crate::api::{ApiError, ErrorCode, StatusReport};
use crate::cli::output::{self, Ended};
use crate::cli::{args, error};
use crate::render;

/// The pause between two refreshes of `--watch`.
const WATCH_INTERVAL: Duration = Duration::from_secs(2);
/// The height of a screen whose size is not known.
const DEFAULT_ROWS: usize = 24;
/// Moves the cursor to the top, and clears the screen.
const CLEAR: &str = "\x1b[H\x1b[2J";

pub(in crate::cli) async fn run(context: &Context, args: &args::Status) -> Result<(), Ended> {
    if args.watch {
        return tokio::select! {
            biased;
            _ = tokio::signal::ctrl_c() => Ok(()),
            ended = watch(context, args) => ended,
        };
    }
    let client = context.client(READING);
    let status = unless_interrupted(client.status_report(), NOTHING_CHANGED).await?;
    let needed = status.causes().count();
    show(context, args, status, "").await?;
    if args.check && needed > 0 {
        let text = if needed == 1 { "1 problem needs" } else { &format!("{needed} problems need") };
        return Err(ApiError::new(ErrorCode::Degraded, format!("{text} attention"))
            .hint("see the top of 'flocker status'")
            .into());
    }
    Ok(())
}

async fn watch(context: &Context, args: &args::Status) -> Result<(), Ended> {
    let before = if io::stdout().is_terminal() { CLEAR } else { "\n" };
    loop {
        match context.client(READING).status_report().await {
            Ok(status) => show(context, args, status, before).await?,
            Err(error) => {
                output::note(&error::line(&error, context.json()));
                // Another node of the context may answer; if none does, the next round says so.
                drop(context.connect().await);
            }
        }
        tokio::time::sleep(WATCH_INTERVAL).await;
    }
}

async fn show(
    context: &Context,
    args: &args::Status,
    mut report: StatusReport,
    before: &str,
) -> Result<(), Ended> {
    report.status = match (&args.node, &args.region) {
        (None, None) => report.status,
        (node, region) => {
            render::only(report.status, node.as_ref(), region.as_ref()).ok_or_else(|| {
                ApiError::not_found("no node matches").hint("'flocker node ls' lists the nodes")
            })?
        }
    };
    if context.json() {
        return output::document(report);
    }
    if context.quiet() {
        return Ok(());
    }
    let size = rustix::termios::tcgetwinsize(io::stdout()).ok();
    // One line is for the prompt.
    let rows = size.and_then(|size| usize::from(size.ws_row).checked_sub(1));
    let (style, is_filtered) = (context.style(), args.node.is_some() || args.region.is_some());
    let mut backups = context.client(READING).backups().await.unwrap_or_default();
    backups.repositories.retain(|row| {
        row.volume
            .as_ref()
            .is_none_or(|name| report.status.volumes.iter().any(|volume| volume.name == *name))
    });
    let whole = render::status_with(&report, &render::backups::section(&backups, &style), &style);
    let is_too_long = rows.is_some_and(|rows| whole.lines().count() > rows);
    let text = if args.summary || (is_too_long && !args.all && !is_filtered && !style.wide) {
        render::summary_of(&report, &style, rows.unwrap_or(DEFAULT_ROWS))
    } else {
        whole
    };
    output::result(&format!("{before}{text}"))
}
