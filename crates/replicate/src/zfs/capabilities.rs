//! What a receiver announces before a stream: the stream features that its pool accepts, and where
//! to resume an interrupted stream. It is input from another node.

use crate::model::MAX_DETAIL;

/// Set if streams may be as the sender's disk holds them.
const RAW: u8 = 1;

/// One receiver's wishes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Wants {
    /// Its pool takes compressed, large and encrypted blocks as they are.
    pub(crate) raw: bool,
    /// ZFS's own note of the part that it holds.
    pub(crate) token: Option<String>,
}

impl Wants {
    /// As a byte of flags and the note. A note that would be too long is left out: then the stream
    /// is sent anew.
    pub(crate) fn write(&self) -> Vec<u8> {
        let mut bytes = vec![if self.raw { RAW } else { 0 }];
        let token = self.token.as_ref().filter(|token| token.len() < MAX_DETAIL);
        bytes.extend_from_slice(token.map_or(&[], |token| token.as_bytes()));
        bytes
    }

    /// What the bytes say; nothing if they are odd, or of an older node.
    pub(crate) fn read(bytes: &[u8]) -> Self {
        let Some((flags, token)) = bytes.split_first() else { return Self::default() };
        // It becomes an argument of a program.
        let good = |token: &&str| {
            token.len() < MAX_DETAIL
                && token.starts_with(|c: char| c.is_ascii_digit())
                && token.chars().all(|c| matches!(c, '0'..='9' | 'a'..='f' | '-'))
        };
        let token = std::str::from_utf8(token).ok().filter(good).map(str::to_owned);
        Self { raw: flags & RAW != 0, token }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_written_is_read() {
        for raw in [false, true] {
            for token in [None, Some("1-c7a0dd2e8-e0-789c63".to_owned())] {
                let wants = Wants { raw, token };
                assert_eq!(Wants::read(&wants.write()), wants);
            }
        }
        assert_eq!(Wants::read(&[]), Wants::default(), "an older node says nothing");
    }

    #[test]
    fn a_note_that_is_none_is_passed_over() {
        let long = format!("1{}", "0".repeat(MAX_DETAIL));
        for bad in ["-V", "--help", "1-x", "1 2", "$(reboot)", "é", "1\0", "", &long] {
            assert_eq!(Wants::read(&[&[0], bad.as_bytes()].concat()).token, None, "{bad}");
        }
        assert!(Wants { raw: true, token: Some(long) }.write().len() == 1);
    }
}
