//! Drives one floating address on this node: campaigns, holds it, and gives it up. The address is on an
//! interface only under a valid lease, and is gone before that lease is released.

use std::io;
use std::net::IpAddr;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use data_encoding::BASE64;
use flocker_agent::context::placement::availability;
use flocker_agent::node::program::{Credentials, ProgramCall, retry_pause};
use flocker_agent::state::events::About;
use flocker_base::sync::locked;
use flocker_base::{BootTime, Epoch, VolumeId};
use flocker_gossip::lease::{LeaseConfig, VolumeFacts};
use flocker_gossip::model::Availability;
use flocker_records::nodes::is_removed;
use flocker_tasks::spawn_blocking;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::annotations::{ADDRESS, ADDRESS_REPORT};
use crate::context::FloatingContext;
use crate::interfaces::{DRAIN_TIMEOUT, Interfaces};
use crate::records::{Fitness, Floating, Report, Spec, new_lease, sealing_name};
use crate::{POLL, count_local_routes, has_udp_routes, read, release, store, voters};

/// The time between checks of the interfaces, and of the voters.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// A port may be closed for so long, as in a deployment, before the address leaves.
const PORT_GRACE: Duration = Duration::from_secs(5);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);
/// After so many failures of the command in a row, another node may try.
const MAX_FAILURES: u32 = 3;
/// How long a node avoids an address after a failure, and keeps one that a fitter node did not take.
const BACK_OFF: Duration = Duration::from_secs(15);
/// The time between two attempts to give the address to a node that serves more routes.
const FOLLOW_EVERY: Duration = Duration::from_secs(5);
/// A node that has delayed new connections for that does not do so again for this long.
const FOLLOW_PAUSE: Duration = Duration::from_secs(60);

pub(crate) struct Controller {
    cx: Arc<FloatingContext>,
    interfaces: Arc<dyn Interfaces>,
    timing: LeaseConfig,
    address: IpAddr,
    lease: VolumeId,
    state: Mutex<State>,
}

struct State {
    report: Report,
    interface: Option<String>,
    closed_since: Option<BootTime>,
    /// When the address may next follow the routes.
    may_follow_at: BootTime,
    /// Until when a failure counts against this node, how much, and what it was.
    failure: Option<(BootTime, Fitness, String)>,
}

impl Controller {
    pub(super) fn new(
        cx: &Arc<FloatingContext>,
        interfaces: &Arc<dyn Interfaces>,
        timing: &LeaseConfig,
        floating: &Floating,
    ) -> Self {
        let (address, lease) = (floating.address, floating.spec.lease);
        let won = floating.reports.get(&cx.me).and_then(|report| report.won.clone());
        let report = Report { won, ..Report::new(lease) };
        let (interface, closed_since, failure, may_follow_at) = Default::default();
        let state = Mutex::new(State { report, interface, closed_since, may_follow_at, failure });
        let (cx, interfaces) = (Arc::clone(cx), Arc::clone(interfaces));
        Self { cx, interfaces, timing: timing.clone(), address, lease, state }
    }

    /// Runs until the agent stops, or the address no longer has this lease.
    pub(super) async fn run(&self, stop: &CancellationToken) {
        let Some(floating) = self.read() else { return };
        self.assess(&floating.spec, &self.choose(&floating.spec).await);
        tokio::select! {
            () = stop.cancelled() => {}
            () = self.monitor() => {}
            () = self.publish() => {}
            () = self.take_turns() => {}
        }
        self.cx.leases.stand_down(self.lease);
        self.remove().await;
    }

    fn state(&self) -> MutexGuard<'_, State> {
        locked(&self.state)
    }

    fn fitness(&self) -> Fitness {
        self.state().report.fitness
    }

    fn read(&self) -> Option<Floating> {
        read(&self.cx, self.address).filter(|floating| floating.spec.lease == self.lease)
    }

    fn event(&self, kind: &str, verb: &str) {
        let (cx, address) = (&self.cx, self.address.to_string());
        let text = format!("{} {verb} floating address {address}", cx.name);
        cx.events.add(cx.clock.wall(), kind, About::Cluster(&address), text);
    }

    async fn until_lease_changes(&self) {
        let changed = self.cx.lease_changed.notified();
        let _has_changed = timeout(self.timing.repeat, changed).await;
    }

    async fn choose(&self, spec: &Spec) -> io::Result<String> {
        let (interfaces, address) = (Arc::clone(&self.interfaces), self.address);
        let (name, is_routed) = (spec.interface.clone(), spec.command.is_some());
        spawn_blocking(move || interfaces.choose(address, name.as_deref(), is_routed)).await?
    }

    /// Keeps this node's fitness current.
    async fn monitor(&self) {
        while let Some(floating) = self.read() {
            let interface = self.choose(&floating.spec).await;
            let local_routes = count_local_routes(&self.cx);
            self.state().report.local_routes = Some(local_routes);
            let next_check = self.cx.now() + CHECK_EVERY;
            while self.cx.now() < next_check {
                self.assess(&floating.spec, &interface);
                sleep(POLL).await;
            }
        }
    }

    fn assess(&self, spec: &Spec, interface: &io::Result<String>) {
        let (cx, mut state) = (&self.cx, self.state());
        let mark = availability(&cx.map_view(), cx.me);
        let is_listed = spec.nodes.is_empty() || spec.nodes.contains(&cx.name);
        let conditions = [
            (!mark.is_active(), Fitness::Cordoned, "it is cordoned"),
            (mark >= Availability::Drained, Fitness::LastResort, "it is drained"),
            (cx.shutting_down.load(Relaxed), Fitness::Stopping, "its agent is stopping"),
            (!is_listed, Fitness::Unable, "--node does not name it"),
            (cx.removed.is_set(), Fitness::Unable, "it was removed"),
            (cx.leases.is_condemned(), Fitness::Unable, "its state was restored or copied"),
        ];
        let met = conditions.into_iter().filter(|(is_met, ..)| *is_met);
        let mut found = Vec::from_iter(met.map(|(_, fitness, why)| (fitness, why.to_owned())));
        // The proxy works without a disk, but no lease does without a clock.
        let faulty = if cx.health.is_disk_dead() { Fitness::LastResort } else { Fitness::Unable };
        found.extend(cx.health.fault().map(|why| (faulty, why)));
        let failure = state.failure.clone().filter(|(until, ..)| cx.now() < *until);
        found.extend(failure.map(|(_, fitness, why)| (fitness, why)));
        if let Err(error) = interface {
            let is_own = error.kind() == io::ErrorKind::AddrInUse;
            let fitness = if is_own { Fitness::Conflict } else { Fitness::Unable };
            found.push((fitness, error.to_string()));
        }
        let closed = cx.routes.closed_ports().into_keys().next();
        state.closed_since = closed.map(|_| state.closed_since.unwrap_or(cx.now()));
        let is_lasting = state.closed_since.is_some_and(|since| cx.now() >= since + PORT_GRACE);
        if let Some(port) = closed.filter(|_| is_lasting) {
            found.push((Fitness::Degraded, format!("it cannot open port {port}")));
        }
        state.report.assessed = spec.revision;
        state.interface = interface.as_ref().ok().cloned();
        let worst = found.into_iter().max().unwrap_or((Fitness::Ready, String::new()));
        (state.report.fitness, state.report.reason) = worst;
    }

    /// Writes this node's report, and replaces a lease whose voters were removed from the cluster.
    async fn publish(&self) {
        let cx = &self.cx;
        while let Some(floating) = self.read() {
            let (view, config) = (cx.map_view(), floating.config());
            let left = config.members().into_iter().filter(|node| !is_removed(&view, *node));
            let is_lost = !config.is_quorum(&left.collect());
            let report = self.state().report.clone();
            if is_lost
                && floating.nodes.first() == Some(&cx.me)
                && let Some(voters) = voters(cx, &[])
            {
                let spec = Spec { lease: new_lease(cx.random10()), voters, ..floating.spec };
                store(cx, ADDRESS.set(&self.address, &spec)).await;
            } else if floating.reports.get(&cx.me) != Some(&report) {
                store(cx, ADDRESS_REPORT.set(&(self.address, cx.me), &report)).await;
            }
            sleep(POLL).await;
        }
    }

    async fn take_turns(&self) {
        let mut released = Epoch::ZERO;
        while let Some(epoch) = self.campaign(released).await {
            let interface = self.state().interface.clone();
            if let Some(interface) = interface.filter(|_| self.fitness() < Fitness::Unable) {
                locked(&self.cx.held).insert(self.address);
                self.hold(epoch, &interface).await;
            }
            self.remove().await;
            release(&self.cx, self.lease).await;
            released = epoch;
        }
    }

    /// Returns the next epoch that this node wins.
    async fn campaign(&self, released: Epoch) -> Option<Epoch> {
        let (cx, volume, mut observed, mut asked) = (&self.cx, self.lease, None, None);
        loop {
            let floating = self.read()?;
            let config = floating.config();
            if observed.replace(config.version) != Some(config.version) {
                cx.leases.observe(VolumeFacts { volume, config, lag_limit: Duration::ZERO });
            }
            if let Some(lease) = cx.lease(volume) {
                if let Some(held) = lease.held.filter(|held| held.epoch > released) {
                    return Some(held.epoch);
                }
                let rank = floating.rank(cx.me, self.fitness(), &lease);
                match rank {
                    _ if rank == asked && rank.is_some() == lease.campaigning => {}
                    Some(rank) => cx.leases.campaign(volume, rank, "floating address"),
                    None => cx.leases.stand_down(volume),
                }
                asked = rank;
            }
            self.until_lease_changes().await;
        }
    }

    /// Returns when the lease is late, or the address should leave.
    async fn hold(&self, epoch: Epoch, interface: &str) {
        if !self.extend(epoch, interface).await {
            return;
        }
        self.event("address.taken", "holds");
        let extending = async {
            while self.extend(epoch, interface).await {
                self.until_lease_changes().await;
            }
        };
        tokio::select! {
            biased;
            () = extending => {}
            () = self.until_unwanted(interface) => {}
            () = self.until_routes_are_elsewhere() => {}
            () = self.reassign() => {}
            () = self.repair_voters() => {}
        }
        self.event("address.released", "gives up");
    }

    /// A sole voter's lease has no end, but gets one when other voters join.
    fn deadline(&self, epoch: Epoch) -> Option<BootTime> {
        let now = self.cx.now();
        let until = self.cx.leases.holds(self.lease, epoch, now)?.min(now + self.timing.lease);
        Some(until.saturating_sub(self.timing.freeze_lead)).filter(|deadline| now < *deadline)
    }

    /// Returns whether the address is on the interface.
    async fn extend(&self, epoch: Epoch, interface: &str) -> bool {
        let Some(deadline) = self.deadline(epoch) else { return false };
        let outcome = self.interfaces.hold(self.address, interface, deadline).await;
        let (now, mut state) = (self.cx.now(), self.state());
        if let Some(lease) = self.cx.lease(self.lease).filter(|lease| lease.held.is_some()) {
            state.report.won = Some((epoch, lease.config));
        }
        state.report.holds = outcome.is_ok();
        if let Some(error) = outcome.err().filter(|_| now < deadline) {
            let why = format!("it cannot add the address to {interface}: {error}");
            let is_slow = error.kind() == io::ErrorKind::TimedOut;
            let fitness = if is_slow { Fitness::LastResort } else { Fitness::Unable };
            state.failure = Some((now + BACK_OFF, fitness, why));
        }
        state.report.holds
    }

    async fn remove(&self) {
        let held = &self.cx.held;
        while locked(held).contains(&self.address) {
            if let Err(error) = self.interfaces.remove(self.address).await {
                tracing::warn!(address = %self.address, %error, "cannot remove a floating address");
                sleep(CHECK_EVERY).await;
            } else {
                locked(held).remove(&self.address);
            }
        }
        let mut state = self.state();
        (state.report.holds, state.report.serves) = (false, false);
    }

    async fn until_unwanted(&self, interface: &str) {
        let (first, settled) = (self.fitness(), self.cx.now() + BACK_OFF);
        while let Some(floating) = self.read() {
            let fitness = self.fitness();
            if self.state().interface.as_deref() != Some(interface) {
                return;
            }
            let may_leave = fitness > first.min(Fitness::LastResort) || self.cx.now() >= settled;
            if may_leave && floating.should_leave(self.cx.me, fitness) {
                return self.interfaces.drain(self.address).await;
            }
            sleep(POLL).await;
        }
    }

    /// Returns when another node serves more routes, and no connection is left. New connections wait for the open
    /// ones only once, just after a service has left this node.
    async fn until_routes_are_elsewhere(&self) {
        let (mut served, mut preferred) = (self.state().report.local_routes, false);
        loop {
            sleep(FOLLOW_EVERY).await;
            let Some(floating) = self.read() else { return };
            let (serves, may_follow_at) = {
                let state = self.state();
                (state.report.local_routes, state.may_follow_at)
            };
            // A UDP flow has no end that the node could wait for.
            let has_flows = has_udp_routes(&self.cx);
            let prefers = floating.prefers_another(self.cx.me);
            // A restart of a service is over by the second check.
            let is_lasting = std::mem::replace(&mut preferred, prefers) && prefers;
            if has_flows || self.cx.now() < may_follow_at || !is_lasting {
                served = served.max(serves);
                continue;
            }
            let has_moved = std::mem::replace(&mut served, serves) > serves;
            let patience = if has_moved { DRAIN_TIMEOUT } else { Duration::ZERO };
            let is_drained = self.interfaces.drain_without_loss(self.address, patience).await;
            if is_drained || has_moved {
                self.state().may_follow_at = self.cx.now() + FOLLOW_PAUSE;
            }
            if is_drained {
                return;
            }
        }
    }

    async fn repair_voters(&self) {
        while let Some(lease) = self.cx.lease(self.lease) {
            let present = lease.config.voters;
            if let Some(wanted) = voters(&self.cx, &present).filter(|wanted| *wanted != present)
                && let Err(error) = self.cx.leases.change_voters(self.lease, wanted).await
            {
                tracing::debug!(address = %self.address, %error, "cannot change the voters");
            }
            sleep(CHECK_EVERY).await;
        }
    }

    /// Runs the user's command until it succeeds. It runs once more later, because a request of the
    /// previous holder may have reached the provider last.
    async fn reassign(&self) {
        let (mut applied, mut due, mut failures) = (None, BootTime::ZERO, 0);
        let repeat_at = self.cx.now() + COMMAND_TIMEOUT;
        while let Some(Floating { spec, .. }) = self.read() {
            let began = self.cx.now();
            if began >= due || applied.as_ref() != Some(&spec) {
                let error = self.run_command(&spec).await.err().map(|error| error.to_string());
                let (now, mut state) = (self.cx.now(), self.state());
                failures = if error.is_some() { failures + 1 } else { 0 };
                due = match failures {
                    0 if began < repeat_at => repeat_at,
                    0 => BootTime::NEVER,
                    _ => now + retry_pause(failures),
                };
                state.report.serves |= error.is_none();
                if error.is_none() {
                    state.report.applied = spec.revision;
                }
                let is_exhausted = failures >= MAX_FAILURES || now >= repeat_at;
                state.failure = (is_exhausted && !state.report.serves).then(|| {
                    (due + COMMAND_TIMEOUT, Fitness::LastResort, "the command fails".to_owned())
                });
                (state.report.error, applied) = (error, Some(spec));
            }
            sleep(POLL).await;
        }
    }

    async fn run_command(&self, spec: &Spec) -> anyhow::Result<()> {
        let Some(command) = &spec.command else { return Ok(()) };
        let mut call = ProgramCall::shell(command, COMMAND_TIMEOUT)
            .variable("FLOCKER_ADDRESS", &self.address.to_string())
            .variable("FLOCKER_NODE", self.cx.name.as_str());
        if let Some(sealed) = &spec.credentials {
            let key = self.cx.certificate.sealing_key().map_err(anyhow::Error::msg)?;
            let file = key.open(&sealing_name(), &BASE64.decode(sealed.as_bytes())?)?;
            call = call.credentials(&Credentials::parse(&file).map_err(anyhow::Error::msg)?);
        }
        self.cx.programs.run(call).await.map_err(anyhow::Error::msg)
    }
}
