//! What the demo prints: steps, commands as a user would type them, and ticks. With `--json` it
//! says all this on stderr and leaves stdout to the report.

use std::io::Write;

use anstyle::AnsiColor;
use anyhow::{Context, Result};
use flocker_api::{Envelope, Schema as _};
use flocker_protocol::style::Style;

use super::report::{Promise, Report};

/// The demo's voice.
#[derive(Debug)]
pub(super) struct Show {
    style: Style,
    json: bool,
    step: u32,
}

impl Show {
    pub(super) const fn new(style: Style, json: bool) -> Self {
        Self { style, json, step: 0 }
    }

    pub(super) const fn style(&self) -> &Style {
        &self.style
    }

    /// Opens the next numbered step.
    pub(super) fn step(&mut self, text: &str) {
        self.step += 1;
        self.line("");
        self.line(&self.bold(&format!("{}. {text}", self.step)));
    }

    /// A command as a user would type it.
    pub(super) fn command(&self, text: &str) {
        self.line(&self.dim(&format!("   $ {text}")));
    }

    /// One line under the step.
    pub(super) fn say(&self, text: &str) {
        self.line(&format!("   {text}"));
    }

    /// Several lines under the step.
    pub(super) fn block(&self, text: &str) {
        for line in text.lines() {
            self.line(format!("     {line}").trim_end());
        }
    }

    /// A promise and whether it held.
    pub(super) fn promise(&self, promise: &Promise) {
        let (mark, colour) = match (promise.held, self.style.ascii) {
            (true, false) => ("✓", AnsiColor::Green),
            (true, true) => ("ok", AnsiColor::Green),
            (false, false) => ("✗", AnsiColor::Red),
            (false, true) => ("FAILED", AnsiColor::Red),
        };
        let word = if promise.held { "" } else { " (failed)" };
        self.line(&format!(
            "   {} {}{word}",
            self.style.styled(mark, colour.on_default()),
            promise.text
        ));
    }

    /// A line as it is. A reader that went away does not stop the demo.
    pub(super) fn line(&self, text: &str) {
        let written = if self.json {
            writeln!(std::io::stderr().lock(), "{text}")
        } else {
            writeln!(std::io::stdout().lock(), "{text}")
        };
        if let Err(error) = written {
            tracing::debug!(%error, "cannot print");
        }
    }

    /// The report as JSON on stdout.
    pub(super) fn json(&self, report: &Report) -> Result<()> {
        debug_assert!(self.json, "schema {}", Report::SCHEMA);
        let text = serde_json::to_string_pretty(&Envelope::new(report.clone()))
            .context("cannot write the report")?;
        writeln!(std::io::stdout().lock(), "{text}").context("cannot print the report")
    }

    fn bold(&self, text: &str) -> String {
        self.style.heading(text)
    }

    fn dim(&self, text: &str) -> String {
        self.style.styled(text, anstyle::Style::new().dimmed())
    }
}
