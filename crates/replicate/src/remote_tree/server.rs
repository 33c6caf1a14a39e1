//! Serves one local snapshot to a peer, read-only.

use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;

use flocker_base::VolumeId;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::wire::{
    ASK_MAX, Answer, Ask, DATA, MESSAGE, OLDEST, OTHERWISE, VERSION, bad, decode, encode, receive,
    send,
};
use crate::backend::Backend;
use crate::error::BackendError;
use crate::file_tree::Tree;
use crate::model::Guid;
use crate::transport::Stream;

/// Most entries of a folder in one answer; even with the longest links they fit.
const LIST_MAX: usize = 900;
/// Most bytes of a file in one frame.
const DATA_MAX: usize = 128 * 1024;
/// Most bytes of a file in one piece: more than any system asks for at a time.
const PIECE_MAX: u32 = 4 * 1024 * 1024;
/// Frames that wait between the disk and the stream.
const QUEUE: usize = 8;
/// Time for the other side to take what it asked for.
const REST: Duration = Duration::from_secs(600);
/// Time that a look may rest between two questions: what is mounted may be read seldom. A node that goes
/// away ends it sooner.
const IDLE: Duration = Duration::from_secs(24 * 3600);

/// Serves one look of a peer, until that ends it. What `keep` answers is held as long: it keeps the snapshot from
/// being pruned.
///
/// # Errors
/// What the stream said, or what is wrong with what came over it.
pub async fn serve<K: Send>(
    backend: Arc<dyn Backend>,
    keep: impl FnOnce(VolumeId, Guid) -> K + Send,
    mut stream: Box<dyn Stream>,
) -> io::Result<()> {
    let first = next_ask(&mut stream).await?;
    let Some(Ask::Open { version: version @ OLDEST..=VERSION, volume, snapshot }) = first else {
        return answer(&mut stream, &Answer::Failed(OTHERWISE.to_owned())).await;
    };
    let _kept = keep(volume, snapshot);
    let opened = tokio::task::spawn_blocking(move || backend.open(volume, snapshot)).await?;
    let tree: Arc<dyn Tree> = match opened {
        Ok(tree) => tree.into(),
        Err(error) => return answer(&mut stream, &Answer::Failed(error.to_string())).await,
    };
    answer(&mut stream, &Answer::Opened).await?;
    while let Some(ask) = next_ask(&mut stream).await? {
        let (sender, mut pieces) = mpsc::channel(QUEUE);
        let mut writer = Pieces { sender, buffer: Vec::new() };
        let tree = tree.clone();
        let work = tokio::task::spawn_blocking(move || {
            let answer = work(&*tree, ask, &mut writer).since(version);
            // What is left in the writer goes out before the answer.
            writer.flush().map(|()| answer)
        });
        while let Some(piece) = pieces.recv().await {
            timeout(REST, send(&mut stream, DATA, &piece)).await??;
        }
        answer(&mut stream, &work.await??).await?;
    }
    Ok(())
}

/// The blocking end of what is read for a peer: whole frames through a bounded queue.
struct Pieces {
    sender: mpsc::Sender<Vec<u8>>,
    buffer: Vec<u8>,
}

impl Write for Pieces {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let len = data.len().min(DATA_MAX - self.buffer.len());
        self.buffer.extend_from_slice(&data[..len]);
        if self.buffer.len() == DATA_MAX {
            self.flush()?;
        }
        Ok(len)
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        let piece = std::mem::take(&mut self.buffer);
        self.sender.blocking_send(piece).map_err(|_gone| io::ErrorKind::BrokenPipe.into())
    }
}

fn work(tree: &dyn Tree, ask: Ask, out: &mut dyn Write) -> Answer {
    let answer = match ask {
        Ask::Look(path) => tree.look(&path).map(Answer::Look),
        Ask::List { folder, after, most } => {
            let most = usize::try_from(most).unwrap_or(LIST_MAX).min(LIST_MAX);
            tree.list(&folder, after.as_deref(), most).map(Answer::List)
        }
        Ask::Read { file, offset } => tree.read(&file, offset, out).map(Answer::Read),
        Ask::Piece { file, offset, most } => {
            tree.piece(&file, offset, most.min(PIECE_MAX)).and_then(|piece| {
                let passed = out.write_all(&piece);
                passed.map_err(|e| BackendError::io("forward", "part of a file", e))?;
                Ok(Answer::Read(piece.len() as u64))
            })
        }
        Ask::Attributes(path) => tree.attributes(&path).map(Answer::Attributes),
        Ask::Open { .. } => return Answer::Failed("a snapshot is already open".to_owned()),
    };
    answer.unwrap_or_else(|error| match error {
        BackendError::NotThere { .. } => Answer::NotThere,
        other => Answer::Failed(other.to_string()),
    })
}

/// The next question; `None` once there are no more.
async fn next_ask(stream: &mut Box<dyn Stream>) -> io::Result<Option<Ask>> {
    match timeout(IDLE, receive(stream, ASK_MAX)).await? {
        Ok((MESSAGE, bytes)) => decode(&bytes).map(Some),
        Ok(_) => Err(bad("expected a request but received data")),
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
        Err(error) => Err(error),
    }
}

async fn answer(stream: &mut Box<dyn Stream>, answer: &Answer) -> io::Result<()> {
    timeout(REST, send(stream, MESSAGE, &encode(answer)?)).await?
}
