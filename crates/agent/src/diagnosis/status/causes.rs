//! Groups what is wrong into problems: each is one cause with its effects. Pure.

use std::collections::BTreeMap;

use flocker_api::{Problem, ProblemId, Severity};
use flocker_base::Name;
use flocker_documents::finding::{Finding, Kind, Plural};

/// The most volumes that one effect names.
const MAX_NAMED: usize = 5;
/// The longest chain of causes that is followed.
const MAX_DEPTH: usize = 32;

/// A root cause with its effects.
#[derive(Clone, Debug)]
pub struct Group {
    /// As severe as its worst effect.
    pub cause: Finding,
    pub effects: Vec<Finding>,
}

impl Group {
    /// What an alert says of the effects.
    pub fn summaries(&self) -> Vec<String> {
        let summary =
            |same: &Vec<&Finding>| plural(same).unwrap_or_else(|| same[0].summary.clone());
        self.merged_effects().iter().map(summary).collect()
    }

    /// The effects, with those that differ only in their volume together.
    fn merged_effects(&self) -> Vec<Vec<&Finding>> {
        let mut merged: Vec<Vec<&Finding>> = Vec::new();
        let mut places = BTreeMap::new();
        for effect in &self.effects {
            let place =
                effect.plural.as_ref().map(|plural| *places.entry(plural).or_insert(merged.len()));
            match place.and_then(|place| merged.get_mut(place)) {
                Some(same) => same.push(effect),
                None => merged.push(vec![effect]),
            }
        }
        merged
    }
}

/// The problems, critical ones first.
pub fn group(mut findings: Vec<Finding>) -> Vec<Group> {
    caution_before_force(&mut findings);
    let places: BTreeMap<&ProblemId, usize> =
        findings.iter().enumerate().rev().map(|(at, one)| (&one.id, at)).collect();
    let cause = |at: &usize| findings[*at].causes.iter().find_map(|id| places.get(id).copied());
    let mut groups: BTreeMap<usize, Vec<&Finding>> = BTreeMap::new();
    for (at, finding) in findings.iter().enumerate() {
        let mut chain = std::iter::successors(Some(at), cause).take(MAX_DEPTH);
        let root = chain.find(|link| cause(link).is_none()).unwrap_or(at);
        groups.entry(root).or_default().extend((root != at).then_some(finding));
    }
    let group = |(root, mut effects): (usize, Vec<&Finding>)| {
        let mut cause = findings[root].clone();
        effects.sort_by_key(|effect| effect.severity == Severity::Warning);
        if effects.iter().any(|effect| effect.severity == Severity::Critical) {
            cause.severity = Severity::Critical;
        }
        Group { cause, effects: effects.into_iter().cloned().collect() }
    };
    let mut groups: Vec<Group> = groups.into_iter().map(group).collect();
    groups.sort_by_key(|group| group.cause.severity == Severity::Warning);
    groups
}

/// The problems as the status lists them.
pub fn entries(groups: &[Group]) -> Vec<Problem> {
    let entry = |same: &[&Finding], cause: Option<&ProblemId>| {
        let mut problem = Problem::new(same[0].id.clone(), cause.cloned(), same[0].entry());
        problem.subjects = same.iter().map(|finding| finding.id.subject.clone()).collect();
        problem.entry.text = plural(same).unwrap_or(problem.entry.text);
        problem
    };
    let is_same = |one: &Group, next: &Group| match (&one.cause.plural, &next.cause.plural) {
        (Some(Plural::Cause(one, _)), Some(Plural::Cause(next, _))) => one == next,
        _ => false,
    };
    let mut entries = Vec::new();
    for same in groups.chunk_by(is_same) {
        entries.push(entry(&Vec::from_iter(same.iter().map(|group| &group.cause)), None));
        for group in same {
            let effects = group.merged_effects();
            entries.extend(effects.iter().map(|same| entry(same, Some(&group.cause.id))));
        }
    }
    entries
}

/// One sentence for the findings of several volumes.
fn plural(same: &[&Finding]) -> Option<String> {
    let [first, _, ..] = same else { return None };
    let mut volumes: Vec<_> =
        same.iter().map(|one| one.id.subject.volume.as_ref().map(Name::as_str)).collect();
    volumes.sort_unstable();
    let names = volumes.iter().take(MAX_NAMED).map(|name| name.unwrap_or("the definitions"));
    let mut names = Vec::from_iter(names).join(", ");
    names.extend((same.len() > MAX_NAMED).then(|| format!(" and {} more", same.len() - MAX_NAMED)));
    Some(match first.plural.as_ref()? {
        Plural::Effect(predicate) => format!("volumes {names} {predicate}"),
        Plural::Cause(before, _) => {
            let reason = same.iter().find_map(|one| match &one.plural {
                Some(Plural::Cause(_, after)) if !after.is_empty() => Some(after.as_str()),
                _ => None,
            });
            format!("{before} {names}{}", reason.unwrap_or_default())
        }
    })
}

/// A node cannot tell dead peers from a partition, in which the other side may be serving. So a
/// forced promotion is never the first step: all of them are listed together, after a caution.
fn caution_before_force(findings: &mut Vec<Finding>) {
    let Some(first) = findings.iter().position(|one| one.is_forced) else { return };
    let causes = findings[first].causes.clone();
    findings.iter_mut().filter(|one| one.is_forced).for_each(|one| one.causes.clone_from(&causes));
    let text = "too few voters are reachable from here. This node may be cut off while the others \
                keep serving: run 'flocker status' on one of them. Force a promotion only if they \
                are powered off and cannot be started, or there will be two masters";
    let caution = Finding::critical(Kind::NoQuorum.of_cluster(), text.to_owned());
    findings.insert(first, caution.command("flocker node ls".to_owned()).caused_by(causes));
}

#[cfg(test)]
mod tests {
    use flocker_api::Liveness;
    use flocker_base::VolumeId;

    use super::*;
    use crate::diagnosis::status::tests::{sources, store};
    use crate::diagnosis::status::{Sources, build};

    fn name(text: &str) -> Name {
        text.parse().unwrap()
    }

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
    fn a_node_that_reaches_no_other_suggests_seeds_before_anything_forced() {
        let mut sources = sources();
        let me = sources.me;
        sources.reports.retain(|node, _| *node == me);
        for node in sources.nodes.iter_mut().filter(|node| node.store != me) {
            node.liveness = Liveness::Unknown;
        }
        let texts = texts(&sources);
        assert!(texts[0].contains("'seeds = ADDRESS'"), "{texts:?}");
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
            Finding::warning(Kind::Unknown.of_item(own), own.to_owned())
                .caused_by([Kind::Unknown.of_item(cause)])
        };
        let found = group(
            [("c", "b"), ("b", "a"), ("a", "absent"), ("x", "y"), ("y", "x")].map(link).into(),
        );
        let found: Vec<_> =
            found.iter().map(|one| (one.cause.text.as_str(), one.effects.len())).collect();
        assert_eq!(found, [("a", 2), ("x", 0), ("y", 0)]);
    }

    #[test]
    fn an_entry_for_several_volumes_has_a_reason_if_any_of_them_has_one() {
        let overdue = |(volume, reason): (&str, &str)| Finding {
            plural: Some(Plural::Cause("overdue for", reason.to_owned())),
            ..Finding::warning(Kind::BackupFailing.of_volume(&name(volume)), String::new())
        };
        let found = entries(&group([("a", ""), ("b", ": denied")].map(overdue).into()));
        assert_eq!(found[0].entry.text, "overdue for a, b: denied");
    }

    #[test]
    fn a_service_that_is_down_between_its_crashes_is_one_problem() {
        let mut sources = sources();
        sources.reports.get_mut(&store(2)).unwrap().instances.clear();
        let (_, mut found) = crate::diagnosis::status::examine(&sources, BTreeMap::new());
        let crashing = Kind::ServiceCrashing.of_service(&sources.services[0].name);
        found.push(Finding::warning(crashing.clone(), String::new()));
        let problem =
            group(found).into_iter().find(|problem| problem.cause.id == crashing).unwrap();
        assert_eq!(problem.effects[0].id.kind, Kind::ServiceDown);
    }
}
