//! Lines, words and domain names of the text protocols (IMAP, POP3 and SMTP).

use std::io;

use idna::AsciiDenyList;

/// The longest line; the longest that any of them allows holds a login (RFC 4954, section 4).
const MAX_LINE: usize = 12_288 + 64;

/// The length of the first line, if it is whole: without its end, and with it.
pub(crate) fn line(bytes: &[u8]) -> io::Result<Option<(usize, usize)>> {
    let Some(end) = bytes.iter().take(MAX_LINE).position(|byte| *byte == b'\n') else {
        if bytes.len() < MAX_LINE {
            return Ok(None);
        }
        let text = format!("a line is longer than {MAX_LINE} bytes");
        return Err(io::Error::new(io::ErrorKind::InvalidData, text));
    };
    // People who type have no CR.
    let text = bytes[..end].strip_suffix(b"\r").unwrap_or(&bytes[..end]);
    Ok(Some((text.len(), end + 1)))
}

/// The first word of a line and what is behind it.
pub(crate) fn word(line: &[u8]) -> (&[u8], &[u8]) {
    let end = line.iter().position(|byte| *byte == b' ').unwrap_or(line.len());
    (&line[..end], line[end..].trim_ascii_start())
}

/// What no domain of a route has. Other signs may fold to these, such as U+FF1E to '>'.
const NOT_IN_DOMAINS: AsciiDenyList = AsciiDenyList::new(true, "!\"#$%&'()*+,/:;<=>?@[\\]^`{|}~");

/// A domain as routes have it.
pub(crate) fn domain_name(text: &str) -> Option<String> {
    let name = idna::domain_to_ascii_cow(text.as_bytes(), NOT_IN_DOMAINS).ok()?;
    Some(name.trim_end_matches('.').to_owned()).filter(|name| !name.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_ends_where_it_ends() {
        for (bytes, found) in [
            (&b""[..], None),
            (b"NOOP", None),
            (b"NOOP\r", None),
            (b"NOOP\r\nQUIT\r\n", Some((4, 6))),
            (b"NOOP\nQUIT\r\n", Some((4, 5))),
            (b"\r\n", Some((0, 2))),
            (b"a\rb\r\n", Some((3, 5))),
        ] {
            assert_eq!(line(bytes).expect("short"), found, "{bytes:?}");
        }
        assert_eq!(line(&vec![b'x'; MAX_LINE - 1]).expect("it may end yet"), None);
        let mut long = vec![b'x'; MAX_LINE];
        line(&long).expect_err("too long");
        long.extend(b"\r\n");
        line(&long).expect_err("though it ends");
    }
}
