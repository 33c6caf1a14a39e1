//! Creates the volumes of a project that is a clone of another.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use flocker_agent::catalog::browse::{Found, find};
use flocker_agent::catalog::selector::{Timing, id};
use flocker_agent::context::Context;
use flocker_agent::context::lookup::find_volume;
use flocker_api::{ApiError, ErrorCode, ProjectRequest};
use flocker_base::{Name, VolumeId, WallTime};
use flocker_gossip::map::MapView;
use flocker_manifest::PolicyDraft;
use flocker_plan::deploy::project::cloning::Cloning;
use flocker_protocol::moment::{Moment, Zone};
use flocker_records::groups;
use flocker_releases_core::fates::{Fate, Saved, VolumeFate, fate};
use flocker_releases_core::restore_points::{self, Cause, PointVolume, RestorePoint};
use flocker_snapshots::context::SnapshotContext;
use flocker_snapshots::volumes;
use tokio::sync::mpsc;

use crate::context::ReleaseContext;
use crate::restore_point::{self, set_back};

/// A volume to create, and the snapshot that it starts from.
pub(crate) struct VolumeClone {
    pub(super) name: Name,
    original: Name,
    snapshot: Option<String>,
    /// `None` if the snapshot has yet to be taken.
    taken_at: Option<WallTime>,
    timing: Timing,
    /// Why it is not from the same instant as the others.
    fault: Option<String>,
    /// Whether the original is newer than that time. The deployment then creates this volume empty.
    is_empty: bool,
    /// The members of a group that its snapshot lacks.
    later_members: BTreeSet<Name>,
}

impl fmt::Display for VolumeClone {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, original, taken_at, timing, fault, .. } = self;
        if self.is_empty {
            let fate = VolumeFate { volume: name.clone(), fate: Fate::CreatedEmpty };
            return write!(f, "{fate}, because {original} did not exist yet");
        }
        let time = taken_at.map_or_else(|| "now".to_owned(), |at| timing.zone.show(at));
        write!(f, "volume {name} is a clone of {original} as of {time}")?;
        if let Some(why) = fault {
            write!(f, ", not of the project's common instant: {why}")?;
        }
        if let Some(warning) = &timing.warning {
            write!(f, " ({warning})")?;
        }
        self.later_members.iter().try_for_each(|member| {
            let fate = VolumeFate { volume: member.clone(), fate: Fate::CreatedEmpty };
            write!(f, "; its {fate}, because it did not exist yet")
        })
    }
}

/// Finds all snapshots before any is cloned, so that a wrong time changes nothing. It takes none.
pub(super) async fn snapshots(
    cx: &Arc<Context>,
    request: &ProjectRequest,
    cloning: &Cloning,
) -> Result<Vec<VolumeClone>, ApiError> {
    let Some(source) = &request.clone_from else { return Ok(Vec::new()) };
    let at = source.at.as_deref();
    let point = at.and_then(|name| restore_points::find(&cx.map_view(), &source.project, name));
    // A volume that the point lacks, such as an external one, goes by the point's time.
    let time = point.as_ref().map(|point| Zone::default().show(point.taken));
    select(cx, cloning, point.as_ref(), time.as_deref().or(at)).await
}

/// The same, but a deployment that names no time takes a restore point of its source.
pub(super) async fn current(
    cx: &Arc<ReleaseContext>,
    request: &ProjectRequest,
    cloning: &Cloning,
    by: &str,
) -> Result<Vec<VolumeClone>, ApiError> {
    let Some(source) =
        request.clone_from.as_ref().filter(|source| source.at.is_none() && !request.plan)
    else {
        return snapshots(cx, request, cloning).await;
    };
    let mut volumes = Vec::new();
    for original in cloning.volumes.values() {
        volumes.push(find_volume(cx, original)?.spec.id);
    }
    let point = restore_point::take(cx, &source.project, &volumes, Cause::Clone, by).await?;
    select(cx, cloning, Some(&point), Some("newest")).await
}

/// Each volume's snapshot in the point, or else at that time.
async fn select(
    cx: &Arc<Context>,
    cloning: &Cloning,
    point: Option<&RestorePoint>,
    at: Option<&str>,
) -> Result<Vec<VolumeClone>, ApiError> {
    let (mut clones, mut too_early) = (Vec::new(), None);
    for (name, original) in cloning.volumes.clone() {
        let mut clone = VolumeClone {
            name,
            original,
            snapshot: None,
            taken_at: None,
            timing: Timing::default(),
            fault: None,
            is_empty: false,
            later_members: BTreeSet::new(),
        };
        if let Some(at) = at {
            let volume = find_volume(cx, &clone.original)?.spec.id;
            let saved = point.and_then(|point| point.volume(volume));
            let found = match Box::pin(snapshot(cx, &clone.original, saved, at)).await {
                Ok(found) => found,
                Err(error) => {
                    let asked = Moment::parse(at, cx.clock.wall()).map(|moment| moment.end);
                    let time = point.map(|point| point.taken).or(asked);
                    let is_newer = saved.is_none() && time.is_some_and(|it| is_newer(volume, it));
                    let source = if is_newer { Saved::Nothing } else { Saved::Lost };
                    if fate(source, false, true) == Some(Fate::Missing) {
                        return Err(error);
                    }
                    too_early.get_or_insert(error);
                    clones.push(VolumeClone { is_empty: true, ..clone });
                    continue;
                }
            };
            let members =
                BTreeSet::from_iter(groups::members(&cx.map_view(), volume).into_keys().cloned());
            let saved_members = Box::pin(set_back::members_in(cx, &found, members.clone())).await?;
            clone.later_members = &members - &saved_members;
            let info = found.snapshot.info;
            clone.timing = found.timing;
            clone.snapshot = Some(id(&info.guid));
            clone.taken_at = Some(
                saved.filter(|saved| saved.is_fresh).map_or(info.taken_at, |saved| saved.taken),
            );
            clone.fault = match saved {
                Some(saved) => saved.fault.clone(),
                None => point.map(|_| "it is not in the restore point".to_owned()),
            };
        }
        clones.push(clone);
    }
    // A time before all volumes is a mistake.
    too_early.filter(|_| clones.iter().all(|clone| clone.is_empty)).map_or(Ok(clones), Err)
}

async fn snapshot(
    cx: &Arc<Context>,
    volume: &Name,
    saved: Option<&PointVolume>,
    at: &str,
) -> Result<Found, ApiError> {
    if let Some(after_exit) = saved.and_then(|saved| saved.after_exit) {
        match find(cx, volume, &id(&after_exit)).await {
            Err(error) if error.code == ErrorCode::NotFound => {}
            found => return found,
        }
    }
    let selector =
        saved.and_then(|saved| saved.snapshot.as_ref()).map_or_else(|| at.to_owned(), id);
    find(cx, volume, &selector).await
}

/// Ids begin with the time of their creation.
fn is_newer(volume: VolumeId, than: WallTime) -> bool {
    volume >= VolumeId::new(than, [0; 10])
}

/// A note for each volume that the source has lost since the point.
pub(super) fn missing(view: &MapView, request: &ProjectRequest) -> Vec<String> {
    let source = request.clone_from.as_ref();
    let point = source.and_then(|it| restore_points::find(view, &it.project, it.at.as_deref()?));
    let volumes = point.into_iter().flat_map(|point| point.volumes);
    let removed = volumes.filter(|volume| set_back::present(view, volume.id).is_none());
    removed.map(|it| VolumeFate { volume: it.name, fate: Fate::Missing }.to_string()).collect()
}

pub(super) async fn create(
    cx: &Arc<SnapshotContext>,
    clones: Vec<VolumeClone>,
) -> Result<(), ApiError> {
    let (progress, _) = mpsc::channel(1);
    for VolumeClone { name, original, snapshot, .. } in clones.into_iter().filter(|it| !it.is_empty)
    {
        let policy = PolicyDraft::default();
        let clone = volumes::clone(cx, &original, snapshot, vec![name], policy, &progress);
        Box::pin(clone).await?;
    }
    Ok(())
}
