//! Resolves a snapshot selector: a time, an age, an epoch and sequence number, an id prefix, or
//! the name of a snapshot or a branch. Pure.

use std::time::{Duration, SystemTime};

use data_encoding::HEXLOWER;
use flocker_api::{ApiError, ErrorCode};
use flocker_base::{Head, Name, StoreId, WallTime};
use flocker_replicate::{Guid, SnapshotInfo};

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
    /// The volume's master, if it lives and did not say what it has: it alone knows the newest.
    pub unheard: Option<Name>,
    /// The names that users and updates gave to snapshots.
    pub names: Vec<(String, Guid)>,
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

/// Finds the one that is meant.
///
/// # Errors
/// [`ErrorCode::NotFound`] if there is none, [`ErrorCode::Usage`] if the text says nothing or fits
/// several.
pub fn choose(
    text: &str,
    volume: &Name,
    catalog: &Catalog,
    now: WallTime,
) -> Result<Known, ApiError> {
    let text = text.trim();
    if let Some(found) = branch(text, volume, catalog)? {
        return Ok(found);
    }
    let list = format!("list them: flocker snapshot ls {volume}");
    if let Some((_, guid)) = catalog.names.iter().find(|(name, _)| name == text) {
        let lost = format!("no live node has snapshot {text} of {volume}");
        return by_id(&id(guid), volume, catalog)
            .map_err(|_none| ApiError::not_found(lost).hint(list));
    }
    let (line, is_newest) = (&catalog.line, is_newest(text));
    // What was taken before another snapshot is known as far as it is wanted.
    let may_be_newer = |at| line.last().is_none_or(|last| last.info.taken_at <= at);
    let wants_newer = is_newest || moment(text, now).is_some_and(may_be_newer);
    if let Some(master) = catalog.unheard.as_ref().filter(|_| wants_newer) {
        let text = format!("{master}, the master of {volume}, did not list its snapshots in time");
        let hint = "try again in a moment, or specify a snapshot by number: flocker snapshot ls";
        return Err(ApiError::new(ErrorCode::Busy, text).hint(format!("{hint} {volume}")));
    }
    if is_newest {
        let none = || ApiError::not_found(format!("volume {volume} has no snapshot yet"));
        return line.last().cloned().ok_or_else(none);
    }
    if let Some(head) = head(text) {
        let found = line.iter().find(|known| known.info.head == head);
        let none = || ApiError::not_found(format!("volume {volume} has no snapshot {head}"));
        return found.cloned().ok_or_else(|| none().hint(list));
    }
    if let Some(moment) = moment(text, now) {
        let found = line.iter().rfind(|known| known.info.taken_at <= moment);
        return found.cloned().ok_or_else(|| {
            let oldest = line.first().map_or_else(
                || "it has none yet".to_owned(),
                |first| format!("the oldest is from {}", format_time(first.info.taken_at)),
            );
            let text =
                format!("volume {volume} has no snapshot from {} or earlier", format_time(moment));
            ApiError::not_found(format!("{text}: {oldest}")).hint(list)
        });
    }
    by_id(text, volume, catalog).map_err(|error| error.hint(list))
}

fn is_newest(text: &str) -> bool {
    matches!(text, "newest" | "latest" | "now")
}

/// Whether this text selects a snapshot by its time, so that it cannot be a name.
pub fn is_time(text: &str) -> bool {
    is_newest(text) || moment(text, WallTime::default()).is_some()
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

/// The last moment of what the text says: a day, a minute, a second (in UTC), or an age.
pub fn moment(text: &str, now: WallTime) -> Option<WallTime> {
    if let Some(age) = text.strip_suffix("ago") {
        let age = age.trim_end_matches([' ', '-', '.']);
        let age = humantime::parse_duration(age).ok()?;
        let millis = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
        return Some(WallTime::from_millis(now.as_millis().saturating_sub(millis)));
    }
    let plain = text.strip_suffix(['Z', 'z']).unwrap_or(text);
    let (whole, span) = match plain.len() {
        10 => (format!("{plain} 00:00:00"), 86_400_000),
        16 => (format!("{plain}:00"), 60_000),
        19 => (plain.to_owned(), 1000),
        _ => return None,
    };
    let at = humantime::parse_rfc3339_weak(&whole).ok()?;
    let since = at.duration_since(SystemTime::UNIX_EPOCH).ok()?;
    Some(WallTime::from_millis(u64::try_from(since.as_millis()).ok()? + span - 1))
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
        found.map(|known| known.info.guid[0]).map_err(|error| {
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

    proptest! {
        #[test]
        fn no_text_breaks_the_reader(text in "\\PC{0,30}|[0-9T: /.a-]{0,22}") {
            let _ = chosen(&text);
        }
    }
}
