//! Where results go. A reader that went away ends the command quietly.

use std::io::{self, IsTerminal as _, Write};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use flocker_api::{ApiError, Envelope, Schema};
use serde::Serialize;

/// Why printing ended.
#[derive(Debug)]
pub(crate) enum Ended {
    /// The reader of the standard output went away, as `head` does.
    ReaderGone,
    /// With this code, and no error of its own: all was said.
    Code(u8),
    /// The command failed.
    Failed(ApiError),
}

impl From<ApiError> for Ended {
    fn from(error: ApiError) -> Self {
        Self::Failed(error)
    }
}

/// Writes a result to the standard output.
pub(crate) fn result(text: &str) -> Result<(), Ended> {
    bytes(text.as_bytes())
}

/// The same for what may be no text.
pub(crate) fn bytes(bytes: &[u8]) -> Result<(), Ended> {
    let mut out = io::stdout().lock();
    written(out.write_all(bytes).and_then(|()| out.flush()))
}

/// Writes a document as one line of JSON to the standard output.
pub(crate) fn document<T: Serialize + Schema>(body: T) -> Result<(), Ended> {
    let mut text = serde_json::to_string(&Envelope::new(body)).map_err(|error| {
        ApiError::internal(format!("cannot encode the result as JSON: {error}"))
    })?;
    text.push('\n');
    result(&text)
}

static NOTES_ARE_JSON: AtomicBool = AtomicBool::new(false);

/// Makes each later note a line of JSON, as `--progress json` of Compose does.
pub(crate) fn write_notes_as_json() {
    NOTES_ARE_JSON.store(true, Relaxed);
}

/// Writes a line of progress or of an error. Nobody who reads it is no reason to stop.
pub(crate) fn note(text: &str) {
    let json =
        NOTES_ARE_JSON.load(Relaxed).then(|| serde_json::json!({ "text": text }).to_string());
    let text = json.as_deref().unwrap_or(text);
    crate::progress::above(|| drop(writeln!(io::stderr().lock(), "{text}")));
}

/// Whether notes are read by a person.
pub(crate) fn has_terminal() -> bool {
    io::stderr().is_terminal()
}

pub(crate) fn written(outcome: io::Result<()>) -> Result<(), Ended> {
    outcome.map_err(|error| match error.kind() {
        io::ErrorKind::BrokenPipe => Ended::ReaderGone,
        _ => Ended::Failed(ApiError::internal(format!("cannot write the result: {error}"))),
    })
}
