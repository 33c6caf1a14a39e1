//! What `docker volume create --opt` may say of a volume. Pure. An option that is not known is refused, never
//! ignored.

use std::collections::BTreeMap;
use std::time::Duration;

use flocker_base::Name;
use flocker_gossip::model::{Failover, VolumePolicy};

use crate::manifest::{PolicyDraft, did_you_mean, policy};

/// The options with their meanings.
const KNOWN: [&str; 6] =
    ["size", "replicas", "remote-replicas", "region", "snapshot-every", "profile"];
/// Longest and shortest time between snapshots.
const EVERY: std::ops::RangeInclusive<Duration> =
    Duration::from_millis(100)..=Duration::from_secs(86_400);

/// How a new volume is to be kept, and where.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Wanted {
    pub(super) policy: VolumePolicy,
    /// Where it is to be made first; wherever Docker is if not said.
    pub(super) region: Option<Name>,
}

/// What each profile stands for: copies beside the first, copies in other regions, and the time between
/// snapshots in seconds. Other options go before it.
const PROFILES: [(&str, (u8, u8, u64)); 3] =
    [("gold", (2, 1, 1)), ("silver", (1, 1, 5)), ("bronze", (0, 0, 60))];

/// Reads the options.
///
/// # Errors
/// What Docker is told.
pub(super) fn read(options: &BTreeMap<String, String>) -> Result<Wanted, String> {
    if let Some(unknown) = options.keys().find(|key| !KNOWN.contains(&key.as_str())) {
        let near = did_you_mean(unknown, KNOWN.into_iter());
        let near = near.unwrap_or_else(|| format!("valid options are {}", KNOWN.join(", ")));
        return Err(format!("unknown option '{}': {near}", shown(unknown)));
    }
    let wrong = |key: &str, text: &str, instead: &str| {
        format!("option {key}: invalid value '{}': {instead}", shown(text))
    };
    let count = |key: &str| match options.get(key) {
        None => Ok(None),
        Some(text) => match text.parse().ok().filter(|count| *count <= policy::MAX_REPLICAS) {
            Some(count) => Ok(Some(count)),
            None => Err(wrong(key, text, "use a number from 0 to 7")),
        },
    };
    let mut draft = PolicyDraft::default();
    if let Some(text) = options.get("profile") {
        let found = PROFILES.iter().find(|(name, _)| name == text);
        let (_, (here, elsewhere, seconds)) =
            found.ok_or_else(|| wrong("profile", text, "choose gold, silver or bronze"))?;
        (draft.replicas, draft.remote_replicas) = (Some(*here), Some(*elsewhere));
        draft.snapshot_every_ms = Some(seconds * 1000);
    }
    draft.replicas = count("replicas")?.or(draft.replicas);
    draft.remote_replicas = count("remote-replicas")?.or(draft.remote_replicas);
    if let Some(text) = options.get("snapshot-every") {
        let span = humantime::parse_duration(text).ok().filter(|span| EVERY.contains(span));
        let span =
            span.ok_or_else(|| wrong("snapshot-every", text, "use a duration from 100ms to 1d"))?;
        draft.snapshot_every_ms = u64::try_from(span.as_millis()).ok();
    }
    if let Some(text) = options.get("size") {
        draft.size = Some(policy::size(text).map_err(|instead| wrong("size", text, instead))?);
    }
    let region = options.get("region").map(|text| Name::new(text.as_str()));
    let region = region.transpose().map_err(|error| format!("option region: {error}"))?;
    let mut policy = draft.onto(&VolumePolicy::for_new_volume());
    // Docker starts no container elsewhere, and flocker ends none of Docker's: see `mounts`.
    policy.failover = Failover::Manual;
    policy.lag_limit = policy.lag_limit.max(policy.snapshot_interval * 2);
    policy::check(&policy).map_err(|(what, instead)| format!("{what}: {instead}"))?;
    Ok(Wanted { policy, region })
}

fn shown(text: &str) -> String {
    text.chars().filter(|c| !c.is_control()).take(60).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn of(options: &[(&str, &str)]) -> Result<Wanted, String> {
        read(&options.iter().map(|(key, value)| ((*key).into(), (*value).into())).collect())
    }

    #[test]
    fn options_say_how_a_volume_is_kept() {
        let usual = of(&[]).expect("reads").policy;
        assert_eq!(
            usual,
            VolumePolicy { failover: Failover::Manual, ..VolumePolicy::for_new_volume() }
        );
        let all = [
            ("size", "10GiB"),
            ("replicas", "3"),
            ("region", "eu"),
            ("snapshot-every", "30s"),
            ("profile", "gold"),
        ];
        let Wanted { policy, region } = of(&all).expect("reads");
        assert_eq!((policy.local_replicas, policy.remote_replicas), (3, 1));
        assert_eq!((policy.snapshot_interval.as_secs(), policy.size_limit), (30, Some(10 << 30)));
        assert_eq!(region.as_ref().map(Name::as_str), Some("eu"));
        assert_eq!(
            of(&[("snapshot-every", "1h")]).expect("reads").policy.lag_limit.as_secs(),
            7200
        );
    }

    #[test]
    fn what_is_not_known_is_refused() {
        for (key, value, says) in [
            ("replcas", "1", "did you mean 'replicas'?"),
            ("colour", "red", "valid options are size, replicas"),
            ("replicas", "8", "0 to 7"),
            ("remote-replicas", "-1", "0 to 7"),
            ("size", "big", "10GiB"),
            ("snapshot-every", "soon", "100ms to 1d"),
            ("snapshot-every", "1ms", "100ms to 1d"),
            ("profile", "tin", "gold, silver or bronze"),
            ("region", "E U", "not a valid name"),
        ] {
            let error = of(&[(key, value)]).expect_err(key);
            assert!(error.contains(says), "{error}");
        }
    }

    proptest! {
        #[test]
        fn no_option_breaks_the_reader(options: BTreeMap<String, String>, value in "\\PC{0,12}") {
            let _ = read(&options);
            for key in KNOWN {
                let _ = of(&[(key, &value)]);
            }
        }
    }
}
