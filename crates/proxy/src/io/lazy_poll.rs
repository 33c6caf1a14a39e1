//! Wraps a future that is rarely ready, such as a deadline or a shutdown signal, so that it is
//! polled only after its own waker fired.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::AcqRel, Ordering::Release};
use std::task::{Context, Poll, Wake, Waker};

use futures_util::task::AtomicWaker;

/// A future that is polled only after it was woken.
#[derive(Debug)]
pub(crate) struct LazyPoll<F> {
    inner: F,
    bell: Arc<Bell>,
    waker: Waker,
}

#[derive(Debug, Default)]
struct Bell {
    has_rung: AtomicBool,
    task: AtomicWaker,
}

impl Wake for Bell {
    fn wake(self: Arc<Self>) {
        self.has_rung.store(true, Release);
        self.task.wake();
    }
}

impl<F> LazyPoll<F> {
    pub(crate) fn new(inner: F) -> Self {
        let bell = Arc::new(Bell { has_rung: AtomicBool::new(true), task: AtomicWaker::new() });
        let waker = Waker::from(Arc::clone(&bell));
        Self { inner, bell, waker }
    }
}

impl<F: Future + Unpin> Future for LazyPoll<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        // In this order no ring is missed.
        self.bell.task.register(cx.waker());
        if !self.bell.has_rung.swap(false, AcqRel) {
            return Poll::Pending;
        }
        let Self { inner, waker, .. } = &mut *self;
        Pin::new(inner).poll(&mut Context::from_waker(waker))
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::pin::pin;
    use std::time::Duration;

    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn it_is_polled_when_it_was_woken_and_not_else() {
        let (sender, receiver) = oneshot::channel();
        let mut polls = 0;
        let mut waited = pin!(receiver);
        let counted = poll_fn(|cx| {
            polls += 1;
            waited.as_mut().poll(cx)
        });
        let mut seldom = pin!(LazyPoll::new(counted));
        let mut busy = tokio::time::interval(Duration::from_millis(1));
        for _ in 0..10 {
            tokio::select! {
                biased;
                _ = &mut seldom => panic!("nothing was sent"),
                _ = busy.tick() => {}
            }
        }
        sender.send(7).expect("somebody listens");
        assert_eq!(seldom.await, Ok(7));
        assert_eq!(polls, 2);
    }
}
