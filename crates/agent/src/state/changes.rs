//! Waiting for a change: a subscription to the sources that a condition reads.
//!
//! A waiter subscribes before it reads, so a change between its check and its wait ends that wait at once.
//! Changes are merged and carry no value: the waiter reads the state again.

use std::time::Duration;

use futures_util::future::{BoxFuture, select_all};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// A subscription to one or more sources of change. All its waits are cancel safe.
pub struct Changes {
    sources: Vec<Box<dyn Subscription>>,
}

impl Changes {
    /// Subscribes to the changes of a value from now on.
    pub fn of<T: Send + Sync + 'static>(source: watch::Receiver<T>) -> Self {
        Self { sources: Vec::new() }.and(source)
    }

    /// Adds another source.
    #[must_use]
    pub fn and<T: Send + Sync + 'static>(mut self, mut source: watch::Receiver<T>) -> Self {
        source.mark_unchanged();
        self.sources.push(Box::new(source));
        self
    }

    /// Disregards the changes so far. Call it before reading the state, never after.
    pub fn mark_seen(&mut self) {
        for source in &mut self.sources {
            source.mark_seen();
        }
    }

    /// Waits for a change since the subscription began, or since this last returned.
    pub async fn changed(&mut self) {
        select_all(self.sources.iter_mut().map(|source| source.changed())).await;
        self.mark_seen();
    }

    /// Waits for a change, but no longer than `limit`.
    pub async fn changed_within(&mut self, limit: Duration) {
        let _in_time = timeout(limit, self.changed()).await;
    }

    /// Waits until `condition` yields a value. It must not itself cause a change while it yields none.
    pub async fn wait_for<T>(&mut self, mut condition: impl FnMut() -> Option<T>) -> T {
        loop {
            if let Some(found) = condition() {
                return found;
            }
            self.changed().await;
        }
    }

    /// Like [`Self::wait_for`], but returns `None` once `deadline` has passed.
    pub async fn until<T>(
        &mut self,
        deadline: Duration,
        condition: impl FnMut() -> Option<T>,
    ) -> Option<T> {
        timeout(deadline, self.wait_for(condition)).await.ok()
    }

    /// Waits for a background task's next round, which follows `pause` after the last one if the task has work.
    /// Otherwise the task sleeps until a change, and checks again half a pause after that.
    ///
    /// The pause keeps a task from spinning on its own writes, or on one that fails, and lets a change that takes
    /// several writes finish. However often the sources change, `has_work` is called at most once in each pause.
    pub async fn next_round(&mut self, pause: Duration, mut has_work: impl FnMut() -> bool) {
        sleep(pause).await;
        loop {
            self.mark_seen();
            if has_work() {
                return;
            }
            let after_change = async {
                self.changed().await;
                sleep(pause / 2).await;
            };
            tokio::join!(after_change, sleep(pause));
        }
    }
}

impl std::fmt::Debug for Changes {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Changes").finish_non_exhaustive()
    }
}

/// A receiver without the type of its value.
trait Subscription: Send + Sync {
    fn mark_seen(&mut self);
    fn changed(&mut self) -> BoxFuture<'_, ()>;
}

impl<T: Send + Sync> Subscription for watch::Receiver<T> {
    fn mark_seen(&mut self) {
        self.mark_unchanged();
    }

    fn changed(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            // A source that has ended, as at shutdown, never changes again.
            if Self::changed(self).await.is_err() {
                std::future::pending::<()>().await;
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures_util::FutureExt as _;
    use tokio::time::Instant;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const HOUR: Duration = Duration::from_secs(3600);

    #[tokio::test(start_paused = true)]
    async fn a_change_between_the_check_and_the_wait_is_not_lost() {
        let source = watch::Sender::new(0);
        let condition = || {
            let read = *source.borrow();
            if read < 3 {
                source.send_replace(read + 1);
            }
            (read == 3).then_some(read)
        };
        assert_eq!(Changes::of(source.subscribe()).until(SECOND, condition).await, Some(3));
    }

    #[tokio::test(start_paused = true)]
    async fn a_wait_ends_at_its_deadline_without_polling() {
        let source = watch::Sender::new(());
        let began = Instant::now();
        let mut checks = 0;
        let never = || {
            checks += 1;
            None::<()>
        };
        assert_eq!(Changes::of(source.subscribe()).until(HOUR, never).await, None);
        assert_eq!(Instant::now() - began, HOUR);
        assert_eq!(checks, 1);
    }

    #[tokio::test]
    async fn any_source_wakes_and_changes_are_merged() {
        let first = watch::Sender::new(0);
        let second = watch::Sender::new("");
        let stale = first.subscribe();
        first.send_replace(1);
        let mut changes = Changes::of(stale).and(second.subscribe());
        assert_eq!(changes.changed().now_or_never(), None, "it changed before the subscription");

        second.send_replace("new");
        assert_eq!(changes.changed().now_or_never(), Some(()));

        first.send_replace(2);
        second.send_replace("newer");
        assert_eq!(changes.changed().now_or_never(), Some(()));
        assert_eq!(changes.changed().now_or_never(), None);
    }

    #[tokio::test]
    async fn a_source_that_has_ended_neither_wakes_nor_hides_the_others() {
        let ended = watch::Sender::new(()).subscribe();
        let live = watch::Sender::new(());
        let mut changes = Changes::of(ended).and(live.subscribe());
        assert_eq!(changes.changed().now_or_never(), None);
        live.send_replace(());
        assert_eq!(changes.changed().now_or_never(), Some(()));
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_task_sleeps_until_it_has_work_and_then_keeps_its_pace() {
        let has_work = watch::Sender::new(false);
        let mut changes = Changes::of(has_work.subscribe());
        let began = Instant::now();
        let checks = Cell::new(0);
        let check = || {
            checks.set(checks.get() + 1);
            *has_work.borrow()
        };
        let work_arrives = async {
            sleep(HOUR).await;
            has_work.send_replace(true);
        };
        tokio::join!(changes.next_round(SECOND, check), work_arrives);
        assert_eq!(Instant::now() - began, HOUR + SECOND / 2);
        assert_eq!(checks.get(), 2);

        // The task's own write does not shorten the pause.
        has_work.send_replace(true);
        changes.next_round(SECOND, check).await;
        assert_eq!(Instant::now() - began, HOUR + SECOND / 2 + SECOND);
    }

    #[tokio::test(start_paused = true)]
    async fn a_busy_source_does_not_make_an_idle_task_busy() {
        let source = watch::Sender::new(());
        let mut changes = Changes::of(source.subscribe());
        let mut checks = 0;
        let no_work = || {
            checks += 1;
            false
        };
        let ten_seconds_of_changes = async {
            for _ in 0..1000 {
                sleep(SECOND / 100).await;
                source.send_replace(());
            }
        };
        tokio::select! {
            () = changes.next_round(SECOND, no_work) => panic!("there is no work"),
            () = ten_seconds_of_changes => {}
        }
        assert!(checks <= 10, "{checks}");
    }
}
