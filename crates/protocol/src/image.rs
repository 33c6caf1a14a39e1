//! How images travel between the command line and nodes. On a link, that is `docker save` in pieces, each after its
//! length. An empty piece ends it.

use std::io::{self, BufRead, Write};

use bytes::Bytes;
use flocker_api::ApiError;
use flocker_base::Name;
use flocker_engine::docker::images::LocalImages;
use flocker_engine::docker::registry;
use futures_util::{StreamExt as _, stream};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use crate::link::Link;

/// The pieces that wait between Docker and the link.
const QUEUE: usize = 16;

/// Begins the names of the images that scoped tokens have uploaded. No such host can exist.
pub const PRIVATE_REGISTRY: &str = "flocker.invalid";

/// The name under which nodes keep a project's own upload of an image.
pub fn private_name(project: &Name, image: &str) -> String {
    format!("{PRIVATE_REGISTRY}/{project}/{}", without_port(image))
}

/// An image's name in a form that can follow another registry's.
fn without_port(image: &str) -> String {
    let name = registry::short_name(image);
    let (path, last) = name.split_at(name.rfind('/').unwrap_or(0));
    path.to_ascii_lowercase().replace(':', "_") + last.trim_end_matches(":latest")
}

/// A deployed image's name without what [`private_name`] has put in front of it.
pub fn public_name(image: &str) -> &str {
    let private = image.strip_prefix(PRIVATE_REGISTRY).and_then(|rest| rest.splitn(3, '/').nth(2));
    private.unwrap_or(image)
}

/// Whether a deployed image is the one that a file names, or a project's upload of that.
pub fn is_named(deployed: &str, named: &str) -> bool {
    deployed == named
        || (public_name(deployed) != deployed && public_name(deployed) == without_port(named))
}

/// What a client without access to a node's Docker asks about one of a project's images.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum ImageTask {
    /// Also counts how many of these layers, from the lowest, the node has.
    Find(Vec<String>),
    /// The archive of `docker save` follows, as [`flocker_model::exec::Input`] messages.
    Load,
    Untag,
}

/// The image on the node, after an [`ImageTask`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct NodeImage {
    pub id: Option<String>,
    pub created_ms: u64,
    /// The node's.
    pub architecture: String,
    pub layers: usize,
}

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
