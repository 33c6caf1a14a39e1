//! What becomes of a volume's data when an update of its service fails or is given up. Pure.
//!
//! A trial lasts from the first start of a new version until it has passed or failed. Its record says whether a
//! client has reached that version. Only if none has, and nobody else has written, may the data go back.

use std::collections::BTreeSet;
use std::time::Duration;

use flocker_base::{Epoch, Head, Name, ServiceId, StoreId, WallTime};
use flocker_gossip::map::MapView;
use flocker_model::{NetworkMode, RevisionSnapshot, ServiceSpec};
use flocker_plan::model::Decode as _;
use flocker_replicate::Guid;
use serde::{Deserialize, Serialize};

use crate::annotations::TRIAL;
use crate::{groups, lifecycle, updates};

#[cfg(test)]
mod tests;

/// A version that fails this soon, and leaves every existing byte in place, has converted nothing.
const EARLY_FAILURE: Duration = Duration::from_secs(10);

/// The newest trial of a service on one volume, as one master has recorded it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trial {
    /// The id of the update.
    pub update: u64,
    /// The number of the revision that it can return to.
    pub revision: u32,
    /// The epoch under which this was written. The record with the highest one counts.
    pub epoch: Epoch,
    /// Whether every node kept such records at that time.
    pub is_portable: bool,
    /// The snapshot from before the first start.
    pub base: Guid,
    pub base_head: Head,
    pub began: WallTime,
    pub parts: Parts,
    /// Whether another container that can write to those parts has run.
    pub is_shared: bool,
    pub was_ready: bool,
    pub stage: Stage,
    /// Why the update was paused instead of rolled back.
    pub pause: Option<String>,
}

/// What a service can write to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Parts {
    All,
    Members(BTreeSet<Name>),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Stage {
    /// No client has reached the new version.
    Closed,
    /// Clients may have. The snapshots up to this one have none of their writes.
    Open { after: Head },
    /// Nothing may start on the volume until the data is back.
    GoingBack,
    /// The snapshots from this one on have the earlier data. The branch has what the failed version wrote.
    SetBack { head: Head, branch: Option<String> },
    /// The version has failed and left the data intact.
    Intact,
    /// It has passed, or a command has decided what data the service runs on.
    Over,
}

/// How the data differs from the base.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    None,
    /// Files were created or appended to.
    Additions,
    Other,
}

/// What to do with the data of a version that has failed without serving clients as a ready one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The previous version can start on it.
    Keep,
    GoBack,
    /// Neither is safe, for this reason.
    Pause(&'static str),
}

impl Parts {
    /// `None` if all its mounts are read-only.
    pub fn of(service: &ServiceSpec) -> Option<Self> {
        let writable = || service.options().mounts.iter().filter(|mount| !mount.read_only);
        let writes_all = service.engine.container().is_none()
            || service.volume.as_ref().is_some_and(|mount| !mount.path.is_empty())
            || writable().filter_map(|mount| mount.part()).any(|part| part.member.is_none());
        if writes_all {
            return Some(Self::All);
        }
        let members: BTreeSet<Name> =
            writable().filter_map(|mount| mount.part()?.member.clone()).collect();
        (!members.is_empty()).then_some(Self::Members(members))
    }

    /// Whether this service can write to any of them.
    pub fn are_written_by(&self, service: &ServiceSpec) -> bool {
        match (self, Self::of(service)) {
            (_, None) => false,
            (Self::Members(own), Some(Self::Members(other))) => !own.is_disjoint(&other),
            _ => true,
        }
    }

    /// Whether a path of the volume is in one of them.
    pub fn contain(&self, path: &[u8]) -> bool {
        let Self::Members(members) = self else { return true };
        let first = path.split(|byte| *byte == b'/').next();
        members.iter().any(|member| first == Some(member.as_str().as_bytes()))
    }
}

impl Trial {
    /// Whether the new version has neither passed nor been judged.
    pub const fn is_undecided(&self) -> bool {
        matches!(self.stage, Stage::Closed | Stage::Open { .. })
    }

    /// Whether the new version has finished any conversion, and its data has clients' writes.
    pub const fn has_served(&self) -> bool {
        self.was_ready && matches!(self.stage, Stage::Open { .. })
    }

    /// Whether the data may yet go back, here or on a replica that is behind.
    pub const fn needs_base(&self) -> bool {
        !matches!(self.stage, Stage::Intact | Stage::Over)
    }

    /// The trial has ended without a verdict on the data.
    pub fn end(&mut self) {
        self.stage = Stage::Over;
        self.pause = None;
    }

    pub fn verdict(&self, is_member: bool, change: Change, failed_at: WallTime) -> Verdict {
        let obstacle = if is_member {
            Some("a member must not forget what it has told the others")
        } else if matches!(self.stage, Stage::Open { .. }) {
            Some("clients may have written to it")
        } else {
            self.is_shared.then_some("another container may have written to it")
        };
        let is_early = failed_at.saturating_since(self.began) < EARLY_FAILURE;
        match (change, obstacle) {
            (Change::None, _) => Verdict::Keep,
            (_, None) => Verdict::GoBack,
            (Change::Additions, Some(_)) if is_early => Verdict::Keep,
            (_, Some(why)) => Verdict::Pause(why),
        }
    }

    /// The same trial under a later epoch. `inherited` is the newest snapshot that an earlier master has left
    /// here, if the record is another node's.
    #[must_use]
    pub fn taken_over(mut self, inherited: Option<Head>) -> Self {
        let is_up_to = |head: Head| inherited.is_some_and(|own| own <= head);
        if !self.is_portable {
            // A master that keeps no record may have let clients in.
            if matches!(self.stage, Stage::Closed | Stage::GoingBack) {
                self.stage = Stage::Open { after: self.base_head };
                self.was_ready = false;
            }
            return self;
        }
        match self.stage {
            Stage::Intact | Stage::Over => {}
            _ if is_up_to(self.base_head) => self.end(),
            Stage::Open { after } if is_up_to(after) => {
                self.stage = Stage::Closed;
                self.was_ready = false;
            }
            Stage::SetBack { head, .. } if inherited.is_some_and(|own| own < head) => {
                self.stage = Stage::GoingBack;
            }
            _ => {}
        }
        self
    }

    /// A record outlasts its update if a master without such records, or one that was cut off, has ended that.
    fn is_current(&self, view: &MapView, service: ServiceId) -> bool {
        let outcome = view.progress(&service).and_then(|known| known.spec.outcome.as_ref());
        let has_passed =
            outcome.is_some_and(|end| end.update >= self.update && end.failure.is_none());
        let last = updates::history(view, service).last();
        !has_passed && last.is_some_and(|last| last.number == self.revision)
    }

    /// Whether an earlier definition has replaced a new one that no client has reached.
    pub fn is_given_up(&self, view: &MapView, service: &ServiceSpec) -> bool {
        if self.stage != Stage::Closed || lifecycle::fallback(view, service).is_some() {
            return false;
        }
        let history = updates::history(view, service.id);
        if !self.is_current(view, service.id) {
            // The earlier definition was itself replaced before it could start.
            return matches!(history, [.., earlier, again] if earlier.number == self.revision
                && again.snapshot == RevisionSnapshot::Due
                && updates::is_same(&earlier.spec, &again.spec));
        }
        let mut earlier =
            history.iter().filter_map(|revision| groups::restorable(view, &revision.spec, service));
        let is_replaced =
            updates::pending(view, service).is_some_and(|next| next.update.id != self.update);
        updates::rolled_back(view, service).is_some()
            || (is_replaced && earlier.any(|spec| updates::is_same(&spec, service)))
    }

    /// What has become of the data, as a clause of the sentence about the failure.
    pub fn describe(&self) -> Option<String> {
        const UNSERVED: &str = "it served no client, so its data";
        if let Some(why) = &self.pause {
            return Some(format!(
                "the previous version was not started, because the data may be half converted and cannot go back: {why}"
            ));
        }
        Some(match &self.stage {
            Stage::GoingBack => format!("{UNSERVED} goes back too"),
            Stage::SetBack { branch: None, .. } => format!("{UNSERVED} went back too"),
            Stage::SetBack { branch: Some(branch), .. } => {
                format!("{UNSERVED} went back too, and what it wrote is kept as branch {branch}")
            }
            Stage::Intact => "its data is intact".to_owned(),
            Stage::Open { .. } if self.was_ready => {
                "it may have served clients, so its data stays as it left it".to_owned()
            }
            Stage::Closed | Stage::Open { .. } | Stage::Over => return None,
        })
    }
}

/// The service's newest trial on its present volume, with the node that has recorded it.
pub fn newest(view: &MapView, service: &ServiceSpec) -> Option<(StoreId, Trial)> {
    let volume = service.volume_id()?;
    let all = TRIAL.under(view, &service.id).filter(|((own, _), _)| *own == volume);
    all.filter_map(|((_, node), trial)| Some((node, trial?))).max_by_key(|(_, trial)| trial.epoch)
}

/// The trial whose version may still be writing to the data.
pub fn undecided(view: &MapView, service: &ServiceSpec) -> Option<Trial> {
    let (_, trial) = newest(view, service)?;
    (trial.is_undecided() && trial.is_current(view, service.id)).then_some(trial)
}

/// The trial of the update with this id.
pub fn of_update(view: &MapView, service: &ServiceSpec, update: u64) -> Option<Trial> {
    newest(view, service).map(|(_, trial)| trial).filter(|trial| trial.update == update)
}

/// The trial of the service's newest update, if that was rolled back, or paused because of its data.
pub fn of_failure(view: &MapView, service: &ServiceSpec) -> Option<Trial> {
    let trial = of_update(view, service, view.progress(&service.id)?.spec.update?.id)?;
    (trial.pause.is_some() || updates::rolled_back(view, service).is_some()).then_some(trial)
}

/// Whether others can reach the service past the proxy and the router, or it tells them what it has stored.
pub fn has_unseen_clients(view: &MapView, service: &ServiceSpec) -> bool {
    let options = service.options();
    let mut neighbours = service.volume_id().into_iter().flat_map(|id| view.services_with(id));
    options.ensemble().is_some()
        || options.network_of.is_some()
        || options.network_mode == Some(NetworkMode::Host)
        || neighbours.any(|other| other.spec.options().network_of.as_ref() == Some(&service.name))
}
