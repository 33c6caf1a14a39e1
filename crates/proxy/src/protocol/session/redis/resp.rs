//! Finds the ends of values in RESP2 and RESP3
//! (<https://redis.io/docs/latest/develop/reference/protocol-spec/>).

use std::io;

/// The longest line, and the longest command that is read whole.
pub(super) const MAX_BYTES: usize = 16 * 1024;

fn malformed() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "invalid or unsupported RESP value")
}

/// The first line without its end, and its length with it.
fn line(bytes: &[u8]) -> io::Result<Option<(&[u8], usize)>> {
    match bytes.iter().take(MAX_BYTES).position(|byte| *byte == b'\n') {
        Some(end) => Ok(Some((bytes[..end].strip_suffix(b"\r").ok_or_else(malformed)?, end + 1))),
        None if bytes.len() < MAX_BYTES => Ok(None),
        None => Err(malformed()),
    }
}

fn number(digits: &[u8]) -> io::Result<usize> {
    let number = std::str::from_utf8(digits).ok().and_then(|text| text.parse::<u32>().ok());
    number.map(|number| number as usize).ok_or_else(malformed)
}

pub(super) fn is_error(reply: &[u8]) -> bool {
    matches!(reply.first(), Some(b'-' | b'!'))
}

/// Skips over a stream of values without keeping them.
#[derive(Debug, Default)]
pub(super) struct Values {
    /// Nested values that the current one still lacks.
    missing: usize,
    /// Bytes that the current string still lacks.
    skip: usize,
}

impl Values {
    pub(super) const fn is_between(&self) -> bool {
        self.missing == 0 && self.skip == 0
    }

    /// How many of the bytes belong to the current value, or to the next if none has begun. 0: more are needed.
    pub(super) fn advance(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut at = 0;
        while at < bytes.len() && (at == 0 || !self.is_between()) {
            if self.skip > 0 {
                let skipped = self.skip.min(bytes.len() - at);
                (self.skip, at) = (self.skip - skipped, at + skipped);
                continue;
            }
            let Some((line, length)) = line(&bytes[at..])? else { break };
            let nested = match line {
                [b'+' | b'-' | b':' | b'_' | b',' | b'#' | b'(', ..] | b"$-1" | b"*-1" => 0,
                [b'$' | b'=' | b'!', digits @ ..] => {
                    self.skip = number(digits)?.saturating_add(2);
                    0
                }
                [b'*' | b'~', digits @ ..] => number(digits)?,
                [b'%', digits @ ..] => number(digits)?.saturating_mul(2),
                [b'>', digits @ ..] if self.missing == 0 => number(digits)?,
                // Attributes among them.
                _ => return Err(malformed()),
            };
            self.missing = self.missing.saturating_sub(1).saturating_add(nested);
            at += length;
        }
        Ok(at)
    }
}

/// The length of the first value, once it is whole.
pub(super) fn whole(bytes: &[u8]) -> io::Result<Option<((), usize)>> {
    let mut values = Values::default();
    let length = values.advance(bytes)?;
    Ok((length > 0 && values.is_between()).then_some(((), length)))
}

/// The values in an array or set, or the keys and values of a map in turn. Any other value has none.
pub(super) fn items(value: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut rest = match line(value) {
        Ok(Some(([b'*' | b'~' | b'%', ..], length))) => &value[length..],
        _ => &[],
    };
    std::iter::from_fn(move || {
        let ((), length) = whole(rest).ok()??;
        rest.split_off(..length)
    })
}

/// The text of a bulk string.
pub(super) fn text(value: &[u8]) -> Option<&[u8]> {
    let (header, length) = line(value).ok()??;
    value[length..].get(..number(header.strip_prefix(b"$")?).ok()?)
}

/// The first words of a command, at most `count`, and how many bytes they end behind.
pub(super) fn arguments(bytes: &[u8], count: usize) -> io::Result<Option<(Vec<&[u8]>, usize)>> {
    strings(bytes, b'*', count, MAX_BYTES)
}

/// A command with these words.
pub(super) fn command(words: &[impl AsRef<[u8]>]) -> Vec<u8> {
    let mut bytes = format!("*{}\r\n", words.len()).into_bytes();
    for word in words.iter().map(AsRef::as_ref) {
        bytes.extend([format!("${}\r\n", word.len()).as_bytes(), word, b"\r\n"].concat());
    }
    bytes
}

/// How many words the command has that these bytes begin with.
pub(super) fn word_count(bytes: &[u8]) -> io::Result<usize> {
    number(line(bytes)?.and_then(|(line, _)| line.get(1..)).ok_or_else(malformed)?)
}

/// Like [`arguments`], for an aggregate of this type whose first strings end within `limit` bytes.
pub(super) fn strings(
    bytes: &[u8],
    aggregate: u8,
    count: usize,
    limit: usize,
) -> io::Result<Option<(Vec<&[u8]>, usize)>> {
    let length_of = |at: usize, kind: u8| match line(&bytes[at..])? {
        Some(([first, digits @ ..], length)) if *first == kind => {
            Ok(Some((number(digits)?, length)))
        }
        Some(_) => Err(malformed()),
        None => Ok(None),
    };
    let Some((all, mut at)) = length_of(0, aggregate)? else { return Ok(None) };
    if all == 0 {
        return Err(malformed());
    }
    let mut words = Vec::new();
    while words.len() < all.min(count) {
        let Some((length, header)) = length_of(at, b'$')? else { return Ok(None) };
        let start = at + header;
        at = start.saturating_add(length).saturating_add(2);
        if at > limit {
            return Err(malformed());
        }
        let Some(word) = bytes.get(start..at) else { return Ok(None) };
        words.push(&word[..length]);
    }
    Ok(Some((words, at)))
}
