//! The style rules that a compiler does not check, as an ordinary test. The lists of exceptions
//! may only shrink.

mod crates;
mod layers;
mod links;
mod source;
mod workspace;

const FORBIDDEN_NAMES: [&str; 6] =
    ["mod.rs", "util.rs", "utils.rs", "helpers.rs", "misc.rs", "common.rs"];

/// The only files of the agent that may make these calls.
const DECODERS: [(&str, &[&str]); 2] = [
    (
        "crates/plan/src/model.rs",
        &[".behaviour()", ".member_of()", ".is_dormant()", "::behaviour)"],
    ),
    (
        "crates/records/src/annotations/family.rs",
        &[".annotation(", ".annotations(", "Annotation::"],
    ),
];
/// The crates that [`DECODERS`] does not bind.
const OUTSIDE_AGENT: [&str; 11] = [
    "api",
    "base",
    "cli",
    "engine",
    "gossip",
    "manifest",
    "model",
    "network",
    "proxy",
    "quic",
    "replicate",
];

#[test]
fn every_source_file_keeps_the_rules() {
    let mut faults = Vec::new();
    for (path, text) in source::all() {
        check(&path, &text, &mut faults);
    }
    assert!(faults.is_empty(), "style:\n{}", faults.join("\n"));
}

fn check(shown: &str, text: &str, faults: &mut Vec<String>) {
    let name = shown.rsplit('/').next().unwrap_or(shown);
    if FORBIDDEN_NAMES.contains(&name) {
        faults.push(format!("{shown}: name the file for its one concept"));
    }
    if !text.starts_with("//!") {
        faults.push(format!("{shown}: open with //! and say what it is and must never do"));
    }
    // Spelt in two parts so that this file does not find itself.
    for mark in [concat!("TO", "DO"), concat!("FIX", "ME"), concat!("#[ig", "nore")] {
        // What other tests start as a process, and measurements, are no tests.
        let excused = concat!("#[ig", "nore = \"run by ");
        if let Some(line) = text.lines().position(|l| l.contains(mark) && !l.contains(excused)) {
            faults.push(format!("{shown}:{}: {mark} is unfinished or switched off", line + 1));
        }
    }
}

#[test]
fn the_agent_decodes_labels_and_annotations_in_one_module_each() {
    let files = source::all();
    for (owner, _) in DECODERS {
        assert!(files.iter().any(|(path, _)| path == owner), "{owner} does not exist");
    }
    let faults: Vec<String> =
        files.iter().flat_map(|(path, text)| misplaced_decoding(path, text)).collect();
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

fn misplaced_decoding(path: &str, text: &str) -> Vec<String> {
    let is_in_agent = match path.strip_prefix("crates/").and_then(|rest| rest.split_once('/')) {
        Some((directory, _)) => !OUTSIDE_AGENT.contains(&directory),
        None => path.starts_with("src/agent"),
    };
    if !is_in_agent || source::is_test(path) || path.contains("/testing") {
        return Vec::new();
    }
    let code = source::production(text).concat();
    let mut faults = Vec::new();
    for (owner, calls) in DECODERS.iter().filter(|(owner, _)| path != *owner) {
        let found = calls.iter().filter(|call| code.contains(**call));
        faults.extend(found.map(|call| format!("{path}: {call} belongs in {owner}")));
    }
    faults
}

#[test]
fn the_checks_can_fail() {
    let mut faults = Vec::new();
    check("src/util.rs", "no header", &mut faults);
    check("src/open.rs", concat!("//! x\n// TO", "DO"), &mut faults);
    assert_eq!(faults.len(), 3, "{faults:?}");

    let decoding = "options.behaviour(); view.annotation(key);";
    assert_eq!(misplaced_decoding("src/agent/api.rs", decoding).len(), 2);
    assert_eq!(misplaced_decoding("crates/moves/driver/src/lib.rs", decoding).len(), 2);
    assert_eq!(misplaced_decoding("crates/plan/src/model.rs", decoding).len(), 1);
    assert_eq!(misplaced_decoding("crates/gossip/src/map.rs", decoding).len(), 0);
}
