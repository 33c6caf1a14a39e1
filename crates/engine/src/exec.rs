//! A command that runs in a service's place for somebody elsewhere: what is said to it, and what it says.
//! Who holds its ends keeps it alive: it is killed when nobody takes its output any more.

use bytes::Bytes;
pub use flocker_model::exec::{CopyEnd, Input, Order, Output, Overrides, Process, Window};
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

/// Words in each direction that wait to be taken.
pub(super) const QUEUE: usize = 16;
/// Ctrl-D, which ends the input of a terminal.
pub(super) const END_OF_INPUT: u8 = 4;
/// The longest piece of output.
const PIECE: usize = 32 * 1024;
/// What the command started and left behind may hold its output open: it is heard for so long after the
/// last word.
const LAST_WORDS: std::time::Duration = std::time::Duration::from_millis(500);

/// What [`crate::Engine::session`] starts.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Session {
    /// A command in the running service.
    Exec(Order, Overrides),
    /// A copy from or to its container, by a process that is frozen and killed with it.
    Copy(CopyEnd),
    /// A new container, whose output goes to the caller and not to a log. The caller has to stop it, and
    /// learns how it ended from [`crate::Engine::exits`].
    Start(Box<crate::Launch>, Option<Window>),
    /// Its log, with a time before each line.
    TimedLog(crate::LogQuery),
    /// One JSON object with Docker's id, name, labels and image of its container.
    Describe,
    /// A signal for its container's first process, by name or number. It has no output.
    Signal(String),
}

/// The ends of a command that runs.
#[derive(Debug)]
pub struct Attached {
    /// Takes what is said to it.
    pub input: mpsc::Sender<Input>,
    /// Gives what it says.
    pub output: mpsc::Receiver<Output>,
}

/// Passes on what comes from the command until there is no more, or once it is over and silent.
pub(super) async fn hear(
    mut from: impl AsyncRead + Unpin,
    said: &mpsc::Sender<Output>,
    word: fn(Bytes) -> Output,
    over: &CancellationToken,
) {
    let mut piece = vec![0; PIECE];
    loop {
        let silence = async {
            over.cancelled().await;
            tokio::time::sleep(LAST_WORDS).await;
        };
        // A terminal whose other side was closed says so by an error.
        let read = tokio::select! {
            biased;
            read = from.read(&mut piece) => read.unwrap_or_default(),
            () = silence => return,
        };
        if read == 0 {
            return;
        }
        if said.send(word(Bytes::copy_from_slice(&piece[..read]))).await.is_err() {
            return;
        }
    }
}
