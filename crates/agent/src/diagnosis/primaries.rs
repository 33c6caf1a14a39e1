//! Which member of each ensemble is the primary now, whether elected or fixed.

use std::collections::BTreeMap;

use flocker_base::Name;
use flocker_gossip::map::MapView;
use flocker_gossip::model::ServiceSpec;
use flocker_plan::model::Decode as _;
use flocker_records::ensembles;

use crate::context::Context;
use crate::state::pairs::Pair;

/// A `primary` test knows better than the definitions.
pub fn is_primary(cx: &Context, view: &MapView, service: &ServiceSpec) -> bool {
    if service.options().policy().primary.is_some() {
        return cx.network.is_primary(service.id);
    }
    Pair::of(view, service).is_some_and(|pair| pair.primary.id == service.id)
}

/// For each service whose routes lead to a primary, that primary.
pub fn routed(cx: &Context) -> BTreeMap<Name, Name> {
    let view = cx.map_view();
    let mut all = BTreeMap::new();
    for primary in view.services().filter(|service| is_primary(cx, &view, service)) {
        for member in ensembles::siblings(&view, primary) {
            let follows = member.options().policy().primary.is_some_and(|own| own.follow);
            if follows || member.id == primary.id {
                all.insert(member.name.clone(), primary.name.clone());
            }
        }
    }
    all
}
