//! Creates the volumes of a project that is a clone of another.

use std::fmt;
use std::sync::Arc;

use flocker_base::{Name, WallTime};
use tokio::sync::mpsc;

use crate::agent::catalog::browse::find;
use crate::agent::catalog::selector::{format_time, id};
use crate::agent::context::Context;
use crate::agent::context::lookup::find_volume;
use crate::agent::deploy::project::cloning::Cloning;
use crate::agent::operations::volumes;
use crate::agent::restore_point;
use crate::agent::state::restore_points::{self, Cause, RestorePoint};
use crate::api::{ApiError, ProjectRequest};
use crate::manifest::PolicyDraft;

/// A volume to create, and the snapshot that it starts from.
pub(crate) struct VolumeClone {
    pub(super) name: Name,
    original: Name,
    snapshot: Option<String>,
    /// `None` if the snapshot has yet to be taken.
    taken_at: Option<WallTime>,
    /// Why it is not from the same instant as the others.
    fault: Option<String>,
}

impl fmt::Display for VolumeClone {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, original, taken_at, fault, .. } = self;
        let time = taken_at.map_or_else(|| "now".to_owned(), format_time);
        write!(f, "volume {name} is a clone of {original} as of {time}")?;
        fault.iter().try_for_each(|why| write!(f, ", not of the project's common instant: {why}"))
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
    let time = point.as_ref().map(|point| format_time(point.taken));
    select(cx, cloning, point.as_ref(), time.as_deref().or(at)).await
}

/// The same, but a deployment that names no time takes a restore point of its source.
pub(super) async fn current(
    cx: &Arc<Context>,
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
    let mut clones = Vec::new();
    for (name, original) in cloning.volumes.clone() {
        let mut clone = VolumeClone { name, original, snapshot: None, taken_at: None, fault: None };
        if let Some(at) = at {
            let volume = find_volume(cx, &clone.original)?.spec.id;
            let saved = point.and_then(|point| point.volume(volume));
            let selector =
                saved.and_then(|saved| saved.snapshot.as_ref()).map_or_else(|| at.to_owned(), id);
            let info = Box::pin(find(cx, &clone.original, &selector)).await?.snapshot.info;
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
    Ok(clones)
}

pub(super) async fn create(cx: &Arc<Context>, clones: Vec<VolumeClone>) -> Result<(), ApiError> {
    let (progress, _) = mpsc::channel(1);
    for VolumeClone { name, original, snapshot, .. } in clones {
        let policy = PolicyDraft::default();
        let clone = volumes::clone(cx, &original, snapshot, vec![name], policy, &progress);
        Box::pin(clone).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::wiring::testing::{TestCluster, name};
    use crate::api::{CloneSource, DownRequest, Operations as _};

    const FILE: &str = "services: {db: {image: db, volumes: ['data:/data']}}\n\
        volumes: {data: {x-flocker: {snapshot-every: never}}}";

    #[tokio::test]
    async fn a_clone_starts_on_the_data_of_its_source_and_can_be_made_again() {
        let cluster = TestCluster::with_containers(1).await;
        cluster.up(FILE).await;
        let (node, _) = cluster.running("db").await;
        let clone = async |at: Option<&str>| {
            let source = CloneSource { project: name("test"), at: at.map(str::to_owned) };
            cluster.try_up_as("copy", FILE, |it| it.clone_from = Some(source)).await
        };
        for content in ["first", "second"] {
            node.write(node.volume("data").id, "file", content);
            clone(Some("2001-01-01T00:00:00Z")).await.expect_err("no snapshot is that old");
            assert!(node.cx.map_view().volume_named(&name("copy-data")).is_none());
            clone(None).await.expect("clones");
            cluster.running("copy-db").await;
            let copy = node.volume("copy-data").id;
            assert_eq!(node.read(copy, "file"), content);
            node.write(copy, "file", "changed");
            assert_eq!(node.read(node.volume("data").id, "file"), content);
            let down = DownRequest { project: name("copy"), volumes: true };
            node.api.down(down).await.expect("removes the clone");
        }
        let points = restore_points::all(&node.cx.map_view(), &name("test"));
        assert_eq!(points.len(), 2);
        clone(Some(&points[1].name)).await.expect("clones a restore point");
        cluster.running("copy-db").await;
        assert_eq!(node.read(node.volume("copy-data").id, "file"), "first");

        node.write(node.volume("data").id, "file", "third");
        let (progress, _) = mpsc::channel(1);
        volumes::clone(
            &node.cx,
            &name("data"),
            None,
            vec![name("single")],
            PolicyDraft::default(),
            &progress,
        )
        .await
        .expect("clones one volume");
        let single = node.volume("single").id;
        assert_eq!(cluster.master_of(single).await.read(single, "file"), "third");
    }
}
