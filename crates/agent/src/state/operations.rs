//! Long-running operations with their progress and outcome, for clients to poll. An operation
//! continues when nobody watches it.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex};

use flocker_api::{ApiError, Progress};
use flocker_base::sync::locked;
use tokio::sync::mpsc;
use tokio_util::task::TaskTracker;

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
    tasks: TaskTracker,
}

#[derive(Debug)]
struct Watched<T> {
    lines: Vec<Progress>,
    outcome: Outcome<T>,
}

impl<T> Default for OperationLog<T> {
    fn default() -> Self {
        Self { known: Mutex::default(), order: Mutex::default(), tasks: TaskTracker::new() }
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
    }

    fn end(&self, number: u64, outcome: Result<T, ApiError>) {
        if let Some(watched) = locked(&self.known).get_mut(&number) {
            watched.outcome = Some(outcome);
        }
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
