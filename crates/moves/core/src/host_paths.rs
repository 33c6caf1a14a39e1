//! Decides which nodes have a service's host paths. Pure.

use std::collections::BTreeMap;

use flocker_base::StoreId;
use flocker_model::PlacementRules;
use serde::{Deserialize, Serialize};

use crate::eligibility::Host;

pub mod read_only;

/// What a node has at a path, from least to most.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Content {
    Missing,
    /// A directory without files.
    Empty,
    Files,
}

/// What the nodes that answered have at each path.
#[derive(Clone, Debug, Default)]
pub struct Survey(pub BTreeMap<String, BTreeMap<StoreId, Content>>);

impl Survey {
    /// `None` if the node did not answer.
    pub fn content(&self, path: &str, node: StoreId) -> Option<Content> {
        self.0.get(path)?.get(&node).copied()
    }

    /// The paths at which a node is not known to have files.
    pub fn without_files<'a>(&self, paths: &'a [String], node: StoreId) -> Vec<&'a str> {
        let paths = paths.iter().map(String::as_str);
        paths.filter(|path| self.content(path, node) != Some(Content::Files)).collect()
    }

    /// Whether a node has files at any of the paths.
    pub fn has_files(&self, paths: &[String], node: StoreId) -> bool {
        self.without_files(paths, node).len() < paths.len()
    }

    /// [`Self::best`] among the hosts that can run a container under these constraints.
    pub fn best_hosts<'a>(
        &self,
        paths: &[String],
        hosts: &'a [Host],
        rules: &PlacementRules,
    ) -> Vec<&'a Host> {
        let allowed = hosts.iter().filter(|host| {
            host.candidate.docker && !host.candidate.witness && host.meets(rules).is_ok()
        });
        let best = self.best(paths, allowed.map(Host::store));
        hosts.iter().filter(|host| best.contains(&host.store())).collect()
    }

    /// Those of `nodes` that have files at the most paths, and then the most of the paths at all, in the same
    /// order. Nodes that did not answer are left out.
    pub fn best(&self, paths: &[String], nodes: impl Iterator<Item = StoreId>) -> Vec<StoreId> {
        let rank = |node| {
            let all: Vec<Content> =
                paths.iter().map(|path| self.content(path, node)).collect::<Option<_>>()?;
            let count = |least| all.iter().filter(|content| **content >= least).count();
            Some(((count(Content::Files), count(Content::Empty)), node))
        };
        let ranked: Vec<_> = nodes.filter_map(rank).collect();
        let best = ranked.iter().map(|(rank, _)| *rank).max();
        ranked.into_iter().filter(|(rank, _)| Some(*rank) == best).map(|(_, node)| node).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::Content::{Empty, Files, Missing};
    use super::*;
    use crate::testing::store;

    #[test]
    fn files_count_before_directories_and_silent_nodes_do_not_count() {
        let paths = ["/a".to_owned(), "/b".to_owned()];
        for (nodes, expected) in [
            (&[[Missing, Missing], [Missing, Missing]][..], &[0, 1][..]),
            (&[[Missing, Missing], [Empty, Missing]], &[1]),
            (&[[Empty, Empty], [Files, Missing]], &[1]),
            (&[[Files, Empty], [Files, Missing], [Empty, Files]], &[0, 2]),
            (&[], &[]),
        ] {
            let mut survey = Survey::default();
            for (node, contents) in (0..).zip(nodes) {
                for (path, content) in paths.iter().zip(contents) {
                    survey.0.entry(path.clone()).or_default().insert(store(node), *content);
                }
            }
            let expected: Vec<_> = expected.iter().copied().map(store).collect();
            assert_eq!(survey.best(&paths, (0..4).map(store)), expected, "{nodes:?}");
        }
    }
}
