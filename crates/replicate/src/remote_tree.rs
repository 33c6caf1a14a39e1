//! Reads a snapshot that another node holds, over one stream on the data port. The stream stays
//! open until the tree is dropped.

use std::io::{self, Write};
use std::sync::Mutex;
use std::time::Duration;

use flocker_base::sync::locked;
use flocker_base::{StoreId, VolumeId};
use tokio::runtime::Handle;
use tokio::time::timeout;

mod server;
mod wire;

use crate::error::{BackendError, Result};
use crate::file_tree::{FileInfo, Piece, Tree, not_there};
use crate::fs::xattr::Attribute;
use crate::model::Guid;
use crate::transport::{Stream, Transport};
pub use server::serve;
use wire::{
    ANSWER_MAX, Answer, Ask, DATA, MESSAGE, OLDEST, OTHERWISE, VERSION, decode, encode, receive,
    send,
};

/// Time for the other side to answer. A folder of millions is read meanwhile.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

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
            Answer::NotThere => Err(not_there("directory", folder)),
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

fn of_peer(peer: StoreId, why: &dyn std::fmt::Display) -> BackendError {
    BackendError::Peer { peer, text: why.to_string() }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "tests write the files that users would")]
mod tests;
