//! The thread that carries packets and forwarded requests between nodes. It reads the data port and the TUN device,
//! and drives the connections for requests, so a packet crosses the agent without waking a second thread. Nothing on
//! it may block.

use std::io;
use std::sync::Arc;

use tokio::runtime::{Builder, Handle, RuntimeFlavor};
use tokio::sync::oneshot;
use tokio::task::{JoinError, JoinSet};
use tokio_util::sync::{CancellationToken, DropGuard};

/// A busy thread checks its sockets after so many tasks. Tokio's 61 would let a bulk transfer delay other packets.
const EVENT_INTERVAL: u32 = 8;

/// The thread ends with the last clone.
#[derive(Clone, Debug)]
pub struct DataThread {
    handle: Handle,
    _stop: Option<Arc<DropGuard>>,
}

impl DataThread {
    /// Starts the thread, unless the caller's runtime has only one anyway.
    pub async fn start() -> io::Result<Self> {
        let handle = Handle::current();
        if handle.runtime_flavor() == RuntimeFlavor::CurrentThread {
            return Ok(Self { handle, _stop: None });
        }
        let stop = CancellationToken::new();
        let guard = stop.clone().drop_guard();
        let (started, handle) = oneshot::channel();
        std::thread::Builder::new().name("data".to_owned()).spawn(move || {
            match Builder::new_current_thread().enable_all().event_interval(EVENT_INTERVAL).build()
            {
                Ok(runtime) => {
                    started.send(Ok(runtime.handle().clone())).ok();
                    runtime.block_on(stop.cancelled());
                }
                Err(error) => drop(started.send(Err(error))),
            }
        })?;
        let handle = handle.await.map_err(io::Error::other)??;
        Ok(Self { handle, _stop: Some(Arc::new(guard)) })
    }

    pub const fn handle(&self) -> &Handle {
        &self.handle
    }

    /// Runs a task on the thread. Dropping the future aborts it.
    pub async fn run<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, JoinError> {
        let mut tasks = JoinSet::new();
        tasks.spawn_on(task, &self.handle);
        tasks.join_next().await.expect("the set has a task")
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn tasks_run_on_the_thread_and_end_with_their_caller_or_with_it() {
        let thread = DataThread::start().await.unwrap();
        let name = thread.run(async { std::thread::current().name().map(str::to_owned) });
        assert_eq!(name.await.unwrap().as_deref(), Some("data"));

        let (mut held, released) = oneshot::channel::<()>();
        assert!(thread.run(async move { held.closed().await }).now_or_never().is_none());
        assert!(released.await.is_err());

        let task = thread.handle().spawn(std::future::pending::<()>());
        drop(thread);
        assert!(task.await.unwrap_err().is_cancelled());
    }
}
