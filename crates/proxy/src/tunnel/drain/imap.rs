//! Tracks outstanding IMAP commands (RFC 9051, section 2.2): each is completed by one line with its
//! tag. Literals are skipped.

use super::frames::take;
use super::tracker::{Lost, Tracker};
use super::{Speaker, Turn};
use crate::codec::imap::literal;
use crate::codec::line::word;

/// So much of a line's beginning is kept, for a tag and a word; and of its end, for a literal's length.
const START: usize = 128;
const END: usize = 24;

/// The lines of one side; those before and behind a literal count as one.
#[derive(Debug, Default)]
struct Lines {
    /// How the line that is coming begins, and how it ends so far.
    start: Vec<u8>,
    end: Vec<u8>,
    /// What is still to come of a literal.
    literal: usize,
    /// The line has had a literal.
    goes_on: bool,
    /// Nothing has come yet of a literal that the server may refuse.
    asks: bool,
}

impl Lines {
    /// Takes bytes until a line is whole, or a literal begins. The beginning of a line, when it has come that far.
    /// `is_text` says of which lines the end means nothing.
    fn next(&mut self, said: &mut &[u8], is_text: fn(&[u8]) -> bool) -> Option<Vec<u8>> {
        while !said.is_empty() {
            self.asks = false;
            self.literal -= take(said, self.literal).len();
            let length = said.iter().position(|byte| *byte == b'\n').map(|at| at + 1);
            let part = take(said, length.unwrap_or(usize::MAX));
            self.start.extend(part.iter().take(START - self.start.len()));
            self.end.extend(&part[part.len().saturating_sub(END)..]);
            self.end.drain(..self.end.len().saturating_sub(END));
            length?;
            let (start, is_first) = (std::mem::take(&mut self.start), !self.goes_on);
            let literal =
                literal(self.end.trim_ascii_end()).filter(|_| !(is_first && is_text(&start)));
            self.end.clear();
            self.goes_on = literal.is_some();
            (self.literal, self.asks) = literal.unwrap_or_default();
            if is_first {
                return Some(start);
            }
        }
        None
    }

    const fn is_within(&self) -> bool {
        self.goes_on || !self.end.is_empty()
    }
}

/// Whether the word behind a line's tag is one of these.
fn says(line: &[u8], words: &[&str]) -> bool {
    let (said, _) = word(word(line).1.trim_ascii_end());
    words.iter().any(|one| said.eq_ignore_ascii_case(one.as_bytes()))
}

/// Whether a server's line ends with words for people.
fn is_text(line: &[u8]) -> bool {
    !line.starts_with(b"* ") || says(line, &["OK", "NO", "BAD", "BYE"])
}

/// A session, from a moment between two commands.
#[derive(Debug, Default)]
pub(super) struct Imap {
    client: Lines,
    server: Lines,
    /// Commands that have no answer yet.
    owed: u32,
    /// The last of them waits for news.
    idles: bool,
    /// The server has asked for the client's next line.
    is_asked: bool,
}

impl Tracker for Imap {
    fn hear(&mut self, speaker: Speaker, mut said: &[u8]) -> Result<(), Lost> {
        match speaker {
            Speaker::Client => {
                while let Some(line) = self.client.next(&mut said, |_| false) {
                    if says(&line, &["STARTTLS", "COMPRESS"]) {
                        return Err(Lost);
                    }
                    // The end of a wait, and the parts of a login, are one word.
                    self.owed = self.owed.saturating_add(line.contains(&b' ').into());
                    (self.idles, self.is_asked) = (says(&line, &["IDLE"]), false);
                }
            }
            Speaker::Service => {
                while let Some(line) = self.server.next(&mut said, is_text) {
                    self.is_asked |= line.starts_with(b"+");
                    // A command whose tag can't be read is refused without it.
                    if line.starts_with(b"+") || (line.starts_with(b"*") && !says(&line, &["BAD"]))
                    {
                        continue;
                    }
                    if !says(&line, &["OK", "NO", "BAD"]) {
                        return Err(Lost);
                    }
                    self.owed = self.owed.saturating_sub(1);
                    if self.owed == 0 && self.client.asks {
                        self.client = Lines::default();
                    }
                }
            }
        }
        Ok(())
    }

    fn turn(&self) -> Turn {
        let is_within = self.client.is_within() || self.server.is_within();
        Turn::of(is_within || self.owed > self.idles.into(), false)
    }

    fn ends_by_itself(&self) -> bool {
        !(self.client.is_within() || self.is_asked)
    }

    fn farewell(&self, why: &str) -> Option<Vec<u8>> {
        Some(format!("* BYE {why}\r\n").into_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tunnel::drain::tracker::tests::plays;
    use Speaker::{Client, Service};
    use Turn::{Between, Running, Unknown};

    fn check(steps: &[(Speaker, &str, Turn)]) {
        let steps = steps.iter().map(|(speaker, said, turn)| (*speaker, Vec::from(*said), *turn));
        plays(Imap::default, &steps.collect::<Vec<_>>());
    }

    #[test]
    fn a_mail_that_looks_like_an_answer_is_none() {
        let long = format!("a1 OK [COPYUID {}1] and so on {{5}}\r\n", "1,".repeat(200));
        check(&[
            (Client, "a1 FETCH 1 (BODY[1] BODY[2])\r\n", Running),
            (Service, "* 1 FETCH (BODY[1] {12}\r\na1 OK done\r\n", Running),
            (Service, " BODY[2] ~{6}\r\nx {9}\n)\r\n* OK no literal {99}\r\n", Running),
            (Service, &long, Between),
        ]);
    }

    #[test]
    fn commands_in_a_row_end_with_the_last_answer() {
        check(&[
            (Client, "a1 NOOP\r\na2 APPEND INBOX {9+}\r\na3 NOOP\r\n\r\n", Running),
            (Service, "a1 OK done\r\n", Running),
            (Service, "a2 ok done\r\n", Between),
            (Client, "\" nonsense\r\n", Running),
            (Service, "* BAD no tag\r\n", Between),
        ]);
    }

    #[test]
    fn a_literal_that_is_refused_does_not_come() {
        check(&[
            (Client, "a1 APPEND INBOX {4}\r\n", Running),
            (Service, "+ go on\r\n", Running),
            (Client, "a b\n\r\n", Running),
            (Service, "a1 OK done\r\n", Between),
            (Client, "a2 APPEND INBOX {99999}\r\n", Running),
            (Service, "a2 NO too large\r\n", Between),
            (Client, "a3 NOOP\r\n", Running),
            (Service, "a3 OK done\r\n", Between),
        ]);
    }

    #[test]
    fn who_waits_for_news_can_be_told_between_two_lines() {
        check(&[
            (Client, "a1 idle\r\n", Between),
            (Service, "+ idling\r\n* 3 EXI", Running),
            (Service, "STS\r\n", Between),
            (Client, "DONE\r\n", Running),
            (Service, "a1 OK done\r\n", Between),
        ]);
    }

    #[test]
    fn what_is_hidden_or_no_session_is_not_followed() {
        check(&[(Client, "a1 StartTLS\r\n", Unknown)]);
        check(&[(Client, "a1 COMPRESS DEFLATE\r\n", Unknown)]);
        check(&[(Service, "220 mail.example.com\r\n", Unknown)]);
    }
}
