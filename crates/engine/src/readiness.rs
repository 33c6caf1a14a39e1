//! One probe of a service: a GET of its health path, or a connection to its port.
//!
//! It must be cheap, for it is repeated every few milliseconds, and read no more of an answer
//! than its first line.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// The longest that one probe may take.
const PROBE_LIMIT: Duration = Duration::from_secs(2);
const STATUS_LINE_BYTES: usize = 12;

/// Timers count whole milliseconds: with this there is a probe in each.
const FIRST_PAUSE: Duration = Duration::from_micros(900);
const LONGEST_PAUSE: Duration = Duration::from_millis(50);

/// Those that are probed again and again.
static PROBED: AtomicU32 = AtomicU32::new(0);

/// The pauses between probes of a service that starts. Dropped when it serves, or nobody asks any more.
#[derive(Debug)]
pub(super) struct Pauses(Option<Duration>);

impl Pauses {
    pub(super) fn begin() -> Self {
        PROBED.fetch_add(1, Relaxed);
        Self(None)
    }

    /// The one before the probe at hand.
    pub(super) const fn last(&self) -> Option<Duration> {
        self.0
    }

    /// The one to make now, for a service that has run for so long.
    pub(super) fn next(&mut self, why: &Unready, ran: Duration) -> Duration {
        let next = next_pause(self.0.filter(|_| why.listens), ran, PROBED.load(Relaxed));
        self.0 = Some(next);
        next
    }
}

impl Drop for Pauses {
    fn drop(&mut self) {
        PROBED.fetch_sub(1, Relaxed);
    }
}

/// Why a service does not serve yet.
#[derive(Debug)]
pub(super) struct Unready {
    pub(super) why: String,
    /// It answers, but not well.
    listens: bool,
}

/// From 1 to 50 ms. One that does not listen yet costs next to nothing, and is noticed within a millisecond or 1/800 of
/// the time that it took to. One that has to answer is asked less often, a quarter later each time after the `last`
/// pause, as is each of many that start at once.
fn next_pause(last: Option<Duration>, ran: Duration, probed: u32) -> Duration {
    let next = last.map_or(ran / 800, |last| last + last / 4);
    next.max(FIRST_PAUSE * probed.min(50)).min(LONGEST_PAUSE)
}

/// How long a connection may take to be made after this pause. What is sent to a container whose network is not up
/// yet is lost, and the kernel sends it again only after a second: a new attempt comes sooner.
fn connect_limit(pause: Option<Duration>) -> Duration {
    pause.unwrap_or(FIRST_PAUSE) * 50
}

/// Cancel safe: the connection is dropped. `pause` is the one before it.
pub(super) async fn probe(
    address: SocketAddr,
    path: Option<&str>,
    pause: Option<Duration>,
) -> Result<(), Unready> {
    let attempt = async {
        let limit = connect_limit(pause);
        let connected = tokio::time::timeout(limit, TcpStream::connect(address)).await;
        let silent = |why| Unready { why, listens: false };
        let mut stream = connected
            .map_err(|_late| {
                silent(format!("{address} did not accept a connection within {limit:?}"))
            })?
            .map_err(|e| silent(format!("nothing is listening on {address} ({e})")))?;
        match path {
            None => Ok(()),
            Some(path) => {
                get(&mut stream, address, path).await.map_err(|why| Unready { why, listens: true })
            }
        }
    };
    let late = |_late| {
        let why = format!("{address} did not respond within {PROBE_LIMIT:?}");
        Err(Unready { why, listens: true })
    };
    tokio::time::timeout(PROBE_LIMIT, attempt).await.unwrap_or_else(late)
}

async fn get(stream: &mut TcpStream, address: SocketAddr, path: &str) -> Result<(), String> {
    let request = format!("GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
    let failed = |e: std::io::Error| format!("its health path on {address}: {e}");
    stream.write_all(request.as_bytes()).await.map_err(failed)?;
    let mut line = [0; STATUS_LINE_BYTES];
    stream.read_exact(&mut line).await.map_err(failed)?;
    if line.starts_with(b"HTTP/1.") && matches!(line[9], b'2' | b'3') {
        return Ok(());
    }
    if !line.starts_with(b"HTTP/1.") {
        return Err(format!("its health path on {address} did not answer with HTTP"));
    }
    Err(format!("its health path on {address} returned '{}'", line.escape_ascii()))
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    async fn answer(text: &'static str, path: Option<&str>) -> Result<(), Unready> {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("binds");
        let address = listener.local_addr().expect("address");
        let serve = async {
            let (mut stream, _) = listener.accept().await.expect("accepts");
            if path.is_some() {
                let mut request = [0; 256];
                let n = stream.read(&mut request).await.expect("reads");
                assert!(request[..n].starts_with(b"GET /health HTTP/1.1\r\n"));
            }
            stream.write_all(text.as_bytes()).await.expect("answers");
            stream.shutdown().await.ok();
        };
        tokio::join!(probe(address, path, None), serve).0
    }

    #[tokio::test]
    async fn only_2xx_and_3xx_are_ready() {
        for good in ["HTTP/1.1 200 OK\r\n\r\n", "HTTP/1.0 302 Found\r\n\r\n"] {
            answer(good, Some("/health")).await.expect(good);
        }
        for bad in ["HTTP/1.1 503 Busy\r\n\r\n", "SSH-2.0-OpenSSH_9\r\n", "", "HTTP/1.1 2"] {
            assert!(answer(bad, Some("/health")).await.is_err(), "{bad}");
        }
        answer("", None).await.expect("an open port will do");
    }

    #[tokio::test]
    async fn a_closed_port_is_named() {
        // Bound, so that nobody else gets it; but it does not listen.
        let closed = tokio::net::TcpSocket::new_v4().expect("a socket");
        closed.bind(([127, 0, 0, 1], 0).into()).expect("binds");
        let address = closed.local_addr().expect("address");
        let error = probe(address, None, None).await.expect_err("refused");
        assert!(error.why.contains(&address.to_string()) && !error.listens, "{error:?}");
    }

    #[test]
    fn the_longer_a_service_takes_the_seldomer_it_is_probed() {
        let after = |ran| next_pause(None, Duration::from_millis(ran), 1);
        assert_eq!((after(0), after(700)), (FIRST_PAUSE, FIRST_PAUSE));
        assert_eq!((after(8_000), after(60_000)), (Duration::from_millis(10), LONGEST_PAUSE));
        let (mut pause, mut passed) = (FIRST_PAUSE, Duration::ZERO);
        while pause < LONGEST_PAUSE {
            passed += pause;
            pause = next_pause(Some(pause), Duration::ZERO, 1);
            assert!(pause <= FIRST_PAUSE + passed / 4, "{pause:?} after {passed:?}");
        }
    }

    #[test]
    fn many_that_start_at_once_are_each_asked_less_often() {
        for probed in [1, 2, 10, 50] {
            assert_eq!(next_pause(None, Duration::ZERO, probed), FIRST_PAUSE * probed);
        }
        assert_eq!(next_pause(None, Duration::ZERO, 1000), FIRST_PAUSE * 50);
    }
}
