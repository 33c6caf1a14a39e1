//! Decides when a server is asked to save, and knows how old its files are. Pure.
//!
//! Each save writes all data again, which every replica then receives and keeps. So the pause between saves grows
//! with the server's size, and with the processor time that a save takes. Neither depends on the machine's load.

use std::time::Duration;

use flocker_base::BootTime;

/// The pause is this multiple of a save's processor time, so saving takes at most 4% of one core.
const PAUSE_PER_CPU_TIME: u32 = 25;
/// How much of the server's memory is saved for each second of the pause.
const BYTES_PER_SECOND: u64 = 5 << 20;
/// By default a server refuses writes from a failed save until one succeeds.
const MAX_PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(10);

/// What `INFO` says.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct State {
    pub(super) has_changes: bool,
    /// It writes its data to its file, or to one of its own replicas.
    pub(super) is_saving: bool,
    pub(super) has_failed: bool,
    /// When its last successful save ended, in seconds of its own clock.
    pub(super) last_save: u64,
    /// How long ago that save began, at most.
    pub(super) age: Duration,
    pub(super) memory_bytes: u64,
    /// The processor time of all its children that have exited.
    pub(super) children_cpu: Duration,
    /// How long its last fork has blocked it.
    pub(super) fork: Duration,
}

#[derive(Clone, Copy, Debug)]
struct Known {
    state: State,
    /// The last instant at which the files had everything.
    complete_at: BootTime,
    /// The last instant at which no save was in progress. A save that ends later began later.
    idle_at: BootTime,
    /// When the last save began, whether or not it succeeded.
    attempted_at: BootTime,
    /// The processor time of the last save.
    cost: Duration,
    is_waiting: bool,
}

#[derive(Debug, Default)]
pub(super) struct Pace(Option<Known>);

impl Pace {
    /// Takes the answer to a question that was asked at this time. Returns whether a requested save has succeeded.
    pub(super) fn observe(&mut self, asked: BootTime, state: State) -> bool {
        let saved_at = asked.saturating_sub(state.age);
        let known = self.0.get_or_insert(Known {
            state,
            complete_at: saved_at,
            idle_at: saved_at,
            attempted_at: saved_at,
            cost: Duration::ZERO,
            is_waiting: false,
        });
        let has_ended = known.is_waiting && !state.is_saving;
        // Two saves within one second have the same time.
        let has_saved =
            state.last_save != known.state.last_save || (has_ended && !state.has_failed);
        let is_fulfilled = known.is_waiting && has_saved;
        if has_saved {
            known.complete_at = known.complete_at.max(known.idle_at);
            known.attempted_at = known.attempted_at.max(known.idle_at);
            known.cost = state.children_cpu.saturating_sub(known.state.children_cpu) + state.fork;
        }
        if !state.has_changes {
            known.complete_at = asked;
        }
        if !state.is_saving {
            known.idle_at = asked;
        }
        known.is_waiting &= !has_ended && !has_saved;
        known.state = state;
        is_fulfilled
    }

    /// The server has begun a save that was requested at this time.
    pub(super) fn requested(&mut self, at: BootTime) {
        if let Some(known) = &mut self.0 {
            known.attempted_at = at;
            known.is_waiting = true;
        }
    }

    /// When to request the next save, given the volume's snapshot interval.
    pub(super) fn due(&self, interval: Duration) -> Option<BootTime> {
        let Known { state, attempted_at, cost, is_waiting, .. } = self.0?;
        let for_size = Duration::from_secs(state.memory_bytes / BYTES_PER_SECOND);
        let usual = interval.max(for_size).max(cost.saturating_mul(PAUSE_PER_CPU_TIME));
        let pause = if state.has_failed { usual.min(MAX_PAUSE_AFTER_FAILURE) } else { usual };
        (state.has_changes && !state.is_saving && !is_waiting).then(|| attempted_at + pause)
    }

    pub(super) fn complete_at(&self) -> Option<BootTime> {
        self.0.map(|known| known.complete_at)
    }

    pub(super) fn has_changes(&self) -> bool {
        self.0.is_some_and(|known| known.state.has_changes)
    }

    pub(super) fn has_failed(&self) -> bool {
        self.0.is_some_and(|known| known.state.has_failed)
    }

    /// Whether a requested save is in progress.
    pub(super) fn is_waiting(&self) -> bool {
        self.0.is_some_and(|known| known.is_waiting)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_secs(5);

    const fn at(seconds: u64) -> BootTime {
        BootTime::from_millis(seconds * 1000)
    }

    fn changed() -> State {
        State { has_changes: true, age: Duration::from_secs(900), ..State::default() }
    }

    /// A server that was asked to save at 1,000 s, and has answered so two seconds later.
    fn after_request(answer: State) -> (Pace, bool) {
        let mut pace = Pace::default();
        pace.observe(at(1000), changed());
        pace.requested(at(1000));
        assert!(!pace.observe(at(1001), State { is_saving: true, ..changed() }));
        assert_eq!((pace.due(INTERVAL), pace.complete_at()), (None, Some(at(100))));
        let has_saved = pace.observe(at(1002), answer);
        (pace, has_saved)
    }

    #[test]
    fn the_first_change_after_a_quiet_time_is_saved_at_once() {
        let mut pace = Pace::default();
        pace.observe(at(1000), State { has_changes: false, ..changed() });
        assert_eq!(pace.due(INTERVAL), None);
        pace.observe(at(1001), changed());
        assert_eq!((pace.due(INTERVAL), pace.complete_at()), (Some(at(105)), Some(at(1000))));
    }

    #[test]
    fn files_are_as_old_as_the_start_of_their_save_and_costly_saves_are_rare() {
        for (memory_bytes, cpu_seconds, due) in
            [(20 << 20, 0, 1005), (1 << 30, 2, 1204), (0, 2, 1050)]
        {
            let children_cpu = Duration::from_secs(cpu_seconds);
            let (pace, has_saved) =
                after_request(State { memory_bytes, children_cpu, ..changed() });
            assert!(has_saved);
            assert_eq!((pace.due(INTERVAL), pace.complete_at()), (Some(at(due)), Some(at(1000))));
        }
    }

    #[test]
    fn a_failed_save_counts_for_nothing_and_is_repeated_soon() {
        let (pace, has_saved) =
            after_request(State { has_failed: true, memory_bytes: 1 << 30, ..changed() });
        assert!(!has_saved && pace.has_failed());
        assert_eq!((pace.due(INTERVAL), pace.complete_at()), (Some(at(1010)), Some(at(100))));
    }

    #[test]
    fn the_servers_own_saves_count_but_not_what_it_sends_to_a_replica() {
        for (last_save, complete_at) in [(7, 1000), (0, 100)] {
            let mut pace = Pace::default();
            pace.observe(at(1000), changed());
            pace.observe(at(1001), State { is_saving: true, ..changed() });
            assert!(!pace.observe(at(1002), State { last_save, ..changed() }));
            assert_eq!(pace.complete_at(), Some(at(complete_at)));
            assert_eq!(pace.due(INTERVAL), Some(at(complete_at + 5)));
        }
    }
}
