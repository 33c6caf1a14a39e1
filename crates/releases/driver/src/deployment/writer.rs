//! Writes the volumes and services of a deployment, with or without a project. The caller decides what they are
//! to be. A service is never written before its volume, and no volume is ever deleted.

use std::collections::BTreeSet;

use flocker_agent::context::Context;
use flocker_agent::context::barrier::catch_up;
use flocker_agent::secrets;
use flocker_agent::volume::pending_edits::{self, Outcome, waits};
use flocker_api::ApiError;
use flocker_base::{Name, VolumeId};
use flocker_gossip::map::{Amendment, Edit, MapView};
use flocker_gossip::model::{RevisionSnapshot, ServiceProgress, ServiceSpec, Update, VolumeSpec};
use flocker_plan::deploy::project::unit;
use flocker_records::lifecycle::{self, revision};
use flocker_releases_core::passes::Left;

use super::forget_traces;
use crate::reruns;

const MAX_REASON_CHARS: usize = 500;

pub(super) struct Writer<'a> {
    cx: &'a Context,
    mode: Mode,
    /// The edits that need no master, until [`Self::commit`] makes them in one transaction.
    pub(super) local: Vec<Edit>,
    /// A warning for each edit that was queued.
    pub(super) warnings: Vec<String>,
    /// What was postponed.
    pub(super) left: Option<Left>,
}

/// What is written, which decides what becomes of an edit that cannot be made now.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    /// A deployment without a project. Nobody repeats it, so an edit is queued for an absent master, and a
    /// refusal is an error.
    Standalone,
    /// A release. The edit is postponed to a later pass, because a queued one could outlive the release.
    Release,
    /// A release whose services' data has been replaced.
    ReleaseWithNewData,
}

/// Why an edit was not made.
enum Unmade {
    Queued(Outcome),
    Postponed(String),
    Failed(ApiError),
}

/// The subject of an edit. A service comes with the volume whose master the edit needs.
#[derive(Clone, Copy)]
pub(super) enum Record<'a> {
    Volume(&'a Name, VolumeId),
    Service(&'a Name, Option<VolumeId>),
}

impl Record<'_> {
    fn label(self) -> String {
        match self {
            Self::Volume(name, _) => format!("volume {name}"),
            Self::Service(name, _) => format!("service {name}"),
        }
    }
}

impl<'a> Writer<'a> {
    pub(super) const fn new(cx: &'a Context, mode: Mode) -> Self {
        Self { cx, mode, local: Vec::new(), warnings: Vec::new(), left: None }
    }

    /// Changes an existing volume into `new`. Messages call it `name`.
    pub(super) async fn amend_volume(
        &mut self,
        name: &Name,
        amendment: Amendment,
        new: &VolumeSpec,
    ) -> Result<(), ApiError> {
        let is_shown = |map: &MapView| {
            map.volume(&new.id).is_none_or(|now| now.spec == *new || now.written() == *new)
        };
        let sent = self.send_and_confirm(Some(new.id), amendment, is_shown).await;
        self.is_made(Record::Volume(name, new.id), sent)?;
        Ok(())
    }

    /// Changes the services that `view` has, in this order, and adds the others to the local edits.
    pub(super) async fn write_services(
        &mut self,
        view: &MapView,
        services: &[ServiceSpec],
    ) -> Result<(), ApiError> {
        for new in services {
            let Some(old) = view.service(&new.id).map(|listed| listed.written()) else { continue };
            if old.volume_id() != new.volume_id() {
                self.commit()?;
            }
            if old != *new && self.mode != Mode::ReleaseWithNewData {
                reruns::keep_running(self.cx, view, new);
            }
        }
        let mut waiting = BTreeSet::new();
        for new in services {
            let listed = view.service(&new.id);
            // An unchanged service passes the wait on to those that depend on it.
            let is_behind = self.mode != Mode::Standalone && depends_on_any(new, &waiting);
            if !is_behind && listed.is_some_and(|listed| listed.written() == *new) {
                continue;
            }
            if let Some(why) = self.obstacle(new, &waiting) {
                self.postpone(Record::Service(&new.name, None), why);
                waiting.insert(unit(new));
            } else if let Some(listed) = listed {
                let volume = listed.volume_id();
                let sent = match self.mode {
                    Mode::Standalone => self.amend(volume, Amendment::to(listed, new), new).await,
                    Mode::Release => self.change(&listed.written(), new).await,
                    Mode::ReleaseWithNewData => self.change_for_good(&listed.written(), new).await,
                };
                if !self.is_made(Record::Service(&new.name, volume), sent)? {
                    waiting.insert(unit(new));
                }
            } else {
                self.local.push(Edit::PutService(new.clone()));
            }
        }
        Ok(())
    }

    pub(super) async fn remove(&mut self, service: &ServiceSpec) -> Result<(), ApiError> {
        let is_gone = |map: &MapView| map.service(&service.id).is_none();
        let deletion = Amendment::deletion(service);
        let sent = self.send_and_confirm(service.volume_id(), deletion, is_gone).await;
        if self.is_made(Record::Service(&service.name, service.volume_id()), sent)? {
            forget_traces(self.cx, service.id).await?;
        }
        Ok(())
    }

    pub(super) fn commit(&mut self) -> Result<(), ApiError> {
        secrets::write(self.cx, std::mem::take(&mut self.local))
    }

    /// Leaves a record to a later pass. Only the first reason is kept.
    pub(super) fn postpone(&mut self, record: Record<'_>, why: &str) {
        let left = self.left.get_or_insert_with(|| Left {
            reason: format!("{}: {why}", record.label()).chars().take(MAX_REASON_CHARS).collect(),
            ..Left::default()
        });
        match record {
            Record::Volume(_, id) => drop(left.volumes.insert(id)),
            Record::Service(name, volume) => {
                left.services.insert(name.clone());
                left.volumes.extend(volume);
            }
        }
    }

    /// Why a release cannot write this service yet.
    fn obstacle(&self, new: &ServiceSpec, waiting: &BTreeSet<&Name>) -> Option<&'static str> {
        if self.mode == Mode::Standalone {
            return None;
        }
        let view = self.cx.map_view();
        let is_unusable = |id: VolumeId| match view.volume(&id) {
            Some(volume) => volume.policy.trash.is_some(),
            None => view.is_volume_deleted(&id) || self.is_postponed(id),
        };
        if depends_on_any(new, waiting) {
            // It would take the result of an earlier migration for that of its own.
            Some("a service that it depends on is waiting")
        } else if new.volume_id().is_some_and(is_unusable) {
            Some("its volume was removed; deploy again")
        } else {
            let is_new = view.service(&new.id).is_none();
            (is_new && view.service_named(&new.name).is_some()).then_some("its name is in use")
        }
    }

    /// Changes a service so that its update cannot be rolled back, and starts it only after that is recorded.
    async fn change_for_good(&self, old: &ServiceSpec, new: &ServiceSpec) -> Result<(), Unmade> {
        let stopped = ServiceSpec { stopped: old.stopped || new.stopped, ..new.clone() };
        self.change(old, &stopped).await?;
        catch_up(self.cx).await;
        let record = irreversible(&self.cx.map_view(), new);
        let written = self.cx.map.edit([Edit::PutProgress(Box::new(record))]);
        written.map_err(|error| Unmade::Postponed(error.to_string()))?;
        catch_up(self.cx).await;
        self.change(&stopped, new).await
    }

    async fn change(&self, old: &ServiceSpec, new: &ServiceSpec) -> Result<(), Unmade> {
        if old == new {
            return Ok(());
        }
        self.amend(old.volume_id(), Amendment::change(old, new), new).await
    }

    /// Sends an edit of a service, and waits until this node's map shows it.
    async fn amend(
        &self,
        volume: Option<VolumeId>,
        amendment: Amendment,
        new: &ServiceSpec,
    ) -> Result<(), Unmade> {
        let is_shown = |map: &MapView| {
            map.service(&new.id).is_none_or(|now| now.spec == *new || now.written() == *new)
        };
        self.send_and_confirm(volume, amendment, is_shown).await
    }

    /// A master answers before it passes its edit on, and may be cut off in between. Its successor then has the old
    /// record, so a release repeats an edit that this node's map does not show.
    async fn send_and_confirm(
        &self,
        volume: Option<VolumeId>,
        amendment: Amendment,
        is_shown: impl Fn(&MapView) -> bool + Copy + Send + Sync,
    ) -> Result<(), Unmade> {
        self.send(volume, amendment).await?;
        self.cx.until_map(is_shown).await;
        if self.mode == Mode::Standalone || is_shown(&self.cx.map_view()) {
            return Ok(());
        }
        Err(Unmade::Postponed("its master has not passed the edit on".to_owned()))
    }

    async fn send(&self, volume: Option<VolumeId>, amendment: Amendment) -> Result<(), Unmade> {
        if self.mode == Mode::Standalone {
            return match pending_edits::amend_or_queue(self.cx, volume, amendment).await {
                Ok(Outcome::Made) => Ok(()),
                Ok(pending) => Err(Unmade::Queued(pending)),
                Err(error) => Err(Unmade::Failed(error)),
            };
        }
        // A master that has failed once is not asked again in this pass.
        if volume.is_some_and(|id| self.is_postponed(id)) {
            return Err(Unmade::Postponed("an earlier edit of its volume is waiting".to_owned()));
        }
        pending_edits::amend_now(self.cx, volume, amendment).await.map_err(Unmade::Postponed)
    }

    /// Whether an edit was made. One that was queued or postponed is noted.
    fn is_made(&mut self, record: Record<'_>, sent: Result<(), Unmade>) -> Result<bool, ApiError> {
        match sent {
            Ok(()) => return Ok(true),
            Err(Unmade::Failed(error)) => return Err(error),
            Err(Unmade::Queued(pending)) => self.warnings.extend(waits(pending, &record.label())),
            Err(Unmade::Postponed(why)) => self.postpone(record, &why),
        }
        Ok(false)
    }

    fn is_postponed(&self, volume: VolumeId) -> bool {
        self.left.as_ref().is_some_and(|left| left.volumes.contains(&volume))
    }
}

fn depends_on_any(service: &ServiceSpec, names: &BTreeSet<&Name>) -> bool {
    service.options().depends_on.iter().any(|other| names.contains(&other.service))
}

/// The record that keeps every other definition of a service from running on its replaced data.
fn irreversible(view: &MapView, service: &ServiceSpec) -> ServiceProgress {
    let ServiceProgress { update, mut history, fallback, .. } =
        lifecycle::progress(view, service.id).into_owned();
    for earlier in history.iter_mut().flatten() {
        if earlier.snapshot == RevisionSnapshot::Due {
            earlier.snapshot = RevisionSnapshot::None;
        }
    }
    let fallback = fallback.filter(|(of, _)| *of == revision(service));
    ServiceProgress {
        update: update.map(|update| Update { reversible: false, ..update }),
        history,
        fallback: fallback.and(lifecycle::without_waiting(service).fallback),
        ..ServiceProgress::new(service.id)
    }
}
