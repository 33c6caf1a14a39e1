//! Chooses the compression level of a stream from measured times and sizes. It compresses nothing
//! itself.

use std::time::Duration;

/// zstd's levels, from none to the highest that is worth its time on a slow link.
const LEVELS: [Option<i32>; 6] = [None, Some(-3), Some(1), Some(3), Some(6), Some(10)];
/// The level that a stream begins with.
const FIRST: usize = 2;
/// Content after which the effort is judged.
const WINDOW: u64 = 1024 * 1024;
/// Content sent as it is after some that hardly shrank; it doubles up to the second.
const PAUSE: (u64, u64) = (8 * 1024 * 1024, 512 * 1024 * 1024);

/// One stream's effort.
#[derive(Clone, Debug)]
pub(crate) struct CompressionLevel {
    step: usize,
    raw: u64,
    packed: u64,
    working: Duration,
    waiting: Duration,
    /// Content that is still sent as it is, and how much it was the last time.
    pause: u64,
    last_pause: u64,
}

/// What became of a piece of content.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Spent {
    /// Its length, and that of what was sent.
    pub(crate) raw: usize,
    pub(crate) packed: usize,
    /// Time that it took to read and compress it.
    pub(crate) working: Duration,
    /// Time for which the link was not ready to take it.
    pub(crate) waiting: Duration,
}

impl CompressionLevel {
    pub(crate) const fn new() -> Self {
        Self {
            step: FIRST,
            raw: 0,
            packed: 0,
            working: Duration::ZERO,
            waiting: Duration::ZERO,
            pause: 0,
            last_pause: 0,
        }
    }

    /// The level for the next piece; `None`: it goes as it is.
    pub(crate) const fn level(&self) -> Option<i32> {
        if self.pause > 0 { None } else { LEVELS[self.step] }
    }

    /// Learns from a piece.
    pub(crate) fn learn(&mut self, spent: Spent) {
        let raw = spent.raw as u64;
        if self.pause > 0 {
            self.pause = self.pause.saturating_sub(raw);
            return;
        }
        self.raw += raw;
        self.packed += spent.packed as u64;
        self.working += spent.working;
        self.waiting += spent.waiting;
        let compressed = LEVELS[self.step].is_some();
        // What does not shrink is seen early.
        if compressed && self.raw >= WINDOW / 4 && self.packed > self.raw - self.raw / 16 {
            self.last_pause = (self.last_pause * 2).clamp(PAUSE.0, PAUSE.1);
            self.pause = self.last_pause;
            self.begin_anew();
        } else if self.raw >= WINDOW {
            if compressed {
                self.last_pause = 0;
            }
            let all = self.working + self.waiting;
            if self.waiting > all / 4 {
                self.step = (self.step + 1).min(LEVELS.len() - 1);
            } else if self.waiting < all / 20 {
                self.step = self.step.saturating_sub(1);
            }
            self.begin_anew();
        }
    }

    const fn begin_anew(&mut self) {
        (self.raw, self.packed) = (0, 0);
        (self.working, self.waiting) = (Duration::ZERO, Duration::ZERO);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PIECE: usize = 128 * 1024;

    /// A machine that compresses so many MB/s at each level, and a link. Answers the levels used
    /// for the last pieces and the rate of content, in MB/s, over them.
    fn run(compress: [f64; 6], percent: [usize; 6], link: f64) -> (Vec<Option<i32>>, f64) {
        let mut effort = CompressionLevel::new();
        let (mut levels, mut time) = (Vec::new(), 0.0);
        for round in 0..800 {
            let level = effort.level();
            let at = LEVELS.iter().position(|known| *known == level).expect("a level");
            let megabytes = PIECE as f64 / 1e6;
            let working = megabytes / compress[at];
            let packed = PIECE * percent[at] / 100;
            let sending = packed as f64 / 1e6 / link;
            let waiting = (sending - working).max(0.0);
            effort.learn(Spent {
                raw: PIECE,
                packed,
                working: Duration::from_secs_f64(working),
                waiting: Duration::from_secs_f64(waiting),
            });
            if round >= 400 {
                levels.push(level);
                time += working + waiting;
            }
        }
        (levels, 400.0 * PIECE as f64 / 1e6 / time)
    }

    const MACHINE: [f64; 6] = [2000.0, 700.0, 400.0, 200.0, 80.0, 30.0];
    const TEXT: [usize; 6] = [100, 50, 40, 35, 32, 30];

    #[test]
    fn a_slow_link_gets_more_effort_and_a_fast_one_none() {
        let (levels, rate) = run(MACHINE, TEXT, 5.0);
        assert!(levels.iter().all(|level| level >= &Some(6)), "{levels:?}");
        assert!(rate > 15.0, "three times the link: {rate}");
        let (_, rate) = run(MACHINE, TEXT, 100.0);
        assert!(rate > 190.0, "twice the link: {rate}");
        let (levels, rate) = run(MACHINE, TEXT, 3000.0);
        assert!(levels.iter().all(Option::is_none), "{levels:?}");
        assert!(rate > 1900.0, "{rate}");
    }

    #[test]
    fn what_hardly_shrinks_is_tried_seldom() {
        let (levels, _) = run(MACHINE, [100; 6], 5.0);
        let tried = levels.iter().filter(|level| level.is_some()).count();
        assert!(tried < 20, "{tried} of 400 pieces");
    }
}
