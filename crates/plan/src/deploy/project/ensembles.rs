//! Forms a project's ensembles: services that replicate one another, as declared or recognized. Pure.

use std::collections::{BTreeMap, BTreeSet};

use flocker_base::Name;
use flocker_base::clock::millis;
use flocker_documents::ApiError;
use flocker_manifest::policy::{FIXED_PRIMARY, NEVER_MS};
use flocker_manifest::recognition::{Guess, needs_majority};
use flocker_manifest::{Deployment, ServiceDraft};
use flocker_model::{Failover, ServiceSpec, VolumePolicy};

use super::super::bad;
use super::Resolver;
use crate::model::Decode as _;
use crate::networks::host_names;

/// A member's snapshots only shorten its moves and replace it, so they are rare.
const SNAPSHOT_EVERY_MS: u64 = 300_000;

pub(super) fn listed(deployment: &Deployment, members: &[usize]) -> String {
    Vec::from_iter(members.iter().map(|it| deployment.services[*it].name.as_str())).join(", ")
}

/// Why these services cannot be members.
pub(super) fn contradiction(deployment: &Deployment, members: &[usize]) -> Option<String> {
    let (mut volumes, mut primaries) = (BTreeSet::new(), BTreeSet::new());
    for ServiceDraft { name, volume, engine, .. } in
        members.iter().map(|it| &deployment.services[*it])
    {
        let Some(volume) = volume else { return Some(format!("{name} has no volume")) };
        if !volumes.insert(volume) {
            return Some(format!(
                "{name} shares a volume, and so its node, with another of them: {}",
                super::guesses::unshare(deployment, members)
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

/// An older agent would restart a service for the label of its role. Returns warnings.
pub fn drop_roles(deployment: &mut Deployment, old_node: &Name) -> Vec<String> {
    let drop_role = |draft: &mut ServiceDraft| {
        draft.engine.options().fixed_primary()?;
        draft.engine.options_mut()?.set_label(FIXED_PRIMARY, None);
        Some(format!(
            "'fixed-primary' of {} is not stored while node {old_node} runs an older release: deploy again after its upgrade",
            draft.name
        ))
    };
    deployment.services.iter_mut().filter_map(drop_role).collect()
}

impl Resolver<'_> {
    pub(super) fn deployed(&self, draft: &ServiceDraft) -> Option<&ServiceSpec> {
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
        for members in ensembles.values() {
            self.assign_roles(deployment, members)?;
        }
        let notes = ensembles.iter().map(|(name, members)| self.check(deployment, name, members));
        let notes = notes.collect::<Result<_, _>>()?;
        for (index, name) in names.into_iter().enumerate() {
            self.configure(deployment, index, name)?;
        }
        Ok(notes)
    }

    /// The number of these services' instances.
    pub(super) fn size(&self, deployment: &Deployment, members: &[usize]) -> usize {
        let sizes = members.iter().map(|it| self.sets.get(&deployment.services[*it].name));
        sizes.map(|it| usize::from(it.copied().unwrap_or(1))).sum()
    }

    fn is_unelected(&self, index: usize) -> bool {
        Guess::of(self.request.project.deployment.services[index].engine.options()).is_unelected
    }

    /// Labels the fixed primary among these members, as declared or recognized.
    fn assign_roles(&self, deployment: &mut Deployment, members: &[usize]) -> Result<(), ApiError> {
        let label = |index: usize| deployment.services[index].engine.options().fixed_primary();
        let mut primaries = members.to_vec();
        if members.iter().any(|index| label(*index).is_some()) {
            primaries.retain(|index| label(*index) == Some(true));
        } else {
            primaries.retain(|index| {
                let draft = &self.request.project.deployment.services[*index];
                let options = draft.engine.options();
                Guess::of(options).primary.as_ref() == Some(&draft.name)
                    && options.policy().primary.is_none()
            });
            if self.size(deployment, &primaries) > 1 {
                return Ok(());
            }
        }
        if self.size(deployment, &primaries) > 1 {
            let all = listed(deployment, &primaries);
            return Err(bad(format!("{all} would be several fixed primaries of one database"))
                .hint("set 'fixed-primary' on one service, which has one instance"));
        }
        for index in primaries {
            if let Some(options) = deployment.services[index].engine.options_mut() {
                options.set_label(FIXED_PRIMARY, Some(true.to_string()));
            }
        }
        Ok(())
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
        if let Some(fixed) =
            drafts.clone().find(|it| it.engine.options().fixed_primary() == Some(true))
        {
            return Ok(format!(
                "members of {name}: {all}. They stay apart. {0} is a fixed primary: without its node, writes stop until 'flocker service replace {0} --from-replica'",
                fixed.name
            ));
        }
        if members.iter().any(|index| self.is_unelected(*index)) {
            self.warnings.push(format!(
                "nothing seems to elect a primary among the instances of {all}, so writes stop without its node: make it a \
                 service of its own with 'fixed-primary: true', or set 'fixed-primary: false' if they do elect"
            ));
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
        let is_fixed = draft.engine.options().fixed_primary() == Some(true);
        let was_fixed =
            self.deployed(draft).and_then(|it| it.options().fixed_primary()) == Some(true);
        let Some(options) = draft.engine.options_mut() else { return Ok(()) };
        if !is_member && (is_fixed || options.policy().primary.is_some()) {
            let key = if is_fixed { "fixed-primary" } else { "primary" };
            return Err(bad(format!("service {} has '{key}', but is no member", draft.name))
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
        // A fixed primary has the snapshots and replicas of a single container, and so has a new member that may be one.
        let may_be_fixed = is_fixed || (before != Some(true) && self.is_unelected(index));
        let has_rare_snapshots = is_member && !may_be_fixed;
        if has_rare_snapshots && before.is_none() {
            policy.remote_replicas.get_or_insert(0);
        }
        if policy.snapshot_every_ms.or(policy.lag_limit_ms).is_some() {
            return Ok(());
        }
        if has_rare_snapshots && is_plain == Some(true) {
            // A snapshot of a plain directory freezes the member, which could start an election.
            policy.snapshot_every_ms = Some(NEVER_MS);
        } else if has_rare_snapshots && (before.is_none() || is_plain.is_some()) {
            (policy.snapshot_every_ms, policy.lag_limit_ms) =
                (Some(SNAPSHOT_EVERY_MS), Some(4 * SNAPSHOT_EVERY_MS));
        } else if !has_rare_snapshots && !was_fixed && before == Some(true) {
            let usual = VolumePolicy::for_new_volume();
            (policy.snapshot_every_ms, policy.lag_limit_ms) =
                (Some(millis(usual.snapshot_interval)), Some(millis(usual.lag_limit)));
        }
        Ok(())
    }
}
