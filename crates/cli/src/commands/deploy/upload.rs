//! Sends images to a node over HTTPS, where its Docker cannot be reached. The agent loads them.

use flocker_api::attach::say;
use flocker_api::{ApiError, ErrorCode};
use flocker_base::Name;
use flocker_engine::docker::images::{LocalImages, MAX_LAYER_BYTES};
use flocker_model::exec::Input;
use flocker_protocol::image::{ImageTask, NodeImage};
use flocker_protocol::reply::Reply;
use flocker_protocol::session::{Request, answer};
use futures_util::StreamExt as _;

use crate::commands::Context;
use crate::commands::projects::session;
use crate::output;
use crate::render::values::clean;

const PIECE_BYTES: usize = 256 * 1024;

fn request(project: &Name, image: &str, task: ImageTask) -> Request {
    Request::Image {
        project: project.clone(),
        image: image.to_owned(),
        task,
        reply: Reply::default(),
    }
}

pub(super) async fn ask(
    context: &Context,
    project: &Name,
    image: &str,
    task: ImageTask,
) -> Result<NodeImage, ApiError> {
    answer(session::open(context, &request(project, image, task)).await?, Reply::default()).await
}

/// Sends the local image `source` unless the node has it as `image`, and returns its id there.
pub(super) async fn send(
    context: &Context,
    project: &Name,
    local: &LocalImages,
    source: &str,
    image: &str,
) -> Result<Option<String>, ApiError> {
    let failed = |why: String| {
        ApiError::internal(format!("cannot send image {image}: {why}")).hint("nothing was deployed")
    };
    let own = local.identify(source).await.map_err(failed)?.map(|own| own.id);
    let layers = local.layers_of(source, MAX_LAYER_BYTES).await.map_err(failed)?;
    let found = ask(context, project, image, ImageTask::Find(layers.clone())).await?;
    if found.id.is_some() && found.id == own {
        return Ok(own);
    }
    let mut skipped = found.layers;
    loop {
        if !context.quiet() {
            let part =
                format!(" ({} of {} layers)", layers.len().saturating_sub(skipped), layers.len());
            output::note(&clean(&format!(
                "sending image {image}{}",
                if skipped > 0 { &part } else { "" }
            )));
        }
        let mut archive = Box::pin(
            local.save_without(source, skipped).await.map_err(|it| failed(it.to_string()))?,
        );
        let mut stream = session::open(context, &request(project, image, ImageTask::Load)).await?;
        let (bar, mut sent) = (context.bar(), 0);
        'sending: while let Some(bytes) = archive.next().await {
            let mut bytes = bytes.map_err(|it| failed(it.to_string()))?;
            sent += bytes.len();
            bar.show(&format!("{} MiB sent", sent >> 20));
            while !bytes.is_empty() {
                let piece = bytes.split_to(bytes.len().min(PIECE_BYTES));
                // The agent's answer says why it has stopped reading.
                if say(&mut stream, &Input::Bytes(piece)).await.is_err() {
                    break 'sending;
                }
            }
        }
        drop(say(&mut stream, &Input::End).await);
        match answer::<NodeImage>(stream, Reply::default()).await {
            // A layer may have been removed meanwhile, and the containerd image store needs all of them.
            Err(error) if skipped > 0 && error.code == ErrorCode::Internal => skipped = 0,
            loaded => return Ok(loaded?.id),
        }
    }
}
