//! Applies placement rules to a deployment: chooses the nodes of new volumes, and refuses rules that no
//! node can meet. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use flocker_base::{Name, ServiceId, StoreId, VolumeId};
use flocker_documents::{ApiError, ErrorCode};
use flocker_manifest::{Deployment, ServiceDraft};
use flocker_model::shared::Probe;
use flocker_model::{Availability, NodeMatch, PlacementRules, ProjectSpec, VolumePolicy};
use flocker_placement::allocate::{Allocation, Candidate, allocate_among};
use flocker_placement::colocation::Colocation;
use flocker_placement::eligibility::{
    Host, Needs, Refusal, Role, combined, eligible, refusals, score,
};
use flocker_placement::host_paths::Survey;
use flocker_placement::host_paths::read_only::Reports;
use flocker_placement::images::expected_exclusions;
use flocker_placement::instances::{Site, spread};
use flocker_placement::voters::MIN_VOTERS;

use super::sets::apart_from;
use crate::model::{Decode as _, host_paths_of};

/// The nodes and the rules that a deployment is planned with.
#[derive(Clone, Debug, Default)]
pub struct Placer {
    /// The deploying node first. Their reservations leave out the services that are in `changed`, and
    /// those that share a volume with one.
    pub hosts: Vec<Host>,
    /// By the name of the service, or of its set.
    pub rules: BTreeMap<Name, PlacementRules>,
    /// The services that are new, or whose rules or number of instances change.
    pub changed: BTreeSet<Name>,
    pub masters: BTreeMap<VolumeId, StoreId>,
    /// The masters of the services that have or are named in a rule about other services.
    pub nodes: BTreeMap<Name, Vec<StoreId>>,
    /// The projects that are kept together, with the volumes placed so far.
    pub projects: Vec<Colocation>,
    /// The nodes that fail each check of shared storage.
    pub lacking_storage: BTreeMap<Probe, Vec<StoreId>>,
    /// What the nodes have in the deployment's host paths.
    pub host_paths: Survey,
}

/// The services of a volume, each with the name that its rules are under.
pub type Users<'a> = [(&'a Name, &'a ServiceDraft)];

impl Placer {
    /// Active nodes without labels, and no rules.
    pub fn plain(candidates: &[Candidate]) -> Self {
        Self { hosts: candidates.iter().map(Host::unnamed).collect(), ..Self::default() }
    }

    /// Adds the deployment's single instances to those that the project already has.
    pub fn keep_together(
        &mut self,
        mut project: Colocation,
        record: &ProjectSpec,
        deployment: &Deployment,
    ) {
        let mut all = Vec::new();
        for name in record.services.values() {
            let mut drafts = deployment.services.iter().filter(|draft| draft.name == *name);
            // A restore has a draft for each member of a set.
            let (Some(draft), None) = (drafts.next(), drafts.next()) else { continue };
            let mut rules = self.rules.get(name).cloned().unwrap_or_default();
            let options = draft.engine.options();
            if draft.instances.unwrap_or(1) > 1
                || options.global
                || options.ensemble().is_some()
                || !rules.apart.is_empty()
            {
                project.services.remove(name);
                continue;
            }
            rules.constraints.extend(self.exclusions(draft));
            rules.lacking_files = self.lacking_files(draft);
            project.services.insert(name.clone());
            all.push(rules);
        }
        self.projects.push(Colocation { rules: combined(&all), ..project });
    }

    /// The constraints that keep a new service off the nodes that lack its architecture or its shared storage.
    fn exclusions(&self, draft: &ServiceDraft) -> Vec<NodeMatch> {
        let Some(container) = draft.engine.container() else { return Vec::new() };
        let mut all = expected_exclusions(container, &self.hosts);
        for probe in container.options.shared().probes() {
            let Some(lacking) = self.lacking_storage.get(&probe) else { continue };
            for host in self.hosts.iter().filter(|host| lacking.contains(&host.store())) {
                all.extend(format!("node.hostname != {}", host.name).parse::<NodeMatch>());
            }
        }
        all
    }

    /// Applies them to a new volume, unless that leaves it none of the `possible` masters: a node may have
    /// an emulator, or its own image of that name.
    fn with_exclusions(&self, needs: Needs, users: &Users<'_>, possible: &[Host]) -> Needs {
        let mut narrowed = needs.clone();
        narrowed
            .rules
            .constraints
            .extend(users.iter().flat_map(|(_, draft)| self.exclusions(draft)));
        let has_place =
            possible.iter().any(|host| eligible(host, &narrowed, Role::Service).is_ok());
        if has_place { narrowed } else { needs }
    }

    fn lacking_files(&self, draft: &ServiceDraft) -> BTreeMap<StoreId, String> {
        let options = draft.engine.options();
        Reports::of(&self.host_paths, &options.read_only_paths(), options.global).lacking()
    }

    /// The index of the project that all these services are single instances of.
    fn project_of(&self, users: &Users<'_>) -> Option<usize> {
        self.projects.iter().position(|project| {
            !users.is_empty()
                && users.iter().all(|(_, draft)| project.services.contains(&draft.name))
        })
    }

    fn needs(&self, users: &Users<'_>) -> Needs {
        let mut rules = combined(users.iter().filter_map(|(name, _)| self.rules.get(*name)));
        rules.lacking_files.extend(users.iter().flat_map(|(_, draft)| self.lacking_files(draft)));
        // Whichever of two services is placed second honours their rule.
        let names_user = |list: &[Name]| users.iter().any(|(name, _)| list.contains(name));
        for (other, theirs) in &self.rules {
            rules.near.extend(names_user(&theirs.near).then(|| other.clone()));
            rules.apart.extend(names_user(&theirs.apart).then(|| other.clone()));
        }
        let host = |store| self.hosts.iter().find(|it| it.store() == store);
        let rules = rules.located(
            |it| self.nodes.get(it).cloned().unwrap_or_default(),
            |it| Some(host(it)?.candidate.region.clone()),
        );
        let mut needs =
            Needs::new(rules, users.iter().any(|(_, it)| it.engine.container().is_some()));
        needs.project = self.project_of(users).map(|index| Arc::new(self.projects[index].clone()));
        needs
    }

    /// Volumes are placed in this order: those that choose their project's region or node come first.
    pub fn turn(&self, users: &Users<'_>) -> (bool, bool) {
        let mut rules = users.iter().filter_map(|(name, _)| self.rules.get(*name));
        let is_pinned = users.iter().any(|(_, draft)| draft.engine.options().pinned);
        (rules.any(|it| !it.region_of.is_empty()), !is_pinned && self.project_of(users).is_some())
    }

    /// Whether a constraint or a mark keeps the volume's replicas from some node.
    pub fn restricts(&self, users: &Users<'_>) -> bool {
        let rules = self.with_exclusions(self.needs(users), users, &self.hosts).rules;
        self.hosts.iter().any(|it| !it.availability.is_active() || it.meets(&rules).is_err())
    }

    /// Places a new volume. `siblings` are the masters of the other volumes of its set.
    pub fn allocate(
        &mut self,
        volume: (&Name, &VolumePolicy),
        users: &Users<'_>,
        siblings: &[StoreId],
    ) -> Result<Allocation, ApiError> {
        self.allocate_before(volume, users, siblings, &[])
    }

    /// The same, with replicas that also avoid the masters of `later` siblings.
    pub(super) fn allocate_before(
        &mut self,
        (volume, policy): (&Name, &VolumePolicy),
        users: &Users<'_>,
        siblings: &[StoreId],
        later: &[StoreId],
    ) -> Result<Allocation, ApiError> {
        let mut needs = self.needs(users);
        for store in siblings {
            self.hosts
                .iter()
                .filter(|it| it.store() == *store)
                .for_each(|it| needs.add_sibling(it));
        }
        let pinned_to = self.pinned_to(users, &needs)?;
        let possible = pinned_to.as_deref().unwrap_or(&self.hosts);
        needs = self.with_exclusions(needs, users, possible);
        let able = || possible.iter().filter(|it| eligible(it, &needs, Role::Service).is_ok());
        // Members of a set share a node only for the sake of replicas, which `allocate_among` weighs.
        let has_wishes = !needs.rules.prefer.is_empty()
            || !needs.rules.spread.is_empty()
            || users.iter().any(|(_, it)| it.engine.options().ensemble().is_some());
        let rank = |host: &Host| {
            let closeness =
                needs.project.as_ref().map(|project| project.rank(host, &project.masters));
            (has_wishes.then(|| score(host, &needs)), closeness)
        };
        let best = able().map(rank).min();
        let leaders = able().filter(|host| Some(rank(host)) == best);
        let leaders: BTreeSet<StoreId> = leaders.map(Host::store).collect();
        self.hosts
            .iter()
            .filter(|it| later.contains(&it.store()))
            .for_each(|it| needs.add_sibling(it));

        let all: Vec<Candidate> = self.hosts.iter().map(|it| it.candidate.clone()).collect();
        let weighted = self.hosts.iter().zip(apart_from(&all, siblings));
        let hosts: Vec<Host> =
            weighted.map(|(host, candidate)| Host { candidate, ..host.clone() }).collect();
        let those = |accepts: &dyn Fn(&Host) -> bool| -> Vec<Candidate> {
            hosts.iter().filter(|it| accepts(it)).map(|it| it.candidate.clone()).collect()
        };
        let mut voters = those(&|it| it.obstacle.is_none() && it.availability.is_active());
        if voters.len() < MIN_VOTERS {
            voters = those(&|it| it.obstacle.is_none() && it.availability < Availability::Retired);
        }
        let found = allocate_among(policy, (&hosts, &needs), &voters, |it| leaders.contains(&it));
        let found = found.ok_or_else(|| no_place(&format!("volume {volume}"), possible, &needs))?;
        self.reserve(found.birth.master, &needs, 1);
        for host in &mut self.hosts {
            host.replicas += usize::from(found.birth.replicas.contains(&host.store()));
        }
        if let Some(index) = self.project_of(users) {
            self.projects[index].masters.push(found.birth.master);
            self.projects[index].replicas.extend(&found.birth.replicas);
        }
        for (name, _) in users {
            self.nodes.entry((*name).clone()).or_default().push(found.birth.master);
        }
        Ok(found)
    }

    /// The nodes that have the host paths of a new volume's services, if there are such paths. Among equals,
    /// and if nothing is known of the paths, that is the deploying node.
    fn pinned_to(&self, users: &Users<'_>, needs: &Needs) -> Result<Option<Vec<Host>>, ApiError> {
        let Some((_, service)) = users.iter().find(|(_, it)| it.engine.options().pinned) else {
            return Ok(None);
        };
        let paths = host_paths_of(users.iter().map(|(_, draft)| draft.engine.options()));
        let best = self.host_paths.best_hosts(&paths, &self.hosts, &needs.rules);
        let here = self.hosts.first().filter(|it| it.candidate.docker && !it.candidate.witness);
        let Some(first) = best.first() else { return Ok(here.map(|host| vec![host.clone()])) };
        let has_files = self.host_paths.has_files(&paths, first.store());
        let is_here = here.is_some_and(|host| host.store() == first.store());
        if is_here && (has_files || eligible(first, needs, Role::Service).is_ok()) {
            return Ok(Some(vec![(*first).clone()]));
        }
        if has_files && best.len() > 1 {
            let nodes: Vec<&str> = best.iter().map(|host| host.name.as_str()).collect();
            let text = format!(
                "service {} writes to {}, where several nodes have files: {}",
                service.name,
                paths.join(", "),
                nodes.join(", ")
            );
            return Err(ApiError::new(ErrorCode::CannotPlace, text).hint(format!(
                "deploy on one of them, or choose it in 'deploy.placement.constraints': \
                 node.hostname == {}",
                first.name
            )));
        }
        Ok(Some(best.into_iter().cloned().collect()))
    }

    /// Checks the changed rules of an existing volume. Returns a warning if it is going to move.
    pub(super) fn check_volume(
        &mut self,
        volume: VolumeId,
        users: &Users<'_>,
    ) -> Result<Option<String>, ApiError> {
        let mut needs = self.needs(users);
        let master = self.masters.get(&volume);
        let master = self.hosts.iter().find(|it| Some(&it.store()) == master);
        let changed = users.iter().find(|(name, _)| self.changed.contains(*name));
        // A new mount is no change of the rules.
        let lacks_files = |draft| {
            master.is_some_and(|host| self.lacking_files(draft).contains_key(&host.store()))
        };
        let changed = changed.or_else(|| users.iter().find(|(_, draft)| lacks_files(draft)));
        let (Some(master), Some((_, service))) = (master, changed) else { return Ok(None) };
        let (name, what) = (&service.name, format!("service {}", service.name));
        let Err(refusal) = master.can_run(&needs.rules) else {
            master.fits(needs.rules.reserves).map_err(|refusal| {
                ApiError::new(
                    ErrorCode::CannotPlace,
                    format!("{what} does not fit: {} {refusal}", master.name),
                )
                .hint(format!("reserve less, or move it first: flocker move {name} --to NODE"))
            })?;
            self.reserve(master.store(), &needs, 0);
            return Ok(None);
        };
        needs.storage.clone_from(&master.candidate.storage);
        let is_pinned = users.iter().any(|(_, it)| it.engine.options().pinned);
        let possible = if is_pinned { std::slice::from_ref(master) } else { &self.hosts };
        let able = possible.iter().filter(|it| eligible(it, &needs, Role::Service).is_ok());
        let to = able.min_by_key(|it| (score(it, &needs), it.candidate.load));
        let to = to.ok_or_else(|| no_place(&what, possible, &needs))?.store();
        let warning = format!("{what} will move to another node: {} {refusal}", master.name);
        self.reserve(to, &needs, 1);
        Ok(Some(warning))
    }

    /// Checks that every instance of a stateless service with changed rules has a place.
    pub fn check_instances(
        &mut self,
        draft: &ServiceDraft,
        (id, instances): (ServiceId, u16),
    ) -> Result<(), ApiError> {
        let mut needs = self.needs(&[(&draft.name, draft)]);
        let rules = &needs.rules;
        let able =
            || self.hosts.iter().filter(|host| host.candidate.docker && !host.candidate.witness);
        if !rules.lacking_files.is_empty() && able().all(|host| host.can_run(rules).is_err()) {
            return Err(no_place(&format!("service {}", draft.name), &self.hosts, &needs));
        }
        if needs.rules.is_empty() || !self.changed.contains(&draft.name) {
            return Ok(());
        }
        let instances = if draft.engine.options().global { 1 } else { instances };
        let sites: Vec<Site> = self.hosts.iter().cloned().map(Site::new).collect();
        let mut placed = 0;
        for (store, count) in spread(id, instances, needs.clone(), &sites) {
            for _ in 0..count {
                let host = self.hosts.iter().find(|it| it.store() == store);
                let Some(host) = host.filter(|it| eligible(it, &needs, Role::Service).is_ok())
                else {
                    break;
                };
                needs.add_sibling(host);
                self.reserve(store, &needs, 0);
                placed += 1;
            }
        }
        if placed == instances {
            return Ok(());
        }
        let what = format!("instance {} of {instances} of service {}", placed + 1, draft.name);
        Err(no_place(&what, &self.hosts, &needs))
    }

    fn reserve(&mut self, store: StoreId, needs: &Needs, volumes: usize) {
        for host in self.hosts.iter_mut().filter(|it| it.store() == store) {
            host.reserved = host.reserved.plus(needs.rules.reserves);
            host.candidate.load += volumes;
        }
    }
}

fn no_place(what: &str, hosts: &[Host], needs: &Needs) -> ApiError {
    let full = || hosts.iter().filter(|it| it.obstacle.is_none() && !it.candidate.witness);
    let hint = if full().next().is_none() {
        "check that a node other than a witness is up: flocker node ls"
    } else if needs.rules.is_empty()
        && full().all(|it| !it.candidate.docker && it.availability.is_active())
    {
        "the service is a container, and Docker is not responding on any node: install Docker, \
         or specify its socket with flocker up --docker"
    } else if full().any(|host| matches!(host.can_run(&needs.rules), Err(Refusal::NoFiles(_)))) {
        "another node has files in that host path: copy them, or let the service run on that node"
    } else {
        "change 'deploy' in the file, or the nodes' labels or availability: flocker node ls -o \
         wide"
    };
    let reasons =
        if hosts.is_empty() { String::new() } else { format!(": {}", refusals(hosts, needs)) };
    ApiError::new(ErrorCode::CannotPlace, format!("no live node can take {what}{reasons}"))
        .hint(hint)
}

#[cfg(test)]
mod tests {
    use flocker_model::shared::Shared;
    use flocker_placement::testing::{host, store};

    use super::*;

    #[test]
    fn the_replicas_of_one_deployment_are_spread_over_nodes_and_regions() {
        let regions = ["eu", "eu", "eu", "ap", "ap", "us", "us"];
        let hosts = (1..).zip(regions).map(|(number, region)| host(number, region)).collect();
        let mut placer = Placer { hosts, ..Placer::default() };
        // Only eu has three nodes, so all masters are there.
        let policy = VolumePolicy { local_replicas: 2, remote_replicas: 1, ..Default::default() };
        let name = Name::new("data").expect("a name");
        let mut held: BTreeMap<StoreId, usize> = BTreeMap::new();
        for _ in 0..12 {
            let found = placer.allocate((&name, &policy), &[], &[]).expect("a place");
            found.birth.replicas.iter().for_each(|it| *held.entry(*it).or_default() += 1);
        }
        assert_eq!(Vec::from_iter(held.into_values()), [12, 12, 12, 3, 3, 3, 3]);
    }

    #[test]
    fn a_new_volume_avoids_the_nodes_without_its_shared_storage() {
        let file =
            flocker_manifest::parse("compose.yaml", b"services: {db: {image: db}}", &|_| None);
        let mut draft = file.unwrap().services.remove(0);
        let shared = r#"{"paths": {"/nas": true}}"#.to_owned();
        draft.engine.options_mut().unwrap().set_label(Shared::LABEL, Some(shared));
        let mut placer = Placer {
            hosts: (1..=4).map(|number| host(number, "eu")).collect(),
            lacking_storage: [(Probe::Mount("/nas".to_owned()), vec![store(1), store(2)])].into(),
            ..Placer::default()
        };
        let policy = VolumePolicy { local_replicas: 1, ..Default::default() };
        let found = placer.allocate((&draft.name, &policy), &[(&draft.name, &draft)], &[]).unwrap();
        assert_eq!(BTreeSet::from_iter(found.birth.replicas), BTreeSet::from([store(3), store(4)]));
    }
}
