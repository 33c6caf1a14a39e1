//! The import rules. A module whose documentation has a `layers` block lists its children there, top
//! layer first. A child may import only from lower lines; children on one line are independent.

use std::collections::BTreeMap;

use crate::source;

/// The files that must have a block.
const LAYERED: [&str; 7] = [
    "src/lib.rs",
    "src/agent.rs",
    "crates/agent/src/lib.rs",
    "crates/gossip/src/lib.rs",
    "crates/proxy/src/lib.rs",
    "crates/quic/src/lib.rs",
    "crates/replicate/src/lib.rs",
];

#[test]
fn modules_import_only_from_lower_layers() {
    let files = source::all();
    let faults: Vec<String> = LAYERED.iter().flat_map(|parent| check(parent, &files)).collect();
    assert!(faults.is_empty(), "layers:\n{}", faults.join("\n"));
}

fn check(parent: &str, files: &[(String, String)]) -> Vec<String> {
    let (_, text) = files.iter().find(|(path, _)| path == parent).expect(parent);
    let layers = layers(text);
    let (root, _) = parent.split_once("src/").expect("below src");
    let base = module_of(parent);
    let mut faults = Vec::new();
    for (path, text) in files.iter().filter(|(path, _)| !source::is_test(path)) {
        if !path.starts_with(&format!("{root}src/"))
            || path == "src/main.rs"
            || source::is_test_module(path, files)
        {
            continue;
        }
        let module = module_of(path);
        let Some(child) = module.strip_prefix(&base[..]).and_then(<[_]>::first) else { continue };
        let Some(own) = layers.get(child) else {
            faults.push(format!("{path}: {child} is in no layer of {parent}"));
            continue;
        };
        for import in imports(&module, text) {
            let other = import.strip_prefix(&base[..]).and_then(<[_]>::first);
            let above = |other: &&String| layers.get(*other).is_some_and(|layer| layer <= own);
            if let Some(other) = other.filter(|other| *other != child).filter(above) {
                faults.push(format!("{path}: {child} may not import {other}"));
            }
        }
    }
    faults
}

/// Each listed module's line in the block, from 0 at the top.
fn layers(text: &str) -> BTreeMap<String, usize> {
    let block = text.lines().skip_while(|line| *line != "//! ```layers").skip(1);
    let lines = block.take_while(|line| *line != "//! ```").enumerate();
    lines
        .flat_map(|(at, line)| line.split(' ').skip(1).map(move |it| (it.to_owned(), at)))
        .collect()
}

fn module_of(path: &str) -> Vec<String> {
    let (_, below) = path.split_once("src/").expect("below src");
    let names = below.trim_end_matches(".rs").split('/');
    names.filter(|name| *name != "lib").map(str::to_owned).collect()
}

/// The paths that production code writes with `crate::` or `super::`, from the crate's root.
fn imports(module: &[String], text: &str) -> Vec<Vec<String>> {
    let lines = source::production(text).into_iter().filter(|it| !it.trim().starts_with("//"));
    let code = lines.map(str::trim).collect::<Vec<_>>().join(" ");
    let mut found = Vec::new();
    for (at, _) in code.match_indices("crate::").chain(code.match_indices("super::")) {
        if !code[..at].ends_with(|c: char| c == ':' || c == '_' || c.is_alphanumeric()) {
            expand(&code[at..], module.to_vec(), &mut found);
        }
    }
    found
}

/// Reads one path or `use` tree below `path`, and returns the text after it.
fn expand<'a>(text: &'a str, mut path: Vec<String>, found: &mut Vec<Vec<String>>) -> &'a str {
    if let Some(mut rest) = text.strip_prefix('{') {
        loop {
            rest = expand(rest.trim_start(), path.clone(), found);
            let Some(end) = rest.find([',', '}']) else { return "" };
            let closed = rest[end..].starts_with('}');
            rest = &rest[end + 1..];
            if closed {
                return rest;
            }
        }
    }
    let end = text.find(|c: char| c != '_' && !c.is_alphanumeric()).unwrap_or(text.len());
    match &text[..end] {
        "crate" => path.clear(),
        "super" => drop(path.pop()),
        name => path.push(name.to_owned()),
    }
    match text[end..].strip_prefix("::") {
        Some(rest) => expand(rest, path, found),
        None => {
            found.push(path);
            &text[end..]
        }
    }
}

#[test]
fn upward_sideways_and_unlisted_modules_are_found() {
    let files = [
        ("src/lib.rs", "//! ```layers\n//! top\n//! left right\n//! ```"),
        ("src/top.rs", "use crate::{left::A, right};"),
        ("src/left.rs", "use crate::{left::{B, C}, top as up};"),
        (
            "src/right/inner.rs",
            "fn f() { super::super::left::g(); }\n#[cfg(test)]\nuse crate::top;",
        ),
        ("src/stray.rs", ""),
    ];
    let faults = check("src/lib.rs", &files.map(|(path, text)| (path.to_owned(), text.to_owned())));
    let expected = [
        "src/left.rs: left may not import top",
        "src/right/inner.rs: right may not import left",
        "src/stray.rs: stray is in no layer of src/lib.rs",
    ];
    assert_eq!(faults, expected);
}
