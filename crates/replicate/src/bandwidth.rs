//! How fast snapshots may leave this node: limits for the whole node and for peers of a region, by
//! time of day, as one pure core. It reads no clock and waits for nothing: it says how long to wait.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use flocker_base::{BootTime, Name, WallTime};

/// Content that may go at once after a pause, as time at the limit's rate.
const BURST: Duration = Duration::from_millis(100);
/// How far a small stream may run ahead of the limit, so that it does not wait behind large ones.
const AHEAD: Duration = Duration::from_secs(1);
/// The lowest limit: below it the frames of one stream would come too seldom to tell that it lives.
const LEAST: u64 = 10_000;
const MINUTES_A_DAY: u32 = 24 * 60;

/// One limit, as `flocker up --bandwidth` takes it: `[REGION=]RATE[@HH:MM-HH:MM]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BandwidthLimit {
    /// It holds for all peers of this region together; `None`: for all that this node sends.
    pub region: Option<Name>,
    /// The rate.
    pub bytes_per_second: u64,
    /// From and until when it holds each day, in minutes after midnight, UTC. `None`: always.
    pub daily: Option<(u32, u32)>,
}

/// Why a text is no [`BandwidthLimit`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}: write it as 50MB/s, us=20MB/s or us=100Mbit/s@08:00-18:00 (UTC)")]
pub struct BandwidthError(String);

impl BandwidthLimit {
    fn holds_at(&self, minute: u32) -> bool {
        self.daily.is_none_or(|(from, until)| {
            if from <= until {
                (from..until).contains(&minute)
            } else {
                minute >= from || minute < until
            }
        })
    }
}

impl FromStr for BandwidthLimit {
    type Err = BandwidthError;

    fn from_str(text: &str) -> Result<Self, BandwidthError> {
        let bad = |what: String| BandwidthError(what);
        let (rest, daily) = match text.split_once('@') {
            Some((rest, hours)) => {
                let span = hours.split_once('-').and_then(|(from, until)| {
                    Some((minute(from)?, minute(until)?)).filter(|(from, until)| from != until)
                });
                let span =
                    span.ok_or_else(|| bad(format!("'{hours}' is not a valid time range")))?;
                (rest, Some(span))
            }
            None => (text, None),
        };
        let (region, rate) = match rest.split_once('=') {
            Some((region, rate)) => {
                let region = Name::new(region).map_err(|error| bad(error.to_string()))?;
                (Some(region), rate)
            }
            None => (None, rest),
        };
        let bytes_per_second =
            bytes_per_second(rate).ok_or_else(|| bad(format!("'{rate}' is not a valid rate")))?;
        if bytes_per_second < LEAST {
            return Err(bad(format!(
                "'{rate}' is too slow; the minimum is {LEAST} bytes per second"
            )));
        }
        Ok(Self { region, bytes_per_second, daily })
    }
}

impl fmt::Display for BandwidthLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(region) = &self.region {
            write!(f, "{region}=")?;
        }
        write!(f, "{}B/s", self.bytes_per_second)?;
        if let Some((from, until)) = self.daily {
            let hour = |minute: u32| format!("{:02}:{:02}", minute / 60, minute % 60);
            write!(f, "@{}-{}", hour(from), hour(until))?;
        }
        Ok(())
    }
}

fn minute(text: &str) -> Option<u32> {
    let (hour, minute) = text.trim().split_once(':')?;
    let part = |text: &str| text.parse::<u32>().ok().filter(|_| text.len() == 2);
    let (hour, minute) = (part(hour)?, part(minute)?);
    (minute < 60 && hour * 60 + minute <= MINUTES_A_DAY).then_some(hour * 60 + minute)
}

fn bytes_per_second(text: &str) -> Option<u64> {
    let text = text.trim();
    let text = text.strip_suffix("/s").unwrap_or(text);
    let digits = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let number: u64 = text[..digits].parse().ok()?;
    let (factor, divisor) = match text[digits..].trim().to_ascii_lowercase().as_str() {
        "b" => (1, 1),
        "k" | "kb" => (1_000, 1),
        "m" | "mb" => (1_000_000, 1),
        "g" | "gb" => (1_000_000_000, 1),
        "kbit" => (1_000, 8),
        "mbit" => (1_000_000, 8),
        "gbit" => (1_000_000_000, 8),
        _ => return None,
    };
    Some(number.checked_mul(factor)? / divisor)
}

/// The limits, and what has been sent against them.
#[derive(Debug, Default)]
pub(crate) struct Bandwidth {
    limits: Vec<BandwidthLimit>,
    /// Until when what was sent so far takes at its rate, by the region that a limit is for.
    spent: BTreeMap<Option<Name>, BootTime>,
}

impl Bandwidth {
    pub(crate) const fn new(limits: Vec<BandwidthLimit>) -> Self {
        Self { limits, spent: BTreeMap::new() }
    }

    /// Whether anything is limited at all.
    pub(crate) const fn is_limited(&self) -> bool {
        !self.limits.is_empty()
    }

    /// Counts these bytes as sent to a peer of this region, and answers how long they have to wait
    /// before they go. Those of a small stream may run a little ahead.
    pub(crate) fn send(
        &mut self,
        (now, wall): (BootTime, WallTime),
        region: Option<&Name>,
        bytes: usize,
        small: bool,
    ) -> Duration {
        let minute =
            u32::try_from(wall.as_millis() / 60_000 % u64::from(MINUTES_A_DAY)).unwrap_or(0);
        let mut wait = Duration::ZERO;
        for scope in [None, region].into_iter().take(1 + usize::from(region.is_some())) {
            // Of several limits that hold, the lowest counts.
            let rate = self
                .limits
                .iter()
                .filter(|limit| limit.region.as_ref() == scope && limit.holds_at(minute))
                .map(|limit| limit.bytes_per_second)
                .min();
            let Some(rate) = rate else { continue };
            let spent = self.spent.entry(scope.cloned()).or_default();
            let begin = (*spent).max(now.saturating_sub(BURST));
            *spent = begin + Duration::from_nanos(nanos(bytes, rate));
            let ahead = if small { AHEAD } else { Duration::ZERO };
            wait = wait.max(begin.saturating_since(now).saturating_sub(ahead));
        }
        wait
    }
}

fn nanos(bytes: usize, rate: u64) -> u64 {
    let nanos = bytes as u128 * 1_000_000_000 / u128::from(rate.max(1));
    u64::try_from(nanos).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limit(text: &str) -> BandwidthLimit {
        text.parse().expect(text)
    }

    fn at(hour: u64) -> WallTime {
        WallTime::from_millis((24 + hour) * 3_600_000)
    }

    /// Bytes that pass in ten seconds if there is always more to send.
    fn in_ten_seconds(bandwidth: &mut Bandwidth, wall: WallTime, region: Option<&Name>) -> u64 {
        let (mut now, mut sent) = (BootTime::from_millis(1_000_000), 0);
        let end = now + Duration::from_secs(10);
        loop {
            now = now + bandwidth.send((now, wall), region, 10_000, false);
            if now >= end {
                return sent;
            }
            sent += 10_000;
            // Without a limit the test's own link is the bound.
            now = now + Duration::from_micros(10);
        }
    }

    #[test]
    fn limits_are_read_as_they_are_shown() {
        let us = Name::new("us").expect("a name");
        let day = BandwidthLimit {
            region: Some(us),
            bytes_per_second: 12_500_000,
            daily: Some((480, 1080)),
        };
        assert_eq!(limit("us=100Mbit/s@08:00-18:00"), day);
        assert_eq!(limit(&day.to_string()), day);
        assert_eq!(limit("50MB/s").bytes_per_second, 50_000_000);
        assert_eq!(limit("1g").bytes_per_second, 1_000_000_000);
        for bad in [
            "",
            "x",
            "10",
            "-5MB",
            "5XB",
            "us=",
            "=5MB",
            "US!=5MB",
            "5MB@8-9",
            "5MB@08:00",
            "5MB@25:00-26:00",
            "5MB@08:00-08:00",
            "5B/s",
            "99999999999999999999MB",
            "5MB@08:61-09:00",
        ] {
            let error = bad.parse::<BandwidthLimit>().expect_err(bad).to_string();
            assert!(error.contains("write it as"), "{error}");
        }
    }

    #[test]
    fn a_region_is_held_to_its_own_limit_and_to_the_whole_nodes() {
        let limits = ["5MB/s", "us=1MB/s", "eu=9MB/s"].map(limit).to_vec();
        let [us, eu, asia] = ["us", "eu", "asia"].map(|name| Name::new(name).expect("a name"));
        for (region, rate) in [(&us, 1_000_000), (&eu, 5_000_000), (&asia, 5_000_000)] {
            let sent = in_ten_seconds(&mut Bandwidth::new(limits.clone()), at(0), Some(region));
            let expected = rate * 10;
            assert!(sent > expected * 95 / 100 && sent < expected * 105 / 100, "{region}: {sent}");
        }
        let sent = in_ten_seconds(&mut Bandwidth::new(limits), at(0), None);
        assert!(sent < 52_600_000, "{sent}");
    }

    #[test]
    fn the_time_of_day_counts_across_midnight_as_well() {
        let limits = ["100MB/s", "1MB/s@22:00-06:00", "2MB/s@12:00-13:00"].map(limit).to_vec();
        for (hour, rate) in [(23, 1), (0, 1), (5, 1), (6, 100), (12, 2), (13, 100), (21, 100)] {
            let sent = in_ten_seconds(&mut Bandwidth::new(limits.clone()), at(hour), None);
            assert!(sent <= rate * 10_200_000 && sent > rate * 9_000_000, "{hour} h: {sent}");
        }
    }

    #[test]
    fn a_small_stream_does_not_wait_behind_a_large_one() {
        let mut bandwidth = Bandwidth::new(vec![limit("1MB/s")]);
        let now = (BootTime::from_millis(10_000), at(0));
        for _ in 0..8 {
            bandwidth.send(now, None, 100_000, false);
        }
        assert_eq!(bandwidth.send(now, None, 10_000, true), Duration::ZERO);
        assert!(bandwidth.send(now, None, 10_000, false) > Duration::from_millis(600));
    }
}
