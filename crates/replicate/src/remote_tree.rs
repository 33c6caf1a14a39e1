//! Reads a snapshot that another node holds, over one stream on the data port. The stream stays
//! open until the tree is dropped.

use std::io::{self, Write};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use flocker_base::sync::locked;
use flocker_base::{StoreId, VolumeId};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::backend::Backend;
use crate::error::{BackendError, Result};
use crate::file_tree::{FileId, FileInfo, Piece, Tree, not_there};
use crate::fs::xattr::Attribute;
use crate::model::Guid;
use crate::transport::{Stream, Transport};

/// The newest version. Version 1 does not say which names lead to one file; before version 3 a file is
/// read to its end.
const VERSION: u8 = 3;
const OLDEST: u8 = 1;
/// Largest question: the longest paths, and some.
const ASK_MAX: usize = 16 * 1024;
/// Largest answer.
const ANSWER_MAX: usize = 4 * 1024 * 1024;
/// Most entries of a folder in one answer; even with the longest links they fit.
const LIST_MAX: usize = 900;
/// Most bytes of a file in one frame.
const DATA_MAX: usize = 128 * 1024;
/// Most bytes of a file in one piece: more than any system asks for at a time.
const PIECE_MAX: u32 = 4 * 1024 * 1024;
/// Frames that wait between the disk and the stream.
const QUEUE: usize = 8;
/// Time for the other side to answer. A folder of millions is read meanwhile.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// Time for the other side to take what it asked for.
const REST: Duration = Duration::from_secs(600);
/// Time that a look may rest between two questions: what is mounted may be read seldom. A node that goes
/// away ends it sooner.
const IDLE: Duration = Duration::from_secs(24 * 3600);

/// What a node says to a version that it does not know.
const OTHERWISE: &str =
    "this node's version uses a different snapshot browsing protocol: upgrade flocker";

const MESSAGE: u8 = 1;
const DATA: u8 = 2;

#[derive(Debug, Serialize, Deserialize)]
enum Ask {
    Open {
        version: u8,
        volume: VolumeId,
        snapshot: Guid,
    },
    Look(Vec<u8>),
    List {
        folder: Vec<u8>,
        after: Option<Vec<u8>>,
        most: u32,
    },
    Read {
        file: Vec<u8>,
        offset: u64,
    },
    Attributes(Vec<u8>),
    /// At most so many bytes of a file, since version 3.
    Piece {
        file: Vec<u8>,
        offset: u64,
        most: u32,
    },
}

#[derive(Debug, Serialize, Deserialize)]
enum Answer {
    Opened,
    Look(Option<FileInfo>),
    List(Vec<FileInfo>),
    /// All bytes were sent: so many.
    Read(u64),
    Attributes(Vec<Attribute>),
    /// There is nothing of the kind at the path.
    NotThere,
    Failed(String),
    /// What is found or listed, since version 2.
    Known(Vec<(FileInfo, Option<FileId>)>),
}

impl Answer {
    /// The same in the words of this version.
    fn since(self, version: u8) -> Self {
        let known = |infos: Vec<FileInfo>| {
            Self::Known(infos.into_iter().map(|info| (info.clone(), info.id)).collect())
        };
        match self {
            Self::Look(Some(info)) if version > 1 => known(vec![info]),
            Self::List(infos) if version > 1 => known(infos),
            other => other,
        }
    }

    /// The same as version 1 says it, with all that came.
    fn plain(self, lists: bool) -> Self {
        let Self::Known(all) = self else { return self };
        let mut infos = all.into_iter().map(|(info, id)| FileInfo { id, ..info });
        if lists { Self::List(infos.collect()) } else { Self::Look(infos.next()) }
    }
}

/// One snapshot on another node. Its calls block, so it must not be used on a runtime's own thread.
pub struct RemoteTree {
    runtime: Handle,
    peer: StoreId,
    version: u8,
    /// Gone once it broke: what may still be on its way would answer another question.
    stream: Mutex<Option<Box<dyn Stream>>>,
}

impl std::fmt::Debug for RemoteTree {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RemoteTree").field("peer", &self.peer).finish_non_exhaustive()
    }
}

impl RemoteTree {
    /// Opens the snapshot on this peer. Blocks.
    ///
    /// # Errors
    /// [`BackendError::Peer`].
    pub fn open(
        runtime: &Handle,
        transport: &dyn Transport,
        peer: StoreId,
        volume: VolumeId,
        snapshot: Guid,
    ) -> Result<Self> {
        let mut version = VERSION;
        loop {
            match Self::open_as(version, runtime.clone(), transport, peer, volume, snapshot) {
                // One of an earlier version says no more than that it speaks otherwise.
                Err(BackendError::Peer { text, .. }) if text == OTHERWISE && version > OLDEST => {
                    version -= 1;
                }
                outcome => return outcome,
            }
        }
    }

    fn open_as(
        version: u8,
        runtime: Handle,
        transport: &dyn Transport,
        peer: StoreId,
        volume: VolumeId,
        snapshot: Guid,
    ) -> Result<Self> {
        let opening = async { timeout(RESPONSE_TIMEOUT, transport.open(peer)).await };
        let stream = match runtime.block_on(opening) {
            Ok(Ok(stream)) => stream,
            Ok(Err(error)) => return Err(of_peer(peer, &error)),
            Err(_elapsed) => return Err(of_peer(peer, &"it did not respond in time")),
        };
        let tree = Self { runtime, peer, version, stream: Mutex::new(Some(stream)) };
        match tree.ask(&Ask::Open { version, volume, snapshot }, &mut io::sink())? {
            Answer::Opened => Ok(tree),
            other => Err(tree.refused(other)),
        }
    }

    /// Asks, and passes data on that comes before the answer.
    fn ask(&self, ask: &Ask, out: &mut dyn Write) -> Result<Answer> {
        let mut held = locked(&self.stream);
        let broken = |error: io::Error| of_peer(self.peer, &error);
        let mut stream = held.take().ok_or_else(|| broken(io::ErrorKind::NotConnected.into()))?;
        let bytes = encode(ask).map_err(broken)?;
        self.runtime.block_on(send(&mut stream, MESSAGE, &bytes)).map_err(broken)?;
        loop {
            let next = self.runtime.block_on(async {
                let next = timeout(RESPONSE_TIMEOUT, receive(&mut stream, ANSWER_MAX)).await;
                next.unwrap_or_else(|_elapsed| Err(io::ErrorKind::TimedOut.into()))
            });
            match next {
                Ok((DATA, data)) => out
                    .write_all(&data)
                    .map_err(|e| BackendError::io("forward", "data from another node", e))?,
                Ok((_, message)) => {
                    let answer = decode(&message).map_err(broken)?;
                    *held = Some(stream);
                    return Ok(answer);
                }
                Err(error) => return Err(broken(error)),
            }
        }
    }

    fn refused(&self, answer: Answer) -> BackendError {
        match answer {
            Answer::Failed(text) => of_peer(self.peer, &text),
            _ => of_peer(self.peer, &"its response does not match the request"),
        }
    }
}

impl Tree for RemoteTree {
    fn look(&self, path: &[u8]) -> Result<Option<FileInfo>> {
        match self.ask(&Ask::Look(path.to_vec()), &mut io::sink())?.plain(false) {
            Answer::Look(found) => Ok(found),
            other => Err(self.refused(other)),
        }
    }

    fn list(&self, folder: &[u8], after: Option<&[u8]>, most: usize) -> Result<Vec<FileInfo>> {
        let ask = Ask::List {
            folder: folder.to_vec(),
            after: after.map(<[u8]>::to_vec),
            most: u32::try_from(most).unwrap_or(u32::MAX),
        };
        match self.ask(&ask, &mut io::sink())?.plain(true) {
            Answer::List(list) => Ok(list),
            Answer::NotThere => Err(not_there("folder", folder)),
            other => Err(self.refused(other)),
        }
    }

    fn read(&self, file: &[u8], offset: u64, out: &mut dyn Write) -> Result<u64> {
        match self.ask(&Ask::Read { file: file.to_vec(), offset }, out)? {
            Answer::Read(bytes) => Ok(bytes),
            Answer::NotThere => Err(not_there("file", file)),
            other => Err(self.refused(other)),
        }
    }

    fn piece(&self, file: &[u8], offset: u64, most: u32) -> Result<Vec<u8>> {
        let mut piece = Piece { bytes: Vec::new(), most: most as usize };
        if self.version < 3 {
            // It sends on to the end, so this look is over; whoever goes on opens another.
            return match self.read(file, offset, &mut piece) {
                Err(_) if piece.bytes.len() == piece.most => Ok(piece.bytes),
                outcome => outcome.map(|_all| piece.bytes),
            };
        }
        match self.ask(&Ask::Piece { file: file.to_vec(), offset, most }, &mut piece)? {
            Answer::Read(_) => Ok(piece.bytes),
            Answer::NotThere => Err(not_there("file", file)),
            other => Err(self.refused(other)),
        }
    }

    fn attributes(&self, path: &[u8]) -> Result<Vec<Attribute>> {
        match self.ask(&Ask::Attributes(path.to_vec()), &mut io::sink())? {
            Answer::Attributes(all) => Ok(all),
            Answer::NotThere => Err(not_there("file", path)),
            other => Err(self.refused(other)),
        }
    }
}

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

async fn send(stream: &mut Box<dyn Stream>, kind: u8, content: &[u8]) -> io::Result<()> {
    let len = u32::try_from(content.len()).map_err(|_large| bad("a frame is too large"))?;
    let mut frame = Vec::with_capacity(5 + content.len());
    frame.extend_from_slice(&len.to_le_bytes());
    frame.push(kind);
    frame.extend_from_slice(content);
    stream.write_all(&frame).await?;
    stream.flush().await
}

async fn receive(stream: &mut Box<dyn Stream>, most: usize) -> io::Result<(u8, Vec<u8>)> {
    let mut head = [0; 5];
    stream.read_exact(&mut head).await?;
    let len = u32::from_le_bytes([head[0], head[1], head[2], head[3]]) as usize;
    if len > most || !matches!(head[4], MESSAGE | DATA) {
        return Err(bad("a frame has an unknown type or exceeds the size limit"));
    }
    let mut content = vec![0; len];
    match stream.read_exact(&mut content).await {
        Ok(_) => Ok((head[4], content)),
        // The end of a stream between two frames is its good end; this is not.
        Err(_cut) => Err(io::ErrorKind::ConnectionAborted.into()),
    }
}

fn encode<T: Serialize>(message: &T) -> io::Result<Vec<u8>> {
    postcard::to_stdvec(message).map_err(io::Error::other)
}

fn decode<T: for<'a> Deserialize<'a>>(bytes: &[u8]) -> io::Result<T> {
    match postcard::take_from_bytes(bytes) {
        Ok((message, [])) => Ok(message),
        _ => Err(bad("a message cannot be decoded")),
    }
}

fn bad(why: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}

fn of_peer(peer: StoreId, why: &dyn std::fmt::Display) -> BackendError {
    BackendError::Peer { peer, text: why.to_string() }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "tests write the files that users would")]
mod tests {
    use async_trait::async_trait;
    use flocker_base::{Epoch, Name, WallTime};
    use tokio::task::JoinSet;

    use super::*;
    use crate::backend::memory::MemoryBackend;
    use crate::hooks::Still;

    const V: VolumeId = VolumeId::from_bytes([9; 16]);
    const PEER: StoreId = StoreId::from_bytes([1; 16]);

    #[derive(Debug)]
    struct Near {
        backend: Arc<dyn Backend>,
        serving: Mutex<JoinSet<()>>,
    }

    #[async_trait]
    impl Transport for Near {
        async fn open(&self, _: StoreId) -> io::Result<Box<dyn Stream>> {
            let (near, far) = tokio::io::duplex(64 * 1024);
            let backend = self.backend.clone();
            let serve = async move { drop(serve(backend, |_, _| (), Box::new(far)).await) };
            self.serving.lock().expect("lock").spawn(serve);
            Ok(Box::new(near))
        }

        fn region_of(&self, _peer: StoreId) -> Option<Name> {
            None
        }
    }

    fn near() -> (Near, Vec<u8>) {
        let backend = MemoryBackend::new().expect("backend");
        backend.create(V).expect("create");
        let live = backend.promote(V).expect("promote");
        let content: Vec<u8> = (0..1_000_000_u32).map(|n| n.to_le_bytes()[1]).collect();
        std::fs::write(live.join("large"), &content).expect("write");
        std::fs::create_dir(live.join("many")).expect("folder");
        for number in 0..2000 {
            std::fs::write(live.join(format!("many/{number:04}")), "x").expect("write");
        }
        let now = WallTime::from_millis(1);
        backend.snapshot(V, Epoch::new(0, 1), now, [1; 16], &Still).expect("snapshot");
        (Near { backend: Arc::new(backend), serving: Mutex::default() }, content)
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn another_nodes_snapshot_is_looked_into_as_ones_own() {
        let (near, content) = near();
        let runtime = Handle::current();
        tokio::task::spawn_blocking(move || {
            let own = near.backend.open(V, [1; 16]).expect("opens");
            let tree = RemoteTree::open(&runtime, &near, PEER, V, [1; 16]).expect("opens");
            assert_eq!(tree.look(b"large").expect("look"), own.look(b"large").expect("look"));
            assert_eq!(tree.look(b"../x").expect("look"), None);
            let mut read = Vec::new();
            assert_eq!(tree.read(b"large", 10, &mut read).expect("read"), 999_990);
            assert!(read == content[10..], "the bytes are the same");
            for (offset, most, len) in [(0, 5, 5), (500_000, 300_000, 300_000), (999_999, 9, 1)] {
                let piece = tree.piece(b"large", offset, most).expect("a piece");
                let from = usize::try_from(offset).expect("small");
                assert!(piece == content[from..][..len], "{offset}: {}", piece.len());
                assert_eq!(own.piece(b"large", offset, most).expect("a piece"), piece);
            }
            assert_eq!(tree.piece(b"large", 2_000_000, 5).expect("none"), [] as [u8; 0]);
            let refused = tree.read(b"none", 0, &mut read);
            assert!(matches!(refused, Err(BackendError::NotThere { .. })), "{refused:?}");
            let mut differs = 0;
            let mut count = |_: crate::file_tree::Difference<'_>| {
                differs += 1;
                std::ops::ControlFlow::Continue(())
            };
            crate::file_tree::diff(&tree, &*own, &mut count).expect("diff");
            assert_eq!(differs, 0, "all pages came");
            let unknown = RemoteTree::open(&runtime, &near, PEER, V, [2; 16]).expect_err("refused");
            assert!(unknown.to_string().contains("has no snapshot 02020202"), "{unknown}");
        })
        .await
        .expect("done");
    }

    #[tokio::test]
    async fn noise_ends_the_look_and_nothing_else() {
        let (near, _) = near();
        for noise in
            [&b"GET / HTTP/1.1\r\n\r\n"[..], &[255; 64], &[1, 0, 0, 0, 1, 99], &[4, 0, 0, 0, 2]]
        {
            let mut stream = near.open(PEER).await.expect("opens");
            stream.write_all(noise).await.expect("writes");
            stream.shutdown().await.expect("shuts");
            let mut rest = Vec::new();
            stream.read_to_end(&mut rest).await.expect("ends");
            assert!(rest.len() < 200, "{noise:?}");
        }
    }
}
