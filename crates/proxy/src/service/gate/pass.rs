//! A request that the gate has admitted.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};

use flocker_base::BootTime;

use super::Gate;
use super::core::{Event, Ticket, Version};
use crate::routing::table::Place;
use crate::service::balancer::Balancer;
use crate::service::requests::RequestGuard;
use crate::upstream::pool::{Route, UnderWay};

/// The right to send one request to one place. It counts as in flight until dropped.
#[derive(Debug)]
pub(crate) struct Pass {
    pub(super) gate: Arc<Gate>,
    pub(super) places: Arc<Balancer>,
    pub(super) to: UnderWay,
    pub(super) version: Version,
    pub(super) ticket: Ticket,
    pub(super) since: Option<BootTime>,
    pub(super) ended: bool,
    pub(super) is_answered: bool,
    /// None for an endless stream, which a move does not wait for.
    pub(crate) work: Option<RequestGuard>,
}

impl Pass {
    /// Where the request may be sent.
    pub(crate) const fn route(&self) -> &Arc<Route> {
        self.to.route()
    }

    /// When the request first waited, if it did.
    pub(crate) const fn since(&self) -> Option<BootTime> {
        self.since
    }

    /// Whether any of the service's places takes any request.
    pub(crate) fn is_shared(&self) -> bool {
        self.places.are_shared()
    }

    /// A part of the answer is handed over, and more is to come.
    pub(crate) fn note_answer(&mut self) {
        if !std::mem::replace(&mut self.is_answered, true) {
            self.gate.answered.fetch_add(1, Relaxed);
        }
    }

    /// Has the request go to the place whose turn it is; says whether there is one that was not tried.
    pub(crate) fn turn(&mut self, from_peer: bool, tried: &[Place]) -> bool {
        let Some(next) = self.places.next(from_peer, tried) else { return false };
        if !Arc::ptr_eq(next, self.to.route()) {
            self.to = UnderWay::to(next);
        }
        true
    }

    /// Has the request go to a place that the gate does not know yet. It is given up like one that the service has left.
    pub(crate) fn redirect(&mut self, route: &Arc<Route>) {
        let former = &mut self.gate.lock().former;
        former.retain(|it| it.strong_count() > 0);
        let known = former.iter().filter_map(Weak::upgrade).find(|it| it == route);
        former.extend(known.is_none().then(|| Arc::downgrade(route)));
        self.to = UnderWay::to(known.as_ref().unwrap_or(route));
    }
}

impl Drop for Pass {
    fn drop(&mut self) {
        if self.is_answered {
            self.gate.answered.fetch_sub(1, Relaxed);
        }
        if !self.ended {
            let mut state = self.gate.lock();
            state.core_step(BootTime::ZERO, Event::Finish);
            self.gate.run(state);
        }
    }
}
