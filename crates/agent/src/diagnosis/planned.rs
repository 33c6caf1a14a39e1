//! Finds the problems that are a normal part of planned work. Status shows them, and alerts wait longer for them.

use std::collections::BTreeSet;

use flocker_api::ProblemId;
use flocker_documents::finding::{Finding, Kind};
use flocker_gossip::map::MapView;

use crate::context::Context;
use crate::state::operation_records::{Record, Subject};

pub fn problems(cx: &Context, found: &[Finding]) -> BTreeSet<ProblemId> {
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
