//! Finds the names of custom settings, such as `app.tenant`, in SQL text. PostgreSQL lists them
//! nowhere, but reports the value of a name. Strings and comments are searched like code: a name too
//! many is harmless, and dynamic SQL is in strings.

use std::collections::BTreeSet;

const MAX_NAMES: usize = 128;
const MAX_NAME_BYTES: usize = 128;
/// How far behind a keyword the text is read, which keeps the search linear.
const MAX_LOOKAHEAD: usize = 1024;

/// What a session may have set.
#[derive(Clone, Debug, Default)]
pub(super) struct CustomSettings {
    /// They consist of ASCII letters, digits, `_`, `$` and `.`.
    pub(super) names: BTreeSet<String>,
    /// Why the names are not all of the session's hidden state.
    pub(super) obstacle: Option<&'static str>,
}

pub(super) const fn is_word(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'$' | 0x80..)
}

/// Skips white space and comments.
fn skip_space(mut text: &[u8]) -> &[u8] {
    loop {
        text = text.trim_ascii_start();
        let end = match text {
            [b'-', b'-', ..] => text.iter().position(|byte| *byte == b'\n'),
            [b'/', b'*', ..] => text.windows(2).position(|end| end == b"*/").map(|at| at + 2),
            _ => return text,
        };
        text = &text[end.unwrap_or(text.len())..];
    }
}

/// Splits off a word, which may be quoted.
fn word(text: &[u8]) -> (&[u8], &[u8]) {
    let text = skip_space(text);
    if let Some(quoted) = text.strip_prefix(b"\"")
        && let Some(end) = quoted.iter().position(|byte| *byte == b'"')
    {
        return (&quoted[..end], &quoted[end + 1..]);
    }
    text.split_at(text.iter().position(|byte| !is_word(*byte)).unwrap_or(text.len()))
}

/// Whether the text ends with a word, and a space, after which no statement can begin.
fn is_mid_sentence(text: &[u8]) -> bool {
    let text = text.strip_suffix(b" ").unwrap_or_default();
    let last = text.rsplit(|byte| !byte.is_ascii_alphabetic()).next().unwrap_or_default();
    !["", "begin", "then", "else", "loop"].iter().any(|it| last.eq_ignore_ascii_case(it.as_bytes()))
}

/// Whether the last of these arguments is the literal `true`, which limits `set_config` to the transaction.
fn is_local(arguments: &[u8]) -> bool {
    let (mut depth, mut in_string, mut last) = (0_u32, false, 0);
    for (at, byte) in arguments.iter().enumerate() {
        match byte {
            b'\'' => in_string = !in_string,
            _ if in_string => {}
            b'(' => depth += 1,
            b',' if depth == 0 => last = at + 1,
            b')' if depth == 0 => {
                return arguments[last..at].trim_ascii().eq_ignore_ascii_case(b"true");
            }
            b')' => depth -= 1,
            _ => {}
        }
    }
    false
}

impl CustomSettings {
    /// Searches a statement, or the body of a function.
    pub(super) fn scan(&mut self, text: &[u8]) {
        if word(text).0.eq_ignore_ascii_case(b"load") {
            self.obstacle = Some("it loaded a library");
        }
        for (at, start) in text.windows(3).enumerate() {
            if !start.eq_ignore_ascii_case(b"set") {
                continue;
            }
            // A `$` ends a dollar quote.
            if text[..at].last().is_some_and(|before| is_word(*before) && *before != b'$') {
                continue;
            }
            let (keyword, rest) = word(&text[at..text.len().min(at + MAX_LOOKAHEAD)]);
            if keyword.len() == 3 {
                self.set(&text[at.saturating_sub(MAX_LOOKAHEAD)..at], rest);
            } else if keyword.eq_ignore_ascii_case(b"set_config") {
                self.set_config(rest.strip_prefix(b"\"").unwrap_or(rest));
            } else if keyword.eq_ignore_ascii_case(b"setseed") {
                self.obstacle = Some("it seeded the random generator");
            }
        }
    }

    fn set(&mut self, before: &[u8], text: &[u8]) {
        let (mut first, mut rest) = word(text);
        let is_scope =
            first.eq_ignore_ascii_case(b"session") || first.eq_ignore_ascii_case(b"local");
        if is_scope && !skip_space(rest).starts_with(b".") {
            (first, rest) = word(rest);
        }
        if first.eq_ignore_ascii_case(b"seed") {
            // Also a column of that name: such a session ends needlessly, but loses nothing.
            self.obstacle = Some("it seeded the random generator");
        }
        if !first.contains(&b'.') && !skip_space(rest).starts_with(b".") {
            return;
        }
        let mut name = first.to_vec();
        while let Some(behind) = skip_space(rest).strip_prefix(b".") {
            let (part, after) = word(behind);
            if part.is_empty() {
                // Prose that ends a sentence, or a name that is put together at run time.
                let is_computed = match behind {
                    [b'\'', next @ ..] => {
                        skip_space(next).starts_with(b"||") || !is_mid_sentence(before)
                    }
                    _ => behind.starts_with(b"%"),
                };
                if is_computed && !first.is_empty() {
                    self.obstacle = Some("it may have set a custom setting whose name is computed");
                }
                return;
            }
            name.extend([b".", part].concat());
            rest = after;
        }
        self.add(&name);
    }

    fn set_config(&mut self, text: &[u8]) {
        let Some(arguments) = skip_space(text).strip_prefix(b"(") else { return };
        let literal = skip_space(arguments).strip_prefix(b"'").and_then(|quoted| {
            let (name, rest) = quoted.split_at(quoted.iter().position(|byte| *byte == b'\'')?);
            let rest = skip_space(&rest[1..]);
            let rest = rest.strip_prefix(b"::").map_or(rest, |cast| skip_space(word(cast).1));
            rest.starts_with(b",").then_some(name)
        });
        match literal {
            Some(name) => self.add(name),
            None if is_local(arguments) => {}
            None => self.obstacle = Some("it may have set a custom setting whose name is computed"),
        }
    }

    pub(super) fn add(&mut self, name: &[u8]) {
        if !name.contains(&b'.') || name.starts_with(b".") {
            return;
        }
        let is_plain = name.iter().all(|byte| byte.is_ascii() && (is_word(*byte) || *byte == b'.'));
        let name = String::from_utf8_lossy(name).to_ascii_lowercase();
        let has_room = self.names.len() < MAX_NAMES || self.names.contains(&name);
        if is_plain && has_room && name.len() <= MAX_NAME_BYTES {
            self.names.insert(name);
        } else {
            self.obstacle = Some("it has too many custom settings, or some with unsupported names");
        }
    }
}

#[cfg(any(test, feature = "fuzzing"))]
pub(super) fn read_any(bytes: &[u8]) {
    let mut settings = CustomSettings::default();
    for start in [&b""[..], b"SET a.", b"set_config('a."] {
        settings.scan(&[start, bytes].concat());
    }
    assert!(settings.names.len() <= MAX_NAMES);
    assert!(settings.names.iter().all(|name| !name.contains(['\'', '\\'])), "safe in a literal");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn custom_settings_are_named_or_end_the_session() {
        let cases = [
            ("SET app.tenant = 7", Some("app.tenant")),
            ("select 1;set/* c */SESSION \"App\" . tenant TO 7", Some("app.tenant")),
            ("SET LOCAL \"app.tenant\" = 7", Some("app.tenant")),
            ("SET session.id = 7", Some("session.id")),
            ("SELECT pg_catalog.set_config ( 'a.b.c'::text, $1, false)", Some("a.b.c")),
            ("DO $$BEGIN EXECUTE 'SET app.x = ' || 1; END$$", Some("app.x")),
            ("UPDATE t SET a = b.c OFFSET x.y; SET work_mem = 1", Some("")),
            ("INSERT INTO t VALUES ('The table is set. ')", Some("")),
            ("SELECT set_config('jit', 'off', false)", Some("")),
            ("SELECT set_config($1, f(')', $2), TRUE)", Some("")),
            ("SELECT set_config($1, $2, false)", None),
            ("SELECT set_config('app.' || $1, $2, $3)", None),
            ("EXECUTE format('SET app.%I = 1', name)", None),
            ("SET \"app.it's\" = 1", None),
            ("INSERT INTO t VALUES ('Your account is set up.', 1)", Some("")),
            ("RAISE EXCEPTION 'not set correctly.'", Some("")),
            ("EXECUTE 'SET app.' || name", None),
            ("EXECUTE concat('SET app.', name)", None),
            ("EXECUTE concat('DO $$BEGIN SET app.', name)", None),
            ("SELECT setseed(0.5)", None),
            ("LOAD 'auto_explain'", None),
        ];
        for (text, expected) in cases {
            let mut settings = CustomSettings::default();
            settings.scan(text.as_bytes());
            let names = settings.names.into_iter().collect::<Vec<_>>().join(" ");
            assert_eq!(settings.obstacle.is_none().then_some(&*names), expected, "{text}");
        }
    }
}
