//! CUBIC that tolerates random loss on long paths.
//!
//! CUBIC takes every loss for congestion, so a path of 80 ms that loses one packet in a thousand carries less than
//! 1 MiB/s. Here a loss is not passed on while the round trip shows no queue and little is lost. A queue, a higher
//! loss rate or an ECN mark reduces the window as usual. quinn's BBR is no alternative: its estimate of the bandwidth
//! never falls.
//!
//! After a reduction CUBIC needs seconds to fill a long path again. As in TCP Westwood, the window therefore stays at
//! least at what the path delivers in its least round trip, which is the window that leaves no queue.
//!
//! Slow start is limited as in RFC 3742. It loses as many packets as its last round trip added, and quinn closes a
//! connection when one stream has more than 1,024 gaps.

use std::any::Any;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn::congestion::{Controller, ControllerFactory, CubicConfig};
use quinn_proto::RttEstimator;

/// On shorter paths CUBIC recovers fast enough, and jitter hides queues.
const LONG_PATH: Duration = Duration::from_millis(10);
/// One byte in so many may be lost.
const LOSS_RATIO: u64 = 100;
/// The allowance of a small window: three datagrams on Ethernet.
const MIN_ALLOWANCE: u64 = 4500;
/// The most that slow start adds to the window in one round trip: 546 of the smallest datagrams.
const MAX_GROWTH: u64 = 640 << 10;

/// Decides which losses are taken to be random. Pure.
#[derive(Clone, Copy, Debug)]
struct Tolerance {
    /// Whether the path is long and has no queue.
    is_clear: bool,
    /// The bytes that may still be lost.
    allowance: u64,
}

impl Tolerance {
    const NEW: Self = Self { is_clear: false, allowance: MIN_ALLOWANCE };

    fn acknowledge(&mut self, bytes: u64, window: u64, least_rtt: Duration, rtt: Duration) {
        self.is_clear = least_rtt >= LONG_PATH && rtt <= least_rtt + least_rtt / 4;
        let most = (window / LOSS_RATIO).max(MIN_ALLOWANCE);
        self.allowance = (self.allowance + bytes / LOSS_RATIO).min(most);
    }

    /// `lost` is 0 for an ECN mark.
    fn tolerates(&mut self, lost: u64) -> bool {
        let is_random = self.is_clear && (1..=self.allowance).contains(&lost);
        self.allowance = self.allowance.saturating_sub(lost);
        is_random
    }
}

/// Measures the bandwidth-delay product of a long path over the last round trip. Pure.
#[derive(Clone, Copy, Debug)]
struct Delivery {
    since: Instant,
    acknowledged: u64,
    product: u64,
}

impl Delivery {
    const fn new(now: Instant) -> Self {
        Self { since: now, acknowledged: 0, product: 0 }
    }

    fn acknowledge(&mut self, now: Instant, bytes: u64, least_rtt: Duration, rtt: Duration) {
        let elapsed = now.saturating_duration_since(self.since);
        if least_rtt >= LONG_PATH && elapsed >= rtt.max(least_rtt) {
            let product =
                u128::from(self.acknowledged) * least_rtt.as_micros() / elapsed.as_micros();
            *self = Self { product: product.try_into().unwrap_or(0), ..Self::new(now) };
        } else if least_rtt < LONG_PATH {
            *self = Self::new(now);
        }
        self.acknowledged += bytes;
    }
}

pub(crate) struct Factory(pub(crate) Arc<CubicConfig>);

impl ControllerFactory for Factory {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        Box::new(TolerantCubic {
            cubic: Arc::clone(&self.0).build(now, mtu),
            tolerance: Tolerance::NEW,
            delivery: Delivery::new(now),
        })
    }
}

struct TolerantCubic {
    cubic: Box<dyn Controller>,
    tolerance: Tolerance,
    delivery: Delivery,
}

impl Controller for TolerantCubic {
    fn on_ack(
        &mut self,
        now: Instant,
        sent: Instant,
        bytes: u64,
        app_limited: bool,
        rtt: &RttEstimator,
    ) {
        let window = self.cubic.window();
        self.tolerance.acknowledge(bytes, window, rtt.min(), rtt.get());
        self.delivery.acknowledge(now, bytes, rtt.min(), rtt.get());
        // quinn's CUBIC counts bytes only in slow start.
        let growth = bytes * MAX_GROWTH / window.max(MAX_GROWTH);
        self.cubic.on_ack(now, sent, growth, app_limited, rtt);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_persistent: bool, lost: u64) {
        if is_persistent {
            self.delivery = Delivery::new(now);
        }
        if is_persistent || !self.tolerance.tolerates(lost) {
            self.cubic.on_congestion_event(now, sent, is_persistent, lost);
        }
    }

    fn on_mtu_update(&mut self, mtu: u16) {
        self.cubic.on_mtu_update(mtu);
    }

    fn window(&self) -> u64 {
        self.cubic.window().max(self.delivery.product)
    }

    fn initial_window(&self) -> u64 {
        self.cubic.initial_window()
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(Self { cubic: self.cubic.clone_box(), ..*self })
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PACKET: u64 = 1400;

    /// How many of 100 losses reach CUBIC, with so many packets acknowledged before each.
    fn passed_on(least_ms: u64, rtt_ms: u64, between: u64, lost: u64) -> usize {
        let (mut tolerance, ms) = (Tolerance::NEW, Duration::from_millis);
        let mut passes = || {
            (0..between)
                .for_each(|_| tolerance.acknowledge(PACKET, 1 << 20, ms(least_ms), ms(rtt_ms)));
            !tolerance.tolerates(lost)
        };
        (0..100).filter(|_| passes()).count()
    }

    /// The product after a second in which a packet is acknowledged every 100 µs, and then a pause.
    fn product(least_ms: u64, rtt_ms: u64, pause_ms: u64) -> u64 {
        let (start, ms) = (Instant::now(), Duration::from_millis);
        let mut delivery = Delivery::new(start);
        let steady = (0..10_000).map(|it| Duration::from_micros(100) * it);
        for at in steady.chain([ms(1000 + pause_ms)]) {
            delivery.acknowledge(start + at, PACKET, ms(least_ms), ms(rtt_ms));
        }
        delivery.product
    }

    #[test]
    fn the_window_keeps_what_a_long_path_delivers_without_a_queue() {
        assert_eq!(product(80, 80, 0), 800 * PACKET);
        assert_eq!(product(80, 160, 0), 800 * PACKET, "a queue is not counted");
        assert_eq!(product(1, 1, 0), 0, "a short path");
        assert!(product(80, 80, 60_000) < 2 * PACKET, "an old rate is forgotten");
    }

    #[test]
    fn only_rare_loss_on_a_long_path_without_a_queue_is_tolerated() {
        assert_eq!(passed_on(80, 85, 1000, PACKET), 0);
        assert_eq!(passed_on(80, 110, 1000, PACKET), 100, "a queue");
        assert_eq!(passed_on(1, 1, 1000, PACKET), 100, "a short path");
        assert_eq!(passed_on(80, 80, 1000, 0), 100, "an ECN mark");
        assert_eq!(passed_on(80, 80, 10_000, 20 * PACKET), 100, "a burst");
        assert!(passed_on(80, 80, 50, PACKET) > 90, "a policer that drops 2%");
    }
}
