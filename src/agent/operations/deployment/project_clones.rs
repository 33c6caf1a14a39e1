//! Creates the volumes of a project that is a clone of another.

use std::fmt;
use std::sync::Arc;

use flocker_base::{Name, WallTime};
use tokio::sync::mpsc;

use crate::agent::catalog::browse::find;
use crate::agent::catalog::selector::{format_time, id};
use crate::agent::context::Context;
use crate::agent::deploy::project::cloning::Cloning;
use crate::agent::operations::volumes;
use crate::api::{ApiError, ProjectRequest};
use crate::manifest::PolicyDraft;

/// A volume to create, and the snapshot that it starts from.
pub(crate) struct VolumeClone {
    pub(super) name: Name,
    original: Name,
    snapshot: String,
    taken_at: WallTime,
}

impl fmt::Display for VolumeClone {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, original, taken_at, .. } = self;
        write!(f, "volume {name} is a clone of {original} as of {}", format_time(*taken_at))
    }
}

/// Finds all snapshots before any is cloned, so that a wrong time changes nothing.
pub(super) async fn snapshots(
    cx: &Arc<Context>,
    request: &ProjectRequest,
    cloning: &Cloning,
) -> Result<Vec<VolumeClone>, ApiError> {
    let at = request.clone_from.as_ref().and_then(|it| it.at.as_deref()).unwrap_or("newest");
    let mut clones = Vec::new();
    for (name, original) in cloning.volumes.clone() {
        let info = Box::pin(find(cx, &original, at)).await?.snapshot.info;
        let (snapshot, taken_at) = (id(&info.guid), info.taken_at);
        clones.push(VolumeClone { name, original, snapshot, taken_at });
    }
    Ok(clones)
}

pub(super) async fn create(cx: &Arc<Context>, clones: Vec<VolumeClone>) -> Result<(), ApiError> {
    let (progress, _) = mpsc::channel(1);
    for VolumeClone { name, original, snapshot, .. } in clones {
        let policy = PolicyDraft::default();
        let clone = volumes::clone(cx, &original, Some(snapshot), vec![name], policy, &progress);
        Box::pin(clone).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::wiring::testing::{TestCluster, name};
    use crate::api::{CloneSource, DownRequest, Operations as _, VolumeRequest};

    const FILE: &str = "services: {db: {image: db, volumes: ['data:/data']}}\nvolumes: {data: }";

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
            let snapshot = VolumeRequest::Snapshot { volume: name("data") };
            node.api.volume(snapshot, mpsc::channel(1).0).await.expect("a snapshot");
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
    }
}
