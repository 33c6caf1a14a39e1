//! Clocks. Leases run on [`BootTime`], which counts suspend and which nobody slews; wall time is for
//! people, for certificates and for hybrid clocks only.

use std::fmt;
use std::ops::{Add, Sub};
use std::sync::Mutex;
#[cfg(target_os = "linux")]
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, SystemTime};

use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

use crate::sync::locked;

/// An instant by this machine's own oscillator since it was booted, suspend included. All processes
/// of the machine agree on it to a microsecond or so. Meaningless on any other machine and after a
/// reboot, and no reading of any one clock of the kernel's: see [`SystemClock`].
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct BootTime(Duration);

impl BootTime {
    /// The instant of the boot.
    pub const ZERO: Self = Self(Duration::ZERO);
    /// Later than every instant that occurs: a deadline that never comes.
    pub const NEVER: Self = Self(Duration::MAX);

    /// The instant this long after the boot.
    #[must_use]
    pub const fn from_duration(since_boot: Duration) -> Self {
        Self(since_boot)
    }

    /// The instant this many milliseconds after the boot.
    #[must_use]
    pub const fn from_millis(millis: u64) -> Self {
        Self(Duration::from_millis(millis))
    }

    /// Time since the boot.
    #[must_use]
    pub const fn since_boot(self) -> Duration {
        self.0
    }

    /// How long ago `earlier` was; zero if it lies ahead.
    #[must_use]
    pub const fn saturating_since(self, earlier: Self) -> Duration {
        self.0.saturating_sub(earlier.0)
    }

    /// The instant `span` before this one, at the earliest the boot.
    #[must_use]
    pub const fn saturating_sub(self, span: Duration) -> Self {
        Self(self.0.saturating_sub(span))
    }
}

impl Add<Duration> for BootTime {
    type Output = Self;

    fn add(self, span: Duration) -> Self {
        Self(self.0.saturating_add(span))
    }
}

impl Sub for BootTime {
    type Output = Duration;

    fn sub(self, earlier: Self) -> Duration {
        self.saturating_since(earlier)
    }
}

/// Milliseconds since the Unix epoch by this machine's wall clock, which may be wrong and may
/// jump.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(transparent)]
pub struct WallTime(u64);

impl WallTime {
    /// The wall time this many milliseconds after the Unix epoch.
    #[must_use]
    pub const fn from_millis(millis: u64) -> Self {
        Self(millis)
    }

    /// Milliseconds since the Unix epoch.
    #[must_use]
    pub const fn as_millis(self) -> u64 {
        self.0
    }

    /// How long ago `earlier` was; zero if it lies ahead.
    #[must_use]
    pub const fn saturating_since(self, earlier: Self) -> Duration {
        Duration::from_millis(self.0.saturating_sub(earlier.0))
    }
}

impl Add<Duration> for WallTime {
    type Output = Self;

    fn add(self, span: Duration) -> Self {
        Self(self.0.saturating_add(u64::try_from(span.as_millis()).unwrap_or(u64::MAX)))
    }
}

/// Where time comes from. Cores never read it; shells pass its readings in.
pub trait Clock: Send + Sync + fmt::Debug {
    /// Now, by the clock that leases run on.
    fn boot(&self) -> BootTime;
    /// Now, by the wall clock.
    fn wall(&self) -> WallTime;
}

/// The machine's own clocks.
///
/// Whoever sets the time slews `CLOCK_MONOTONIC` and `CLOCK_BOOTTIME` by up to a tenth (chrony by a
/// twelfth unless told otherwise), so two machines may differ by a fifth in how long a second is. Leases run on
/// `CLOCK_MONOTONIC_RAW`, which follows the oscillator alone. It stands still in suspend, so the time
/// spent there is added: what `CLOCK_BOOTTIME` is ahead of `CLOCK_MONOTONIC`, for those two are
/// slewed as one.
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemClock;

impl Clock for SystemClock {
    /// Never goes back within a process.
    #[cfg(target_os = "linux")]
    fn boot(&self) -> BootTime {
        static SUSPENDED: Suspended = Suspended::new();
        // In this order, a suspend between the two is counted. In the other it would not be, and the
        // reading would lie in the past by as much.
        let awake = nanos(ClockId::MonotonicRaw);
        let suspended = SUSPENDED.learn(|| {
            let boot = nanos(ClockId::Boottime);
            boot - nanos(ClockId::Monotonic)
        });
        BootTime(Duration::from_nanos(u64::try_from(awake + suspended).unwrap_or_default()))
    }

    /// On macOS this clock counts suspend. No lease runs there.
    #[cfg(not(target_os = "linux"))]
    fn boot(&self) -> BootTime {
        BootTime(Duration::from_nanos(u64::try_from(nanos(ClockId::Monotonic)).unwrap_or_default()))
    }

    /// Read through libc, as everything else in the process reads it, so that a test that shifts
    /// libc's clock shifts this one with it.
    #[expect(clippy::disallowed_methods, reason = "this is the clock that others are to take")]
    fn wall(&self) -> WallTime {
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        WallTime(u64::try_from(now.as_millis()).unwrap_or(u64::MAX))
    }
}

/// A clock of the kernel's that starts at the boot: 63 bits of nanoseconds are 292 years.
fn nanos(clock: ClockId) -> i64 {
    let time = clock_gettime(clock);
    time.tv_sec * 1_000_000_000 + time.tv_nsec
}

/// How long the machine was suspended since its boot, in nanoseconds, as far as is known. It changes
/// in suspend alone. Each look reads two clocks one after the other, and what passes between the
/// readings makes it too little by that, never too much: the most ever seen is the truth, or next to it.
#[cfg(target_os = "linux")]
#[derive(Debug)]
struct Suspended(AtomicI64);

#[cfg(target_os = "linux")]
impl Suspended {
    /// Two looks that differ by less are as good as one.
    const SURE: i64 = 1_000;

    const fn new() -> Self {
        Self(AtomicI64::new(i64::MIN))
    }

    /// Looks once, and again as long as that shows more: then the machine was suspended, or this thread
    /// was interrupted between the readings before.
    fn learn(&self, mut look: impl FnMut() -> i64) -> i64 {
        loop {
            let seen = look();
            let known = self.0.load(Ordering::Relaxed);
            if seen <= known {
                return known;
            }
            let known = self.0.fetch_max(seen, Ordering::Relaxed);
            if seen <= known.saturating_add(Self::SURE) {
                return seen.max(known);
            }
        }
    }
}

/// How long to sleep in order not to be late for what is this far ahead. Timers run on clocks that are
/// slewed, a second of theirs being up to 1.11 true ones; who sleeps for less wakes early, looks, and
/// sleeps again.
#[must_use]
pub fn nap(ahead: Duration) -> Duration {
    let early = ahead / 8;
    if early < Duration::from_millis(1) { ahead } else { ahead - early }
}

/// A clock that moves only when told to, for tests and simulations.
#[derive(Debug)]
pub struct ManualClock {
    now: Mutex<(BootTime, WallTime)>,
}

impl ManualClock {
    /// A clock that stands at these readings.
    #[must_use]
    pub const fn new(boot: BootTime, wall: WallTime) -> Self {
        Self { now: Mutex::new((boot, wall)) }
    }

    /// Moves both clocks forward.
    pub fn advance(&self, span: Duration) {
        let mut now = locked(&self.now);
        *now = (now.0 + span, now.1 + span);
    }

    fn read(&self) -> (BootTime, WallTime) {
        *locked(&self.now)
    }
}

impl Clock for ManualClock {
    fn boot(&self) -> BootTime {
        self.read().0
    }

    fn wall(&self) -> WallTime {
        self.read().1
    }
}

/// A duration in whole milliseconds, saturating.
#[must_use]
pub fn millis(span: Duration) -> u64 {
    u64::try_from(span.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_system_clock_moves_forward() {
        let first = SystemClock.boot();
        assert!(first > BootTime::ZERO);
        assert!(SystemClock.boot() >= first);
        assert!(SystemClock.wall() > WallTime::from_millis(1_600_000_000_000));
    }

    /// Machines that were never suspended are the rule: there it is `CLOCK_MONOTONIC_RAW` itself.
    #[test]
    fn the_system_clock_counts_awake_and_suspended_time_and_never_goes_back() {
        let read = || {
            let suspended = nanos(ClockId::Boottime) - nanos(ClockId::Monotonic);
            BootTime(Duration::from_nanos(
                u64::try_from(nanos(ClockId::MonotonicRaw) + suspended).expect("after the boot"),
            ))
        };
        let mut last = SystemClock.boot();
        let mut apart: Vec<Duration> = Vec::new();
        for _ in 0..10_000 {
            let (before, now, after) = (read(), SystemClock.boot(), read());
            assert!(now >= last, "{now:?} after {last:?}");
            last = now;
            apart.push(before.saturating_since(now).max(now.saturating_since(after)));
        }
        // Not each: a busy machine interrupts between the readings.
        apart.sort_unstable();
        assert!(apart[apart.len() / 2] < Duration::from_micros(10), "{:?}", apart.last());
    }

    #[test]
    fn the_time_suspended_is_the_most_that_was_seen() {
        let suspended = Suspended::new();
        let looks = |shown: &[i64]| {
            let mut shown = shown.iter().copied();
            let learned = suspended.learn(|| shown.next().expect("it looked too often"));
            assert_eq!(shown.next(), None, "it looked too seldom");
            learned
        };
        // Interrupted between the readings at first, it looks until it sees no more.
        assert_eq!(looks(&[-90_000, -40_000, -30, -45]), -30);
        assert_eq!(looks(&[-25]), -25);
        assert_eq!(looks(&[-70_000]), -25);
        // An hour in suspend, and an interruption right after it.
        let hour = 3_600_000_000_000;
        assert_eq!(looks(&[hour - 5_000_000, hour - 20, hour - 50]), hour - 20);
    }

    #[test]
    fn a_sleeper_is_in_time_however_slow_its_timer() {
        for millis in [0, 1, 7, 8, 500, 3_000, 600_000] {
            let whole = Duration::from_millis(millis);
            let (mut ahead, mut naps) = (whole, 0);
            while !ahead.is_zero() && naps < 20 {
                let slept = nap(ahead).mul_f64(1.11);
                let late = slept.saturating_sub(ahead);
                assert!(late < Duration::from_millis(1), "{late:?} late for {whole:?}");
                (ahead, naps) = (ahead.saturating_sub(slept), naps + 1);
            }
            assert!(naps <= 8, "{naps} naps for {whole:?}");
        }
    }

    #[test]
    fn arithmetic_saturates_at_both_ends() {
        assert_eq!(BootTime::NEVER + Duration::from_secs(1), BootTime::NEVER);
        assert_eq!(BootTime::ZERO - BootTime::from_millis(5), Duration::ZERO);
        assert_eq!(BootTime::from_millis(1).saturating_sub(Duration::MAX), BootTime::ZERO);
    }

    #[test]
    fn a_manual_clock_stands_still_until_moved() {
        let clock = ManualClock::new(BootTime::from_millis(10), WallTime::from_millis(20));
        assert_eq!(clock.boot(), BootTime::from_millis(10));
        clock.advance(Duration::from_millis(5));
        assert_eq!(
            (clock.boot(), clock.wall()),
            (BootTime::from_millis(15), WallTime::from_millis(25))
        );
    }
}
