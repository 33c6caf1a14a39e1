//! One project's life: a sequence of releases, points, backups and ways back, each judged by a model of the manual.
//!
//! Clients write a row before each step, and nothing during one, so the model knows what every point must give.
//! A sequence ends when the project has left the model.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::sleep;

mod access;
pub(crate) mod application;
mod changes;
mod file;
mod interruption;
mod model;
pub(crate) mod planner;
mod site;
pub(crate) mod situations;
mod ways_back;

use crate::checks::{Check, settled};
use crate::cluster::{self, query, within};
use crate::history::history;
use crate::operations::Command;
use crate::random::{self, chance, pick, seeded, try_pick};
use file::{CHANGES, Change, File, Name, WIKI};
use model::{Expectation, Moment};
use site::Site;

/// The checks that a sequence on one node reaches.
pub(crate) const CHECKS: [Check; 9] = [
    Check::NoPanic,
    Check::NoHalfConvertedData,
    Check::StopBounded,
    Check::AdviceWorks,
    Check::ChangeAsModelled,
    Check::WayBackAsModelled,
    Check::AccessAsModelled,
    Check::DryRunAgrees,
    Check::PurgeLeavesNothing,
];
const PATIENCE: Duration = Duration::from_secs(100);
/// How long a project that has come to rest may still take to be as expected.
const GRACE: Duration = Duration::from_secs(20);
/// After this a row is in a snapshot on the replicas, so that a failover keeps it.
const REPLICATION_DELAY: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Step {
    Deploy,
    Down,
    Run,
    RemoveVolume,
    ChangeRoute,
    DeployGuest,
    TakePoint,
    BackUp,
    RollBack,
    RollBackData,
    RollBackToRelease,
    RollBackToPoint,
    RollBackService,
    Restore,
    Clone,
    Drill,
}

/// Each step with its name, its weight, and the step that gives it something to do.
#[rustfmt::skip]
const STEPS: [(Step, &str, usize, Step); 16] = [
    (Step::Deploy, "model: deploy", 4, Step::Deploy),
    (Step::Down, "model: down", 1, Step::Deploy),
    (Step::Run, "model: run", 2, Step::Deploy),
    (Step::RemoveVolume, "model: volume rm", 3, Step::Deploy),
    (Step::ChangeRoute, "model: route", 2, Step::Deploy),
    (Step::DeployGuest, "model: guest", 3, Step::Down),
    (Step::TakePoint, "model: point", 2, Step::RollBackToPoint),
    (Step::BackUp, "model: backup", 2, Step::Restore),
    (Step::RollBack, "model: rollback", 2, Step::Deploy),
    (Step::RollBackData, "model: data rollback", 3, Step::Deploy),
    (Step::RollBackToRelease, "model: rollback to a release", 2, Step::Deploy),
    (Step::RollBackToPoint, "model: rollback to a point", 2, Step::TakePoint),
    (Step::RollBackService, "model: service rollback", 3, Step::Deploy),
    (Step::Restore, "model: restore", 2, Step::BackUp),
    (Step::Clone, "model: clone", 1, Step::TakePoint),
    (Step::Drill, "model: drill", 1, Step::BackUp),
];
const DOWN: &str = "that was a down";
const UNDO: &str = "model: undo";
const PURGE: &str = "model: purge";

pub(crate) fn names() -> impl Iterator<Item = &'static str> {
    STEPS.into_iter().map(|(_, name, ..)| name).chain([UNDO, PURGE])
}

/// The project has left the model, and a violation says how.
struct Derailed;

/// The last release, as far as the manual says what a rollback of it gives.
#[derive(Clone)]
struct LastRelease {
    before: Moment,
    /// What it has done, in the words of a violation.
    kind: &'static str,
    data: DefaultPoint,
}

/// Where a rollback with data goes if it names no point.
#[derive(Clone)]
enum DefaultPoint {
    At(Box<Moment>),
    /// It must refuse.
    Refused,
    /// That depends on a release that the model has not followed.
    Unknown,
}

struct Life {
    /// The name of the step under way.
    step: &'static str,
    /// The kinds of change that its releases make.
    changes: Vec<Change>,
    /// How likely a fault strikes a command.
    fault_rate: f64,
    /// The last number that was used for code, a secret or a row.
    counter: u32,
    /// The operator's checkout.
    file: File,
    present: Moment,
    /// The number of the current release.
    release: u32,
    last_release: Option<LastRelease>,
    /// What ran under each release that has succeeded.
    releases: BTreeMap<u32, Moment>,
    /// The state before the last update of each service that can be rolled back alone.
    revisions: BTreeMap<Name, Moment>,
    points: BTreeMap<String, Moment>,
    backup: Option<Moment>,
    has_guest: bool,
    /// The release of a way back that a fault has struck, and the state before its first attempt if that is certain.
    unreported: Option<(u32, Option<Moment>)>,
}

/// Runs the selected steps, or else all.
pub(crate) async fn run(selected: Option<&[usize]>) -> Result<(), String> {
    // Each sequence has only some kinds of steps and changes, so that those meet often.
    let mut chosen = Vec::from_iter((0..random::within(2..6)).map(|_| pick(STEPS)));
    let is_alone = cluster::machines().len() == 1;
    if !is_alone {
        // Replicas matter most to the commands that replace data.
        let replacing =
            [Step::RollBackData, Step::RollBackService, Step::RollBackToPoint, Step::Restore];
        chosen.push(pick(STEPS.into_iter().filter(|(step, ..)| replacing.contains(step))));
    }
    let is_about_routes = chance(0.4);
    chosen.extend(STEPS.into_iter().filter(|it| is_about_routes && it.0 == Step::ChangeRoute));
    let is_enabled =
        |step| step == Step::Deploy || chosen.iter().any(|it| it.0 == step || it.3 == step);
    let enabled = STEPS.into_iter().filter(|(step, ..)| is_enabled(*step));
    let weighted = Vec::from_iter(enabled.flat_map(|it| std::iter::repeat_n(it, it.2)));
    let mut life = Life {
        step: STEPS[0].1,
        changes: (0..random::within(1..5)).map(|_| pick(CHANGES)).chain([Change::Code]).collect(),
        fault_rate: if is_alone { pick([0.0, 0.0, 0.0, 0.5]) } else { 0.7 },
        counter: 1,
        file: File::first(),
        present: Moment { sites: [Site::default()].into(), ..Moment::default() },
        release: 0,
        last_release: None,
        releases: BTreeMap::new(),
        revisions: BTreeMap::new(),
        points: BTreeMap::new(),
        backup: None,
        has_guest: false,
        unreported: None,
    };
    if is_about_routes {
        life.changes.extend([Change::Route; 4]);
        life.file.add_routes();
    }
    let ends_with_purge = chance(0.3);
    let seeds = Vec::from_iter((0..random::within(6..14)).map(|_| rand::random()));
    let first = life.file.clone();
    let mut outcome = Box::pin(life.deploy(first)).await;
    for (number, seed) in seeds.into_iter().enumerate() {
        if outcome.is_ok() && selected.is_none_or(|selected| selected.contains(&number)) {
            history().steps.push(number);
            outcome = Box::pin(seeded(seed, life.take_step(&weighted))).await;
        }
    }
    if outcome.is_ok() && ends_with_purge {
        outcome = Box::pin(life.purge()).await;
    }
    if outcome.is_err() {
        crate::operator::note_problems(&settled::problems().await?);
    }
    Ok(())
}

impl Life {
    async fn take_step(
        &mut self,
        weighted: &[(Step, &'static str, usize, Step)],
    ) -> Result<(), Derailed> {
        self.write_row().await;
        let possible = weighted.iter().filter(|(step, ..)| self.can_take(*step));
        let (step, name, ..) = *try_pick(possible).expect("a deployment is always possible");
        self.step = name;
        match step {
            Step::Deploy => {
                let file = self.next_file();
                Box::pin(self.release_and_repair(file)).await
            }
            Step::Down => self.down().await,
            Step::Run => self.run_tool().await,
            Step::RemoveVolume => self.remove_volume().await,
            Step::ChangeRoute => self.change_route().await,
            Step::DeployGuest => self.deploy_guest().await,
            Step::TakePoint => self.take_point().await,
            Step::BackUp => self.back_up().await,
            Step::RollBackService => Box::pin(self.roll_back_service()).await,
            Step::Clone => Box::pin(self.clone_point()).await,
            Step::Drill => Box::pin(self.drill()).await,
            _ => Box::pin(self.go_back(step)).await,
        }
    }

    /// Whether the manual says what this step does now.
    fn can_take(&self, step: Step) -> bool {
        let is_up = !self.present.services.is_empty();
        let has_site = self.present.services.contains_key("site");
        let is_healthy = is_up && !self.present.follows_failure;
        match step {
            Step::Deploy => true,
            Step::Down | Step::TakePoint | Step::BackUp => is_up,
            Step::Run => is_healthy && self.file.defect.is_none(),
            Step::RemoveVolume => {
                !self.present.follows_failure && is_up && !self.unused_volumes().is_empty()
            }
            Step::ChangeRoute => has_site,
            Step::DeployGuest => has_site && self.file.shares_host && !self.has_guest,
            Step::RollBack => {
                self.last_release.as_ref().is_some_and(|it| !it.before.follows_failure)
            }
            Step::RollBackData => self
                .last_release
                .as_ref()
                .is_some_and(|it| !matches!(it.data, DefaultPoint::Unknown)),
            Step::RollBackToRelease => self.earlier_releases().next().is_some(),
            Step::RollBackToPoint => !self.points.is_empty(),
            Step::RollBackService => !self.revisions.is_empty(),
            Step::Clone => !self.points.is_empty() && self.file.defect.is_none(),
            Step::Restore | Step::Drill => self.backup.is_some() && ways_back::is_only_backup(),
        }
    }

    const fn next_number(&mut self) -> u32 {
        self.counter += 1;
        self.counter
    }

    async fn write_row(&mut self) {
        let row = self.next_number();
        history().note(WIKI, &format!("clients write the row {row}"));
        for place in application::write_row(row) {
            self.present.data.set(place, Some(row));
        }
        if cluster::machines().len() > 1 {
            sleep(REPLICATION_DELAY).await;
        }
    }

    /// The present, as a snapshot of the running services may have it.
    fn moment(&self) -> Moment {
        let mut moment = self.present.clone();
        for (place, stale) in application::stale_files() {
            moment.data.allow(place, stale);
        }
        moment
    }

    fn command(&self, project: &'static str, line: &str) -> Command {
        Command {
            name: self.step,
            patience: PATIENCE,
            ..Command::new(pick(cluster::machines()), project, line)
        }
    }

    fn is_struck(&self) -> bool {
        chance(self.fault_rate)
    }

    fn violate(&self, check: Check, text: &str) {
        history().violate(check, WIKI, format!("{}: {text}", self.step));
    }

    /// Waits until the project is as one of these expects, and returns which. The model continues from what it sees.
    async fn expect(
        &mut self,
        check: Check,
        options: &[Expectation],
        context: &str,
    ) -> Result<usize, Derailed> {
        application::come_to_rest().await;
        let matching = async || {
            let seen = application::observe(&application::servers())?;
            match options.iter().position(|option| option.compare(&seen).is_ok()) {
                Some(index) => Ok((index, seen)),
                None => options[0].compare(&seen).map(|()| (0, seen)),
            }
        };
        let (index, seen) = within(GRACE, matching).await.map_err(|why| {
            self.violate(check, &format!("{why}{context}"));
            Derailed
        })?;
        history().hold(check);
        self.present.data = options[index].data.clone();
        // The volumes that no service has mounted do not tell which of the options has happened.
        for other in options.iter().filter(|option| option.compare(&seen).is_ok()) {
            self.present.data.allow_all(&other.data, |_| true);
        }
        self.present.data.adopt(&seen);
        self.present.services = seen.services;
        self.present.held_back.retain(|name, _| !self.present.services.contains_key(name));
        Ok(index)
    }

    async fn expect_no_change(&mut self, context: &str) -> Result<(), Derailed> {
        self.expect(Check::ChangeAsModelled, &[Expectation::unchanged(&self.present)], context)
            .await?;
        if self.has_new_release().await {
            self.violate(Check::ChangeAsModelled, &format!("it has made a release{context}"));
            return Err(Derailed);
        }
        self.verify_access(context).await
    }

    /// Whether `history` shows another release than when it was last read.
    async fn has_new_release(&mut self) -> bool {
        let listed = query(cluster::first(), &format!("-p {WIKI} history")).await;
        let numbers = listed["releases"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(|it| it["number"].as_u64());
        let newest = numbers.max().and_then(|number| number.try_into().ok()).unwrap_or_default();
        std::mem::replace(&mut self.release, newest) != newest
    }
}
