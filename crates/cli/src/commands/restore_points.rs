//! `flocker snapshot create --all` and `flocker snapshot rm --all`.

use flocker_api::ApiError;
use flocker_base::Name;
use flocker_protocol::messages::Request;
use flocker_protocol::restore_points::{PointEntry, PointRequest};

use super::{Context, confirm, transfers};
use crate::output::{self, Ended};
use crate::render::values::clean;

pub(super) async fn create(context: &Context, name: Option<String>) -> Result<(), Ended> {
    let (project, _) = context.project().await?;
    context.announce(&project)?;
    let point = ask(context, PointRequest::Create { project, name }).await?;
    if let Some(reason) = point.reason.as_ref().filter(|_| !context.json()) {
        output::note(&format!("warning: the volumes are not from one instant: {}", clean(reason)));
    }
    let saved = point.volumes.iter().filter(|volume| !point.missing.contains(volume));
    let text = format!(
        "created restore point {} of {}; writers paused for {} ms",
        point.name,
        saved.map(Name::as_str).collect::<Vec<_>>().join(", "),
        point.pause_us.div_ceil(1000)
    );
    show(context, &text, point)
}

pub(super) async fn remove(
    context: &Context,
    name: &str,
    yes: bool,
    dry_run: bool,
) -> Result<(), Ended> {
    let (project, _) = context.project().await?;
    context.announce(&project)?;
    let request =
        |dry_run| PointRequest::Remove { project: project.clone(), name: name.to_owned(), dry_run };
    if !yes && !dry_run {
        ask(context, request(true)).await?;
        confirm(context, &format!("restore point {} would be removed. Continue?", clean(name)))?;
    }
    let point = ask(context, request(dry_run)).await?;
    let done = if dry_run { "would be" } else { "was" };
    show(
        context,
        &format!("restore point {name} {done} removed; its snapshots expire like any other"),
        point,
    )
}

async fn ask(context: &Context, request: PointRequest) -> Result<PointEntry, ApiError> {
    transfers::ask(context, |reply| Request::RestorePoint(request, reply)).await
}

fn show(context: &Context, text: &str, point: PointEntry) -> Result<(), Ended> {
    if context.json() {
        return output::document(point);
    }
    if context.quiet() { Ok(()) } else { output::result(&format!("{}\n", clean(text))) }
}
