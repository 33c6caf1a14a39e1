//! The node's own queries on a client's idle session. They leave no trace in it, and what the server sends for the
//! client meanwhile is passed on.

use std::io;

use bytes::{Buf as _, Bytes};
use ring::digest::{Context, SHA256};
use tokio::io::AsyncReadExt as _;

use super::wire;
use crate::protocol::session::{MAX_STATE_BYTES, obstacle};
use crate::protocol::{ClientIo, Side};
use crate::upstream::connection::UpstreamIo;

/// The most bytes of rows in one reply.
const MAX_REPLY_BYTES: usize = 8 * MAX_STATE_BYTES;

pub(super) type Row = Vec<Vec<u8>>;

pub(super) struct Dialogue<'a> {
    pub(super) server: &'a mut Side<UpstreamIo>,
    pub(super) client: &'a mut Side<ClientIo>,
    /// The types of the messages that the client gets.
    pub(super) passes: &'static [u8],
}

/// What a server sent up to its next `ReadyForQuery`.
#[derive(Default)]
pub(super) struct Reply {
    rows: Vec<Row>,
    /// A digest of the description of a statement.
    pub(super) description: Vec<u8>,
    /// Its SQLSTATE.
    pub(super) error: Option<String>,
    is_too_large: bool,
}

pub(super) fn too_large() -> io::Error {
    obstacle("its state is too large")
}

impl Dialogue<'_> {
    /// The next message's type, and the message unless it is too long to keep.
    async fn message(&mut self) -> io::Result<(u8, Option<Bytes>)> {
        let Side { io, read } = &mut *self.server;
        let mut skipped: Option<(u8, usize)> = None;
        loop {
            match skipped.map_or_else(|| wire::header(read), |_| Ok(None))? {
                Some(header @ (_, length)) if length > MAX_STATE_BYTES => skipped = Some(header),
                Some((kind, length)) if length <= read.len() => {
                    return Ok((kind, Some(read.split_to(length).freeze())));
                }
                _ => {}
            }
            if let Some((kind, left)) = &mut skipped {
                let length = read.len().min(*left);
                read.advance(length);
                *left -= length;
                if *left == 0 {
                    return Ok((*kind, None));
                }
            }
            read.reserve(8192);
            if io.read_buf(read).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
    }

    pub(super) async fn reply(&mut self) -> io::Result<Reply> {
        let (mut reply, mut digest, mut size) = (Reply::default(), Context::new(&SHA256), 0);
        loop {
            let (kind, Some(said)) = self.message().await? else {
                reply.is_too_large = true;
                continue;
            };
            match (kind, &said[5..]) {
                (b'D', _) if size > MAX_REPLY_BYTES => reply.is_too_large = true,
                (b'D', body) => {
                    size += said.len();
                    reply.rows.push(wire::columns(body).ok_or(io::ErrorKind::InvalidData)?);
                }
                (b't' | b'n', _) => digest.update(&said),
                (b'T', body) => digest.update(&wire::row_type(body)),
                (b'E', body) => reply.error = Some(wire::error_code(body)),
                (b'Z', _) => {
                    return Ok(Reply { description: digest.finish().as_ref().to_vec(), ..reply });
                }
                _ if self.passes.contains(&kind) => self.client.say(&said).await?,
                _ => {}
            }
        }
    }

    pub(super) async fn ask(&mut self, requests: &[u8]) -> io::Result<Reply> {
        self.server.say(requests).await?;
        self.reply().await
    }

    /// Sends requests that each end with a `Sync`, a few at a time so that neither side's buffer fills.
    pub(super) async fn ask_each(&mut self, requests: &[Vec<u8>]) -> io::Result<Vec<Reply>> {
        let mut replies = Vec::new();
        for batch in requests.chunks(64) {
            self.server.say(&batch.concat()).await?;
            for _ in batch {
                replies.push(self.reply().await?);
            }
        }
        Ok(replies)
    }
}

impl Reply {
    /// Whether a `statement_timeout` or `lock_timeout` has stopped it.
    pub(super) fn is_interrupted(&self) -> bool {
        matches!(self.error.as_deref(), Some("57014" | "55P03"))
    }

    /// The sorted rows. The error is of the kind `Interrupted` if another attempt may succeed.
    pub(super) fn rows(mut self, action: &str) -> io::Result<Vec<Row>> {
        self.rows.sort();
        match &self.error {
            Some(_) if self.is_interrupted() => Err(io::ErrorKind::Interrupted.into()),
            Some(code) => Err(obstacle(format!("{action} failed (SQLSTATE {code})"))),
            None if self.is_too_large => Err(too_large()),
            None => Ok(self.rows),
        }
    }
}
