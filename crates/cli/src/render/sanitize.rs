//! Filters a service's output for the terminal: text and colours pass, other control sequences do
//! not. A sequence may be split across reads.

/// The longest sequence that is taken for a colour.
const MAX_DIGITS: usize = 32;
const ESCAPE: u8 = 0x1b;
/// What stands for a character that was left out.
const LEFT_OUT: u8 = b'?';

/// What has come of a sequence so far.
#[derive(Debug, Default)]
pub struct Harmless(State);

#[derive(Debug, Default)]
enum State {
    #[default]
    Text,
    /// A carriage return: alone it would let text hide other text.
    Return,
    /// The first byte of a character that may be a control character.
    Two,
    Escape,
    /// The digits of what may be a colour.
    Digits(Vec<u8>),
}

impl Harmless {
    /// The bytes as they may go to a terminal.
    #[must_use]
    pub fn pass(&mut self, bytes: &[u8]) -> Vec<u8> {
        let mut out = Vec::with_capacity(bytes.len());
        for byte in bytes {
            self.byte(*byte, &mut out);
        }
        out
    }

    fn byte(&mut self, byte: u8, out: &mut Vec<u8>) {
        match std::mem::take(&mut self.0) {
            State::Text => self.text(byte, out),
            State::Return => {
                out.push(b'\n');
                if byte != b'\n' {
                    self.text(byte, out);
                }
            }
            State::Two if (0x80..0xa0).contains(&byte) => out.push(LEFT_OUT),
            State::Two => {
                out.push(0xc2);
                self.text(byte, out);
            }
            State::Escape if byte == b'[' => self.0 = State::Digits(Vec::new()),
            State::Escape => {
                out.push(LEFT_OUT);
                self.text(byte, out);
            }
            State::Digits(digits) if byte == b'm' => {
                out.extend([ESCAPE, b'[']);
                out.extend(digits);
                out.push(b'm');
            }
            State::Digits(mut digits) => {
                let goes_on = byte.is_ascii_digit() || byte == b';' || byte == b':';
                if goes_on && digits.len() < MAX_DIGITS {
                    digits.push(byte);
                    self.0 = State::Digits(digits);
                } else {
                    out.push(LEFT_OUT);
                    self.text(byte, out);
                }
            }
        }
    }

    fn text(&mut self, byte: u8, out: &mut Vec<u8>) {
        match byte {
            b'\n' | b'\t' => out.push(byte),
            b'\r' => self.0 = State::Return,
            ESCAPE => self.0 = State::Escape,
            0xc2 => self.0 = State::Two,
            0..0x20 | 0x7f => out.push(LEFT_OUT),
            _ => out.push(byte),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn pass(text: &str) -> String {
        String::from_utf8(Harmless::default().pass(text.as_bytes())).expect("still text")
    }

    #[test]
    fn text_and_colours_pass_and_nothing_else_does() {
        for same in ["plain\n\ttext é ✓ ©\n", "\x1b[1;31mred\x1b[0m\n"] {
            assert_eq!(pass(same), same);
        }
        assert_eq!(pass("a\r\nb\rc\x07\x7f"), "a\nb\nc??");
        assert_eq!(pass("\x1b]0;title\x07x"), "?]0;title?x");
        assert_eq!(pass("\x1b[2Jx"), "?Jx");
        assert_eq!(pass("\u{9b}2Jx"), "?2Jx", "the same in one character");
        assert_eq!(pass(&format!("\x1b[{}m", "1".repeat(99))).matches('\x1b').count(), 0);
    }

    proptest! {
        #[test]
        fn where_it_is_cut_makes_no_difference(
            bytes in prop::collection::vec(any::<u8>(), 0..200), at in any::<prop::sample::Index>()
        ) {
            let (mut whole, mut cut) = (Harmless::default(), Harmless::default());
            let (one, two) = bytes.split_at(at.index(bytes.len() + 1));
            let all = whole.pass(&bytes);
            prop_assert_eq!(&all, &[cut.pass(one), cut.pass(two)].concat());
            let escapes = all.split(|byte| *byte == ESCAPE).skip(1);
            for sequence in escapes {
                let end = sequence.iter().position(|b| !b"[0123456789;:".contains(b));
                prop_assert_eq!(end.map(|end| sequence[end]), Some(b'm'));
            }
        }
    }
}
