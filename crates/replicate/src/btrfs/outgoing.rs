//! Streams going out: made by the kernel, each time anew and each time the same, and followed by the
//! end of the chain that ties its commands together.

use std::fs::File;
use std::io::{self, Read, Write};
use std::thread;

use rustix::io::Errno;
use rustix::pipe::{PipeFlags, fcntl_setpipe_size, pipe_with};

use super::incoming::Chain;
use super::stream::{HEAD, Head, NEWEST, OPENING};
use super::volume::Volume;
use super::{ioctl, subvolume};
use crate::error::{BackendError, Result};
use crate::model::{Guid, StreamHeader, UNKNOWN_LENGTH, lineage_of};

/// What the kernel may be ahead of the network, in bytes: as much as anyone may ask for.
const PIPE: usize = 1024 * 1024;

impl Volume {
    pub(super) fn plan(&self, base: Option<Guid>, to: Guid) -> Result<StreamHeader> {
        let record = self.record();
        let snapshot = record.on_line(&to)?.clone();
        for guid in base.iter().chain([&to]) {
            record.on_line(guid)?;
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
        let base = match &header.base {
            Some(guid) => Some(subvolume::info(&self.snapshot_path(guid))?.id),
            None => None,
        };
        let (reader, writer) = pipe_with(PipeFlags::CLOEXEC).map_err(|e| open(e.into()))?;
        if let Err(error) = fcntl_setpipe_size(&writer, PIPE) {
            tracing::debug!(%error, "a pipe stays as small as it is");
        }
        thread::scope(|scope| {
            let sending = scope.spawn(move || {
                in_known_version(|version| ioctl::send(&snapshot, base, version, &writer))
            });
            let passed = pass_on(File::from(reader), offset, out);
            let sent = sending.join().unwrap_or_else(|_| Err(io::Error::other("its thread died")));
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

/// Passes the stream on from this byte, and its chain's end after it.
fn pass_on(mut stream: File, offset: u64, out: &mut dyn Write) -> std::result::Result<(), Passing> {
    let mut buffer = vec![0; PIPE / 4];
    let mut heads = Heads { skip: OPENING, head: Vec::new(), chain: Chain::default() };
    let mut skip = offset;
    let mut put = |bytes: &[u8]| {
        let from = usize::try_from(skip).unwrap_or(usize::MAX).min(bytes.len());
        skip -= from as u64;
        out.write_all(&bytes[from..]).map_err(Passing::Output)
    };
    loop {
        match stream.read(&mut buffer) {
            Ok(0) => break,
            Ok(read) => {
                heads.follow(&buffer[..read]).map_err(Passing::Input)?;
                put(&buffer[..read])?;
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(Passing::Input(error)),
        }
    }
    put(heads.chain.bytes())?;
    out.flush().map_err(Passing::Output)
}

/// Finds the head of each command in a stream that comes in pieces.
struct Heads {
    /// Bytes until the next one.
    skip: usize,
    /// What has come of it.
    head: Vec<u8>,
    chain: Chain,
}

impl Heads {
    fn follow(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let skipped = self.skip.min(bytes.len());
            self.skip -= skipped;
            bytes = &bytes[skipped..];
            let wanted = (HEAD - self.head.len()).min(bytes.len());
            self.head.extend_from_slice(&bytes[..wanted]);
            bytes = &bytes[wanted..];
            if let Ok(head) = <&[u8; HEAD]>::try_from(self.head.as_slice()) {
                self.chain.add(head);
                let bad = |why| io::Error::new(io::ErrorKind::InvalidData, why);
                self.skip = Head::decode(head).map_err(bad)?.len;
                self.head.clear();
            }
        }
        Ok(())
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
