//! A retention policy in the terms of `restic forget`. Pure.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::Call;

/// The suffix, restic's option and the hours of each unit.
const UNITS: [(&str, &str, u64); 6] = [
    ("", "keep-last", 0),
    ("h", "keep-hourly", 1),
    ("d", "keep-daily", 24),
    ("w", "keep-weekly", 7 * 24),
    ("m", "keep-monthly", 31 * 24),
    ("y", "keep-yearly", 366 * 24),
];

/// The number of backups for each unit. Without any, all are kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Keep([u16; 6]);

impl Keep {
    pub(crate) const DEFAULT: Self = Self([3, 0, 7, 4, 6, 0]);
    pub(crate) const ALL: Self = Self([0; 6]);

    fn counts(self) -> impl Iterator<Item = (u16, (&'static str, &'static str, u64))> {
        self.0.into_iter().zip(UNITS).filter(|(count, _)| *count > 0)
    }

    /// Keeps `extra` more backups of each unit that is in use.
    pub(crate) fn plus(self, extra: usize) -> Self {
        let extra = u16::try_from(extra).unwrap_or(u16::MAX);
        Self(self.0.map(|count| if count == 0 { 0 } else { count.saturating_add(extra) }))
    }

    pub(crate) fn apply(self, forget: Call) -> Call {
        self.counts().fold(forget, |call, (count, (_, option, _))| call.option(option, [count]))
    }

    /// How far the kept backups reach back, if one is made in each period.
    pub(crate) fn reach(self, period: Duration) -> Duration {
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
