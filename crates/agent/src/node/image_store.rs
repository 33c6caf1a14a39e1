//! This node's container images, and the protocol that copies one between peers. Images are always
//! pulled by the node that needs them, never pushed.
//!
//! ```text
//!   client ── image name ─▶ peer        one stream on the data port
//!          ◀─ whether it has it, and its layers
//!          ── how many of the lowest layers the client has ─▶
//!          ◀─ `docker save` without those layers, in chunks; an empty chunk ends it
//! ```

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use flocker_base::sync::locked;
use flocker_base::{BootTime, StoreId};
use flocker_engine::docker::images::{LocalImages, MAX_LAYER_BYTES};
use flocker_gossip::model::ServiceSpec;
use flocker_placement::images::ImageState;
use flocker_placement::takeover::MissingImage;
use flocker_quic::frame;
use flocker_replicate::Transport;
use futures_util::{StreamExt as _, stream};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::Semaphore;

/// A peer says in this time whether it has an image.
const ANSWER_DEADLINE: Duration = Duration::from_secs(5);

/// The first piece comes in this time, or none does: a peer's Docker has written all to its disk before it.
pub(crate) const FIRST_PIECE_DEADLINE: Duration = Duration::from_secs(1800);

/// The same for each further one.
const PIECE_DEADLINE: Duration = Duration::from_secs(60);

/// Images that are given to peers at the same time.
const MAX_GIVEN: usize = 2;

/// The longest question and answer. The digests of as many layers as Docker takes are 9 KiB.
pub(crate) const MAX_MESSAGE_BYTES: usize = 16 << 10;

/// Time for the asker to look which layers it has.
const COMPARE_TIMEOUT: Duration = Duration::from_secs(15);

/// The longest piece of an image.
pub(crate) const MAX_PIECE: usize = 1 << 20;

/// The largest image.
const MAX_IMAGE: u64 = 64 << 30;

/// What one node asks another for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wanted {
    pub image: String,
    /// What the asker's Docker runs.
    pub architecture: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    /// It follows.
    Here,
    /// It is not here, or for other machines.
    NotHere,
    /// It is here, and others are being given images.
    Busy,
}

/// The pulls of one image that have not made it usable.
#[derive(Clone, Debug)]
pub(crate) struct FailedPulls {
    pub(crate) count: u32,
    pub(crate) last: BootTime,
    pub(crate) why: String,
}

/// This node's images, and the way to those of others.
pub struct ImageStore {
    pub local: LocalImages,
    peers: Arc<dyn Transport>,
    given: Semaphore,
    /// The result of each wanted image's last check.
    pub states: Mutex<BTreeMap<String, ImageState>>,
    pub(crate) failed_pulls: Mutex<HashMap<String, FailedPulls>>,
    /// Since when each image has been on too few nodes.
    pub(crate) short_since: Mutex<HashMap<String, BootTime>>,
    /// What this node's Docker runs, once it has said so.
    pub architecture: Mutex<Option<String>>,
    /// One fetches an image; who wants the same one waits.
    turns: Mutex<HashMap<String, Arc<tokio::sync::Mutex<()>>>>,
}

impl ImageStore {
    pub fn new(docker: &Path, peers: Arc<dyn Transport>) -> Arc<Self> {
        Arc::new(Self {
            local: LocalImages(docker.to_owned()),
            peers,
            given: Semaphore::new(MAX_GIVEN),
            states: Mutex::default(),
            failed_pulls: Mutex::default(),
            short_since: Mutex::default(),
            architecture: Mutex::default(),
            turns: Mutex::default(),
        })
    }

    /// What this node's Docker runs, as images name it.
    pub async fn architecture(&self) -> Result<String, String> {
        if let Some(known) = locked(&self.architecture).clone() {
            return Ok(known);
        }
        let found = self.local.architecture().await?;
        Ok(locked(&self.architecture).get_or_insert(found).clone())
    }

    /// Whether the service could start here without waiting for an image, as far as is known.
    pub(crate) fn suffice_for(&self, service: &ServiceSpec) -> bool {
        let container = service.engine.container();
        container.is_none_or(|container| self.missing(&container.pinned_image()).is_none())
    }

    /// The image, if it was not here when it was last looked for.
    pub fn missing(&self, image: &str) -> Option<MissingImage> {
        let fetch_failed = match locked(&self.states).get(image) {
            Some(ImageState::Held) => return None,
            Some(ImageState::Failed | ImageState::Foreign) => true,
            Some(ImageState::Fetching) | None => false,
        };
        Some(MissingImage { name: image.to_owned(), fetch_failed })
    }

    /// Records the result of a check, and returns whether it is news. An image stays foreign until it is here.
    pub fn note(&self, image: &str, state: ImageState) -> bool {
        let mut states = locked(&self.states);
        if state != ImageState::Held && states.get(image) == Some(&ImageState::Foreign) {
            return false;
        }
        states.insert(image.to_owned(), state) != Some(state)
    }

    pub fn turn(&self, image: &str) -> Arc<tokio::sync::Mutex<()>> {
        let mut turns = locked(&self.turns);
        turns.retain(|_, turn| Arc::strong_count(turn) > 1);
        Arc::clone(turns.entry(image.to_owned()).or_default())
    }

    /// Answers a peer that wants an image.
    pub async fn serve<S>(&self, stream: &mut S) -> io::Result<()>
    where
        S: AsyncRead + AsyncWrite + Send + Unpin,
    {
        let wanted = tokio::time::timeout(ANSWER_DEADLINE, read::<Wanted>(stream)).await??;
        let known = is_name(&wanted.image);
        let here = if known { self.local.architecture_of(&wanted.image).await } else { Ok(None) };
        if here.map_err(io::Error::other)?.as_deref() != Some(wanted.architecture.as_str()) {
            return write(stream, &Answer::NotHere).await;
        }
        let Ok(_one) = self.given.try_acquire() else {
            return write(stream, &Answer::Busy).await;
        };
        let layers = self.local.layers_of(&wanted.image, MAX_LAYER_BYTES).await;
        write(stream, &Answer::Here).await?;
        write(stream, &layers.map_err(io::Error::other)?).await?;
        let there = tokio::time::timeout(COMPARE_TIMEOUT, read::<u16>(stream)).await??;
        let mut pieces = Box::pin(self.local.save_without(&wanted.image, there.into()).await?);
        while let Some(piece) = pieces.next().await {
            for piece in piece?.chunks(MAX_PIECE) {
                let sent = frame::write_frame(stream, piece);
                tokio::time::timeout(PIECE_DEADLINE, sent).await?.map_err(io::Error::other)?;
            }
        }
        frame::write_frame(stream, &[]).await.map_err(io::Error::other)?;
        stream.shutdown().await
    }

    /// Gets it from this peer, but for the layers that are here; says whether the peer had it.
    pub async fn fetch(&self, from: StoreId, wanted: &Wanted, whole: bool) -> io::Result<Answer> {
        let asked = async {
            let mut stream = self.peers.open(from).await?;
            write(&mut stream, wanted).await?;
            Ok::<_, io::Error>((read::<Answer>(&mut stream).await?, stream))
        };
        let (answer, mut stream) = tokio::time::timeout(ANSWER_DEADLINE, asked).await??;
        if answer == Answer::Here {
            let layers = read::<Vec<String>>(&mut stream);
            let layers = tokio::time::timeout(ANSWER_DEADLINE, layers).await??;
            // Whatever keeps from knowing, all of it is enough.
            let here = if whole { 0 } else { self.local.has_of(&layers).await.unwrap_or(0) };
            let here = u16::try_from(here).unwrap_or(0);
            write(&mut stream, &here).await?;
            let loaded = self.local.load(pieces(stream)).await;
            if let Err(why) = &loaded
                && here > 0
            {
                tracing::info!(
                    image = wanted.image,
                    why,
                    "Docker rejected the partial image; fetching all layers"
                );
                return Box::pin(self.fetch(from, wanted, true)).await;
            }
            loaded.map_err(io::Error::other)?;
            tracing::info!(
                image = wanted.image,
                here,
                of = layers.len(),
                "some layers were already present"
            );
            let here = self.local.architecture_of(&wanted.image).await.map_err(io::Error::other)?;
            here.ok_or_else(|| io::Error::other("the received image has a different name"))?;
        }
        Ok(answer)
    }
}

pub(crate) async fn read<T: for<'a> Deserialize<'a>>(
    stream: &mut (impl AsyncRead + Unpin),
) -> io::Result<T> {
    let bytes = frame::read_frame(stream, MAX_MESSAGE_BYTES).await.map_err(io::Error::other)?;
    frame::decode(&bytes).map_err(io::Error::other)
}

pub(crate) async fn write<T: Serialize>(
    stream: &mut (impl AsyncWrite + Unpin),
    word: &T,
) -> io::Result<()> {
    let bytes = frame::encode(word).map_err(io::Error::other)?;
    frame::write_frame(stream, &bytes).await.map_err(io::Error::other)?;
    stream.flush().await
}

/// What could be an image's name, and no other path of Docker's interface.
pub fn is_name(text: &str) -> bool {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._-/:@".contains(&byte);
    text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text.bytes().all(plain)
        && !text.split('/').any(|part| part.is_empty() || part == "..")
}

/// The pieces of an image up to its last one; an error if that does not come.
pub(crate) fn pieces<S>(
    from: S,
) -> impl futures_util::Stream<Item = io::Result<Bytes>> + Send + 'static
where
    S: AsyncRead + Send + Unpin + 'static,
{
    stream::try_unfold((from, 0_u64), |(mut from, taken)| async move {
        let within = if taken == 0 { FIRST_PIECE_DEADLINE } else { PIECE_DEADLINE };
        let piece = frame::read_frame(&mut from, MAX_PIECE);
        let piece = tokio::time::timeout(within, piece).await?.map_err(io::Error::other)?;
        let taken = taken + piece.len() as u64;
        if taken > MAX_IMAGE {
            return Err(io::Error::other("the image exceeds the maximum size"));
        }
        Ok((!piece.is_empty()).then_some((piece, (from, taken))))
    })
}

#[cfg(test)]
mod tests;
