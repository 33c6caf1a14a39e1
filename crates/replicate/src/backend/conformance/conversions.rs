//! A pool must be able to continue a history that another storage has numbered.

use std::fs;

use flocker_base::Head;

use super::{V, epoch, keep, take};
use crate::backend::Backend;
use crate::error::BackendError;

pub(super) fn continues_a_history(master: &dyn Backend, _: &dyn Backend) {
    master.create(V).expect("create");
    let live = master.promote(V).expect("promote");
    // The second time, nothing has changed.
    for after in [10, 20] {
        match master.snapshot_after(V, Head::new(epoch(1), after.into()), &keep(after, 1)) {
            // It is optional for a backend that is never one of a node's two storages.
            Err(BackendError::Unsupported { .. }) => return,
            taken => {
                assert_eq!(
                    taken.expect("snapshot").head,
                    Head::new(epoch(1), u64::from(after) + 1)
                );
            }
        }
    }
    fs::create_dir(live.join("new")).expect("write");
    assert_eq!(take(master, 1, 30).map(|it| it.head), Some(Head::new(epoch(1), 22)));
}
