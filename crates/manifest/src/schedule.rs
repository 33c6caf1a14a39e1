//! Cron expressions. Pure.
//!
//! `croner` 5.1 does not fit: it leaves Sunday out of the weekdays `1/2`, its errors do not name the field, and it
//! drops a run that a clock change moves past midnight to a day that the schedule does not select.

use std::str::FromStr;

use flocker_base::WallTime;
use jiff::Timestamp;
use jiff::tz::TimeZone;

mod zoned;

pub use zoned::ZonedSchedule;

/// The longest expression, in bytes.
pub const MAX_BYTES: usize = 512;
const MINUTE_MS: u64 = 60_000;
const DAY_MINUTES: u64 = 24 * 60;
/// A leap day falls on each weekday within 40 years.
const HORIZON_DAYS: usize = 41 * 366;
const LEAP_YEAR_MONTHS: [u32; 12] = [31, 29, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31];

/// The times that an expression selects, in UTC. Each field has a bit for each of its values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Schedule {
    minutes: u64,
    hours: u64,
    days: u64,
    months: u64,
    weekdays: u64,
    /// As in cron, either the day or the weekday suffices if neither starts with `*`.
    either_day: bool,
}

/// Why a text is not a schedule.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidSchedule(String);

/// A field's name, its lowest and highest value, and the names of its values.
struct Field(&'static str, u64, u64, &'static str);

impl Field {
    fn parse(&self, list: &str) -> Result<u64, InvalidSchedule> {
        let Self(name, low, high, _) = self;
        list.split(',').try_fold(0, |all, item| {
            self.item(item).map(|bits| all | bits).ok_or_else(|| {
                InvalidSchedule(format!(
                    "the {name} '{}' is not a value, a rising range or a step within {low}-{high}",
                    item.escape_debug()
                ))
            })
        })
    }

    fn item(&self, item: &str) -> Option<u64> {
        let &Self(_, low, high, names) = self;
        let value = |text: &str| {
            let mut named = (low..).zip(names.split_whitespace());
            let named = named.find(|(_, name)| name.eq_ignore_ascii_case(text));
            let value = named.map(|(value, _)| value).or_else(|| text.parse().ok());
            value.filter(|value| (low..=high).contains(value))
        };
        let (range, step) = item.split_once('/').unwrap_or((item, "1"));
        let step: u8 =
            step.parse().ok().filter(|step| (1..=high + 1).contains(&u64::from(*step)))?;
        let (first, last) = match range.split_once('-') {
            Some((first, last)) if last.eq_ignore_ascii_case("sun") => {
                (value(first)?, value(last).and(Some(high))?)
            }
            Some((first, last)) => (value(first)?, value(last)?),
            None if range == "*" => (low, high),
            None if range == item => (value(range)?, value(range)?),
            None => (value(range)?, high),
        };
        (first..=last).step_by(step.into()).map(|value| 1 << value).reduce(|all, bit| all | bit)
    }
}

impl FromStr for Schedule {
    type Err = InvalidSchedule;

    fn from_str(text: &str) -> Result<Self, InvalidSchedule> {
        if text.len() > MAX_BYTES {
            return Err(InvalidSchedule(format!("a schedule has at most {MAX_BYTES} bytes")));
        }
        let text = match text.trim() {
            "@hourly" => "0 * * * *",
            "@daily" | "@midnight" => "0 0 * * *",
            "@weekly" => "0 0 * * 0",
            "@monthly" => "0 0 1 * *",
            "@yearly" | "@annually" => "0 0 1 1 *",
            other => other,
        };
        let fields: Vec<_> = text.split_whitespace().collect();
        let [minute, hour, day, month, weekday] = fields[..] else {
            let (text, count) = (text.escape_debug(), fields.len());
            return Err(InvalidSchedule(format!(
                "a schedule has 5 fields, and '{text}' has {count}"
            )));
        };
        let weekdays = Field("weekday", 0, 7, "sun mon tue wed thu fri sat").parse(weekday)?;
        let schedule = Self {
            minutes: Field("minute", 0, 59, "").parse(minute)?,
            hours: Field("hour", 0, 23, "").parse(hour)?,
            days: Field("day", 1, 31, "").parse(day)?,
            months: Field("month", 1, 12, "jan feb mar apr may jun jul aug sep oct nov dec")
                .parse(month)?,
            weekdays: weekdays | weekdays >> 7,
            either_day: !day.starts_with('*') && !weekday.starts_with('*'),
        };
        let never = || InvalidSchedule("none of these months has such a day".to_owned());
        schedule.has_dates().then_some(schedule).ok_or_else(never)
    }
}

impl Schedule {
    /// Every date falls on every weekday in some year, so only the lengths of the months matter.
    fn has_dates(&self) -> bool {
        let first_day = self.days.trailing_zeros();
        self.either_day
            || (1_u64..)
                .zip(LEAP_YEAR_MONTHS)
                .any(|(month, length)| self.months >> month & 1 == 1 && first_day <= length)
    }

    /// The first of its times that is later than this one.
    #[must_use]
    pub fn next_after(&self, time: WallTime) -> Option<WallTime> {
        let has = |bits: u64, value: u64| bits >> value & 1 == 1;
        let first = time.as_millis() / MINUTE_MS + 1;
        let days = (first / DAY_MINUTES..).take(HORIZON_DAYS).filter(|day| {
            let Some((month, date)) = month_and_day(*day) else { return false };
            // 1970 began on a Thursday.
            let (date, weekday) = (has(self.days, date), has(self.weekdays, (day + 4) % 7));
            has(self.months, month)
                && if self.either_day { date || weekday } else { date && weekday }
        });
        let minute = days
            .flat_map(|day| first.max(day * DAY_MINUTES)..(day + 1) * DAY_MINUTES)
            .find(|minute| has(self.minutes, minute % 60) && has(self.hours, minute / 60 % 24))?;
        minute.checked_mul(MINUTE_MS).map(WallTime::from_millis)
    }
}

/// The date of a day that is counted from 1970. The calendar repeats after 400 years.
fn month_and_day(day: u64) -> Option<(u64, u64)> {
    let midnight = timestamp(day % 146_097 * DAY_MINUTES * MINUTE_MS)?;
    let date = TimeZone::UTC.to_datetime(midnight);
    Some((date.month().try_into().ok()?, date.day().try_into().ok()?))
}

fn timestamp(millis: u64) -> Option<Timestamp> {
    Timestamp::from_millisecond(i64::try_from(millis).ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn at(time: &str) -> WallTime {
        let time = humantime::parse_rfc3339_weak(&format!("{time}:00")).expect("a time");
        WallTime::default() + time.duration_since(std::time::UNIX_EPOCH).expect("after 1970")
    }

    #[test]
    fn the_next_time_follows_the_calendar() {
        for (text, after, next) in [
            ("* * * * *", "2026-12-31 23:59", "2027-01-01 00:00"),
            ("5/20 9-17 * * MON-fri", "2027-01-01 17:45", "2027-01-04 09:05"),
            ("0 0 * * 7", "2027-01-01 00:00", "2027-01-03 00:00"),
            ("0 0 * * 1/2", "2027-01-01 00:00", "2027-01-03 00:00"),
            ("0 0 * * sat-sun", "2027-01-02 00:00", "2027-01-03 00:00"),
            ("0 0 13 * fri", "2027-01-08 00:00", "2027-01-13 00:00"),
            ("0 0 */2 * fri", "2027-01-01 00:00", "2027-01-15 00:00"),
            ("1,2 3 31 * *", "2027-01-31 03:02", "2027-03-31 03:01"),
            ("0 0 29 feb *", "2096-03-01 00:00", "2104-02-29 00:00"),
            ("0 0 30 feb mon", "2027-01-01 00:00", "2027-02-01 00:00"),
            ("@monthly", "2028-02-01 00:00", "2028-03-01 00:00"),
        ] {
            let schedule: Schedule = text.parse().expect(text);
            assert_eq!(schedule.next_after(at(after)), Some(at(next)), "{text}");
            assert_eq!(schedule.next_after(WallTime::from_millis(u64::MAX)), None);
        }
    }

    #[test]
    fn an_error_names_its_cause() {
        for (text, cause) in [
            ("0 * * * * *", "has 6"),
            ("@reboot", "has 1"),
            ("60 * * * *", "minute '60'"),
            ("*/0 * * * *", "minute '*/0'"),
            ("*/90 * * * *", "minute '*/90'"),
            ("1, * * * *", "minute ''"),
            ("* 5-2 * * *", "hour '5-2'"),
            ("* * 1-sun * *", "day '1-sun'"),
            ("* * 30 2 *", "such a day"),
            ("* * 31 2,4,6,9,11 */2", "such a day"),
            (&"1,".repeat(MAX_BYTES), "at most"),
        ] {
            let error = text.parse::<Schedule>().expect_err(text).to_string();
            assert!(error.contains(cause), "{error}");
        }
    }
}
