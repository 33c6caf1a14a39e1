//! The records of operations on projects, and the rules for which of them exclude or supersede each other. Pure.
//!
//! A node writes only its own records, into numbered slots that it reuses. Another node overrules one with a
//! `Verdict` beside it.

use std::fmt;
use std::time::Duration;

use flocker_base::{Name, StoreId, WallTime};
use flocker_gossip::map::{Annotation, MapView};
use flocker_plan::deploy::project::{set_of, unit};
use flocker_protocol::releases::Rollback;
use flocker_releases_core::origins::belongs_to_rival;
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub mod annotations;
pub mod own;

use annotations::{OPERATION, OPERATION_VERDICT};

/// How often agents resume one operation.
pub(crate) const MAX_ATTEMPTS: u32 = 10;
/// An older operation is left to a person, who may no longer want it.
const RESUME_PERIOD: Duration = Duration::from_secs(86_400);
/// An interrupted operation is forgotten so long after it began.
const REPORT_PERIOD: Duration = Duration::from_secs(7 * 86_400);

/// What an operation acts on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Subject {
    Cluster,
    Project(Name),
    Volume(Name),
    Service(Name),
}

impl Subject {
    /// The project that owns a volume, or else the volume.
    pub fn of_volume(view: &MapView, volume: &Name) -> Self {
        let set = set_of(volume).filter(|set| view.volume_named(set).is_none());
        let owner = view.projects().map(|listed| &listed.spec).find(|project| {
            project.volumes.iter().any(|(key, own)| {
                (own == volume || Some(own) == set.as_ref())
                    && project.volume_details.get(key).is_none_or(|details| !details.external)
            })
        });
        owner
            .map_or_else(|| Self::Volume(volume.clone()), |owner| Self::Project(owner.name.clone()))
    }

    /// The project that owns a service, or else the subject of its volume, or else the service.
    pub fn of_service(view: &MapView, service: &Name) -> Self {
        let spec = view.service_named(service).map(|listed| &listed.spec);
        let name = spec.map_or(service, unit);
        let owner = view.projects().find(|listed| {
            listed.services.values().any(|own| own == name)
                && spec.is_none_or(|spec| !belongs_to_rival(view, &listed.name, spec))
        });
        match (owner, spec.and_then(|spec| view.volume(&spec.volume_id()?))) {
            (Some(owner), _) => Self::Project(owner.spec.name.clone()),
            (None, Some(volume)) => Self::of_volume(view, &volume.spec.name),
            (None, None) => Self::Service(name.clone()),
        }
    }

    pub fn overlaps(&self, other: &Self) -> bool {
        self == other || *self == Self::Cluster || *other == Self::Cluster
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cluster => f.write_str("the cluster"),
            Self::Project(name) => write!(f, "project {name}"),
            Self::Volume(name) => write!(f, "volume {name}"),
            Self::Service(name) => write!(f, "service {name}"),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    Deploy,
    Down,
    Rollback,
    Restore,
    RestorePoint,
    TakeOver,
    Start,
    Stop,
    Restart,
    StorageChange,
    Upgrade,
    /// A command on a single service or volume.
    Edit,
    /// The choice of names for new services and volumes.
    Names,
    /// Of a newer release.
    #[serde(other)]
    Unknown,
}

impl Kind {
    const fn noun(self) -> &'static str {
        match self {
            Self::Deploy => "deployment",
            Self::Down => "removal",
            Self::Rollback => "rollback",
            Self::Restore => "restore",
            Self::RestorePoint => "restore point",
            Self::TakeOver => "takeover",
            Self::Start => "start",
            Self::Stop => "stop",
            Self::Restart => "restart",
            Self::StorageChange => "storage change",
            Self::Upgrade => "upgrade",
            Self::Edit | Self::Names | Self::Unknown => "change",
        }
    }

    pub const fn replaces_data(self) -> bool {
        matches!(self, Self::Rollback | Self::Restore | Self::TakeOver)
    }

    const fn writes_definitions(self) -> bool {
        self.replaces_data() || matches!(self, Self::Deploy | Self::Down)
    }

    const fn is_lifecycle(self) -> bool {
        matches!(self, Self::Start | Self::Stop | Self::Restart)
    }

    /// Whether it usually ends soon enough for another operation to wait.
    pub const fn is_short(self) -> bool {
        !self.replaces_data() && !matches!(self, Self::StorageChange | Self::Upgrade)
    }

    /// Whether the two may not act on one subject at the same time.
    fn conflicts_with(self, other: Self) -> bool {
        match (self, other) {
            (Self::Names, kind) | (kind, Self::Names) => kind == Self::Names,
            (Self::Unknown, _) | (_, Self::Unknown) => true,
            // A deployment is the way to take a storage change back.
            (Self::StorageChange, kind) | (kind, Self::StorageChange) => {
                kind.replaces_data() || kind == Self::Upgrade
            }
            // Of two upgrades, the later one claims the machines and so ends the other.
            (Self::Upgrade, kind) | (kind, Self::Upgrade) => kind.writes_definitions(),
            (Self::RestorePoint, kind) | (kind, Self::RestorePoint) => {
                kind.writes_definitions() || kind == Self::RestorePoint
            }
            _ => true,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum State {
    /// It is still looking for conflicting operations.
    Claiming,
    Running,
    Interrupted,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// Random. A resumed operation gets a new one.
    pub id: u64,
    pub kind: Kind,
    pub subject: Subject,
    pub state: State,
    /// Without a step it has changed nothing, and is not stored.
    pub step: Option<String>,
    pub by: String,
    pub started: WallTime,
    /// The command that continues it.
    pub command: String,
    /// What its kind needs to resume it.
    pub parameters: Value,
    pub attempts_left: u32,
    /// Why the last attempt failed.
    pub error: Option<String>,
    /// Whether it only starts services and waits for them, which may never end.
    #[serde(default)]
    pub is_waiting: bool,
}

impl Record {
    /// Such as `restore of project shop`.
    pub fn title(&self) -> String {
        format!("{} of {}", self.kind.noun(), self.subject)
    }

    pub(crate) fn conflicts_with(&self, other: &Self) -> bool {
        self.id != other.id
            && self.kind.conflicts_with(other.kind)
            && self.subject.overlaps(&other.subject)
    }

    /// Whether this operation must wait for a running one, or end it.
    pub(crate) fn is_excluded_by(&self, other: &Self) -> bool {
        self.conflicts_with(other) && !(other.is_waiting && self.kind == Kind::Edit)
    }

    /// Whether this operation ends a conflicting one. It may be the repair of what that waits for.
    pub(crate) fn preempts(&self, other: &Self) -> bool {
        other.is_waiting && (self.kind.writes_definitions() || self.kind == Kind::Stop)
    }

    /// Whether this claim stays beside a conflicting one. Of two that wait, the younger is withdrawn. All projects
    /// need names, so the oldest claim on those also stays beside the running one, and is the next.
    pub(crate) fn precedes(&self, other: &Self) -> bool {
        match other.state {
            State::Claiming => (self.started, self.id) < (other.started, other.id),
            State::Running | State::Interrupted => self.kind == Kind::Names,
        }
    }

    /// What becomes of an interrupted operation when this one changes its subject.
    pub(crate) fn verdict_on(&self, interrupted: &Self) -> Option<Verdict> {
        let old = interrupted.kind;
        let redefines = self.kind.writes_definitions() && self.subject != Subject::Cluster;
        let repeats = self.kind == old || (self.kind.is_lifecycle() && old.is_lifecycle());
        if self.subject == interrupted.subject && (redefines || repeats) {
            return Some(Verdict::Superseded);
        }
        let is_change = !matches!(self.kind, Kind::RestorePoint | Kind::Upgrade);
        let would_undo_it = old.replaces_data() || old.is_lifecycle();
        (is_change && would_undo_it && self.conflicts_with(interrupted)).then_some(Verdict::Held)
    }

    /// Whether nobody needs to know any more that it was interrupted.
    pub(crate) fn is_obsolete(&self, now: WallTime) -> bool {
        self.kind == Kind::RestorePoint || now.saturating_since(self.started) > REPORT_PERIOD
    }
}

/// A later operation's decision about an interrupted one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Verdict {
    /// Another operation has taken its place.
    Superseded,
    /// It stays in status, but no agent resumes it.
    Held,
}

/// A record as the map has it.
#[derive(Clone, Debug)]
pub struct Stored {
    pub driver: StoreId,
    slot: u32,
    pub record: Record,
    verdict: Option<Verdict>,
}

impl Stored {
    pub(crate) fn overrule(&self, verdict: Verdict) -> Annotation {
        OPERATION_VERDICT.set(&(self.driver, self.slot), &(self.record.id, verdict))
    }

    /// Whether an agent may resume it once it is interrupted.
    pub fn is_resumable(&self, now: WallTime) -> bool {
        let Record { kind, attempts_left, started, .. } = self.record;
        // A takeover needs the client's files.
        let needs_only_agents =
            kind.is_lifecycle() || (kind.writes_definitions() && kind != Kind::TakeOver);
        needs_only_agents
            && attempts_left > 0
            && self.verdict.is_none()
            && now.saturating_since(started) < RESUME_PERIOD
    }
}

fn verdict(view: &MapView, key: (StoreId, u32), record: &Record) -> Option<Verdict> {
    let (id, verdict) = OPERATION_VERDICT.readable(view, &key)?;
    (id == record.id).then_some(verdict)
}

/// The records of all nodes, but for the superseded ones.
pub fn all(view: &MapView) -> Vec<Stored> {
    let stored = OPERATION.all(view).filter_map(|((driver, slot), record)| {
        let record = record?;
        Some(Stored { driver, slot, verdict: verdict(view, (driver, slot), &record), record })
    });
    stored.filter(|stored| stored.verdict != Some(Verdict::Superseded)).collect()
}

/// The restore points to which unfinished rollbacks return, each with its project.
pub(crate) fn rollback_targets(view: &MapView) -> Vec<(Name, String)> {
    let rollbacks = all(view).into_iter().filter(|stored| stored.record.kind == Kind::Rollback);
    let requests =
        rollbacks.filter_map(|it| Rollback::deserialize(&it.record.parameters["request"]).ok());
    requests.filter_map(|request| Some((request.project, request.point?))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(id: u64, kind: Kind, subject: &str) -> Record {
        let stored = r#"{"id":1,"kind":"later","subject":{"project":"a"},"state":"running","step":"s",
            "by":"me","started":0,"command":"c","parameters":null,"attempts_left":1,"error":null}"#;
        let subject = Name::new(subject).map_or(Subject::Cluster, Subject::Project);
        Record { id, kind, subject, ..serde_json::from_str(stored).unwrap() }
    }

    #[test]
    fn operations_on_one_subject_conflict_as_in_this_table() {
        // The columns have the order of the rows.
        let table = [
            ("xxxxxxxxxx.x.x", Kind::Deploy),
            ("xxxxxxxxxx.x.x", Kind::Down),
            ("xxxxxxxxxxxx.x", Kind::Rollback),
            ("xxxxxxxxxxxx.x", Kind::Restore),
            ("xxxxxxxxxxxx.x", Kind::TakeOver),
            ("xxxxxxxxx....x", Kind::Start),
            ("xxxxxxxxx....x", Kind::Stop),
            ("xxxxxxxxx....x", Kind::Restart),
            ("xxxxxxxxx....x", Kind::Edit),
            ("xxxxx....x...x", Kind::RestorePoint),
            ("..xxx......x.x", Kind::StorageChange),
            ("xxxxx.....x..x", Kind::Upgrade),
            ("............x.", Kind::Names),
            ("xxxxxxxxxxxx.x", Kind::Unknown),
        ];
        for (row, one) in table {
            for (mark, (_, other)) in row.chars().zip(table) {
                let conflicts = |on| record(1, one, "a").conflicts_with(&record(2, other, on));
                let expected = [mark == 'x', mark == 'x', false];
                assert_eq!(["a", "*", "b"].map(conflicts), expected, "{one:?} {other:?}");
            }
        }
    }

    #[test]
    fn an_interrupted_operation_is_neither_hidden_nor_resumed_over_a_later_change() {
        for (new, on, old, of, expected) in [
            (Kind::Deploy, "a", Kind::Rollback, "a", Some(Verdict::Superseded)),
            (Kind::Start, "a", Kind::Stop, "a", Some(Verdict::Superseded)),
            (Kind::Upgrade, "*", Kind::Upgrade, "*", Some(Verdict::Superseded)),
            (Kind::Start, "a", Kind::Restore, "a", Some(Verdict::Held)),
            (Kind::Edit, "a", Kind::Stop, "a", Some(Verdict::Held)),
            (Kind::Deploy, "a", Kind::Restore, "*", Some(Verdict::Held)),
            (Kind::Edit, "a", Kind::Deploy, "a", None),
            (Kind::Deploy, "b", Kind::Restore, "a", None),
            (Kind::Restore, "*", Kind::Upgrade, "*", None),
            (Kind::RestorePoint, "a", Kind::Restore, "a", None),
        ] {
            let verdict = record(1, new, on).verdict_on(&record(2, old, of));
            assert_eq!(verdict, expected, "{new:?} after {old:?}");
        }
    }
}
