//! A stream going out: what `zfs send` makes of two snapshots, one of which descends from the
//! other. Its length is known when it has been sent.

use std::io::{Read, Write};

use super::capabilities::Wants;
use super::program::{QUICK, Running};
use super::stream::{self, RECORD};
use super::volume::{Now, Volume};
use crate::error::{BackendError, Result};
use crate::model::{Guid, SnapshotInfo, StreamHeader, UNKNOWN_LENGTH, lineage_of};

/// The form of the streams that are made here, as their headers tell it.
pub(crate) const FORM: &[u8] = &[1];
/// Bytes that are read from the program at a time.
const PIECE: usize = 256 * 1024;

/// Describes the stream from `base` to a snapshot.
pub(super) fn header(now: &Now, snapshot: SnapshotInfo, base: Option<Guid>) -> StreamHeader {
    let lineage = lineage_of(&snapshot, &now.record.lineage(&now.line()));
    StreamHeader { snapshot, base, lineage, length: UNKNOWN_LENGTH, detail: FORM.to_vec() }
}

impl Volume {
    /// Describes the stream to a snapshot from `base`, or, if ZFS can make none from there, from
    /// the newest one before it of which it can: after a roll-back the newest snapshots do not
    /// lead to those that follow.
    pub(crate) fn plan(&self, base: Option<Guid>, to: Guid) -> Result<StreamHeader> {
        let now = self.now()?;
        let (_, snapshot) = now.on_line(&to)?;
        let base = base.map(|base| now.on_line(&base)).transpose()?;
        let line = now.line();
        let base = base.and_then(|(_, base)| {
            let ancestors = now.held.ancestors(&self.root, &to);
            let mut usable = ancestors.into_iter().map(|(_, info)| info).filter(|info| {
                info.head <= base.head && info.guid != to && line.iter().any(|one| one == *info)
            });
            usable.next().map(|info| info.guid)
        });
        Ok(header(&now, snapshot, base))
    }

    /// Writes the planned stream as this receiver wants it, without its first `skip` bytes.
    pub(crate) fn send(
        &self,
        header: &StreamHeader,
        skip: u64,
        wants: &Wants,
        out: &mut dyn Write,
    ) -> Result<()> {
        let ends = self.ends(header)?;
        if ends.encrypted && !wants.raw {
            let what = "it is encrypted, and the other node's pool does not support that: upgrade \
                that pool with `zpool upgrade`";
            return Err(BackendError::Unsupported { volume: self.id, what: what.to_owned() });
        }
        if let Some(base) = &header.base {
            self.hold(&mut self.work(), base);
        }
        let mut args = Vec::with_capacity(4);
        if wants.raw && self.pool.abilities.raw {
            args.push("-w");
        }
        if let Some(base) = &ends.base {
            args.extend(["-i", base]);
        }
        args.push(&ends.to);
        self.pour(&args, skip, out)
    }

    /// Writes the rest of a stream that was cut, from what the receiver's ZFS noted. `false`, and
    /// nothing is written, if ZFS makes none here.
    pub(crate) fn send_rest(
        &self,
        header: &StreamHeader,
        token: &str,
        out: &mut dyn Write,
    ) -> Result<bool> {
        if !self.pool.abilities.resumes {
            return Ok(false);
        }
        let ends = self.ends(header)?;
        let (to, from) = (self.number(&ends.to, "guid")?, ends.base.as_deref());
        let from = from.map_or(Ok(0), |base| self.number(base, "guid"))?;
        let mut sending = self.pool.programs.sending(&["-t", token])?;
        let mut opening = [0; RECORD];
        // The note came from another node: it may name anything that lies here.
        let expected = match sending.read_exact(&mut opening).map(|()| stream::read(&opening)) {
            Ok(Some(stream::Record::Begin(begin))) => {
                begin.resuming && (begin.to, begin.from) == (to, from)
            }
            _ => false,
        };
        if !expected {
            sending.kill();
            tracing::info!(
                volume = %self.id,
                "cannot resume an interrupted stream: sending it from the beginning"
            );
            return Ok(false);
        }
        let told = out.write_all(&opening);
        told.map_err(|source| BackendError::Output { volume: self.id, source })?;
        self.pour_on(sending, &ends.to, 0, out).map(|()| true)
    }

    /// The snapshots between which the stream leads, in one dataset.
    fn ends(&self, header: &StreamHeader) -> Result<Ends> {
        let guid = header.snapshot.guid;
        let now = self.now()?;
        let (number, to) = now.anywhere(&guid)?;
        let ends = |now: &Now, number, to, base: Option<&SnapshotInfo>| Ends {
            to: self.full_name(number, to),
            base: base.map(|base| self.full_name(number, base)),
            encrypted: now.held.datasets.get(&number).is_some_and(|dataset| dataset.encrypted),
        };
        let Some(base) = header.base else { return Ok(ends(&now, number, &to, None)) };
        let (place, info) = now.anywhere(&base)?;
        if place == number {
            return Ok(ends(&now, number, &to, Some(&info)));
        }
        // From another dataset ZFS makes a stream that can only found a new one.
        let mut work = self.work();
        for _dataset in 0..=now.held.datasets.len() {
            let now = self.look(&mut work)?;
            let (number, to) = now.anywhere(&guid)?;
            let (place, info) = now.anywhere(&base)?;
            if place == number {
                return Ok(ends(&now, number, &to, Some(&info)));
            }
            self.take_over(number)?;
        }
        Err(BackendError::NoSnapshot { volume: self.id, guid: base })
    }

    /// Leads what `zfs send` prints to `out`.
    fn pour(&self, args: &[&str], skip: u64, out: &mut dyn Write) -> Result<()> {
        let target = args.last().copied().unwrap_or_default();
        self.pour_on(self.pool.programs.sending(args)?, target, skip, out)
    }

    fn pour_on(
        &self,
        mut sending: Running,
        target: &str,
        mut skip: u64,
        out: &mut dyn Write,
    ) -> Result<()> {
        let mut piece = vec![0; PIECE];
        loop {
            let read = sending.read(&mut piece).map_err(|e| BackendError::io("send", target, e))?;
            if read == 0 {
                break;
            }
            let skipped = usize::try_from(skip).unwrap_or(usize::MAX).min(read);
            skip -= skipped as u64;
            out.write_all(&piece[skipped..read])
                .map_err(|source| BackendError::Output { volume: self.id, source })?;
        }
        sending.finish(QUICK).inspect_err(|_| self.forget())?;
        out.flush().map_err(|source| BackendError::Output { volume: self.id, source })
    }
}

/// Where a stream begins and ends, by full names.
struct Ends {
    to: String,
    base: Option<String>,
    /// Its content is encrypted here.
    encrypted: bool,
}
