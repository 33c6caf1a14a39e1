//! The errors, warnings and notes of one run, in file order.
//!
//! Trees of several files are merged, so a node's `line` holds a *position* here: the number of its file times
//! [`LINES_PER_FILE`], plus its line. Positions sort in file order.

use std::collections::BTreeSet;
use std::fmt;

use super::substitution::Substitution;
use crate::error::{Fault, Problem};

/// More than a file of [`crate::MAX_BYTES`] can have.
const LINES_PER_FILE: usize = 2 * crate::MAX_BYTES;

/// How serious a diagnostic is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Severity {
    /// A key has no effect, or another one than with Docker Compose.
    Note,
    /// The result may not be what the author intended.
    Warning,
    /// Nothing is deployed.
    Error,
}

/// One finding about the files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Diagnostic {
    /// How serious it is.
    pub severity: Severity,
    /// Where it is, what it is, and what to do.
    pub fault: Fault,
}

impl fmt::Display for Diagnostic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let severity = match self.severity {
            Severity::Note => "note",
            Severity::Warning => "warning",
            Severity::Error => "error",
        };
        write!(f, "{severity}: {}", self.fault)?;
        if self.fault.hint.is_empty() { Ok(()) } else { write!(f, "; {}", self.fault.hint) }
    }
}

/// Collects diagnostics.
#[derive(Default)]
pub(super) struct Log {
    files: Vec<String>,
    found: Vec<(Severity, Problem)>,
    errors: usize,
    /// Positions whose further errors would only follow from the first.
    muted: BTreeSet<usize>,
    /// Likely causes of errors, reported only if there are errors.
    suspects: Vec<Problem>,
    /// The texts that variables have changed.
    substitutions: Vec<Substitution>,
    /// Whether a key without effect is an error, because nobody would see a note.
    is_strict: bool,
}

impl Log {
    pub(super) fn strict() -> Self {
        Self { is_strict: true, ..Self::default() }
    }

    /// Registers a file, and returns what to add to its lines to get positions.
    pub(super) fn add_file(&mut self, name: String) -> usize {
        self.files.push(name);
        (self.files.len() - 1) * LINES_PER_FILE
    }

    /// The file and the line of a position.
    pub(super) fn locate(&self, position: usize) -> (&str, usize) {
        let file = self.files.get(position / LINES_PER_FILE).map_or("<arguments>", String::as_str);
        (file, position % LINES_PER_FILE)
    }

    pub(super) const fn errors(&self) -> usize {
        self.errors
    }

    pub(super) fn error(&mut self, problem: Problem) {
        self.errors += 1;
        if !self.muted.contains(&problem.line) {
            self.found.push((Severity::Error, problem));
        }
    }

    /// Reports a key or value that cannot be honoured, and what to do.
    pub(super) fn refuse(&mut self, line: usize, path: &str, what: impl Into<String>, hint: &str) {
        self.error(Problem::new(line, path, what).hint(hint));
    }

    pub(super) fn warn(&mut self, problem: Problem) {
        self.found.push((Severity::Warning, problem));
    }

    pub(super) fn note(&mut self, line: usize, path: &str, what: impl Into<String>) {
        self.found.push((Severity::Note, Problem::new(line, path, what)));
    }

    /// Reports a key that has no effect, and why.
    pub(super) fn ignore(&mut self, line: usize, path: &str, why: &str) {
        let what = format!("has no effect: {why}");
        if self.is_strict {
            self.refuse(line, path, what, "remove it");
        } else {
            self.note(line, path, what);
        }
    }

    /// The value, or `None` once the error is reported.
    pub(super) fn check<T>(&mut self, result: Result<T, Problem>) -> Option<T> {
        result.map_err(|problem| self.error(problem)).ok()
    }

    /// Keeps what variables have put into a text out of the diagnostics.
    pub(super) fn substituted(&mut self, substitution: Substitution) {
        self.substitutions.push(substitution);
    }

    pub(super) fn mute(&mut self, positions: Vec<usize>) {
        self.muted.extend(positions);
    }

    pub(super) fn suspect(&mut self, problem: Problem) {
        self.suspects.push(problem);
    }

    pub(super) fn first_error(self) -> Result<(), Problem> {
        let errors = self.found.into_iter().filter(|(severity, _)| *severity == Severity::Error);
        errors.map(|(_, problem)| problem).min_by_key(|problem| problem.line).map_or(Ok(()), Err)
    }

    pub(super) fn finish(mut self) -> Vec<Diagnostic> {
        if self.errors > 0 {
            self.found.extend(self.suspects.drain(..).map(|it| (Severity::Warning, it)));
        }
        for (_, problem) in &mut self.found {
            for substitution in &self.substitutions {
                substitution.undo(problem);
            }
        }
        self.found.sort_by_key(|(_, problem)| problem.line);
        self.found.dedup();
        let found = std::mem::take(&mut self.found);
        let locate = |(severity, problem): (Severity, Problem)| {
            let (file, line) = self.locate(problem.line);
            Diagnostic { severity, fault: Problem { line, ..problem }.in_file(file) }
        };
        found.into_iter().map(locate).collect()
    }
}
