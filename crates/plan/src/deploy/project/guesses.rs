//! Decides which of the clusters that the loader has recognized become ensembles. For each of the others, a warning
//! says why not and what to write. Pure.

use std::collections::{BTreeMap, BTreeSet};

use flocker_base::Name;
use flocker_manifest::recognition::{Doubt, Guess};
use flocker_manifest::{Deployment, ServiceDraft};
use flocker_model::RestartPolicy;

use super::Resolver;
use super::ensembles::{contradiction, listed};
use crate::model::Decode as _;

const OPT_OUT: &str = "'x-flocker: {member-of: false}'";

/// The volumes of its group that a service mounts, each with whether the mount is read-only.
fn mounted(draft: &ServiceDraft) -> impl Iterator<Item = (&Name, bool)> {
    let mounts = draft.engine.options().mounts.iter();
    mounts.filter_map(|mount| Some((mount.part()?.member.as_ref()?, mount.read_only)))
}

/// What to write so that these services share no volume.
pub(super) fn unshare(deployment: &Deployment, members: &[usize]) -> String {
    let drafts = || members.iter().map(|index| &deployment.services[*index]);
    let is_shared =
        |key: &Name| drafts().filter(|own| mounted(own).any(|(other, _)| other == key)).count() > 1;
    let prepares = |other: &&ServiceDraft| {
        let mut awaited = drafts().flat_map(|own| &own.engine.options().depends_on);
        drafts().all(|own| own.name != other.name) && awaited.any(|one| one.service == other.name)
    };
    let written = deployment.services.iter().filter(prepares).find_map(|writer| {
        // A relative path has no definition that could take the key.
        let mut named = mounted(writer).filter(|(key, _)| !key.as_str().starts_with("local-"));
        let (key, _) = named.find(|(key, read_only)| !read_only && is_shared(key))?;
        Some((key, &writer.name))
    });
    match written {
        Some((key, writer)) => format!(
            "if they only read the volume {key}, add 'x-flocker: {{writer: {writer}}}' to it before the first deployment"
        ),
        None => "before the first deployment, add ':ro' to the relative paths that they share, and give each its own volumes".to_owned(),
    }
}

/// The name that one of these services has for its ensemble, or else an unused one.
fn ensemble_name(kind: &str, members: &[usize], names: &[Option<String>]) -> String {
    let given = members.iter().filter_map(|index| names[*index].clone());
    let numbered = (2..names.len() + 2).map(|number| format!("{kind}-{number}"));
    let unused = std::iter::once(kind.to_owned())
        .chain(numbered)
        .filter(|name| names.iter().flatten().all(|taken| taken != name));
    given.chain(unused).next().unwrap_or_default()
}

impl Resolver<'_> {
    /// Adds to `names`, which has the ensemble of each service. The deployment still has the names of the file.
    pub(super) fn add_recognized(&mut self, deployment: &Deployment, names: &mut [Option<String>]) {
        let mut certain: BTreeMap<_, Vec<_>> = BTreeMap::new();
        let mut doubtful = BTreeSet::new();
        let is_eligible = |index: usize, names: &[Option<String>]| {
            !deployment.services[index].engine.options().job && names[index].as_deref() != Some("")
        };
        for (index, draft) in self.request.project.deployment.services.iter().enumerate() {
            let options = draft.engine.options();
            if let Some(doubt) = Guess::of(options).doubt {
                doubtful.insert(doubt);
            } else if let Some(cluster) = options.setup().recognized {
                certain.entry(cluster).or_default().push(index);
            }
        }
        for ((kind, size), mut members) in certain {
            let is_partial = members.len() < size;
            members.retain(|index| is_eligible(*index, names));
            if is_partial || self.size(deployment, &members) > 1 {
                self.accept(deployment, (&kind, &members), is_partial, names);
            }
        }
        for (doubt, kind, services) in doubtful {
            let is_listed = |index: &usize| {
                services.contains(&deployment.services[*index].name) && is_eligible(*index, names)
            };
            let members: Vec<_> = (0..names.len()).filter(is_listed).collect();
            if members.iter().any(|index| names[*index].is_none())
                && self.size(deployment, &members) > 1
            {
                let name = ensemble_name(&kind, &members, names);
                self.warnings.push(advice(deployment, &members, doubt, &name));
            }
        }
    }

    /// Makes members of those services of a certain cluster that can be.
    fn accept(
        &mut self,
        deployment: &Deployment,
        (kind, all): (&str, &[usize]),
        is_partial: bool,
        names: &mut [Option<String>],
    ) {
        let draft = |index: &usize| &deployment.services[*index];
        let (members, mut without_data): (Vec<usize>, Vec<usize>) =
            all.iter().partition(|index| draft(index).volume.is_some());
        let name = ensemble_name(kind, &members, names);
        let key = format!("'x-flocker: {{member-of: {name}}}'");
        if members.is_empty() || (!is_partial && self.size(deployment, &members) < 2) {
            self.warnings.extend((!without_data.is_empty()).then(|| format!(
                "{} seem to replicate one another, but are not members, so they may share a node and restart together: \
                 there is no volume for {}. Give each a volume for its data and {key}, or else {OPT_OUT}",
                listed(deployment, all),
                listed(deployment, &without_data)
            )));
            return;
        }
        // A script that sets the cluster up has its settings too.
        without_data.retain(|index| draft(index).engine.options().restart != RestartPolicy::Never);
        self.warnings.extend((!without_data.is_empty()).then(|| format!(
            "{} cannot be among the members of {name} without a volume: add one and {key}, or else {OPT_OUT}",
            listed(deployment, &without_data)
        )));
        let undecided: Vec<_> = members.iter().filter(|index| names[**index].is_none()).collect();
        let is_deployed = undecided.iter().any(|index| self.deployed(draft(index)).is_some());
        let obstacle = contradiction(deployment, &members)
            .or_else(|| is_deployed.then(|| format!("they are deployed already; add {key}")));
        match obstacle.filter(|_| !undecided.is_empty()) {
            Some(why) => self.warnings.push(format!(
                "{} seem to replicate one another, but can fail over to an older snapshot: {why}",
                listed(deployment, &members)
            )),
            None => undecided.into_iter().for_each(|index| names[*index] = Some(name.clone())),
        }
    }
}

fn advice(deployment: &Deployment, members: &[usize], doubt: Doubt, name: &str) -> String {
    if doubt == Doubt::Unelected {
        return format!(
            "the instances of {} seem to replicate one another, but are not made members: {doubt}. The primary fails \
             over to a snapshot, which its replicas may be ahead of. Make it a service of its own with \
             'x-flocker: {{member-of: {name}, fixed-primary: true}}', or accept that with {OPT_OUT}",
            listed(deployment, members)
        );
    }
    let volumes: BTreeSet<_> =
        members.iter().filter_map(|index| deployment.services[*index].volume.as_ref()).collect();
    let volume = if volumes.len() < members.len() { "a volume of its own and " } else { "" };
    format!(
        "{} may replicate one another, but are not made members: {doubt}. If they do, give each \
         {volume}'x-flocker: {{member-of: {name}}}', and otherwise {OPT_OUT}",
        listed(deployment, members)
    )
}
