//! Finds the names of custom settings, such as `app.tenant`, in SQL. PostgreSQL lists them nowhere, but reports the
//! value of a name. Only code can keep a session from being carried. Data is searched for names too, because a function
//! may run it, and a name too many is harmless. Pure.

use std::collections::{BTreeSet, VecDeque};

use super::lexer::{Lexer, MAX_TOKEN_BYTES, Token, is_word};

const MAX_NAMES: usize = 128;
const MAX_NAME_BYTES: usize = 128;
/// How deeply strings within strings are searched.
const MAX_DEPTH: u8 = 4;
const COMPUTED: &str = "it may have set a custom setting whose name is computed";

/// What a session may have set.
#[derive(Clone, Debug, Default)]
pub(super) struct CustomSettings {
    /// They consist of ASCII letters, digits, `_`, `$` and `.`.
    names: BTreeSet<String>,
    /// The same from data, the latest first.
    mentioned: VecDeque<String>,
    /// Why the names are not all of the session's hidden state.
    pub(super) obstacle: Option<&'static str>,
    /// It has done something that neither a name nor the server reveals.
    pub(super) side_effect: Option<&'static str>,
}

/// What a text is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Scope {
    /// What the client sends.
    #[default]
    Statements,
    /// The body of a function or of `DO`.
    Routine,
    /// A string from which a routine may build a statement.
    Dynamic,
    Data,
}

/// What the next token may continue.
#[derive(Debug, Default)]
enum Expect {
    #[default]
    Statement,
    Nothing,
    /// The name behind `SET`, as far as it has come.
    Name {
        name: Vec<u8>,
        is_local: bool,
    },
    /// The parenthesis of `set_config`, its first argument, and what follows if that is a constant.
    Call,
    Argument,
    Comma(Vec<u8>),
    /// The rest of a call whose name is computed. It is harmless if it ends with `true`.
    Rest {
        depth: u32,
        is_local: bool,
    },
}

/// Reads the tokens of one text.
#[derive(Debug, Default)]
struct Parser {
    scope: Scope,
    depth: u8,
    /// The routine runs dynamic SQL.
    executes: bool,
    expect: Expect,
    /// Of the current statement: how many tokens it has had, whether it is `CREATE`, and what its strings are.
    tokens: usize,
    is_create: bool,
    strings: Option<Scope>,
    previous_sign: u8,
    /// The text has a `SET` that stops short of its name's end.
    is_unfinished: bool,
    /// The last token was a string with such a text.
    follows_unfinished: bool,
}

/// Searches statements, however they are cut.
#[derive(Debug, Default)]
pub(super) struct Search {
    lexer: Lexer,
    parser: Parser,
}

fn contains(text: &[u8], word: &[u8]) -> bool {
    text.windows(word.len())
        .any(|part| part[0] | 0x20 == word[0] && part.eq_ignore_ascii_case(word))
}

impl Search {
    pub(super) fn new(always_escapes: bool) -> Self {
        Self { lexer: Lexer::new(always_escapes), parser: Parser::default() }
    }

    /// Reads the next bytes. A zero ends the text.
    pub(super) fn read(&mut self, bytes: &[u8], found: &mut CustomSettings) {
        for byte in bytes {
            self.lexer.push(*byte, &mut |token| self.parser.token(token, found));
        }
    }
}

impl Parser {
    /// Searches a whole text. Returns whether it has an unfinished `SET`.
    fn search(scope: Scope, depth: u8, text: &[u8], found: &mut CustomSettings) -> bool {
        if scope == Scope::Routine && text.len() >= MAX_TOKEN_BYTES {
            found.obstacle = Some("it ran a routine that is too long to inspect");
        }
        if depth > MAX_DEPTH || !contains(text, b"set") && scope == Scope::Data {
            return false;
        }
        let executes = scope != Scope::Data && contains(text, b"exec");
        let mut search = Search {
            parser: Self { scope, depth, executes, ..Self::default() },
            ..Search::default()
        };
        search.read(text, found);
        search.read(&[0], found);
        search.parser.is_unfinished
    }

    fn token(&mut self, token: Token<'_>, found: &mut CustomSettings) {
        let is_continued = matches!(token, Token::Sign(b'|' | b'+' | b',' | b'%' | b'.' | b')'));
        if std::mem::take(&mut self.follows_unfinished) && is_continued {
            found.obstacle = Some(COMPUTED);
        }
        let expect = std::mem::replace(&mut self.expect, Expect::Nothing);
        let is_code = self.scope != Scope::Data;
        self.expect = match (expect, token) {
            (Expect::Name { name, is_local }, _) => self.name(name, is_local, token, found),
            (Expect::Statement, Token::Word(b"set" | b"reset")) => {
                Expect::Name { name: Vec::new(), is_local: false }
            }
            (_, Token::Word(b"set")) if !is_code => {
                Expect::Name { name: Vec::new(), is_local: false }
            }
            (Expect::Statement, Token::Word(b"load")) if self.scope == Scope::Statements => {
                found.side_effect = Some("it loaded a library");
                Expect::Nothing
            }
            (
                expect @ (Expect::Statement | Expect::Nothing),
                Token::Word(word) | Token::Name(word),
            ) => self.word(word, matches!(expect, Expect::Statement), found),
            (expect, _) => self.call(expect, token, found),
        };
        match token {
            Token::Text(text) => self.string(text, found),
            // Other languages quote their strings so.
            Token::Name(text) if self.scope != Scope::Statements && text.contains(&b' ') => {
                self.string(text, found);
            }
            Token::Sign(b'=')
                if self.executes && (self.previous_sign == b':' || self.tokens == 1) =>
            {
                self.strings = Some(Scope::Dynamic);
            }
            _ => {}
        }
        self.tokens += 1;
        self.previous_sign = if let Token::Sign(sign) = token { sign } else { 0 };
        let is_block = matches!(token, Token::Word(b"begin" | b"then" | b"else" | b"loop"))
            && self.scope != Scope::Statements
            && matches!(self.expect, Expect::Nothing);
        if is_block || matches!(token, Token::Sign(b';') | Token::End) {
            (self.expect, self.tokens, self.is_create, self.strings) =
                (Expect::Statement, 0, false, None);
        }
    }

    fn word(&mut self, word: &[u8], is_first: bool, found: &mut CustomSettings) -> Expect {
        match word {
            _ if self.scope == Scope::Data && word != b"set_config" => {}
            b"set_config" => return Expect::Call,
            b"setseed" => found.side_effect = Some("it seeded the random generator"),
            b"create" if is_first => self.is_create = true,
            b"do" if is_first => self.strings = Some(Scope::Routine),
            b"function" | b"procedure" if self.is_create => self.strings = Some(Scope::Routine),
            _ if self.executes && contains(word, b"exec") => self.strings = Some(Scope::Dynamic),
            _ => {}
        }
        Expect::Nothing
    }

    fn string(&mut self, text: &[u8], found: &mut CustomSettings) {
        let scope = match (self.scope, self.strings) {
            (_, None) => Scope::Data,
            (Scope::Dynamic, _) => Scope::Dynamic,
            (_, Some(scope)) => scope,
        };
        // A later part of a statement, such as that behind `'UPDATE ' || name ||`, does not begin one.
        let is_later_part = scope == Scope::Dynamic && matches!(self.previous_sign, b'|' | b'+');
        let text = if is_later_part { &[b"_ ", text].concat() } else { text };
        self.follows_unfinished = Self::search(scope, self.depth + 1, text, found);
        self.is_unfinished |= self.follows_unfinished && self.scope == Scope::Dynamic;
    }

    /// The token behind the part of a setting's name that has come.
    fn name(
        &mut self,
        mut name: Vec<u8>,
        is_local: bool,
        token: Token<'_>,
        found: &mut CustomSettings,
    ) -> Expect {
        let wants_part = name.is_empty() || name.ends_with(b".");
        match token {
            _ if name.len() > MAX_NAME_BYTES => {}
            Token::Word(part) | Token::Name(part) if wants_part => {
                name.extend(part);
                return Expect::Name { name, is_local };
            }
            Token::Word(part) | Token::Name(part) if name == b"session" || name == b"local" => {
                return Expect::Name { is_local: name == b"local", name: part.to_vec() };
            }
            Token::Sign(b'.') if !wants_part => {
                name.push(b'.');
                return Expect::Name { name, is_local };
            }
            _ => {}
        }
        let is_cut_short = matches!(token, Token::End | Token::Sign(b'%' | b'{' | b'$'));
        let is_open = wants_part || name == b"session" || name.contains(&b'.');
        match self.scope {
            Scope::Data if matches!(token, Token::Sign(b'=') | Token::Word(b"to")) => {
                found.mention(&name);
            }
            Scope::Data => {}
            Scope::Dynamic if is_open && (is_cut_short || name.contains(&b'%')) => {
                self.is_unfinished |= !is_local;
            }
            _ if name == b"seed" => found.side_effect = Some("it seeded the random generator"),
            _ if wants_part => {}
            _ => found.add(&name),
        }
        Expect::Nothing
    }

    /// A token within a call of `set_config`.
    fn call(&self, expect: Expect, token: Token<'_>, found: &mut CustomSettings) -> Expect {
        let (depth, was_local) = match (expect, token) {
            (Expect::Call, Token::Sign(b'(')) => return Expect::Argument,
            (Expect::Argument, Token::Text(name)) => {
                return Expect::Comma(name[..name.len().min(MAX_NAME_BYTES + 1)].to_vec());
            }
            // A cast.
            (expect @ Expect::Comma(_), Token::Sign(b':') | Token::Word(b"text" | b"varchar")) => {
                return expect;
            }
            (Expect::Comma(name), Token::Sign(b',')) if !name.contains(&b'%') => {
                if self.scope == Scope::Data {
                    found.mention(&name);
                } else {
                    found.add(&name);
                }
                return Expect::Nothing;
            }
            _ if self.scope == Scope::Data => return Expect::Nothing,
            (Expect::Argument | Expect::Comma(_), _) => (0, false),
            (Expect::Rest { depth, is_local }, _) => (depth, is_local),
            _ => return Expect::Nothing,
        };
        let depth = match token {
            Token::Sign(b')') if depth == 0 && was_local => return Expect::Nothing,
            Token::Sign(b'(') => depth + 1,
            Token::Sign(b')') if depth > 0 => depth - 1,
            Token::Sign(b')' | b';') | Token::End | Token::Word(b"set_config") => {
                found.obstacle = Some(COMPUTED);
                return Expect::Nothing;
            }
            _ => depth,
        };
        Expect::Rest {
            depth,
            is_local: token == Token::Word(b"true") && self.previous_sign == b',',
        }
    }
}

/// The name in lower case, if it is safe within a literal.
fn plain(name: &[u8]) -> Option<String> {
    let is_plain = name.iter().all(|byte| byte.is_ascii() && (is_word(*byte) || *byte == b'.'));
    (is_plain && name.len() <= MAX_NAME_BYTES)
        .then(|| String::from_utf8_lossy(name).to_ascii_lowercase())
}

impl CustomSettings {
    /// Searches the whole text of a client's message.
    pub(super) fn scan(&mut self, text: &[u8], always_escapes: bool) {
        if contains(text, b"set") || contains(text, b"load") {
            let mut search = Search::new(always_escapes);
            search.read(text, self);
            search.read(&[0], self);
        }
    }

    /// Searches a function, or another definition in the database. Nothing says that the session has run it.
    pub(super) fn scan_definition(&mut self, text: &[u8]) {
        let side_effect = self.side_effect;
        Parser::search(Scope::Routine, 0, text, self);
        self.side_effect = side_effect;
    }

    pub(super) fn add(&mut self, name: &[u8]) {
        if !name.contains(&b'.') || name.starts_with(b".") {
            return;
        }
        match plain(name).filter(|name| self.names.len() < MAX_NAMES || self.names.contains(name)) {
            Some(name) => _ = self.names.insert(name),
            None => {
                self.obstacle =
                    Some("it has too many custom settings, or some with unsupported names");
            }
        }
    }

    fn mention(&mut self, name: &[u8]) {
        if let Some(name) = plain(name).filter(|name| name.contains('.')) {
            self.mentioned.retain(|known| *known != name);
            self.mentioned.truncate(MAX_NAMES - 1);
            self.mentioned.push_front(name);
        }
    }

    pub(super) fn names(&self) -> BTreeSet<&str> {
        self.names.iter().chain(&self.mentioned).map(String::as_str).collect()
    }

    pub(super) fn hindrance(&self) -> Option<&'static str> {
        self.obstacle.or(self.side_effect)
    }
}

#[cfg(any(test, feature = "fuzzing"))]
pub(super) fn read_any(bytes: &[u8]) {
    let mut settings = CustomSettings::default();
    for start in [&b""[..], b"SET a.", b"set_config('a.", b"DO $$ EXECUTE 'SET "] {
        settings.scan(&[start, bytes].concat(), false);
    }
    assert!(settings.names().len() <= 2 * MAX_NAMES);
    assert!(settings.names().iter().all(|name| !name.contains(['\'', '\\'])), "safe in a literal");
    let mut settings = CustomSettings::default();
    let data = String::from_utf8_lossy(bytes).replace('\'', "''").replace('\0', "");
    settings.scan(format!("INSERT INTO t VALUES ('{data}')").as_bytes(), false);
    assert_eq!(settings.hindrance(), None, "data decides nothing");
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outcome(settings: &CustomSettings) -> Option<String> {
        settings.hindrance().is_none().then(|| Vec::from_iter(settings.names()).join(" "))
    }

    #[test]
    fn custom_settings_are_named_or_end_the_session() {
        let cases = [
            ("SET app.tenant = 7", Some("app.tenant")),
            ("select 1;set/* c */SESSION \"App\" . tenant TO 7", Some("app.tenant")),
            ("SET LOCAL \"app.tenant\" = 7", Some("app.tenant")),
            ("SET session.id = 7", Some("session.id")),
            ("SELECT pg_catalog.set_config ( 'a.b.c'::text, $1, false)", Some("a.b.c")),
            ("DO $$BEGIN EXECUTE 'SET app.x = ' || 1; END$$", Some("app.x")),
            (
                "SELECT run('SET app.x TO 1; SELECT set_config(''app.y'', ''2'', false)')",
                Some("app.x app.y"),
            ),
            ("UPDATE t SET a = b.c, seed = 1 OFFSET x.y; SET work_mem = 1", Some("")),
            ("SELECT set_config('jit', 'off', false)", Some("")),
            ("SELECT set_config($1, f(')', $2), TRUE)", Some("")),
            ("SELECT set_config($1, $2, false)", None),
            ("SELECT set_config('app.' || $1, $2, $3)", None),
            ("DO 'BEGIN EXECUTE ''SET '' || name; END'", None),
            ("SET \"app.it's\" = 1", None),
            ("SELECT setseed(0.5)", None),
            ("SET seed = 0.5", None),
            ("select 1; LOAD 'auto_explain'", None),
        ];
        for (text, expected) in cases {
            let mut settings = CustomSettings::default();
            settings.scan(text.as_bytes(), false);
            assert_eq!(outcome(&settings).as_deref(), expected, "{text}");
        }
    }

    #[test]
    fn stored_text_never_ends_a_session() {
        let many: String = (0..999).map(|number| format!("SET a.b{number} = 1;")).collect();
        for text in [
            "Set password.",
            "Ready, set, go. Set alarm.",
            "Lettuces set seed in July",
            "Bitte das Set prüfen. Danke",
            "; LOAD x; SELECT setseed(1), set_config($1, $2, false)",
            &many,
        ] {
            let mut settings = CustomSettings::default();
            let statement =
                format!("INSERT INTO t VALUES ('{text}', $a${text}$a$, E'\\'{text}') -- {text}");
            settings.scan(statement.as_bytes(), false);
            settings.scan(format!("SELECT '\\'{text}'").as_bytes(), true);
            assert_eq!(settings.hindrance(), None, "{text}");
        }
    }

    #[test]
    fn a_function_names_its_settings_or_computes_them() {
        for (text, expected) in [
            ("BEGIN IF a THEN SET app.a = 1; END IF; END", Some("app.a")),
            ("plpy.execute(\"SET app.a = 1\")", Some("app.a")),
            ("EXECUTE format('SET app.a = %L', value)", Some("app.a")),
            ("EXECUTE 'UPDATE ' || name || ' SET ' || column", Some("")),
            ("EXECUTE 'SET ROLE ' || name; EXECUTE 'SET LOCAL ' || name", Some("")),
            (
                "RAISE 'Set %.', a; note := 'Set password.'; EXECUTE query; PERFORM setseed(1)",
                Some(""),
            ),
            ("EXECUTE format('SET app.%I = 1', name)", None),
            ("EXECUTE format('SET %s = 1', name)", None),
            ("EXECUTE 'SET ' || name || ' = 1'", None),
            ("query := 'SET app.tenant_' || name; EXECUTE query", None),
            ("EXECUTE concat('DO $$BEGIN SET app.', name)", None),
            ("plpy.execute(\"SET \" + name)", None),
        ] {
            let mut settings = CustomSettings::default();
            settings.scan_definition(text.as_bytes());
            assert_eq!(outcome(&settings).as_deref(), expected, "{text}");
        }
    }
}
