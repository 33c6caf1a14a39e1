//! Decides which nodes may run a service that reads host paths. Pure.
//!
//! Docker puts an empty directory in place of a path that its node lacks. So once any node has had files at a path,
//! the service runs only where there are files. A path that every node has, or that none ever had, restricts nothing.

use std::collections::BTreeMap;

use flocker_base::StoreId;
use serde::{Deserialize, Serialize};

use super::{Content, Survey};

/// What a node has at a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    pub content: Content,
    /// Whether it has had files there since the service was created.
    pub had_files: bool,
    /// Whether the directory became empty while the service ran there, as an inbox does. It is still the right one.
    pub is_emptied: bool,
}

impl Report {
    /// The report that follows `earlier`.
    #[must_use]
    pub fn after(earlier: Option<&Self>, content: Content, is_running: bool) -> Self {
        let had_files = content == Content::Files || earlier.is_some_and(|report| report.had_files);
        let was_in_use =
            |report: &Self| report.is_emptied || (is_running && report.content == Content::Files);
        let is_emptied = content == Content::Empty && earlier.is_some_and(was_in_use);
        Self { content, had_files, is_emptied }
    }

    /// What is left of the report of a node that has been removed.
    #[must_use]
    pub const fn removed(self) -> Self {
        Self { content: Content::Missing, had_files: self.had_files, is_emptied: false }
    }
}

/// What is known of the paths that one service reads.
#[derive(Clone, Debug, Default)]
pub struct Reports {
    /// The last report of each node, by path. That of a node that is down still counts.
    pub paths: BTreeMap<String, BTreeMap<StoreId, Report>>,
    /// A global service, such as a log collector, means each node's own files. It runs wherever one path has any.
    pub is_global: bool,
}

impl Reports {
    /// What a survey has found at these paths.
    pub fn of(survey: &Survey, paths: &[String], is_global: bool) -> Self {
        let of_path = |path: &String| {
            let found = survey.0.get(path)?.iter();
            let reports =
                found.map(|(node, content)| (*node, Report::after(None, *content, false)));
            Some((path.clone(), reports.collect()))
        };
        Self { paths: paths.iter().filter_map(of_path).collect(), is_global }
    }

    /// A path at which the node is not known to have the files that the service needs.
    pub fn missing_on(&self, node: StoreId) -> Option<&str> {
        let found = self.paths.iter().find(|(_, all)| !Need::of(all).is_met_by(all.get(&node)));
        found.filter(|_| !self.is_exempt(node)).map(|(path, _)| path.as_str())
    }

    /// The nodes that have reported a lack, each with one such path.
    pub fn lacking(&self) -> BTreeMap<StoreId, String> {
        let mut lacking = BTreeMap::new();
        for (path, all) in self.paths.iter().rev() {
            let need = Need::of(all);
            let nodes = all.iter().filter(|(_, report)| !need.is_met_by(Some(report)));
            lacking.extend(nodes.map(|(node, _)| (*node, path.clone())));
        }
        lacking.retain(|node, _| !self.is_exempt(*node));
        lacking
    }

    /// The nodes that have had files at a path.
    pub fn holders(&self, path: &str) -> impl Iterator<Item = StoreId> {
        let all = self.paths.get(path).into_iter().flatten();
        all.filter(|(_, report)| report.had_files).map(|(node, _)| *node)
    }

    fn is_exempt(&self, node: StoreId) -> bool {
        self.is_global && self.paths.values().any(|all| Need::Files.is_met_by(all.get(&node)))
    }
}

/// What a node must have at one path.
#[derive(Clone, Copy)]
enum Need {
    Nothing,
    Files,
    /// The directory in which there were files. An inbox is empty at times.
    SameDirectory,
}

impl Need {
    fn of(all: &BTreeMap<StoreId, Report>) -> Self {
        if all.values().any(|report| report.content == Content::Files) {
            Self::Files
        } else if all.values().any(|report| report.had_files) {
            Self::SameDirectory
        } else {
            Self::Nothing
        }
    }

    fn is_met_by(self, report: Option<&Report>) -> bool {
        match self {
            Self::Nothing => true,
            Self::Files => {
                report.is_some_and(|own| own.content == Content::Files || own.is_emptied)
            }
            Self::SameDirectory => {
                report.is_some_and(|own| own.had_files && own.content == Content::Empty)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Content::{Empty, Files, Missing};
    use super::*;
    use crate::testing::store;

    #[test]
    fn a_node_lacks_a_path_only_if_files_are_or_were_elsewhere() {
        // What each of two nodes has had at the path, in order.
        let cases: [(&str, [&[Content]; 2], &[u8], bool); 7] = [
            ("on every node", [&[Files], &[Files]], &[], true),
            ("on no node", [&[Missing], &[Empty]], &[], false),
            ("on one node", [&[Files], &[Missing]], &[1], true),
            ("a bare mount point", [&[Files], &[Files, Empty]], &[1], true),
            ("an inbox that is empty now", [&[Files, Empty], &[Empty]], &[1], true),
            ("a disk that is gone", [&[Files, Missing], &[Missing]], &[0, 1], true),
            ("copied to another node", [&[Files, Missing], &[Missing, Files]], &[0], true),
        ];
        for (case, histories, lacking, is_needed) in cases {
            let last = |history: &[Content]| {
                let step = |earlier: Option<Report>, content: &Content| {
                    Some(Report::after(earlier.as_ref(), *content, false))
                };
                history.iter().fold(None, step).expect("a report")
            };
            let all = (0..).map(store).zip(histories.map(last)).collect();
            let reports = Reports { paths: [("/films".to_owned(), all)].into(), is_global: false };
            let expected: Vec<_> = lacking.iter().copied().map(store).collect();
            assert_eq!(Vec::from_iter(reports.lacking().into_keys()), expected, "{case}");
            assert_eq!(reports.missing_on(store(9)).is_some(), is_needed, "{case}: a silent node");
        }
    }

    fn reports(paths: &[(&str, [Report; 2])], is_global: bool) -> Reports {
        let of_path = |(path, all): &(&str, [Report; 2])| {
            ((*path).to_owned(), (0..).map(store).zip(*all).collect())
        };
        Reports { paths: paths.iter().map(of_path).collect(), is_global }
    }

    #[test]
    fn an_inbox_that_is_emptied_under_its_service_stays_the_right_directory() {
        let full = Report::after(None, Files, false);
        let emptied = Report::after(Some(&full), Empty, true);
        let later = Report::after(Some(&emptied), Empty, false);
        assert_eq!(reports(&[("/in", [later, full])], false).missing_on(store(0)), None);
        let unmounted = Report::after(Some(&full), Empty, false);
        assert_eq!(reports(&[("/in", [unmounted, full])], false).missing_on(store(0)), Some("/in"));
        assert_eq!(
            reports(&[("/in", [unmounted, full.removed()])], false).missing_on(store(0)),
            None
        );
    }

    #[test]
    fn a_global_service_runs_wherever_one_of_its_paths_has_files() {
        let [full, none] = [Files, Missing].map(|content| Report::after(None, content, false));
        let logs = [("/log", [full, full]), ("/log/nginx", [full, none])];
        assert!(reports(&logs, true).lacking().is_empty());
        assert_eq!(reports(&logs, false).missing_on(store(1)), Some("/log/nginx"));
        assert_eq!(reports(&logs[1..], true).missing_on(store(1)), Some("/log/nginx"));
    }
}
