//! The PostgreSQL messages that the proxy sends and reads for itself.

use std::io;

/// Servers neither take nor make longer messages.
const MAX_MESSAGE: usize = 1 << 30;

/// The server ignores the rest of a name.
const MAX_NAME_BYTES: usize = 63;

/// The name of the node's own prepared statement. An unnamed one would replace the client's.
pub(super) const OWN: &[u8] = b"flocker session";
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

pub(super) fn significant(name: &[u8]) -> &[u8] {
    &name[..name.len().min(MAX_NAME_BYTES)]
}

pub(super) fn query(text: &[u8]) -> Vec<u8> {
    message(b'Q', &[text, b"\0"])
}

/// Runs a statement as [`OWN`], once for each list of text parameters, up to a `Sync`.
pub(super) fn run(text: &str, calls: &[&[Vec<u8>]]) -> Vec<u8> {
    let close = message(b'C', &[b"S", OWN, b"\0"]);
    let mut requests = parse(OWN, text.as_bytes(), &[]);
    for values in calls {
        let count = u16::try_from(values.len()).unwrap_or(u16::MAX).to_be_bytes();
        let values: Vec<u8> =
            values.iter().flat_map(|value| [&length(value.len())[..], value].concat()).collect();
        requests.extend(message(b'B', &[b"\0", OWN, b"\0\0\0", &count, &values, b"\0\0"]));
        requests.extend(message(b'E', &[&[0; 5]]));
    }
    // An error skips the second.
    [&close, &requests, &close, SYNC].concat()
}

pub(super) fn parse(name: &[u8], text: &[u8], types: &[u32]) -> Vec<u8> {
    let count = u16::try_from(types.len()).unwrap_or(u16::MAX).to_be_bytes();
    let types: Vec<u8> = types.iter().flat_map(|oid| oid.to_be_bytes()).collect();
    message(b'P', &[name, b"\0", text, b"\0", &count, &types])
}

pub(super) fn describe(statement: &[u8]) -> Vec<u8> {
    message(b'D', &[b"S", statement, b"\0"])
}

/// The names and types in the body of a `RowDescription`. The server lets a statement's tables change.
pub(super) fn row_type(body: &[u8]) -> Vec<u8> {
    let (mut rest, mut kept) = (body.get(2..).unwrap_or_default(), Vec::new());
    while let Some(end) = rest.iter().position(|byte| *byte == 0)
        && let Some((field, after)) = rest.split_at_checked(end + 19)
    {
        kept.extend([&field[..=end], &field[end + 7..]].concat());
        rest = after;
    }
    kept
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
    error_field(body, b'C').escape_ascii().to_string()
}

pub(super) fn error_field(body: &[u8], kind: u8) -> &[u8] {
    body.split(|byte| *byte == 0).find_map(|field| field.strip_prefix(&[kind])).unwrap_or_default()
}
