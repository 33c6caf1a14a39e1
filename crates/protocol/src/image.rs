//! Sends a Docker image over a link: `docker save` in pieces, each after its length. An empty piece ends it.

use std::io::{self, BufRead, Write};

use bytes::Bytes;
use flocker_api::ApiError;
use flocker_engine::docker::images::LocalImages;
use futures_util::{StreamExt as _, stream};
use tokio::sync::mpsc;

use crate::link::Link;

/// The pieces that wait between Docker and the link.
const QUEUE: usize = 16;

pub(crate) async fn send(from: &LocalImages, name: &str, link: &mut Link) -> Result<(), ApiError> {
    let failed = |why: String| ApiError::internal(format!("cannot read image {name}: {why}"));
    let mut archive = Box::pin(from.save_checked(name).await.map_err(failed)?);
    let runtime = tokio::runtime::Handle::current();
    let write = move |out: &mut dyn Write| -> io::Result<()> {
        while let Some(bytes) = runtime.block_on(archive.next()) {
            for piece in bytes?.chunks(u16::MAX.into()) {
                out.write_all(&u16::try_from(piece.len()).unwrap_or(u16::MAX).to_le_bytes())?;
                out.write_all(piece)?;
            }
        }
        out.write_all(&[0; 2])?;
        out.flush()
    };
    link.send_stream(write).await?.map_err(|error| failed(error.to_string()))
}

pub(crate) async fn receive(to: &LocalImages, link: &mut Link) -> Result<(), ApiError> {
    let (pieces, mut queue) = mpsc::channel(QUEUE);
    let read = move |input: &mut dyn BufRead| {
        while let Some(piece) = read_piece(input).transpose() {
            let is_broken = piece.is_err();
            if pieces.blocking_send(piece).is_err() || is_broken {
                break;
            }
        }
    };
    let archive = stream::poll_fn(move |context| queue.poll_recv(context));
    let (read, loaded) = tokio::join!(link.receive_stream(read), to.load(archive));
    read.and(loaded.map_err(|why| ApiError::internal(format!("cannot load an image: {why}"))))
}

fn read_piece(input: &mut dyn BufRead) -> io::Result<Option<Bytes>> {
    let mut length = [0; 2];
    input.read_exact(&mut length)?;
    let mut piece = vec![0; usize::from(u16::from_le_bytes(length))];
    input.read_exact(&mut piece)?;
    Ok((!piece.is_empty()).then(|| piece.into()))
}
