//! The threads that serve client connections, one for each processor, started with the first
//! client. A connection stays on its thread, because moving a request between threads costs more
//! than serving it.

use std::cell::Cell;
use std::io;
use std::sync::Arc;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::mpsc::sync_channel;
use std::thread::available_parallelism;

use tokio::runtime::{Builder, Handle};
use tokio_util::sync::{CancellationToken, DropGuard};

thread_local! {
    static SEAT: Cell<usize> = const { Cell::new(0) };
}

/// The threads of one proxy.
#[derive(Debug)]
pub(crate) struct Workers {
    all: OnceLock<Vec<Worker>>,
    closing: CancellationToken,
}

#[derive(Debug)]
struct Worker {
    runtime: Handle,
    connections: Arc<AtomicUsize>,
    _end: DropGuard,
}

/// A connection's place on a thread.
#[derive(Debug)]
pub(crate) struct WorkerSlot {
    pub(crate) runtime: Handle,
    connections: Arc<AtomicUsize>,
}

impl Workers {
    /// None yet. They end with `closing`, and with this.
    pub(crate) const fn new(closing: CancellationToken) -> Self {
        Self { all: OnceLock::new(), closing }
    }

    /// A place on the thread that has the fewest connections.
    pub(crate) fn desk(&self) -> WorkerSlot {
        let all = self.all.get_or_init(|| self.begin());
        let freest = all.iter().min_by_key(|worker| worker.connections.load(Relaxed));
        let (runtime, connections) = match freest {
            Some(worker) => (worker.runtime.clone(), Arc::clone(&worker.connections)),
            // No thread could be started: whoever accepts serves as well.
            None => (Handle::current(), Arc::default()),
        };
        connections.fetch_add(1, Relaxed);
        WorkerSlot { runtime, connections }
    }

    fn begin(&self) -> Vec<Worker> {
        let started = (1..seats()).map(|seat| {
            start(seat, self.closing.child_token()).inspect_err(|error| {
                tracing::warn!(%error, "cannot start a proxy worker thread");
            })
        });
        started.flatten().collect()
    }
}

impl Drop for WorkerSlot {
    fn drop(&mut self) {
        self.connections.fetch_sub(1, Relaxed);
    }
}

/// One for each such thread, and one for all others.
pub(crate) fn seats() -> usize {
    // The processors that a process may use can change; what is built on their number can't.
    static SEATS: OnceLock<usize> = OnceLock::new();
    *SEATS.get_or_init(|| available_parallelism().map_or(1, usize::from) + 1)
}

/// Which of them the caller runs on.
pub(crate) fn seat() -> usize {
    SEAT.get()
}

fn start(seat: usize, end: CancellationToken) -> io::Result<Worker> {
    let (built, begun) = sync_channel(1);
    let ended = end.clone();
    // The runtime is made and dropped there: here it may not be.
    std::thread::Builder::new().name(format!("clients-{seat}")).spawn(move || {
        SEAT.set(seat);
        let runtime = Builder::new_current_thread().enable_all().build();
        // Whoever starts it waits for that.
        let _ = built.send(runtime.as_ref().map(|it| it.handle().clone()).map_err(|e| e.kind()));
        if let Ok(runtime) = runtime {
            runtime.block_on(ended.cancelled());
        }
    })?;
    let runtime = begun.recv().map_err(io::Error::other)??;
    Ok(Worker { runtime, connections: Arc::default(), _end: end.drop_guard() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn each_connection_goes_to_the_thread_with_the_fewest() {
        let closing = CancellationToken::new();
        let workers = Workers::new(closing.clone());
        let mut desks: Vec<_> = (1..seats()).map(|_| workers.desk()).collect();
        let mut seats_taken = Vec::new();
        for desk in &desks {
            let task = desk.runtime.spawn(async { seat() });
            seats_taken.push(task.await.expect("it runs"));
        }
        seats_taken.sort_unstable();
        assert_eq!(seats_taken, (1..seats()).collect::<Vec<_>>());
        let freed = desks.swap_remove(0).runtime.id();
        assert_eq!(workers.desk().runtime.id(), freed);
        closing.cancel();
        let task = desks.first().map(|desk| desk.runtime.spawn(std::future::pending::<()>()));
        if let Some(task) = task {
            assert!(task.await.is_err(), "it ended with the thread");
        }
    }
}
