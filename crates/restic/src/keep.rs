//! A retention policy in the terms of `restic forget`. Pure.

use std::fmt;
use std::str::FromStr;
use std::time::{Duration, SystemTime};

use flocker_base::WallTime;
use serde::{Deserialize, Serialize};

/// The suffix and the hours of each unit.
const UNITS: [(&str, u64); 6] =
    [("", 0), ("h", 1), ("d", 24), ("w", 7 * 24), ("m", 31 * 24), ("y", 366 * 24)];
/// The end of the year 9999, after which a time has no date.
const LAST_SECOND: u64 = 253_402_300_799;

/// Names the period of a unit that contains a time, in UTC. `None` if each backup counts.
fn period(suffix: &str, at: WallTime) -> Option<String> {
    let seconds = (at.as_millis() / 1000).min(LAST_SECOND);
    let pattern = match suffix {
        "h" => "YYYY-MM-DDTHH",
        "d" => "YYYY-MM-DD",
        "m" => "YYYY-MM",
        "y" => "YYYY",
        // Weeks begin on Monday, and day 0 was a Thursday.
        "w" => return Some(((seconds / 86_400 + 3) / 7).to_string()),
        _ => return None,
    };
    let time = SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
    Some(humantime::format_rfc3339_seconds(time).to_string()[..pattern.len()].to_owned())
}

/// The number of backups for each unit. Without any, all are kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Keep([u16; 6]);

impl Keep {
    pub const DEFAULT: Self = Self([3, 0, 7, 4, 6, 0]);
    pub const ALL: Self = Self([0; 6]);

    fn counts(self) -> impl Iterator<Item = (u16, (&'static str, u64))> {
        self.0.into_iter().zip(UNITS).filter(|(count, _)| *count > 0)
    }

    /// The backups to keep, given all in the order in which they were made. Some may be listed twice.
    ///
    /// A backup stands for the time until the next one, so a unit keeps the last of each period, which was
    /// current when that period ended. The newest period is not over, and does not count. The oldest backup
    /// stays while a unit has periods to spare.
    pub fn select<T>(self, all: &[T], time: impl Fn(&T) -> WallTime) -> Vec<&T> {
        if self == Self::ALL {
            return all.iter().collect();
        }
        let mut kept = Vec::new();
        for (count, (suffix, _)) in self.counts() {
            let period = |backup: &T| period(suffix, time(backup));
            let periods = all.chunk_by(|a, b| period(a).is_some() && period(a) == period(b));
            let last_of_each = periods.rev().filter_map(<[T]>::last);
            let unfinished = usize::from(!suffix.is_empty());
            kept.extend(last_of_each.chain(all.first()).take(usize::from(count) + unfinished));
        }
        kept
    }

    /// How far the kept backups reach back, if one is made in each period.
    pub fn reach(self, period: Duration) -> Duration {
        let spans = self.counts().map(|(count, (.., hours))| {
            Duration::from_secs(hours * 3600).max(period).saturating_mul(u32::from(count) + 1)
        });
        spans.max().unwrap_or(Duration::MAX)
    }
}

impl FromStr for Keep {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut keep = Self::ALL;
        for part in text.split(',').filter(|_| text != "all") {
            let count =
                |suffix| part.trim().strip_suffix(suffix)?.parse().ok().filter(|count| *count > 0);
            let mut unset = keep.0.iter_mut().zip(UNITS).filter(|(slot, _)| **slot == 0);
            let (slot, count) = unset.find_map(|(slot, (suffix, ..))| Some((slot, count(suffix)?))).ok_or(
                "expected 'all', or counts from 1 to 65535 with each unit at most once, as in 3,24h,7d,4w,6m,2y",
            )?;
            *slot = count;
        }
        Ok(keep)
    }
}

impl fmt::Display for Keep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts: Vec<_> =
            self.counts().map(|(count, (suffix, ..))| format!("{count}{suffix}")).collect();
        f.write_str(&if parts.is_empty() { "all".to_owned() } else { parts.join(",") })
    }
}
