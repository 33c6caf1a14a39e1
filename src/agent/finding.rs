//! One thing that is wrong, as the code that finds it describes it. Status and alerts are made of
//! findings, and decide nothing by their texts.

use serde::{Deserialize, Serialize};

pub(crate) use crate::api::ProblemKind as Kind;
use crate::api::{Attention, ProblemId, Severity};

/// A node sends the findings about itself to its peers.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Finding {
    pub(crate) id: ProblemId,
    pub(crate) severity: Severity,
    /// What status says.
    pub(crate) text: String,
    /// What an alert says. It leaves the cluster, so it must quote no command and no output.
    pub(crate) summary: String,
    pub(crate) command: Option<String>,
    /// It is an effect of the first of these that is found too.
    pub(crate) causes: Vec<ProblemId>,
    #[serde(skip)]
    pub(crate) plural: Option<Plural>,
    /// Whether `command` forces a promotion.
    #[serde(skip)]
    pub(crate) is_forced: bool,
    /// Whether a healthy cluster passes through this state, as in a drain or a rolling update.
    #[serde(skip)]
    pub(crate) is_transient: bool,
}

/// The wording of one entry for several volumes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Plural {
    /// For the effects of one cause: the words after `volumes a, b`.
    Effect(String),
    /// For adjacent root causes: the words before and after `a, b`.
    Cause(&'static str, String),
}

impl Finding {
    pub(crate) fn new(id: ProblemId, severity: Severity, text: String) -> Self {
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

    pub(crate) fn warning(id: ProblemId, text: String) -> Self {
        Self::new(id, Severity::Warning, text)
    }

    pub(crate) fn critical(id: ProblemId, text: String) -> Self {
        Self::new(id, Severity::Critical, text)
    }

    /// Appends what only status may show, such as an error that can quote a command's output.
    pub(crate) fn detail(mut self, detail: &str) -> Self {
        self.text.push_str(detail);
        self
    }

    /// Appends a detail after a colon.
    pub(crate) fn reason(self, reason: &str) -> Self {
        self.detail(": ").detail(reason)
    }

    pub(crate) fn command(self, command: impl Into<Option<String>>) -> Self {
        Self { command: command.into(), ..self }
    }

    pub(crate) fn caused_by(mut self, causes: impl IntoIterator<Item = ProblemId>) -> Self {
        self.causes.extend(causes);
        self
    }

    pub(crate) fn transient(self) -> Self {
        Self { is_transient: true, ..self }
    }

    pub(crate) fn plural(self, predicate: String) -> Self {
        Self { plural: Some(Plural::Effect(predicate)), ..self }
    }

    pub(crate) fn entry(&self) -> Attention {
        Attention {
            severity: self.severity,
            text: self.text.clone(),
            command: self.command.clone(),
        }
    }
}
