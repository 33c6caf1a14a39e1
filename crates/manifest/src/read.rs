//! Reads single values of the tree.

use std::fmt::Display;
use std::ops::RangeInclusive;
use std::str::FromStr;
use std::time::Duration;

use flocker_base::Name;

use super::error::Problem;
use super::keys::Known;
use super::yaml::{Entry, Node, Value};

pub(super) const DAY_MS: u64 = 86_400_000;

/// Refuses the first key that `known` does not list.
pub(super) fn check_keys(entries: &[Entry], path: &str, known: &Known) -> Result<(), Problem> {
    let Some(entry) = entries.iter().find(|entry| !known.has(&entry.key)) else { return Ok(()) };
    let key = shown(&entry.key);
    let problem = |what: String| Problem::new(entry.line, &below(path, &key), what);
    if let Some(instead) = known.instead_of(&entry.key) {
        return Err(problem(format!("the key '{key}' is not supported")).hint(instead));
    }
    let valid = || format!("valid keys: {}", known.names().collect::<Vec<_>>().join(", "));
    let hint = did_you_mean(&key, known.names()).unwrap_or_else(valid);
    Err(problem(format!("unknown key '{key}'")).hint(hint))
}

/// `did you mean 'X'?` for the most similar word, if one is similar.
pub fn did_you_mean<'a>(word: &str, among: impl Iterator<Item = &'a str>) -> Option<String> {
    let folded: String = word
        .chars()
        .take(64)
        .map(|c| if c == '_' { '-' } else { c.to_ascii_lowercase() })
        .collect();
    among
        .map(|known| (strsim::jaro_winkler(&folded, &known.replace('_', "-")), known))
        .filter(|(score, _)| *score > 0.8)
        .max_by(|a, b| a.0.total_cmp(&b.0))
        .map(|(_, known)| format!("did you mean '{known}'?"))
}

/// The path of a key below another.
pub(super) fn below(path: &str, key: &str) -> String {
    if path.is_empty() { key.to_owned() } else { format!("{path}.{key}") }
}

/// Text of a user's file as it may stand in a message: short and without control characters.
pub(super) fn shown(text: &str) -> String {
    let mut out: String =
        text.chars().take(60).map(|c| if c.is_control() { '?' } else { c }).collect();
    if text.chars().nth(60).is_some() {
        out.push('…');
    }
    out
}

/// A single value that is there.
pub(super) fn text<'a>(node: &'a Node, path: &str) -> Result<&'a str, Problem> {
    match &node.value {
        Value::Scalar(text) if !text.contains('\0') => Ok(text),
        Value::Scalar(_) => Err(Problem::new(node.line, path, "the text contains a NUL byte")),
        other => {
            Err(Problem::new(node.line, path, format!("expected a value, not {}", other.kind())))
        }
    }
}

/// A single value; nothing is empty text.
pub(super) fn text_or_empty<'a>(node: &'a Node, path: &str) -> Result<&'a str, Problem> {
    if node.value == Value::Null { Ok("") } else { text(node, path) }
}

/// A list; nothing is an empty one.
pub(super) fn list(node: Node, path: &str) -> Result<Vec<Node>, Problem> {
    match node.value {
        Value::Null => Ok(Vec::new()),
        Value::List(items) => Ok(items),
        other => {
            Err(Problem::new(node.line, path, format!("expected a list, not {}", other.kind()))
                .hint("write it as '[a, b]'"))
        }
    }
}

/// A whole number within a range.
pub(super) fn count<T: FromStr + PartialOrd + Display>(
    node: &Node,
    path: &str,
    range: RangeInclusive<T>,
) -> Result<T, Problem> {
    let text = text(node, path)?;
    let (least, most) = range.into_inner();
    text.parse().ok().filter(|count| least <= *count && *count <= most).ok_or_else(|| {
        Problem::new(node.line, path, format!("'{}' is not a valid number", shown(text)))
            .hint(format!("use a whole number from {least} to {most}"))
    })
}

/// A size limit of a volume.
pub(super) fn volume_size(node: &Node, path: &str) -> Result<u64, Problem> {
    let text = text(node, path)?;
    super::policy::size(text).map_err(|hint| {
        Problem::new(node.line, path, format!("'{}' is not a valid size", shown(text))).hint(hint)
    })
}

/// A program and its arguments: a list, or a string that is split as a shell would.
pub(super) fn command(node: &Node, path: &str) -> Result<Vec<String>, Problem> {
    let words = match node.as_str() {
        Some(_) => super::words::split(text(node, path)?).map_err(|what| {
            Problem::new(node.line, path, what).hint("close it, or write the command as a list")
        })?,
        None => {
            let word = |item: &Node| text_or_empty(item, path).map(str::to_owned);
            list(node.clone(), path)?.iter().map(word).collect::<Result<_, _>>()?
        }
    };
    if words.first().is_none_or(String::is_empty) {
        return Err(Problem::new(node.line, path, "the command is empty")
            .hint("specify a program, such as: command: [flocker, tally]"));
    }
    Ok(words)
}

/// A name that is valid in the cluster as it is written.
pub(super) fn name(text: &str, line: usize, path: &str) -> Result<Name, Problem> {
    Name::new(text).map_err(|error| Problem::new(line, path, error.to_string()))
}

/// The host name by which a service reaches another.
pub(super) fn alias(text: &str, line: usize, path: &str) -> Result<String, Problem> {
    if flocker_model::is_host_name(text) {
        return Ok(text.to_owned());
    }
    let what = format!("'{}' is not a valid host name", shown(text));
    Err(Problem::new(line, path, what).hint("use a name such as 'database'"))
}

/// The path of a mount in a container.
pub(super) fn target(text: &str, line: usize, path: &str) -> Result<String, Problem> {
    let is_valid = text.starts_with('/')
        && text.len() <= 1024
        && !text.split('/').any(|part| part == "..")
        && !text.chars().any(char::is_control);
    if is_valid {
        return Ok(text.to_owned());
    }
    let what = format!("'{}' is not an absolute path", shown(text));
    Err(Problem::new(line, path, what).hint("use a path such as '/data'"))
}

/// A span such as `5s` or `1m30s`, in milliseconds.
pub(super) fn span(node: &Node, path: &str, least: u64, most: u64) -> Result<u64, Problem> {
    let text = text(node, path)?;
    let wrong = |what: String| {
        let (least, most) = (Duration::from_millis(least), Duration::from_millis(most));
        Problem::new(node.line, path, what).hint(format!(
            "use a duration with a unit, from {} to {}",
            humantime::format_duration(least),
            humantime::format_duration(most)
        ))
    };
    let parsed = humantime::parse_duration(text)
        .map_err(|_unparsed| wrong(format!("'{}' is not a valid duration", shown(text))))?;
    let millis = super::millis(parsed);
    if (least..=most).contains(&millis) {
        Ok(millis)
    } else {
        Err(wrong(format!("{} is out of range", shown(text))))
    }
}

/// One of a few words.
pub(super) fn choice<T: Copy>(
    node: &Node,
    path: &str,
    choices: &[(&str, T)],
) -> Result<T, Problem> {
    let text = text(node, path)?;
    if let Some((_, value)) = choices.iter().find(|(word, _)| *word == text) {
        return Ok(*value);
    }
    let words: Vec<&str> = choices.iter().map(|(word, _)| *word).collect();
    Err(Problem::new(node.line, path, format!("'{}' is not a valid choice", shown(text))).hint(
        did_you_mean(text, words.iter().copied())
            .unwrap_or_else(|| format!("choose one of: {}", words.join(", "))),
    ))
}
