//! Streams going out: made by the kernel, each time anew and each time the same, and followed by the
//! end of the chain that ties its commands together.

use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::thread;

use rustix::io::Errno;
use rustix::pipe::{PipeFlags, fcntl_setpipe_size, pipe_with};

use super::flags::Flags;
use super::incoming::Chain;
use super::prefetch::Prefetch;
use super::stream::{self, HEAD, Head, NEWEST, OPENING};
use super::volume::Volume;
use super::{ioctl, subvolume};
use crate::error::{BackendError, Result};
use crate::fs::beneath::Root;
use crate::model::{Guid, StreamHeader, UNKNOWN_LENGTH, lineage_of};

/// What the kernel may be ahead of the network, in bytes: as much as anyone may ask for.
const PIPE: usize = 1024 * 1024;

impl Volume {
    pub(super) fn plan(&self, base: Option<Guid>, to: Guid) -> Result<StreamHeader> {
        self.record().on_line(&to)?;
        self.plan_anywhere(base, to)
    }

    /// The same to a snapshot that may be in a branch.
    pub(super) fn plan_anywhere(&self, base: Option<Guid>, to: Guid) -> Result<StreamHeader> {
        let record = self.record();
        let snapshot = record.anywhere(&to)?.clone();
        base.map(|base| record.on_line(&base)).transpose()?;
        for guid in base.iter().chain([&to]) {
            if !self.is_sound(guid)? {
                self.sift()?;
                return Err(BackendError::NoSnapshot { volume: self.id, guid: *guid });
            }
        }
        let lineage = lineage_of(&snapshot, &record.lineage);
        // Two nodes make other streams of the same snapshot.
        let detail = subvolume::info(&self.snapshot_path(&to))?.uuid.to_vec();
        Ok(StreamHeader { snapshot, base, lineage, length: UNKNOWN_LENGTH, detail })
    }

    pub(super) fn send(
        &self,
        header: &StreamHeader,
        offset: u64,
        out: &mut dyn Write,
    ) -> Result<()> {
        let path = self.snapshot_path(&header.snapshot.guid);
        let open = |e| BackendError::io("open", &path, e);
        let snapshot = File::open(&path).map_err(open)?;
        let base = header.base.map(|guid| self.snapshot_path(&guid));
        let base_id = base.as_deref().map(subvolume::info).transpose()?.map(|info| info.id);
        let base = base.map(File::open).transpose().map_err(open)?;
        let origin = self.origin(&header.snapshot.guid, &snapshot).map_err(open)?;
        let base_origin =
            header.base.zip(base.as_ref()).map(|(guid, base)| self.origin(&guid, base));
        let base_origin = base_origin.transpose().map_err(open)?;
        // After a rollback, and in a stream to an earlier snapshot, inodes can differ from the base and yet be older.
        let unchanged_until = base_origin
            .filter(|base| base.parent == origin.parent && base.made_in <= origin.made_in)
            .map_or(0, |base| base.made_in);
        let flags = Flags::new(&snapshot, base.as_ref(), unchanged_until).map_err(open)?;
        let root = Root::open(&path).map_err(open)?;
        let snapshot = &snapshot;
        let (reader, writer) = pipe_with(PipeFlags::CLOEXEC).map_err(|e| open(e.into()))?;
        if let Err(error) = fcntl_setpipe_size(&writer, PIPE) {
            tracing::debug!(%error, "cannot enlarge a pipe");
        }
        thread::scope(|scope| {
            let sending = scope.spawn(move || {
                in_known_version(|version| ioctl::send(snapshot, base_id, version, &writer))
            });
            let since = base_origin.map_or(0, |base| base.made_in);
            let prefetch = Prefetch::begin(snapshot, root, since);
            let passed = pass_on(File::from(reader), &flags, prefetch, offset, out);
            let sent = sending
                .join()
                .unwrap_or_else(|_| Err(io::Error::other("its thread terminated unexpectedly")));
            match (passed, sent) {
                (Err(Passing::Output(source)), _) => {
                    Err(BackendError::Output { volume: self.id, source })
                }
                (_, Err(error)) => Err(BackendError::io("send", &path, error)),
                (Err(Passing::Input(error)), _) => Err(BackendError::io("send", &path, error)),
                (Ok(()), Ok(())) => Ok(()),
            }
        })
    }
}

/// Has a stream made in the newest version, or else in the first, which every kernel has.
fn in_known_version(mut send: impl FnMut(u32) -> io::Result<()>) -> io::Result<()> {
    let sent = send(NEWEST);
    match sent.as_ref().err().and_then(Errno::from_io_error) {
        // A kernel that can't be asked for a version says one of the first two; one that has not this, the third.
        Some(Errno::INVAL | Errno::OPNOTSUPP | Errno::PROTO) => send(1),
        _ => sent,
    }
}

enum Passing {
    Input(io::Error),
    Output(io::Error),
}

/// Passes the stream on from this byte, with file flags added and its chain's end after it.
fn pass_on(
    stream: File,
    flags: &Flags<'_>,
    mut prefetch: Prefetch<'_>,
    offset: u64,
    out: &mut dyn Write,
) -> std::result::Result<(), Passing> {
    let mut stream = BufReader::with_capacity(PIPE / 4, stream);
    let out = BufWriter::with_capacity(PIPE / 4, out);
    let mut sink = Sink { out, skip: offset, chain: Chain::default() };
    let mut opening = [0; OPENING];
    stream.read_exact(&mut opening).map_err(Passing::Input)?;
    sink.bytes(&opening)?;
    let version = stream::opening(&opening).unwrap_or(NEWEST);
    let mut command = Vec::new();
    loop {
        let head = read_command(&mut stream, &mut command).map_err(Passing::Input)?;
        if head.is_end() {
            break;
        }
        sink.command(&command)?;
        if let Some(offset) = head.written_at(version, &command[HEAD..]) {
            prefetch.passed(offset);
        }
        if let Some((inode, path)) = head.created(&command[HEAD..])
            && let Some(added) = flags.after_creation(inode, path).map_err(Passing::Input)?
        {
            sink.command(&added)?;
        }
    }
    let mut written = Ok(());
    let scanned = flags.before_end(&mut |added| {
        if written.is_ok() {
            written = sink.command(added);
        }
    });
    written.and(scanned.map_err(Passing::Input))?;
    sink.command(&command)?;
    let end = *sink.chain.bytes();
    sink.bytes(&end)?;
    sink.out.flush().map_err(Passing::Output)
}

/// Reads the next command, with its head, into the buffer.
fn read_command(stream: &mut impl Read, command: &mut Vec<u8>) -> io::Result<Head> {
    let mut bytes = [0; HEAD];
    stream.read_exact(&mut bytes)?;
    let head =
        Head::decode(&bytes).map_err(|why| io::Error::new(io::ErrorKind::InvalidData, why))?;
    command.resize(HEAD + head.len, 0);
    command[..HEAD].copy_from_slice(&bytes);
    stream.read_exact(&mut command[HEAD..])?;
    Ok(head)
}

/// Writes a stream, except for the bytes that the receiver already has.
struct Sink<'a> {
    out: BufWriter<&'a mut dyn Write>,
    skip: u64,
    chain: Chain,
}

impl Sink<'_> {
    fn command(&mut self, command: &[u8]) -> std::result::Result<(), Passing> {
        if let Some(head) = command.first_chunk() {
            self.chain.add(head);
        }
        self.bytes(command)
    }

    fn bytes(&mut self, bytes: &[u8]) -> std::result::Result<(), Passing> {
        let from = usize::try_from(self.skip).unwrap_or(usize::MAX).min(bytes.len());
        self.skip -= from as u64;
        self.out.write_all(&bytes[from..]).map_err(Passing::Output)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The versions that are asked of a kernel that answers so to all but the first, and what comes of it.
    fn asked_of(newer: Option<Errno>) -> (Vec<u32>, Option<Errno>) {
        let mut asked = Vec::new();
        let sent = in_known_version(|version| {
            asked.push(version);
            newer.filter(|_| version > 1).map_or(Ok(()), |errno| Err(errno.into()))
        });
        (asked, sent.as_ref().err().and_then(Errno::from_io_error))
    }

    #[test]
    fn only_a_kernel_without_the_newest_version_is_asked_for_the_first() {
        for errno in [Errno::INVAL, Errno::OPNOTSUPP, Errno::PROTO] {
            assert_eq!(asked_of(Some(errno)), (vec![NEWEST, 1], None), "{errno}");
        }
        for answer in [None, Some(Errno::IO), Some(Errno::PIPE)] {
            assert_eq!(asked_of(answer), (vec![NEWEST], answer));
        }
    }
}
