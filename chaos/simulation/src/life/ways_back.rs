//! The steps that return to an earlier state: rollbacks, restores, their undo, clones and drills.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flocker_base::VolumeId;
use flocker_simulator::now;

use super::changes::check_out;
use super::file::WIKI;
use super::interruption::{self, Ending};
use super::model::{Expectation, Moment, volumes_of};
use super::site::Site;
use super::situations::Event;
use super::{DOWN, DefaultPoint, Derailed, GRACE, LastRelease, Life, Step, UNDO, application};
use crate::checks::{Check, removal, settled};
use crate::cluster::{self, within};
use crate::faults::FULL_DISK;
use crate::history::{Outcome, history};
use crate::machine::containers::Container;
use crate::operations::Report;
use crate::operator;
use crate::projects::COPY;
use crate::random::{chance, pick};

/// Volumes get their first automatic backup after five minutes.
const FIRST_AUTOMATIC_BACKUP: Duration = Duration::from_secs(280);
/// The history has the last ten releases, and each command can add two.
const KEPT_RELEASES: u32 = 8;

/// Whether the newest backup is certain to be the one that the operator has made.
pub(super) fn is_only_backup() -> bool {
    now() < FIRST_AUTOMATIC_BACKUP
}

/// Whether a command has refused because a volume that the moment's services mount has been removed.
fn lacks_volume(target: &Moment, report: &Report) -> bool {
    let names_volume = report.stderr.contains("volume");
    report.outcome == Outcome::Refused && names_volume && target.missing_volume().is_some()
}

/// The setting of volumes that releases change, in milliseconds.
async fn snapshot_intervals() -> BTreeMap<VolumeId, u64> {
    let volumes = settled::status(cluster::first()).await.map(|status| status.volumes);
    volumes.iter().flatten().map(|volume| (volume.id, volume.snapshot_every_ms)).collect()
}

/// A command that returns the whole project to a moment.
struct WayBack {
    line: String,
    target: Moment,
    has_data: bool,
    /// What is special about it, in the words of a violation.
    context: String,
}

impl Life {
    pub(super) fn earlier_releases(&self) -> impl Iterator<Item = (&u32, &Moment)> {
        self.releases.range(self.release.saturating_sub(KEPT_RELEASES)..self.release)
    }

    fn choose_way_back(&self, step: Step) -> WayBack {
        let way = |line: String, target: &Moment, has_data| WayBack {
            line,
            target: target.clone(),
            has_data,
            context: String::new(),
        };
        match step {
            Step::RollBackToRelease => {
                let (number, target) = pick(self.earlier_releases());
                way(format!("rollback --all --to {number}"), target, false)
            }
            Step::RollBackToPoint => {
                let (name, target) = pick(&self.points);
                way(format!("rollback --all --point {name} --data"), target, true)
            }
            Step::Restore => way(
                "backup restore --replace".to_owned(),
                self.backup.as_ref().expect("there is one"),
                true,
            ),
            _ => {
                let LastRelease { before, kind, data } =
                    self.last_release.as_ref().expect("there is one");
                let has_data = step == Step::RollBackData;
                let line = if has_data { "rollback --all --data" } else { "rollback --all" };
                let before = match data {
                    DefaultPoint::At(moment) if has_data => moment,
                    _ => before,
                };
                WayBack {
                    context: format!(" [of a release {kind}]"),
                    ..way(line.to_owned(), before, has_data)
                }
            }
        }
    }

    pub(super) async fn go_back(&mut self, step: Step) -> Result<(), Derailed> {
        if step == Step::RollBackData
            && matches!(self.last_release, Some(LastRelease { data: DefaultPoint::Refused, .. }))
        {
            return self.refuse_data_rollback().await;
        }
        let way = self.choose_way_back(step);
        let undo = Box::pin(self.return_to(way)).await?;
        if let Some(undo) = undo.filter(|_| chance(0.6)) {
            self.write_row().await;
            self.step = UNDO;
            Box::pin(self.return_to(undo)).await?;
        }
        Ok(())
    }

    /// After a `down` or a way back with data, the operator must name the point.
    async fn refuse_data_rollback(&mut self) -> Result<(), Derailed> {
        let report = self.command(WIKI, "rollback --all --data --yes").attempt().await;
        if report.outcome != Outcome::Refused {
            self.violate(Check::WayBackAsModelled, "it chooses a point that nobody has named");
            return Err(Derailed);
        }
        self.expect_no_change("").await
    }

    /// What distinguishes the return to this moment from the simplest one.
    fn circumstances(&self, target: &Moment) -> String {
        let mounted = volumes_of(&target.services);
        let mut text = String::new();
        for (applies, words) in [
            (target.follows_failure, " [the point follows a failed release]"),
            (self.present.services.is_empty(), " [the project is down]"),
            (!target.removed.is_subset(&mounted), " [an unused volume of the point was removed]"),
            (
                !volumes_of(&self.file.services).is_subset(&mounted),
                " [a volume is newer than the point]",
            ),
            (
                self.present.services.keys().any(|it| !target.services.contains_key(it)),
                " [a service is newer than the point]",
            ),
        ] {
            text.extend(applies.then_some(words));
        }
        text
    }

    /// Returns the command that it has printed for undoing it.
    async fn return_to(&mut self, way: WayBack) -> Result<Option<WayBack>, Derailed> {
        let WayBack { line, mut target, has_data, context } = way;
        target.resume_held_back();
        let mut before = self.moment();
        let context = context + &self.circumstances(&target);
        let project = if line.contains("-p ") { "" } else { WIKI };
        let yes = if line.starts_with("rollback") { " --yes" } else { "" };
        let command = self.command(project, &format!("{line}{yes}"));
        let intervals = snapshot_intervals().await;
        let ending = interruption::run(&command, self.is_struck(), &context).await?;
        let context = context + &ending.context();
        if has_data && line.starts_with("rollback") && ending.report.outcome == Outcome::Done {
            target.leave_out_services_without_data(&before);
        }
        let present = if ending.fault.is_some() { &before } else { &self.present };
        let returned = if has_data {
            Expectation::returned(&target, present, self.step)
        } else {
            Expectation::code_of(&target, present)
        };
        if ending.fault.is_none() && ending.report.outcome != Outcome::Done {
            return self.judge_failure(&ending, &target, &context).await.map(|()| None);
        }
        let mut options = vec![returned];
        if ending.report.outcome != Outcome::Done {
            options.push(Expectation::unchanged(&before));
        }
        if has_data {
            self.verify_replicated(&ending, &volumes_of(&target.services), &context);
        }
        self.expect(Check::WayBackAsModelled, &options, &context).await?;
        if line.starts_with("rollback") {
            self.verify_settings_kept(&intervals, &context).await;
        }
        if has_data && ending.fault.is_none() {
            Self::keep_saved_rows(&mut before);
        }
        let has_returned = ending.report.outcome == Outcome::Done;
        let unreported = self.unreported.clone().filter(|(release, _)| *release == self.release);
        if self.has_new_release().await {
            let may_be_unreported = has_data && ending.fault.is_some();
            self.unreported = may_be_unreported.then(|| {
                // It may itself have been a repetition.
                (self.release, unreported.is_none().then(|| before.clone()))
            });
            self.present.held_back.clear();
            let kind = "that went back";
            // One that changes nothing only records what it has found.
            let is_change = has_data || before.services != self.present.services;
            let is_plain =
                has_returned && is_change && !before.services.is_empty() && !before.follows_failure;
            // The data can follow a rollback to the previous code.
            let data = match self.last_release.take().map(|last| last.kind) {
                _ if has_data => DefaultPoint::Refused,
                Some(kind) if kind != DOWN && !line.contains("--to") => {
                    DefaultPoint::At(Box::new(target.clone()))
                }
                _ => DefaultPoint::Unknown,
            };
            self.last_release =
                is_plain.then(|| LastRelease { before: before.clone(), kind, data });
            self.revisions.clear();
            self.present.job = target.job;
            self.present.follows_failure = false;
        }
        let event = if line.starts_with("rollback") { Event::Rollback } else { Event::Restore };
        let services = BTreeSet::from_iter(target.services.keys().copied());
        let returned = |site: &Site| {
            let earlier = target.sites.iter();
            Vec::from_iter(
                earlier.flat_map(|it| site.returned(it, &services, event == Event::Restore)),
            )
        };
        self.expect_routes(event, has_returned, returned, &context).await?;
        Ok(self.choose_undo(&ending, before, unreported.map(|(_, moment)| moment)))
    }

    /// One of the commands that a way back has printed for undoing it. If it repeats an attempt whose success was
    /// not reported, the undo returns to the state before that, and a warning gives the command for the repetition alone.
    fn choose_undo(
        &self,
        ending: &Ending,
        before: Moment,
        before_unreported: Option<Option<Moment>>,
    ) -> Option<WayBack> {
        let output = ending.report.output();
        let undo = operator::command_after(&output, "to undo that:")?;
        let only_latest = operator::command_after(&output, "to undo only the repetition:");
        let (line, target) = match (only_latest, before_unreported) {
            (None, _) => (undo, before),
            (Some(_), None) if ending.is_repeated => (undo, before),
            // Either of two attempts may be the first that has replaced the data.
            (Some(_), Some(_)) if ending.is_repeated => return None,
            (Some(line), Some(_)) if chance(0.5) => (line, before),
            (Some(_), Some(earlier)) => (undo, earlier?),
            (Some(_), None) => {
                self.violate(Check::WayBackAsModelled, "it takes a new command for a repetition");
                return None;
            }
        };
        let context = if ending.is_repeated { " [of a command that was repeated]" } else { "" };
        (!target.services.is_empty()).then(|| WayBack {
            line: line.to_owned(),
            target,
            has_data: true,
            context: context.to_owned(),
        })
    }

    /// Without a fault, a command may fail only if something that it needs is gone, and then changes nothing.
    async fn judge_failure(
        &mut self,
        ending: &Ending,
        target: &Moment,
        context: &str,
    ) -> Result<(), Derailed> {
        let is_refused = ending.report.outcome == Outcome::Refused;
        // A full pool may drop the restore points that have no name.
        let may_have_expired = history().actions.iter().any(|action| action.name == FULL_DISK.name)
            && ending.report.stderr.contains("no live node has volume")
            && ending.report.stderr.contains("restore point point-");
        if is_refused && (may_have_expired || lacks_volume(target, &ending.report)) {
            history().excuse(Check::WayBackAsModelled);
        } else {
            let error = ending.report.error().unwrap_or_default();
            self.violate(Check::WayBackAsModelled, &format!("it fails with {error}{context}"));
        }
        if is_refused { self.expect_no_change(context).await } else { Err(Derailed) }
    }

    /// A rollback leaves the settings of volumes alone.
    async fn verify_settings_kept(&self, before: &BTreeMap<VolumeId, u64>, context: &str) {
        for (volume, interval) in snapshot_intervals().await {
            if let Some(earlier) = before.get(&volume).filter(|earlier| **earlier != interval) {
                let text = format!(
                    "it changes a volume's snapshot-every from {earlier} ms to {interval} ms{context}"
                );
                self.violate(Check::WayBackAsModelled, &text);
            }
        }
    }

    fn verify_replicated(&self, ending: &Ending, volumes: &BTreeSet<&str>, context: &str) {
        if cluster::machines().len() == 1
            || ending.report.outcome != Outcome::Done
            || ending.is_repeated
        {
            return;
        }
        let warns = ending.report.stderr.lines().any(|line| {
            line.starts_with("warning") && line.contains("still has the replaced data")
        });
        match ending.unreplicated.iter().find(|volume| volumes.contains(**volume)) {
            None => history().hold(Check::SetBackReplicated),
            Some(_) if warns => history().excuse(Check::SetBackReplicated),
            Some(volume) => self.violate(
                Check::SetBackReplicated,
                &format!("it succeeds while no replica has the data of {volume}{context}"),
            ),
        }
    }

    pub(super) async fn roll_back_service(&mut self) -> Result<(), Derailed> {
        let name = *pick(self.revisions.keys());
        let target = self.revisions.remove(name).expect("it was picked");
        let volumes = &target.services[name].volumes;
        let has_data = !volumes.is_empty() && chance(0.7);
        let before = self.moment();
        let line = format!("rollback {name} --yes{}", if has_data { " --data" } else { "" });
        let ending = interruption::run(&self.command(WIKI, &line), self.is_struck(), "").await?;
        let context = ending.context();
        if ending.fault.is_none() && ending.report.outcome != Outcome::Done {
            return self.judge_failure(&ending, &Moment::default(), &context).await;
        }
        let present = if ending.fault.is_some() { &before } else { &self.present };
        let mut options = vec![Expectation::service_returned(name, &target, present, has_data)];
        if ending.report.outcome != Outcome::Done {
            options.push(Expectation::unchanged(&before));
        }
        if has_data {
            self.verify_replicated(&ending, volumes, &context);
        }
        let context = format!("{context}{}", if has_data { " [with data]" } else { "" });
        self.expect(Check::WayBackAsModelled, &options, &context).await?;
        self.has_new_release().await;
        // The project is `modified` now, and has no previous release.
        self.last_release = None;
        self.verify_access(&context).await
    }

    pub(super) async fn clone_point(&mut self) -> Result<(), Derailed> {
        let (name, point) = pick(self.points.clone());
        let file = self.file.for_clone();
        let files = check_out(&file, self.next_number());
        let line = format!("deploy {files} --clone-from {WIKI}@{name} --wait");
        let expectation = Expectation::cloned(&point, &file);
        let source = Moment { sites: [Site::default().deployed(&file)].into(), ..point };
        self.copy(COPY, &line, &source, &expectation).await
    }

    pub(super) async fn drill(&mut self) -> Result<(), Derailed> {
        let mut backup = self.backup.clone().expect("there is one");
        backup.resume_held_back();
        let expectation = Expectation::returned(&backup, &Moment::default(), self.step);
        self.copy(WIKI, &format!("backup restore --as {COPY}"), &backup, &expectation).await
    }

    /// Makes a copy of the project, looks at it, and removes it. The original stays as it is.
    async fn copy(
        &mut self,
        project: &'static str,
        line: &str,
        source: &Moment,
        expectation: &Expectation,
    ) -> Result<(), Derailed> {
        let originals = Vec::from_iter(application::servers().iter().map(Container::service_id));
        let report = self.command(project, line).attempt().await;
        let is_as_expected = async || {
            let mut copies = application::servers();
            copies.retain(|own| !originals.contains(&own.service_id()));
            expectation.compare(&application::observe(&copies)?)
        };
        if project == COPY && lacks_volume(source, &report) {
            history().excuse(Check::WayBackAsModelled);
            return self.expect_no_change("").await;
        }
        let outcome = match report.error() {
            None => within(GRACE, is_as_expected).await,
            Some(error) => Err(format!("it fails with {error}")),
        };
        let outcome =
            outcome.map_err(|why| format!("{}: {why}{}", self.step, self.circumstances(source)));
        let is_copied = history().judge(Check::WayBackAsModelled, WIKI, outcome);
        if is_copied && source.services.contains_key("site") {
            let event = if project == COPY { Event::Clone } else { Event::Drill };
            self.add_route_to_copy(&source.sites, event).await;
        }
        self.verify_access(" [beside a copy]").await?;
        // This succeeds even if the copy was refused.
        let former = removal::names_of(COPY).await;
        self.succeed(COPY, "down --purge --yes").await?;
        if let Some(former) = former {
            removal::verify_purged(&cluster::machines(), &former).await;
        }
        within(GRACE, settled::is_quiet).await.ok();
        self.expect_no_change("").await
    }
}
