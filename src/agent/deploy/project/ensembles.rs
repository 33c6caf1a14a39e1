//! Forms a project's ensembles: services that replicate one another, as declared or recognized. Pure.

use std::collections::{BTreeMap, BTreeSet};

use flocker_base::clock::millis;
use flocker_gossip::model::{Failover, ServiceSpec, VolumePolicy};

use super::{Resolver, bad};
use crate::agent::model::Decode as _;
use crate::agent::routing::networks::host_names;
use crate::api::ApiError;
use crate::manifest::policy::NEVER_MS;
use crate::manifest::recognition::needs_majority;
use crate::manifest::{Deployment, ServiceDraft};

/// A member's snapshots only shorten its moves and replace it, so they are rare.
const SNAPSHOT_EVERY_MS: u64 = 300_000;

fn listed(deployment: &Deployment, members: &[usize]) -> String {
    Vec::from_iter(members.iter().map(|it| deployment.services[*it].name.as_str())).join(", ")
}

/// Why these services cannot be members.
fn contradiction(deployment: &Deployment, members: &[usize]) -> Option<String> {
    let (mut volumes, mut primaries) = (BTreeSet::new(), BTreeSet::new());
    for ServiceDraft { name, volume, engine, .. } in
        members.iter().map(|it| &deployment.services[*it])
    {
        let Some(volume) = volume else { return Some(format!("{name} has no volume")) };
        if !volumes.insert(volume) {
            return Some(format!(
                "{name} shares a volume, and so its node, with another of them: before the first deployment, add ':ro' to the relative paths that they share, and give each its own volumes"
            ));
        }
        let failover = deployment
            .volumes
            .iter()
            .find(|it| it.name == *volume)
            .and_then(|it| it.policy.failover);
        if failover.is_some_and(|it| it != Failover::Manual) {
            return Some(format!("the volume of {name} asks for automatic failover"));
        }
        primaries.insert(engine.options().policy().primary.map(|it| it.name));
    }
    (primaries.len() > 1).then(|| "they do not all have the same 'primary' name".to_owned())
}

impl Resolver<'_> {
    fn deployed(&self, draft: &ServiceDraft) -> Option<&ServiceSpec> {
        self.mesh.services(self.record.services.get(&draft.name)?).first().copied()
    }

    /// Returns a note for each ensemble. The deployment still has the names of the file.
    pub(super) fn form_ensembles(
        &mut self,
        deployment: &mut Deployment,
    ) -> Result<Vec<String>, ApiError> {
        // A member stays one until its file says otherwise.
        let declared = |draft: &ServiceDraft| {
            let kept = || self.deployed(draft)?.options().policy().member_of;
            draft.engine.options().policy().member_of.or_else(kept)
        };
        let mut names: Vec<_> = deployment.services.iter().map(declared).collect();
        if self.mesh.old_node.is_none() {
            self.add_recognized(deployment, &mut names);
        }
        let mut ensembles: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (index, name) in names.iter().enumerate() {
            name.as_ref()
                .filter(|it| !it.is_empty())
                .inspect(|it| ensembles.entry(*it).or_default().push(index));
        }
        let notes = ensembles.iter().map(|(name, members)| self.check(deployment, name, members));
        let notes = notes.collect::<Result<_, _>>()?;
        for (index, name) in names.into_iter().enumerate() {
            self.configure(deployment, index, name)?;
        }
        Ok(notes)
    }

    /// The clusters that the loader has recognized, without their services that keep no data.
    fn recognized(
        &self,
        deployment: &Deployment,
        names: &[Option<String>],
    ) -> Vec<(String, Vec<usize>)> {
        let mut clusters: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (index, draft) in self.request.project.deployment.services.iter().enumerate() {
            if let Some(cluster) = draft.engine.options().setup().recognized {
                clusters.entry(cluster).or_default().push(index);
            }
        }
        let with_data = |((name, size), mut members): ((String, usize), Vec<usize>)| {
            let is_partial = members.len() < size;
            members.retain(|index| {
                let draft = &deployment.services[*index];
                draft.volume.is_some()
                    && !draft.engine.options().job
                    && names[*index].as_deref() != Some("")
            });
            (is_partial || self.size(deployment, &members) > 1).then_some((name, members))
        };
        clusters.into_iter().filter_map(with_data).collect()
    }

    /// The number of these services' instances.
    fn size(&self, deployment: &Deployment, members: &[usize]) -> usize {
        let sizes = members.iter().map(|it| self.sets.get(&deployment.services[*it].name));
        sizes.map(|it| usize::from(it.copied().unwrap_or(1))).sum()
    }

    fn add_recognized(&mut self, deployment: &Deployment, names: &mut [Option<String>]) {
        for (kind, members) in self.recognized(deployment, names) {
            let undecided: Vec<_> =
                members.iter().copied().filter(|it| names[*it].is_none()).collect();
            let is_deployed =
                undecided.iter().any(|it| self.deployed(&deployment.services[*it]).is_some());
            let deployed = || {
                is_deployed.then(|| {
                    format!("they are deployed already; add 'x-flocker: {{member-of: {kind}}}'")
                })
            };
            if let Some(why) = contradiction(deployment, &members)
                .or_else(deployed)
                .filter(|_| !undecided.is_empty())
            {
                let all = listed(deployment, &members);
                self.warnings.push(format!("{all} seem to replicate one another, but can fail over to an older snapshot: {why}"));
                continue;
            }
            let numbered = (1..=names.len() + 1)
                .map(|n| if n == 1 { kind.clone() } else { format!("{kind}-{n}") });
            let unused = numbered.filter(|it| names.iter().flatten().all(|taken| taken != it));
            let name = members.iter().filter_map(|it| names[*it].clone()).chain(unused).next();
            undecided.into_iter().for_each(|it| names[it].clone_from(&name));
        }
    }

    fn check(
        &mut self,
        deployment: &Deployment,
        name: &str,
        members: &[usize],
    ) -> Result<String, ApiError> {
        let (all, drafts) =
            (listed(deployment, members), members.iter().map(|it| &deployment.services[*it]));
        if let Some(why) = contradiction(deployment, members) {
            return Err(bad(format!("{all} cannot be members of {name}: {why}"))
                .hint("change that, or set 'x-flocker: {member-of: false}'"));
        }
        let mut taken = self.request.project.endpoints.values().flat_map(host_names);
        let primary = drafts.clone().find_map(|it| it.engine.options().policy().primary);
        if let Some(primary) =
            primary.filter(|primary| taken.any(|it| it.eq_ignore_ascii_case(&primary.name)))
        {
            return Err(bad(format!(
                "a service has the name '{}' of the primary of {name}",
                primary.name
            ))
            .hint("rename one of them"));
        }
        let left_out = self
            .request
            .project
            .disabled_services
            .iter()
            .filter_map(|key| self.record.services.get(key));
        let has_others = left_out
            .flat_map(|service| self.mesh.services(service))
            .any(|other| other.options().ensemble().as_deref() == Some(name));
        let votes = |it: &ServiceDraft| {
            it.engine.container().is_some_and(|own| needs_majority(own, &it.command))
        };
        match self.size(deployment, members) {
            _ if has_others => {}
            ..2 => self.warnings.push(format!("{all} is the only member of {name}, so nothing takes over if its node fails")),
            2 if drafts.clone().all(votes) => self.warnings.push(format!(
                "{name} needs a majority, and loses it while one of its two members is down: add a third"
            )),
            _ => {}
        }
        let is_checked = drafts.filter_map(|it| it.engine.container()).all(|it| it.check.is_some());
        let advice = if is_checked {
            ""
        } else {
            "; add a healthcheck that passes once a member has rejoined"
        };
        Ok(format!(
            "members of {name}: {all}. They stay apart, go down one at a time, and never fail over{advice}"
        ))
    }

    fn configure(
        &self,
        deployment: &mut Deployment,
        index: usize,
        name: Option<String>,
    ) -> Result<(), ApiError> {
        let (draft, is_member) =
            (&mut deployment.services[index], name.as_ref().is_some_and(|it| !it.is_empty()));
        let before = self.deployed(draft).map(|it| it.options().ensemble().is_some());
        let was_plain = self.deployed(draft).and_then(|it| it.options().setup().plain_directory);
        let Some(options) = draft.engine.options_mut() else { return Ok(()) };
        if !is_member && options.policy().primary.is_some() {
            return Err(bad(format!("service {} has 'primary', but is no member", draft.name))
                .hint("add 'member-of' to its 'x-flocker'"));
        }
        options.change_behaviour(|it| {
            it.member_of = name;
            if !is_member && !self.sets.contains_key(&draft.name) {
                (it.update_delay_ms, it.update_parallelism) = (0, None);
            }
        });
        // A primary may come back as a replica, on which its sessions must not continue.
        options.drain.ends_sessions |= is_member;
        // An unchanged file leaves the interval as the operator has set it.
        let is_plain = options
            .setup()
            .plain_directory
            .filter(|it| Some(*it) != was_plain || before != Some(true));
        let volume =
            deployment.volumes.iter_mut().find(|it| Some(&it.name) == draft.volume.as_ref());
        let Some(policy) = volume.map(|it| &mut it.policy) else { return Ok(()) };
        if is_member {
            policy.failover = Some(Failover::Manual);
        } else if before == Some(true) && policy.snapshot_every_ms != Some(NEVER_MS) {
            policy.failover.get_or_insert(Failover::Auto);
        }
        if is_member && before.is_none() {
            policy.remote_replicas.get_or_insert(0);
        }
        if policy.snapshot_every_ms.or(policy.lag_limit_ms).is_some() {
            return Ok(());
        }
        if is_member && is_plain == Some(true) {
            // A snapshot of a plain directory freezes the member, which could start an election.
            policy.snapshot_every_ms = Some(NEVER_MS);
        } else if is_member && (before.is_none() || is_plain.is_some()) {
            (policy.snapshot_every_ms, policy.lag_limit_ms) =
                (Some(SNAPSHOT_EVERY_MS), Some(4 * SNAPSHOT_EVERY_MS));
        } else if !is_member && before == Some(true) {
            let usual = VolumePolicy::for_new_volume();
            (policy.snapshot_every_ms, policy.lag_limit_ms) =
                (Some(millis(usual.snapshot_interval)), Some(millis(usual.lag_limit)));
        }
        Ok(())
    }
}
