//! The part of a stream that ZFS kept when it was cut: what it is of, how much there is, and how it
//! goes. Only OpenZFS keeps one; with the older ZFS each stream begins anew.

use std::io;

use super::capabilities::Wants;
use super::record::Arriving;
use super::volume::Volume;
use crate::error::{BackendError, Result};
use crate::model::StreamHeader;

/// What is held of a stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Part {
    /// ZFS's note of it, from which a sender makes the rest.
    pub(crate) token: String,
    /// How much of it came, in bytes, as ZFS counts them. Never 0.
    pub(crate) bytes: u64,
}

impl Volume {
    /// The stream that was begun here and can be gone on with.
    pub(crate) fn partial(&self) -> Result<Option<StreamHeader>> {
        let now = self.now()?;
        let Some(Arriving { header, dataset }) = &now.record.arriving else { return Ok(None) };
        Ok(self.part_in(*dataset)?.map(|_part| header.clone()))
    }

    /// What is held of this stream.
    pub(crate) fn part_of(&self, header: &StreamHeader) -> Result<Option<Part>> {
        let now = self.now()?;
        match &now.record.arriving {
            Some(arriving) if arriving.header.is_same_stream(header) => {
                self.part_in(arriving.dataset)
            }
            _ => Ok(None),
        }
    }

    /// What a sender has to know to send this stream, or its rest.
    pub(crate) fn wants(&self, header: &StreamHeader) -> Result<Wants> {
        let token = self.part_of(header)?.map(|part| part.token);
        Ok(Wants { raw: self.pool.abilities.takes_raw, token })
    }

    /// What is held of whatever stream came into this dataset last.
    pub(crate) fn part_in(&self, dataset: u32) -> Result<Option<Part>> {
        if !self.pool.abilities.resumes {
            return Ok(None);
        }
        let name = self.dataset(dataset);
        let asked = ["get", "-H", "-o", "value", "receive_resume_token", &name];
        let token = match self.pool.programs.zfs("inspect", &asked) {
            Ok(token) => token.trim().to_owned(),
            Err(BackendError::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => {
                return Ok(None);
            }
            Err(error) => return Err(error),
        };
        if token == "-" {
            return Ok(None);
        }
        // It says what it means before it fails, as it does where the sender's snapshot is not.
        let said =
            self.pool.programs.zfs_said("read the resume token of", &["send", "-nvt", &token])?;
        Ok(Some(Part { bytes: bytes_in(&said).unwrap_or(0).max(1), token }))
    }

    /// Throws away what is held of a stream, if anything is.
    pub(crate) fn discard(&self, dataset: u32) -> Result<()> {
        if self.part_in(dataset)?.is_some() {
            self.zfs("clear", &["receive", "-A", &self.dataset(dataset)])?;
            self.forget();
        }
        Ok(())
    }
}

/// How many bytes came, as `zfs send -nvt` tells it.
fn bytes_in(said: &str) -> Option<u64> {
    let number = said.lines().find_map(|line| line.trim().strip_prefix("bytes = "))?;
    match number.strip_prefix("0x") {
        Some(digits) => u64::from_str_radix(digits, 16).ok(),
        None => number.parse().ok(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_note_says_how_much_came() {
        let said = "resume token contents:\nnvlist version: 0\n\tobject = 0x2\n\tbytes = 0x1a0\n";
        assert_eq!(bytes_in(said), Some(416));
        assert_eq!(bytes_in("\tbytes = 7"), Some(7));
        assert_eq!(bytes_in("bytes = many"), None);
        assert_eq!(bytes_in(""), None);
    }
}
