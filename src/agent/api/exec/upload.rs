//! Serves an [`ImageTask`] with this node's Docker, for a client that has no access to that.

use std::io;
use std::time::Duration;

use flocker_agent::context::Context;
use flocker_agent::node::image_store::is_name;
use flocker_model::ImagePin;
use flocker_model::exec::Input;
use flocker_protocol::image::{ImageTask, NodeImage};
use flocker_protocol::link::on_thread;
use tokio::io::AsyncWriteExt as _;
use tokio::runtime::Handle;
use tokio::sync::OwnedMutexGuard;
use tokio::time::timeout;
use tokio_util::io::{ReaderStream, SyncIoBridge};

use crate::api::attach::hear;
use crate::api::{ApiError, Duplex, ErrorCode};
use crate::engine::docker::upload::retag;

/// The client's Docker writes all layers to its disk before it sends the first byte.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1800);
const BUFFER_BYTES: usize = 1 << 20;
const MAX_NAME_BYTES: usize = 512;

pub(super) async fn run(
    cx: &Context,
    image: &str,
    task: ImageTask,
    stream: &mut Box<dyn Duplex>,
) -> Result<NodeImage, ApiError> {
    if !is_name(image) || image.contains('@') || image.len() > MAX_NAME_BYTES {
        let text =
            format!("'{:.200}' is not a name that an image can be given", image.escape_debug());
        return Err(ApiError::new(ErrorCode::Usage, text));
    }
    let docker = &cx.images.local;
    let failed = |why: String| ApiError::internal(format!("Docker on {}: {why}", cx.name));
    let architecture = docker
        .architecture()
        .await
        .map_err(|why| failed(why).hint("send images through a node that has Docker"))?;
    // Projects may upload different images under one name. Each must learn its own id, and find its image later.
    let mut turn = None;
    let mut layers = 0;
    match task {
        ImageTask::Find(wanted) if wanted.is_empty() => {}
        ImageTask::Find(wanted) => layers = docker.has_of(&wanted).await.unwrap_or(0),
        ImageTask::Load => turn = Some(load(cx, image, stream).await?),
        ImageTask::Untag => {
            if docker.identify(image).await.map_err(failed)?.is_some() {
                docker.untag(image).await.map_err(failed)?;
            }
        }
    }
    let found = docker.identify(image).await.map_err(failed)?;
    if turn.is_some()
        && let Some(loaded) = &found
    {
        let pin = ImagePin { id: loaded.id.clone(), ..ImagePin::default() };
        docker.tag(&pin.id, &pin.name(image)).await.map_err(failed)?;
    }
    let created_ms = found.as_ref().map_or(0, |own| own.created_ms());
    Ok(NodeImage { id: found.map(|own| own.id), created_ms, architecture, layers })
}

/// Returns the turn on the image's name. It takes that only after the archive has arrived, so that a slow client
/// holds up nobody else.
async fn load(
    cx: &Context,
    image: &str,
    stream: &mut Box<dyn Duplex>,
) -> Result<OwnedMutexGuard<()>, ApiError> {
    let (mut input, received) = tokio::io::duplex(BUFFER_BYTES);
    let (rewritten, output) = tokio::io::duplex(BUFFER_BYTES);
    let (from, to, name) =
        (SyncIoBridge::new(received), SyncIoBridge::new(rewritten), image.to_owned());
    let turn = cx.images.turn(image);
    let runtime = Handle::current();
    let take_turn = move || runtime.block_on(turn.lock_owned());
    let rewriting = on_thread(move || retag(from, io::BufWriter::new(to), &name, take_turn));
    let receiving = async move {
        while let Ok(Ok(Some(Input::Bytes(bytes)))) = timeout(IDLE_TIMEOUT, hear(stream)).await {
            // After the archive's end or an error, the rest is read so that the client gets the answer.
            drop(input.write_all(&bytes).await);
        }
    };
    let loading = cx.images.local.load(ReaderStream::with_capacity(output, BUFFER_BYTES));
    let ((), rewritten, loaded) = tokio::join!(receiving, rewriting, loading);
    match (rewritten?, loaded) {
        (Ok(turn), Ok(())) => Ok(turn),
        (Err(error), _) if error.kind() != io::ErrorKind::BrokenPipe => {
            Err(ApiError::new(ErrorCode::Usage, format!("cannot load the image: {error}")))
        }
        (_, loaded) => {
            let why = loaded.err().unwrap_or_default();
            Err(ApiError::internal(format!("Docker on {} cannot load the image: {why}", cx.name)))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::wiring::testing::{Profile, TestCluster};
    use crate::api::attach::say;

    #[tokio::test]
    async fn a_stalled_upload_leaves_its_name_to_others() {
        let cluster = TestCluster::in_real_time(&["test"], Profile::Containers).await;
        let cx = &cluster.nodes[0].cx;
        // With so small a buffer, the client has said something only once the agent is reading.
        let (mut client, server) = tokio::io::duplex(1);
        let mut stream: Box<dyn Duplex> = Box::new(server);
        let stalling = async {
            say(&mut client, &Input::Bytes(vec![1; 100].into())).await.expect("sends");
            cx.images.turn("app").try_lock_owned().is_ok()
        };
        tokio::select! {
            _ = Box::pin(run(cx, "app", ImageTask::Load, &mut stream)) => panic!("the upload has ended"),
            is_free = stalling => assert!(is_free),
        }
    }
}
