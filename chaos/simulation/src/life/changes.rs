//! The steps that take a project forward, or should leave it as it is.

use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

use tokio::time::sleep;

use super::file::{self, Change, Defect, File, GUEST, Instance, Name, SAVES_ON_EXIT, WIKI};
use super::model::{Expectation, Moment, ROW, SCHEMA, Services, volumes_of};
use super::site::Site;
use super::situations::Event;
use super::{DOWN, DefaultPoint, Derailed, LastRelease, Life, PURGE, application, interruption};
use crate::checks::{Check, removal};
use crate::cluster;
use crate::history::{Outcome, history};
use crate::machine::startup::Bug;
use crate::operations::Report;
use crate::random::{chance, pick, within};

/// Writes a checkout, and returns the options that select its files.
pub(super) fn check_out(file: &File, number: u32) -> String {
    let directory = format!("{WIKI}/{number}");
    fs::create_dir_all(&directory).expect("it is created");
    let mut options = Vec::new();
    for (name, content) in file.render() {
        let path = format!("{directory}/{name}");
        fs::write(&path, content).expect("it is written");
        options.extend(name.ends_with(".yaml").then(|| format!("-f {path}")));
    }
    options.join(" ")
}

impl Life {
    pub(super) fn next_file(&mut self) -> File {
        let mut file = self.file.clone();
        let code = self.next_number();
        file.repair(code);
        // After `down`, people often deploy the same file again.
        let count =
            if self.present.services.is_empty() { within(0..2) } else { pick([1, 1, 2, 3]) };
        let changes = Vec::from_iter((0..count).map(|_| *pick(&self.changes)));
        changes.iter().for_each(|change| file.apply(*change, code));
        history().note(WIKI, &format!("the file changes by {changes:?}, to code {code}"));
        file
    }

    /// Deploys a file. If a server's update is paused, or it keeps crashing with no version to return to, the
    /// operator deploys a correction at once. That must serve all rows.
    pub(super) async fn release_and_repair(&mut self, file: File) -> Result<(), Derailed> {
        let served = BTreeSet::from_iter(self.present.services.keys().copied());
        Box::pin(self.deploy(file)).await?;
        let Some(Defect::Server(name, bug)) = self.file.defect else { return Ok(()) };
        let is_urgent = served.contains(name) || matches!(bug, Bug::FailsHalfWay | Bug::Crashes);
        let has_failed = self.present.follows_failure && !self.present.services.contains_key(name);
        if !is_urgent || !has_failed {
            return Ok(());
        }
        let mut file = self.file.clone();
        file.repair(self.next_number());
        Box::pin(self.deploy(file)).await?;
        // The manual does not say whether a release counts as failed while its service is still being restarted.
        self.last_release = None;
        Ok(())
    }

    pub(super) async fn deploy(&mut self, file: File) -> Result<(), Derailed> {
        let files = check_out(&file, self.next_number());
        let check = self.command(WIKI, &format!("deploy {files} --check"));
        let checked =
            if file.is_within_limits() && chance(0.7) { None } else { Some(check.attempt().await) };
        let before = self.moment();
        let saver = saver_start();
        let command = self.command(WIKI, &format!("deploy {files} --remove-orphans --wait"));
        let is_struck = self.release > 0 && file.defect.is_none() && self.is_struck();
        let ending = interruption::run(&command, is_struck, "").await?;
        let context = ending.context();
        if ending.fault.is_none() {
            self.judge_acceptance(&file, checked.as_ref(), &ending.report)?;
        }
        if ending.report.outcome == Outcome::Refused && ending.fault.is_none() {
            return self.expect_no_change(&context).await;
        }
        let has_succeeded = ending.report.outcome == Outcome::Done;
        let present = if ending.fault.is_some() { &before } else { &self.present };
        let mut expectation = if has_succeeded {
            Expectation::deployed(present, &file)
        } else {
            Expectation::partly_deployed(present, &file)
        };
        if ending.fault.is_some() {
            // A failover may lose what the job has just written.
            expectation.data.allow_all(&before.data, |(_, file)| file == SCHEMA);
        }
        self.expect(Check::ChangeAsModelled, &[expectation], &context).await?;
        if file.defect == Some(Defect::FailingJob) && !self.present.services.contains_key("site") {
            self.present
                .held_back
                .extend(before.services.get("site").map(|own| ("site", own.clone())));
        } else if !self.present.services.is_empty() {
            self.present.held_back.clear();
        }
        // A release that fails has its routes too. Only a fault can keep it from being recorded.
        let is_recorded = has_succeeded || ending.fault.is_none();
        let deployed = |site: &Site| vec![site.deployed(&file)];
        self.expect_routes(Event::Deploy, is_recorded, deployed, &context).await?;
        if self.has_new_release().await {
            let was_saved = ending.fault.is_none() && saver.is_some() && saver != saver_start();
            self.record_deployment(before, &file, has_succeeded, was_saved);
            if ending.fault.is_some() && !has_succeeded {
                // Only the agents know whether this release has failed, and so where a rollback goes.
                self.last_release = None;
            }
        }
        self.file = file;
        Ok(())
    }

    /// A good file is deployed, a broken one fails, and `--check` agrees.
    fn judge_acceptance(
        &self,
        file: &File,
        checked: Option<&Report>,
        report: &Report,
    ) -> Result<(), Derailed> {
        let error = report.error().unwrap_or("success".to_owned());
        let is_refused = report.outcome == Outcome::Refused;
        let is_rightly_refused = is_refused && !file.is_within_limits();
        if let Some(checked) = checked {
            let verdict = checked.error().unwrap_or("success".to_owned());
            // Only a cluster can refuse a file for what other projects have.
            let is_about_others = error.contains(&format!("project {GUEST}"));
            let agrees = checked.error().is_some() == is_refused || is_about_others;
            let outcome = agrees
                .then_some(())
                .ok_or(format!("--check has {verdict}, and the deployment {error}"));
            history().judge(Check::DryRunAgrees, WIKI, outcome);
        }
        if is_rightly_refused || (!is_refused && report.error().is_some() == file.defect.is_some())
        {
            return Ok(());
        }
        let mut kind =
            if file.defect.is_some() && !is_refused { "a broken file" } else { "a valid file" }
                .to_owned();
        kind.extend(file.has_override.then_some(" with an override"));
        kind.extend(self.present.services.is_empty().then_some(" after down"));
        self.violate(Check::ChangeAsModelled, &format!("{kind} has {error}"));
        if is_refused { Ok(()) } else { Err(Derailed) }
    }

    fn record_deployment(
        &mut self,
        mut before: Moment,
        file: &File,
        has_succeeded: bool,
        was_saved: bool,
    ) {
        if was_saved {
            Self::keep_saved_rows(&mut before);
        }
        let is_as_before = |(name, own): (&Name, &Instance)| before.services.get(name) == Some(own);
        let is_same_code = self.present.services.iter().all(is_as_before) && before.job == file.job;
        let kind = if is_same_code && has_succeeded {
            "that started no new code"
        } else {
            "that changed code"
        };
        self.revisions.clear();
        if has_succeeded && !before.follows_failure {
            for (name, new) in &self.present.services {
                if before
                    .services
                    .get(name)
                    .is_some_and(|old| old.code != new.code && old.volumes == new.volumes)
                {
                    self.revisions.insert(name, before.clone());
                }
            }
        }
        // The retries of a failed release count as one.
        if !before.follows_failure {
            let data = DefaultPoint::At(Box::new(before.clone()));
            self.last_release =
                (!before.services.is_empty()).then_some(LastRelease { before, kind, data });
        }
        self.present.follows_failure = !has_succeeded;
        if has_succeeded {
            self.present.job = file.job;
            self.releases.insert(self.release, self.present.clone());
        }
    }

    /// The server that saves on exit has been stopped cleanly, so the state before has all that it had acknowledged.
    pub(super) fn keep_saved_rows(before: &mut Moment) {
        let volumes = before.services.get(SAVES_ON_EXIT).map(|own| own.volumes.clone());
        for volume in volumes.unwrap_or_default() {
            before.data.keep_newest((volume, ROW), "that is from before its server saved on exit");
        }
    }

    pub(super) async fn down(&mut self) -> Result<(), Derailed> {
        let before = self.moment();
        self.succeed(WIKI, "down --yes").await?;
        self.expect(Check::ChangeAsModelled, &[Expectation::down(&self.present)], "").await?;
        self.has_new_release().await;
        // If the next release's job fails, a way back gives the site as it ran last.
        self.present.held_back.extend(before.services.get("site").map(|own| ("site", own.clone())));
        // The `down` of a failed release counts as one of its retries.
        let kind = DOWN;
        self.last_release = (!before.follows_failure).then_some(LastRelease {
            before,
            kind,
            data: DefaultPoint::Refused,
        });
        self.revisions.clear();
        self.expect_routes(Event::Down, true, |site| vec![site.down()], "").await
    }

    /// Removes the project for good. The command can be repeated, whether or not a fault has struck it.
    pub(super) async fn purge(&mut self) -> Result<(), Derailed> {
        const LINE: &str = "down --purge --yes";
        self.step = PURGE;
        let former = removal::names_of(WIKI).await;
        let ending = interruption::run(&self.command(WIKI, LINE), self.is_struck(), "").await?;
        if ending.fault.is_none() {
            self.require_success(&ending.report)?;
        }
        self.succeed(WIKI, LINE).await?;
        if let Some(former) = former {
            removal::verify_purged(&cluster::machines(), &former).await;
        }
        self.expect_routes(Event::Down, true, |site| vec![site.down()], &ending.context()).await
    }

    /// Runs a command that nothing should keep from working.
    pub(super) async fn succeed(
        &self,
        project: &'static str,
        line: &str,
    ) -> Result<Report, Derailed> {
        let report = self.command(project, line).attempt().await;
        self.require_success(&report)?;
        Ok(report)
    }

    fn require_success(&self, report: &Report) -> Result<(), Derailed> {
        report.result().map_err(|why| {
            self.violate(Check::ChangeAsModelled, &why);
            Derailed
        })
    }

    /// Runs a one-off container from a checkout that may differ from what is deployed.
    pub(super) async fn run_tool(&mut self) -> Result<(), Derailed> {
        let mut file = self.file.clone();
        file.has_override = false;
        let change = pick([Change::Code, Change::Secret, *pick(&self.changes)]);
        file.apply(change, self.next_number());
        if !file.is_within_limits() || file.has_override {
            return Ok(());
        }
        let files = check_out(&file, self.next_number());
        let line =
            pick([format!("compose {files} run --rm -T tool"), format!("run {files} -T tool")]);
        let secret = |services: &Services| services.get("sql").map(|own| own.secret);
        if secret(&file.services) == secret(&self.present.services) {
            self.succeed(WIKI, &line).await?;
            return self.expect_no_change("").await;
        }
        // It may refuse, rather than deploy the secret.
        self.command(WIKI, &line).attempt().await;
        self.expect_no_change(" [the checkout has another secret]").await
    }

    pub(super) fn unused_volumes(&self) -> BTreeSet<Name> {
        &self.present.data.volumes() - &volumes_of(&self.present.services)
    }

    pub(super) async fn remove_volume(&mut self) -> Result<(), Derailed> {
        let volume = pick(self.unused_volumes());
        let command = self.command(WIKI, &format!("volume rm {volume} --yes --keep 1s"));
        if command.attempt().await.outcome == Outcome::Done {
            self.present.data.delete(volume);
            let last =
                self.last_release.iter_mut().flat_map(|LastRelease { before, data, .. }| {
                    let point = if let DefaultPoint::At(moment) = data {
                        Some(&mut **moment)
                    } else {
                        None
                    };
                    point.into_iter().chain([before])
                });
            let moments = self
                .points
                .values_mut()
                .chain(self.releases.values_mut())
                .chain(self.revisions.values_mut());
            for moment in moments.chain(&mut self.backup).chain(last) {
                moment.removed.extend(moment.data.volumes().take(volume));
            }
            sleep(Duration::from_secs(3)).await;
        }
        self.expect_no_change("").await
    }

    pub(super) async fn deploy_guest(&mut self) -> Result<(), Derailed> {
        fs::write("guest.yaml", file::guest()).expect("it is written");
        self.succeed(GUEST, "deploy -f guest.yaml --wait").await?;
        self.has_guest = true;
        self.expect_routes(Event::Deploy, true, |site| vec![site.with_guest()], "").await?;
        self.expect_no_change("").await
    }

    pub(super) async fn take_point(&mut self) -> Result<(), Derailed> {
        let name = format!("point{}", self.next_number());
        self.succeed(WIKI, &format!("snapshot create --all --name {name}")).await?;
        self.points.insert(name, self.moment());
        self.has_new_release().await;
        self.expect_no_change("").await
    }

    pub(super) async fn back_up(&mut self) -> Result<(), Derailed> {
        if self.backup.is_none() {
            self.succeed("", "backup enable /backups").await?;
        }
        self.succeed(WIKI, "backup create").await?;
        self.backup = Some(self.moment());
        self.has_new_release().await;
        self.expect_no_change("").await
    }
}

/// When the server that saves on exit has started.
fn saver_start() -> Option<Duration> {
    application::servers()
        .iter()
        .find(|own| own.service.name == SAVES_ON_EXIT)
        .map(|own| own.started)
}
