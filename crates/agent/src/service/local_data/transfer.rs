//! Copies a container's writable layer to another node.
//!
//! ```text
//!   sender ── header ──────────────────▶ receiver: creates a staging directory
//!          ── a pass while it runs ────▶           (any number of these)
//!          ── the last pass ───────────▶           adopts the layer for the service's next container
//! ```
//!
//! Each is answered before the next is sent. Only a complete last pass makes a layer usable.

use std::fs;
use std::io::{self, BufReader, BufWriter};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use flocker_api::{ApiError, ErrorCode};
use flocker_base::sync::locked;
use flocker_base::{BootTime, Name, ServiceId, StoreId};
use flocker_engine::layer::{self, Layer, Layers, Size, Survey};
use flocker_gossip::model::{RebalanceMode, ServiceSpec};
use flocker_quic::frame::{FrameError, read_frame, write_frame};
use flocker_records::lifecycle;
use flocker_replicate::transfer::{Scanner, TransferError, unpack};
use flocker_tasks::spawn_blocking;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};
use tokio_util::io::SyncIoBridge;

use crate::context::Context;
use crate::context::capabilities::{Capability, lacks};
use crate::node::data_dialer::{DataStream, StreamKind};
use crate::rpc::{self, RpcError};
use crate::service::images;
use crate::service::stateless::handover;

/// A move is refused if a container has more than this.
pub const LIMIT: Size = Size { bytes: 1 << 30, entries: 100_000 };
/// The most that one pass may write. A layer may grow after it was measured.
const MAX_PASS_BYTES: u64 = 4 * LIMIT.bytes;
/// Up to this, the last pass is no faster for an earlier one.
pub(super) const SMALL: Size = Size { bytes: 64 << 10, entries: 200 };
/// Time for one pass, or for the receiver to get the image.
pub(crate) const PASS_TIMEOUT: Duration = Duration::from_secs(600);
/// Time for Docker to say where an exited container's layer is.
const DOCKER_TIMEOUT: Duration = Duration::from_secs(20);
/// A move may wait for long requests between two passes.
const STREAM_TIMEOUT: Duration = Duration::from_secs(86_400);
/// A copy that is younger than this needs no further pass before the last.
const FRESH: Duration = Duration::from_secs(2);
/// How long a received layer is kept although its service runs elsewhere.
const ARRIVAL_GRACE: Duration = Duration::from_secs(60);
const MAX_FRAME_BYTES: usize = 64 << 10;
const BUFFER_BYTES: usize = 256 << 10;

/// Why a layer was not copied.
#[derive(Debug, thiserror::Error)]
pub enum LayerError {
    #[error(
        "they exceed the {} GiB or {} files that a move carries",
        LIMIT.bytes >> 30,
        LIMIT.entries
    )]
    TooLarge,
    #[error("node {0} runs an older release, which would discard them")]
    OldRelease(Name),
    #[error("node {0} cannot store them: {1}")]
    Refused(Name, String),
    #[error("the copy timed out")]
    TimedOut(#[from] tokio::time::error::Elapsed),
    #[error(transparent)]
    Transfer(#[from] TransferError),
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error(transparent)]
    Message(#[from] RpcError),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Interrupted(#[from] tokio::task::JoinError),
}

impl LayerError {
    /// The error of the move that it prevents.
    pub fn of_service(&self, service: &Name) -> ApiError {
        let text = format!("cannot move the files that {service} has outside its volumes: {self}");
        match self {
            Self::TooLarge => ApiError::new(ErrorCode::CannotPlace, text)
                .hint("delete some of them, or move them into a volume"),
            Self::OldRelease(node) => {
                ApiError::new(ErrorCode::CannotPlace, text).hint(format!("upgrade {node} first"))
            }
            _ => ApiError::internal(text),
        }
    }
}

/// What the receiver does with a layer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Purpose {
    /// It starts a container on it.
    Start,
    /// The same while the sender's container still runs, and has no data yet.
    StartBeside,
    /// It has started a stateless instance without the layer, and restarts that with it.
    Restart,
}

#[derive(Debug, Serialize, Deserialize)]
struct Header {
    service: ServiceId,
    key: String,
    image: String,
    bytes: u64,
    purpose: Purpose,
}

/// A service's layers on this node that fit its definition. See [`Layers::list`].
pub(crate) async fn list(cx: &Context, service: &ServiceSpec) -> io::Result<Vec<Layer>> {
    let Some(layers) = cx.engine.layers().filter(|_| service.engine.container().is_some()) else {
        return Ok(Vec::new());
    };
    let key = lifecycle::layer_key(&cx.map_view(), service);
    tokio::time::timeout(DOCKER_TIMEOUT, layers.list(service.id, &key)).await?
}

/// Deletes an idle layer that is no longer needed here. If that fails, it goes later, as any that is left over.
pub(crate) async fn discard(cx: &Context, service: ServiceId, layer: &Layer) {
    let discarded =
        async { tokio::time::timeout(DOCKER_TIMEOUT, layers(cx)?.discard(service, layer)).await? };
    if let Err::<(), io::Error>(error) = discarded.await {
        tracing::warn!(%service, %error, "cannot discard the files of an exited container");
    }
}

fn layers(cx: &Context) -> io::Result<&dyn Layers> {
    cx.engine.layers().ok_or_else(|| io::Error::other("this node does not run containers"))
}

pub(crate) async fn survey(layer: &Layer) -> io::Result<Survey> {
    let layer = layer.clone();
    spawn_blocking(move || layer.survey(LIMIT)).await?
}

/// Measures a layer that is about to move. `None` if it is too large, and `rebalance: auto` lets it be lost.
pub(crate) async fn admit(
    cx: &Context,
    service: ServiceId,
    layer: &Layer,
) -> Result<Option<Survey>, LayerError> {
    let survey = survey(layer).await?;
    let view = cx.map_view();
    let rules = view.progress(&service).and_then(|record| record.spec.rules.as_ref());
    if !survey.size.exceeds(LIMIT) {
        Ok(Some(survey))
    } else if rules.is_some_and(|rules| rules.rebalance == Some(RebalanceMode::Auto)) {
        Ok(None)
    } else {
        Err(LayerError::TooLarge)
    }
}

/// A copy under way. If this is dropped, the receiver deletes what it has.
pub(crate) struct Outgoing {
    stream: DataStream,
    to: Name,
    layer: Layer,
    /// `None` after a pass has failed.
    scanner: Option<Scanner>,
    copied: Option<BootTime>,
}

impl Outgoing {
    /// Returns once the receiver is ready for the layer.
    pub(crate) async fn open(
        cx: &Context,
        to: StoreId,
        service: &ServiceSpec,
        (layer, size): (&Layer, Size),
        purpose: Purpose,
    ) -> Result<Self, LayerError> {
        if lacks(cx, to, Capability::Keeping) {
            return Err(LayerError::OldRelease(cx.name_of(to)));
        }
        let header = Header {
            service: service.id,
            key: lifecycle::layer_key(&cx.map_view(), service),
            image: service.engine.container().map(|it| it.pinned_image()).unwrap_or_default(),
            bytes: size.bytes,
            purpose,
        };
        let mut outgoing = Self {
            stream: Box::pin(cx.dialer.open(to, StreamKind::Layer)).await?,
            to: cx.name_of(to),
            layer: layer.clone(),
            scanner: Some(Scanner::new(layer.path()).keeping_attributes(layer::is_portable)),
            copied: None,
        };
        write_frame(&mut outgoing.stream, &rpc::encode(&header)?).await?;
        tokio::time::timeout(PASS_TIMEOUT, outgoing.answer()).await??;
        Ok(outgoing)
    }

    /// Copies while the container runs, so that little is left for [`Self::finish`].
    pub(crate) async fn pre_copy(&mut self, cx: &Context, size: Size) -> Result<(), LayerError> {
        let is_fresh = self.copied.is_some_and(|at| cx.now().saturating_since(at) < FRESH);
        if size.exceeds(SMALL) && !is_fresh {
            tokio::time::timeout(PASS_TIMEOUT, self.pass(cx, false)).await??;
            self.copied = Some(cx.now());
        }
        Ok(())
    }

    /// Sends the rest. The copy is exact if nothing writes to the layer any more.
    pub(crate) async fn finish(mut self, cx: &Context) -> Result<(), LayerError> {
        tokio::time::timeout(PASS_TIMEOUT, self.pass(cx, true)).await?
    }

    async fn pass(&mut self, cx: &Context, is_last: bool) -> Result<(), LayerError> {
        let mut scanner = self.scanner.take().ok_or(io::Error::from(io::ErrorKind::BrokenPipe))?;
        let (mut records, writer) = duplex(BUFFER_BYTES);
        let mut writer = BufWriter::with_capacity(BUFFER_BYTES, SyncIoBridge::new(writer));
        let now = cx.clock.wall();
        let layer = self.layer.clone();
        let scanning = spawn_blocking(move || {
            // The scanner's path is valid only while the layer is open.
            let _open = layer;
            scanner.send(&mut writer, now, is_last).map(|_| scanner)
        });
        self.stream.write_u8(is_last.into()).await?;
        if let Err(error) = tokio::io::copy(&mut records, &mut self.stream).await {
            // A receiver that stops reading has said why.
            return self.answer().await.and(Err(error.into()));
        }
        let scanner = scanning.await??;
        self.answer().await?;
        self.scanner = Some(scanner);
        Ok(())
    }

    async fn answer(&mut self) -> Result<(), LayerError> {
        let frame = read_frame(&mut self.stream, MAX_FRAME_BYTES).await?;
        let answer: Result<(), String> = rpc::decode(&frame)?;
        answer.map_err(|why| LayerError::Refused(self.to.clone(), why))
    }
}

/// Receives a layer from another node.
pub async fn serve(cx: &Arc<Context>, mut stream: DataStream) {
    let received = tokio::time::timeout(STREAM_TIMEOUT, Box::pin(receive(cx, &mut stream))).await;
    if let Err(error) = received.unwrap_or_else(|late| Err(late.into())) {
        tracing::debug!(%error, "cannot receive a container's files");
        drop(answer(&mut stream, Err(error.to_string())).await);
    }
    drop(stream.shutdown().await);
}

async fn answer(stream: &mut DataStream, outcome: Result<(), String>) -> Result<(), LayerError> {
    Ok(write_frame(stream, &rpc::encode(&outcome)?).await?)
}

/// A staging directory, which is deleted unless it was adopted.
struct Staged(PathBuf);

impl Drop for Staged {
    fn drop(&mut self) {
        let directory = std::mem::take(&mut self.0);
        if tokio::runtime::Handle::try_current().is_ok() {
            drop(spawn_blocking(move || fs::remove_dir_all(directory)));
        }
    }
}

async fn receive(cx: &Arc<Context>, stream: &mut DataStream) -> Result<(), LayerError> {
    let header: Header = rpc::decode(&read_frame(stream, MAX_FRAME_BYTES).await?)?;
    let staged = stage(cx, &header).await?;
    let layer = Layer::open(&staged.0, None)?;
    answer(stream, Ok(())).await?;
    loop {
        let is_last = stream.read_u8().await? != 0;
        receive_pass(stream, staged.0.clone()).await?;
        if is_last {
            break;
        }
        answer(stream, Ok(())).await?;
    }
    let restart = match header.purpose {
        Purpose::Start => None,
        Purpose::StartBeside => {
            let layer = layer.clone();
            spawn_blocking(move || layer.remove_runtime_files()).await??;
            None
        }
        Purpose::Restart => {
            Some(cx.services.stateless.layer_lock(header.service).lock_owned().await)
        }
    };
    locked(&cx.services.kept_layers).insert(header.service, cx.now() + ARRIVAL_GRACE);
    layers(cx)?.adopt(header.service, &header.key, &staged.0).await?;
    if cx.map_view().service(&header.service).is_none_or(|it| it.spec.volume.is_none()) {
        cx.services.stateless.note_idle_layer(header.service, cx.now());
    }
    if let Some(lock) = restart {
        // This task ends with the sender's connection, which would leave the instance half stopped.
        let cx = Arc::clone(cx);
        cx.tasks.clone().spawn(async move {
            Box::pin(handover::restart_with(&cx, header.service, &layer)).await;
            drop(lock);
        });
    }
    answer(stream, Ok(())).await
}

async fn stage(cx: &Context, header: &Header) -> io::Result<Staged> {
    let staged = match layers(cx)?.stage(&header.image).await {
        Ok(staged) => staged,
        // The node may lack the image of a service that is stopped.
        Err(_) => {
            Box::pin(images::have(cx, None, &header.image)).await.map_err(io::Error::other)?;
            layers(cx)?.stage(&header.image).await?
        }
    };
    let staged = Staged(staged);
    let disk = rustix::fs::statvfs(&staged.0)?;
    if disk.f_bavail.saturating_mul(disk.f_frsize) / 2 < header.bytes {
        return Err(io::Error::other("Docker's disk has too little free space"));
    }
    Ok(staged)
}

async fn receive_pass(stream: &mut DataStream, directory: PathBuf) -> Result<(), LayerError> {
    let (mut records, reader) = duplex(BUFFER_BYTES);
    let mut reader = BufReader::with_capacity(BUFFER_BYTES, SyncIoBridge::new(reader));
    let mut unpacking = spawn_blocking(move || {
        let mut check = |written| match written {
            ..=MAX_PASS_BYTES => Ok(()),
            _ => Err(TransferError::Unsupported("it is too large".to_owned())),
        };
        unpack(&mut reader, &directory, "", &mut check)
    });
    let totals = tokio::select! {
        totals = &mut unpacking => totals,
        // If the stream ends or breaks, the reader finds it truncated.
        _ = async move { tokio::io::copy(stream, &mut records).await } => unpacking.await,
    };
    if totals??.incomplete > 0 {
        return Err(io::Error::other("some owners or attributes cannot be set").into());
    }
    Ok(())
}
