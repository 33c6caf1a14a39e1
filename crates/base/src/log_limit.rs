//! Rate limits for log lines, so that no client or peer can fill a disk. Suppressed lines are
//! counted, and the count is returned with the next line that is allowed.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Mutex;
use std::time::Duration;

use crate::clock::BootTime;
use crate::sync::locked;

/// Allows a number of lines in each period. The default is one line in ten seconds.
#[derive(Debug)]
pub struct LogLimit {
    lines: u32,
    period: Duration,
    window: Mutex<Window>,
}

/// Allows one line in each period for each key, in bounded memory. While the table of keys is
/// full, all other keys share one allowance. The count of a key that is evicted is lost.
#[derive(Debug)]
pub struct KeyedLogLimit<K> {
    period: Duration,
    max_keys: usize,
    table: Mutex<Table<K>>,
}

#[derive(Debug)]
struct Table<K> {
    windows: HashMap<K, Window>,
    overflow: Window,
    /// When expired keys were last evicted.
    swept: BootTime,
}

#[derive(Debug, Default)]
struct Window {
    start: BootTime,
    written: u32,
    suppressed: u64,
}

impl LogLimit {
    /// A limit of `lines` in each `period`.
    #[must_use]
    pub fn new(lines: u32, period: Duration) -> Self {
        Self { lines, period, window: Mutex::default() }
    }

    /// If a line may be written now, the number of lines suppressed since the last one.
    pub fn allow(&self, now: BootTime) -> Option<u64> {
        locked(&self.window).allow(now, self.lines, self.period)
    }
}

impl Default for LogLimit {
    fn default() -> Self {
        Self::new(1, Duration::from_secs(10))
    }
}

impl<K: Eq + Hash> KeyedLogLimit<K> {
    /// A limit that remembers at most `max_keys` keys.
    #[must_use]
    pub fn new(period: Duration, max_keys: usize) -> Self {
        let table =
            Table { windows: HashMap::new(), overflow: Window::default(), swept: BootTime::ZERO };
        Self { period, max_keys, table: Mutex::new(table) }
    }

    /// If a line may be written now for `key`, the number suppressed since its last one.
    pub fn allow(&self, now: BootTime, key: K) -> Option<u64> {
        let Table { windows, overflow, swept } = &mut *locked(&self.table);
        if windows.len() >= self.max_keys && now.saturating_since(*swept) >= self.period {
            windows.retain(|_, window| now.saturating_since(window.start) < self.period);
            *swept = now;
        }
        let fits = windows.len() < self.max_keys || windows.contains_key(&key);
        let window = if fits { windows.entry(key).or_default() } else { overflow };
        window.allow(now, 1, self.period)
    }
}

impl Window {
    fn allow(&mut self, now: BootTime, lines: u32, period: Duration) -> Option<u64> {
        if self.written == 0 || now.saturating_since(self.start) >= period {
            (self.start, self.written) = (now, 0);
        }
        if self.written >= lines {
            self.suppressed += 1;
            return None;
        }
        self.written += 1;
        Some(std::mem::take(&mut self.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn lines_beyond_the_limit_are_counted() {
        let limit = LogLimit::new(10, SECOND);
        let now = BootTime::from_millis(5_000);
        assert_eq!((0..100).filter(|_| limit.allow(now).is_some()).count(), 10);
        assert_eq!(limit.allow(now + SECOND), Some(90));
        assert_eq!(limit.allow(now + SECOND), Some(0));
    }

    #[test]
    fn the_default_is_one_line_in_ten_seconds() {
        let limit = LogLimit::default();
        let at = BootTime::from_millis;
        assert_eq!(limit.allow(at(0)), Some(0));
        for millis in (1_000..10_000).step_by(1_000) {
            assert_eq!(limit.allow(at(millis)), None);
        }
        assert_eq!(limit.allow(at(10_000)), Some(9));
        assert_eq!(limit.allow(at(10_001)), None);
    }

    #[test]
    fn each_key_has_its_own_allowance() {
        let limit = KeyedLogLimit::new(SECOND, 8);
        let at = BootTime::from_millis;
        assert_eq!(limit.allow(at(0), 'a'), Some(0));
        for _ in 0..9 {
            assert_eq!(limit.allow(at(999), 'a'), None);
        }
        assert_eq!(limit.allow(at(999), 'b'), Some(0));
        assert_eq!(limit.allow(at(1_000), 'a'), Some(9));
    }

    #[test]
    fn a_flood_of_keys_is_bounded_in_lines_and_memory() {
        let limit = KeyedLogLimit::new(SECOND, 16);
        let lines = (0..10_000).filter(|key| limit.allow(BootTime::ZERO, *key).is_some()).count();
        assert_eq!(lines, 17, "one for each remembered key, and one for all others");
        assert_eq!(locked(&limit.table).windows.len(), 16);
        let later = BootTime::ZERO + SECOND;
        assert_eq!(limit.allow(later, -1), Some(0), "expired keys make room");
        assert_eq!(locked(&limit.table).windows.len(), 1);
    }
}
