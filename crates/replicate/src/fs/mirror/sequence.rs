//! Finds what is new in a log that is written in sequence, without reading the rest of it. Pure.
//!
//! A file is a header, which is always compared, and a ring of pieces. What its one writer has added since the last
//! pass is a run of pieces that adjoins the run which that pass copied. The position is never just trusted: unless
//! a pass finds what has changed the file's time, at that position or in the header, the whole file is compared.

use std::collections::BTreeSet;
use std::io;

/// So many equal pieces in a row end a run. That is more than any database page, or any padding that a server
/// writes ahead.
const QUIET_PIECES: u64 = 4;

/// Whether the file is a segment of PostgreSQL's log or a part of InnoDB's. Each has one writer at a time, and each
/// page or record holds its position, so it differs from what it overwrites.
pub(super) fn is_sequential(name: &[u8]) -> bool {
    let is_numbered = |prefix: &[u8]| {
        name.strip_prefix(prefix).is_some_and(|number| number.iter().all(u8::is_ascii_digit))
    };
    let is_segment = name.len() == 24 && name.iter().all(u8::is_ascii_hexdigit);
    is_segment || is_numbered(b"ib_logfile") || is_numbered(b"#ib_redo")
}

/// Consecutive pieces of the ring. Place 0 of the ring is piece 1 of the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Run {
    first: u64,
    len: u64,
    /// Whether the writer has been seen to go on from an earlier run. Else this may be what a pass has left behind.
    is_confirmed: bool,
}

impl Run {
    /// The run that these changed pieces of a file form. `None` if they form several, or go all the way round.
    pub(super) fn of(changed: &BTreeSet<u64>, pieces: u64) -> Option<Self> {
        let ring = pieces.checked_sub(1)?;
        let places: Vec<u64> = changed.range(1..).map(|piece| piece - 1).collect();
        let following = places.iter().copied().skip(1).chain([places.first()? + ring]);
        let mut gaps = places
            .iter()
            .zip(following)
            .map(|(place, next)| (next % ring, next - place - 1))
            .filter(|(_, gap)| *gap >= QUIET_PIECES);
        let (first, gap) = gaps.next()?;
        gaps.next().is_none().then_some(Self { first, len: ring - gap, is_confirmed: false })
    }

    /// Has `copy` compare the header, this run and what adjoins it. `copy` returns whether the piece differed.
    /// `may_be_current` says that the last pass ran into a write, which it may have copied.
    /// Returns the next run, or `None` if the rest of the file must be compared too.
    pub(super) fn follow(
        self,
        pieces: u64,
        may_be_current: bool,
        mut copy: impl FnMut(u64) -> io::Result<bool>,
    ) -> io::Result<Option<Self>> {
        let is_explained = copy(0)? || may_be_current;
        let ring = pieces - 1;
        // Places are counted from one lap earlier, so that going back does not pass zero.
        let start = self.first + ring;
        let last = start + self.len - 1;
        let mut oldest = None;
        let mut newest = None;
        // The last pass may have met a write halfway, so its pieces are compared again.
        let mut high = start;
        while high <= newest.unwrap_or(last).max(last) + QUIET_PIECES && high - start < ring {
            if copy(high % ring + 1)? {
                oldest.get_or_insert(high);
                newest = Some(high);
            }
            high += 1;
        }
        // The writer may have overtaken the last pass, which then missed what lies before its run.
        let mut low = start;
        while low + QUIET_PIECES > oldest.unwrap_or(start).min(start) && high - low < ring {
            low -= 1;
            if copy(low % ring + 1)? {
                oldest = Some(low);
            }
        }
        let newest = newest
            .filter(|newest| *newest >= last)
            .or((self.is_confirmed && is_explained).then_some(last))
            .filter(|_| high - low < ring);
        let first = oldest.unwrap_or(last).min(last);
        Ok(newest.map(|newest| Self {
            first: first % ring,
            len: newest - first + 1,
            is_confirmed: true,
        }))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const PIECES: u64 = 100;

    /// A circular log and its copy. Each piece holds the number of its last write.
    struct Ring {
        log: Vec<u64>,
        copy: Vec<u64>,
        position: usize,
        writes: u64,
        run: Option<Run>,
        compared: u64,
    }

    impl Ring {
        fn new(position: usize) -> Self {
            let log = vec![0; usize::try_from(PIECES).unwrap()];
            Self { copy: log.clone(), log, position, writes: 0, run: None, compared: 0 }
        }

        /// Adds to the current piece, and fills `pieces - 1` more.
        fn write(&mut self, pieces: usize) {
            for step in 0..pieces {
                self.position = (self.position + step.min(1)) % self.log.len();
                self.writes += 1;
                self.log[self.position] = self.writes;
            }
        }

        /// One pass, as a mirror makes it. After so many comparisons, so many pieces are written.
        fn pass(&mut self, (after, pieces): (u64, usize)) {
            let last = self.run;
            let mut changed = BTreeSet::new();
            self.compared = 0;
            let mut copy = |piece: u64| {
                if self.compared == after {
                    self.write(pieces);
                }
                self.compared += 1;
                let at = usize::try_from(piece).unwrap();
                let differs = std::mem::replace(&mut self.copy[at], self.log[at]) != self.log[at];
                changed.extend(differs.then_some(piece));
                Ok(differs)
            };
            let mut run = last.and_then(|run| run.follow(PIECES, true, &mut copy).unwrap());
            if run.is_none() {
                (0..PIECES).try_for_each(|piece| copy(piece).map(drop)).unwrap();
                let has_moved = changed.range(1..).next().is_some();
                run = if has_moved { Run::of(&changed, PIECES) } else { last };
            }
            self.run = run;
        }
    }

    fn amount() -> impl Strategy<Value = usize> {
        prop_oneof![4 => 0..4_usize, 2 => 0..30_usize, 1 => 0..220_usize]
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 2000, ..ProptestConfig::default() })]

        #[test]
        fn a_pass_while_nothing_writes_leaves_the_copy_equal(
            position in 0..100_usize,
            passes in prop::collection::vec((amount(), 0..110_u64, amount()), 1..12),
        ) {
            let mut ring = Ring::new(position);
            for (before, after, during) in passes {
                ring.write(before);
                ring.pass((after, during));
                if during == 0 {
                    prop_assert_eq!(&ring.log, &ring.copy);
                }
            }
        }
    }

    #[test]
    fn a_pass_compares_little_more_than_was_written_lap_after_lap() {
        let mut ring = Ring::new(50);
        ring.write(3);
        ring.pass((0, 0));
        for _ in 0..200 {
            ring.write(3);
            ring.pass((0, 0));
            assert_eq!(ring.log, ring.copy);
            assert!(ring.compared < 20, "{} pieces at {}", ring.compared, ring.position);
        }
    }

    #[test]
    fn a_pass_that_finds_nothing_is_complete_only_if_the_last_one_ran_into_a_write() {
        let run = Run { first: 50, len: 1, is_confirmed: true };
        let follow = |run: Run, may_be_current| run.follow(PIECES, may_be_current, |_| Ok(false));
        assert_eq!(follow(run, true).unwrap(), Some(run));
        assert_eq!(follow(run, false).unwrap(), None);
        assert_eq!(follow(Run { is_confirmed: false, ..run }, true).unwrap(), None);
    }

    #[test]
    fn only_known_logs_are_followed() {
        for name in ["0000000100000000000000AF", "ib_logfile0", "ib_logfile101", "#ib_redo7"] {
            assert!(is_sequential(name.as_bytes()), "{name}");
        }
        for name in ["00000002.history", "#ib_redo7_tmp", "WiredTigerLog.0000000001", "ibdata1"] {
            assert!(!is_sequential(name.as_bytes()), "{name}");
        }
    }
}
