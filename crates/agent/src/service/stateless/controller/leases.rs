//! The reconcile loop's part in the leases of singletons. It carries out what [`lease::next`] decides.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flocker_base::sync::locked;
use flocker_base::{ServiceId, StoreId, VolumeId};
use flocker_gossip::lease::{LeaseView, VolumeFacts};
use flocker_gossip::map::MapView;
use flocker_placement::voters::voters_of_holder;
use flocker_records::annotations::{SINGLETON, SINGLETON_FENCING, SINGLETON_PROPOSAL};
use flocker_records::singletons::{self, Claim};
use flocker_tasks::{SpawnBoxed as _, spawn_blocking};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::context::Context;
use crate::context::capabilities::{Capability, lacks};
use crate::context::nodes::possible_voters;
use crate::service::stateless::singleton::lease::{self, Observed, Step};
use crate::service::stateless::singleton::{self, needs_lease, proposal};

/// The pause before a task that has not had its effect is repeated.
const RETRY: Duration = Duration::from_millis(500);
/// How long a task waits for the voters. A release or a change of voters then goes on by itself.
const VOTER_TIMEOUT: Duration = Duration::from_secs(2);

/// The node on which each singleton is to run.
pub(super) type Homes = BTreeMap<ServiceId, StoreId>;

/// What one task at a time works on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Subject {
    Service(ServiceId),
    Lease(VolumeId),
    Map,
}

pub(super) struct SingletonLeases {
    cx: Arc<Context>,
    pub(super) tasks: JoinSet<Subject>,
    busy: BTreeSet<Subject>,
    /// The leases that this node may hold, or campaign for.
    used: BTreeSet<VolumeId>,
}

impl SingletonLeases {
    pub(super) fn new(cx: &Arc<Context>) -> Self {
        let all = cx.leases.all().into_iter();
        let own = all.filter(|lease| lease.held.is_some() || lease.campaigning);
        let used = own.map(|lease| lease.volume).filter(|id| singletons::is_lease(*id)).collect();
        Self { cx: Arc::clone(cx), tasks: JoinSet::new(), busy: BTreeSet::new(), used }
    }

    pub(super) fn finished(&mut self, subject: Subject) {
        self.busy.remove(&subject);
    }

    /// `homes` is `None` until all nodes have reported.
    pub(super) fn look(&mut self, view: &MapView, homes: Option<&Homes>) {
        let cx = Arc::clone(&self.cx);
        if cx.removed.is_set() {
            // A removed node releases all of its leases at once.
            return;
        }
        let mut kept = BTreeSet::new();
        let mut is_awaited = false;
        for service in self.services(view, homes) {
            let home = homes.map(|homes| homes.get(&service).copied());
            let observed = self.observe(view, service, home);
            let successor = home.flatten().filter(|node| *node != cx.me);
            is_awaited |= successor.is_some_and(|node| !lacks(&cx, node, Capability::Keeping))
                && observed.newest.as_ref().is_some_and(|newest| {
                    (newest.holds && observed.own.as_ref() == Some(newest))
                        || !newest.has_quorum(|voter| voter != cx.me)
                });
            let step = lease::next(&observed);
            if step != Step::Release {
                kept.extend(observed.newest.as_ref().map(|claim| claim.lease));
                self.run(service, step, &observed);
            }
            if homes.is_some() {
                self.explain(view, service, &observed);
            }
        }
        locked(&cx.services.stateless.state).is_lease_awaited = is_awaited;
        for lease in &std::mem::take(&mut self.used) - &kept {
            cx.leases.stand_down(lease);
            let is_started = self.spawn(Subject::Lease(lease), move |cx| async move {
                drop(timeout(VOTER_TIMEOUT, cx.leases.release(lease, None)).await);
                true
            });
            self.used.extend((!is_started).then_some(lease));
        }
        self.used.append(&mut kept);
        self.publish(view);
    }

    /// The services of which this node has a claim, or an instance or the share that needs a lease.
    fn services(&self, view: &MapView, homes: Option<&Homes>) -> BTreeSet<ServiceId> {
        let me = self.cx.me;
        let mut state = locked(&self.cx.services.stateless.state);
        let running: BTreeSet<_> = state.own.values().map(|own| own.service).collect();
        for ((service, _), claim) in SINGLETON.all(view).filter(|((_, node), _)| *node == me) {
            state.claims.entry(service).or_insert(claim);
        }
        state.claims.retain(|id, _| view.service(id).is_some() || running.contains(id));
        let placed = homes.into_iter().flatten().filter(|(_, node)| **node == me);
        let running = running.into_iter().filter(|service| needs_lease(view, *service));
        running.chain(placed.map(|(id, _)| *id)).chain(state.claims.keys().copied()).collect()
    }

    fn observe(
        &self,
        view: &MapView,
        service: ServiceId,
        home: Option<Option<StoreId>>,
    ) -> Observed {
        let cx = &self.cx;
        let (own, has_instance) = {
            let state = locked(&cx.services.stateless.state);
            let has_instance = state.own.values().any(|own| own.service == service);
            (state.claims.get(&service).cloned(), has_instance)
        };
        // This node's claim is last, and so wins against its published copy.
        let claims = singletons::newest(view, service).into_iter().chain(own.clone());
        let newest = claims.max_by_key(Claim::order).filter(|claim| !claim.is_void(view));
        // One that is being released may still look as if it were held.
        let id = newest.as_ref().map(|claim| claim.lease);
        let id = id.filter(|id| !self.busy.contains(&Subject::Lease(*id)));
        let lease = id.and_then(|id| cx.lease(id));
        // After a reboot the voters keep the lease for this node, until it has taken it and released it.
        let is_invited = lease.as_ref().is_some_and(|lease| lease.successor == Some(cx.me));
        let holds = own.as_ref().is_some_and(|own| own.holds);
        let has_share = is_invited || home.map_or(holds, |node| node == Some(cx.me));
        let is_needed = needs_lease(view, service);
        Observed {
            own,
            newest,
            lease,
            has_instance: is_needed && has_instance,
            has_share: is_needed && has_share,
            has_rival: singleton::rival(cx, service).is_some(),
        }
    }

    fn run(&mut self, service: ServiceId, step: Step, observed: &Observed) {
        let cx = Arc::clone(&self.cx);
        if let Some(claim) = &observed.newest {
            let is_known = |lease: &LeaseView| lease.config.version >= claim.config.version;
            if !observed.lease.as_ref().is_some_and(is_known) {
                let (volume, config) = (claim.lease, claim.config.clone());
                cx.leases.observe(VolumeFacts { volume, config, lag_limit: Duration::ZERO });
            }
            if step == Step::Campaign && !cx.leases.is_condemned() {
                cx.leases.campaign(claim.lease, 0, "singleton");
            }
        }
        let subject = Subject::Service(service);
        match (step, &observed.lease) {
            (Step::Propose, _) if proposal::is_possible(&cx, service) => {
                self.spawn(subject, move |cx| async move { propose(&cx, service).await });
            }
            (Step::Record(claim), _) => {
                locked(&cx.services.stateless.state).claims.insert(service, claim);
                cx.services.stateless.wake();
            }
            (Step::Kill, _) => {
                self.spawn(subject, move |cx| async move { kill(&cx, service).await });
            }
            (Step::Hold, Some(lease)) if lease.config.joint.is_none() => {
                let (volume, present) = (lease.volume, &lease.config.voters);
                let (live, total) = possible_voters(&cx);
                let voters = voters_of_holder(cx.me, &live, total, present);
                if let Some(voters) = voters.filter(|voters| voters != present) {
                    self.spawn(subject, move |cx| async move {
                        let change = cx.leases.change_voters(volume, voters);
                        matches!(timeout(VOTER_TIMEOUT, change).await, Ok(Ok(_)))
                    });
                }
            }
            _ => {}
        }
    }

    /// Has status say why a singleton does not run here, unless that is about to end.
    fn explain(&self, view: &MapView, service: ServiceId, observed: &Observed) {
        let cx = &self.cx;
        let Some(spec) = view.service(&service).map(|listed| &listed.spec) else { return };
        if !observed.has_share
            || !cx.services.stateless.wants(service)
            || singleton::valid_lease(cx, service).is_some()
        {
            return;
        }
        let has_quorum = observed.newest.as_ref().map_or_else(
            || proposal::is_possible(cx, service),
            |claim| claim.has_quorum(|voter| cx.is_live(voter)),
        );
        if !has_quorum || singleton::rival(cx, service).is_some_and(|node| !cx.is_live(node)) {
            let why = "it waits for its lease, because an unreachable node may be running it: \
                       remove nodes that are gone for good with 'flocker node rm'";
            cx.events.failed(cx.clock.wall(), &cx.name, spec, why);
        }
    }

    /// Writes this node's claims. A start does not wait for that, so a full disk keeps no singleton down.
    fn publish(&mut self, view: &MapView) {
        let me = self.cx.me;
        let claims = locked(&self.cx.services.stateless.state).claims.clone();
        let present = claims.iter().filter(|(service, _)| view.service(service).is_some());
        let mut changes: Vec<_> = present
            .filter_map(|(service, claim)| SINGLETON.update(view, &(*service, me), claim))
            .collect();
        changes.extend(SINGLETON_FENCING.update(view, &me, &()));
        let gone =
            |(service, node): &(ServiceId, StoreId)| *node == me && view.service(service).is_none();
        changes.extend(SINGLETON.keys(view).filter(gone).map(|key| SINGLETON.remove(&key)));
        let proposals = SINGLETON_PROPOSAL.keys(view).filter(gone);
        changes.extend(proposals.map(|key| SINGLETON_PROPOSAL.remove(&key)));
        if !changes.is_empty() {
            self.spawn(Subject::Map, move |cx| async move {
                let map = cx.map.clone();
                let written = spawn_blocking(move || map.edit_annotated(&[], &changes)).await;
                matches!(written, Ok(Ok(())))
            });
        }
    }

    /// Starts a task unless its subject has one, and returns whether it did. The task returns whether it succeeded.
    fn spawn<F>(&mut self, subject: Subject, task: impl FnOnce(Arc<Context>) -> F) -> bool
    where
        F: Future<Output = bool> + Send + 'static,
    {
        let is_free = self.busy.insert(subject);
        if is_free {
            let task = task(Arc::clone(&self.cx));
            self.tasks.spawn_boxed(async move {
                if !task.await {
                    sleep(RETRY).await;
                }
                subject
            });
        }
        is_free
    }
}

async fn propose(cx: &Context, service: ServiceId) -> bool {
    match Box::pin(proposal::agree(cx, service)).await {
        Ok(None) => false,
        Ok(Some(claim)) => {
            let claims = &mut locked(&cx.services.stateless.state).claims;
            if claims.get(&service).is_none_or(|own| own.generation < claim.generation) {
                claims.insert(service, claim);
            }
            true
        }
        Err(error) => {
            if let Some(listed) = cx.map_view().service(&service) {
                let why = format!("cannot record its lease: {error}");
                cx.events.failed(cx.clock.wall(), &cx.name, &listed.spec, &why);
            }
            false
        }
    }
}

async fn kill(cx: &Context, service: ServiceId) -> bool {
    for instance in cx.engine.instances().await {
        if instance.one_of.is_some_and(|one_of| one_of.service == service) {
            tracing::warn!(%service, "killing a singleton that has lost its lease");
            return cx.engine.kill(instance.service).await.is_ok();
        }
    }
    false
}
