//! Which member of each ensemble is the primary now, whether elected or fixed.

use std::collections::BTreeMap;

use flocker_base::Name;
use flocker_gossip::map::MapView;
use flocker_gossip::model::ServiceSpec;

use crate::agent::context::Context;
use crate::agent::model::Decode as _;
use crate::agent::state::ensembles;
use crate::agent::state::pairs::Pair;

/// A `primary` test knows better than the definitions.
pub(crate) fn is_primary(cx: &Context, view: &MapView, service: &ServiceSpec) -> bool {
    if service.options().policy().primary.is_some() {
        return cx.network.is_primary(service.id);
    }
    Pair::of(view, service).is_some_and(|pair| pair.primary.id == service.id)
}

/// For each service whose routes lead to a primary, that primary.
pub(super) fn routed(cx: &Context) -> BTreeMap<Name, Name> {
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

#[cfg(test)]
mod tests {
    use flocker_base::sync::locked;

    use super::*;
    use crate::agent::routing::networks::Networks;
    use crate::agent::wiring::testing::{TestCluster, name};

    async fn pair(first: &str, second: &str) -> TestCluster {
        let member = |name, keys| {
            format!(
                "{name}: {{image: db, expose: [1], volumes: [/data], x-flocker: {{member-of: db, {keys}}}}}"
            )
        };
        let cluster = TestCluster::with_containers(1).await;
        cluster.up(&format!("services: {{{}, {}}}", member("a", first), member("b", second))).await;
        cluster
    }

    #[tokio::test]
    async fn only_its_own_routes_lead_to_a_fixed_primary() {
        let cluster = pair("fixed-primary: true", "").await;
        assert_eq!(routed(&cluster.nodes[0].cx), BTreeMap::from([(name("a"), name("a"))]));
    }

    #[tokio::test]
    async fn the_routes_of_all_members_lead_to_an_elected_primary() {
        let key = "primary: {name: leader, test: 'false'}";
        let cluster = pair(key, key).await;
        let node = &cluster.nodes[0];
        assert!(routed(&node.cx).is_empty());
        let mut primaries = Networks::of(&node.cx.map_view()).primaries();
        primaries[0].elected = Some(node.service("b").id);
        *locked(&node.cx.network.primaries) = primaries;
        let expected = BTreeMap::from([(name("a"), name("b")), (name("b"), name("b"))]);
        assert_eq!(routed(&node.cx), expected);
    }
}
