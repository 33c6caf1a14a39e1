//! Runs the command line, and records what came of it.

use std::time::Duration;

use flocker::api::ErrorCode;
use flocker_simulator::now;
use serde_json::Value;
use tokio::time::timeout;

pub(crate) mod catalog;
#[cfg(test)]
mod tests;

use crate::checks::promises::{Promise, Watch};
use crate::checks::{data, plans};
use crate::cluster::{self, Client, Finished};
use crate::effects::{Effects, value_of};
use crate::faults::KILLED_CLIENT;
use crate::history::{Outcome, history};
use crate::machine::Machine;
use crate::projects::{self, Release};

/// The name of the commands that create the cluster and its first release.
pub(crate) const SET_UP: &str = "set-up";
/// An operator interrupts a command that takes longer.
pub(crate) const PATIENCE: Duration = Duration::from_secs(45);
const REFUSALS: [ErrorCode; 7] = [
    ErrorCode::Usage,
    ErrorCode::NotFound,
    ErrorCode::NotPermitted,
    ErrorCode::CannotPlace,
    ErrorCode::BadManifest,
    ErrorCode::FileMissing,
    ErrorCode::Busy,
];

pub(crate) fn names() -> impl Iterator<Item = &'static str> {
    catalog::all().map(|operation| operation.name)
}

/// One run of the command line.
#[derive(Clone)]
pub(crate) struct Command {
    pub(crate) name: &'static str,
    pub(crate) via: &'static Machine,
    /// Empty if it concerns the cluster.
    pub(crate) project: &'static str,
    pub(crate) line: String,
    pub(crate) promise: Option<Promise>,
    pub(crate) release: Option<u32>,
    pub(crate) patience: Duration,
}

impl Command {
    pub(crate) fn new(via: &'static Machine, project: &'static str, line: &str) -> Self {
        let line =
            if project.is_empty() { line.to_owned() } else { format!("-p {project} {line}") };
        Self { name: SET_UP, via, project, line, promise: None, release: None, patience: PATIENCE }
    }

    /// A command as Flocker has printed it, without the program's name.
    pub(crate) fn advised(via: &'static Machine, line: &str) -> Self {
        let named = line.split_whitespace().find_map(projects::project_of);
        let project = value_of(line, "-p").map(|name| &*name.to_owned().leak()).or(named);
        Self { name: "advice", project: project.unwrap_or_default(), ..Self::new(via, "", line) }
    }

    /// Builds the release's image on the node, as the operator would.
    pub(crate) fn deploy(via: &'static Machine, release: &Release, options: &str) -> Self {
        via.state().images.build(&release.built_image());
        history().deployments.insert(release.number, now());
        let command = Self::new(
            via,
            release.project,
            &format!("deploy -f {} --remove-orphans {options}", release.write()),
        );
        let promise = options.contains("--wait").then_some(Promise::Released(release.number));
        Self { release: Some(release.number), promise, ..command }
    }

    /// Returns its output, or its error.
    pub(crate) async fn run(self) -> Result<String, String> {
        let report = self.attempt().await;
        report.result()?;
        Ok(report.stdout)
    }

    /// Runs it once, after its dry run.
    pub(crate) async fn attempt(&self) -> Report {
        let plan = Box::pin(plans::dry_run(self)).await;
        let text = format!("{}: flocker {}", self.via.name, self.line);
        let number =
            history().begin(self.name, self.project, Effects::of(&self.line), text.clone());
        data::on_command(number);
        let mut watch = Watch::new(number, self.via.index, self.promise);
        let running = timeout(self.patience, Client::start(self.via, &self.line).finish());
        let Ok(Finished { code, stdout, stderr }) = watch.during(running).await else {
            let mut history = history();
            let killed = format!("the client of #{number} is killed");
            let fault = history.begin(KILLED_CLIENT, self.project, Effects::default(), killed);
            history.end_silently(fault, Outcome::Done);
            history.end_silently(number, Outcome::Unknown);
            let [stdout, stderr] = [String::new(), String::new()];
            return Report {
                number,
                text,
                outcome: Outcome::Unknown,
                code: None,
                stdout,
                stderr,
                plan,
            };
        };
        // A command that has reported a step, or says that it is half done, has not refused as a whole.
        let has_acted = stdout.lines().any(|line| !line.starts_with("Project "))
            || stderr.contains("is half done: repeat it");
        let is_refused = !has_acted && REFUSALS.iter().any(|refusal| refusal.exit_code() == code);
        let outcome = match code {
            0 => Outcome::Done,
            _ if is_refused => Outcome::Refused,
            _ => Outcome::Unknown,
        };
        let report = Report { number, text, outcome, code: Some(code), stdout, stderr, plan };
        history().end(number, outcome, &report.error().unwrap_or("ok".to_owned()));
        match outcome {
            Outcome::Done => {
                crate::checks::kept_history::on_success(number);
                tokio::spawn(watch.verify(report.output()));
            }
            Outcome::Refused => {
                history().refused_releases.extend(self.release.map(|it| (self.project, it)));
                watch.verify_refusal();
            }
            Outcome::Unknown => {}
        }
        report
    }
}

/// What a command has said.
pub(crate) struct Report {
    /// The number of its action in the history.
    pub(crate) number: usize,
    text: String,
    pub(crate) outcome: Outcome,
    /// None if the operator has interrupted it.
    code: Option<u8>,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
    /// The JSON of its dry run, or null.
    pub(crate) plan: Value,
}

impl Report {
    pub(crate) fn output(&self) -> String {
        format!("{}{}", self.stdout, self.stderr)
    }

    /// The last line of a failure, with its message and its hint.
    pub(crate) fn error(&self) -> Option<String> {
        match self.code {
            Some(0) => None,
            Some(code) => {
                Some(format!("exit {code}: {}", self.stderr.lines().last().unwrap_or_default()))
            }
            None => Some("no end".to_owned()),
        }
    }

    pub(crate) fn has_obstacles(&self) -> bool {
        self.code == Some(ErrorCode::CannotPlace.exit_code())
    }

    pub(crate) fn result(&self) -> Result<(), String> {
        self.error().map_or(Ok(()), |error| Err(format!("'{}' had {error}", self.text)))
    }
}

/// Adds a machine with the token that a command has printed.
pub(crate) fn join(token: &str) -> &'static Machine {
    let machine = cluster::add(Some(token.trim().to_owned()));
    history().note("", &format!("{} joins", machine.name));
    machine
}
