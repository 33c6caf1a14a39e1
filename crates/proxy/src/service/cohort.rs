//! Lets a move wait for the work that is in progress now, while new work goes on.

use std::sync::{Arc, Weak};
use std::time::Duration;

use arc_swap::ArcSwap;
use tokio::time::{Instant, sleep};

/// How often a wait checks whether it is over.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Work that ends within this time is short enough to hold other requests for.
const SHORT: Duration = Duration::from_millis(500);
/// How often long work is waited for before it is taken to overlap for ever.
const ROUNDS: usize = 2;

/// The requests and file transfers of one service, grouped by when they began.
#[derive(Debug, Default)]
pub(crate) struct Cohorts(ArcSwap<()>);

/// Held by a request or a transfer for as long as it is in progress.
#[derive(Debug)]
pub(crate) struct Member(#[expect(dead_code, reason = "only its count matters")] Arc<()>);

impl Cohorts {
    pub(crate) fn join(&self) -> Member {
        Member(self.0.load_full())
    }

    /// Waits, at most for `limit`, for a moment without long work. If long work keeps overlapping, returns how long
    /// the last of it took: that much time lets it finish once new work is held.
    pub(crate) async fn settle(&self, limit: Duration) -> Option<Duration> {
        let (deadline, mut took) = (Instant::now() + limit, Duration::ZERO);
        for _ in 0..ROUNDS {
            let (began, cohort): (_, Weak<()>) =
                (Instant::now(), Arc::downgrade(&self.0.swap(Arc::default())));
            while cohort.strong_count() > 0 {
                if Instant::now() >= deadline {
                    return (!took.is_zero()).then_some(took);
                }
                sleep(POLL_INTERVAL).await;
            }
            if began.elapsed() < SHORT {
                return None;
            }
            took = took.max(began.elapsed());
        }
        Some(took)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Runs work that begins and ends at these seconds. When the wait ended, and what it returned.
    async fn settled(work: &[(u32, u32)]) -> (u64, Option<u64>) {
        let (cohorts, began) = (Cohorts::default(), Instant::now());
        let work = futures_util::future::join_all(work.iter().map(async |(start, end)| {
            sleep(SECOND * *start).await;
            let _member = cohorts.join();
            sleep(SECOND * (end - start)).await;
        }));
        let wait = async {
            sleep(SECOND / 10).await;
            let overlap = cohorts.settle(30 * SECOND).await;
            (began.elapsed().as_secs(), overlap.map(|took| (took + SECOND / 2).as_secs()))
        };
        tokio::join!(work, wait).1
    }

    #[tokio::test(start_paused = true)]
    async fn long_work_is_awaited_but_not_for_ever() {
        assert_eq!(settled(&[]).await, (0, None));
        assert_eq!(settled(&[(0, 14)]).await, (14, None), "a download");
        assert_eq!(settled(&[(0, 99)]).await, (30, None), "an endless response");
        assert_eq!(settled(&[(0, 10), (7, 17), (14, 24)]).await, (17, Some(10)), "long polls");
    }
}
