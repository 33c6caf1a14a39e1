//! Finds the problems that are a normal part of planned work. Status shows them, and alerts wait longer for them.

use std::collections::BTreeSet;

use flocker_gossip::map::MapView;

use crate::agent::context::Context;
use crate::agent::finding::{Finding, Kind};
use crate::agent::state::operation_records::{Record, Subject};
use crate::api::ProblemId;

pub(super) fn problems(cx: &Context, found: &[Finding]) -> BTreeSet<ProblemId> {
    let view = cx.map_view();
    let running: Vec<_> =
        super::operation_records::entries(cx).filter(|(_, entry)| !entry.interrupted).collect();
    let is_planned = |finding: &&Finding| {
        finding.is_transient
            || running.iter().any(|(record, _)| explains(&view, record, &finding.id))
    };
    found.iter().filter(is_planned).map(|finding| finding.id.clone()).collect()
}

fn explains(view: &MapView, record: &Record, problem: &ProblemId) -> bool {
    let is_side_effect = record.kind.replaces_data()
        && matches!(
            problem.kind,
            Kind::ServiceDown | Kind::MemberMajority | Kind::RestoreIncomplete
        );
    let subject = || match (&problem.subject.service, &problem.subject.volume) {
        (Some(service), _) => Some(Subject::of_service(view, service)),
        (None, volume) => volume.as_ref().map(|volume| Subject::of_volume(view, volume)),
    };
    is_side_effect && subject().is_some_and(|subject| record.subject.overlaps(&subject))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::context::operation;
    use crate::agent::state::operation_records::Kind as Operation;
    use crate::agent::wiring::testing::{TestCluster, name};

    #[tokio::test]
    async fn only_a_running_restore_of_the_same_subject_explains_an_outage() {
        let cluster = TestCluster::without_controllers(1).await;
        let cx = &cluster.nodes[0].cx;
        let found = ["db", "web"]
            .map(|service| Kind::ServiceDown.of_service(&name(service)))
            .map(|id| Finding::critical(id, String::new()));
        for (kind, count) in [(Operation::Restore, 1), (Operation::Deploy, 0)] {
            let running =
                operation::begin(cx, Subject::Service(name("db")), kind, "").await.unwrap();
            running.step("stopping").await.unwrap();
            let expected = found[..count].iter().map(|finding| &finding.id);
            assert!(problems(cx, &found).iter().eq(expected), "{kind:?}");
            running.end(Ok(())).await.unwrap();
            assert!(problems(cx, &found).is_empty());
        }
    }
}
