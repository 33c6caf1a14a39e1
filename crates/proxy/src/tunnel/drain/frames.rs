//! Finds length-prefixed messages in a byte stream, however it is segmented. Only the start of each
//! message is kept.

use super::tracker::Lost;

/// So much of a message's beginning is enough to follow a conversation.
const START: usize = 24;

/// A message that has gone by, with a header of `HEADER` bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Frame<const HEADER: usize> {
    pub(super) header: [u8; HEADER],
    /// Of what follows the header.
    pub(super) length: usize,
    /// How that begins; zeros behind its end.
    pub(super) start: [u8; START],
}

/// What one side says.
#[derive(Debug)]
pub(super) struct Frames<const HEADER: usize> {
    coming: Frame<HEADER>,
    /// How much of it has come, with its header.
    seen: usize,
}

impl<const HEADER: usize> Default for Frames<HEADER> {
    fn default() -> Self {
        Self { coming: Frame { header: [0; HEADER], length: 0, start: [0; START] }, seen: 0 }
    }
}

impl<const HEADER: usize> Frames<HEADER> {
    /// Takes bytes until a message is whole. `length` reads a header, if it is one.
    pub(super) fn next(
        &mut self,
        bytes: &mut &[u8],
        length: fn([u8; HEADER]) -> Option<usize>,
    ) -> Result<Option<Frame<HEADER>>, Lost> {
        if self.seen < HEADER {
            let part = take(bytes, HEADER - self.seen);
            self.coming.header[self.seen..][..part.len()].copy_from_slice(part);
            self.seen += part.len();
            if self.seen < HEADER {
                return Ok(None);
            }
            self.coming.length = length(self.coming.header).ok_or(Lost)?;
        }
        let before = self.seen - HEADER;
        let part = take(bytes, self.coming.length - before);
        for (kept, byte) in self.coming.start.iter_mut().skip(before).zip(part) {
            *kept = *byte;
        }
        self.seen += part.len();
        Ok((before + part.len() == self.coming.length).then(|| std::mem::take(self).coming))
    }

    /// Whether a message has begun and not ended.
    pub(super) const fn is_within(&self) -> bool {
        self.seen > 0
    }
}

/// Takes so many bytes from the beginning, or all.
pub(super) fn take<'a>(bytes: &mut &'a [u8], most: usize) -> &'a [u8] {
    let (part, rest) = bytes.split_at(most.min(bytes.len()));
    *bytes = rest;
    part
}
