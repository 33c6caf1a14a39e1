//! `flocker audit`.

use flocker_api::access::AuditResult;
use flocker_base::{Clock as _, SystemClock};

use super::api::{is_unknown_route, too_old};
use super::{CHANGING, Context, NOTHING_CHANGED, unless_interrupted};
use crate::args::access::Audit;
use crate::names::normalize;
use crate::output::{self, Ended};

pub(crate) async fn run(context: &Context, args: &Audit) -> Result<(), Ended> {
    let project = context.global.project_name.as_deref().map(normalize).transpose();
    let project =
        project.map_err(|why| flocker_api::ApiError::new(flocker_api::ErrorCode::Usage, why))?;
    let log = unless_interrupted(context.client(CHANGING).audit(), NOTHING_CHANGED).await;
    let mut log = log.map_err(|error| if is_unknown_route(&error) { too_old() } else { error })?;
    let now = SystemClock.wall();
    log.entries.retain(|entry| {
        let token = entry.by.strip_prefix("token ");
        (project.is_none() || entry.project == project)
            && args.by.as_deref().is_none_or(|by| entry.by == by || token == Some(by))
            && args.since.is_none_or(|since| now.saturating_since(entry.at) <= since)
            && (!args.refused || entry.result == AuditResult::Refused)
    });
    log.entries.drain(..log.entries.len().saturating_sub(args.tail.unwrap_or(usize::MAX)));
    if context.json() {
        return output::document(log);
    }
    for node in &log.silent {
        output::note(&format!("warning: {node} has not sent its log, so its calls may be missing"));
    }
    output::result(&crate::render::access::audit(&log.entries, &context.style()))
}
