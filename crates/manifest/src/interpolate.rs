//! `$VAR`, `${VAR}`, `${VAR:-default}`, `${VAR-default}`, `${VAR:?text}`, `${VAR?text}`,
//! `${VAR:+text}`, `${VAR+text}` and `$$` as Compose has them. Values only, never keys.
//!
//! [`tree`] is strict: an unset variable without a default and a lone `$` are errors. [`lenient`] follows
//! Compose: the first is empty and reported to the caller, and the second is kept.

use super::error::Problem;
use super::yaml::{Node, Value};

/// Longest text after interpolation.
const MAX_RESULT: usize = 1024 * 1024;
/// Deepest nesting of defaults in defaults.
const MAX_DEPTH: usize = 8;

/// Where variables come from.
pub(super) type Lookup<'a> = &'a dyn Fn(&str) -> Option<String>;

/// Interpolates every scalar of the tree.
pub(super) fn tree(node: &mut Node, path: &str, lookup: Lookup<'_>) -> Result<(), Problem> {
    match &mut node.value {
        Value::Null => Ok(()),
        Value::Scalar(value) => {
            if value.contains('$') {
                *value = text(value, lookup)
                    .map_err(|(what, hint)| Problem::new(node.line, path, what).hint(hint))?;
            }
            Ok(())
        }
        Value::List(items) => items
            .iter_mut()
            .enumerate()
            .try_for_each(|(index, item)| tree(item, &format!("{path}[{index}]"), lookup)),
        Value::Map(entries) => entries.iter_mut().try_for_each(|entry| {
            let below =
                if path.is_empty() { entry.key.clone() } else { format!("{path}.{}", entry.key) };
            tree(&mut entry.value, &below, lookup)
        }),
    }
}

type Wrong = (String, String);

fn text(value: &str, lookup: Lookup<'_>) -> Result<String, Wrong> {
    expand(value, &mut Scope { lookup, unset: None }, 0)
}

/// The interpolated text, and the variables in it that are unset and have no default.
pub(super) fn lenient(value: &str, lookup: Lookup<'_>) -> Result<(String, Vec<String>), Wrong> {
    let mut scope = Scope { lookup, unset: Some(Vec::new()) };
    let text = expand(value, &mut scope, 0)?;
    Ok((text, scope.unset.unwrap_or_default()))
}

struct Scope<'a> {
    lookup: Lookup<'a>,
    /// The unset variables so far; `None` if one is an error.
    unset: Option<Vec<String>>,
}

impl Scope<'_> {
    fn value(&mut self, name: &str) -> Result<String, Wrong> {
        if let Some(value) = (self.lookup)(name) {
            return Ok(value);
        }
        self.unset.as_mut().ok_or_else(|| unset(name))?.push(name.to_owned());
        Ok(String::new())
    }
}

fn expand(value: &str, scope: &mut Scope<'_>, depth: usize) -> Result<String, Wrong> {
    if depth > MAX_DEPTH {
        return Err(("defaults are nested too deeply".to_owned(), "flatten them".to_owned()));
    }
    let mut out = String::with_capacity(value.len());
    let mut rest = value;
    while let Some(at) = rest.find('$') {
        out.push_str(&rest[..at]);
        rest = &rest[at + 1..];
        if let Some(after) = rest.strip_prefix('$') {
            out.push('$');
            rest = after;
        } else if let Some(after) = rest.strip_prefix('{') {
            let balanced = scope.unset.as_ref().and_then(|_| closing(after, true));
            let end = balanced.or_else(|| closing(after, false)).ok_or_else(|| {
                (
                    "'${' has no closing '}'".to_owned(),
                    "close it, or write '$$' for a dollar sign".to_owned(),
                )
            })?;
            out.push_str(&braced(&after[..end], scope, depth)?);
            rest = &after[end + 1..];
        } else if scope.unset.is_some() && name_length(rest) == 0 {
            out.push('$');
        } else {
            let length = name_length(rest);
            if length == 0 {
                return Err((
                    "unescaped '$'".to_owned(),
                    "write '$$' for a dollar sign, '${NAME}' for a variable".to_owned(),
                ));
            }
            let (name, after) = rest.split_at(length);
            out.push_str(&scope.value(name)?);
            rest = after;
        }
        if out.len() > MAX_RESULT {
            return Err((
                "the value is too long after variable substitution".to_owned(),
                String::new(),
            ));
        }
    }
    out.push_str(rest);
    Ok(out)
}

/// What stands between the braces.
fn braced(inside: &str, scope: &mut Scope<'_>, depth: usize) -> Result<String, Wrong> {
    let (name, operation) = inside.split_at(name_length(inside));
    if name.is_empty() {
        let hint =
            "a variable name consists of letters, digits and '_', and cannot start with a digit";
        return Err(("a '${...}' has no valid variable name".to_owned(), hint.to_owned()));
    }
    let value = (scope.lookup)(name);
    let (empty_is_unset, operation) =
        operation.strip_prefix(':').map_or((false, operation), |after| (true, after));
    let present = value.filter(|value| !(empty_is_unset && value.is_empty()));
    let mut characters = operation.chars();
    match (characters.next(), characters.as_str()) {
        (None, _) if !empty_is_unset => scope.value(name),
        (Some('-'), default) => present.map_or_else(|| expand(default, scope, depth + 1), Ok),
        (Some('+'), other) => {
            present.map_or_else(|| Ok(String::new()), |_| expand(other, scope, depth + 1))
        }
        (Some('?'), text) => present.ok_or_else(|| {
            let (what, hint) = unset(name);
            if text.is_empty() { (what, hint) } else { (format!("{what}: {text}"), hint) }
        }),
        _ => Err((
            "a '${...}' is not a valid substitution".to_owned(),
            "use '${NAME}', '${NAME:-default}', '${NAME:?message}' or '${NAME:+other}'".to_owned(),
        )),
    }
}

fn unset(name: &str) -> Wrong {
    (
        format!("the environment variable {name} is not set"),
        format!("set it, or give a default: '${{{name}:-default}}'"),
    )
}

fn name_length(text: &str) -> usize {
    if text.starts_with(|first: char| first.is_ascii_digit()) {
        return 0;
    }
    text.find(|c: char| !(c.is_ascii_alphanumeric() || c == '_')).unwrap_or(text.len())
}

/// Where the brace that is already open closes. Nested `${` count, and with `bare` so does any `{`.
fn closing(text: &str, bare: bool) -> Option<usize> {
    let mut open = 0_usize;
    let mut before = '\0';
    for (at, character) in text.char_indices() {
        match character {
            '{' if bare || before == '$' => open += 1,
            '}' if open == 0 => return Some(at),
            '}' => open -= 1,
            _ => {}
        }
        before = character;
    }
    None
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn with(value: &str) -> Result<String, Wrong> {
        text(value, &|name| match name {
            "HOST" => Some("eu-1".to_owned()),
            "EMPTY" => Some(String::new()),
            _ => None,
        })
    }

    #[test]
    fn the_forms_of_compose() {
        for (written, read) in [
            ("plain", "plain"),
            ("$$HOST", "$HOST"),
            ("a-$HOST-b", "a-eu-1-b"),
            ("${HOST}:80", "eu-1:80"),
            ("${NOPE:-x}", "x"),
            ("${EMPTY:-x}", "x"),
            ("${EMPTY-x}", ""),
            ("${NOPE-x}", "x"),
            ("${NOPE:-${HOST}!}", "eu-1!"),
            ("${HOST:+set}${NOPE+set}", "set"),
            ("${EMPTY}", ""),
            ("${NOPE:-}", ""),
        ] {
            assert_eq!(with(written).expect(written), read);
        }
    }

    #[test]
    fn what_can_not_be_filled_in_says_so() {
        for (written, says) in [
            ("$NOPE", "NOPE is not set"),
            ("${NOPE}", "NOPE is not set"),
            ("${EMPTY:?give a host}", "EMPTY is not set: give a host"),
            ("${HOST", "no closing '}'"),
            ("$", "unescaped '$'"),
            ("${}", "no valid variable name"),
            ("${HOST:}", "not a valid substitution"),
            ("${HOST/a/b}", "not a valid substitution"),
        ] {
            let (what, _) = with(written).expect_err(written);
            assert!(what.contains(says), "{written}: {what}");
        }
        let deep = "${N:-".repeat(2000) + &"}".repeat(2000);
        assert!(with(&deep).expect_err("deep").0.contains("too deep"));
    }

    proptest! {
        #[test]
        fn any_text_is_filled_in_or_refused(value in "[${}:?+a-zN_-]{0,60}|\\PC{0,60}") {
            if let Err((what, _)) = with(&value) {
                prop_assert!(!what.is_empty());
            }
        }
    }
}
