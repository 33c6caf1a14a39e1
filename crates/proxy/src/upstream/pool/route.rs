//! One endpoint of a service, with its pool and the count of its requests in flight.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::AcqRel, Ordering::Acquire};

use tokio::sync::Notify;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

use super::Pool;
use crate::routing::table::Place;

/// A place with the connections to it.
#[derive(Debug)]
pub(crate) struct Route {
    place: Place,
    pool: Arc<Pool>,
    /// Cancelled when nothing is to be expected from there any more.
    lost: CancellationToken,
    /// Requests on their way there, and the end of the last.
    under_way: AtomicUsize,
    quiet: Notify,
}

/// A request on its way to a place, for as long as it is.
#[derive(Debug)]
pub(crate) struct UnderWay(Arc<Route>);

impl Route {
    pub(crate) fn new(place: Place, pool: Arc<Pool>) -> Self {
        let (under_way, quiet) = (AtomicUsize::new(0), Notify::new());
        Self { place, pool, lost: CancellationToken::new(), under_way, quiet }
    }

    /// How many requests are on their way there.
    pub(crate) fn under_way(&self) -> usize {
        self.under_way.load(Acquire)
    }

    /// Returns once none is. Cancel safe.
    pub(crate) async fn until_quiet(&self) {
        loop {
            let mut quiet = pin!(self.quiet.notified());
            quiet.as_mut().enable();
            if self.under_way() == 0 {
                return;
            }
            quiet.await;
        }
    }

    /// Whoever waits for something from there waits no longer.
    pub(crate) fn give_up(&self) {
        self.lost.cancel();
    }

    /// Whether nothing is to be expected from there any more.
    pub(crate) fn is_lost(&self) -> bool {
        self.lost.is_cancelled()
    }

    /// Returns once nothing is to be expected from there any more. Of a place on this node something
    /// always is: what dies here closes its connections. Cancel safe.
    pub(crate) async fn until_lost(&self) {
        match self.losing() {
            Some(losing) => losing.await,
            None => std::future::pending().await,
        }
    }

    /// The same, to be kept and polled; nothing for a place on this node.
    pub(crate) fn losing(&self) -> Option<Pin<Box<WaitForCancellationFutureOwned>>> {
        let remote = matches!(self.place, Place::Remote { .. });
        remote.then(|| Box::pin(self.lost.clone().cancelled_owned()))
    }

    pub(crate) const fn place(&self) -> Place {
        self.place
    }

    pub(crate) const fn pool(&self) -> &Arc<Pool> {
        &self.pool
    }
}

impl UnderWay {
    pub(crate) fn to(route: &Arc<Route>) -> Self {
        route.under_way.fetch_add(1, AcqRel);
        Self(Arc::clone(route))
    }

    pub(crate) const fn route(&self) -> &Arc<Route> {
        &self.0
    }
}

impl Drop for UnderWay {
    fn drop(&mut self) {
        if self.0.under_way.fetch_sub(1, AcqRel) == 1 {
            self.0.quiet.notify_waiters();
        }
    }
}

impl PartialEq for Route {
    fn eq(&self, other: &Self) -> bool {
        self.place == other.place
    }
}
