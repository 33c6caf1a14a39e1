//! Tests whether local members are their ensemble's primary, and routes each primary's name by all nodes' results.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use flocker_base::ServiceId;
use flocker_base::sync::locked;
use flocker_plan::model::Decode as _;
use flocker_proxy::Place;
use flocker_records::view::networks_of;
use flocker_tasks::SpawnBoxed as _;
use tokio::task::JoinSet;

use crate::context::Context;
use flocker_records::directory;

const TEST_INTERVAL: Duration = Duration::from_secs(1);
const TEST_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) async fn run(cx: Arc<Context>) -> anyhow::Result<()> {
    let (mut map, mut changes) = (cx.map.watch(), cx.network.directory.subscribe());
    let (mut testers, mut last) = (HashMap::<ServiceId, JoinSet<()>>::new(), HashMap::new());
    loop {
        let (view, directory) =
            (map.borrow_and_update().clone(), changes.borrow_and_update().clone());
        let mut primaries = directory::primaries(&networks_of(&view));
        primaries.iter_mut().for_each(|it| it.elect(&directory));
        let before = std::mem::replace(&mut *locked(&cx.network.primaries), primaries.clone());
        if before != primaries {
            cx.refresh_routes();
        }
        let members: Vec<_> =
            primaries.iter().flat_map(|it| &it.members).map(|(id, _)| *id).collect();
        testers.retain(|id, _| members.contains(id));
        // A container can lose its test while it runs.
        for own in &mut cx.network.local().containers {
            own.endpoint.state.is_primary &= members.contains(&own.endpoint.service);
        }
        for id in members {
            let tester = testers.entry(id).or_default();
            if tester.is_empty() {
                tester.spawn_boxed(test(Arc::clone(&cx), id));
            }
        }
        last.retain(|id, _| primaries.iter().any(|it| it.id == *id));
        for primary in primaries {
            // Connections survive a test that fails once, but not the election of another member.
            let Some(place) = primary.elected.and_then(|it| place_of(&cx, it)) else { continue };
            if let Some(former) = last.insert(primary.id, place).filter(|it| *it != place) {
                cx.proxy.left(primary.id, former, Duration::ZERO).await;
            }
        }
        tokio::select! {
            changed = map.changed() => changed?,
            changed = changes.changed() => changed?,
        }
    }
}

fn place_of(cx: &Context, member: ServiceId) -> Option<Place> {
    let node = cx.network.directory.borrow().services.get(&member)?.endpoints.first()?.node;
    if node != cx.me {
        return Some(Place::Remote { node });
    }
    locked(&cx.services.instances)
        .iter()
        .find(|it| it.service == member)
        .map(|it| Place::Local { address: it.address, epoch: it.epoch })
}

async fn test(cx: Arc<Context>, member: ServiceId) {
    loop {
        let running =
            locked(&cx.services.instances).iter().find(|it| it.service == member).cloned();
        let primary = cx.map_view().service(&member).and_then(|it| it.options().policy().primary);
        if let Some((instance, primary)) = running.zip(primary) {
            let passes = match cx.holds(instance.volume) {
                Some(_) => cx.engine.passes(member, &primary.test, TEST_TIMEOUT).await,
                None => Some(false),
            };
            // If the test cannot run, the last result stands until another member claims the role.
            let is_elected =
                locked(&cx.network.primaries).iter().any(|it| it.elected == Some(member));
            let passes = passes.or((!is_elected).then_some(false));
            let mut local = cx.network.local();
            if let Some((own, passes)) =
                local.containers.iter_mut().find(|it| it.shim == instance.pid).zip(passes)
            {
                own.endpoint.state.is_primary = passes;
                cx.network.wake();
            }
        }
        tokio::time::sleep(TEST_INTERVAL).await;
    }
}
