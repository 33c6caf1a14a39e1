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
    let is_load = matches!(task, ImageTask::Load);
    let _turn = if is_load { Some(cx.images.turn(image).lock_owned().await) } else { None };
    let mut layers = 0;
    match task {
        ImageTask::Find(wanted) if wanted.is_empty() => {}
        ImageTask::Find(wanted) => layers = docker.has_of(&wanted).await.unwrap_or(0),
        ImageTask::Load => load(cx, image, stream).await?,
        ImageTask::Untag => {
            if docker.identify(image).await.map_err(failed)?.is_some() {
                docker.untag(image).await.map_err(failed)?;
            }
        }
    }
    let found = docker.identify(image).await.map_err(failed)?;
    if is_load && let Some(loaded) = &found {
        let pin = ImagePin { id: loaded.id.clone(), ..ImagePin::default() };
        docker.tag(&pin.id, &pin.name(image)).await.map_err(failed)?;
    }
    let created_ms = found.as_ref().map_or(0, |own| own.created_ms());
    Ok(NodeImage { id: found.map(|own| own.id), created_ms, architecture, layers })
}

async fn load(cx: &Context, image: &str, stream: &mut Box<dyn Duplex>) -> Result<(), ApiError> {
    let (mut input, received) = tokio::io::duplex(BUFFER_BYTES);
    let (rewritten, output) = tokio::io::duplex(BUFFER_BYTES);
    let (from, to, name) =
        (SyncIoBridge::new(received), SyncIoBridge::new(rewritten), image.to_owned());
    let rewriting = on_thread(move || retag(from, io::BufWriter::new(to), &name));
    let receiving = async move {
        while let Ok(Ok(Some(Input::Bytes(bytes)))) = timeout(IDLE_TIMEOUT, hear(stream)).await {
            // After the archive's end or an error, the rest is read so that the client gets the answer.
            drop(input.write_all(&bytes).await);
        }
    };
    let loading = cx.images.local.load(ReaderStream::with_capacity(output, BUFFER_BYTES));
    let ((), rewritten, loaded) = tokio::join!(receiving, rewriting, loading);
    match (rewritten?, loaded) {
        (Ok(()), Ok(())) => Ok(()),
        (Err(error), _) if error.kind() != io::ErrorKind::BrokenPipe => {
            Err(ApiError::new(ErrorCode::Usage, format!("cannot load the image: {error}")))
        }
        (_, loaded) => {
            let why = loaded.err().unwrap_or_default();
            Err(ApiError::internal(format!("Docker on {} cannot load the image: {why}", cx.name)))
        }
    }
}
