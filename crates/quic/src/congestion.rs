//! CUBIC with a floor under its window on long paths.
//!
//! CUBIC takes every loss for congestion and recovers slowly, so a path of 80 ms that loses one packet in a thousand
//! carries less than 1 MiB/s. As in BBR, the floor follows the rate that the path delivers instead, and yields only to a
//! queue, heavy loss or an ECN mark. quinn's own BBR is no alternative: its estimate of the bandwidth never falls.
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
/// A round trip is congested if it loses more than one byte in so many.
const LOSS_RATIO: u64 = 50;
/// What any round trip may lose: three datagrams on Ethernet.
const MIN_ALLOWANCE: u64 = 4500;
/// The round trips after a congested one in which the floor does not probe for more bandwidth.
const HOLD_ROUNDS: u8 = 8;
/// The most that the window grows in one round trip: 546 of the smallest datagrams.
const MAX_GROWTH: u64 = 640 << 10;

/// What happened in one round trip.
#[derive(Clone, Copy, Debug, Default)]
struct Round {
    delivered: u64,
    lost: u64,
    is_marked: bool,
    /// Whether the sender ran out of data, so that the path may carry more than it delivered.
    is_app_limited: bool,
}

/// The least window on a long path. Pure.
#[derive(Clone, Copy, Debug, Default)]
struct Floor {
    window: u64,
    hold: u8,
}

impl Floor {
    /// `product` is the round's delivery rate times the least round trip: the window that would leave no queue.
    fn after(self, round: Round, product: u64) -> Self {
        let Self { window, hold } = self;
        if round.is_marked || round.lost > (round.delivered / LOSS_RATIO).max(MIN_ALLOWANCE) {
            return Self { window: product.max(window * 7 / 10), hold: HOLD_ROUNDS };
        }
        // This leaves a queue of half the least round trip.
        let target = product + product / 2;
        let base = window.max(product);
        let window = if target < window {
            if round.is_app_limited { window } else { target.max(window * 7 / 8) }
        } else if hold > 0 {
            base
        } else {
            target.min(base + (base / 4).min(MAX_GROWTH))
        };
        Self { window, hold: hold.saturating_sub(1) }
    }
}

pub(crate) struct Factory(pub(crate) Arc<CubicConfig>);

impl ControllerFactory for Factory {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        Box::new(FlooredCubic {
            cubic: Arc::clone(&self.0).build(now, mtu),
            floor: Floor::default(),
            round: Round::default(),
            round_start: now,
        })
    }
}

struct FlooredCubic {
    cubic: Box<dyn Controller>,
    floor: Floor,
    round: Round,
    round_start: Instant,
}

impl Controller for FlooredCubic {
    fn on_ack(
        &mut self,
        now: Instant,
        sent: Instant,
        bytes: u64,
        app_limited: bool,
        rtt: &RttEstimator,
    ) {
        self.round.delivered += bytes;
        self.round.is_app_limited |= app_limited;
        // A round trip ends when a packet that was sent in it is acknowledged.
        if sent > self.round_start {
            let elapsed = now.saturating_duration_since(self.round_start).max(rtt.min());
            let round = std::mem::take(&mut self.round);
            self.round_start = now;
            self.floor = if rtt.min() < LONG_PATH {
                Floor::default()
            } else {
                let product =
                    u128::from(round.delivered) * rtt.min().as_nanos() / elapsed.as_nanos();
                self.floor.after(round, product.try_into().unwrap_or(0))
            };
        }
        // quinn's CUBIC counts bytes only in slow start.
        let growth = bytes * MAX_GROWTH / self.cubic.window().max(MAX_GROWTH);
        self.cubic.on_ack(now, sent, growth, app_limited, rtt);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_persistent: bool, lost: u64) {
        self.round.lost += lost;
        // quinn reports an ECN mark as a loss of no bytes.
        self.round.is_marked |= lost == 0;
        if is_persistent {
            (self.floor, self.round) = Default::default();
        }
        self.cubic.on_congestion_event(now, sent, is_persistent, lost);
    }

    fn on_mtu_update(&mut self, mtu: u16) {
        self.cubic.on_mtu_update(mtu);
    }

    fn window(&self) -> u64 {
        self.cubic.window().max(self.floor.window)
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

    const MIB: u64 = 1 << 20;
    const CLEAN: Round = Round { delivered: MIB, lost: 0, is_marked: false, is_app_limited: false };

    /// The floor after so many such rounds on a path that holds `capacity` without a queue.
    fn floor(from: u64, rounds: usize, round: Round, capacity: u64) -> u64 {
        let next = |floor: Floor, _| floor.after(round, floor.window.min(capacity));
        (0..rounds).fold(Floor { window: from, hold: 0 }, next).window
    }

    #[test]
    fn the_floor_settles_at_a_queue_of_half_the_round_trip() {
        assert_eq!(floor(MIB / 8, 20, CLEAN, MIB), MIB * 3 / 2);
        assert_eq!(floor(8 * MIB, 20, CLEAN, MIB), MIB * 3 / 2, "the bandwidth fell");
        assert_eq!(floor(MIB / 8, 20, Round { lost: MIB / 100, ..CLEAN }, MIB), MIB * 3 / 2);
        assert_eq!(floor(8 * MIB, 1, CLEAN, 99 * MIB), 8 * MIB + MAX_GROWTH);
    }

    #[test]
    fn heavy_loss_and_ecn_marks_leave_no_queue_and_suspend_probing() {
        for round in [Round { lost: MIB / 20, ..CLEAN }, Round { is_marked: true, ..CLEAN }] {
            assert_eq!(floor(2 * MIB, 2, round, MIB), MIB);
            let held = Floor::default().after(round, MIB);
            assert_eq!(held.after(CLEAN, MIB).window, MIB);
        }
    }

    #[test]
    fn a_sender_without_data_keeps_its_floor() {
        assert_eq!(floor(MIB, 20, Round { is_app_limited: true, ..CLEAN }, 1000), MIB);
    }
}
