//! Compose's rules for merging one normalized tree onto another.

use std::collections::HashMap;

use super::section::long_form;
use crate::route::{self, rules};
use crate::yaml::{Entry, Merge, Node, Value};

/// Merges `over` onto `base`; `path` holds the keys that lead to both. Merge tags stay in the result until
/// [`finish`], because a service that extends another may also override an earlier file.
pub(super) fn merge(base: &mut Node, over: Node, path: &mut Vec<String>) {
    let keys: Vec<&str> = path.iter().map(String::as_str).collect();
    let replaces = matches!(
        keys[..],
        ["services", _, "command" | "entrypoint"]
            | ["services", _, "healthcheck", "test"]
            | ["services", _, "environment" | "ulimits", _]
            | ["services", _, "build", "args", _]
            | ["volumes", _, "x-flocker", _]
    );
    let by_target =
        matches!(keys[..], ["services", _, "volumes" | "devices" | "secrets" | "configs"]);
    let is_routes = matches!(keys[..], ["services", _, "x-flocker", "routes"]);
    // The options of one logging driver mean nothing to another.
    let drivers =
        (base.get("driver").and_then(Node::as_str), over.get("driver").and_then(Node::as_str));
    let other_driver = matches!(keys[..], ["services", _, "logging"])
        && matches!(drivers, (Some(old), Some(new)) if old != new);
    let line = over.line;
    match (&mut base.value, over.value) {
        (_, value) if replaces || other_driver => *base = Node { line, value },
        (_, Value::Null) => {}
        (Value::Map(old), Value::Map(new)) => merge_entries(old, new, path),
        (Value::List(old), Value::List(new)) if is_routes => merge_routes(old, new),
        (Value::List(old), Value::List(new)) => merge_items(old, new, by_target),
        (_, value) => *base = Node { line, value },
    }
}

/// Merges a file onto a project that it includes.
pub(super) fn onto_included(mut included: Node, tree: Node) -> Node {
    included.remove("name");
    // A file that is included twice must not repeat the items of its lists.
    for section in included.entries_mut() {
        if let (Some(own), Value::Map(entries)) = (tree.get(&section.key), &mut section.value.value)
        {
            entries.retain(|entry| !own.get(&entry.key).is_some_and(|own| same(own, &entry.value)));
        }
    }
    merge(&mut included, tree, &mut Vec::new());
    included
}

fn merge_entries(old: &mut Vec<Entry>, new: Vec<Entry>, path: &mut Vec<String>) {
    let index: HashMap<String, usize> = old.iter().map(|it| it.key.clone()).zip(0..).collect();
    for entry in new {
        match index.get(&entry.key).map(|at| &mut old[*at]) {
            None => old.push(entry),
            Some(known) if entry.merge != Merge::Combine || known.merge == Merge::Reset => {
                *known = entry;
            }
            Some(known) => {
                if entry.value.as_str().is_some() {
                    known.line = entry.line;
                }
                path.push(entry.key);
                merge(&mut known.value, entry.value, path);
                path.pop();
            }
        }
    }
}

/// Appends items. One that is already there, or has the same target, is replaced.
fn merge_items(old: &mut Vec<Node>, new: Vec<Node>, by_target: bool) {
    let identity = |item: &Node| {
        let text = match item.as_str() {
            Some(text) if by_target => text.split(':').nth(1).unwrap_or(text),
            Some(text) => text,
            None if by_target => item.get("target").or_else(|| item.get("source"))?.as_str()?,
            None => return None,
        };
        let text = text.strip_prefix("/run/secrets/").unwrap_or(text);
        Some(text.trim_end_matches('/').to_owned())
    };
    let index: HashMap<String, usize> =
        old.iter().enumerate().filter_map(|(at, item)| Some((identity(item)?, at))).collect();
    for item in new {
        match identity(&item).and_then(|identity| index.get(&identity)) {
            Some(at) => old[*at] = item,
            None => old.push(item),
        }
    }
}

/// Appends routes. One that is already there gets the new keys and keeps its others, so that no override lifts a
/// restriction by leaving it out.
fn merge_routes(old: &mut Vec<Node>, new: Vec<Node>) {
    let url = |item: &Node| {
        let text = item.as_str().or_else(|| item.get("url")?.as_str())?;
        Some(rules::url(&route::parse(text).ok()?))
    };
    let mut index: HashMap<String, usize> =
        old.iter().enumerate().filter_map(|(at, item)| Some((url(item)?, at))).collect();
    for item in new {
        let Some(known) = url(&item).and_then(|url| index.remove(&url)).map(|at| &mut old[at])
        else {
            old.push(item);
            continue;
        };
        let Value::Map(entries) = item.value else { continue };
        let mut merged = long_form(known.clone(), "url");
        for entry in entries {
            merged.remove(&entry.key);
            if let Value::Map(own) = &mut merged.value {
                own.push(entry);
            }
        }
        *known = Node { line: item.line, ..merged };
    }
}

/// Removes the keys that are reset, and all merge tags.
pub(super) fn finish(node: &mut Node) {
    match &mut node.value {
        Value::List(items) => items.iter_mut().for_each(finish),
        Value::Map(entries) => {
            entries.retain(|entry| entry.merge != Merge::Reset);
            for entry in entries {
                entry.merge = Merge::Combine;
                finish(&mut entry.value);
            }
        }
        Value::Null | Value::Scalar(_) => {}
    }
}

/// Whether two trees are equal, wherever they were written.
fn same(a: &Node, b: &Node) -> bool {
    match (&a.value, &b.value) {
        (Value::List(a), Value::List(b)) => {
            a.len() == b.len() && a.iter().zip(b).all(|(a, b)| same(a, b))
        }
        (Value::Map(a), Value::Map(b)) => {
            a.len() == b.len()
                && a.iter().zip(b).all(|(a, b)| a.key == b.key && same(&a.value, &b.value))
        }
        (a, b) => a == b,
    }
}
