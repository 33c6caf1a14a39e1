//! A link between two ends of a transfer: bounded queues of messages and data, in one process or over a
//! stream. There each frame is a kind byte, a 32-bit length and its content. Every method is cancel safe.

use std::io::{self, BufRead, Read, Write};
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use flocker_api::{ApiError, Duplex};
use flocker_restic::Update;
use flocker_tasks::SpawnBoxed as _;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::backup::BackupCommand;
use crate::messages::{Command, Message, Signal};
use crate::reply::{Encoded, Outcome, Reply};

/// The frames that wait in each direction.
const QUEUE: usize = 8;
/// The size of a data frame.
const CHUNK: usize = 256 * 1024;
/// The largest frame. It holds a deployment, or the containers of a machine.
const MAX_FRAME: usize = 16 << 20;
/// A transfer fails if no data moves for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(3600);
const MESSAGE: u8 = 1;
const DATA: u8 = 2;

#[derive(Debug)]
enum Frame {
    Message(Box<Message>),
    Data(Bytes),
}

/// One end. Dropping it closes the link.
pub struct Link {
    /// What is at the other end, for errors.
    peer: String,
    out: mpsc::Sender<Frame>,
    incoming: mpsc::Receiver<Frame>,
    /// Whether the reply to the last command is still to come.
    is_pending: bool,
}

/// Sends signals over a link.
#[derive(Clone)]
pub struct Signaller(mpsc::Sender<Frame>);

impl Signaller {
    /// A signal for an end that is gone is dropped.
    pub async fn send(&self, signal: Signal) {
        drop(self.0.send(Frame::Message(Box::new(Message::Signal(signal)))).await);
    }

    /// Drops the signal if the link is busy.
    pub fn offer(&self, signal: Signal) {
        drop(self.0.try_send(Frame::Message(Box::new(Message::Signal(signal)))));
    }
}

impl Link {
    /// Both ends of a link in this process.
    pub fn pair(peer: &str) -> (Self, Self) {
        let ((out, from_near), (to_near, incoming)) = (mpsc::channel(QUEUE), mpsc::channel(QUEUE));
        let end = |out, incoming| Self { peer: peer.to_owned(), out, incoming, is_pending: false };
        (end(out, incoming), end(to_near, from_near))
    }

    /// An end on a stream, and the signals that arrive on it. `tasks` carry the frames: they end when both
    /// ends have been dropped.
    pub fn over(
        stream: impl Duplex + 'static,
        peer: &str,
        tasks: &mut JoinSet<()>,
    ) -> (Self, mpsc::Receiver<Signal>) {
        let (near, Self { out, incoming, .. }) = Self::pair(peer);
        let (signals, arrived) = mpsc::channel(QUEUE);
        let (reader, writer) = tokio::io::split(Box::new(stream) as Box<dyn Duplex>);
        let log = |outcome: io::Result<()>| {
            if let Err(error) = outcome {
                tracing::debug!(%error, "a transfer's connection failed");
            }
        };
        tasks.spawn_boxed(async move { log(read_frames(reader, out, signals).await) });
        tasks.spawn_boxed(async move { log(write_frames(writer, incoming).await) });
        (near, arrived)
    }

    pub fn signaller(&self) -> Signaller {
        Signaller(self.out.clone())
    }

    pub fn is_closed(&self) -> bool {
        self.incoming.is_closed()
    }

    fn lost(&self) -> ApiError {
        ApiError::internal(format!("the connection to {} was lost", self.peer))
    }

    fn late(&self) -> ApiError {
        ApiError::internal(format!("{} is not responding", self.peer))
    }

    async fn send(&self, message: Message) -> Result<(), ApiError> {
        self.out.send(Frame::Message(Box::new(message))).await.map_err(|_closed| self.lost())
    }

    /// Runs a command at the other end. One that is still running there is cancelled first.
    pub async fn ask<T: DeserializeOwned, C: Into<Command>>(
        &mut self,
        command: impl FnOnce(Reply<T>) -> C,
        within: Duration,
    ) -> Result<T, ApiError> {
        let reply = Reply::default();
        let command = command(reply).into();
        reply.decode(self.exchange(command, within).await)
    }

    async fn exchange(&mut self, command: Command, within: Duration) -> Outcome {
        let asking = async {
            self.begin(command).await?;
            self.reply().await
        };
        timeout(within, asking).await.map_err(|_elapsed| self.late())?
    }

    /// Runs a backup's command, which has its own time limits, and passes on what it [reports](Self::reporter).
    pub async fn follow<T: DeserializeOwned>(
        &mut self,
        command: impl FnOnce(Reply<T>) -> BackupCommand,
        report: impl Fn(Update) + Send,
    ) -> Result<T, ApiError> {
        let reply = Reply::default();
        let command = Command::Backup(Box::new(command(reply)));
        self.begin(command).await?;
        loop {
            match self.data_or_reply().await {
                Ok(data) => serde_json::from_slice(&data).into_iter().for_each(&report),
                Err(outcome) => return reply.decode(outcome),
            }
        }
    }

    /// Sends the progress of the current command, unless the link is busy.
    pub fn reporter(&self) -> impl Fn(Update) + Send + Sync + use<> {
        let out = self.out.clone();
        move |update| {
            drop(serde_json::to_vec(&update).map(|data| out.try_send(Frame::Data(data.into()))));
        }
    }

    async fn begin(&mut self, command: Command) -> Result<(), ApiError> {
        if self.is_pending {
            self.send(Message::Cancel).await?;
            drop(self.reply().await);
        }
        self.send(Message::Command(command)).await?;
        self.is_pending = true;
        Ok(())
    }

    async fn reply(&mut self) -> Outcome {
        loop {
            if let Err(reply) = self.data_or_reply().await {
                return reply;
            }
        }
    }

    /// The next data of the current command, or else its reply.
    async fn data_or_reply(&mut self) -> Result<Bytes, Outcome> {
        match self.incoming.recv().await {
            Some(Frame::Data(data)) => Ok(data),
            Some(Frame::Message(message)) => {
                self.is_pending = false;
                Err(if let Message::Reply(reply) = *message { reply } else { Err(self.lost()) })
            }
            None => Err(Err(self.lost())),
        }
    }

    /// The next command; `None` when the link is closed. What is left of a cancelled command is skipped.
    pub async fn next_command(&mut self) -> Option<Command> {
        loop {
            if let Frame::Message(message) = self.incoming.recv().await?
                && let Message::Command(command) = *message
            {
                return Some(command);
            }
        }
    }

    pub async fn answer(&self, reply: Outcome) {
        drop(self.send(Message::Reply(reply)).await);
    }

    /// Runs a command's work until the command is cancelled.
    pub async fn unless_cancelled<T>(
        &mut self,
        work: impl Future<Output = Result<T, ApiError>>,
    ) -> Result<T, ApiError> {
        tokio::select! {
            done = work => done,
            _ = self.incoming.recv() => Err(ApiError::internal("the transfer was cancelled")),
        }
    }

    /// Sends what `produce` writes on a thread. After a cancellation, its next write fails.
    pub async fn send_stream<T: Send + 'static>(
        &mut self,
        produce: impl FnOnce(&mut dyn Write) -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        let (chunks, mut written) = mpsc::channel(QUEUE);
        let produced = on_thread(move || produce(&mut ChunkWriter { chunks, buffer: Vec::new() }));
        let (out, lost) = (self.out.clone(), self.lost());
        self.unless_cancelled(async move {
            while let Some(chunk) = written.recv().await {
                out.send(Frame::Data(chunk)).await.map_err(|_closed| lost.clone())?;
            }
            produced.await
        })
        .await
    }

    /// Lets `consume` read the incoming data on a thread, and waits for it even after a cancellation.
    pub async fn receive_stream<T: Send + 'static>(
        &mut self,
        consume: impl FnOnce(&mut dyn BufRead) -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        let (arrived, chunks) = mpsc::channel(QUEUE);
        let consumed = on_thread(move || consume(&mut ChunkReader { chunks, rest: Bytes::new() }));
        let mut consumed = std::pin::pin!(consumed);
        let forwarding = async move {
            while let Some(Frame::Data(chunk)) = self.incoming.recv().await
                && arrived.send(chunk).await.is_ok()
            {}
        };
        tokio::select! {
            done = &mut consumed => done,
            () = forwarding => consumed.await,
        }
    }
}

/// Passes the data that one command sends to another that takes it, and returns both replies.
pub async fn relay<S: DeserializeOwned, R: DeserializeOwned, C: Into<Command>, D: Into<Command>>(
    (from, send): (&mut Link, impl FnOnce(Reply<S>) -> C),
    (to, receive): (&mut Link, impl FnOnce(Reply<R>) -> D),
    progress: impl FnMut(u64) + Send,
) -> Result<(S, R), ApiError> {
    let send_reply = Reply::default();
    let receive_reply = Reply::default();
    let send = send(send_reply).into();
    let receive = receive(receive_reply).into();
    let (sent, received) = pass_data((from, send), (to, receive), progress).await?;
    Ok((send_reply.decode(Ok(sent))?, receive_reply.decode(Ok(received))?))
}

async fn pass_data(
    (from, send): (&mut Link, Command),
    (to, receive): (&mut Link, Command),
    mut progress: impl FnMut(u64) + Send,
) -> Result<(Encoded, Encoded), ApiError> {
    to.begin(receive).await?;
    from.begin(send).await?;
    let (out, stalled) = (to.out.clone(), [from.late(), to.late()]);
    let sending = async {
        let mut bytes = 0;
        loop {
            let next = timeout(STALL_TIMEOUT, from.data_or_reply()).await;
            let data = match next.map_err(|_elapsed| stalled[0].clone())? {
                Ok(data) => data,
                Err(reply) => return reply,
            };
            bytes += data.len() as u64;
            // If the receiver is gone, waiting for its reply reports that.
            let sent = timeout(STALL_TIMEOUT, out.send(Frame::Data(data))).await;
            drop(sent.map_err(|_elapsed| stalled[1].clone())?);
            progress(bytes);
        }
    };
    tokio::try_join!(sending, to.reply())
}

/// Runs blocking work on its own thread. Unlike a task of the runtime, one that waits for a pipe
/// does not keep the process from exiting.
pub fn on_thread<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = Result<T, ApiError>> + Send {
    let (done, result) = oneshot::channel();
    let work: Box<dyn FnOnce() + Send> = Box::new(move || drop(done.send(work())));
    let started = std::thread::Builder::new().name("transfer".to_owned()).spawn(work);
    async move {
        started.map_err(|error| ApiError::internal(format!("cannot start a thread: {error}")))?;
        result.await.map_err(|_ended| ApiError::internal("a transfer's thread ended unexpectedly"))
    }
}

/// Reads to the end of the stream even if nobody listens, so that the other end is never reset.
async fn read_frames(
    mut reader: impl AsyncRead + Unpin,
    frames: mpsc::Sender<Frame>,
    signals: mpsc::Sender<Signal>,
) -> io::Result<()> {
    let mut head = [0; 5];
    while reader.read_exact(&mut head).await.is_ok() {
        let [kind, length @ ..] = head;
        let length = u32::from_le_bytes(length) as usize;
        if length > MAX_FRAME || !matches!(kind, MESSAGE | DATA) {
            return Err(io::Error::other("invalid frame"));
        }
        let mut content = vec![0; length];
        reader.read_exact(&mut content).await?;
        if kind == DATA {
            drop(frames.send(Frame::Data(content.into())).await);
            continue;
        }
        match serde_json::from_slice(&content)? {
            Message::Signal(signal) => drop(signals.send(signal).await),
            message => drop(frames.send(Frame::Message(Box::new(message))).await),
        }
    }
    Ok(())
}

async fn write_frames(
    mut writer: impl AsyncWrite + Unpin,
    mut frames: mpsc::Receiver<Frame>,
) -> io::Result<()> {
    let written = async {
        while let Some(frame) = frames.recv().await {
            let (kind, content) = match frame {
                Frame::Data(data) => (DATA, data),
                Frame::Message(message) => (MESSAGE, serde_json::to_vec(&message)?.into()),
            };
            let [a, b, c, d] = u32::try_from(content.len()).unwrap_or(u32::MAX).to_le_bytes();
            writer.write_all(&[kind, a, b, c, d]).await?;
            writer.write_all(&content).await?;
            writer.flush().await?;
        }
        Ok(())
    };
    written.await.and(writer.shutdown().await)
}

struct ChunkWriter {
    chunks: mpsc::Sender<Bytes>,
    buffer: Vec<u8>,
}

impl Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let length = bytes.len().min(CHUNK - self.buffer.len());
        self.buffer.reserve_exact(CHUNK - self.buffer.len());
        self.buffer.extend_from_slice(&bytes[..length]);
        if self.buffer.len() == CHUNK {
            self.flush()?;
        }
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        let sent = self.chunks.blocking_send(std::mem::take(&mut self.buffer).into());
        sent.map_err(|_closed| io::ErrorKind::BrokenPipe.into())
    }
}

struct ChunkReader {
    chunks: mpsc::Receiver<Bytes>,
    rest: Bytes,
}

impl BufRead for ChunkReader {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        while self.rest.is_empty() {
            self.rest = self.chunks.blocking_recv().ok_or(io::ErrorKind::ConnectionAborted)?;
        }
        Ok(&self.rest)
    }

    fn consume(&mut self, length: usize) {
        self.rest.advance(length);
    }
}

impl Read for ChunkReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = Read::read(&mut self.fill_buf()?, buffer)?;
        self.consume(length);
        Ok(length)
    }
}
