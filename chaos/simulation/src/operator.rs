//! An operator who believes Flocker: runs the commands that status and errors advise, and sees whether they work.

use std::collections::BTreeMap;
use std::time::Duration;

use flocker::api::{Problem, ProblemKind};

use crate::checks::{Check, conversions, settled};
use crate::cluster::{self, within};
use crate::history::{Action, Outcome, history};
use crate::operations::{Command, Report};

/// Advice that has been followed so often, and is still given, does not work.
const MAX_ATTEMPTS: usize = 3;
/// The history has no more of the problems of one status.
const SHOWN_PROBLEMS: usize = 12;
/// The time that advice has to show its effect.
const EFFECT_DELAY: Duration = Duration::from_secs(8);
/// How long an operator waits for a release before repeating a command.
const RELEASE_PATIENCE: Duration = Duration::from_secs(15);
/// The words of commands that only show something.
const READING: [&str; 11] = [
    "ls",
    "ps",
    "show",
    "status",
    "logs",
    "jobs",
    "history",
    "diff",
    "events",
    "version",
    "--dry-run",
];
/// The words with which a message asks for the same command again.
const REPEAT: [&str; 5] = [
    "the same command continues",
    "repeat it",
    "repeat this",
    "repeat the command",
    "again to continue",
];

/// The command line that follows these words in a message.
pub(crate) fn command_after<'a>(message: &'a str, words: &str) -> Option<&'a str> {
    let line = message.split_once(words)?.1.trim_start().strip_prefix("flocker ")?;
    line.split([';', '\n', '\'', ')']).next()
}

fn is_reading(line: &str) -> bool {
    line.split_whitespace().any(|word| READING.contains(&word))
}

/// Runs a command, confirms it when asked to, and first moves a service if its error says so.
pub(crate) async fn obey(mut command: Command) -> Report {
    let mut report = command.attempt().await;
    if report.stderr.contains("add --yes") {
        command.line.push_str(" --yes");
        report = command.attempt().await;
    }
    for _ in 0..MAX_ATTEMPTS {
        let Some(line) = move_in(&report.stderr) else { break };
        let mut moved = Command::advised(command.via, &line).attempt().await;
        if moved.stderr.contains("two members") {
            moved = Command::advised(command.via, &format!("{line} --force")).attempt().await;
        }
        if moved.error().is_some() {
            break;
        }
        report = command.attempt().await;
    }
    report
}

/// The command for "first move db to n2, which has it".
fn move_in(error: &str) -> Option<String> {
    let (service, rest) = error.split_once("first move ")?.1.split_once(" to ")?;
    Some(format!("move /{service} --to {}", rest.split(',').next()?))
}

/// What the error of a command tells its user to run next: the same again, its continuation, or it with a flag.
pub(crate) fn next_after(command: &Command, report: &Report) -> Option<Command> {
    let error = report.error()?;
    let advised = |line: &str| Command { name: "advice", line: line.to_owned(), ..command.clone() };
    // No flag makes up for nodes that are down, or that the operators have taken out.
    let lacks_nodes =
        [" is drained", " is cordoned", " does not respond"].iter().any(|it| error.contains(it));
    let flag = error
        .split_once(" with --")
        .filter(|_| !lacks_nodes)
        .and_then(|(_, rest)| rest.split_whitespace().next());
    let flag =
        flag.filter(|flag| flag.chars().all(char::is_alphabetic) && !command.line.contains(flag));
    if let Some(line) = command_after(&error, "to continue:") {
        Some(advised(line))
    } else if REPEAT.iter().any(|words| error.contains(words)) {
        Some(advised(&command.line))
    } else {
        flag.filter(|flag| error.ends_with(flag))
            .map(|flag| advised(&format!("{} --{flag}", command.line)))
    }
}

/// Runs a command, and then what its error advises. That must work, unless something else happens meanwhile.
pub(crate) async fn run_and_follow(command: &Command) -> Report {
    let first = command.attempt().await;
    let Some(next) = next_after(command, &first) else { return first };
    // It says to repeat the command once the release has been applied.
    if first.stderr.contains("repeat this then") {
        within(RELEASE_PATIENCE, settled::is_quiet).await.ok();
    }
    let second = obey(next).await;
    let mut history = history();
    let (from, to) = (history.actions[first.number].began, history.actions[second.number].ended);
    let is_disturbed = history.actions.iter().enumerate().any(|(number, other)| {
        let is_own = number == first.number || (other.name == "advice" && other.began >= from);
        !is_own
            && other.outcome != Outcome::Refused
            && history.effective_until(other) >= from
            && other.began <= to
    });
    match second.result() {
        Err(_) if is_disturbed => history.excuse(Check::AdviceWorks),
        outcome => {
            let advice = first.error().unwrap_or_default();
            let outcome = outcome.map_err(|why| format!("after the advice '{advice}', {why}"));
            history.judge(Check::AdviceWorks, command.project, outcome);
        }
    }
    drop(history);
    second
}

pub(crate) fn note_problems(problems: &[Problem]) {
    for Problem { kind, entry, .. } in problems.iter().take(SHOWN_PROBLEMS) {
        let advice = entry.command.as_deref().unwrap_or("no advice");
        history().note("", &format!("status: {kind:?}: {} -> {advice}", entry.text));
    }
}

/// Follows the advice of status in a cluster without faults.
#[derive(Default)]
pub(crate) struct Operator {
    attempts: BTreeMap<(ProblemKind, String), Attempts>,
    /// Whether some advice has not worked.
    pub(crate) is_stuck: bool,
    /// What the advised commands have said, the latest last.
    pub(crate) reports: Vec<Report>,
}

struct Attempts {
    count: usize,
    ended: Duration,
    error: Option<String>,
}

impl Operator {
    /// Reads status once, and runs what is due. Fails while some advice has yet to show its effect.
    pub(crate) async fn follow_status(&mut self) -> Result<Vec<Problem>, String> {
        // Status only offers to give up a migration that is working.
        conversions::none_is_working()?;
        let problems = settled::problems().await?;
        let advice: Vec<(&Problem, String)> =
            problems.iter().filter_map(|problem| Some((problem, advice_for(problem)?))).collect();
        let is_given = |(kind, line): &(ProblemKind, String)| {
            advice.iter().any(|(problem, other)| problem.kind == *kind && other == line)
        };
        self.attempts.retain(|key @ (_, line), attempts| {
            let has_succeeded = attempts.count <= MAX_ATTEMPTS && attempts.error.is_none();
            if !is_given(key) && has_succeeded && !is_reading(line) {
                history().hold(Check::AdviceWorks);
            }
            is_given(key)
        });
        let mut pending = None;
        for (problem, line) in advice {
            if self.follow(problem, &line).await {
                pending = Some(format!("status still advises 'flocker {line}'"));
            }
        }
        pending.map_or(Ok(problems), Err)
    }

    /// Returns whether the advice may still work.
    async fn follow(&mut self, problem: &Problem, line: &str) -> bool {
        let key = (problem.kind, line.to_owned());
        let count = match self.attempts.get_mut(&key) {
            None => 0,
            Some(it) if it.count > MAX_ATTEMPTS || (is_reading(line) && it.error.is_none()) => {
                return false;
            }
            Some(it) if flocker_simulator::now() < it.ended + EFFECT_DELAY => return true,
            Some(it) if it.count == MAX_ATTEMPTS => {
                it.count += 1;
                let result = it.error.as_deref().unwrap_or("it succeeds, and the problem stays");
                let text = format!(
                    "status advises 'flocker {line}' for {:?} ({}): {result}",
                    problem.kind, problem.entry.text
                );
                history().violate(Check::AdviceWorks, "", text);
                self.is_stuck = true;
                return false;
            }
            Some(it) => it.count,
        };
        note_problems(std::slice::from_ref(problem));
        let filled = line.replace("NAME", &format!("other{}", rand::random::<u16>()));
        let report = obey(Command::advised(cluster::first(), &filled)).await;
        // A dry run shows its obstacles as a refusal.
        let error =
            report.error().filter(|_| !line.contains("--dry-run") || !report.has_obstacles());
        let has_shown = is_reading(line) && error.is_none();
        self.attempts
            .insert(key, Attempts { count: count + 1, ended: flocker_simulator::now(), error });
        self.reports.push(report);
        !has_shown
    }
}

/// The command that status gives for a problem, or the unfinished one that it says to repeat. Of the two ways out of
/// a paused update, it is the one that leaves no data half converted.
fn advice_for(problem: &Problem) -> Option<String> {
    if let Some(line) = command_after(&problem.entry.text, "on the earlier data:") {
        return Some(line.to_owned());
    }
    if let Some(line) = problem.entry.command.as_deref() {
        return line.strip_prefix("flocker ").map(str::to_owned);
    }
    let text = &problem.entry.text;
    let named = command_after(text, "'").filter(|_| REPEAT.iter().any(|it| text.contains(it)))?;
    let is_unfinished = |it: &&Action| it.outcome == Outcome::Unknown && it.text.contains(named);
    let history = history();
    let action = history.actions.iter().rfind(is_unfinished)?;
    action.text.split_once("flocker ").map(|(_, line)| line.to_owned())
}
