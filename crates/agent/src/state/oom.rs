//! Tells a kill by the kernel's out-of-memory killer from any other SIGKILL. A container's control
//! group is gone by the time it has exited, so this goes by the machine's counter of such kills.

use std::sync::Mutex;
use std::time::Duration;

use flocker_base::BootTime;
use flocker_base::sync::locked;
use flocker_engine::Ended;

/// An exit is attributed to a rise of the counter for this long.
const RECENT: Duration = Duration::from_secs(2);
const SIGKILL: i32 = 9;

/// The counter's last value, and when it was last seen to rise.
#[derive(Debug, Default)]
pub struct OomKills(Mutex<(Option<u64>, Option<BootTime>)>);

impl OomKills {
    /// Reads the counter. Call this periodically, so that an old kill is not taken for a new one.
    pub fn sample(&self, now: BootTime) {
        // The kernel's own small file, which never blocks.
        self.record(&std::fs::read_to_string("/proc/vmstat").unwrap_or_default(), now);
    }

    fn record(&self, vmstat: &str, now: BootTime) {
        let count = vmstat.lines().find_map(|line| line.strip_prefix("oom_kill ")?.parse().ok());
        let (last, rose_at) = &mut *locked(&self.0);
        if last.is_some() && count > *last {
            *rose_at = Some(now);
        }
        *last = count.or(*last);
    }

    /// Why a service ended that nobody stopped.
    pub fn explain(&self, how: Ended, now: BootTime) -> String {
        self.sample(now);
        let cause = if self.has_caused(how, now) { " (out of memory)" } else { "" };
        format!("it ended unexpectedly: {how}{cause}")
    }

    /// Whether an exit was a kill for memory, as of the last sample.
    pub(crate) fn has_caused(&self, how: Ended, now: BootTime) -> bool {
        // A shell exits with 128 plus the signal that killed its command.
        let was_killed = how == Ended::Signal(SIGKILL) || how == Ended::Code(128 + SIGKILL);
        let is_recent = locked(&self.0).1.is_some_and(|at| now.saturating_since(at) <= RECENT);
        was_killed && is_recent
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_sigkill_just_after_the_counter_rose_is_out_of_memory() {
        let (kills, at) = (OomKills::default(), BootTime::from_millis);
        let is_oom = |how, now| kills.has_caused(how, at(now));
        kills.record("pgfault 7\noom_kill 4\n", at(0));
        assert!(!is_oom(Ended::Signal(9), 0), "kills before the agent started");
        kills.record("oom_kill 5\n", at(5_000));
        assert!(is_oom(Ended::Signal(9), 5_000) && is_oom(Ended::Code(137), 5_000));
        assert!(!is_oom(Ended::Code(1), 5_000) && !is_oom(Ended::Signal(9), 60_000));
    }
}
