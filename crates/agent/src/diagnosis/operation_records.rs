//! What status shows of recorded operations. An interrupted one is a problem.

use flocker_api::{OperationRecord, OperationStatus, Status};
use flocker_base::clock::millis;
use flocker_documents::finding::{Finding, Kind};

use crate::context::Context;
use crate::context::operation::is_running;
use crate::state::operation_records::{self, Record, Stored, Subject};

pub(super) fn examine(cx: &Context, status: &mut Status, found: &mut Vec<Finding>) {
    for (record, entry) in entries(cx) {
        let OperationRecord { kind, subject, node, step, by, command, .. } = &entry;
        if entry.interrupted {
            let id = Kind::OperationInterrupted.of_item(format!("{kind}/{subject}"));
            let mut finding = Finding::warning(id, format!("the {} is unfinished", record.title()))
                .detail(&format!(" (begun by {by}, interrupted on {node} at '{step}')"));
            if let Some(error) = &record.error {
                finding = finding.reason(&flocker_engine::stored_failure(error));
            }
            found.push(finding.command(command.clone()));
        } else {
            status.operations.push(OperationStatus {
                id: format!("{node}/{}", record.id),
                text: format!("{} by {by}", record.title()),
                step: step.clone(),
                elapsed_ms: millis(cx.clock.wall().saturating_since(record.started)),
            });
        }
    }
}

pub fn entries(cx: &Context) -> impl Iterator<Item = (Record, OperationRecord)> {
    let mut all = operation_records::all(&cx.map_view());
    all.retain(|stored| is_running(cx, stored) || !stored.record.is_obsolete(cx.clock.wall()));
    all.into_iter().map(|stored| {
        let entry = entry(cx, &stored);
        (stored.record, entry)
    })
}

fn entry(cx: &Context, stored: &Stored) -> OperationRecord {
    let record = stored.record.clone();
    let mut entry = OperationRecord::default();
    entry.kind =
        serde_json::to_value(record.kind).and_then(serde_json::from_value).unwrap_or_default();
    entry.subject = match record.subject {
        Subject::Cluster => "cluster".to_owned(),
        Subject::Project(name) => format!("project/{name}"),
        Subject::Volume(name) => format!("volume/{name}"),
        Subject::Service(name) => format!("service/{name}"),
    };
    entry.node = cx.name_of(stored.driver).to_string();
    entry.step = record.step.unwrap_or_default();
    entry.by = record.by;
    entry.started_unix_ms = record.started.as_millis();
    entry.command = record.command;
    entry.interrupted = !is_running(cx, stored);
    entry
}
