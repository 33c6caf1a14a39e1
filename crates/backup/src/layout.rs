//! Backup format 1, which `docs/adr/0040-backups.md` describes: the tags of restic's snapshots. Pure.

use std::collections::BTreeSet;
use std::str::FromStr;
use std::time::{Duration, SystemTime};

use flocker_agent::catalog::selector::format_time;
use flocker_api::ApiError;
use flocker_base::clock::millis;
use flocker_base::{Name, WallTime};
use flocker_protocol::backup::{Backup, Origin};
use flocker_restic::Call;
use serde::Deserialize;

const FORMAT: u32 = 1;
/// The host name of every snapshot, so that restic finds the previous one after a move.
pub(crate) const HOST: &str = "flocker";
/// The directory in a volume's snapshot.
pub(crate) const DATA: &str = "data";
/// Attachments that nothing uses may belong to definitions that are still being saved.
const ATTACHMENT_GRACE: Duration = Duration::from_secs(24 * 3600);

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Snapshot {
    pub(crate) id: String,
    time: String,
    tags: Vec<String>,
    summary: Summary,
}

/// What restic has read.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Summary {
    pub(super) snapshot_id: String,
    total_files_processed: u64,
    total_bytes_processed: u64,
}

impl Summary {
    pub(super) fn parse(output: &[u8]) -> Result<Self, ApiError> {
        let summary = serde_json::from_slice::<Self>(output)
            .ok()
            .filter(|summary| !summary.snapshot_id.is_empty());
        summary.ok_or_else(|| ApiError::internal("restic reported no snapshot"))
    }

    pub(super) fn covers(&self, backup: &Backup) -> bool {
        (self.total_files_processed, self.total_bytes_processed) == (backup.files, backup.bytes)
    }
}

/// Refuses a repository that a newer release has written to, so that no older backup passes for the latest.
pub(crate) fn parse(listed: &[u8]) -> Result<Vec<Snapshot>, String> {
    let mut all: Vec<Snapshot> =
        serde_json::from_slice(listed).map_err(|error| error.to_string())?;
    all.retain(|snapshot| snapshot.tag::<u32>("flocker-format").is_some());
    let newest = all.iter().filter_map(|snapshot| snapshot.tag::<u32>("flocker-format")).max();
    if let Some(format) = newest.filter(|format| *format > FORMAT) {
        return Err(format!(
            "it has backups of format {format}, and this release reads format {FORMAT}: upgrade Flocker"
        ));
    }
    all.sort_by_cached_key(Snapshot::order);
    Ok(all)
}

/// The order of a new backup, and its tag if that is not its time. A backup that a wrong clock dated in
/// the future must not pass for the latest.
pub(crate) fn order_after(
    previous: Option<WallTime>,
    taken: WallTime,
) -> (WallTime, Option<(&'static str, String)>) {
    let order = previous.map_or(taken, |previous| taken.max(previous + Duration::from_millis(1)));
    (order, (order != taken).then(|| ("order", order.as_millis().to_string())))
}

/// The call that creates a snapshot with these tags.
pub(crate) fn call(
    taken: WallTime,
    tags: impl IntoIterator<Item = (&'static str, String)>,
) -> Call {
    let tags = tags.into_iter().chain([("flocker-format", FORMAT.to_string())]);
    let time = format_time(taken)
        .replace('T', " ")
        .replace('Z', &format!(".{:03}", taken.as_millis() % 1000));
    let call = Call::new("backup").flag("no-scan").option("host", [HOST]).option("time", [time]);
    call.option("tag", tags.map(|(name, value)| format!("{name}={value}")))
}

/// The inverse of [`Snapshot::complete`].
pub(crate) fn tags(backup: &Backup) -> impl Iterator<Item = (&'static str, String)> + use<> {
    let all = [
        ("volume", backup.volume.as_ref().map(ToString::to_string)),
        ("project", backup.project.as_ref().map(ToString::to_string)),
        ("files", Some(backup.files.to_string())),
        ("bytes", Some(backup.bytes.to_string())),
        ("group", backup.is_group.then(|| true.to_string())),
        ("metadata", Some(backup.metadata_digest.clone())),
        ("content", backup.content_digest.clone()),
        ("used-by", Some(backup.used_by.clone())),
        ("outside-pool", backup.is_outside_pool.then(|| true.to_string())),
        ("point", backup.origin.point.clone()),
        // restic splits tags at commas.
        (
            "inconsistent",
            backup.origin.inconsistency.as_ref().map(|why| why.replace([',', '\0'], ";")),
        ),
        ("release", backup.origin.release.map(|number| number.to_string())),
        ("services", backup.origin.services_digest.clone()),
        ("definitions", backup.origin.definitions.map(|at| at.as_millis().to_string())),
    ];
    let members = backup.members.clone().into_iter().map(|member| ("member", Some(member.into())));
    all.into_iter()
        .chain(members)
        .filter_map(|(name, value)| Some((name, value.filter(|value| !value.is_empty())?)))
}

impl Snapshot {
    pub(crate) fn values(&self, name: &'static str) -> impl Iterator<Item = &str> {
        self.tags.iter().filter_map(move |tag| tag.strip_prefix(name)?.strip_prefix('='))
    }

    pub(crate) fn tag<T: FromStr>(&self, name: &'static str) -> Option<T> {
        self.values(name).next()?.parse().ok()
    }

    /// See [`order_after`].
    pub(super) fn order(&self) -> WallTime {
        self.tag("order").map_or_else(|| self.taken(), WallTime::from_millis)
    }

    pub(crate) fn taken(&self) -> WallTime {
        let time = humantime::parse_rfc3339(&self.time).ok();
        WallTime::from_millis(
            time.and_then(|time| time.duration_since(SystemTime::UNIX_EPOCH).ok())
                .map_or(0, millis),
        )
    }

    /// restic also saves a snapshot when it could not read everything. The tags say what it should have read.
    pub(crate) fn complete(&self, repository: &str) -> Option<Backup> {
        let backup = Backup {
            volume: self.tag("volume"),
            project: self.tag("project"),
            repository: repository.to_owned(),
            id: self.id.clone(),
            taken: self.taken(),
            files: self.tag("files")?,
            bytes: self.tag("bytes")?,
            is_group: self.tag("group").unwrap_or(false),
            members: self.values("member").filter_map(|name| name.parse().ok()).collect(),
            metadata_digest: self.tag("metadata").unwrap_or_default(),
            content_digest: self.tag("content"),
            used_by: self.tag("used-by").unwrap_or_default(),
            is_outside_pool: self.tag("outside-pool").unwrap_or(false),
            origin: Origin {
                point: self.tag("point"),
                inconsistency: self.tag("inconsistent"),
                release: self.tag("release"),
                services_digest: self.tag("services"),
                definitions: self.tag("definitions").map(WallTime::from_millis),
            },
        };
        self.summary.covers(&backup).then_some(backup)
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.complete("").is_some()
    }
}

/// The definitions that may have run when a backup was taken, the likeliest first. A change is saved a
/// little after it is made, so the next ones count too. `complete` has no attachments.
pub(crate) fn definitions_of<'a>(complete: &'a [Snapshot], backup: &Backup) -> Vec<&'a Snapshot> {
    let tagged = |name, wanted: Option<&str>| {
        Vec::from_iter(
            complete
                .iter()
                .filter(|snapshot| snapshot.values(name).any(|value| Some(value) == wanted)),
        )
    };
    let mut all = tagged("has-services", backup.origin.services_digest.as_deref());
    if all.is_empty() {
        all = tagged("has-project", backup.project.as_ref().map(Name::as_str));
    }
    if let Some(named) =
        all.iter().rfind(|snapshot| Some(snapshot.taken()) == backup.origin.definitions)
    {
        return vec![*named];
    }
    let before = all.iter().rposition(|snapshot| snapshot.taken() <= backup.taken);
    all.into_iter().skip(before.unwrap_or(0)).take(1 + usize::from(before.is_some())).collect()
}

/// What the repository of definitions no longer needs. It keeps those of the volumes' `backups`, those that
/// were in effect within `reach` of the newest, the last of each project, and their attachments.
pub(crate) fn expired_definitions<'a>(
    all: &'a [Snapshot],
    backups: &[Backup],
    reach: Duration,
    now: WallTime,
) -> Vec<&'a Snapshot> {
    let saved = Vec::from_iter(all.iter().filter(|snapshot| snapshot.is_complete()).cloned());
    let needed = backups.iter().flat_map(|backup| definitions_of(&saved, backup));
    let needed: BTreeSet<_> = needed.map(|snapshot| &snapshot.id).collect();
    let complete = || saved.iter().rev();
    let Some(newest) = complete().next().map(|newest| newest.taken().min(now)) else {
        return Vec::new();
    };
    let (mut kept, mut projects, mut replaced) = (BTreeSet::new(), BTreeSet::new(), newest);
    for snapshot in complete() {
        let known = projects.len();
        projects.extend(snapshot.values("has-project"));
        if newest.saturating_since(replaced) <= reach
            || projects.len() > known
            || needed.contains(&snapshot.id)
        {
            kept.extend(snapshot.values("uses").chain([snapshot.id.as_str()]));
        }
        replaced = snapshot.taken();
    }
    let is_settled = |snapshot: &Snapshot| {
        snapshot.is_complete() || newest.saturating_since(snapshot.taken()) > ATTACHMENT_GRACE
    };
    all.iter()
        .filter(|snapshot| !kept.contains(snapshot.id.as_str()) && is_settled(snapshot))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn snapshot(id: &str, day: u8, tags: &str) -> Snapshot {
        let summary =
            Summary { total_files_processed: 1, total_bytes_processed: 5, ..Summary::default() };
        let tags = tags.split(' ').map(str::to_owned).collect();
        Snapshot { id: id.into(), time: format!("2027-01-{day:02}T00:00:00.5Z"), tags, summary }
    }

    #[test]
    fn a_snapshot_that_lacks_files_or_bytes_is_no_backup() {
        let all = ["files=1 bytes=5", "files=2 bytes=5", "files=1 bytes=6", "attachment=a"];
        assert_eq!(
            all.map(|tags| snapshot("", 1, tags).is_complete()),
            [true, false, false, false]
        );
    }

    #[test]
    fn definitions_stay_while_a_backup_may_need_them() {
        let all = [
            snapshot("old-image", 1, "attachment=a"),
            snapshot("image", 1, "attachment=b"),
            snapshot("old", 1, "files=1 bytes=5 has-project=gone uses=old-image"),
            snapshot("last-of-project", 2, "files=1 bytes=5 has-project=gone"),
            snapshot("replaced", 3, "files=1 bytes=5"),
            snapshot("in-effect", 4, "files=1 bytes=5 uses=image"),
            snapshot("truncated", 5, "files=1 bytes=9"),
            snapshot("newest", 20, "files=1 bytes=5"),
            snapshot("uploading", 20, "attachment=c"),
        ];
        let expired =
            expired_definitions(&all, &[], 7 * ATTACHMENT_GRACE, WallTime::from_millis(u64::MAX));
        assert_eq!(
            Vec::from_iter(expired.iter().map(|snapshot| &snapshot.id)),
            ["old-image", "old", "replaced", "truncated"]
        );
        let old = snapshot("", 1, "files=1 bytes=5 project=gone").complete("").unwrap();
        let expired = expired_definitions(
            &all,
            &[old],
            7 * ATTACHMENT_GRACE,
            WallTime::from_millis(u64::MAX),
        );
        assert_eq!(
            Vec::from_iter(expired.iter().map(|snapshot| &snapshot.id)),
            ["replaced", "truncated"]
        );
    }

    #[test]
    fn a_backup_has_the_definitions_that_ran_then_and_not_the_newest() {
        let all = [("a", 1), ("b", 3), ("c", 5), ("d", 7)]
            .map(|(id, day)| snapshot(id, day, &format!("has-project=shop has-services={id}")));
        for (tags, expected) in [
            (String::new(), "bc"),
            ("services=c".to_owned(), "c"),
            (format!("definitions={}", all[0].taken().as_millis()), "a"),
        ] {
            let backup = snapshot("", 4, &format!("files=1 bytes=5 project=shop {tags}"));
            let found = definitions_of(&all, &backup.complete("").unwrap());
            assert_eq!(
                String::from_iter(found.iter().map(|snapshot| snapshot.id.as_str())),
                expected
            );
        }
    }

    #[test]
    fn backups_stay_in_the_order_in_which_they_were_made() {
        let mut previous = None;
        for (day, is_tagged) in [(2, false), (25, false), (3, true), (1, true), (26, false)] {
            let (order, tag) = order_after(previous, snapshot("", day, "").taken());
            assert_eq!(tag.is_some(), is_tagged);
            let tag = tag.map(|(name, value)| format!("{name}={value}")).unwrap_or_default();
            assert_eq!(snapshot("", day, &tag).order(), order);
            assert!(previous.replace(order) < Some(order));
        }
    }
}
