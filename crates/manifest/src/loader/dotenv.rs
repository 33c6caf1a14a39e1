//! The syntax of `.env` and `env_file`. Messages never show a value, which may be a password.

use super::Variables;
use super::diagnostics::Log;
use crate::error::Problem;
use crate::interpolate::{self, Lookup};

/// Most bytes of values from one file, after interpolation.
const MAX_TEXT: usize = 4 * 1024 * 1024;

/// Adds a file's variables to `found`. A reference is looked up in `outer` first, then in `found`. With `raw`,
/// values are taken as they are written. `offset` makes positions of lines.
pub(super) fn read(
    (text, offset): (&str, usize),
    raw: bool,
    outer: Lookup<'_>,
    found: &mut Variables,
    log: &mut Log,
) {
    // A file without a line feed may end its lines with carriage returns alone.
    let converted = (!text.contains('\n')).then(|| text.replace('\r', "\n"));
    let mut lines = converted.as_deref().unwrap_or(text).lines().zip(offset + 1..);
    let mut total = 0;
    while let Some((line, at)) = lines.next() {
        let line = line.trim_start();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let exported = line.strip_prefix("export").filter(|it| it.starts_with(char::is_whitespace));
        let line = exported.map_or(line, str::trim_start);
        let (name, written) = match line.split_once(['=', ':']) {
            Some((name, written)) => (name.trim_end(), Some(written)),
            None => (uncommented(line), None),
        };
        if name.is_empty() || !name.chars().all(|c| c.is_alphanumeric() || "_.-[]".contains(c)) {
            log.refuse(at, "", "this line does not set a variable", "write it as NAME=value");
            continue;
        }
        let value = match written {
            None => outer(name),
            Some(written) if raw => Some(written.to_owned()),
            Some(written) => {
                let template = template(written, &mut lines.by_ref().map(|(line, _)| line));
                let template = template.map_err(|what| Problem::new(at, name, what));
                let lookup = |name: &str| outer(name).or_else(|| found.get(name).cloned());
                log.check(template).and_then(|template| expand(&template, &lookup, (at, name), log))
            }
        };
        total += value.as_ref().map_or(0, String::len);
        if total > MAX_TEXT {
            let what = format!("the values are larger than {MAX_TEXT} bytes");
            return log.refuse(at, name, what, "put large values into secrets or images");
        }
        found.extend(value.map(|value| (name.to_owned(), value)));
    }
}

fn expand(
    template: &str,
    lookup: Lookup<'_>,
    (at, name): (usize, &str),
    log: &mut Log,
) -> Option<String> {
    let hint = "put the value in single quotes to keep a literal '$'";
    let Ok((value, unset)) = interpolate::lenient(template, lookup) else {
        log.refuse(
            at,
            name,
            "a '${...}' is malformed or requires a variable that is not set",
            hint,
        );
        return None;
    };
    if !unset.is_empty() {
        let what = "the value refers to an unset variable, which is treated as empty";
        log.warn(Problem::new(at, name, what).hint(hint));
    }
    Some(value)
}

/// The text before a trailing comment.
fn uncommented(text: &str) -> &str {
    let comment = text.match_indices('#').find(|(at, _)| text[..*at].ends_with([' ', '\u{a0}']));
    comment.map_or(text, |(at, _)| &text[..at]).trim()
}

/// A value without its quotes and escapes, with `$$` for each literal `$`. Quotes may span lines.
fn template<'a>(
    written: &'a str,
    following: &mut impl Iterator<Item = &'a str>,
) -> Result<String, &'static str> {
    let written = written.trim_start();
    let mut characters = written.chars();
    let Some(quote) = characters.next().filter(|first| matches!(first, '"' | '\'')) else {
        return Ok(uncommented(written).to_owned());
    };
    let mut value = String::new();
    loop {
        match characters.next() {
            None => {
                characters = following.next().ok_or("the quote is not closed")?.chars();
                value.push('\n');
            }
            Some(c) if c == quote => break,
            Some('$') if quote == '\'' => value.push_str("$$"),
            Some('\\') => match (quote, characters.next()) {
                (_, Some(c)) if c == quote => value.push(c),
                ('"', Some('n')) => value.push('\n'),
                ('"', Some('r')) => value.push('\r'),
                ('"', Some('t')) => value.push('\t'),
                ('"', Some('\\')) => value.push('\\'),
                ('"', Some('$')) => value.push_str("$$"),
                (_, Some('$')) => value.push_str("\\$$"),
                (_, other) => value.extend(['\\'].into_iter().chain(other)),
            },
            Some(c) => value.push(c),
        }
    }
    let rest = characters.as_str().trim_start();
    if rest.is_empty() || rest.starts_with('#') {
        Ok(value)
    } else {
        Err("there is text after the closing quote")
    }
}
