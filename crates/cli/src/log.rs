//! The log, on the standard error. A thread of its own writes it: a line may wait for a busy disk, and who
//! says it must not, for it may be about to renew a lease. What finds no room is left out and counted.

use std::io::{self, Write};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use flocker_api::{ApiError, ErrorCode};
use flocker_base::sync::locked;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::MakeWriter;

mod targets;

use crate::LocalAgent;
use crate::args::LogFormat;

/// Bytes that wait to be written, at most.
const MAX_WAITING: usize = 4 << 20;
/// At the end, what is left may take this long.
const LAST_WORDS: Duration = Duration::from_secs(1);

/// Logs for as long as it lives; what was said by then is written when it is dropped, if that can be.
#[derive(Debug)]
pub(super) struct Log(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    waiting: Mutex<Waiting>,
    /// Something is to be written.
    said: Condvar,
    /// All of it was.
    written: Condvar,
}

#[derive(Debug, Default)]
struct Waiting {
    text: Vec<u8>,
    left_out: u64,
    writing: bool,
}

impl Waiting {
    fn is_empty(&self) -> bool {
        self.text.is_empty() && self.left_out == 0
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Waiting> {
        locked(&self.waiting)
    }

    /// The thread's whole life: that of the process.
    fn write_all(&self, out: &mut impl Write, agent: Option<&dyn LocalAgent>) {
        loop {
            let waiting = self.said.wait_while(self.lock(), |waiting| waiting.is_empty());
            let mut waiting = waiting.unwrap_or_else(PoisonError::into_inner);
            let next = Waiting { writing: true, ..Waiting::default() };
            let Waiting { mut text, left_out, .. } = std::mem::replace(&mut *waiting, next);
            drop(waiting);
            // Resolved on this thread, so that a task that logs never waits for the map.
            if let Some(named) = agent.and_then(|agent| agent.with_names(&text)) {
                text = named.into_bytes();
            }
            if left_out > 0 {
                let note =
                    format!("flocker: {left_out} log lines dropped: the log's disk is too slow\n");
                text.extend_from_slice(note.as_bytes());
            }
            // What the disk does not take is lost: there is nowhere to say so.
            out.write_all(&text).ok();
            self.lock().writing = false;
            self.written.notify_all();
        }
    }
}

impl Drop for Log {
    fn drop(&mut self) {
        let busy = |waiting: &mut Waiting| waiting.writing || !waiting.is_empty();
        drop(self.0.written.wait_timeout_while(self.0.lock(), LAST_WORDS, busy));
    }
}

/// Takes one line.
#[derive(Debug)]
struct Line<'a>(&'a Shared);

impl Write for Line<'_> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut waiting = self.0.lock();
        if waiting.text.len() + line.len() > MAX_WAITING {
            waiting.left_out += 1;
        } else {
            waiting.text.extend_from_slice(line);
        }
        drop(waiting);
        self.0.said.notify_one();
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[derive(Debug)]
struct Lines(Arc<Shared>);

impl<'a> MakeWriter<'a> for Lines {
    type Writer = Line<'a>;

    fn make_writer(&'a self) -> Line<'a> {
        Line(&self.0)
    }
}

fn start(
    mut out: impl Write + Send + 'static,
    agent: Option<&'static dyn LocalAgent>,
) -> io::Result<Log> {
    let shared = Arc::new(Shared::default());
    let theirs = Arc::clone(&shared);
    let builder = std::thread::Builder::new().name("log".to_owned());
    builder.spawn(move || theirs.write_all(&mut out, agent))?;
    Ok(Log(shared))
}

/// Logs to the standard error from now on. The `agent` supplies the names for ids.
pub(crate) fn to_stderr(
    filter: &str,
    format: LogFormat,
    colour: bool,
    agent: Option<&'static dyn LocalAgent>,
) -> Result<Log, ApiError> {
    let moved = targets::for_moved_modules(filter);
    let filter = EnvFilter::builder().parse(filter).map_err(|error| {
        ApiError::new(ErrorCode::Usage, format!("invalid log filter: {error}"))
            .hint("specify a level such as 'info', or a filter such as 'info,flocker_gossip=debug'")
    })?;
    let moved = moved.iter().filter_map(|directive| directive.parse().ok());
    let filter = moved.fold(filter, EnvFilter::add_directive);
    // fuser warns of each optional request that a mounted snapshot does not implement.
    // bollard's debug lines have the bodies of requests, and so containers' variables.
    let limits = ["fuser=error", "bollard=warn"].into_iter().flat_map(str::parse);
    let filter = limits.fold(filter, EnvFilter::add_directive);
    // JSON is read by programs, so it keeps its ids. Text shows names.
    let log = start(io::stderr(), agent.filter(|_| matches!(format, LogFormat::Text)));
    let log = log.map_err(|error| ApiError::internal(format!("cannot start logging: {error}")))?;
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_ansi(colour)
        .with_writer(Lines(Arc::clone(&log.0)))
        // They would be printed past this log, and what can't be printed ends the process.
        .log_internal_errors(false);
    let outcome = match format {
        LogFormat::Text => builder.try_init(),
        LogFormat::Json => builder.json().try_init(),
    };
    outcome.map_err(|error| ApiError::internal(format!("cannot set up logging: {error}")))?;
    Ok(log)
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

    use super::*;

    /// A disk that takes a write when it is told to.
    struct Slow(Receiver<()>, SyncSender<Vec<u8>>);

    impl Write for Slow {
        fn write(&mut self, text: &[u8]) -> io::Result<usize> {
            self.0.recv().map_err(|_gone| io::ErrorKind::StorageFull)?;
            self.1.send(text.to_vec()).map_err(|_gone| io::ErrorKind::StorageFull)?;
            Ok(text.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn who_speaks_does_not_wait_for_the_disk_and_all_is_written_in_order() {
        let (go, told) = sync_channel(8);
        let (wrote, written) = sync_channel(8);
        let log = start(Slow(told, wrote), None).expect("starts");
        let say = |line: &[u8]| Line(&log.0).write_all(line).expect("never fails");
        say(b"first\n");
        while !log.0.lock().writing {
            std::thread::yield_now();
        }
        let long = vec![b'x'; MAX_WAITING - 2];
        say(&long);
        say(b"no room\n");
        say(b"y\n");
        (0..2).for_each(|_| go.send(()).expect("is heard"));
        drop(log);
        assert_eq!(written.try_recv().expect("written"), b"first\n");
        let rest = String::from_utf8(written.try_recv().expect("written")).expect("text");
        assert!(rest.starts_with("xx") && rest.contains("xy\nflocker: 1 log lines dropped"));
    }

    #[test]
    fn the_last_words_are_written_before_the_end() {
        let (go, told) = sync_channel(8);
        let (wrote, written) = sync_channel(8);
        let log = start(Slow(told, wrote), None).expect("starts");
        Line(&log.0).write_all(b"last\n").expect("never fails");
        go.send(()).expect("is heard");
        drop(log);
        assert_eq!(written.try_recv().expect("by now"), b"last\n");
    }

    #[test]
    fn a_full_disk_ends_nothing() {
        let (_, told) = sync_channel(1);
        let (wrote, _) = sync_channel(1);
        let log = start(Slow(told, wrote), None).expect("starts");
        (0..3).for_each(|_| Line(&log.0).write_all(b"lost\n").expect("never fails"));
    }
}
