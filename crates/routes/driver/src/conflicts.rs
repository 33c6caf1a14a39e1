//! Keeps a route with the service that keeps its name.
//!
//! If both sides of a partition create a service of one name, the earlier one keeps the name, but
//! the later write of its route wins. This settles the route in the map, so that agents of every
//! release follow, and so that renaming the other service does not move the route.

use std::sync::Arc;

use anyhow::Result;
use flocker_agent::context::Context;
use flocker_gossip::map::conflict::Conflict;
use flocker_gossip::map::{Edit, Kind, MapView};
use flocker_tasks::spawn_blocking;
use tokio_util::sync::CancellationToken;

/// Settles such conflicts as they appear, until told to stop.
pub async fn watch(cx: Arc<Context>, stop: CancellationToken) -> Result<()> {
    let mut changes = cx.map.watch();
    loop {
        let view = Arc::clone(&changes.borrow_and_update());
        let edits: Vec<Edit> = view.conflicts().filter_map(|it| settlement(&view, it)).collect();
        if !edits.is_empty() && !cx.removed.is_set() {
            let map = cx.map.clone();
            if let Err(error) = spawn_blocking(move || map.edit(edits)).await? {
                tracing::warn!(%error, "cannot reassign a route after a service name conflict");
            }
        }
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            changed = changes.changed() => changed?,
        }
    }
}

/// The edit that settles a conflict, if it is a route between services that claim the same name.
pub fn settlement(view: &MapView, conflict: &Conflict) -> Option<Edit> {
    if conflict.key.kind() != Kind::ROUTE || conflict.field_name() != "service" {
        return None;
    }
    let services =
        conflict.contenders.iter().map(|it| Some((it, view.service(&it.text.parse().ok()?)?)));
    let services: Vec<_> = services.collect::<Option<_>>()?;
    let (chosen, keeper) = services.iter().find(|(_, service)| service.renamed_from.is_none())?;
    let claims_its_name = services.iter().all(|(_, service)| {
        service.id == keeper.id || service.renamed_from.as_ref() == Some(&keeper.name)
    });
    let (key, to) = (conflict.key.clone(), Some((chosen.by, chosen.at)));
    claims_its_name.then_some(Edit::Settle { key, field: conflict.field, to })
}
