//! Groups what is wrong into problems: each is one cause with its effects. Pure.

use std::collections::{BTreeMap, HashMap};

use flocker_base::Name;
use serde::{Deserialize, Serialize};

use crate::api::{Attention, Severity};

/// The most volumes that one effect names.
const MAX_NAMED: usize = 5;
/// The longest chain of causes that is followed.
const MAX_DEPTH: usize = 32;

/// What is wrong. It stays the same while the figures and reasons in a text change.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Fault {
    NodeDown(Name),
    DiskFull(Name),
    DockerDown(Name),
    NoMaster(Name),
    Service(Name),
    /// The notifications to this receiver fail.
    Receiver(Name),
    Other(String),
}

impl Fault {
    /// A text's first clause without its figures. A label such as `volume data:` ends no clause.
    fn of_text(text: &str) -> Self {
        // These change their wording, or their list of volumes, while they last.
        match text.splitn(6, ' ').collect::<Vec<_>>()[..] {
            ["job", name, ..] => return Self::Other(format!("job {name}")),
            ["the", "last", "backup", ..] | [_, _, "no", "recent", "backup", ..] => {
                return Self::Other("backups".to_owned());
            }
            ["checking", "or", "pruning", ..] => return Self::Other("backup checks".to_owned()),
            _ => {}
        }
        let mut kept = Vec::new();
        for (index, word) in text.split(' ').take_while(|word| !word.starts_with('(')).enumerate() {
            let bare = word.trim_end_matches([':', ',', ';']);
            if !bare.starts_with(|first: char| first.is_ascii_digit()) {
                kept.push(bare);
            }
            if index > 1 && bare != word {
                break;
            }
        }
        Self::Other(kept.join(" "))
    }
}

/// One thing that is wrong.
#[derive(Clone, Debug)]
pub(crate) struct Finding {
    pub(crate) entry: Attention,
    pub(crate) fault: Fault,
    /// It is an effect of the first of these that is found too.
    pub(crate) causes: Vec<Fault>,
    /// Its volume, and what is said of several volumes with this effect.
    plural: Option<(Name, String)>,
}

impl From<Attention> for Finding {
    fn from(entry: Attention) -> Self {
        Self { fault: Fault::of_text(&entry.text), entry, causes: Vec::new(), plural: None }
    }
}

impl Finding {
    pub(crate) fn warning(text: String) -> Self {
        Attention { severity: Severity::Warning, text, command: None }.into()
    }

    pub(crate) fn critical(text: String) -> Self {
        Attention { severity: Severity::Critical, text, command: None }.into()
    }

    pub(crate) fn command(mut self, command: impl Into<Option<String>>) -> Self {
        self.entry.command = command.into();
        self
    }

    pub(crate) fn fault(self, fault: Fault) -> Self {
        Self { fault, ..self }
    }

    pub(crate) fn caused_by(mut self, causes: impl IntoIterator<Item = Fault>) -> Self {
        self.causes.extend(causes);
        self
    }

    pub(super) fn plural(self, volume: &Name, predicate: String) -> Self {
        Self { plural: Some((volume.clone(), predicate)), ..self }
    }

    fn forces(&self) -> bool {
        self.entry.command.as_ref().is_some_and(|command| command.contains(" --force"))
    }
}

/// A cause with its effects.
#[derive(Clone, Debug)]
pub(crate) struct Problem {
    pub(crate) fault: Fault,
    /// As severe as its worst effect.
    pub(crate) entry: Attention,
    pub(crate) effects: Vec<Attention>,
    pub(crate) faults_of_effects: Vec<Fault>,
}

/// The problems, critical ones first.
pub(crate) fn group(mut findings: Vec<Finding>) -> Vec<Problem> {
    caution_before_force(&mut findings);
    let places: HashMap<&Fault, usize> =
        findings.iter().enumerate().rev().map(|(at, one)| (&one.fault, at)).collect();
    let cause =
        |at: &usize| findings[*at].causes.iter().find_map(|fault| places.get(fault).copied());
    let mut groups: BTreeMap<usize, Vec<&Finding>> = BTreeMap::new();
    for (at, finding) in findings.iter().enumerate() {
        let mut chain = std::iter::successors(Some(at), cause).take(MAX_DEPTH);
        let root = chain.find(|link| cause(link).is_none()).unwrap_or(at);
        groups.entry(root).or_default().extend((root != at).then_some(finding));
    }
    let problem = |(root, mut effects): (usize, Vec<&Finding>)| {
        let Finding { mut entry, fault, .. } = findings[root].clone();
        effects.sort_by_key(|effect| effect.entry.severity == Severity::Warning);
        if effects.iter().any(|effect| effect.entry.severity == Severity::Critical) {
            entry.severity = Severity::Critical;
        }
        let faults_of_effects = effects.iter().map(|effect| effect.fault.clone()).collect();
        Problem { fault, entry, effects: merged(&effects), faults_of_effects }
    };
    let mut problems: Vec<Problem> = groups.into_iter().map(problem).collect();
    problems.sort_by_key(|problem| problem.entry.severity == Severity::Warning);
    problems
}

/// The problems as the status lists them.
pub(crate) fn entries(problems: &[Problem]) -> Vec<Attention> {
    let mut entries = Vec::new();
    for problem in problems {
        entries.push(problem.entry.clone());
        entries.extend(problem.effects.iter().cloned().map(Attention::into_effect));
    }
    entries
}

/// One entry for all volumes with the same effect.
fn merged(effects: &[&Finding]) -> Vec<Attention> {
    let mut volumes: HashMap<&str, Vec<&str>> = HashMap::new();
    for (volume, predicate) in effects.iter().filter_map(|effect| effect.plural.as_ref()) {
        volumes.entry(predicate).or_default().push(volume.as_str());
    }
    let entry = |effect: &&Finding| {
        let mut entry = effect.entry.clone();
        let Some((_, predicate)) = &effect.plural else { return Some(entry) };
        let mut names = volumes.remove(predicate.as_str())?;
        names.sort_unstable();
        match names.len() {
            1 => {}
            ..=MAX_NAMED => entry.text = format!("volumes {} {predicate}", names.join(", ")),
            all => {
                entry.text = format!(
                    "volumes {} and {} more {predicate}",
                    names[..MAX_NAMED].join(", "),
                    all - MAX_NAMED
                );
            }
        }
        Some(entry)
    };
    effects.iter().filter_map(entry).collect()
}

/// A node cannot tell dead peers from a partition, in which the other side may be serving. So a
/// forced promotion is never the first step: all of them are listed together, after a caution.
fn caution_before_force(findings: &mut Vec<Finding>) {
    let Some(first) = findings.iter().position(Finding::forces) else { return };
    let causes = findings[first].causes.clone();
    findings.iter_mut().filter(|one| one.forces()).for_each(|one| one.causes.clone_from(&causes));
    let text = "too few voters are reachable from here. This node may be cut off while the others \
                keep serving: run 'flocker status' on one of them. Force a promotion only if they \
                are powered off and cannot be started, or there will be two masters";
    findings.insert(
        first,
        Finding::critical(text.to_owned()).command("flocker node ls".to_owned()).caused_by(causes),
    );
}

#[cfg(test)]
mod tests {
    use flocker_base::VolumeId;

    use super::super::tests::{sources, store};
    use super::super::{Sources, build};
    use super::*;
    use crate::agent::wiring::testing::name;
    use crate::api::Liveness;

    fn texts(sources: &Sources) -> Vec<String> {
        build(sources).attention.into_iter().map(|entry| entry.text).collect()
    }

    #[test]
    fn a_node_that_is_down_is_one_problem_and_its_removal_is_not_advised() {
        let mut sources = sources();
        sources.services.clear();
        sources.nodes[2].liveness = Liveness::Suspected;
        sources.reports.remove(&store(3));
        sources.reports.get_mut(&store(2)).unwrap().copies[0].replicas[1].lag_ms = Some(99_000);
        for number in 1..10 {
            let (id, mut volume) = (VolumeId::from_bytes([number; 16]), sources.volumes[0].clone());
            (volume.0.id, volume.0.name) = (id, name(&format!("v{number}")));
            sources.volumes.push(volume);
            for report in sources.reports.values_mut() {
                report.copies.push(report.copies[0].clone());
                report.copies.last_mut().unwrap().volume = id;
            }
        }
        let volumes = "as a result, volumes data, v1, v2, v3, v4 and 5 more";
        assert_eq!(
            texts(&sources),
            [
                "node us-3 is not responding: start it, or check its network".to_owned(),
                format!(
                    "{volumes} cannot fail over: too few voters are available; bring us-3 back, or add a node"
                ),
                format!("{volumes} have an outdated replica on us-3"),
            ]
        );
    }

    #[test]
    fn an_unrelated_fault_is_a_problem_of_its_own() {
        let mut sources = sources();
        sources.nodes[2].liveness = Liveness::Suspected;
        sources.reports.get_mut(&store(2)).unwrap().instances.clear();
        assert_eq!(build(&sources).problems().count(), 2, "{:?}", texts(&sources));
    }

    #[test]
    fn chains_lead_to_their_first_cause_and_a_cycle_hides_nothing() {
        let link = |(own, cause): (&str, &str)| {
            Finding::warning(own.to_owned()).caused_by([Fault::Other(cause.to_owned())])
        };
        let found = group(
            [("c", "b"), ("b", "a"), ("a", "absent"), ("x", "y"), ("y", "x")].map(link).into(),
        );
        let found: Vec<_> =
            found.iter().map(|one| (one.entry.text.as_str(), one.effects.len())).collect();
        assert_eq!(found, [("a", 2), ("x", 0), ("y", 0)]);
    }

    #[test]
    fn figures_and_reasons_do_not_make_a_new_fault() {
        for (one, other, is_same) in [
            ("the last backup failed for db", "there is no recent backup of cache, db", true),
            ("job x failed: code 1", "job x is behind its schedule", true),
            (
                "volume a: the replica on n1 is 2m behind, more",
                "volume a: the replica on n1 is 2m 3s behind, more",
                true,
            ),
            (
                "volume a: the replica on n1 is 2m behind",
                "volume a: the replica on n2 is 2m behind",
                false,
            ),
            (
                "snapshots of volume a are failing: no room",
                "snapshots of volume a are failing: timeout",
                true,
            ),
            (
                "no certificate for a (next attempt soon): x",
                "no certificate for a (next attempt later): y",
                true,
            ),
        ] {
            assert_eq!(Fault::of_text(one) == Fault::of_text(other), is_same, "{other}");
        }
    }
}
