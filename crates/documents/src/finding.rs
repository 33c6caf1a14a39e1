//! One thing that is wrong, as the code that finds it describes it. Status and alerts are made of
//! findings, and decide nothing by their texts.

use serde::{Deserialize, Serialize};

pub use crate::ProblemKind as Kind;
use crate::{Attention, ProblemId, Severity};

/// A node sends the findings about itself to its peers.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Finding {
    pub id: ProblemId,
    pub severity: Severity,
    /// What status says.
    pub text: String,
    /// What an alert says. It leaves the cluster, so it must quote no command and no output.
    pub summary: String,
    pub command: Option<String>,
    /// It is an effect of the first of these that is found too.
    pub causes: Vec<ProblemId>,
    #[serde(skip)]
    pub plural: Option<Plural>,
    /// Whether `command` forces a promotion.
    #[serde(skip)]
    pub is_forced: bool,
    /// Whether a healthy cluster passes through this state, as in a drain or a rolling update.
    #[serde(skip)]
    pub is_transient: bool,
}

/// The wording of one entry for several volumes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Plural {
    /// For the effects of one cause: the words after `volumes a, b`.
    Effect(String),
    /// For adjacent root causes: the words before and after `a, b`.
    Cause(&'static str, String),
}

impl Finding {
    pub fn new(id: ProblemId, severity: Severity, text: String) -> Self {
        Self {
            id,
            severity,
            summary: text.clone(),
            text,
            command: None,
            causes: Vec::new(),
            plural: None,
            is_forced: false,
            is_transient: false,
        }
    }

    pub fn warning(id: ProblemId, text: String) -> Self {
        Self::new(id, Severity::Warning, text)
    }

    pub fn critical(id: ProblemId, text: String) -> Self {
        Self::new(id, Severity::Critical, text)
    }

    /// Appends what only status may show, such as an error that can quote a command's output.
    pub fn detail(mut self, detail: &str) -> Self {
        self.text.push_str(detail);
        self
    }

    /// Appends a detail after a colon.
    pub fn reason(self, reason: &str) -> Self {
        self.detail(": ").detail(reason)
    }

    pub fn command(self, command: impl Into<Option<String>>) -> Self {
        Self { command: command.into(), ..self }
    }

    pub fn caused_by(mut self, causes: impl IntoIterator<Item = ProblemId>) -> Self {
        self.causes.extend(causes);
        self
    }

    pub fn transient(self) -> Self {
        Self { is_transient: true, ..self }
    }

    pub fn plural(self, predicate: String) -> Self {
        Self { plural: Some(Plural::Effect(predicate)), ..self }
    }

    pub fn entry(&self) -> Attention {
        Attention {
            severity: self.severity,
            text: self.text.clone(),
            command: self.command.clone(),
        }
    }
}
