//! The rules between crates. Cargo allows any dependency without a cycle; these are the design.
//! Dev-dependencies are exempt from all of them.

use std::collections::BTreeMap;

use crate::source;
use crate::workspace::Workspace;

/// The directories below `crates/`, top layer first. A crate may depend only on lower lines.
const LAYERS: &[&[&str]] = &[
    &["backup"],
    &["transfers"],
    &["releases/driver"],
    &["snapshots"],
    &["moves/driver", "routes/driver"],
    &["floating", "notifications"],
    &["agent"],
    &["access"],
    &["releases/core"],
    &["cli", "records"],
    &["protocol"],
    &["api", "plan", "restic"],
    &["documents", "engine", "routes/core"],
    &["gossip", "manifest", "moves/core", "network"],
    &["model", "proxy", "quic", "replicate", "tasks"],
    &["base"],
];

/// The components must stay apart, so each may depend only on these of the lower crates.
const COMPONENTS: [(&str, &[&str]); 10] = [
    ("model", &["base"]),
    ("quic", &["base"]),
    ("proxy", &["base"]),
    ("replicate", &["base"]),
    ("gossip", &["base", "model", "quic"]),
    ("manifest", &["base", "model"]),
    ("network", &["base", "model"]),
    ("engine", &["base", "model", "network"]),
    ("documents", &["base", "model", "manifest"]),
    ("api", &["base", "model", "manifest", "documents", "quic"]),
];

const RUNTIME: &str = "tokio";
/// These do not reach the runtime, even through other crates.
const WITHOUT_RUNTIME: [&str; 4] = ["documents", "moves/core", "plan", "routes/core"];
/// These are pure too, but read the map, whose crate has a runtime.
const MAP_READERS: [&str; 3] = ["access", "records", "releases/core"];

/// The command line's side of the API.
const CLIENT_SIDE: [&str; 2] = ["cli", "protocol"];
/// The agent's side, besides `agent` and the features in the layers above it.
const BELOW_AGENT: [&str; 6] =
    ["access", "moves/core", "plan", "records", "releases/core", "routes/core"];

const MAX_SHARE_PERCENT: usize = 25;

#[test]
fn crates_depend_only_on_lower_layers() {
    let workspace = Workspace::read();
    for directory in LAYERS.concat() {
        assert!(workspace.directories().any(|found| found == directory), "no crates/{directory}");
    }
    assert_no_faults(&layer_faults(&workspace));
}

#[test]
fn pure_crates_have_no_runtime() {
    assert_no_faults(&runtime_faults(&Workspace::read()));
}

#[test]
fn the_command_line_does_not_reach_the_agent() {
    assert_no_faults(&client_faults(&Workspace::read()));
}

#[test]
fn no_crate_has_more_than_a_quarter_of_the_product() {
    assert_no_faults(&size_faults(&source::all()));
}

fn assert_no_faults(faults: &[String]) {
    assert!(faults.is_empty(), "crates:\n{}", faults.join("\n"));
}

/// A crate's line in [`LAYERS`], from 0 at the top.
fn layer(directory: &str) -> Option<usize> {
    LAYERS.iter().position(|line| line.contains(&directory))
}

fn layer_faults(workspace: &Workspace) -> Vec<String> {
    let mut faults = Vec::new();
    for directory in workspace.directories() {
        let Some(own_layer) = layer(directory) else {
            faults.push(format!("{directory} is in no layer"));
            continue;
        };
        let component = COMPONENTS.iter().find(|(name, _)| *name == directory);
        let dependencies = workspace.dependencies(directory).iter();
        for package in dependencies.filter(|package| package.starts_with("flocker")) {
            let other = workspace.directory_of(package).unwrap_or(package);
            let is_lower = layer(other).is_some_and(|other_layer| other_layer > own_layer);
            let is_allowed = component.is_none_or(|(_, allowed)| allowed.contains(&other));
            if !is_lower || !is_allowed {
                faults.push(format!("{directory} may not depend on {other}"));
            }
        }
    }
    faults
}

fn runtime_faults(workspace: &Workspace) -> Vec<String> {
    let mut faults = Vec::new();
    for directory in workspace.directories() {
        if WITHOUT_RUNTIME.contains(&directory)
            && let Some(chain) = workspace.reachable(directory).get(RUNTIME)
        {
            faults.push(format!("{directory} may not reach {chain}"));
        }
        let is_direct = workspace.dependencies(directory).iter().any(|package| package == RUNTIME);
        if MAP_READERS.contains(&directory) && is_direct {
            faults.push(format!("{directory} may not depend on {RUNTIME}"));
        }
    }
    faults
}

fn client_faults(workspace: &Workspace) -> Vec<String> {
    let is_agent_side =
        |directory: &str| BELOW_AGENT.contains(&directory) || layer(directory) <= layer("agent");
    let mut faults = Vec::new();
    for directory in workspace.directories().filter(|directory| CLIENT_SIDE.contains(directory)) {
        for (package, chain) in workspace.reachable(directory) {
            if workspace.directory_of(package).is_some_and(is_agent_side) {
                faults.push(format!("{directory} may not reach {chain}"));
            }
        }
    }
    faults
}

/// The product is the production code in `src/` and in each crate's `src/`.
fn size_faults(files: &[(String, String)]) -> Vec<String> {
    let mut sizes = BTreeMap::<&str, usize>::new();
    for (path, text) in files {
        let name = match path.split_once("src/") {
            Some(("", _)) => "src/",
            Some((directory, _)) if directory.starts_with("crates/") => directory,
            _ => continue,
        };
        if !source::is_test(path) && !source::is_test_module(path, files) {
            *sizes.entry(name).or_default() += source::production(text).len();
        }
    }
    let total: usize = sizes.values().sum();
    sizes.retain(|_, lines| *lines * 100 > total * MAX_SHARE_PERCENT);
    sizes.iter().map(|(name, lines)| format!("{name} has {lines} of {total} lines")).collect()
}

/// Each crate is given by its directory and the text after `[dependencies]` in its manifest.
fn example(crates: &[(&str, &str)], lock_file: &str) -> Workspace {
    let manifests = crates.iter().map(|(directory, rest)| {
        let manifest = format!("[package]\nname = \"flocker-{directory}\"\n[dependencies]\n{rest}");
        ((*directory).to_owned(), manifest)
    });
    Workspace::parse(manifests, lock_file)
}

#[test]
fn upward_sideways_and_unlisted_crates_are_found() {
    let crates = [
        ("agent", "flocker-cli.workspace = true\n[dev-dependencies]\nflocker-backup = {}"),
        ("backup", "flocker-simulator.workspace = true"),
        ("cli", "[target.'cfg(unix)'.dependencies]\nflocker-records = { workspace = true }"),
        ("engine", "flocker-gossip.workspace = true"),
        ("gossip", ""),
        ("records", "[dependencies.flocker-agent]\nworkspace = true"),
        ("stray", ""),
    ];
    let expected = [
        "backup may not depend on flocker-simulator",
        "cli may not depend on records",
        "engine may not depend on gossip",
        "records may not depend on agent",
        "stray is in no layer",
    ];
    assert_eq!(layer_faults(&example(&crates, "")), expected);
}

#[test]
fn a_runtime_is_found_directly_and_behind_other_crates() {
    let crates = [
        ("documents", "[dev-dependencies]\ntokio.workspace = true"),
        ("model", "hyper.workspace = true"),
        ("plan", "flocker-model.workspace = true"),
        ("records", "tokio.workspace = true"),
        ("releases/core", "flocker-model.workspace = true"),
    ];
    let lock_file = "[[package]]\nname = \"hyper\"\ndependencies = [\n \"tokio 1.0.0\",\n]\n";
    let expected =
        ["plan may not reach flocker-model -> hyper -> tokio", "records may not depend on tokio"];
    assert_eq!(runtime_faults(&example(&crates, lock_file)), expected);
}

#[test]
fn a_way_from_the_command_line_to_the_agents_side_is_found() {
    let crates = [
        ("api", "flocker-plan.workspace = true"),
        ("backup", ""),
        ("cli", "flocker-api.workspace = true\n[dev-dependencies]\nflocker-backup = {}"),
        ("plan", ""),
        ("protocol", "flocker-backup.workspace = true"),
    ];
    let expected =
        ["cli may not reach flocker-api -> flocker-plan", "protocol may not reach flocker-backup"];
    assert_eq!(client_faults(&example(&crates, "")), expected);
}

#[test]
fn a_crate_above_a_quarter_is_found_and_tests_do_not_count() {
    let files = [
        ("src/lib.rs", 3),
        ("crates/a/core/src/lib.rs", 2),
        ("crates/a/driver/src/lib.rs", 2),
        ("crates/b/src/lib.rs", 1),
        ("crates/b/src/tests.rs", 9),
        ("chaos/src/lib.rs", 9),
    ];
    let files = files.map(|(path, lines)| (path.to_owned(), "code;\n".repeat(lines)));
    assert_eq!(size_faults(&files), ["src/ has 3 of 8 lines"]);
}
