//! Resolves a snapshot selector: a time, an age, an epoch and sequence number, an id prefix, or
//! the name of a snapshot or a branch. Pure.

use std::time::{Duration, SystemTime};

use data_encoding::HEXLOWER;
use flocker_api::{ApiError, ErrorCode};
use flocker_base::{Head, Name, StoreId, WallTime};
use flocker_gossip::model::VolumeSpec;
use flocker_protocol::moment::{Moment, Zone};
use flocker_replicate::retention::StateAt;
use flocker_replicate::{Guid, Scale, SnapshotInfo};

use crate::rpc::BranchInventory;

/// Least letters of an identity: fewer would be somebody's typing error too often.
const MIN_ID: usize = 4;

/// All that live nodes have of a volume.
#[derive(Clone, Debug, Default)]
pub struct Catalog {
    /// The snapshots of the main line, oldest first.
    pub line: Vec<Known>,
    /// The branches, by name and node.
    pub branches: Vec<(StoreId, BranchInventory)>,
    /// Nodes that are to have a copy and did not say what they have.
    pub silent: Vec<StoreId>,
    /// Those of them that are live. They may have any snapshot that the catalog lacks.
    pub late: Vec<Name>,
    /// The volume's master, if it lives and did not say what it has: it alone knows the newest.
    pub unheard: Option<Name>,
    /// Whether the volume may have changed since its newest snapshot: its master is down, or fails to take one.
    pub may_lag: bool,
    /// The names that users and updates gave to snapshots.
    pub names: Vec<(String, Guid)>,
    /// The volume's retention settings.
    pub scale: Scale,
}

/// A volume's retention settings.
pub const fn scale_of(volume: &VolumeSpec) -> Scale {
    let keep = volume.policy.keep;
    Scale { all: keep.all, hourly: keep.hourly, daily: keep.daily }
}

/// A snapshot and who holds it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Known {
    /// The snapshot.
    pub info: SnapshotInfo,
    /// Its holders.
    pub nodes: Vec<StoreId>,
    /// The branch by whose name it was called.
    pub branch: Option<String>,
}

impl Known {
    /// What people call it.
    pub fn name(&self) -> String {
        self.branch.clone().unwrap_or_else(|| self.info.head.to_string())
    }
}

/// How the time of a chosen snapshot is reported.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Timing {
    /// The zone in which the user gave a time.
    pub zone: Zone,
    /// Says that the snapshot may be older than the state at that time.
    pub warning: Option<String>,
}

/// Finds the one that is meant.
///
/// # Errors
/// [`ErrorCode::NotFound`] if there is none, [`ErrorCode::Usage`] if the text says nothing, fits
/// several or is a time in the future, and [`ErrorCode::Busy`] if a live node that may have it has not answered.
pub fn choose(
    text: &str,
    volume: &Name,
    catalog: &Catalog,
    now: WallTime,
) -> Result<(Known, Timing), ApiError> {
    choose_among_listed(text, volume, catalog, now).map_err(|error| match catalog.late.first() {
        Some(node) if error.code == ErrorCode::NotFound => not_listed(node, volume),
        _ => error,
    })
}

/// The error that takes the place of "not found" while a node has not said what it has.
pub fn not_listed(node: &Name, volume: &Name) -> ApiError {
    let text = format!("{node} did not list its snapshots of {volume} in time");
    ApiError::new(ErrorCode::Busy, text).hint("try again in a moment")
}

fn choose_among_listed(
    text: &str,
    volume: &Name,
    catalog: &Catalog,
    now: WallTime,
) -> Result<(Known, Timing), ApiError> {
    let text = text.trim();
    let untimed = |known| (known, Timing::default());
    if let Some(found) = branch(text, volume, catalog)? {
        return Ok(untimed(found));
    }
    let list = format!("list them: flocker snapshot ls {volume}");
    if let Some((_, guid)) = catalog.names.iter().find(|(name, _)| name == text) {
        let lost = format!("no live node has snapshot {text} of {volume}");
        return by_id(&id(guid), volume, catalog)
            .map(untimed)
            .map_err(|_none| ApiError::not_found(lost).hint(list));
    }
    let (line, is_newest) = (&catalog.line, is_newest(text));
    let moment = Moment::parse(text, now);
    moment.map_or(Ok(()), |moment| moment.require_past(now))?;
    // What was taken before another snapshot is known as far as it is wanted.
    let may_be_newer = |at| line.last().is_none_or(|last| last.info.taken_at <= at);
    let wants_newer = is_newest || moment.is_some_and(|moment| may_be_newer(moment.end));
    if let Some(master) = catalog.unheard.as_ref().filter(|_| wants_newer) {
        let text = format!("{master}, the master of {volume}, did not list its snapshots in time");
        let hint = "try again in a moment, or specify a snapshot by number: flocker snapshot ls";
        return Err(ApiError::new(ErrorCode::Busy, text).hint(format!("{hint} {volume}")));
    }
    if is_newest {
        let none = || ApiError::not_found(format!("volume {volume} has no snapshot yet"));
        return line.last().cloned().map(untimed).ok_or_else(none);
    }
    if let Some(head) = head(text) {
        let found = line.iter().find(|known| known.info.head == head);
        let none = || ApiError::not_found(format!("volume {volume} has no snapshot {head}"));
        return found.cloned().map(untimed).ok_or_else(|| none().hint(list));
    }
    let found = match moment {
        Some(moment) => by_time(moment, volume, catalog, now),
        None => by_id(text, volume, catalog).map(untimed),
    };
    found.map_err(|error| error.hint(list))
}

/// The state at the end of a moment, or the earlier one that retention has kept in its place.
fn by_time(
    moment: Moment,
    volume: &Name,
    catalog: &Catalog,
    now: WallTime,
) -> Result<(Known, Timing), ApiError> {
    let line: Vec<_> = catalog.line.iter().map(|known| known.info.clone()).collect();
    let zone = moment.zone;
    let asked = zone.show(moment.end.min(now));
    let describe = |info: &SnapshotInfo| format!("{} from {}", info.head, zone.show(info.taken_at));
    let chosen =
        |index: usize, warning| Ok((catalog.line[index].clone(), Timing { zone, warning }));
    let unknown = if catalog.silent.is_empty() { "" } else { " on the nodes that answered" };
    let refuse = |nearest: &str| {
        Err(ApiError::not_found(format!(
            "volume {volume} has no snapshot of {asked}{unknown}: {nearest}"
        )))
    };
    let index = match catalog.scale.state_at(&line, moment.end, now) {
        StateAt::Exact(index) => {
            let warning = unreplicated(catalog, index).map(|reason| {
                format!(
                    "snapshot {} may lack writes from before {asked}: {reason}",
                    describe(&line[index])
                )
            });
            return chosen(index, warning);
        }
        StateAt::Approximate(index) => index,
        // A snapshot that is kept for its name can still be called by the time that a listing shows.
        StateAt::Gone(Some(index)) if moment.is_time_of(line[index].taken_at) => index,
        StateAt::Gone(Some(index)) => {
            let around: Vec<_> = line[index..].iter().take(2).map(describe).collect();
            return refuse(&format!("the nearest are {}", around.join(" and ")));
        }
        StateAt::Gone(None) => {
            let oldest = line.first().map(|first| format!("the oldest is {}", describe(first)));
            return refuse(oldest.as_deref().unwrap_or("it has none yet"));
        }
    };
    let warning = format!(
        "{volume} may have changed between snapshot {} and {asked}; no snapshot in between is kept{unknown}",
        describe(&line[index])
    );
    chosen(index, Some(warning))
}

/// Why the volume may have had states between this snapshot and the next that never reached its history.
fn unreplicated(catalog: &Catalog, index: usize) -> Option<String> {
    let head = catalog.line[index].info.head;
    let Some(next) = catalog.line.get(index + 1) else {
        return catalog.may_lag.then(|| "the master is down, or cannot take snapshots".to_owned());
    };
    let is_tail = |tip: Head| tip.epoch == head.epoch && tip > head;
    let tail = catalog.branches.iter().find(|(_, branch)| is_tail(branch.tip.head));
    let (_, branch) = tail.filter(|_| next.info.head.epoch != head.epoch)?;
    Some(format!("a failover has left later writes in branch {}", branch.name))
}

fn is_newest(text: &str) -> bool {
    matches!(text, "newest" | "latest" | "now")
}

/// Whether this text selects a snapshot by its time, so that it cannot be a name.
pub fn is_time(text: &str) -> bool {
    is_newest(text) || Moment::parse(text, WallTime::default()).is_some()
}

fn branch(text: &str, volume: &Name, catalog: &Catalog) -> Result<Option<Known>, ApiError> {
    let mut found: Option<Known> = None;
    for (node, branch) in catalog.branches.iter().filter(|(_, branch)| branch.name == text) {
        match &mut found {
            None => {
                let called = Some(branch.name.clone());
                found =
                    Some(Known { info: branch.tip.clone(), nodes: vec![*node], branch: called });
            }
            Some(known) if known.info.guid == branch.tip.guid => known.nodes.push(*node),
            Some(_) => {
                let text = format!("several nodes have a branch {text} of {volume}");
                return Err(ApiError::new(ErrorCode::Usage, text)
                    .hint("specify one by id: flocker volume branch ls -o wide"));
            }
        }
    }
    Ok(found)
}

fn by_id(text: &str, volume: &Name, catalog: &Catalog) -> Result<Known, ApiError> {
    let is_id = (MIN_ID..=32).contains(&text.len())
        && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    if !is_id {
        // It may be the name of a branch there.
        if let Some(node) = catalog.late.first() {
            return Err(not_listed(node, volume));
        }
        let shown: String =
            text.chars().take(60).map(|c| if c.is_control() { '?' } else { c }).collect();
        let text = format!(
            "'{shown}' matches no snapshot or branch of {volume}: specify a time such as \
             2026-11-27T10:15, an age such as '10m ago', an epoch and number such as 3/17, or an \
             id prefix"
        );
        return Err(ApiError::new(ErrorCode::Usage, text));
    }
    let tips = catalog.branches.iter().map(|(node, it)| Known {
        info: it.tip.clone(),
        nodes: vec![*node],
        branch: Some(it.name.clone()),
    });
    let mut fits: Vec<Known> = catalog
        .line
        .iter()
        .cloned()
        .chain(tips)
        .filter(|known| id(&known.info.guid).starts_with(text))
        .collect();
    // A branch that several nodes keep comes once for each.
    fits.dedup_by(|again, first| {
        let same = again.info.guid == first.info.guid;
        if same {
            first.nodes.append(&mut again.nodes);
        }
        same
    });
    match fits.len() {
        1 => Ok(fits.remove(0)),
        0 => Err(ApiError::not_found(format!(
            "no snapshot of {volume} has an id starting with {text}"
        ))),
        many => {
            let text = format!(
                "{many} snapshots of {volume} have an id starting with {text}: use a longer \
                     prefix"
            );
            Err(ApiError::new(ErrorCode::Usage, text))
        }
    }
}

/// A snapshot's identity as text.
pub fn id(guid: &Guid) -> String {
    HEXLOWER.encode(guid)
}

/// An epoch and a sequence, as they are printed.
fn head(text: &str) -> Option<Head> {
    let (epoch, seq) = text.split_once('/')?;
    let (generation, counter) = epoch.split_once('.').unwrap_or(("0", epoch));
    let epoch = flocker_base::Epoch::new(generation.parse().ok()?, counter.parse().ok()?);
    Some(Head::new(epoch, seq.parse().ok()?))
}

/// A moment as people write it, in UTC.
pub fn format_time(at: WallTime) -> String {
    let since = Duration::from_millis(at.as_millis());
    match SystemTime::UNIX_EPOCH.checked_add(since) {
        // Beyond the year 9999 there is no such text, and formatting would fail.
        Some(time) if since.as_secs() < 253_402_300_800 => {
            humantime::format_rfc3339_seconds(time).to_string()
        }
        _ => "?".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use flocker_base::{Epoch, VolumeId};
    use proptest::prelude::*;

    use super::*;

    /// 2026-11-27T10:15:00Z.
    const TEN_FIFTEEN: u64 = 1_795_774_500_000;

    fn volume() -> Name {
        Name::new("data").expect("a name")
    }

    fn info(number: u8, taken_at: u64) -> SnapshotInfo {
        SnapshotInfo {
            volume: VolumeId::from_bytes([1; 16]),
            head: Head::new(Epoch::new(0, 3), u64::from(number)),
            guid: [number; 16],
            parent: None,
            taken_at: WallTime::from_millis(taken_at),
            bytes: 0,
            files: 0,
        }
    }

    fn catalog() -> Catalog {
        let store = StoreId::from_bytes([9; 16]);
        let line = (0..5_u8).map(|n| Known {
            info: info(n, TEN_FIFTEEN + u64::from(n) * 20_000),
            nodes: vec![store],
            branch: None,
        });
        let branch = |name: &str, number| BranchInventory {
            name: name.to_owned(),
            kept_at: WallTime::default(),
            snapshots: 1,
            tip: info(number, 7),
        };
        let branches = vec![
            (store, branch("tail-eu-1-2", 0xab)),
            (store, branch("twice", 0xcd)),
            (StoreId::from_bytes([8; 16]), branch("twice", 0xce)),
        ];
        Catalog { line: line.collect(), branches, ..Catalog::default() }
    }

    fn chosen(text: &str) -> Result<u8, ErrorCode> {
        let now = WallTime::from_millis(TEN_FIFTEEN + 100_000);
        let found = choose(text, &volume(), &catalog(), now);
        found.map(|(known, _)| known.info.guid[0]).map_err(|error| {
            assert!(!error.message.is_empty() && !error.hint.is_empty(), "{error:?}");
            error.code
        })
    }

    #[test]
    fn snapshots_are_called_as_people_call_them() {
        let good = [
            ("newest", 4),
            ("2026-11-27T10:15", 2),
            ("2026-11-27 10:15", 2),
            ("2026-11-27T10:15:00Z", 0),
            ("2026-11-27T10:15:20", 1),
            ("2026-11-27T19:15:20+09:00", 1),
            ("2026-11-27", 4),
            ("1m ago", 2),
            ("1m-ago", 2),
            ("1m 40s ago", 0),
            ("3/2", 2),
            ("0202", 2),
            ("tail-eu-1-2", 0xab),
            ("abab", 0xab),
        ];
        for (text, number) in good {
            assert_eq!(chosen(text), Ok(number), "{text}");
        }
    }

    #[test]
    fn an_older_snapshot_is_never_taken_for_the_newest() {
        let now = WallTime::from_millis(TEN_FIFTEEN + 100_000);
        let unheard = Some(Name::new("eu-1").expect("a name"));
        let catalog = Catalog { unheard, ..catalog() };
        for (text, may) in [("newest", false), ("1s ago", false), ("1m ago", true), ("3/2", true)] {
            let found = choose(text, &volume(), &catalog, now);
            assert_eq!(found.is_ok(), may, "{text}");
            let busy = found.err().is_none_or(|error| error.code == ErrorCode::Busy);
            assert!(busy && choose(text, &volume(), &self::catalog(), now).is_ok(), "{text}");
        }
    }

    #[test]
    fn a_live_node_that_has_not_answered_is_not_taken_to_lack_a_snapshot() {
        let now = WallTime::from_millis(TEN_FIFTEEN + 100_000);
        let late = vec![Name::new("eu-1").expect("a name")];
        let catalog = Catalog { late, names: vec![("good".to_owned(), [0xff; 16])], ..catalog() };
        let code = |text| choose(text, &volume(), &catalog, now).err().map(|error| error.code);
        for text in ["good", "ffff", "3/9", "1h ago", "tail-eu-1-3"] {
            assert_eq!(code(text), Some(ErrorCode::Busy), "{text}");
        }
        assert_eq!(code("3/2"), None);
    }

    #[test]
    fn what_fits_none_or_several_is_refused_with_a_way_out() {
        for text in ["2026-11-26", "1h ago", "3/9", "ffff", "99999999 years ago"] {
            assert_eq!(chosen(text), Err(ErrorCode::NotFound), "{text}");
        }
        for text in
            ["", "ab", "yesterday", "2026-13-45", "twice", "../x", "1m", "-1m ago", "\u{1b}[2J"]
        {
            assert_eq!(chosen(text), Err(ErrorCode::Usage), "{text}");
        }
    }

    #[test]
    fn a_local_time_that_is_in_the_future_in_utc_does_not_give_the_newest() {
        assert_eq!(chosen("2026-11-27 19:15:20"), Err(ErrorCode::Usage));
    }

    #[test]
    fn a_state_that_is_gone_is_approximated_with_a_warning_or_refused() {
        let mut catalog = catalog();
        catalog.line.remove(1);
        let ask = |text, days: u64| {
            let now = WallTime::from_millis(TEN_FIFTEEN + 100_000 + days * 86_400_000);
            choose(text, &volume(), &catalog, now).map(|(_, timing)| timing.warning)
        };
        assert_eq!(ask("2026-11-27T10:15:50", 2), Ok(None));
        assert_eq!(
            ask("2026-11-27T11:15:30+01:00", 2).expect("it is near").expect("a warning"),
            "data may have changed between snapshot 3/0 from 2026-11-27 11:15:00 +01:00 and \
             2026-11-27 11:15:30 +01:00; no snapshot in between is kept"
        );
        assert_eq!(
            ask("2026-11-27T10:15:30", 40).expect_err("it is too old").message,
            "volume data has no snapshot of 2026-11-27 10:15:30 UTC: the nearest are 3/0 from \
             2026-11-27 10:15:00 UTC and 3/2 from 2026-11-27 10:15:40 UTC"
        );
        assert!(ask("2026-11-27T10:15:00", 40).is_ok(), "its own time names a snapshot");
    }

    #[test]
    fn a_time_whose_writes_may_not_have_been_replicated_is_not_answered_in_silence() {
        let mut catalog = Catalog { may_lag: true, ..catalog() };
        catalog.line[4].info.head = Head::new(Epoch::new(0, 4), 4);
        let now = WallTime::from_millis(TEN_FIFTEEN + 100_000);
        let warning = |text| choose(text, &volume(), &catalog, now).expect("is kept").1.warning;
        assert_eq!(warning("50s ago"), None);
        assert!(warning("30s ago").expect("warns").ends_with("in branch tail-eu-1-2"));
        assert!(warning("10s ago").expect("warns").contains("the master is down"));
    }

    proptest! {
        #[test]
        fn no_text_breaks_the_reader(text in "\\PC{0,30}|[0-9T: /.a-]{0,22}") {
            let _ = chosen(&text);
        }
    }
}
