//! A stream coming in: led to `zfs receive` as it comes, but for its end, which is held back until
//! the whole of it is here and may count. ZFS shows nothing of a stream before its end.

use std::io::{self, Read};
use std::time::Duration;

use super::name::NAME_MAX;
use super::outgoing::FORM;
use super::program::{QUICK, Running};
use super::record::Arriving;
use super::stream::{self, RECORD};
use super::volume::{Volume, Work};
use crate::error::{BackendError, Result};
use crate::fs::reserve;
use crate::model::{SnapshotInfo, StreamHeader};

/// Longest time that ZFS may take to make a stream that has ended durable.
const COMMIT: Duration = Duration::from_secs(600);
/// Bytes that are taken from the input at a time.
const PIECE: usize = 256 * 1024;

/// Checks what a header says by itself.
pub(crate) fn check_header(header: &StreamHeader) -> Result<()> {
    let form = (header.detail != FORM).then_some("its header has a different format");
    match header.fault().or(form) {
        Some(why) => {
            Err(BackendError::BadStream { volume: header.snapshot.volume, why: why.to_owned() })
        }
        None => Ok(()),
    }
}

impl Volume {
    pub(crate) fn receive(
        &self,
        header: &StreamHeader,
        offset: u64,
        input: &mut dyn Read,
    ) -> Result<SnapshotInfo> {
        let _alone = self.incoming.try_lock().map_err(|_taken| BackendError::Busy(self.id))?;
        let held = self.part_of(header)?.map_or(0, |part| part.bytes);
        if offset != held {
            // Another stream came in since the sender was told where to begin.
            return Err(BackendError::Busy(self.id));
        }
        self.check_newer(header)?;
        let opening = match opening(input) {
            Ok(opening) => opening,
            Err(Fault::Input(source)) if source.kind() != io::ErrorKind::InvalidData => {
                return Err(BackendError::Cut { volume: self.id, at: held, source });
            }
            Err(fault) => {
                if held > 0 {
                    self.discard(self.go_on(header, held)?)?;
                }
                return Err(self.bad(&fault.to_string()));
            }
        };
        let dataset = match stream::read(&opening) {
            Some(stream::Record::Begin(begin)) if begin.resuming => self.go_on(header, held)?,
            _ => self.prepare(header)?,
        };
        let target = self.full_name(dataset, &header.snapshot);
        let result = self.take_in(&mut opening.as_slice().chain(input), Some(dataset), &target);
        let mut work = self.work();
        match result {
            Ok(()) => {
                let info = header.snapshot.clone();
                self.assume(&mut work, |now| {
                    now.held.push(dataset, info);
                    now.record.arrived(&now.held);
                });
                if header.base.is_none() {
                    // What else the new dataset is like, ZFS alone knows.
                    self.forget();
                }
                Ok(header.snapshot.clone())
            }
            Err(error) => {
                self.abandon(&mut work, header, dataset, &target, &error);
                Err(error)
            }
        }
    }

    /// Leads the stream to the program, and sees it end. `dataset` keeps the part of a stream that is cut.
    pub(super) fn take_in(
        &self,
        input: &mut dyn Read,
        dataset: Option<u32>,
        target: &str,
    ) -> Result<()> {
        let resumes = self.pool.abilities.resumes && dataset.is_some();
        let keep: &[&str] = if resumes { &["-s"] } else { &[] };
        let mut receiving = self.pool.programs.receiving(&[keep, &["-u", target]].concat())?;
        let ended = match self.feed(input, &mut receiving) {
            Ok(()) => receiving.finish(COMMIT),
            Err(Fault::Program(error)) => match receiving.finish(QUICK) {
                Ok(_) if error.kind() == io::ErrorKind::BrokenPipe => {
                    return Err(self.bad("it has data after its end"));
                }
                Ok(_) => return Err(BackendError::io("receive", target, error)),
                refused => refused,
            },
            Err(fault) => {
                // Its own end comes first, so that nothing of it is in the way of the next.
                let _incomplete = receiving.finish(QUICK);
                return match fault {
                    Fault::Input(source) if source.kind() != io::ErrorKind::InvalidData => {
                        self.cut(dataset, source)
                    }
                    Fault::Space(error) => Err(error),
                    // What came is not what was sent.
                    fault => Err(self.bad(&fault.to_string())),
                };
            }
        };
        match ended {
            Ok(_) if self.pool.abilities.modern => Ok(()),
            // The older ZFS ends well, and has taken nothing, if someone took the dataset away.
            Ok(_) => self.zfs("inspect", &["list", "-H", "-o", "name", target]).map(drop),
            // Someone ended the program.
            Err(BackendError::Io { source, .. }) if source.kind() == io::ErrorKind::Interrupted => {
                self.cut(dataset, source)
            }
            Err(error) => Err(self.judge(error)),
        }
    }

    /// Says that a stream broke off, and how much of it is held.
    fn cut(&self, dataset: Option<u32>, source: io::Error) -> Result<()> {
        let part = dataset.map(|dataset| self.part_in(dataset)).transpose()?.flatten();
        let at = part.map_or(0, |part| part.bytes);
        Err(BackendError::Cut { volume: self.id, at, source })
    }

    /// The dataset that holds a part of this stream, of which the rest comes now.
    fn go_on(&self, header: &StreamHeader, held: u64) -> Result<u32> {
        let now = self.now()?;
        let same = now.record.arriving.as_ref().filter(|known| known.header.is_same_stream(header));
        match same {
            Some(arriving) if held > 0 => Ok(arriving.dataset),
            _ => Err(self.bad("it resumes a partial stream that this node does not have")),
        }
    }

    /// Whether the snapshot may follow what is held.
    fn check_newer(&self, header: &StreamHeader) -> Result<()> {
        let offered = header.snapshot.head;
        match self.now()?.newest().filter(|newest| newest.head >= offered) {
            Some(newest) => {
                let newest = newest.head;
                Err(BackendError::NotNewer { volume: self.id, offered, newest })
            }
            None => Ok(()),
        }
    }

    /// The dataset that will take a stream from its beginning.
    fn prepare(&self, header: &StreamHeader) -> Result<u32> {
        let mut work = self.work();
        let offered = header.snapshot.head;
        if let Some(arriving) = &self.look(&mut work)?.record.arriving {
            self.discard(arriving.dataset)?;
        }
        let now = self.look(&mut work)?;
        let dataset = match header.base {
            Some(base) => {
                if now.on_line(&base)?.1.head >= offered {
                    return Err(self.bad("its base snapshot is newer than its own snapshot"));
                }
                self.ground(&mut work, &base)?
            }
            None => now.held.unused(),
        };
        if self.full_name(dataset, &header.snapshot).len() > NAME_MAX {
            return Err(self.bad("its snapshot numbers are too large"));
        }
        // Recorded first: the snapshot counts from the moment in which ZFS has it.
        let mut record = self.look(&mut work)?.record.clone();
        record.arriving = Some(Arriving { header: header.clone(), dataset });
        self.commit(&mut work, record)?;
        if let Some(base) = &header.base {
            self.hold(&mut work, base);
        }
        Ok(dataset)
    }

    /// Leads the input to the program, its last record only when nothing follows.
    fn feed(
        &self,
        input: &mut dyn Read,
        receiving: &mut Running,
    ) -> std::result::Result<(), Fault> {
        let mut piece = vec![0; RECORD + PIECE];
        let (mut held, mut unchecked) = (0, reserve::STEP);
        loop {
            let read = match input.read(&mut piece[held..]) {
                Ok(0) => break,
                Ok(read) => read,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => return Err(Fault::Input(error)),
            };
            if unchecked == 0 {
                unchecked = match self.pool.space() {
                    Ok(pool) => reserve::next_step(pool, pool.total(), self.root.as_ref())
                        .map_err(Fault::Space)?,
                    // That is no reason to discard what has arrived.
                    Err(_unmeasured) => reserve::STEP,
                };
            }
            unchecked = unchecked.saturating_sub(read as u64);
            let (here, keep) = (held + read, (held + read).min(RECORD));
            receiving.write(&piece[..here - keep]).map_err(Fault::Program)?;
            piece.copy_within(here - keep..here, 0);
            held = keep;
        }
        if stream::read(&piece[..held]) != Some(stream::Record::End) {
            return Err(Fault::Form("it has no valid end record"));
        }
        receiving.write(&piece[..held]).map_err(Fault::Program)
    }

    pub(crate) fn bad(&self, why: &str) -> BackendError {
        BackendError::BadStream { volume: self.id, why: why.to_owned() }
    }

    /// Tells a bad stream from trouble of our own.
    fn judge(&self, error: BackendError) -> BackendError {
        match error {
            BackendError::Io { source, .. } if source.kind() == io::ErrorKind::InvalidData => {
                self.bad(&source.to_string())
            }
            // An earlier stream is still being cleared away.
            BackendError::Io { source, .. } if source.kind() == io::ErrorKind::ResourceBusy => {
                BackendError::Busy(self.id)
            }
            error => error,
        }
    }

    /// Leaves nothing of a stream that failed, if it can't be gone on with, and clears the way for the
    /// next.
    pub(super) fn abandon(
        &self,
        work: &mut Work<'_>,
        header: &StreamHeader,
        dataset: u32,
        target: &str,
        error: &BackendError,
    ) {
        self.forget();
        // What came to a full disk takes room that others need.
        if !matches!(error, BackendError::Cut { .. })
            && let Err(error) = self.discard(dataset)
        {
            tracing::warn!(volume = %self.id, %error, "cannot remove part of a refused stream");
        }
        // A stream with another behind its end leaves a snapshot that never counted.
        let made = self.pool.programs.zfs("inspect", &["list", "-H", "-o", "name", target]).is_ok();
        if made && let Err(error) = self.zfs("destroy", &["destroy", target]) {
            tracing::warn!(volume = %self.id, %error, "cannot remove a refused snapshot");
        }
        // Someone wrote to the replica, which is kept aside; the next stream then goes through.
        if let (BackendError::Io { source, .. }, Some(base)) = (error, header.base)
            && source.kind() == io::ErrorKind::DirectoryNotEmpty
            && let Err(error) = self.clear_written_by_hand(work, dataset, &base)
        {
            tracing::warn!(
                volume = %self.id, %error, "cannot clear local changes from the replica"
            );
        }
    }
}

/// Reads a stream's first record.
fn opening(input: &mut dyn Read) -> std::result::Result<Vec<u8>, Fault> {
    let mut record = Vec::with_capacity(RECORD);
    input.take(RECORD as u64).read_to_end(&mut record).map_err(Fault::Input)?;
    Ok(record)
}

/// Why a stream did not come in whole.
#[derive(Debug, thiserror::Error)]
enum Fault {
    /// The input broke.
    #[error("{0}")]
    Input(io::Error),
    /// It is no stream.
    #[error("{0}")]
    Form(&'static str),
    /// The pool is too full.
    #[error("{0}")]
    Space(BackendError),
    /// The program takes no more.
    #[error("{0}")]
    Program(io::Error),
}
