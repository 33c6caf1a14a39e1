//! The crates below `crates/` and their dependencies, without dev-dependencies. It reads the
//! manifests and `Cargo.lock`, and never runs Cargo.

use std::collections::{BTreeMap, VecDeque};
use std::fs;
use std::path::Path;

/// The lock file has the dependencies for all platforms. This one is compiled only for WebAssembly.
const WEB_ONLY: &str = "js-sys";

pub(crate) struct Workspace {
    /// Each crate's package, by its directory below `crates/`.
    packages: BTreeMap<String, String>,
    /// The direct dependencies of each package. An outside package has those of all its versions.
    dependencies: BTreeMap<String, Vec<String>>,
}

impl Workspace {
    pub(crate) fn read() -> Self {
        let root = Path::new(env!("CARGO_MANIFEST_DIR"));
        let crates = root.join("crates");
        let mut pending = vec![crates.clone()];
        let mut manifests = Vec::new();
        while let Some(path) = pending.pop() {
            if let Ok(manifest) = fs::read_to_string(path.join("Cargo.toml")) {
                let directory = path.strip_prefix(&crates).expect("below crates");
                manifests.push((directory.display().to_string(), manifest));
            }
            if path.is_dir() {
                let entries = fs::read_dir(&path).expect("a readable directory");
                pending.extend(entries.map(|entry| entry.expect("a readable entry").path()));
            }
        }
        Self::parse(manifests, &fs::read_to_string(root.join("Cargo.lock")).expect("a lock file"))
    }

    /// Each manifest comes after its directory.
    pub(crate) fn parse(
        manifests: impl IntoIterator<Item = (String, String)>,
        lock_file: &str,
    ) -> Self {
        let mut dependencies = BTreeMap::<String, Vec<String>>::new();
        for entry in lock_file.split("[[package]]").skip(1) {
            let listed = entry.lines().filter_map(|line| line.strip_prefix(" \"")).map(first_name);
            let listed = listed.filter(|package| package != WEB_ONLY);
            dependencies.entry(package_name(entry)).or_default().extend(listed);
        }
        // For the workspace's own crates, the lock file also lists dev-dependencies.
        let mut packages = BTreeMap::new();
        for (directory, manifest) in manifests {
            dependencies.insert(package_name(&manifest), declared_dependencies(&manifest));
            packages.insert(directory, package_name(&manifest));
        }
        Self { packages, dependencies }
    }

    pub(crate) fn directories(&self) -> impl Iterator<Item = &str> {
        self.packages.keys().map(String::as_str)
    }

    pub(crate) fn directory_of(&self, package: &str) -> Option<&str> {
        self.directories().find(|directory| self.packages[*directory] == package)
    }

    /// The packages that a crate depends on directly.
    pub(crate) fn dependencies(&self, directory: &str) -> &[String] {
        &self.dependencies[&self.packages[directory]]
    }

    /// Every package that a crate reaches, with a shortest chain of dependencies that leads to it.
    pub(crate) fn reachable(&self, directory: &str) -> BTreeMap<&str, String> {
        let direct = self.dependencies(directory).iter();
        let mut pending: VecDeque<_> = direct.map(|package| (package, package.clone())).collect();
        let mut chains = BTreeMap::new();
        while let Some((package, chain)) = pending.pop_front() {
            if !chains.contains_key(package.as_str()) {
                let next = self.dependencies.get(package).into_iter().flatten();
                pending.extend(next.map(|other| (other, format!("{chain} -> {other}"))));
                chains.insert(package.as_str(), chain);
            }
        }
        chains
    }
}

fn package_name(text: &str) -> String {
    first_name(text.lines().find_map(|line| line.strip_prefix("name = \"")).expect("a name"))
}

/// The package name with which the text begins, or an empty one.
fn first_name(text: &str) -> String {
    text.chars().take_while(|letter| letter.is_alphanumeric() || "-_".contains(*letter)).collect()
}

/// The dependencies for all targets, and those of the build script.
fn declared_dependencies(manifest: &str) -> Vec<String> {
    let mut names = Vec::new();
    let mut is_in_list = false;
    for line in manifest.lines() {
        if line.starts_with('[') {
            let is_dev = line.contains("dev-dependencies");
            is_in_list = !is_dev && line.ends_with("dependencies]");
            if !is_dev && let Some((_, name)) = line.split_once("dependencies.") {
                names.push(first_name(name));
            }
        } else if is_in_list && !first_name(line).is_empty() {
            names.push(first_name(line));
        }
    }
    names
}
