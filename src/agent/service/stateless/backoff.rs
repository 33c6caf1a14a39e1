//! Exponential backoff for failed instances and unreachable peers.

use std::time::Duration;

use flocker_base::BootTime;

/// The wait after a failure, the first and the longest.
const WAIT: [Duration; 2] = [Duration::from_millis(250), Duration::from_secs(30)];

/// The failures in a row, and the time of the next try.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Retry {
    pub(super) failures: u32,
    pub(super) at: BootTime,
}

impl Retry {
    pub(super) fn fail(&mut self, now: BootTime) {
        let wait = WAIT[0].saturating_mul(1 << self.failures.min(10)).min(WAIT[1]);
        self.failures = self.failures.saturating_add(1);
        self.at = now + wait;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_wait_is_twice_the_last_up_to_a_limit() {
        let mut retry = Retry::default();
        let mut waits = Vec::new();
        for _ in 0..9 {
            retry.fail(BootTime::ZERO);
            waits.push((retry.at - BootTime::ZERO).as_millis());
        }
        assert_eq!(waits, [250, 500, 1_000, 2_000, 4_000, 8_000, 16_000, 30_000, 30_000]);
    }
}
