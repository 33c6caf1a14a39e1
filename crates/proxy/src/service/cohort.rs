//! Lets a move wait for the work that is in progress now, while new work goes on.

use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use arc_swap::ArcSwap;
use flocker_base::sync::locked;
use tokio::time::{Instant, sleep};

/// How often a wait checks whether it is over.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Work that ends within this time is short enough to hold other requests for.
const SHORT: Duration = Duration::from_millis(500);
/// How often long work is waited for before it is taken to overlap for ever.
const ROUNDS: usize = 2;

/// The requests and file transfers of one service, grouped by when they began.
#[derive(Debug, Default)]
pub(crate) struct Cohorts {
    current: ArcSwap<()>,
    /// Those that take no new members, and still have some.
    closed: Mutex<Vec<Weak<()>>>,
}

/// Held by a request or a transfer for as long as it is in progress.
#[derive(Debug)]
pub(crate) struct Member(#[expect(dead_code, reason = "only its count matters")] Arc<()>);

impl Cohorts {
    pub(crate) fn join(&self) -> Member {
        Member(self.current.load_full())
    }

    /// How many members the closed cohorts have.
    fn remaining(&self) -> usize {
        let mut closed = locked(&self.closed);
        closed.retain(|cohort| cohort.strong_count() > 0);
        closed.iter().map(Weak::strong_count).sum()
    }

    /// Waits, at most for `limit`, for a moment without long work. If long work keeps overlapping, returns how long
    /// the last of it took: that much time lets it finish once new work is held. Fails with the number of those
    /// that outlast `limit`.
    pub(crate) async fn settle(&self, limit: Duration) -> Result<Option<Duration>, usize> {
        let (deadline, mut took) = (Instant::now() + limit, Duration::ZERO);
        for _ in 0..ROUNDS {
            let began = Instant::now();
            locked(&self.closed).push(Arc::downgrade(&self.current.swap(Arc::default())));
            while let remaining @ 1.. = self.remaining() {
                if Instant::now() >= deadline {
                    // With a limit this short, the drain decides what is long.
                    let has_outlasted = took.is_zero() && limit >= SHORT;
                    let overlap = (!took.is_zero()).then_some(took);
                    return if has_outlasted { Err(remaining) } else { Ok(overlap) };
                }
                sleep(POLL_INTERVAL).await;
            }
            if began.elapsed() < SHORT {
                return Ok(None);
            }
            took = took.max(began.elapsed());
        }
        Ok(Some(took))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Runs work that begins and ends at these seconds. When the wait ended, and what it returned.
    async fn settled(work: &[(u32, u32)]) -> (u64, Result<Option<u64>, usize>) {
        let (cohorts, began) = (Cohorts::default(), Instant::now());
        let work = futures_util::future::join_all(work.iter().map(async |(start, end)| {
            sleep(SECOND * *start).await;
            let _member = cohorts.join();
            sleep(SECOND * (end - start)).await;
        }));
        let wait = async {
            sleep(SECOND / 10).await;
            let overlap = cohorts.settle(30 * SECOND).await;
            (
                began.elapsed().as_secs(),
                overlap.map(|it| it.map(|took| (took + SECOND / 2).as_secs())),
            )
        };
        tokio::join!(work, wait).1
    }

    #[tokio::test(start_paused = true)]
    async fn a_second_wait_sees_what_outlasted_the_first() {
        let cohorts = Cohorts::default();
        let _member = cohorts.join();
        assert_eq!([cohorts.settle(SECOND).await, cohorts.settle(SECOND).await], [Err(1); 2]);
    }

    #[tokio::test(start_paused = true)]
    async fn long_work_is_awaited_but_not_for_ever() {
        assert_eq!(settled(&[]).await, (0, Ok(None)));
        assert_eq!(settled(&[(0, 14)]).await, (14, Ok(None)), "a download");
        assert_eq!(settled(&[(0, 99)]).await, (30, Err(1)), "an endless response");
        assert_eq!(settled(&[(0, 10), (7, 17), (14, 24)]).await, (17, Ok(Some(10))), "long polls");
    }
}
