//! Decides the size of a pool in a file: when it grows, when it gives space back, and how a sparse
//! one comes to own its blocks. Pure.

use std::collections::VecDeque;
use std::time::Duration;

use flocker_base::BootTime;

use super::POOL_MIN_BYTES;

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;
/// The pool grows before it has less free space than this. Servers such as Prometheus preallocate 512 MiB.
const MIN_FREE: u64 = 576 * MIB;
/// A smaller change is not worth a commit.
const MIN_STEP: u64 = 16 * MIB;
/// The most that one step relocates. The pool cannot grow meanwhile.
const MAX_RELOCATION: u64 = GIB;
/// Filling holes may use the system's margin, but leaves the disk this much.
const MIN_DISK_FREE: u64 = 64 * MIB;
/// Faster than any writer fills the page cache, in bytes per millisecond.
const MAX_WRITE_RATE: u64 = 10 * MIB;
/// The headroom includes a multiple of what was written in this time.
const BURST_WINDOW: Duration = Duration::from_secs(10);
/// How long a surplus lasts before it is given back.
const SURPLUS_DELAY: Duration = Duration::from_secs(45);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(3600);

/// The file system that holds the pool's file. All sizes are in bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Disk {
    pub(super) total: u64,
    pub(super) available: u64,
    /// Includes the blocks that only root may use.
    pub(super) free: u64,
    /// Its blocks are RAM, of which the pool reserves as little as it can.
    pub(super) is_memory: bool,
}

impl Disk {
    /// What the pool may still take: all but the system's margin.
    pub(super) fn spare(self) -> u64 {
        self.available.saturating_sub((self.total / 10).min(2 * GIB))
    }
}

/// A pool at one instant. All sizes are in bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Measurement {
    /// The length of the file.
    pub(super) limit: u64,
    /// The size of the file system, which occupies the start of the file.
    pub(super) size: u64,
    /// The disk blocks that the file owns.
    pub(super) backed: u64,
    /// What services can write, once the page cache has been written out.
    pub(super) free: u64,
    /// The total size of btrfs's chunks.
    pub(super) allocated: u64,
    /// Where the last chunk ends. Shrinking to here moves no data.
    pub(super) allocated_end: u64,
    pub(super) disk: Disk,
}

impl Measurement {
    const fn used(&self) -> u64 {
        self.size.saturating_sub(self.free)
    }

    /// The free space that the pool aims for.
    fn headroom(&self, burst: u64) -> u64 {
        let share = if self.disk.is_memory { 0 } else { self.disk.total / 10 };
        let least = share.clamp(MIN_FREE + 64 * MIB, 8 * GIB);
        // Some databases refuse writes on a file system that is 85% full.
        let wanted = least.max(self.used() / 2) + 4 * burst;
        let unused = (self.backed + self.disk.spare()).saturating_sub(self.used());
        wanted.min(unused / 2).max(least)
    }

    /// The size that leaves this much free. Metadata cannot use the free space in data chunks.
    fn size_for(&self, headroom: u64) -> u64 {
        (self.used() + headroom).max(self.allocated + (headroom / 4).min(GIB))
    }

    /// The largest size that the limit and the disk allow.
    fn ceiling(&self) -> u64 {
        self.limit.min(self.backed + self.disk.spare())
    }

    /// How soon the pool must be measured again, so that no writer uses up its headroom.
    pub(super) fn poll_interval(&self) -> Duration {
        let can_grow = self.ceiling() >= self.size + MIN_STEP;
        let millis = if can_grow { self.free / MAX_WRITE_RATE } else { u64::MAX };
        Duration::from_millis(millis.clamp(50, 1000))
    }

    fn shrink_towards(&self, size: u64) -> Step {
        let size = size.max(POOL_MIN_BYTES);
        let without_relocation = size.max(self.allocated_end);
        Step::Shrink(if without_relocation + MIN_STEP <= self.size {
            without_relocation.next_multiple_of(MIB)
        } else {
            size.max(self.size.saturating_sub(MAX_RELOCATION)).next_multiple_of(MIB)
        })
    }
}

/// The next change to a pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Grow(u64),
    Shrink(u64),
    /// Merges chunks that are mostly empty, so that the pool can shrink.
    Compact,
    /// Allocates the blocks that the file system offers and the file lacks.
    FillHoles,
}

/// What the decisions remember.
#[derive(Debug, Default)]
pub(super) struct Sizing {
    /// The used bytes during the burst window, oldest first.
    samples: VecDeque<(BootTime, u64)>,
    surplus_since: Option<BootTime>,
    /// When shrinking last failed, and how long it then waits.
    retry: Option<(BootTime, Duration)>,
}

impl Sizing {
    pub(super) fn next(&mut self, now: BootTime, pool: &Measurement) -> Option<Step> {
        let may_shrink = self.retry.is_none_or(|(failed, delay)| now >= failed + delay);
        if pool.backed < pool.size {
            return convert(pool, may_shrink);
        }
        let headroom = pool.headroom(self.burst(now, pool.used()));
        let wanted = pool.size_for(headroom);
        if pool.size < pool.size_for((headroom / 4 * 3).max(MIN_FREE)) {
            self.surplus_since = None;
            let size = wanted.min(pool.ceiling()) / MIB * MIB;
            return (size >= pool.size + MIN_STEP).then_some(Step::Grow(size));
        }
        let step = if pool.size > wanted + (headroom / 4).max(256 * MIB) {
            pool.shrink_towards(wanted)
        } else if pool.free > headroom + (headroom / 2).max(768 * MIB) {
            Step::Compact
        } else {
            self.surplus_since = None;
            self.retry = None;
            return None;
        };
        let has_lasted = now >= *self.surplus_since.get_or_insert(now) + SURPLUS_DELAY;
        (has_lasted && may_shrink).then_some(step)
    }

    /// Notes that shrinking or compacting failed, or gained nothing.
    pub(super) fn back_off(&mut self, now: BootTime) {
        let delay = self.retry.map_or(Duration::from_secs(10), |(_, delay)| delay * 2);
        self.retry = Some((now, delay.min(MAX_RETRY_DELAY)));
    }

    /// By how much the used space has risen lately.
    fn burst(&mut self, now: BootTime, used: u64) -> u64 {
        // Before old samples are dropped: a slow resize may have taken the whole window.
        let lowest = self.samples.iter().map(|(_, used)| *used).min().unwrap_or(used);
        self.samples.retain(|(at, _)| now < *at + BURST_WINDOW);
        self.samples.push_back((now, used));
        used.saturating_sub(lowest)
    }
}

/// The next step for a pool that offers more than it owns. `None` if the disk is too full for any.
fn convert(pool: &Measurement, may_shrink: bool) -> Option<Step> {
    // A pool that worked must not come out of the conversion without free space.
    let least = pool.used() + POOL_MIN_BYTES;
    let wanted = pool.size_for(pool.headroom(0)).min(pool.ceiling()).max(least);
    let holes = pool.size - pool.backed;
    let affordable = pool.disk.free.saturating_sub(MIN_DISK_FREE);
    // Relocation writes into holes, so the disk must have room for the chunks that it moves.
    let should_relocate =
        holes > pool.disk.spare() && affordable >= pool.used().min(2 * MAX_RELOCATION);
    let smallest = if should_relocate { wanted } else { wanted.max(pool.allocated_end) };
    if may_shrink && smallest + MIN_STEP <= pool.size {
        return Some(pool.shrink_towards(wanted));
    }
    (holes <= affordable).then_some(Step::FillHoles)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A pool on a disk of 20,000 MiB, whose margin and least headroom are 2,000 MiB.
    const fn pool(size: u64, used: u64, disk_free: u64) -> Measurement {
        Measurement {
            limit: 12_000 * MIB,
            size: size * MIB,
            backed: size * MIB,
            free: (size - used) * MIB,
            allocated: used * MIB,
            allocated_end: used * MIB,
            disk: Disk {
                total: 20_000 * MIB,
                available: disk_free * MIB,
                free: disk_free * MIB,
                is_memory: false,
            },
        }
    }

    const fn at(seconds: u64) -> BootTime {
        BootTime::from_millis(seconds * 1000)
    }

    fn first_step(pool: Measurement) -> Option<Step> {
        Sizing::default().next(at(0), &pool)
    }

    #[test]
    fn a_pool_grows_ahead_of_need_up_to_its_limit_and_the_margin() {
        for (pool, size) in [
            (pool(256, 100, 16_000), Some(2100)),
            (pool(2100, 500, 14_000), None),
            (pool(2100, 700, 14_000), Some(2700)),
            (pool(8000, 6000, 10_000), Some(9000)),
            (pool(11_500, 11_000, 8000), Some(12_000)),
            (pool(2100, 2000, 2300), Some(2400)),
            (pool(2100, 2100, 2000), None),
            (Measurement { allocated: 2100 * MIB, ..pool(2100, 100, 14_000) }, Some(2600)),
        ] {
            assert_eq!(first_step(pool), size.map(|size| Step::Grow(size * MIB)), "{pool:?}");
        }
    }

    #[test]
    fn a_pool_with_the_least_headroom_keeps_room_for_a_preallocation() {
        let mut small = pool(1000, 440, 14_000);
        small.disk.is_memory = true;
        assert_eq!(first_step(small), Some(Step::Grow(1080 * MIB)));
    }

    #[test]
    fn a_fast_writer_gets_more_headroom() {
        let mut sizing = Sizing::default();
        assert_eq!(sizing.next(at(0), &pool(2100, 100, 14_000)), None);
        assert_eq!(sizing.next(at(1), &pool(2100, 500, 14_000)), Some(Step::Grow(4100 * MIB)));
    }

    #[test]
    fn a_lasting_surplus_is_given_back_in_bounded_steps() {
        let mut sizing = Sizing::default();
        let emptied = pool(9000, 100, 7000);
        assert_eq!(sizing.next(at(0), &emptied), None);
        assert_eq!(sizing.next(at(45), &emptied), Some(Step::Shrink(2100 * MIB)));
        let at_the_end = Measurement { allocated_end: emptied.size, ..emptied };
        assert_eq!(sizing.next(at(46), &at_the_end), Some(Step::Shrink(9000 * MIB - GIB)));
        let scattered = Measurement { allocated: 8400 * MIB, ..at_the_end };
        assert_eq!(sizing.next(at(47), &scattered), Some(Step::Compact));
        sizing.back_off(at(47));
        assert_eq!(sizing.next(at(56), &scattered), None);
        assert_eq!(sizing.next(at(57), &scattered), Some(Step::Compact));
    }

    #[test]
    fn a_full_disk_does_not_take_the_headroom() {
        let mut sizing = Sizing::default();
        for seconds in [0, 3600] {
            assert_eq!(sizing.next(at(seconds), &pool(2100, 100, 0)), None);
        }
    }

    #[test]
    fn a_sparse_pool_shrinks_to_what_the_disk_can_back_and_never_fills_it() {
        let sparse = |size, free| Measurement { backed: 1000 * MIB, ..pool(size, 1000, free) };
        assert_eq!(first_step(sparse(12_000, 15_000)), Some(Step::Shrink(3000 * MIB)));
        assert_eq!(first_step(sparse(3000, 15_000)), Some(Step::FillHoles));
        assert_eq!(first_step(sparse(12_000, 500)), Some(Step::Shrink(1256 * MIB)));
        assert_eq!(first_step(sparse(1256, 500)), Some(Step::FillHoles));
        assert_eq!(first_step(sparse(1256, 300)), None);
        let scattered = |free| Measurement { allocated_end: 9000 * MIB, ..sparse(9000, free) };
        assert_eq!(first_step(scattered(12_000)), Some(Step::FillHoles));
        assert_eq!(first_step(scattered(8100)), Some(Step::Shrink(9000 * MIB - GIB)));
        assert_eq!(first_step(scattered(500)), None);
    }
}
