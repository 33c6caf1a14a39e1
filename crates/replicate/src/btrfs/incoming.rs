//! A stream coming in: led straight into the subvolume `receiving`, which equals the stream's base,
//! and made a snapshot when it is whole. That one step makes it durable and visible.
//!
//! A cut stream goes on where it broke. The sender makes it anew from the beginning and skips what
//! was received; a chain of the commands' checksums, whose end follows the stream, shows whether it
//! came out the same.

use std::io::{self, ErrorKind, Read};

use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use super::apply::{Apply, Origin};
use super::record::{Live, Record};
use super::stream::{self, Command, HEAD, OPENING, Time};
use super::volume::Volume;
use super::{checkpoint, pool, subvolume};
use crate::error::{BackendError, Result};
use crate::fs::writeback::Writeback;
use crate::fs::{failpoint, reserve};
use crate::model::{SnapshotInfo, StreamHeader};

/// What is read at a time, and room for the largest command.
const BUFFER: usize = 2 * stream::COMMAND_MAX;

/// What ties a command to all that came before it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Chain([u8; 32]);

impl Chain {
    /// Length of its end in a stream, in bytes.
    pub(super) const LEN: usize = 32;

    /// Adds a command by its head, which has its checksum.
    pub(super) fn add(&mut self, head: &[u8; HEAD]) {
        let mut hasher = blake3::Hasher::new();
        hasher.update(&self.0).update(head);
        self.0 = *hasher.finalize().as_bytes();
    }

    pub(super) const fn bytes(&self) -> &[u8; Self::LEN] {
        &self.0
    }
}

/// A stream of which a part has come.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Partial {
    pub(super) header: StreamHeader,
    /// Bytes that were received.
    pub(super) at: u64,
    /// The last of these: what is no whole command yet.
    rest: Vec<u8>,
    version: u32,
    origin: Option<Origin>,
    chain: Chain,
    /// The times of the volume's own folder, as far as the stream has set them.
    top: Option<(Time, Time)>,
    /// The last command has come.
    ended: bool,
    /// Which of the places has what had come up to `kept_at`.
    pub(super) place: Option<usize>,
    pub(super) kept_at: u64,
    /// `receiving` does not hold it: a process before this one received it.
    #[serde(skip)]
    pub(super) is_lost: bool,
}

/// How a stream was left.
pub(super) enum Left {
    /// It is whole.
    Whole,
    /// It broke off, and can go on.
    Cut(io::Error),
}

impl Volume {
    fn bad(&self, why: impl Into<String>) -> BackendError {
        BackendError::BadStream { volume: self.id, why: why.into() }
    }

    pub(super) fn partial(&self) -> Option<StreamHeader> {
        let partial = self.incoming.try_lock().ok()?;
        partial.as_ref().map(|partial| partial.header.clone())
    }

    pub(super) fn received(&self, header: &StreamHeader) -> Result<u64> {
        let partial = self.incoming.try_lock().map_err(|_taken| BackendError::Busy(self.id))?;
        Ok(partial
            .as_ref()
            .filter(|partial| partial.header.is_same_stream(header))
            .map_or(0, |p| p.at))
    }

    pub(super) fn receive(
        &self,
        header: &StreamHeader,
        offset: u64,
        input: &mut dyn Read,
    ) -> Result<SnapshotInfo> {
        let mut incoming =
            self.incoming.try_lock().map_err(|_taken| BackendError::Busy(self.id))?;
        self.acceptable(header)?;
        let known = incoming
            .take_if(|partial| partial.header.is_same_stream(header) && partial.at == offset);
        let mut partial = match known {
            Some(mut partial) => {
                if partial.is_lost {
                    self.restore_part(&mut partial)?;
                }
                partial
            }
            None if offset == 0 => {
                if let Some(partial) = &*incoming {
                    // Half changed, which its generation does not show before the next commit.
                    subvolume::destroy(&self.path("receiving"))?;
                    if partial.place.is_some() {
                        self.forget_part()?;
                    }
                    *incoming = None;
                }
                let prepared = self.prepare(&mut self.work(), header.base.as_ref());
                if let Err(error) = prepared {
                    if matches!(error, BackendError::NoSnapshot { .. }) {
                        // Someone removed or changed it: the next stream builds on another one.
                        self.sift()?;
                    }
                    return Err(error);
                }
                Partial::new(header)
            }
            // Another stream came in since the sender was told where to begin.
            None => return Err(BackendError::Busy(self.id)),
        };
        self.begin_taking()?;
        match self.take_in(&mut partial, input, "receiving") {
            Ok(Left::Whole) => {}
            Ok(Left::Cut(source)) => {
                let at = partial.at;
                if at - partial.kept_at >= checkpoint::AFTER_CUT
                    && let Err(error) = self.keep_part(&mut partial)
                {
                    tracing::warn!(
                        volume = %self.id, %error,
                        "a partial stream will be lost if the agent restarts"
                    );
                }
                *incoming = Some(partial);
                return Err(BackendError::Cut { volume: self.id, at, source });
            }
            Err(error) => {
                // It is half changed, and the room may be needed.
                subvolume::destroy(&self.path("receiving"))?;
                self.end_taking()?;
                self.forget_part()?;
                return Err(error);
            }
        }
        let taken = self.take_over(header);
        if taken.is_err() {
            // It is no base for another stream.
            subvolume::destroy(&self.path("receiving"))?;
        }
        self.end_taking()?;
        if taken.is_err() || partial.place.is_some() {
            self.forget_part()?;
        }
        taken
    }

    /// Whether the snapshot may follow what is held.
    fn acceptable(&self, header: &StreamHeader) -> Result<()> {
        let record = self.record();
        let offered = header.snapshot.head;
        if let Some(newest) = record.newest().map(|info| info.head).filter(|head| *head >= offered)
        {
            return Err(BackendError::NotNewer { volume: self.id, offered, newest });
        }
        if let Some(base) = &header.base
            && record.on_line(base)?.head >= offered
        {
            return Err(self.bad("its base snapshot is newer than its own snapshot"));
        }
        Ok(())
    }

    /// Reads the stream to its end and does what it says in this subvolume. Only `receiving` has checkpoints.
    pub(super) fn take_in(
        &self,
        partial: &mut Partial,
        input: &mut dyn Read,
        subvolume: &str,
    ) -> Result<Left> {
        let receiving = self.path(subvolume);
        let base = partial.header.base.map(|guid| self.snapshot_path(&guid));
        let mut apply = Apply::open(&receiving, base.as_deref())
            .map_err(|e| BackendError::io("open", &receiving, e))?;
        let mut behind = Writeback::file_system(receiving.clone());
        let mut check_at = partial.at + reserve::STEP;
        let mut buffer = vec![0; BUFFER];
        let mut held = partial.rest.len();
        buffer[..held].copy_from_slice(&partial.rest);
        let mut used = 0;
        let lost = |error| BackendError::io("write", &receiving, error);
        let left = loop {
            used += self.consume(partial, &mut apply, &buffer[used..held])?;
            if held == buffer.len() || used == held {
                buffer.copy_within(used..held, 0);
                (held, used) = (held - used, 0);
            }
            if subvolume == "receiving" && partial.at - partial.kept_at >= checkpoint::EVERY {
                partial.rest = buffer[used..held].to_vec();
                apply.settle().map_err(lost)?;
                self.keep_part(partial)?;
            }
            let read = match input.read(&mut buffer[held..]) {
                Ok(read) => read,
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                // What came is not what was sent.
                Err(error) if error.kind() == ErrorKind::InvalidData => {
                    return Err(self.bad(error.to_string()));
                }
                Err(error) => {
                    partial.rest = buffer[used..held].to_vec();
                    break Left::Cut(error);
                }
            };
            if read == 0 {
                break partial.check_end(&buffer[used..held]).map_err(|why| self.bad(why))?;
            }
            if partial.at >= check_at {
                let size = reserve::pool_space(&receiving)?.total();
                check_at =
                    partial.at + reserve::next_step(pool::space(&receiving)?, size, &receiving)?;
            }
            (held, partial.at) = (held + read, partial.at + read as u64);
            behind.wrote(read);
        };
        // The snapshot's commit says nothing of content that the disk did not take.
        behind.finish().map_err(lost)?;
        apply.settle().map_err(lost)?;
        Ok(left)
    }

    /// Does what the whole commands in these bytes say, and answers how many bytes they were.
    fn consume(&self, partial: &mut Partial, apply: &mut Apply, bytes: &[u8]) -> Result<usize> {
        let mut rest = bytes;
        if partial.version == 0 {
            let Some((opening, after)) = rest.split_first_chunk::<OPENING>() else { return Ok(0) };
            partial.version = stream::opening(opening).map_err(|why| self.bad(why))?;
            rest = after;
        }
        while !partial.ended
            && let Some(head_bytes) = rest.first_chunk::<HEAD>()
        {
            let head = stream::Head::decode(head_bytes).map_err(|why| self.bad(why))?;
            let Some((command, after)) = rest.split_at_checked(HEAD + head.len) else { break };
            let said = head.command(partial.version, command).map_err(|why| self.bad(why))?;
            self.obey(partial, apply, &said)?;
            partial.chain.add(head_bytes);
            rest = after;
        }
        if partial.ended && rest.len() > Chain::LEN {
            return Err(self.bad("it has data after its end"));
        }
        Ok(bytes.len() - rest.len())
    }

    fn obey(&self, partial: &mut Partial, apply: &mut Apply, command: &Command<'_>) -> Result<()> {
        let Some(origin) = &partial.origin else {
            let incremental = partial.header.base.is_some();
            partial.origin = Some(match *command {
                Command::Whole { uuid } if !incremental => Origin { uuid, base: None },
                Command::Incremental { uuid, base } if incremental => {
                    Origin { uuid, base: Some(base) }
                }
                _ => return Err(self.bad("its start does not match its header")),
            });
            return Ok(());
        };
        match *command {
            Command::SetTimes { path: b"", accessed, modified } => {
                partial.top = Some((accessed, modified));
            }
            Command::End => partial.ended = true,
            _ => {}
        }
        let done = failpoint::point("do as a stream says").and_then(|()| match command {
            Command::End => apply.finish(partial.top),
            _ => apply.run(origin, command),
        });
        done.map_err(|error| {
            if is_of_stream(&error) {
                self.bad(format!("it contains a command that cannot be applied: {error}"))
            } else {
                BackendError::io("write received data to", self.path("receiving"), error)
            }
        })
    }

    /// Makes what came a snapshot, the newest of the line, durably.
    fn take_over(&self, header: &StreamHeader) -> Result<SnapshotInfo> {
        let mut work = self.work();
        // The line may have moved while the stream came in.
        self.acceptable(header)?;
        let (receiving, guid) = (self.path("receiving"), header.snapshot.guid);
        let mut record = Record::clone(&self.record());
        let standing = matches!(record.live, Live::Standing);
        match record.continued_by(header).filter(|_| standing) {
            Some(entry) => {
                record.announce(self.folder(), &entry)?;
                if let Err(error) = self.keep_as(&receiving, &guid) {
                    record.withdraw(self.folder())?;
                    return Err(error);
                }
                record.add(entry);
                if record.is_long() {
                    self.commit(&mut work, record)?;
                } else {
                    self.show(&mut work, record);
                }
            }
            None => {
                self.keep_as(&receiving, &guid)?;
                record.rebase(header);
                self.commit(&mut work, record)?;
            }
        }
        Ok(header.snapshot.clone())
    }
}

/// Whether the stream is to blame, and not this machine's storage.
fn is_of_stream(error: &io::Error) -> bool {
    match Errno::from_io_error(error) {
        Some(errno) => matches!(
            errno,
            Errno::ACCESS
                | Errno::EXIST
                | Errno::INVAL
                | Errno::ISDIR
                | Errno::LOOP
                | Errno::MLINK
                | Errno::NAMETOOLONG
                | Errno::NODATA
                | Errno::NOENT
                | Errno::NOTDIR
                | Errno::NOTEMPTY
                | Errno::OPNOTSUPP
                | Errno::PERM
                | Errno::RANGE
                | Errno::TOOBIG
                | Errno::TXTBSY
                | Errno::XDEV
        ),
        None => matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::InvalidInput),
    }
}

impl Partial {
    pub(super) fn new(header: &StreamHeader) -> Self {
        Self {
            header: header.clone(),
            at: 0,
            rest: Vec::new(),
            version: 0,
            origin: None,
            chain: Chain::default(),
            top: None,
            ended: false,
            place: None,
            kept_at: 0,
            is_lost: false,
        }
    }

    /// Of a process that is no more.
    pub(super) const fn lost(mut self) -> Self {
        self.is_lost = true;
        self
    }

    /// What the end of the input means, with these bytes left.
    fn check_end(&mut self, rest: &[u8]) -> std::result::Result<Left, &'static str> {
        if !self.ended || rest.len() < Chain::LEN {
            self.rest = rest.to_vec();
            return Ok(Left::Cut(ErrorKind::UnexpectedEof.into()));
        }
        if rest != self.chain.bytes() {
            return Err("its start differs from the first attempt");
        }
        Ok(Left::Whole)
    }
}
