//! Reads the facts that the documents of release 0.3 have only in their sentences.

use std::collections::BTreeMap;

use flocker_base::Name;

use super::{Problem, ProblemId, ProblemKind, StatusReport};
use crate::{Attention, Status, VolumeStatus};

/// For an agent that reports no typed problems. Most kinds are then unknown.
impl From<Status> for StatusReport {
    fn from(status: Status) -> Self {
        let mut problems = Vec::new();
        for (cause, effects) in status.problems() {
            let id = identify(&cause.text).unwrap_or_else(|| ProblemKind::Unknown.of_cluster());
            problems.push(Problem::new(id.clone(), None, cause.clone()));
            for effect in effects {
                let text = effect.effect().unwrap_or_default().to_owned();
                let entry = Attention { text, ..effect.clone() };
                problems.push(Problem::new(
                    ProblemKind::Unknown.of_cluster(),
                    Some(id.clone()),
                    entry,
                ));
            }
        }
        let members =
            status.volumes.iter().filter(|volume| !volume.can_fail_over && volume.is_redundant());
        let member_volumes = Some(members.map(|volume| volume.id).collect());
        Self {
            status,
            problems,
            member_volumes,
            operation_records: Vec::new(),
            route_rules: BTreeMap::new(),
            closed_paths: BTreeMap::new(),
            maintenance: Vec::new(),
            primaries: BTreeMap::new(),
            log_directories: Vec::new(),
            paths: Vec::new(),
            addresses: Vec::new(),
        }
    }
}

fn identify(text: &str) -> Option<ProblemId> {
    let (node, predicate) = text.strip_prefix("node ")?.split_once(' ')?;
    let kind = match predicate.split(':').next()? {
        "is not responding" | "is missing since this agent started" => ProblemKind::NodeDown,
        clause if clause.ends_with(" directly") => ProblemKind::LinkIndirect,
        clause if clause.starts_with("cannot reach the ") => ProblemKind::LinkDown,
        _ => return None,
    };
    Some(kind.of_node(&Name::new(node).ok()?))
}

impl Status {
    /// Each problem with its effects.
    pub fn problems(&self) -> impl Iterator<Item = (&Attention, &[Attention])> {
        self.attention.chunk_by(|_, next| next.effect().is_some()).filter_map(<[_]>::split_first)
    }
}

impl Attention {
    const EFFECT: &'static str = "as a result, ";

    /// The entry as an effect of the problem before it.
    #[must_use]
    pub fn into_effect(self) -> Self {
        Self { text: format!("{}{}", Self::EFFECT, self.text), ..self }
    }

    /// Its own text, if it is an effect of the problem before it.
    #[must_use]
    pub fn effect(&self) -> Option<&str> {
        self.text.strip_prefix(Self::EFFECT)
    }
}

impl VolumeStatus {
    /// The end of `why_not` for a volume that needs no failover.
    pub const OF_MEMBER: &'static str =
        "is a member of a database cluster, whose other members take over";

    /// Whether a replica, or another member of its database cluster, takes over from a lost master.
    /// It reads `why_not`: prefer [`StatusReport::is_redundant`].
    #[must_use]
    pub fn is_redundant(&self) -> bool {
        self.can_fail_over
            || self.why_not.as_ref().is_some_and(|why| why.ends_with(Self::OF_MEMBER))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn old_and_new_documents_are_read_as_each_other() {
        let attention = [
            "node b is not responding: start it",
            "as a result, no failover",
            "node a cannot reach the data port of node c",
        ]
        .map(|text| json!({"severity": "warning", "text": text}));
        let cluster = json!({"id": "01".repeat(16)});
        let old = json!({"viewed_from": "a", "at_unix_ms": 0, "cluster": cluster, "attention": attention});
        let old = from_value::<StatusReport>(old).unwrap().status;
        let new = StatusReport::from(old.clone());
        let causes: Vec<_> =
            new.causes().map(|(cause, effects)| (cause.kind, effects.len())).collect();
        assert_eq!(causes, [(ProblemKind::NodeDown, 1), (ProblemKind::LinkDown, 0)]);
        assert_eq!(StatusReport::new(old.clone(), new.problems.clone()), new);

        let mut document = json!(new);
        assert_eq!(
            document["problems"][1]["cause"],
            json!({"kind": "node-down", "subject": {"node": "b"}})
        );
        document["problems"][1]["kind"] = json!("of-a-later-release");
        assert_eq!(from_value::<StatusReport>(document.clone()).unwrap(), new);
        assert_eq!(from_value::<Status>(document).unwrap(), old);
    }
}
