//! Limits how many read-heavy operations run at once. More would slow each down and keep services
//! frozen for longer.

use std::sync::{Condvar, Mutex, PoisonError};

use flocker_base::sync::locked;

/// So many may work at once.
#[derive(Debug)]
pub(crate) struct Slots {
    free: Mutex<usize>,
    freed: Condvar,
}

/// A place; given back when dropped.
pub(crate) struct SlotGuard<'a>(&'a Slots);

impl Slots {
    pub(crate) const fn new(places: usize) -> Self {
        Self { free: Mutex::new(places), freed: Condvar::new() }
    }

    /// Blocks until there is a place.
    pub(crate) fn wait(&self) -> SlotGuard<'_> {
        let free = locked(&self.free);
        let mut free =
            self.freed.wait_while(free, |free| *free == 0).unwrap_or_else(PoisonError::into_inner);
        *free -= 1;
        SlotGuard(self)
    }
}

impl Drop for SlotGuard<'_> {
    fn drop(&mut self) {
        *locked(&self.0.free) += 1;
        self.0.freed.notify_one();
    }
}
