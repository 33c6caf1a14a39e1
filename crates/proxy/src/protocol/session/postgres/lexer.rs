//! Splits PostgreSQL's SQL into tokens, however it is cut
//! (<https://www.postgresql.org/docs/current/sql-syntax-lexical.html>). Pure.

/// Only so much of a token is kept.
pub(super) const MAX_TOKEN_BYTES: usize = 1024 * 1024;
const MAX_TAG_BYTES: usize = 128;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Token<'a> {
    /// In lower case.
    Word(&'a [u8]),
    /// A quoted identifier.
    Name(&'a [u8]),
    /// A string constant.
    Text(&'a [u8]),
    Sign(u8),
    End,
}

#[derive(Clone, Copy, Debug, Default)]
enum At {
    #[default]
    Code,
    Word,
    /// Behind a `-` or `/`, which may begin a comment.
    Opening(u8),
    LineComment,
    Comment {
        depth: u32,
        previous: u8,
    },
    Quoted {
        quote: u8,
        has_escapes: bool,
    },
    Escaped,
    /// Behind a quote, which may be doubled.
    Closing {
        quote: u8,
        has_escapes: bool,
    },
    /// In what may be the start of a dollar quote.
    Tag,
    /// In a dollar quote, behind so many bytes of its end.
    Dollar(usize),
}

#[derive(Debug, Default)]
pub(super) struct Lexer {
    at: At,
    text: Vec<u8>,
    tag: Vec<u8>,
    /// `standard_conforming_strings` is off.
    always_escapes: bool,
}

pub(super) const fn is_word(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'$' | 0x80..)
}

impl Lexer {
    pub(super) fn new(always_escapes: bool) -> Self {
        Self { always_escapes, ..Self::default() }
    }

    /// Reads the next byte. A zero ends the text.
    pub(super) fn push(&mut self, byte: u8, emit: &mut impl FnMut(Token<'_>)) {
        self.at = match (self.at, byte) {
            (At::Word, b'\'') if self.text == b"e" => self.quoted(byte, true),
            (At::Word, _) if is_word(byte) => self.keep(byte.to_ascii_lowercase(), At::Word),
            (At::Opening(b'-'), b'-') => At::LineComment,
            (At::Opening(b'/'), b'*') => At::Comment { depth: 1, previous: 0 },
            (At::LineComment, b'\n' | b'\r') | (At::Comment { depth: 1, previous: b'*' }, b'/') => {
                At::Code
            }
            (At::LineComment, 1..) => At::LineComment,
            (At::Comment { depth, previous }, 1..) => match (previous, byte) {
                (b'*', b'/') => At::Comment { depth: depth - 1, previous: 0 },
                (b'/', b'*') => At::Comment { depth: depth.saturating_add(1), previous: 0 },
                _ => At::Comment { depth, previous: byte },
            },
            (At::Quoted { quote, has_escapes }, _) if byte == quote => {
                At::Closing { quote, has_escapes }
            }
            (At::Quoted { has_escapes: true, .. }, b'\\') => At::Escaped,
            (at @ At::Quoted { .. }, 1..) => self.keep(byte, at),
            (At::Escaped, 1..) => {
                let meant = if matches!(byte, b'n' | b'r' | b't') { b'\n' } else { byte };
                self.keep(meant, At::Quoted { quote: b'\'', has_escapes: true })
            }
            (At::Closing { quote, has_escapes }, _) if byte == quote => {
                self.keep(byte, At::Quoted { quote, has_escapes })
            }
            (At::Tag, b'0'..=b'9') if self.tag.len() == 1 => self.next(byte, emit),
            (At::Tag, _) if is_word(byte) && self.tag.len() < MAX_TAG_BYTES => {
                self.tag.push(byte);
                if byte == b'$' { At::Dollar(0) } else { At::Tag }
            }
            (At::Dollar(matched), b'$') if matched + 1 == self.tag.len() => {
                let is_whole = self.text.len() < MAX_TOKEN_BYTES;
                emit(Token::Text(
                    &self.text[..self.text.len() - if is_whole { matched } else { 0 }],
                ));
                At::Code
            }
            (At::Dollar(matched), 1..) => {
                let matched =
                    if self.tag[matched] == byte { matched + 1 } else { (byte == b'$').into() };
                self.keep(byte, At::Dollar(matched))
            }
            _ => self.next(byte, emit),
        };
    }

    fn keep(&mut self, byte: u8, at: At) -> At {
        if self.text.len() < MAX_TOKEN_BYTES {
            self.text.push(byte);
        }
        at
    }

    fn quoted(&mut self, quote: u8, has_escapes: bool) -> At {
        self.text.clear();
        At::Quoted { quote, has_escapes }
    }

    /// Ends the current token, and begins the next with this byte.
    fn next(&mut self, byte: u8, emit: &mut impl FnMut(Token<'_>)) -> At {
        match self.at {
            At::Code | At::LineComment | At::Comment { .. } => {}
            At::Word => emit(Token::Word(&self.text)),
            At::Opening(sign) => emit(Token::Sign(sign)),
            At::Tag => emit(Token::Sign(b'$')),
            At::Closing { quote: b'"', .. } => emit(Token::Name(&self.text)),
            _ => emit(Token::Text(&self.text)),
        }
        self.text.clear();
        match byte {
            b'-' | b'/' => return At::Opening(byte),
            b'\'' | b'"' => return self.quoted(byte, self.always_escapes && byte == b'\''),
            b'$' => {
                self.tag = vec![byte];
                return At::Tag;
            }
            _ if is_word(byte) => return self.keep(byte.to_ascii_lowercase(), At::Word),
            0 => emit(Token::End),
            _ if byte.is_ascii_whitespace() => {}
            _ => emit(Token::Sign(byte)),
        }
        At::Code
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strings_and_comments_end_where_the_server_ends_them() {
        for (text, expected) in [
            (r"A 'it''s\' b", r"a <it's\> b"),
            (r#"E'it\'s' "A""b""#, r#"<it's> [A"b]"#),
            ("$a$ $$ $b$ $a $a$x $1 a$$", "< $$ $b$ $a > x $ 1 a$$"),
            ("a/* /* ' */ ' */-b-- '\n/c", "a - b / c"),
            ("'open", "<open>"),
        ] {
            let (mut lexer, mut tokens) = (Lexer::default(), Vec::new());
            for byte in text.bytes().chain([0]) {
                lexer.push(byte, &mut |token| match token {
                    Token::Word(word) => tokens.push(word.to_vec()),
                    Token::Name(name) => tokens.push([b"[", name, b"]"].concat()),
                    Token::Text(text) => tokens.push([b"<", text, b">"].concat()),
                    Token::Sign(sign) => tokens.push(vec![sign]),
                    Token::End => {}
                });
            }
            assert_eq!(String::from_utf8_lossy(&tokens.join(&b' ')), expected);
        }
    }
}
