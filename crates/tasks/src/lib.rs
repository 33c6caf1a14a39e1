//! Starts tasks with their types erased. Tokio's own functions compile its task machinery, about 100
//! functions, again for each closure or future; these compile it once. [`supervisor`] keeps the long-running ones alive.

#![allow(missing_docs, reason = "this crate is internal")]

use std::any::Any;
use std::pin::Pin;

use futures_util::FutureExt as _;
use tokio::task::{AbortHandle, JoinError, JoinSet};

pub mod supervisor;

type AnyOutput = Box<dyn Any + Send>;

/// Like [`tokio::task::spawn_blocking`]: the work starts at once, and continues if the future is dropped.
pub fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = Result<T, JoinError>> + Send + Unpin {
    let work: Box<dyn FnOnce() -> AnyOutput + Send> = Box::new(|| Box::new(work()));
    tokio::task::spawn_blocking(work).map(downcast)
}

fn downcast<T: 'static>(output: Result<AnyOutput, JoinError>) -> Result<T, JoinError> {
    Ok(*output?.downcast().expect("the output has the type that the work returned"))
}

/// [`JoinSet::spawn`], compiled once for each output type.
pub trait SpawnBoxed<T> {
    fn spawn_boxed(&mut self, task: impl Future<Output = T> + Send + 'static) -> AbortHandle;
}

impl<T: Send + 'static> SpawnBoxed<T> for JoinSet<T> {
    fn spawn_boxed(&mut self, task: impl Future<Output = T> + Send + 'static) -> AbortHandle {
        let task: Pin<Box<dyn Future<Output = T> + Send>> = Box::pin(task);
        self.spawn(task)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn blocking_work_returns_its_output_or_its_panic() {
        assert_eq!(spawn_blocking(|| vec!["a"]).await.unwrap(), ["a"]);
        let failed = spawn_blocking::<()>(|| panic!("on purpose")).await;
        assert!(failed.unwrap_err().is_panic());
    }

    #[tokio::test]
    async fn blocking_work_runs_although_nobody_awaits_it() {
        let (sender, receiver) = tokio::sync::oneshot::channel();
        drop(spawn_blocking(move || sender.send(7)));
        assert_eq!(receiver.await, Ok(7));
    }
}
