//! Schedules in a time zone. Pure: the zone database is compiled in.

use std::str::FromStr;

use flocker_base::WallTime;
use jiff::Timestamp;
use jiff::tz::TimeZone;

use super::{DAY_MINUTES, InvalidSchedule, MAX_BYTES, MINUTE_MS, Schedule, timestamp};

/// A [`Schedule`] that may begin with `CRON_TZ=ZONE` or `TZ=ZONE`. Without one, it is in UTC.
///
/// Clock changes are handled as in cron. A skipped time runs at the change, and a repeated time runs once.
/// A schedule for every hour keeps its interval instead.
#[derive(Clone, Debug)]
pub struct ZonedSchedule {
    local: Schedule,
    zone: Option<TimeZone>,
}

impl FromStr for ZonedSchedule {
    type Err = InvalidSchedule;

    fn from_str(text: &str) -> Result<Self, InvalidSchedule> {
        let zoned = ["CRON_TZ=", "TZ="].iter().find_map(|key| text.trim().strip_prefix(key));
        let Some(zoned) = zoned.filter(|_| text.len() <= MAX_BYTES) else {
            return Ok(Self { local: text.parse()?, zone: None });
        };
        let (name, fields) = zoned.split_once(char::is_whitespace).unwrap_or((zoned, ""));
        let Some(zone) = TimeZone::get(name).ok().filter(|zone| !zone.is_unknown()) else {
            let name = name.escape_debug();
            return Err(InvalidSchedule(format!(
                "'{name}' is not a time zone such as Europe/Berlin"
            )));
        };
        Ok(Self { local: fields.parse()?, zone: Some(zone) })
    }
}

impl ZonedSchedule {
    /// Whether this text is a schedule that names a time zone.
    #[must_use]
    pub fn has_zone(text: &str) -> bool {
        text.parse::<Self>().is_ok_and(|schedule| schedule.zone.is_some())
    }

    /// The first of its times that is later than this one.
    #[must_use]
    pub fn next_after(&self, time: WallTime) -> Option<WallTime> {
        let Some(zone) = &self.zone else { return self.local.next_after(time) };
        let now = timestamp(time.as_millis())?;
        // If the clock is about to be set back, local times that have passed will come again.
        let tomorrow = timestamp(time.as_millis() + DAY_MINUTES * MINUTE_MS)?;
        let offset = zone.to_offset(now).min(zone.to_offset(tomorrow));
        let mut local = WallTime::from_millis(
            time.as_millis().saturating_add_signed(i64::from(offset.seconds()) * 1000),
        );
        let mut repeated = None;
        loop {
            local = self.local.next_after(local)?;
            let [first, second] =
                self.runs_at(zone, local)?.map(|run| run.filter(|run| *run > now));
            repeated = repeated.or(second);
            if let Some(first) = first {
                let next = first.min(repeated.unwrap_or(first));
                return u64::try_from(next.as_millisecond()).ok().map(WallTime::from_millis);
            }
        }
    }

    /// The first and the second run for a local time. `None` beyond the end of the calendar.
    fn runs_at(&self, zone: &TimeZone, local: WallTime) -> Option<[Option<Timestamp>; 2]> {
        let local = TimeZone::UTC.to_datetime(timestamp(local.as_millis())?);
        let earlier = zone.to_ambiguous_timestamp(local).earlier().ok()?;
        let later = zone.to_ambiguous_timestamp(local).later().ok()?;
        let is_hourly = self.local.hours.count_ones() == 24;
        if zone.to_datetime(earlier) == local {
            return Some([Some(earlier), is_hourly.then_some(later)]);
        }
        let change = zone.following(earlier).next()?.timestamp();
        Some([(!is_hourly).then_some(change), None])
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::at;
    use super::*;

    #[test]
    fn local_times_follow_the_changes_of_the_clock() {
        for (text, times_in_utc) in [
            ("30 2 * * *", "03-27 02:30, 03-28 02:30, 03-29 02:30"),
            ("CRON_TZ=Europe/Berlin 30 2 * * *", "03-27 01:30, 03-28 01:00, 03-29 00:30"),
            ("CRON_TZ=Europe/Berlin 30 2 * * *", "10-30 00:30, 10-31 00:30, 11-01 01:30"),
            ("TZ=Europe/Berlin 30 2 * * *", "10-31 01:10, 11-01 01:30"),
            ("TZ=Europe/Berlin 0,30 2,3 * * *", "03-28 00:00, 03-28 01:00, 03-28 01:30"),
            ("TZ=America/Santiago @daily", "09-04 04:00, 09-05 04:00, 09-06 03:00"),
            ("TZ=America/Nuuk 30 23 * * sat", "03-27 00:00, 03-28 01:00, 04-04 00:30"),
            ("TZ=Asia/Kolkata 0 1 * * mon", "01-01 00:00, 01-03 19:30"),
        ] {
            let schedule: ZonedSchedule = text.parse().expect(text);
            let times: Vec<_> =
                times_in_utc.split(", ").map(|time| at(&format!("2027-{time}"))).collect();
            for pair in times.windows(2) {
                assert_eq!(schedule.next_after(pair[0]), Some(pair[1]), "{text}: {times_in_utc}");
            }
            assert_eq!(schedule.next_after(WallTime::from_millis(u64::MAX)), None);
        }
    }

    #[test]
    fn a_schedule_for_every_hour_keeps_its_interval() {
        let schedule: ZonedSchedule = "TZ=Europe/Berlin 10,40 * * * *".parse().expect("valid");
        for mut time in [at("2027-03-26 00:10"), at("2027-10-29 00:10")] {
            for _ in 0..200 {
                let next = time + std::time::Duration::from_secs(1800);
                assert_eq!(schedule.next_after(time), Some(next));
                time = next;
            }
        }
    }

    #[test]
    fn an_unknown_zone_is_refused() {
        for zone in ["", "Berlin", "../UTC", "Etc/Unknown"] {
            let error = format!("CRON_TZ={zone} @daily").parse::<ZonedSchedule>().expect_err(zone);
            assert!(error.to_string().contains("not a time zone"), "{error}");
        }
    }
}
