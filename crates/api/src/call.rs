//! The call that a task serves: who has sent it, from where, and its entry in the audit log.

use std::sync::{Arc, Mutex};

use flocker_base::sync::locked;

use crate::ApiError;

pub(crate) const HEADER: &str = "flocker-caller";
const MAX_NAME_BYTES: usize = 64;

tokio::task_local! {
    static CURRENT: Arc<Current>;
}

/// A request as the audit log needs it.
#[derive(Clone, Copy)]
#[non_exhaustive]
pub struct Call<'a> {
    /// The pattern of its route, such as `/v1/services/{name}`.
    pub route: &'a str,
    /// Its path.
    pub path: &'a str,
    /// Its body, which may contain secrets. It is empty if it was not read.
    pub body: &'a [u8],
}

/// The entry of a call that has begun.
pub trait Record: Send {
    /// Completes the entry. `None` means success.
    fn end(self: Box<Self>, error: Option<&ApiError>);
}

#[derive(Default)]
struct Current {
    caller: Option<String>,
    origin: Option<String>,
    record: Mutex<Option<Box<dyn Record>>>,
}

/// Who has sent the request that this task serves: what a client on the socket calls itself, or a token's name.
/// It is recorded for people, and grants nothing.
#[must_use]
pub fn caller() -> Option<String> {
    CURRENT.try_with(|current| current.caller.clone()).ok().flatten()
}

/// Where that request came from: an IP address, or the user id of a client on the socket.
#[must_use]
pub fn origin() -> Option<String> {
    CURRENT.try_with(|current| current.origin.clone()).ok().flatten()
}

pub(crate) fn serve<F: Future>(
    caller: Option<String>,
    origin: String,
    work: F,
) -> impl Future<Output = F::Output> {
    CURRENT.scope(Arc::new(Current { caller, origin: Some(origin), ..Current::default() }), work)
}

/// Passes this task's call on to work that runs in another.
pub(crate) fn inherit<F: Future>(work: F) -> impl Future<Output = F::Output> {
    CURRENT.scope(CURRENT.try_with(Arc::clone).unwrap_or_default(), work)
}

pub(crate) fn keep_record(record: Option<Box<dyn Record>>) {
    let _in_call = CURRENT.try_with(|current| *locked(&current.record) = record);
}

pub(crate) fn take_record() -> Option<Box<dyn Record>> {
    CURRENT.try_with(|current| locked(&current.record).take()).ok().flatten()
}

/// Makes work complete this call's record, because it outlives the response if the client goes away.
pub(crate) fn recorded<T>(
    work: impl Future<Output = Result<T, ApiError>>,
) -> impl Future<Output = Result<T, ApiError>> {
    let record = take_record();
    let work = Box::pin(work);
    async move {
        let result = work.await;
        if let Some(record) = record {
            record.end(result.as_ref().err());
        }
        result
    }
}

pub(crate) fn printable(name: &str) -> String {
    let shown = |c| if matches!(c, ' '..='~') { c } else { '?' };
    name.chars().take(MAX_NAME_BYTES).map(shown).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_bounded_and_has_no_control_characters() {
        assert_eq!(printable("jö@host\r\n\x1b"), "j?@host???");
        assert_eq!(printable(&"ö".repeat(1000)).len(), MAX_NAME_BYTES);
    }
}
