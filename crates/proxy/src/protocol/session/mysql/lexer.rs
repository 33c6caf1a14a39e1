//! Tells the code of a statement from its string literals and comments, and finds user variables in it, because
//! MySQL lists them only for privileged users. Pure.

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum At {
    #[default]
    Code,
    Dash,
    Dashes,
    Slash,
    /// Behind `/*` or `/*M`, where `!` begins code that only looks like a comment.
    Opening,
    /// Behind that `!`.
    Version,
    Comment,
    CommentStar,
    LineComment,
    Quoted(u8),
    Escaped(u8),
}

/// Reads one statement, however it is cut.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Lexer {
    at: At,
    /// The session has `NO_BACKSLASH_ESCAPES`.
    is_backslash_plain: bool,
    /// How many `@` in a row came last. Two begin a system variable.
    signs: u8,
    has_variable: bool,
}

impl Lexer {
    pub(super) fn new(is_backslash_plain: bool) -> Self {
        Self { is_backslash_plain, ..Self::default() }
    }

    /// The byte if it is code or part of a quoted name, and otherwise a space.
    pub(super) fn mask(&mut self, byte: u8) -> u8 {
        let is_name = self.at == At::Quoted(b'`');
        self.at = match (self.at, byte) {
            (At::Quoted(quote), _) if byte == quote => At::Code,
            (At::Quoted(quote), b'\\') if !is_name && !self.is_backslash_plain => {
                At::Escaped(quote)
            }
            (At::Quoted(quote) | At::Escaped(quote), _) => At::Quoted(quote),
            (At::LineComment | At::Dashes, b'\n') | (At::CommentStar, b'/') => At::Code,
            (At::LineComment, _) | (At::Dashes, ..=b' ') => At::LineComment,
            (At::Slash, b'*') | (At::Opening, b'M') => At::Opening,
            (At::Opening, b'!') | (At::Version, b'0'..=b'9') => At::Version,
            (At::Opening | At::Comment | At::CommentStar, b'*') => At::CommentStar,
            (At::Opening | At::Comment | At::CommentStar, _) => At::Comment,
            (At::Dash | At::Dashes, b'-') => At::Dashes,
            (_, b'-') => At::Dash,
            (_, b'/') => At::Slash,
            (_, b'#') => At::LineComment,
            (_, b'\'' | b'"' | b'`') => At::Quoted(byte),
            _ => At::Code,
        };
        let is_code = self.at == At::Code;
        let is_sign = is_code && byte == b'@';
        self.has_variable |= self.signs == 1 && !is_sign;
        self.signs = if is_sign { self.signs.saturating_add(1) } else { 0 };
        if is_code || is_name { byte } else { b' ' }
    }

    /// At the end of a statement, this means that the server may have read it differently.
    pub(super) const fn is_in_quotes(self) -> bool {
        matches!(self.at, At::Quoted(_) | At::Escaped(_))
    }

    /// Whether the statement may name a user variable, if it ends here.
    pub(super) const fn may_have_variable(self) -> bool {
        self.has_variable || self.is_in_quotes()
    }
}
