//! Recognizes the requests that read a session's last value of a sequence, and those that drivers send around them. Pure.

use std::collections::VecDeque;

use super::lexer::is_word;
use super::wire::significant;

const MAX_STATEMENTS: usize = 16;

/// The names of the latest prepared statements that call `lastval` or `currval`.
#[derive(Debug, Default)]
pub(super) struct SequenceReaders(VecDeque<Vec<u8>>);

fn reads_sequence(text: &[u8]) -> bool {
    text.split(|byte| *byte == b'(').rev().skip(1).any(|before| {
        let function = before.trim_ascii_end().rsplit(|byte| !is_word(*byte)).next();
        function.is_some_and(|it| {
            it.eq_ignore_ascii_case(b"lastval") || it.eq_ignore_ascii_case(b"currval")
        })
    })
}

impl SequenceReaders {
    /// Notes a statement, which has a name if it is being prepared. True if it reads a sequence.
    pub(super) fn note(&mut self, name: Option<&[u8]>, text: &[u8]) -> bool {
        let reads = reads_sequence(text);
        if let Some(name) = name.map(significant) {
            self.0.retain(|known| known != name);
            if reads {
                self.0.truncate(MAX_STATEMENTS - 1);
                self.0.push_front(name.to_vec());
            }
        }
        reads
    }

    /// Whether a client's message reads a sequence, or is housekeeping that may come before one that does.
    /// The body of a `Close` includes the first byte of the next message.
    pub(super) fn is_follow_up(&self, kind: u8, body: &[u8]) -> bool {
        let field = |index| body.split(|byte| *byte == 0).nth(index).unwrap_or_default();
        let is_known = |name| self.0.iter().any(|known| known == significant(name));
        match kind {
            b'Q' => {
                body.get(..10).is_some_and(|word| word.eq_ignore_ascii_case(b"deallocate"))
                    || reads_sequence(body)
            }
            b'P' => reads_sequence(field(1)),
            b'B' => is_known(field(1)),
            b'D' => field(0).strip_prefix(b"S").is_some_and(is_known),
            // Everything up to the next `Sync` passes with it.
            b'C' => body.ends_with(b"S"),
            _ => kind == b'S',
        }
    }
}

#[cfg(any(test, feature = "fuzzing"))]
pub(super) fn read_any(bytes: &[u8]) {
    let mut readers = SequenceReaders::default();
    for name in bytes.split(|byte| *byte == 0) {
        assert!(readers.note(Some(name), b"lastval()"));
        assert!(readers.is_follow_up(b'B', &[b"\0", name].concat()));
    }
    assert!(readers.0.len() <= MAX_STATEMENTS);
    assert!(!readers.is_follow_up(b'P', bytes) || readers.is_follow_up(b'Q', bytes));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn follow_ups_are_recognized_by_their_text_or_their_prepared_statement() {
        let mut readers = SequenceReaders::default();
        assert!(readers.note(Some(b"id"), b"SELECT CURRVAL($1)"));
        assert!(readers.note(Some(b""), b"select lastval()"));
        assert!(!readers.note(Some(b""), b"select nextval('ids')"));
        for (kind, body, expected) in [
            (b'Q', "SELECT LASTVAL()\0", true),
            (b'Q', "DEALLOCATE pdo_stmt_00000001\0", true),
            (b'Q', "INSERT INTO t VALUES (1)\0", false),
            (b'P', "\0select currval('ids')\0\0\0", true),
            (b'P', "lastval\0select 1\0\0\0", false),
            (b'B', "\0id\0", true),
            (b'B', "id\0\0", false),
            (b'Q', "UPDATE t SET lastval = my_currval(1), b = lastval", false),
            (b'D', "Sid\0", true),
            (b'D', "Sother\0", false),
            (b'C', "Sid\0S", true),
            (b'C', "Sid\0P", false),
        ] {
            assert_eq!(readers.is_follow_up(kind, body.as_bytes()), expected, "{body:?}");
        }
    }
}
