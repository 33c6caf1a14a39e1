//! Long-running operations with their progress and outcome, for clients to follow. An operation
//! continues when nobody watches it.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex};

use flocker_api::{ApiError, Progress};
use flocker_base::sync::locked;
use tokio::sync::{mpsc, watch};
use tokio_util::task::TaskTracker;

use super::changes::Changes;

/// Lines of progress kept of one operation.
pub(crate) const MAX_LINES: usize = 256;
/// Operations whose outcome is kept for those who watch them.
const MAX_KEPT: usize = 64;

/// How an operation ended; nothing while it runs.
pub type Outcome<T> = Option<Result<T, ApiError>>;

/// The operations, each of which ends in a `T`.
#[derive(Debug)]
pub struct OperationLog<T> {
    known: Mutex<HashMap<u64, Watched<T>>>,
    order: Mutex<(u64, VecDeque<u64>)>,
    /// Announces each new line and each outcome.
    changed: watch::Sender<()>,
    tasks: TaskTracker,
}

#[derive(Debug)]
struct Watched<T> {
    lines: Vec<Progress>,
    outcome: Outcome<T>,
}

impl<T> Default for OperationLog<T> {
    fn default() -> Self {
        Self {
            known: Mutex::default(),
            order: Mutex::default(),
            changed: watch::Sender::default(),
            tasks: TaskTracker::new(),
        }
    }
}

impl<T: Clone + Send + 'static> OperationLog<T> {
    /// Starts an operation and answers its number. It is given where to tell its steps.
    pub fn start<Fut>(self: &Arc<Self>, work: impl FnOnce(mpsc::Sender<Progress>) -> Fut) -> u64
    where
        Fut: Future<Output = Result<T, ApiError>> + Send + 'static,
    {
        let number = self.open();
        let (lines, heard) = mpsc::channel(MAX_LINES);
        let (work, running) = (work(lines), Arc::clone(self));
        self.tasks.spawn(async move {
            let outcome = running.tell_as_it_goes(number, heard, work).await;
            running.end(number, outcome);
        });
        number
    }

    /// What it said from this line on, and its end once that has come; `None` if it is not known.
    pub fn watch(&self, number: u64, from: u32) -> Option<(Vec<Progress>, Outcome<T>)> {
        let known = locked(&self.known);
        let watched = known.get(&number)?;
        let from = usize::try_from(from).unwrap_or(usize::MAX).min(watched.lines.len());
        Some((watched.lines[from..].to_vec(), watched.outcome.clone()))
    }

    /// The new lines and the outcomes of all operations.
    pub fn changes(&self) -> Changes {
        Changes::of(self.changed.subscribe())
    }

    /// Waits for an operation's end, and returns its lines and its result. `None` if it is not known.
    pub async fn ended(&self, number: u64) -> Option<(Vec<Progress>, Result<T, ApiError>)> {
        let has_ended = || {
            let known = locked(&self.known);
            known.get(&number).is_none_or(|watched| watched.outcome.is_some()).then_some(())
        };
        self.changes().wait_for(has_ended).await;
        let (lines, outcome) = self.watch(number, 0)?;
        Some((lines, outcome?))
    }

    fn open(&self) -> u64 {
        let mut order = locked(&self.order);
        order.0 += 1;
        let number = order.0;
        order.1.push_back(number);
        let mut known = locked(&self.known);
        known.insert(number, Watched { lines: Vec::new(), outcome: None });
        // Those that run are watched still.
        let ended = |number: &u64| known.get(number).is_none_or(|it| it.outcome.is_some());
        let surplus = order.1.len().saturating_sub(MAX_KEPT);
        let old: Vec<u64> = order.1.iter().copied().filter(ended).take(surplus).collect();
        order.1.retain(|number| !old.contains(number));
        known.retain(|number, _| !old.contains(number));
        number
    }

    fn line(&self, number: u64, line: Progress) {
        if let Some(watched) = locked(&self.known).get_mut(&number)
            && watched.lines.len() < MAX_LINES
        {
            watched.lines.push(line);
        }
        self.changed.send_replace(());
    }

    fn end(&self, number: u64, outcome: Result<T, ApiError>) {
        if let Some(watched) = locked(&self.known).get_mut(&number) {
            watched.outcome = Some(outcome);
        }
        self.changed.send_replace(());
    }

    async fn tell_as_it_goes(
        &self,
        number: u64,
        mut heard: mpsc::Receiver<Progress>,
        work: impl Future<Output = Result<T, ApiError>>,
    ) -> Result<T, ApiError> {
        let mut work = std::pin::pin!(work);
        loop {
            tokio::select! {
                biased;
                Some(line) = heard.recv() => self.line(number, line),
                outcome = &mut work => {
                    while let Ok(line) = heard.try_recv() {
                        self.line(number, line);
                    }
                    return outcome;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use flocker_api::StepState;
    use tokio::sync::oneshot;
    use tokio::time::timeout;

    use super::*;

    const DEADLINE: Duration = Duration::from_secs(60);

    #[tokio::test(start_paused = true)]
    async fn each_line_and_the_outcome_wake_a_follower() {
        let log = Arc::new(OperationLog::<u8>::default());
        let (finish, finished) = oneshot::channel();
        let number = log.start(|progress| async move {
            let step = "copy".to_owned();
            let line =
                Progress { step, text: String::new(), state: StepState::Started, elapsed_ms: 0 };
            progress.send(line).await.expect("the log listens");
            Ok(finished.await.expect("the test goes on"))
        });
        let first_line = || log.watch(number, 0)?.0.pop();
        let line = log.changes().until(DEADLINE, first_line).await.expect("a line");
        assert_eq!(line.step, "copy");

        finish.send(7).expect("it runs");
        let ended = timeout(DEADLINE, log.ended(number)).await.expect("it is announced");
        let (lines, result) = ended.expect("it is known");
        assert_eq!(lines.len(), 1);
        assert_eq!(result, Ok(7));
        assert!(log.ended(number + 1).await.is_none());
    }
}
