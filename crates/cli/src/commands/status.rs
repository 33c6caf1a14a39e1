//! `flocker status`. A terminal gets an overview, or a summary if that would not fit. A pipe always gets the whole.

use std::io::{self, IsTerminal as _};
use std::time::Duration;

use flocker_api::{ApiError, ErrorCode, StatusReport};

use super::{Context, NOTHING_CHANGED, READING, unless_interrupted};
use crate::output::{self, Ended};
use crate::{args, error, render};

/// The pause between two refreshes of `--watch`.
const WATCH_INTERVAL: Duration = Duration::from_secs(2);
/// How often `--check` asks while a node's report is late.
const CHECK_ATTEMPTS: u32 = 10;
/// The height of a screen whose size is not known.
const DEFAULT_ROWS: usize = 24;
/// Moves the cursor to the top, and clears the screen.
const CLEAR: &str = "\x1b[H\x1b[2J";

pub(crate) async fn run(context: &Context, args: &args::Status) -> Result<(), Ended> {
    if args.watch {
        return tokio::select! {
            biased;
            _ = tokio::signal::ctrl_c() => Ok(()),
            ended = watch(context, args) => ended,
        };
    }
    let client = context.client(READING);
    let attempts = if args.check { CHECK_ATTEMPTS } else { 1 };
    let status = until_conclusive(attempts, || client.status_report());
    let status = unless_interrupted(status, NOTHING_CHANGED).await?;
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

/// Asks again while the status shows no problem, but lacks a report that might.
async fn until_conclusive<F: Future<Output = Result<StatusReport, ApiError>>>(
    mut attempts: u32,
    mut ask: impl FnMut() -> F,
) -> Result<StatusReport, ApiError> {
    loop {
        let report = ask().await?;
        attempts -= 1;
        if attempts == 0 || report.status.oldest_fact_ms.is_some() || report.causes().count() > 0 {
            return Ok(report);
        }
    }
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
    let backups = context.client(READING).backups().await.ok();
    let summary = |report| render::summary_of(report, &style, rows.unwrap_or(DEFAULT_ROWS));
    let text = if args.summary {
        summary(&report)
    } else if size.is_some() && !args.all && !is_filtered && !style.wide {
        super::https::secure_urls(context, &mut report.status.routes).await;
        let overview = render::overview(&report, backups.as_ref(), &style);
        if rows.is_some_and(|rows| overview.lines().count() > rows) {
            summary(&report)
        } else {
            overview
        }
    } else {
        let mut backups = backups.unwrap_or_default();
        let is_shown = |name| report.status.volumes.iter().any(|volume| volume.name == name);
        backups.repositories.retain(|row| row.volume.clone().is_none_or(is_shown));
        render::status_with(&report, &render::backups::section(&backups, &style), &style)
    };
    output::result(&format!("{before}{text}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_check_asks_until_every_node_has_reported() {
        for (late, expected) in [(0, 1), (3, 4), (99, CHECK_ATTEMPTS)] {
            let mut asked = 0;
            let ask = || {
                asked += 1;
                let status = serde_json::json!({
                    "viewed_from": "a", "at_unix_ms": 0, "cluster": {"id": "01".repeat(16)},
                    "oldest_fact_ms": (asked > late).then_some(0), "attention": [], "nodes": [],
                    "volumes": [], "services": [], "routes": [], "trash": [], "operations": [],
                });
                let report = StatusReport::new(serde_json::from_value(status).unwrap(), Vec::new());
                std::future::ready(Ok(report))
            };
            until_conclusive(CHECK_ATTEMPTS, ask).await.unwrap();
            assert_eq!(asked, expected);
        }
    }
}
