//! Lets a start cancel the stops that are pending on any node. The map counts a service's starts, and a pending
//! stop holds only while that count is the one that its author saw. No clock is involved.

use flocker_api::ApiError;
use flocker_base::ServiceId;
use flocker_gossip::map::{Amendment, MapError, MapView};
use flocker_gossip::model::ServiceSpec;
use flocker_records::annotations::{PENDING_STOP, STARTS};

use super::service_of;
use crate::context::error::of_map;
use crate::context::{Context, barrier};

/// Counts a start of these services. Afterwards this node knows of each stop that a reachable master has applied.
pub async fn cancel_stops(cx: &Context, services: &[ServiceSpec]) -> Result<(), ApiError> {
    let view = cx.map_view();
    let mut changes = Vec::new();
    for service in services.iter().filter(|service| service.volume.is_some()) {
        let key = (service.id, cx.me);
        changes
            .push(STARTS.set(&key, &STARTS.readable(&view, &key).unwrap_or(0).saturating_add(1)));
    }
    if !changes.is_empty() {
        cx.map.edit_annotated(&[], &changes).map_err(|error| of_map(&error))?;
    }
    barrier::catch_up(cx).await;
    Ok(())
}

fn count(view: &MapView, service: ServiceId) -> u64 {
    STARTS.under(view, &service).filter_map(|(_, starts)| starts).fold(0, u64::saturating_add)
}

/// Queues an edit that was asked for when the map was `before`, and returns its number.
pub fn queue(cx: &Context, before: &MapView, edit: Amendment) -> Result<u64, MapError> {
    let service = service_of(&edit);
    let starts = if stop_in(&edit).is_some() {
        service.map(|service| count(before, service))
    } else {
        // It absorbs the pending edit of the same record, which may be a stop.
        let mut earlier = before.pending().filter(|(_, other)| other.amendment.key() == edit.key());
        earlier.find_map(|(number, _)| seen_by(cx, number, &edit))
    };
    let number = cx.map.add_pending(edit)?;
    if let Some((service, starts)) = service.zip(starts) {
        cx.map.edit_annotated(&[], &[PENDING_STOP.set(&(service, cx.me), &(number, starts))])?;
    }
    Ok(number)
}

/// The starts before this pending edit, if it is a stop that a start may cancel.
pub(super) fn seen_by(cx: &Context, number: u64, edit: &Amendment) -> Option<u64> {
    let (of, starts) = PENDING_STOP.readable(&cx.map_view(), &(service_of(edit)?, cx.me))?;
    (of == number).then_some(starts)
}

/// The edit without its stop, if the service has been started since. `None` if nothing is left.
pub fn remainder(view: &MapView, edit: Amendment, starts: u64) -> Option<Amendment> {
    let cancelled = stop_in(&edit).filter(|(seen, _)| count(view, seen.id) > starts);
    let Some((seen, wanted)) = cancelled else { return Some(edit) };
    let wanted = ServiceSpec { stopped: false, ..wanted };
    (wanted != seen).then(|| Amendment::change(&seen, &wanted))
}

fn stop_in(edit: &Amendment) -> Option<(ServiceSpec, ServiceSpec)> {
    let both = edit.seen::<ServiceSpec>().zip(edit.wanted::<ServiceSpec>());
    both.filter(|(seen, wanted)| wanted.stopped && !seen.stopped)
}
