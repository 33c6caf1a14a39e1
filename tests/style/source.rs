//! The repository's Rust files, and which of their lines are production code.

use std::fs;
use std::path::Path;

const DIRECTORIES: [&str; 4] = ["src", "crates", "chaos", "tests"];

/// Every Rust file: its path from the repository's root, and its text.
pub(crate) fn all() -> Vec<(String, String)> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let (mut pending, mut files) = (DIRECTORIES.map(|it| root.join(it)).to_vec(), Vec::new());
    while let Some(path) = pending.pop() {
        if path.is_dir() {
            let entries = fs::read_dir(&path).expect("a readable directory");
            pending.extend(entries.map(|entry| entry.expect("a readable entry").path()));
        } else if path.extension().is_some_and(|it| it == "rs") {
            let name = path.strip_prefix(root).expect("inside the root").display().to_string();
            files.push((name, fs::read_to_string(&path).expect("source files are UTF-8")));
        }
    }
    assert!(files.len() > 500, "only {} source files found", files.len());
    files.sort();
    files
}

/// Whether the whole file is test code.
pub(crate) fn is_test(path: &str) -> bool {
    path.contains("/tests/") || path.ends_with("/tests.rs") || path.starts_with("tests/")
}

/// Whether the file's parent declares it under `#[cfg(test)]`.
pub(crate) fn is_test_module(path: &str, files: &[(String, String)]) -> bool {
    let Some((parent, name)) = path.trim_end_matches(".rs").rsplit_once('/') else { return false };
    let (parent, declaration) = (format!("{parent}.rs"), format!("mod {name};"));
    let declares = |text: &str| production(text).iter().any(|it| it.ends_with(&declaration));
    files
        .iter()
        .any(|(path, text)| *path == parent && text.contains(&declaration) && !declares(text))
}

/// The lines outside items marked `#[cfg(test)]`. It relies on rustfmt: an item ends on a line with
/// the indentation of its attribute.
pub(crate) fn production(text: &str) -> Vec<&str> {
    let indent = |line: &str| line.len() - line.trim_start().len();
    let mut skipping = None;
    let keep = |line: &&str| {
        match skipping {
            None if line.trim() == "#[cfg(test)]" => skipping = Some(indent(line)),
            None => return true,
            Some(depth) => {
                let code = !line.trim_start().starts_with("//");
                if code && indent(line) == depth && line.ends_with([';', '}', ',']) {
                    skipping = None;
                }
            }
        }
        false
    };
    text.lines().filter(keep).collect()
}

#[test]
fn code_after_a_test_item_is_production_code() {
    let text = "a;\n#[cfg(test)]\nmod tests;\nb;\nimpl X {\n    #[cfg(test)]\n    fn f() {\n        c;\n    }\n}";
    assert_eq!(production(text), ["a;", "b;", "impl X {", "}"]);
}
