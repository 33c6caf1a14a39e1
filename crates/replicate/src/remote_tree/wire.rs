//! The messages and frames of the snapshot browsing protocol.

use std::io;

use flocker_base::VolumeId;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::file_tree::{FileId, FileInfo};
use crate::fs::xattr::Attribute;
use crate::model::Guid;
use crate::transport::Stream;

/// The newest version. Version 1 does not say which names lead to one file; before version 3 a file is
/// read to its end.
pub(super) const VERSION: u8 = 3;
pub(super) const OLDEST: u8 = 1;
/// Largest question: the longest paths, and some.
pub(super) const ASK_MAX: usize = 16 * 1024;
/// Largest answer.
pub(super) const ANSWER_MAX: usize = 4 * 1024 * 1024;
/// What a node says to a version that it does not know.
pub(super) const OTHERWISE: &str =
    "this node's version uses a different snapshot browsing protocol: upgrade flocker";
pub(super) const MESSAGE: u8 = 1;
pub(super) const DATA: u8 = 2;

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Ask {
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
pub(super) enum Answer {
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
    pub(super) fn since(self, version: u8) -> Self {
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
    pub(super) fn plain(self, lists: bool) -> Self {
        let Self::Known(all) = self else { return self };
        let mut infos = all.into_iter().map(|(info, id)| FileInfo { id, ..info });
        if lists { Self::List(infos.collect()) } else { Self::Look(infos.next()) }
    }
}

pub(super) async fn send(stream: &mut Box<dyn Stream>, kind: u8, content: &[u8]) -> io::Result<()> {
    let len = u32::try_from(content.len()).map_err(|_large| bad("a frame is too large"))?;
    let mut frame = Vec::with_capacity(5 + content.len());
    frame.extend_from_slice(&len.to_le_bytes());
    frame.push(kind);
    frame.extend_from_slice(content);
    stream.write_all(&frame).await?;
    stream.flush().await
}

pub(super) async fn receive(
    stream: &mut Box<dyn Stream>,
    most: usize,
) -> io::Result<(u8, Vec<u8>)> {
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

pub(super) fn encode<T: Serialize>(message: &T) -> io::Result<Vec<u8>> {
    postcard::to_stdvec(message).map_err(io::Error::other)
}

pub(super) fn decode<T: for<'a> Deserialize<'a>>(bytes: &[u8]) -> io::Result<T> {
    match postcard::take_from_bytes(bytes) {
        Ok((message, [])) => Ok(message),
        _ => Err(bad("a message cannot be decoded")),
    }
}

pub(super) fn bad(why: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}
