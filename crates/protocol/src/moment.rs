//! Times as people type and read them. Pure.

use flocker_api::{ApiError, ErrorCode};
use flocker_base::WallTime;
use flocker_base::clock::millis;
use jiff::Timestamp;
use jiff::civil::Time;
use jiff::fmt::temporal::Pieces;
use jiff::tz::Offset;

/// The longest text that is read as a time.
const MAX_BYTES: usize = 100;
/// How far the user's clock may be ahead of the node's.
const CLOCK_SKEW_MS: u64 = 5_000;

/// The offset from UTC in which a user has given a time, and in which the answer is shown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Zone(Offset);

impl Default for Zone {
    fn default() -> Self {
        Self(Offset::UTC)
    }
}

impl Zone {
    /// A time with its zone, in a form that [`Moment::parse`] reads.
    pub fn show(self, at: WallTime) -> String {
        let millis = i64::try_from(at.as_millis()).unwrap_or(i64::MAX);
        let timestamp = Timestamp::from_millisecond(millis).unwrap_or(Timestamp::MAX);
        let form = if self == Self::default() { "%F %T UTC" } else { "%F %T %:z" };
        timestamp.to_zoned_datetime(self.0.to_time_zone()).strftime(form).to_string()
    }
}

/// A day, a minute, a second or an instant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Moment {
    /// Its first millisecond.
    pub start: WallTime,
    /// Its last millisecond.
    pub end: WallTime,
    /// The zone in which it was given.
    pub zone: Zone,
}

impl Moment {
    /// Reads an age such as `10m ago`, a date, or a date and a time. Without an offset, those are in UTC.
    pub fn parse(text: &str, now: WallTime) -> Option<Self> {
        if text.len() > MAX_BYTES {
            return None;
        }
        let Some(age) = text.strip_suffix("ago") else { return Self::of_date(text) };
        let age = humantime::parse_duration(age.trim_end_matches([' ', '-', '.'])).ok()?;
        let at = WallTime::from_millis(now.as_millis().saturating_sub(millis(age)));
        Some(Self { start: at, end: at, zone: Zone::default() })
    }

    fn of_date(text: &str) -> Option<Self> {
        let text = text.replace(" UTC", "Z").replace(" +", "+").replace(" -", "-");
        let pieces = Pieces::parse(&text).ok()?;
        // ISO 8601 also has forms without separators, but those could be ids or names of snapshots.
        let (date, rest) = text.split_at_checked(10)?;
        if date.matches('-').count() != 2 || pieces.time_zone_annotation().is_some() {
            return None;
        }
        let clock = rest.split(['Z', 'z', '+', '-']).next()?;
        let length_ms = match (clock.matches(':').count(), clock.len()) {
            (0, 0) => 86_400_000,
            (1, _) => 60_000,
            (2, ..=9) => 1000,
            (2, _) => 1,
            _ => return None,
        };
        let offset = pieces.to_numeric_offset().unwrap_or(Offset::UTC);
        let local = pieces.date().to_datetime(pieces.time().unwrap_or(Time::midnight()));
        let start = u64::try_from(offset.to_timestamp(local).ok()?.as_millisecond()).ok()?;
        Some(Self {
            start: WallTime::from_millis(start),
            end: WallTime::from_millis(start + length_ms - 1),
            zone: Zone(offset),
        })
    }

    /// Whether it gives this time to the minute or better.
    pub fn is_time_of(self, at: WallTime) -> bool {
        (self.start..=self.end).contains(&at)
            && self.end.saturating_since(self.start).as_secs() < 60
    }

    /// Refuses a moment that has not begun. Most often it is a local time without its offset.
    ///
    /// # Errors
    /// [`ErrorCode::Usage`], with the present time.
    pub fn require_past(self, now: WallTime) -> Result<(), ApiError> {
        if self.start.as_millis() <= now.as_millis().saturating_add(CLOCK_SKEW_MS) {
            return Ok(());
        }
        let asked = self.zone.show(self.start);
        let text = format!("{asked} is in the future: it is now {}", self.zone.show(now));
        let hint = "add your offset to a local time, as in 2027-03-01T10:15+09:00, or give an age, \
                    such as '10m ago'";
        Err(ApiError::new(ErrorCode::Usage, text).hint(hint))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 2026-11-27T10:15:00Z.
    const TEN_FIFTEEN: u64 = 1_795_774_500_000;
    const NOW: WallTime = WallTime::from_millis(TEN_FIFTEEN + 600_000);

    fn parse(text: &str) -> Moment {
        Moment::parse(text, NOW).expect(text)
    }

    #[test]
    fn a_time_is_read_in_each_form_that_people_and_programs_write() {
        for (text, length) in [
            ("10m ago", 1),
            ("10m-ago", 1),
            ("2026-11-27T10:15", 60_000),
            ("2026-11-27 10:15", 60_000),
            ("2026-11-27T10:15Z", 60_000),
            ("2026-11-27T10:15:00z", 1000),
            ("2026-11-27 10:15:00 UTC", 1000),
            ("2026-11-27T19:15+09:00", 60_000),
            ("2026-11-27T19:15:00+09:00", 1000),
            ("2026-11-27 19:15:00 +0900", 1000),
            ("2026-11-27 19:15:00+09", 1000),
            ("2026-11-26T23:45:00-10:30", 1000),
            ("2026-11-27 05:15:00 -05:00", 1000),
            ("2026-11-27T10:15:00.000Z", 1),
        ] {
            let Moment { start, end, .. } = parse(text);
            assert_eq!(start.as_millis(), TEN_FIFTEEN, "{text}");
            assert_eq!(end.as_millis(), TEN_FIFTEEN + length - 1, "{text}");
        }
        assert!(parse("2026-11-27T10:25").is_time_of(NOW) && !parse("2026-11-27").is_time_of(NOW));
        assert_eq!(parse("2026-11-27").end, parse("2026-11-27T23:59:59").end);
    }

    #[test]
    fn names_ids_and_impossible_times_are_no_times() {
        for text in [
            "",
            "20261127",
            "20261127T1015",
            "2026-11-27t10",
            "2026-11-27-01",
            "2026-02-30",
            "1969-12-31",
            "2026-11-27T10:15+é",
            "2026-11-27T10:15+26:00",
            "2026-11-27 10:15 CET",
            "2026-11-27T10:15[Asia/Seoul]",
            "-1m ago",
            &format!("{}ago", "1s ".repeat(40)),
        ] {
            assert_eq!(Moment::parse(text, NOW), None, "{text}");
        }
    }

    #[test]
    fn a_time_is_shown_in_the_zone_in_which_it_was_asked_for() {
        for text in ["2026-11-27 10:15:00 UTC", "2026-11-27 15:45:00 +05:30"] {
            assert_eq!(parse(text).zone.show(WallTime::from_millis(TEN_FIFTEEN)), text);
        }
    }

    #[test]
    fn a_moment_that_has_not_begun_is_refused() {
        for text in ["0s ago", "2026-11-27", "2026-11-27T10:25", "2026-11-27T19:15+09:00"] {
            assert_eq!(parse(text).require_past(NOW), Ok(()), "{text}");
        }
        let error = parse("2026-11-27 19:15").require_past(NOW).expect_err("it is in the future");
        assert_eq!(
            error.message,
            "2026-11-27 19:15:00 UTC is in the future: it is now 2026-11-27 10:25:00 UTC"
        );
        assert!(parse("2026-11-27T10:25:30").require_past(NOW).is_err());
    }
}
