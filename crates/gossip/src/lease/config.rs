//! The times that leases run on, and the relations between them. Nothing here reads a clock.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The longest lease that a voter promises to anyone.
pub const LONGEST_LEASE: Duration = Duration::from_secs(600);

/// The times that leases run on.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LeaseConfig {
    /// How long a heartbeat's acknowledgement is good for, before the margin for clocks.
    pub lease: Duration,
    /// Time between heartbeats that are answered.
    pub heartbeat: Duration,
    /// How long a heartbeat may go without an answer before the next one goes to that voter.
    pub repeat: Duration,
    /// How much faster or slower than true time any clock may run, in percent. Holders take this
    /// much less than the lease, voters promise this much more. Nobody slews the clock that leases run
    /// on, and oscillators keep within a twentieth of one percent.
    pub drift_percent: u32,
    /// How long a voter keeps a volume for the candidate that it granted an epoch to.
    pub reservation: Duration,
    /// How long before the end of a lease its service is frozen.
    pub freeze_lead: Duration,
    /// What a candidate of each further rank waits more than the one before it.
    pub rank_step: Duration,
    /// How long a released volume is kept for the successor named.
    pub successor_hold: Duration,
    /// How long a holder stays frozen before it gives its epoch up; only as long as a lease once a
    /// voter went past the epoch.
    pub frozen_limit: Duration,
    /// The longest pause between attempts.
    pub retry_limit: Duration,
    /// Most volumes that one heartbeat offers for confirmation or carries hints for.
    pub batch: usize,
}

impl Default for LeaseConfig {
    fn default() -> Self {
        Self {
            lease: Duration::from_secs(3),
            heartbeat: Duration::from_secs(1),
            repeat: Duration::from_millis(200),
            drift_percent: 1,
            reservation: Duration::from_secs(1),
            freeze_lead: Duration::from_millis(500),
            rank_step: Duration::from_millis(500),
            successor_hold: Duration::from_secs(30),
            frozen_limit: Duration::from_secs(60),
            retry_limit: Duration::from_secs(8),
            batch: 4_096,
        }
    }
}

/// Why a [`LeaseConfig`] can't work.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid lease timing: {0}")]
pub struct LeaseConfigError(String);

impl LeaseConfig {
    /// The times for leases of this length, in proportion to the usual ones, and none but the
    /// lease's own longer than them. Not every length works: see [`Self::validate`].
    #[must_use]
    pub fn of(lease: Duration) -> Self {
        let usual = Self::default();
        let part = |span: Duration| span.min(span.mul_f64(lease.div_duration_f64(usual.lease)));
        Self {
            lease,
            heartbeat: part(usual.heartbeat),
            repeat: part(usual.repeat),
            reservation: part(usual.reservation),
            freeze_lead: part(usual.freeze_lead),
            rank_step: part(usual.rank_step),
            successor_hold: usual.successor_hold.max(lease),
            frozen_limit: usual.frozen_limit.max(lease),
            ..usual
        }
    }

    /// Checks the relations between the values.
    ///
    /// # Errors
    /// [`LeaseConfigError`] names the first relation that does not hold.
    pub fn validate(&self) -> Result<(), LeaseConfigError> {
        let usable = self.holder_share(self.lease).saturating_sub(self.freeze_lead);
        let rules = [
            (self.heartbeat >= Duration::from_millis(10), "heartbeat is under 10 ms"),
            (self.repeat >= Duration::from_millis(10), "repeat is under 10 ms"),
            (self.repeat <= self.heartbeat, "repeat is longer than heartbeat"),
            (self.drift_percent >= 1, "drift_percent must be greater than 0"),
            (self.drift_percent <= 40, "drift_percent is over 40"),
            (self.lease <= LONGEST_LEASE, "lease is over 10 minutes"),
            (
                (self.heartbeat + self.repeat) * 2 <= usable,
                "lease minus drift and freeze_lead must cover two heartbeats and two repeats",
            ),
            (self.reservation <= self.lease, "reservation is longer than lease"),
            (self.reservation >= self.heartbeat, "reservation is shorter than heartbeat"),
            (self.freeze_lead >= Duration::from_millis(10), "freeze_lead is under 10 ms"),
            (self.successor_hold >= self.lease, "successor_hold is shorter than lease"),
            (self.frozen_limit >= self.lease, "frozen_limit is shorter than lease"),
            (self.retry_limit >= self.reservation, "retry_limit is shorter than reservation"),
            (self.batch > 0, "batch is 0"),
            (self.batch <= 10_000, "batch is over 10,000, which does not fit in a frame"),
        ];
        match rules.iter().find(|(holds, _)| !holds) {
            Some((_, broken)) => Err(LeaseConfigError((*broken).to_owned())),
            None => Ok(()),
        }
    }

    /// What a holder counts on, from when it sent the heartbeat: the lease less the drift.
    #[must_use]
    pub fn holder_share(&self, lease: Duration) -> Duration {
        lease * 100_u32.saturating_sub(self.drift_percent) / 100
    }

    /// What a voter promises, from when the heartbeat came: the lease and the drift.
    #[must_use]
    pub fn voter_share(&self, lease: Duration) -> Duration {
        lease * (100 + self.drift_percent) / 100
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leases_of_any_length_from_a_second_on_can_work() {
        assert_eq!(LeaseConfig::of(Duration::from_secs(3)), LeaseConfig::default());
        for millis in (1_000..=600_000).step_by(100) {
            let config = LeaseConfig::of(Duration::from_millis(millis));
            config.validate().unwrap_or_else(|why| panic!("{millis} ms: {why}"));
        }
        let long = LeaseConfig::of(Duration::from_secs(600));
        assert_eq!(long.heartbeat, LeaseConfig::default().heartbeat, "a death is noticed as soon");
    }

    #[test]
    fn the_defaults_hold_and_each_broken_relation_is_named() {
        LeaseConfig::default().validate().expect("valid");
        type Spoil = fn(&mut LeaseConfig);
        let cases: [(&str, Spoil); 7] = [
            ("two heartbeats", |c| c.heartbeat = Duration::from_millis(1_100)),
            ("repeat is longer", |c| c.repeat = Duration::from_secs(2)),
            ("drift_percent must be greater than 0", |c| c.drift_percent = 0),
            ("reservation is longer", |c| c.reservation = Duration::from_secs(4)),
            ("successor_hold", |c| c.successor_hold = Duration::from_secs(1)),
            ("over 10 minutes", |c| c.lease = Duration::from_secs(601)),
            ("batch is 0", |c| c.batch = 0),
        ];
        for (text, spoil) in cases {
            let mut config = LeaseConfig::default();
            spoil(&mut config);
            let error = config.validate().expect_err(text).to_string();
            assert!(error.contains(text), "{error}");
        }
    }

    /// F15: two clocks at opposite ends of the drift, whatever it is set to.
    #[test]
    fn a_slow_holder_ends_before_a_fast_voter() {
        for drift_percent in 1..=40 {
            let config = LeaseConfig { drift_percent, ..LeaseConfig::default() };
            let drift = f64::from(drift_percent) / 100.0 - 1e-9;
            let true_end_of_holder =
                config.holder_share(config.lease).as_secs_f64() / (1.0 - drift);
            let true_end_of_voter = config.voter_share(config.lease).as_secs_f64() / (1.0 + drift);
            assert!(true_end_of_holder < true_end_of_voter, "{drift_percent} %");
        }
    }

    /// Nodes of before allow for a tenth, on a clock that is slewed by a twelfth at most.
    #[test]
    fn nodes_of_both_clocks_may_meet() {
        let (slewed, crystal) = (0.083_4, 0.000_5);
        let new = LeaseConfig::default();
        let old = LeaseConfig { drift_percent: 10, ..LeaseConfig::default() };
        let holder = |config: &LeaseConfig, off| {
            config.holder_share(config.lease).as_secs_f64() / (1.0 - off)
        };
        let voter = |config: &LeaseConfig, off| {
            config.voter_share(config.lease).as_secs_f64() / (1.0 + off)
        };
        assert!(holder(&old, slewed) < voter(&new, crystal));
        assert!(holder(&new, crystal) < voter(&old, slewed));
    }
}
