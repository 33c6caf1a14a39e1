//! Who has sent a request. It is recorded for people, and grants nothing.

use axum::extract::Request;
use axum::middleware::Next;
use axum::response::Response;

pub(crate) const HEADER: &str = "flocker-caller";
const MAX_BYTES: usize = 64;

tokio::task_local! {
    static CALLER: Option<String>;
}

/// Who has sent the request that this task serves: what a client on the socket calls itself, or a token's name.
#[must_use]
pub fn caller() -> Option<String> {
    CALLER.try_with(Clone::clone).ok().flatten()
}

/// Passes this task's caller on to work that runs in another.
pub(crate) fn inherit<F: Future>(work: F) -> impl Future<Output = F::Output> {
    CALLER.scope(caller(), work)
}

pub(crate) async fn from_header(request: Request, next: Next) -> Response {
    let name = request.headers().get(HEADER).and_then(|value| value.to_str().ok()).map(printable);
    CALLER.scope(name.filter(|name| !name.is_empty()), next.run(request)).await
}

pub(crate) fn printable(name: &str) -> String {
    name.chars().take(MAX_BYTES).map(|c| if matches!(c, ' '..='~') { c } else { '?' }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_bounded_and_has_no_control_characters() {
        assert_eq!(printable("jö@host\r\n\x1b"), "j?@host???");
        assert_eq!(printable(&"ö".repeat(1000)).len(), MAX_BYTES);
    }
}
