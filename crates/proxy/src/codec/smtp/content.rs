//! Normalises the content of a message so that proxy and server agree on its end, which prevents
//! SMTP smuggling. Only CR LF "." CR LF ends it. A bare LF counts as a line ending and a bare CR as
//! a space (RFC 5321, section 2.3.8).

/// Where in a line the next byte is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum At {
    /// Its first; `true` if CR LF came before it, as it has to before the last line.
    Start(bool),
    /// Behind a dot that begins it.
    Dot(bool),
    /// Behind such a dot and a CR.
    DotCr(bool),
    Within,
    /// Behind a CR.
    Cr,
}

/// Reads one message.
#[derive(Debug)]
pub(crate) struct Content(At);

impl Content {
    /// Begins behind the line that announces it.
    pub(crate) const fn new() -> Self {
        Self(At::Start(true))
    }

    /// Takes `input` as far as the message goes, and adds to `out` what the server gets of it. If that is the end,
    /// how much was taken.
    pub(crate) fn pass(&mut self, input: &[u8], out: &mut Vec<u8>) -> Option<usize> {
        let mut rest = input;
        loop {
            if self.0 == At::Within {
                let end = rest.iter().position(|byte| matches!(byte, b'\r' | b'\n' | 0));
                let (plain, after) = rest.split_at(end.unwrap_or(rest.len()));
                out.extend_from_slice(plain);
                rest = after;
            }
            let (byte, after) = rest.split_first()?;
            rest = after;
            self.0 = match (self.0, byte) {
                (At::DotCr(true), b'\n') => {
                    out.extend_from_slice(b".\r\n");
                    return Some(input.len() - rest.len());
                }
                // A dot alone that is not the end: a line that has but a dot.
                (At::DotCr(false), b'\n') => line(out, b"..\r\n", true),
                (At::Dot(_), b'\n') => line(out, b"..\r\n", false),
                (At::Start(clean), b'.') => At::Dot(clean),
                (At::Dot(clean), b'\r') => At::DotCr(clean),
                (At::Cr, b'\n') => line(out, b"\r\n", true),
                (At::Start(_) | At::Within, b'\n') => line(out, b"\r\n", false),
                (at, byte) => {
                    out.extend_from_slice(match at {
                        At::Dot(_) => b".",
                        At::DotCr(_) => b". ",
                        At::Cr => b" ",
                        At::Start(_) | At::Within => b"",
                    });
                    match byte {
                        b'\r' => At::Cr,
                        // Some servers leave it out, and may find an end then.
                        0 => within(out, b' '),
                        byte => within(out, *byte),
                    }
                }
            };
        }
    }
}

fn line(out: &mut Vec<u8>, text: &[u8], clean: bool) -> At {
    out.extend_from_slice(text);
    At::Start(clean)
}

fn within(out: &mut Vec<u8>, byte: u8) -> At {
    out.push(byte);
    At::Within
}

/// Reads these bytes as a message: however they are cut, the server finds the same end, and no other.
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) fn read_any(bytes: &[u8]) {
    let (mut out, mut cut) = (Vec::new(), Vec::new());
    let end = Content::new().pass(bytes, &mut out);
    let mut pieces = Content::new();
    let mut ends = bytes.chunks(3).map(|piece| pieces.pass(piece, &mut cut));
    let found = ends.position(|end| end.is_some());
    assert_eq!((found, &out), (end.map(|end| (end - 1) / 3), &cut), "however it is cut");
    let text = [b"\r\n", &out[..]].concat();
    let last = text.windows(5).position(|it| it == b"\r\n.\r\n").map(|at| at + 5);
    assert_eq!(last, end.map(|_| text.len()), "one end, at the end");
    let mut lines: Vec<_> = text.split(|byte| *byte == b'\n').collect();
    let unfinished = lines.pop().unwrap_or_default();
    let is_clean = |line: &[u8]| !line.contains(&b'\r') && !line.contains(&0);
    let is_line = |line: &&[u8]| line.strip_suffix(b"\r").is_some_and(is_clean);
    assert!(is_clean(unfinished) && lines.iter().all(is_line), "{out:?}");
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::sample::select;

    use super::*;

    proptest::proptest! {
        #[test]
        fn whatever_comes_has_one_end(bytes in vec(select(b".\r\n\0a".to_vec()), 0..40)) {
            read_any(&bytes);
        }
    }

    fn pass(input: &[u8]) -> (Option<usize>, String) {
        let mut out = Vec::new();
        let end = Content::new().pass(input, &mut out);
        (end, String::from_utf8(out).expect("text"))
    }

    #[test]
    fn a_message_ends_with_a_dot_alone() {
        for (said, got) in [
            (".\r\n", ".\r\n"),
            ("a\r\n.\r\n", "a\r\n.\r\n"),
            ("a\r\n..\r\n.a\r\n\r\n.\r\n", "a\r\n..\r\n.a\r\n\r\n.\r\n"),
        ] {
            let more = format!("{said}MAIL FROM:<>\r\n");
            assert_eq!(pass(more.as_bytes()), (Some(said.len()), got.to_owned()), "{said:?}");
        }
    }

    #[test]
    fn nothing_else_is_an_end_for_anybody() {
        for (said, got) in [
            ("a\n.\n", "a\r\n..\r\n"),
            ("a\n.\r\n", "a\r\n..\r\n"),
            ("a\r\n.\n", "a\r\n..\r\n"),
            ("a\r.\r\n", "a .\r\n"),
            ("a\r.\rb", "a . b"),
            ("a\r\n.\rb", "a\r\n. b"),
            ("a\r\n\0.\r\n", "a\r\n .\r\n"),
            ("a\r\n.\0\r\n", "a\r\n. \r\n"),
            ("a\r\n.\r\r\n", "a\r\n. \r\n"),
            ("a\r\r\nb\nc", "a \r\nb\r\nc"),
        ] {
            assert_eq!(pass(said.as_bytes()), (None, got.to_owned()), "{said:?}");
        }
    }
}
