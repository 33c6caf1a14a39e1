//! Where the keys of a project are written, for errors that an agent reports by their paths.

use std::collections::BTreeMap;

use super::diagnostics::Log;
use super::name_of;
use super::translate::Definitions;
use crate::yaml::Node;

/// The levels of keys below a service, volume or secret.
const DEPTH: usize = 2;

/// `FILE:LINE` by the path of a key. Services and volumes go by their names in a [`crate::project::Project`].
#[derive(Clone, Debug, Default)]
pub struct Positions(BTreeMap<String, String>);

impl Positions {
    pub(super) fn of(defined: &Definitions, log: &Log) -> Self {
        let mut all = Self::default();
        let sections = [
            ("services", &defined.services),
            ("volumes", &defined.volumes),
            ("secrets", &defined.secrets),
        ];
        for (section, node) in sections {
            for entry in node.entries() {
                let name = name_of(&entry.key).filter(|_| section != "secrets");
                let name = name.map_or_else(|| entry.key.clone(), |name| name.to_string());
                all.add(format!("{section}.{name}"), (entry.line, &entry.value), DEPTH, log);
            }
        }
        all
    }

    fn add(&mut self, path: String, (position, node): (usize, &Node), depth: usize, log: &Log) {
        for entry in node.entries().iter().filter(|_| depth > 0) {
            self.add(format!("{path}.{}", entry.key), (entry.line, &entry.value), depth - 1, log);
        }
        let (file, line) = log.locate(position);
        self.0.insert(path, format!("{file}:{line}"));
    }

    /// That of a key, or of the nearest one above it that the files have.
    #[must_use]
    pub fn find(&self, path: &str) -> Option<&str> {
        let mut paths = std::iter::successors(Some(path), |path| Some(path.rsplit_once('.')?.0));
        paths.find_map(|path| self.0.get(path)).map(String::as_str)
    }
}
