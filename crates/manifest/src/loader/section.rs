//! Reads a mapping key by key and reports every problem, not only the first.

use super::diagnostics::Log;
use crate::error::Problem;
use crate::keys::Known;
use crate::read;
use crate::yaml::{Entry, Node, Value};

/// A mapping whose keys are taken out as they are read.
pub(super) struct Section {
    pub(super) line: usize,
    pub(super) path: String,
    entries: Vec<Entry>,
    /// The keys that were asked for, to suggest for an unknown one.
    asked: Vec<&'static str>,
}

impl Section {
    pub(super) fn open(node: Node, path: &str, log: &mut Log) -> Self {
        let line = node.line;
        let entries = log.check(entries(node, path)).unwrap_or_default();
        Self { line, path: path.to_owned(), entries, asked: Vec::new() }
    }

    /// The path of one of its keys.
    pub(super) fn at(&self, key: &str) -> String {
        read::below(&self.path, &read::shown(key))
    }

    pub(super) fn peek(&self, key: &str) -> Option<&Node> {
        self.entries.iter().find(|entry| entry.key == key).map(|entry| &entry.value)
    }

    /// Takes a key out. One without a value counts as absent.
    pub(super) fn take(&mut self, key: &'static str) -> Option<Entry> {
        self.asked.push(key);
        let at = self.entries.iter().position(|entry| entry.key == key)?;
        Some(self.entries.remove(at)).filter(|entry| entry.value.value != Value::Null)
    }

    /// Whether the key is there and has a value.
    pub(super) fn has(&self, key: &str) -> bool {
        self.peek(key).is_some_and(|node| node.value != Value::Null)
    }

    /// Takes a key out and parses its value; `None` if it is absent or invalid.
    pub(super) fn value<T>(
        &mut self,
        key: &'static str,
        log: &mut Log,
        parse: impl FnOnce(&Node, &str) -> Result<T, Problem>,
    ) -> Option<T> {
        let entry = self.take(key)?;
        log.check(parse(&entry.value, &self.at(key)))
    }

    /// The value of a key, or of its synonym in another mapping. If both are set, they must agree.
    pub(super) fn either<T: PartialEq>(
        &mut self,
        key: &'static str,
        other: &mut Self,
        synonym: &'static str,
        log: &mut Log,
        parse: impl Fn(&Node, &str) -> Result<T, Problem>,
    ) -> Option<T> {
        let line = self.peek(key).map_or(self.line, |node| node.line);
        let (own, second) = (self.value(key, log, &parse), other.value(synonym, log, &parse));
        if own.is_some() && second.is_some() && own != second {
            let what = format!("{} sets a different value", other.at(synonym));
            log.refuse(line, &self.at(key), what, "remove one of the two");
        }
        own.or(second)
    }

    /// One of a few words.
    pub(super) fn choice<T: Copy>(
        &mut self,
        key: &'static str,
        choices: &[(&str, T)],
        log: &mut Log,
    ) -> Option<T> {
        self.value(key, log, |node, path| read::choice(node, path, choices))
    }

    /// The mapping below a key; an empty one if the key is absent.
    pub(super) fn section(&mut self, key: &'static str, log: &mut Log) -> Self {
        let absent = Node { line: self.line, value: Value::Null };
        Self::open(self.take(key).map_or(absent, |entry| entry.value), &self.at(key), log)
    }

    /// A single value and its position.
    pub(super) fn located(&mut self, key: &'static str, log: &mut Log) -> Option<(String, usize)> {
        let entry = self.take(key)?;
        Some((log.check(read::text(&entry.value, &self.at(key)))?.to_owned(), entry.line))
    }

    pub(super) fn text(&mut self, key: &'static str, log: &mut Log) -> Option<String> {
        self.located(key, log).map(|(text, _)| text)
    }

    pub(super) fn required(&mut self, key: &'static str, log: &mut Log) -> Option<String> {
        if !self.has(key) {
            log.refuse(self.line, &self.path, format!("'{key}' is missing"), "add it");
        }
        self.text(key, log)
    }

    /// A list of single values, or one alone.
    pub(super) fn texts(&mut self, key: &'static str, log: &mut Log) -> Vec<String> {
        self.value(key, log, texts).unwrap_or_default()
    }

    pub(super) fn flag(&mut self, key: &'static str, log: &mut Log) -> Option<bool> {
        self.value(key, log, flag)
    }

    /// The items of a list, each with its path.
    pub(super) fn items(&mut self, key: &'static str, log: &mut Log) -> Vec<(Node, String)> {
        let path = self.at(key);
        let items = self.take(key).and_then(|entry| log.check(read::list(entry.value, &path)));
        let items = items.unwrap_or_default().into_iter().enumerate();
        items.map(|(index, item)| (item, format!("{path}[{index}]"))).collect()
    }

    /// The entries of a mapping whose keys are the user's names.
    pub(super) fn named(&mut self, key: &'static str, log: &mut Log) -> Vec<Entry> {
        self.section(key, log).entries
    }

    /// Notes that these keys have no effect, and why.
    pub(super) fn ignore(&mut self, keys: &[&'static str], why: &str, log: &mut Log) {
        for key in keys {
            if let Some(entry) = self.take(key).filter(|entry| !is_empty(&entry.value)) {
                log.ignore(entry.line, &self.at(key), why);
            }
        }
    }

    /// Refuses these keys, and says what to do.
    pub(super) fn refuse(&mut self, keys: &[&'static str], hint: &str, log: &mut Log) {
        for key in keys {
            let is_set = |it: &Entry| !is_empty(&it.value) && flag(&it.value, "") != Ok(false);
            if let Some(entry) = self.take(key).filter(is_set) {
                log.refuse(entry.line, &self.at(key), format!("'{key}' is not supported"), hint);
            }
        }
    }

    /// The keys that are left.
    pub(super) fn unread(self) -> Node {
        Node { line: self.line, value: Value::Map(self.entries) }
    }

    /// Reports the keys that are left as unknown, except extensions.
    pub(super) fn finish(self, log: &mut Log) {
        for entry in &self.entries {
            let key = read::shown(&entry.key);
            let is_typo =
                self.asked.contains(&"x-flocker") && strsim::osa_distance(&key, "x-flocker") <= 2;
            let hint = match read::did_you_mean(&key, self.asked.iter().copied()) {
                _ if is_typo => "did you mean 'x-flocker'?".to_owned(),
                _ if key.starts_with("x-") => continue,
                Some(suggestion) => suggestion,
                None => "check its spelling and its indentation".to_owned(),
            };
            log.refuse(entry.line, &self.at(&entry.key), format!("unknown key '{key}'"), &hint);
        }
    }

    /// The help and the reference must list exactly the keys that were read.
    pub(super) fn assert_described(&self, known: &Known) {
        debug_assert!(self.asked.iter().all(|key| known.has(key)), "the help lacks a key");
        debug_assert!(known.names().all(|key| self.asked.contains(&key)), "a key is not read");
    }

    /// Finishes an `x-flocker` mapping, which has no extensions. `known` is its description in the help.
    pub(super) fn finish_own(self, known: &Known, log: &mut Log) {
        self.assert_described(known);
        for entry in self.entries.chunks(1) {
            log.check(read::check_keys(entry, &self.path, known));
        }
    }
}

/// A single value as the mapping that has it under `key`.
pub(super) fn long_form(node: Node, key: &str) -> Node {
    let line = node.line;
    match node.value {
        value @ Value::Scalar(_) => {
            Node { line, value: Value::Map(vec![Entry::new(key, line, value)]) }
        }
        value => Node { line, value },
    }
}

pub(super) fn is_empty(node: &Node) -> bool {
    match &node.value {
        Value::Null => true,
        Value::Scalar(text) => text.is_empty(),
        Value::List(items) => items.is_empty(),
        Value::Map(entries) => entries.is_empty(),
    }
}

pub(super) fn entries(node: Node, path: &str) -> Result<Vec<Entry>, Problem> {
    match node.value {
        Value::Null => Ok(Vec::new()),
        Value::Map(entries) => Ok(entries),
        other => {
            Err(Problem::new(node.line, path, format!("expected a mapping, not {}", other.kind()))
                .hint("check the indentation, and write each entry as 'key: value'"))
        }
    }
}

/// A list of single values, or one alone.
pub(super) fn texts(node: &Node, path: &str) -> Result<Vec<String>, Problem> {
    let items = match &node.value {
        Value::List(items) => items,
        _ => std::slice::from_ref(node),
    };
    items.iter().map(|item| read::text(item, path).map(str::to_owned)).collect()
}

/// A mapping of single values; a key without one has the empty text.
pub(super) fn pairs(node: &Node, path: &str) -> Result<Vec<(String, String)>, Problem> {
    let pair = |entry: Entry| Ok((entry.key, read::text_or_empty(&entry.value, path)?.to_owned()));
    entries(node.clone(), path)?.into_iter().map(pair).collect()
}

pub(super) fn flag(node: &Node, path: &str) -> Result<bool, Problem> {
    match read::text(node, path)?.to_ascii_lowercase().as_str() {
        "true" | "yes" | "y" | "on" => Ok(true),
        "false" | "no" | "n" | "off" => Ok(false),
        _ => Err(invalid(node, path, "a Boolean", "true")),
    }
}

/// The error for a value that is not of the kind that its key takes.
pub(super) fn invalid(node: &Node, path: &str, kind: &str, example: &str) -> Problem {
    let value =
        node.as_str().map_or_else(|| "this".to_owned(), |it| format!("'{}'", read::shown(it)));
    Problem::new(node.line, path, format!("{value} is not {kind}"))
        .hint(format!("use a value such as '{example}'"))
}

/// The same for a key whose value is private.
pub(super) fn invalid_private(node: &Node, path: &str, kind: &str, example: &str) -> Problem {
    invalid(&Node { line: node.line, value: Value::Null }, path, kind, example)
}

/// The error for a reference to a name that `defined` does not have.
pub(super) fn undefined(
    kind: &str,
    name: &str,
    defined: &Node,
    (line, path): (usize, &str),
) -> Problem {
    let hint = read::did_you_mean(name, defined.entries().iter().map(|entry| entry.key.as_str()));
    Problem::new(line, path, format!("{kind} '{}' is not defined in '{kind}s'", read::shown(name)))
        .hint(hint.unwrap_or_else(|| "define it there".to_owned()))
}
