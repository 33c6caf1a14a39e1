//! What the map says of nodes. Pure.

use flocker_base::StoreId;
use flocker_gossip::map::MapView;

pub fn is_removed(view: &MapView, store: StoreId) -> bool {
    view.node(&store).is_some_and(|n| n.spec.removed)
}
