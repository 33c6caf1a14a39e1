//! Reads a project's files and combines them into one tree: `-f`, `extends` and `include`.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use flocker_base::Private;

use super::diagnostics::Log;
use super::section::{self, Section};
use super::substitution::Substitution;
use super::{Variables, dotenv, merge, normalize};
use crate::error::Problem;
use crate::yaml::{self, Node, Value};
use crate::{ManifestError, interpolate, read};

/// Most files that one project reads, environment files included.
const MAX_FILES: usize = 256;
/// Longest chain of `extends`, and deepest nesting of `include`.
const MAX_DEPTH: usize = 16;
/// Most bytes that variables, `extends` and `env_file` add to a project.
const MAX_EXPANSION: usize = 32 * 1024 * 1024;
/// What a node counts for in that limit, beside its text.
const NODE_BYTES: usize = 64;

/// The files of one run.
pub(super) struct Files<'a> {
    pub(super) log: &'a mut Log,
    working_directory: &'a Path,
    /// Each file's text and the offset of its positions; `None` if it is not valid text.
    texts: BTreeMap<PathBuf, Option<(String, usize)>>,
    /// The files whose `include` is being followed.
    including: Vec<PathBuf>,
    expansion: usize,
    unset: BTreeSet<String>,
}

impl<'a> Files<'a> {
    pub(super) fn new(working_directory: &'a Path, log: &'a mut Log) -> Self {
        let (texts, unset) = (BTreeMap::new(), BTreeSet::new());
        Self { log, working_directory, texts, including: Vec::new(), expansion: 0, unset }
    }

    /// The files that have been read.
    pub(super) fn paths(&self) -> impl Iterator<Item = PathBuf> {
        self.texts.keys().cloned()
    }

    /// A file's text and the offset of its positions; `None` after an error.
    pub(super) fn text(&mut self, path: &Path) -> Result<Option<(String, usize)>, ManifestError> {
        let is_stdin = path == Path::new("-");
        let full = if is_stdin { path.to_owned() } else { self.working_directory.join(path) };
        if let Some(text) = self.texts.get(&full) {
            return Ok(text.clone());
        }
        if self.texts.len() >= MAX_FILES {
            let what = format!("the project has more than {MAX_FILES} files");
            self.log.refuse(0, "", what, "split it into several projects");
            return Ok(None);
        }
        let short = full.strip_prefix(self.working_directory).unwrap_or(&full);
        let shown = if path.is_relative() || short == Path::new("") { path } else { short };
        let (name, bytes) = crate::bytes_of(&full).map_err(|error| match error {
            ManifestError::Missing(_) => ManifestError::Missing(shown.to_owned()),
            ManifestError::Unreadable { source, .. } => {
                ManifestError::Unreadable { path: shown.to_owned(), source }
            }
            other => other,
        })?;
        let offset = self.log.add_file(if is_stdin { name } else { shown.display().to_string() });
        let text = crate::text_of(&bytes).map_err(|it| Problem { line: it.line + offset, ..it });
        let text = self.log.check(text).map(|text| (text.to_owned(), offset));
        self.texts.insert(full, text.clone());
        Ok(text)
    }

    /// The trees of a Compose file's documents, as written; `None` after an error.
    pub(super) fn parse(&mut self, path: &Path) -> Result<Option<Vec<Node>>, ManifestError> {
        let Some((text, offset)) = self.text(path)? else { return Ok(None) };
        if let Some(index) = text.lines().position(|line| line.contains('\u{a0}')) {
            let what =
                "this line has a no-break space (U+00A0), which YAML does not read as a space";
            let hint = "replace those in the file with ordinary spaces";
            self.log.suspect(Problem::new(offset + index + 1, "", what).hint(hint));
        }
        let trees = yaml::parse_mergeable(&text);
        let trees = trees.map_err(|problem| Problem { line: problem.line + offset, ..problem });
        let Some(mut trees) = self.log.check(trees) else { return Ok(None) };
        trees.iter_mut().for_each(|tree| shift(tree, offset));
        Ok(trees.iter().all(|tree| self.spend(tree.line, weight(tree))).then_some(trees))
    }

    /// The variables of `env_files`, or else of the directory's `.env`, overridden by `outer`.
    pub(super) fn variables(
        &mut self,
        env_files: &[PathBuf],
        directory: &Path,
        outer: &Variables,
    ) -> Result<Variables, ManifestError> {
        let default =
            Some(directory.join(".env")).filter(|it| env_files.is_empty() && it.is_file());
        let mut found = Variables::new();
        for path in env_files.iter().chain(&default) {
            if let Some((text, offset)) = self.text(path)? {
                let lookup = |name: &str| outer.get(name).cloned();
                dotenv::read((&text, offset), false, &lookup, &mut found, self.log);
            }
        }
        found.extend(outer.clone());
        Ok(found)
    }

    /// Counts bytes against [`MAX_EXPANSION`], and tells whether they fit.
    pub(super) fn spend(&mut self, line: usize, bytes: usize) -> bool {
        let fitted = self.expansion <= MAX_EXPANSION;
        self.expansion = self.expansion.saturating_add(bytes);
        if fitted && self.expansion > MAX_EXPANSION {
            let what = format!("the project is larger than {MAX_EXPANSION} bytes when expanded");
            self.log.refuse(line, "", what, "split it into several projects");
        }
        self.expansion <= MAX_EXPANSION
    }

    /// Resolves each tree and merges them in order. Paths are relative to `directory`.
    pub(super) fn combine(
        &mut self,
        trees: Vec<Node>,
        directory: &Path,
        variables: &Variables,
    ) -> Option<Node> {
        let mut combined: Option<Node> = None;
        for mut tree in trees {
            self.prepare(&mut tree, directory, variables)?;
            if let Some(include) = tree.remove("include") {
                for item in self.log.check(read::list(include.value, "include")).unwrap_or_default()
                {
                    tree = merge::onto_included(self.include(item, directory, variables)?, tree);
                }
            }
            self.extend_services(&mut tree, directory, variables);
            match &mut combined {
                Some(base) => merge::merge(base, tree, &mut Vec::new()),
                None => combined = Some(tree),
            }
        }
        combined.iter_mut().for_each(merge::finish);
        combined.filter(|_| self.expansion <= MAX_EXPANSION)
    }

    /// Interpolates and normalizes one file's tree.
    fn prepare(&mut self, tree: &mut Node, directory: &Path, variables: &Variables) -> Option<()> {
        if !matches!(tree.value, Value::Map(_)) {
            let what = format!("expected a mapping, not {}", tree.value.kind());
            self.log.refuse(tree.line, "", what, "begin the file with 'services:'");
            return None;
        }
        let mut failed = Vec::new();
        self.interpolate(tree, "", variables, &mut failed);
        self.log.mute(failed);
        // Values stop being copied once they are over the limit, which the tree's weight then reports.
        let copied = std::cell::Cell::new(0);
        normalize::file(tree, directory, &|name| {
            let value = variables.get(name).filter(|_| copied.get() <= MAX_EXPANSION)?;
            copied.set(copied.get() + value.len());
            Some(value.clone())
        });
        self.spend(tree.line, weight(tree)).then_some(())
    }

    fn interpolate(
        &mut self,
        node: &mut Node,
        path: &str,
        all: &Variables,
        failed: &mut Vec<usize>,
    ) {
        let line = node.line;
        match &mut node.value {
            Value::Scalar(text) if text.contains('$') && self.expansion <= MAX_EXPANSION => {
                let used = RefCell::new(BTreeMap::<&String, &String>::new());
                let lookup = |name: &str| {
                    let (name, value) = all.get_key_value(name)?;
                    used.borrow_mut().insert(name, value);
                    Some(value.clone())
                };
                match interpolate::lenient(text, &lookup) {
                    Ok((value, unset)) => {
                        self.spend(line, value.len());
                        let result = Private::new(value.clone());
                        let written = std::mem::replace(text, value);
                        let mut variables = Vec::new();
                        // A value that is not in the result, as in `${A:+b}`, needs no copy.
                        for (name, value) in used.take() {
                            if !value.is_empty() && text.contains(value.as_str()) {
                                variables.push((name.clone(), Private::new(value.clone())));
                            }
                        }
                        if !variables.is_empty() {
                            let path = path.to_owned();
                            self.log.substituted(Substitution {
                                position: line,
                                path,
                                written,
                                result,
                                variables,
                            });
                        }
                        for name in unset.into_iter().filter(|it| self.unset.insert(it.clone())) {
                            let what =
                                format!("the variable {name} is not set, and is treated as empty");
                            let hint = format!("set it in .env, or write '${{{name}:-default}}'");
                            self.log.warn(Problem::new(line, path, what).hint(hint));
                        }
                    }
                    Err((what, hint)) => {
                        self.log.refuse(line, path, what, &hint);
                        failed.push(line);
                    }
                }
            }
            Value::Null | Value::Scalar(_) => {}
            Value::List(items) => {
                for (index, item) in items.iter_mut().enumerate() {
                    self.interpolate(item, &format!("{path}[{index}]"), all, failed);
                }
            }
            Value::Map(entries) => {
                for entry in entries {
                    let path = read::below(path, &read::shown(&entry.key));
                    self.interpolate(&mut entry.value, &path, all, failed);
                }
            }
        }
    }

    /// The result of reading a file that another one names at `line`.
    pub(super) fn referenced<T>(
        &mut self,
        result: Result<T, ManifestError>,
        line: usize,
        path: &str,
    ) -> Option<T> {
        result.map_err(|it| self.log.refuse(line, path, it.to_string(), "check the path")).ok()
    }

    fn extend_services(&mut self, tree: &mut Node, directory: &Path, variables: &Variables) {
        let Some(services) = tree.get_mut("services") else { return };
        let written = services.clone();
        for entry in services.entries_mut() {
            let path = format!("services.{}.extends", read::shown(&entry.key));
            let scope = Extends { services: &written, directory, variables, path: &path, depth: 0 };
            if self.extend(&mut entry.value, scope).is_none() {
                // What the service now lacks follows from the error above.
                self.log.mute(vec![entry.line]);
            }
        }
    }

    /// Merges a service onto the one that it extends.
    fn extend(&mut self, service: &mut Node, scope: Extends<'_>) -> Option<()> {
        let Some(extends) = service.remove("extends") else { return Some(()) };
        let (line, path) = (extends.line, scope.path);
        if scope.depth >= MAX_DEPTH {
            let what = format!("services extend each other in a cycle, or over {MAX_DEPTH} levels");
            self.log.refuse(line, path, what, "remove one 'extends'");
            return None;
        }
        let mut fields =
            Section::open(section::long_form(extends.value, "service"), path, self.log);
        let name = fields.required("service", self.log);
        let file = fields.text("file", self.log).map(|file| scope.directory.join(file));
        fields.finish(self.log);
        let (name, other) = (name?, file.as_deref().map(|file| self.parse(file)));
        let directory = file.as_deref().and_then(Path::parent).unwrap_or(scope.directory);
        let other = match other {
            Some(parsed) => {
                let mut tree = Node { line, value: Value::Null };
                for mut document in self.referenced(parsed, line, path)?? {
                    self.prepare(&mut document, directory, scope.variables)?;
                    merge::merge(&mut tree, document, &mut Vec::new());
                }
                Some(tree.remove("services").map_or(tree, |entry| entry.value))
            }
            None => None,
        };
        let services = other.as_ref().unwrap_or(scope.services);
        let Some(base) = services.get(&name) else {
            self.log.error(section::undefined("service", &name, services, (line, path)));
            return None;
        };
        self.spend(line, weight(base)).then_some(())?;
        let mut base = base.clone();
        self.extend(&mut base, Extends { services, directory, depth: scope.depth + 1, ..scope })?;
        merge::finish(&mut base);
        let own = std::mem::replace(service, base);
        merge::merge(service, own, &mut vec!["services".to_owned(), name]);
        Some(())
    }

    /// Loads one item of `include` as a project of its own.
    fn include(&mut self, item: Node, directory: &Path, outer: &Variables) -> Option<Node> {
        let line = item.line;
        let mut fields = Section::open(section::long_form(item, "path"), "include", self.log);
        let mut paths = |key| -> Vec<PathBuf> {
            let written = fields.texts(key, self.log);
            written.iter().map(|path| normalize::clean(&directory.join(path))).collect()
        };
        let (files, env_files, own) =
            (paths("path"), paths("env_file"), paths("project_directory"));
        fields.finish(self.log);
        let Some(first) = files.first() else {
            self.log.refuse(line, "include", "'path' is missing", "specify the file to include");
            return None;
        };
        if self.including.contains(first) || self.including.len() >= MAX_DEPTH {
            let what = format!("files include each other in a cycle, or over {MAX_DEPTH} levels");
            self.log.refuse(line, "include", what, "remove one 'include'");
            return None;
        }
        let directory = own.first().map(PathBuf::as_path).or(first.parent())?;
        let mut trees = Vec::new();
        for file in &files {
            let parsed = self.parse(file);
            trees.extend(self.referenced(parsed, line, "include")??);
        }
        let variables = self.variables(&env_files, directory, outer);
        let variables = self.referenced(variables, line, "include")?;
        self.including.push(first.clone());
        let tree = self.combine(trees, directory, &variables);
        self.including.pop();
        tree
    }
}

/// Where an `extends` is resolved.
#[derive(Clone, Copy)]
struct Extends<'a> {
    services: &'a Node,
    directory: &'a Path,
    variables: &'a Variables,
    path: &'a str,
    depth: usize,
}

fn weight(node: &Node) -> usize {
    let (nodes, text, _) = yaml::size(node);
    nodes * NODE_BYTES + text
}

/// Turns lines into positions.
fn shift(node: &mut Node, offset: usize) {
    node.line += offset;
    if let Value::List(items) = &mut node.value {
        items.iter_mut().for_each(|item| shift(item, offset));
    }
    for entry in node.entries_mut() {
        entry.line += offset;
        shift(&mut entry.value, offset);
    }
}
