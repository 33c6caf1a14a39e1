//! What someone wants of how a volume is kept: in a deployment file, or by flags. What is not said
//! stays as it is, and is as usual for a new volume.

use std::time::Duration;

use flocker_base::Private;
use flocker_model::{Failover, Keeping, SnapshotHooks, VolumePolicy};
use serde::{Deserialize, Serialize};

/// Most copies of one kind.
pub const MAX_REPLICAS: u8 = 7;
/// Smallest size limit: below it not even an empty database fits.
pub const MIN_SIZE: u64 = 1024 * 1024;

/// The label of a service that has `restart-on-data-loss: false`.
pub const RESTART_ON_DATA_LOSS: &str = "org.flocker.restart-on-data-loss";

/// The label with the number of seconds for which a pull satisfies the policy `always`. It is not deployed.
pub const PULL_PERIOD: &str = "org.flocker.pull-period";
/// The label with a service's `fixed-primary`: `true` or `false`.
pub const FIXED_PRIMARY: &str = "org.flocker.fixed-primary";

/// The snapshot interval that stands for `never`. To older agents it is ten years.
pub const NEVER_MS: u64 = 315_576_000_000;
const NEVER: Duration = Duration::from_millis(NEVER_MS);

/// How long what is run round a snapshot may take, in milliseconds.
pub(super) const HOOK_TIMES: std::ops::RangeInclusive<u64> = 100..=600_000;

/// The requested settings of a volume's policy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct PolicyDraft {
    /// The desired number of replicas in the master's region, excluding the master.
    pub replicas: Option<u8>,
    /// The desired number of replicas in other regions.
    pub remote_replicas: Option<u8>,
    /// The snapshot interval. A snapshot is taken only if data has changed.
    pub snapshot_every_ms: Option<u64>,
    /// The maximum lag at which a replica is eligible for automatic failover.
    pub lag_limit_ms: Option<u64>,
    /// What happens when the master is lost.
    pub failover: Option<Failover>,
    /// How long all snapshots are kept.
    pub keep_all_ms: Option<u64>,
    /// How long hourly snapshots are kept.
    pub keep_hourly_ms: Option<u64>,
    /// How long daily snapshots are kept.
    pub keep_daily_ms: Option<u64>,
    /// The size limit in bytes; 0 for none.
    pub size: Option<u64>,
    /// The hook command run inside the service before each snapshot. Empty for none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub before_snapshot: Option<Vec<String>>,
    /// The hook command run after each snapshot. Empty for none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub after_snapshot: Option<Vec<String>>,
    /// The timeout for each hook.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hook_timeout_ms: Option<u64>,
    /// Whether a snapshot is taken even if the `before_snapshot` hook fails.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub snapshot_anyway: Option<bool>,
}

impl PolicyDraft {
    /// The policy with these wishes fulfilled.
    #[must_use]
    pub fn onto(&self, policy: &VolumePolicy) -> VolumePolicy {
        let span = |wish: Option<u64>, or: Duration| wish.map_or(or, Duration::from_millis);
        let snapshot_interval = span(self.snapshot_every_ms, policy.snapshot_interval);
        let (lag_limit, failover) = if snapshot_interval == NEVER {
            (NEVER, Failover::Manual)
        } else if policy.snapshot_interval == NEVER {
            (
                VolumePolicy::default().lag_limit.max(snapshot_interval.saturating_mul(4)),
                policy.failover,
            )
        } else {
            (policy.lag_limit, policy.failover)
        };
        VolumePolicy {
            local_replicas: self.replicas.unwrap_or(policy.local_replicas),
            remote_replicas: self.remote_replicas.unwrap_or(policy.remote_replicas),
            snapshot_interval,
            lag_limit: span(self.lag_limit_ms, lag_limit),
            failover: self.failover.unwrap_or(failover),
            keep: Keeping {
                all: span(self.keep_all_ms, policy.keep.all),
                hourly: span(self.keep_hourly_ms, policy.keep.hourly),
                daily: span(self.keep_daily_ms, policy.keep.daily),
            },
            size_limit: match self.size {
                None => policy.size_limit,
                Some(size) => Some(size).filter(|size| *size > 0),
            },
            trash: policy.trash,
            hooks: Box::new(self.hooks_onto(&policy.hooks)),
        }
    }

    fn hooks_onto(&self, hooks: &SnapshotHooks) -> SnapshotHooks {
        let words = |wish: &Option<Vec<String>>, or: &Private<Vec<String>>| {
            Private::new(wish.as_ref().unwrap_or(or.expose()).clone())
        };
        SnapshotHooks {
            before: words(&self.before_snapshot, &hooks.before),
            after: words(&self.after_snapshot, &hooks.after),
            timeout: self.hook_timeout_ms.map_or(hooks.timeout, Duration::from_millis),
            snapshot_anyway: self.snapshot_anyway.unwrap_or(hooks.snapshot_anyway),
        }
    }
}

/// Refuses a policy whose parts do not go together.
///
/// # Errors
/// What is wrong, and what to do.
pub fn check(policy: &VolumePolicy) -> Result<(), (&'static str, &'static str)> {
    if policy.snapshot_interval == NEVER
        && (policy.failover != Failover::Manual || policy.lag_limit < NEVER)
    {
        return Err((
            "a volume without periodic snapshots cannot fail over automatically",
            "omit 'failover' and 'lag-limit', or give 'snapshot-every' a time",
        ));
    }
    if policy.lag_limit < policy.snapshot_interval {
        return Err((
            "'lag-limit' is smaller than 'snapshot-every': no replica could ever take over \
             automatically",
            "make it at least twice 'snapshot-every'",
        ));
    }
    if policy.local_replicas > MAX_REPLICAS || policy.remote_replicas > MAX_REPLICAS {
        return Err(("too many replicas", "at most 7 in a volume's region and 7 in others"));
    }
    if !HOOK_TIMES.contains(&super::millis(policy.hooks.timeout)) {
        return Err(("'hook-timeout' is out of range", "use a timeout from 100ms to 10m"));
    }
    if policy.size_limit.is_some_and(|limit| limit < MIN_SIZE) {
        return Err(("the size limit is too small", "make it at least 1MiB"));
    }
    Ok(())
}

/// A size such as `10GiB`, `500M` or `none`, in bytes; 0 for `none`. `K`, `M`, `G` and `T` stand
/// for powers of 1024 with or without `iB`; with `B` alone for powers of 1000.
///
/// # Errors
/// What to write instead.
pub fn size(text: &str) -> Result<u64, &'static str> {
    const WRONG: &str = "use a size such as 10GiB or 500MiB, or none";
    let text = text.trim();
    if text == "none" {
        return Ok(0);
    }
    let end = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let (number, unit) = text.split_at(end);
    let number: u64 = number.parse().map_err(|_not_a_number| WRONG)?;
    let unit = unit.trim().to_ascii_lowercase();
    let (letter, rest) = unit.split_at(unit.len().min(usize::from(unit.is_ascii())));
    let power = match letter {
        "" | "b" => 0,
        "k" => 1,
        "m" => 2,
        "g" => 3,
        "t" => 4,
        _ => return Err(WRONG),
    };
    let base: u64 = match (letter, rest) {
        (_, "" | "ib" | "i") => 1024,
        (_, "b") => 1000,
        _ => return Err(WRONG),
    };
    let size = base.checked_pow(power).and_then(|unit| unit.checked_mul(number)).ok_or(WRONG)?;
    if size < MIN_SIZE {
        Err("a size limit must be at least 1MiB; 'none' removes it")
    } else {
        Ok(size)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn sizes_are_read_as_people_write_them() {
        let good = [
            ("10GiB", 10 << 30),
            ("10 G", 10 << 30),
            ("500m", 500 << 20),
            ("2TB", 2_000_000_000_000),
            ("1048576", 1 << 20),
            ("none", 0),
        ];
        for (text, bytes) in good {
            assert_eq!(size(text), Ok(bytes), "{text}");
        }
        for bad in
            ["", "GiB", "-5G", "1.5G", "10X", "10GiBs", "99999999999T", "0", "1K", "5µ", "10ß"]
        {
            assert!(size(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn what_is_not_said_stays() {
        let old = VolumePolicy { local_replicas: 3, size_limit: Some(5), ..Default::default() };
        assert_eq!(PolicyDraft::default().onto(&old), old);
        let none = PolicyDraft { size: Some(0), ..Default::default() };
        assert_eq!(none.onto(&old), VolumePolicy { size_limit: None, ..old });
    }

    #[test]
    fn a_volume_without_periodic_snapshots_never_fails_over_automatically() {
        let every = |ms, failover| PolicyDraft {
            snapshot_every_ms: Some(ms),
            failover,
            ..Default::default()
        };
        let usual = VolumePolicy::default();
        let never = every(NEVER_MS, None).onto(&usual);
        assert_eq!((never.failover, check(&never)), (Failover::Manual, Ok(())));
        assert!(check(&every(NEVER_MS, Some(Failover::Auto)).onto(&usual)).is_err());
        assert_eq!(every(5000, Some(Failover::Auto)).onto(&never), usual);
    }

    proptest! {
        #[test]
        fn no_text_breaks_the_reader(text in "\\PC{0,12}") {
            let _ = size(&text);
        }
    }
}
