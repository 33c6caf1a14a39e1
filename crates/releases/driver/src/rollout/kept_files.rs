//! Tells a user who waits for services which of their edited files have not reached them.

use std::collections::BTreeMap;

use flocker_agent::context::Context;
use flocker_api::{Progress, StepState};
use flocker_gossip::model::ServiceSpec;
use flocker_records::annotations::FILES_KEPT;
use tokio::sync::mpsc;

pub(super) fn report(cx: &Context, services: &[ServiceSpec], progress: &mpsc::Sender<Progress>) {
    let (view, mut conflicts) = (cx.map_view(), BTreeMap::new());
    for service in services {
        for mount in &service.options().mounts {
            let key = service.volume_id().zip(mount.part().and_then(|part| part.member.clone()));
            if let Some((bundle, paths)) = key.and_then(|key| FILES_KEPT.readable(&view, &key))
                && mount.bundle() == Some(&bundle)
            {
                conflicts.insert((&service.name, &mount.target), paths.join(", "));
            }
        }
    }
    for ((service, target), paths) in conflicts {
        let text = format!(
            "warning: {target} keeps its files, because both you and a service have changed {paths}; \
             compare them with 'flocker sync --dry-run'"
        );
        let step = service.to_string();
        drop(progress.try_send(Progress { step, text, state: StepState::Failed, elapsed_ms: 0 }));
    }
}
