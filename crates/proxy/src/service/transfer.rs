//! Recognizes a file transfer on a connection whose protocol is not followed, by its traffic alone. Pure.

use std::time::Duration;

use tokio::time::Instant;

/// The lowest rate of a transfer, in bytes a second.
const MIN_RATE: u32 = 16 * 1024;
/// Less than this, or a shorter burst, is taken for a single message.
const MIN_BYTES: usize = 32 * 1024;
const MIN_DURATION: Duration = Duration::from_millis(100);
/// The receiver may send pieces of this size, such as HTTP/2 window updates inside TLS.
const MAX_ACKNOWLEDGEMENT: usize = 64;
/// A longer pause ends a transfer. SFTP clients ask for large blocks, so a slow one pauses for longer.
const MAX_PAUSE: Duration = Duration::from_secs(1);
const MAX_SSH_PAUSE: Duration = Duration::from_secs(3);

/// A leaky bucket: each piece keeps the flow alive for as long as it would take at the lowest rate.
#[derive(Debug, Default)]
pub(super) struct Meter {
    /// Both directions count, because SFTP answers every block.
    pub(super) is_ssh: bool,
    flow: Option<Flow>,
    /// Pieces that their receiver has not taken yet. Waiting for a slow receiver is no pause.
    pending: u32,
}

#[derive(Clone, Copy, Debug)]
struct Flow {
    is_upload: bool,
    bytes: usize,
    began: Instant,
    last: Instant,
    expires: Instant,
}

impl Meter {
    fn live(&self, now: Instant) -> Option<Flow> {
        self.flow.filter(|flow| self.pending > 0 || now < flow.expires)
    }

    /// A piece has been read. Returns how many of its bytes belong to the flow.
    pub(super) fn read(&mut self, now: Instant, is_upload: bool, length: usize) -> usize {
        let live = self.live(now);
        self.pending += 1;
        let flow = match live {
            Some(flow) if self.is_ssh || flow.is_upload == is_upload => flow,
            Some(flow) if flow.bytes >= MIN_BYTES && length <= MAX_ACKNOWLEDGEMENT => return 0,
            _ => Flow { is_upload, bytes: 0, began: now, last: now, expires: now },
        };
        self.flow = Some(Flow { bytes: flow.bytes.saturating_add(length), last: now, ..flow });
        length
    }

    /// Its receiver has taken it, after `waited`.
    pub(super) fn written(&mut self, now: Instant, counted: usize, waited: Duration) {
        self.pending -= 1;
        let Some(flow) = &mut self.flow else { return };
        let credit = Duration::from_secs(counted as u64) / MIN_RATE + waited;
        let pause = if self.is_ssh { MAX_SSH_PAUSE } else { MAX_PAUSE };
        (flow.last, flow.expires) = (now, (flow.expires.max(now) + credit).min(now + pause));
    }

    /// When the transfer in progress began, if there is one.
    pub(super) fn transfer(&self, now: Instant) -> Option<Instant> {
        let flow = self.live(now).filter(|flow| flow.bytes >= MIN_BYTES)?;
        let last = if self.pending > 0 { now } else { flow.last };
        (self.is_ssh || last - flow.began >= MIN_DURATION).then_some(flow.began)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether it is a transfer after ten seconds with a request and a response of these sizes every so many ms.
    fn is_transfer(is_ssh: bool, sizes: [usize; 2], every: u64) -> bool {
        let (mut meter, mut now) = (Meter { is_ssh, ..Meter::default() }, Instant::now());
        for _ in 0..10_000 / every {
            now += Duration::from_millis(every);
            for (is_upload, length) in [true, false].into_iter().zip(sizes).filter(|it| it.1 > 0) {
                let counted = meter.read(now, is_upload, length);
                meter.written(now, counted, Duration::ZERO);
            }
        }
        assert_eq!(meter.transfer(now + MAX_SSH_PAUSE), None, "it has stopped");
        meter.transfer(now).is_some()
    }

    #[test]
    fn a_transfer_is_told_from_a_conversation() {
        assert!(is_transfer(false, [0, 500_000], 1), "a fast download");
        assert!(is_transfer(false, [2_000, 0], 100), "a slow upload");
        assert!(is_transfer(false, [35, 65_536], 10), "HTTP/2 inside TLS");
        assert!(is_transfer(true, [100, 262_144], 2_500), "SFTP at 100 kB/s");
        assert!(!is_transfer(false, [200, 100_000], 5), "requests with large responses");
        assert!(!is_transfer(false, [40, 60], 1), "statements inside TLS");
        assert!(!is_transfer(false, [0, 100], 10), "a feed");
        assert!(!is_transfer(true, [36, 36], 100), "a shell");
    }

    #[test]
    fn waiting_for_a_slow_receiver_is_no_pause() {
        let (mut meter, began, waited) = (Meter::default(), Instant::now(), MAX_PAUSE * 20);
        meter.read(began, false, MIN_BYTES);
        assert_eq!([began, began + waited].map(|now| meter.transfer(now)), [None, Some(began)]);
        meter.written(began + waited, 1, waited);
        assert_eq!(meter.transfer(began + waited + MAX_PAUSE / 2), Some(began));
    }
}
