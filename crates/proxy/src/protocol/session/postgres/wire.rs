//! The PostgreSQL messages that the proxy sends and reads for itself.

use std::io;

/// Servers neither take nor make longer messages.
const MAX_MESSAGE: usize = 1 << 30;

pub(super) const SYNC: &[u8] = b"S\0\0\0\x04";

/// The type of the first message and its length with the header, once the header is there.
pub(super) fn header(bytes: &[u8]) -> io::Result<Option<(u8, usize)>> {
    let Some(&[kind, a, b, c, d]) = bytes.first_chunk() else { return Ok(None) };
    let length = u32::from_be_bytes([a, b, c, d]) as usize;
    if !(4..MAX_MESSAGE).contains(&length) {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "not a PostgreSQL message"));
    }
    Ok(Some((kind, 1 + length)))
}

/// The same once all of the message is there.
pub(super) fn whole(bytes: &[u8]) -> io::Result<Option<(u8, usize)>> {
    Ok(header(bytes)?.filter(|(_, length)| *length <= bytes.len()))
}

pub(super) fn message(kind: u8, parts: &[&[u8]]) -> Vec<u8> {
    let body = parts.concat();
    [&[kind][..], &length(body.len() + 4), &body].concat()
}

pub(super) fn length(length: usize) -> [u8; 4] {
    u32::try_from(length).unwrap_or(u32::MAX).to_be_bytes()
}

pub(super) fn query(text: &str) -> Vec<u8> {
    message(b'Q', &[text.as_bytes(), b"\0"])
}

pub(super) fn parse(name: &[u8], text: &[u8], types: &[u32]) -> Vec<u8> {
    let count = u16::try_from(types.len()).unwrap_or(u16::MAX).to_be_bytes();
    let types: Vec<u8> = types.iter().flat_map(|oid| oid.to_be_bytes()).collect();
    message(b'P', &[name, b"\0", text, b"\0", &count, &types])
}

pub(super) fn describe(statement: &[u8]) -> Vec<u8> {
    message(b'D', &[b"S", statement, b"\0"])
}

/// Runs the unnamed statement with two text parameters.
pub(super) fn execute(first: &[u8], second: &[u8]) -> Vec<u8> {
    let lengths = [first, second].map(|value| length(value.len()));
    let bind = [b"\0\0\0\0\0\x02", &lengths[0][..], first, &lengths[1], second, b"\0\0"];
    [message(b'B', &bind), message(b'E', &[&[0; 5]])].concat()
}

/// The columns in the body of a `DataRow`. A null is empty.
pub(super) fn columns(body: &[u8]) -> Option<Vec<Vec<u8>>> {
    let (count, mut rest) = body.split_first_chunk()?;
    let mut next = || {
        let (length, after) = rest.split_first_chunk()?;
        let length = usize::try_from(i32::from_be_bytes(*length)).unwrap_or(0);
        let (value, after) = after.split_at_checked(length)?;
        rest = after;
        Some(value.to_vec())
    };
    (0..u16::from_be_bytes(*count)).map(|_| next()).collect()
}

/// The SQLSTATE in the body of an `ErrorResponse`. Its text may quote a user's data, and is left out.
pub(super) fn error_code(body: &[u8]) -> String {
    let code = body.split(|byte| *byte == 0).find_map(|field| field.strip_prefix(b"C"));
    code.unwrap_or_default().escape_ascii().to_string()
}
