//! The releases of each project, as annotations in the map. Pure.
//!
//! A release is a small header and a body in parts, and counts only once all parts have arrived. Each node
//! writes to its own slots, so the two sides of a partition never overwrite each other's releases.

#![allow(missing_docs, reason = "this crate is internal")]

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use flocker_base::{Name, ServiceId, StoreId, WallTime};
use flocker_documents::{ApiError, ErrorCode};
use flocker_gossip::map::{Annotation, MapView};
use flocker_model::ServiceSpec;
use flocker_records::nodes::is_removed;
use serde::{Deserialize, Serialize};

mod access_rules;
pub mod annotations;
pub mod definitions;
pub mod fates;
pub mod files;
pub mod origins;
pub mod passes;
pub mod purge;
pub mod ran;
pub mod repetition;
pub mod reserved;
pub mod restore_points;
pub mod spec_diff;
pub mod summary;
pub mod target;
pub mod unfinished;
pub mod upgrade;

use annotations::{RELEASE, RELEASE_HELD, RELEASE_PART};
use definitions::{Definitions, fingerprint};
use ran::Ran;

/// How many of the newest releases are kept.
const MAX_RELEASES: usize = 10;
const PART_BYTES: usize = 24 << 10;
const MAX_BODY_MIB: usize = 2;

/// Each side of a partition may use the same number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ReleaseId {
    pub number: u32,
    pub node: StoreId,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Cause {
    Deploy,
    Down,
    Rollback,
    Restore,
    /// The project was in this state without a release that says so.
    Found,
    /// A cause that a later version has added.
    #[serde(other)]
    Other,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Release {
    pub id: ReleaseId,
    pub created: WallTime,
    pub by: String,
    pub cause: Cause,
    /// The release that it replaced.
    pub parent: Option<ReleaseId>,
    pub has_failed_parent: bool,
    /// The releases that had lost to its parent.
    pub lost: Vec<ReleaseId>,
    pub undo: Undo,
    /// What ran until then. Releases of 0.4.0 lack this and the next three.
    #[serde(default)]
    pub before: Option<Ran>,
    /// The restore point that was taken before it.
    #[serde(default)]
    pub point: Option<String>,
    /// The services whose exits [belong to that point](restore_points::exits).
    #[serde(default)]
    pub stops: BTreeSet<ServiceId>,
    /// Set if it comes with replaced data.
    #[serde(default)]
    pub attempt: Option<repetition::Attempt>,
    /// A version vector: the newest release of each node that its author knew.
    seen: Vec<ReleaseId>,
    slot: u32,
    parts: u32,
    checksum: String,
}

/// Where a rollback without a target goes. The retries of a failed release share it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Undo {
    pub release: Option<u32>,
    /// What ran under that release.
    #[serde(default)]
    pub ran: Option<Ran>,
    pub point: Option<String>,
    pub first_attempt: WallTime,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Body {
    pub definitions: Definitions,
    pub removed: BTreeSet<ServiceId>,
    /// The [`fingerprint`]s of the values that it replaces. Any other value is a later edit, and stays.
    pub replaced: BTreeSet<u64>,
    /// Whether the data was replaced too. It then starts services, and no update is rolled back.
    pub has_new_data: bool,
    pub changes: Vec<String>,
}

impl Body {
    pub const fn new(definitions: Definitions) -> Self {
        Self {
            definitions,
            removed: BTreeSet::new(),
            replaced: BTreeSet::new(),
            has_new_data: false,
            changes: Vec::new(),
        }
    }

    pub fn replaces(&self, value: &impl Serialize) -> bool {
        self.replaced.contains(&fingerprint(value))
    }

    /// Fails if the map could not hold the release, or one of its records.
    pub fn encode(&self) -> Result<Vec<u8>, ApiError> {
        self.definitions.check_sizes()?;
        let bytes =
            serde_json::to_vec(self).map_err(|error| ApiError::internal(error.to_string()))?;
        if bytes.len() > MAX_BODY_MIB << 20 {
            let project = &self.definitions.project.name;
            let text = format!("the definitions of project {project} exceed {MAX_BODY_MIB} MiB");
            return Err(ApiError::new(ErrorCode::BadManifest, text).hint("split the project"));
        }
        Ok(bytes)
    }
}

impl Release {
    /// The successor of all releases that this node knows.
    pub fn next(
        view: &MapView,
        project: &Name,
        node: StoreId,
        cause: Cause,
        by: String,
        created: WallTime,
    ) -> Self {
        let seen = version_vector(&headers(view, project));
        let number = seen.iter().map(|id| id.number.saturating_add(1)).max().unwrap_or(1);
        let whole = whole(view, project);
        Self {
            id: ReleaseId { number, node },
            created,
            by,
            cause,
            parent: whole.first().map(|parent| parent.id),
            has_failed_parent: false,
            lost: rivals(&whole).map(|rival| rival.id).collect(),
            undo: Undo::default(),
            before: Ran::now(view, project),
            point: None,
            stops: BTreeSet::new(),
            attempt: None,
            seen,
            slot: 0,
            parts: 0,
            checksum: String::new(),
        }
    }

    /// Makes it succeed only those releases of other nodes that its plan [knew](known). One that has arrived since
    /// is then its rival, and the passes undo it.
    pub fn set_planned_with(&mut self, view: &MapView, project: &Name, known: &[ReleaseId]) {
        let author = self.id.node;
        self.seen.retain(|id| id.node == author);
        self.seen.extend(known.iter().filter(|id| id.node != author));
        let mut earlier = whole(view, project);
        earlier.retain(|release| self.succeeds(release.id));
        self.parent = earlier.first().map(|parent| parent.id);
        self.lost = rivals(&earlier).map(|rival| rival.id).collect();
    }

    /// The changes that store it with an encoded body, in place of an expired release.
    pub fn store(mut self, view: &MapView, project: &Name, body: &[u8]) -> Vec<Annotation> {
        let kept = kept(view, project);
        while kept.iter().any(|other| other.place() == self.place()) {
            self.slot += 1;
        }
        let mut changes = Vec::new();
        for part in body.chunks(PART_BYTES) {
            changes.push(RELEASE_PART.set(&self.part_key(project, self.parts), &part.to_vec()));
            self.parts += 1;
        }
        self.checksum = checksum(body);
        changes.push(RELEASE.set(&(project.clone(), self.place()), &self));
        // A removed node never reuses its slots.
        for old in headers(view, project) {
            if is_removed(view, old.id.node) && !kept.contains(&old) {
                changes.push(RELEASE.remove(&(project.clone(), old.place())));
                let keys = (0..old.parts).map(|index| old.part_key(project, index));
                let keys = keys.take_while(|key| RELEASE_PART.contains(view, key));
                changes.extend(keys.map(|key| RELEASE_PART.remove(&key)));
            }
        }
        changes
    }

    pub fn body(&self, view: &MapView, project: &Name) -> Option<Body> {
        serde_json::from_slice(&self.bytes(view, project)?).ok()
    }

    fn bytes(&self, view: &MapView, project: &Name) -> Option<Vec<u8>> {
        let mut bytes = Vec::new();
        for index in 0..self.parts {
            bytes.extend(RELEASE_PART.readable(view, &self.part_key(project, index))?);
        }
        (checksum(&bytes) == self.checksum).then_some(bytes)
    }

    const fn place(&self) -> (StoreId, u32) {
        (self.id.node, self.slot)
    }

    fn part_key(&self, project: &Name, index: u32) -> (Name, (StoreId, (u32, u32))) {
        (project.clone(), (self.id.node, (self.slot, index)))
    }

    fn succeeds(&self, other: ReleaseId) -> bool {
        self.seen.iter().any(|seen| seen.node == other.node && seen.number >= other.number)
    }
}

/// The newest release of each node that is among these, or that one of them has seen.
fn version_vector(releases: &[Release]) -> Vec<ReleaseId> {
    let ids = releases.iter().flat_map(|release| release.seen.iter().chain([&release.id]));
    let ascending: BTreeSet<ReleaseId> = ids.copied().collect();
    let newest: BTreeMap<_, _> = ascending.into_iter().map(|id| (id.node, id)).collect();
    newest.into_values().collect()
}

/// The version vector of the releases that a plan from this view takes into account.
pub fn known(view: &MapView, project: &Name) -> Vec<ReleaseId> {
    version_vector(&whole(view, project))
}

fn checksum(bytes: &[u8]) -> String {
    blake3::hash(bytes).to_hex()[..32].to_owned()
}

/// Newest first. Clocks only decide between rivals of one number.
fn headers(view: &MapView, project: &Name) -> Vec<Release> {
    let mut all: Vec<_> = RELEASE.under(view, project).filter_map(|(_, header)| header).collect();
    all.sort_by_key(|own| Reverse((own.id.number, own.cause != Cause::Found, own.created, own.id)));
    all
}

/// The releases whose parts have all arrived, the current one first.
pub fn whole(view: &MapView, project: &Name) -> Vec<Release> {
    #[derive(PartialEq, Eq, Hash)]
    struct WholeReleases(Name);

    // Each state of the map has its checksums verified once.
    view.memoized(WholeReleases(project.clone()), || {
        let mut all = headers(view, project);
        all.retain(|release| release.bytes(view, project).is_some());
        all
    })
}

/// The history: the newest releases, and those that a restore point or a rollback needs.
pub fn kept(view: &MapView, project: &Name) -> Vec<Release> {
    let pinned = pinned(view, project);
    let all = whole(view, project).into_iter().enumerate();
    all.filter(|(index, release)| *index < MAX_RELEASES || pinned.contains(&release.id.number))
        .map(|(_, release)| release)
        .collect()
}

fn pinned(view: &MapView, project: &Name) -> BTreeSet<u32> {
    let mut numbers = BTreeSet::new();
    for point in restore_points::all(view, project) {
        numbers.extend(point.ran.iter().flat_map(Ran::releases).chain(point.release));
    }
    if let Some(Release { before, undo, .. }) = headers(view, project).first() {
        numbers.extend(before.iter().chain(&undo.ran).flat_map(Ran::releases).chain(undo.release));
    }
    numbers
}

/// Those of a list, newest first, that were made without the knowledge of the first, and have lost to it.
pub fn rivals(all: &[Release]) -> impl Iterator<Item = &Release> {
    all.iter().skip(1).filter(|other| !all[0].succeeds(other.id))
}

/// Whether a release of this list has lost to a rival, now or earlier.
pub fn has_lost(all: &[Release], id: ReleaseId) -> bool {
    rivals(all).any(|rival| rival.id == id) || all.iter().any(|later| later.lost.contains(&id))
}

pub fn projects(view: &MapView) -> BTreeSet<Name> {
    RELEASE.keys(view).map(|(project, _)| project).collect()
}

pub fn current(view: &MapView, project: &Name) -> Option<Release> {
    headers(view, project).into_iter().find(|release| release.bytes(view, project).is_some())
}

/// The current release, or its nearest ancestor with another cause.
fn newest_except(view: &MapView, project: &Name, cause: Cause) -> Option<ReleaseId> {
    let mut wanted = current(view, project)?.id;
    for release in headers(view, project) {
        if release.id == wanted && release.cause == cause {
            wanted = release.parent?;
        }
    }
    Some(wanted)
}

/// The number of the release that the project's data belongs to.
pub fn running(view: &MapView, project: &Name) -> Option<u32> {
    newest_except(view, project, Cause::Down).map(|id| id.number)
}

/// The newest release that someone has asked for.
pub fn requested(view: &MapView, project: &Name) -> Option<ReleaseId> {
    newest_except(view, project, Cause::Found)
}

pub fn is_applied(view: &MapView, project: &Name) -> bool {
    passes::unfinished(view, project).is_none()
}

/// The services that a rollback or restore has stopped, and has yet to start.
pub fn held(view: &MapView, project: &Name) -> BTreeSet<Name> {
    RELEASE_HELD.readable(view, project).unwrap_or_default()
}

/// The restore point that a rollback with data returns to by default.
pub(crate) fn undo_point(view: &MapView, project: &Name) -> Option<String> {
    current(view, project)?.undo.point
}

/// The services whose images and files must stay, because a release with them is due or pinned.
#[derive(Debug, Default)]
pub struct Retained {
    /// By checksum, so that each body is decoded once.
    services: BTreeMap<String, Vec<ServiceSpec>>,
}

impl Retained {
    pub fn read(&mut self, view: &MapView) -> impl Iterator<Item = &ServiceSpec> + use<'_> {
        let mut known = std::mem::take(&mut self.services);
        for project in projects(view) {
            let all = headers(view, &project);
            let mut numbers = pinned(view, &project);
            numbers.extend(all.first().map(|newest| newest.id.number));
            for release in all.iter().filter(|release| numbers.contains(&release.id.number)) {
                let services = known.remove(&release.checksum).or_else(|| {
                    Some(release.body(view, &project)?.definitions.specs().cloned().collect())
                });
                self.services.extend(services.map(|all| (release.checksum.clone(), all)));
            }
        }
        self.services.values().flatten()
    }
}
