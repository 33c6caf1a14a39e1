//! A spinner or a bar on the last line of a terminal, while long work goes on. Elsewhere nothing is drawn.

use std::collections::HashSet;
use std::sync::Mutex;
use std::time::Duration;

use flocker_api::{Progress, StepState};
use flocker_base::sync::locked;
use indicatif::{ProgressBar, ProgressStyle};

use crate::render::values::clean;

const SPINNER: &str = "{spinner} {elapsed} {wide_msg}";
const COUNT: &str = "[{bar:24}] {pos}/{len} {elapsed} {wide_msg}";
const BYTES: &str = "[{bar:24}] {bytes}/{total_bytes} {wide_msg}";
const TICK: Duration = Duration::from_millis(120);

/// What is drawn now. Other lines of the standard error are written above it.
static CURRENT: Mutex<Option<ProgressBar>> = Mutex::new(None);

/// It appears with its first update, and is erased when it is dropped.
pub(crate) struct Bar(ProgressBar);

impl Bar {
    pub(super) fn new(is_wanted: bool) -> Self {
        let bar = if is_wanted { ProgressBar::no_length() } else { ProgressBar::hidden() };
        *locked(&CURRENT) = Some(bar.clone());
        Self(bar)
    }

    pub(super) fn is_drawn(&self) -> bool {
        !self.0.is_hidden()
    }

    /// Shows what is being done: as a bar if the text ends in a count such as ` (3/20)`, else with a spinner.
    pub(super) fn show(&self, text: &str) {
        match counted(text) {
            Some((text, count)) => self.draw(COUNT, text, count),
            None => self.draw(SPINNER, text, (0, 0)),
        }
    }

    pub(super) fn show_bytes(&self, text: &str, done: u64, total: u64) {
        self.draw(BYTES, text, (done, total));
    }

    fn draw(&self, template: &str, text: &str, (done, total): (u64, u64)) {
        let Some(style) = ProgressStyle::with_template(template).ok().filter(|_| self.is_drawn())
        else {
            return;
        };
        self.0.set_style(style.progress_chars("=> ").tick_chars("|/-\\ "));
        self.0.update(|state| {
            state.set_len(total);
            state.set_pos(done);
        });
        self.0.set_message(clean(text));
        self.0.enable_steady_tick(TICK);
    }
}

impl Drop for Bar {
    fn drop(&mut self) {
        self.0.finish_and_clear();
        *locked(&CURRENT) = None;
    }
}

/// The steps of one operation that have been printed.
#[derive(Default)]
pub(crate) struct Printed(Mutex<HashSet<(String, String)>>);

impl Printed {
    /// Each line is printed once, and again only if its step fails.
    pub(super) fn is_news(&self, step: &Progress) -> bool {
        locked(&self.0).insert((step.step.clone(), step.text.clone()))
            || step.state == StepState::Failed
    }
}

/// Writes to the standard error without mixing with the bar.
pub(crate) fn above(write: impl FnOnce()) {
    let current = locked(&CURRENT).clone().filter(|it| !it.message().is_empty());
    match current {
        Some(bar) => bar.suspend(write),
        None => write(),
    }
}

fn counted(text: &str) -> Option<(&str, (u64, u64))> {
    let (text, count) = text.strip_suffix(')')?.rsplit_once(" (")?;
    let (done, total) = count.split_once('/')?;
    Some((text, (done.parse().ok()?, total.parse().ok()?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_step_is_printed_again_only_if_it_fails() {
        let printed = Printed::default();
        let step =
            |state| Progress { step: "stop".into(), text: "stopping".into(), state, elapsed_ms: 0 };
        let states = [StepState::Started, StepState::Done, StepState::Failed];
        assert_eq!(states.map(|state| printed.is_news(&step(state))), [true, false, true]);
    }

    #[test]
    fn only_a_final_count_makes_a_bar() {
        assert_eq!(counted("db has left eu-1 (3/20)"), Some(("db has left eu-1", (3, 20))));
        assert_eq!([counted("waiting (tcp/80)"), counted("(1/2) healthy")], [None, None]);
        for template in [SPINNER, COUNT, BYTES] {
            assert!(ProgressStyle::with_template(template).is_ok(), "{template}");
        }
    }
}
