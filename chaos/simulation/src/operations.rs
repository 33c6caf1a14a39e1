//! The operators: each runs one command after another, through any node.

use std::time::Duration;

use flocker::api::ErrorCode;
use flocker_simulator::now;
use tokio::time::{sleep, timeout};

pub(crate) mod catalog;
#[cfg(test)]
mod tests;

use crate::checks::promises::{Promise, Watch};
use crate::cluster::{self, Client, Finished};
use crate::faults::KILLED_CLIENT;
use crate::history::{Effect, Outcome, history};
use crate::machine::Machine;
use crate::projects::Release;
use crate::random::{chance, pick, seconds};
use catalog::{Operation, Target};

/// An operator interrupts a command that takes longer.
const PATIENCE: Duration = Duration::from_secs(45);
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
pub(crate) struct Command {
    pub(crate) name: &'static str,
    pub(crate) via: &'static Machine,
    /// Empty if it concerns the cluster.
    pub(crate) project: &'static str,
    pub(crate) line: String,
    pub(crate) effects: &'static [Effect],
    pub(crate) promise: Option<Promise>,
    release: Option<u32>,
    pub(crate) patience: Duration,
}

impl Command {
    pub(crate) fn new(via: &'static Machine, project: &'static str, line: &str) -> Self {
        let line =
            if project.is_empty() { line.to_owned() } else { format!("-p {project} {line}") };
        Self {
            name: "upkeep",
            via,
            project,
            line,
            effects: &[],
            promise: None,
            release: None,
            patience: PATIENCE,
        }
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
        Self { effects: &[Effect::Redefine], release: Some(release.number), promise, ..command }
    }

    /// Returns its output, or its error.
    pub(crate) async fn run(self) -> Result<String, String> {
        let text = format!("{}: flocker {}", self.via.name, self.line);
        let number = history().begin(self.name, self.project, self.effects, text.clone());
        let mut watch = Watch::new(number, self.promise);
        let running = timeout(self.patience, Client::start(self.via, &self.line).finish());
        let Ok(Finished { code, stdout, stderr }) = watch.during(running).await else {
            let mut history = history();
            let fault = history.begin(
                KILLED_CLIENT,
                self.project,
                &[],
                format!("the client of #{number} is killed"),
            );
            history.end_silently(fault, Outcome::Done);
            history.end_silently(number, Outcome::Unknown);
            return Err(format!("'{text}' did not end"));
        };
        if code == 0 {
            history().end(number, Outcome::Done, "ok");
            tokio::spawn(watch.verify(format!("{stdout}{stderr}")));
            return Ok(stdout);
        }
        // A command that has reported a step has not refused as a whole.
        let has_acted = stdout.lines().any(|line| !line.starts_with("Project "));
        let is_refused = !has_acted && REFUSALS.iter().any(|refusal| refusal.exit_code() == code);
        let error = format!("exit {code}: {}", stderr.lines().last().unwrap_or_default());
        history().end(number, if is_refused { Outcome::Refused } else { Outcome::Unknown }, &error);
        if is_refused {
            history().refused_releases.extend(self.release.map(|release| (self.project, release)));
            watch.verify_refusal();
        }
        Err(format!("'{text}' ended with {error}"))
    }
}

/// Adds a machine with the token that a command has printed.
pub(crate) fn join(token: &str) -> &'static Machine {
    let machine = cluster::add(Some(token.trim().to_owned()));
    history().note("", &format!("{} joins", machine.name));
    machine
}

/// One operator, until the given time.
pub(crate) async fn run(
    enabled: &[&'static Operation],
    projects: &[&'static str],
    until: Duration,
) {
    loop {
        // Operators often act at the same moment, as two pipelines for one commit do.
        let next_round = Duration::from_secs((now().as_secs() + 1).next_multiple_of(4)) - now();
        let pause = if chance(0.4) { next_round } else { seconds(0.2..6.0) };
        if now() + pause >= until {
            return;
        }
        sleep(pause).await;
        let operation = pick(enabled);
        let Some(mut command) = operation.command(&Target::choose(pick(projects))).await else {
            continue;
        };
        command.patience = command.patience.min((until + PATIENCE / 5).saturating_sub(now()));
        if chance(0.06) {
            command.patience = seconds(0.005..3.0);
        }
        if let Ok(token) = command.run().await
            && operation.name == catalog::ADD_NODE
        {
            join(&token);
        }
    }
}
