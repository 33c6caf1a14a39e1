//! SSH data types (RFC 4251, section 5) and the messages that several modules use. Every length is
//! checked against the bytes present.

use std::io;

/// The messages' numbers (RFC 4250, section 4.1.2).
pub(crate) mod message {
    pub(crate) const DISCONNECT: u8 = 1;
    pub(crate) const IGNORE: u8 = 2;
    pub(crate) const UNIMPLEMENTED: u8 = 3;
    pub(crate) const DEBUG: u8 = 4;
    pub(crate) const SERVICE_REQUEST: u8 = 5;
    pub(crate) const SERVICE_ACCEPT: u8 = 6;
    pub(crate) const EXTENSIONS: u8 = 7;
    pub(crate) const OFFER: u8 = 20;
    pub(crate) const NEW_KEYS: u8 = 21;
    pub(crate) const EXCHANGE: u8 = 30;
    pub(crate) const EXCHANGED: u8 = 31;
    pub(crate) const LOGIN: u8 = 50;
    pub(crate) const LOGIN_FAILED: u8 = 51;
    pub(crate) const LOGGED_IN: u8 = 52;
    pub(crate) const BANNER: u8 = 53;
    /// What goes on with a login: a key would do, a question is asked, a password has to be changed.
    pub(crate) const LOGIN_GOES_ON: u8 = 60;
    pub(crate) const LOGIN_ANSWER: u8 = 61;
    pub(crate) const GLOBAL_REQUEST: u8 = 80;
    pub(crate) const REQUEST_SUCCEEDED: u8 = 81;
    pub(crate) const REQUEST_FAILED: u8 = 82;
    pub(crate) const CHANNEL_REQUEST: u8 = 98;
    /// The last of those that concern channels, and other things than the connection itself.
    pub(crate) const LAST_OF_CONNECTION: u8 = 127;
}

/// Why a connection is ended (RFC 4250, section 4.2.2).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reason {
    Protocol = 2,
    Unavailable = 7,
    Lost = 10,
    Application = 11,
}

/// A peer that says what it must not.
pub(crate) fn wrong(text: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, text.into())
}

/// What is still to be read of a message.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Fields<'a>(pub(crate) &'a [u8]);

impl<'a> Fields<'a> {
    pub(crate) fn take(&mut self, count: usize) -> io::Result<&'a [u8]> {
        let split = self.0.split_at_checked(count);
        let (taken, rest) = split.ok_or_else(|| wrong("a message is truncated"))?;
        self.0 = rest;
        Ok(taken)
    }

    pub(crate) fn byte(&mut self) -> io::Result<u8> {
        Ok(self.take(1)?[0])
    }

    pub(crate) fn flag(&mut self) -> io::Result<bool> {
        Ok(self.byte()? != 0)
    }

    pub(crate) fn number(&mut self) -> io::Result<u32> {
        let bytes = self.take(4)?;
        Ok(bytes.iter().fold(0, |all, byte| all << 8 | u32::from(*byte)))
    }

    /// A `string`, which may be anything.
    pub(crate) fn bytes(&mut self) -> io::Result<&'a [u8]> {
        let length = self.number()? as usize;
        self.take(length)
    }

    /// A `string` that has to be text.
    pub(crate) fn text(&mut self) -> io::Result<&'a str> {
        std::str::from_utf8(self.bytes()?).map_err(|_error| wrong("a string is not valid UTF-8"))
    }

    /// A `mpint` that is not negative, without the zeros before it.
    pub(crate) fn natural(&mut self) -> io::Result<&'a [u8]> {
        let bytes = self.bytes()?;
        if bytes.first().is_some_and(|first| first & 0x80 != 0) {
            return Err(wrong("a number is negative"));
        }
        Ok(trimmed(bytes))
    }
}

fn trimmed(number: &[u8]) -> &[u8] {
    &number[number.iter().position(|byte| *byte != 0).unwrap_or(number.len())..]
}

/// Writes fields behind what is there.
pub(crate) trait Put {
    fn put(self, bytes: &[u8]) -> Self;
    fn put_number(self, number: u32) -> Self;
    fn put_bytes(self, bytes: &[u8]) -> Self;
    /// A `mpint` from its digits to the base 256.
    fn put_natural(self, digits: &[u8]) -> Self;
}

impl Put for Vec<u8> {
    fn put(mut self, bytes: &[u8]) -> Self {
        self.extend_from_slice(bytes);
        self
    }

    fn put_number(self, number: u32) -> Self {
        self.put(&number.to_be_bytes())
    }

    fn put_bytes(self, bytes: &[u8]) -> Self {
        let length = u32::try_from(bytes.len()).unwrap_or(u32::MAX);
        self.put_number(length).put(bytes)
    }

    fn put_natural(self, digits: &[u8]) -> Self {
        let digits = trimmed(digits);
        match digits.first() {
            // Else it would be negative.
            Some(first) if first & 0x80 != 0 => self.put_bytes(&[&[0], digits].concat()),
            _ => self.put_bytes(digits),
        }
    }
}

/// The last that is said on a connection.
pub(crate) fn disconnect(reason: Reason, text: &str) -> Vec<u8> {
    vec![message::DISCONNECT].put_number(reason as u32).put_bytes(text.as_bytes()).put_bytes(b"")
}

/// A login that failed, and how it may go on.
pub(crate) fn login_failed(methods: &str, is_partly_done: bool) -> Vec<u8> {
    vec![message::LOGIN_FAILED].put_bytes(methods.as_bytes()).put(&[u8::from(is_partly_done)])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_written_as_the_standard_has_them() {
        // RFC 4251, section 5.
        let cases: [(&[u8], &[u8]); 4] = [
            (&[0, 0], &[0, 0, 0, 0]),
            (&[0x80], &[0, 0, 0, 2, 0, 0x80]),
            (&[0, 0x12, 0x34], &[0, 0, 0, 2, 0x12, 0x34]),
            (&[9, 0xa3, 0x78, 0xf9], &[0, 0, 0, 4, 9, 0xa3, 0x78, 0xf9]),
        ];
        for (digits, written) in cases {
            assert_eq!(Vec::new().put_natural(digits), written);
            assert_eq!(Fields(written).natural().expect("a number"), trimmed(digits));
        }
        Fields(&[0, 0, 0, 1, 0x80]).natural().expect_err("it is negative");
    }

    #[test]
    fn a_length_is_not_believed() {
        for lie in [&[255, 255, 255, 255, 1][..], &[0, 0, 0, 2, 1], &[0, 0]] {
            Fields(lie).bytes().expect_err("there is less");
        }
    }
}
