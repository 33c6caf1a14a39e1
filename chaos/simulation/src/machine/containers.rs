//! A machine's containers, which outlast its agent, under the guard's real table of deadlines.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use flocker::engine::exec::Output;
use flocker::engine::{Activity, Ended, Exit, Instance, Launch, ProcessGroup, Stop};
use flocker::guard::table::{Action, Event, Table};
use flocker::guard::wire::{Reply, Request};
use flocker_base::{BootTime, Clock as _, Incarnation, ServiceId};
use flocker_simulator::{NodeClock, now};
use tokio::sync::{broadcast, mpsc, watch};

use super::memory::Memory;
use super::startup::{Bug, Progress};
use crate::checks;
use crate::history::{Write, history};
use crate::life::application;
use crate::projects::Service;
use crate::random::{seconds, try_pick};

const WRITE_INTERVAL: Duration = Duration::from_millis(400);
/// An update has passed when its instance has been ready for so long: its `monitor`, and a margin.
const PROOF: Duration = Duration::from_secs(4);
const HEALTH_CHECK_RETRIES: Duration = Duration::from_secs(2);
const FROZEN_LIMIT: Duration = Duration::from_secs(60);
pub(crate) const KILLED: Ended = Ended::Code(137);

#[derive(Clone)]
pub(crate) struct Container {
    pub(crate) node: usize,
    pub(crate) service: Service,
    pub(crate) release: u32,
    pub(crate) launch: std::sync::Arc<Launch>,
    pub(crate) group: ProcessGroup,
    pub(crate) started: Duration,
    boot_time: BootTime,
    pub(crate) is_ready: bool,
    pub(super) ready_at: Duration,
    pub(super) progress: Option<Progress>,
    pub(super) activity: Activity,
    pub(super) has_been_ready: bool,
    /// Whether its agent has let a client reach it.
    pub(super) has_client: bool,
    /// When and how it will exit.
    pub(crate) exit: Option<(Duration, Ended)>,
    pub(crate) is_stopping: bool,
    pub(crate) is_docker_stopped: bool,
    pub(crate) is_fenced: bool,
    /// By the agent.
    pub(crate) is_frozen: bool,
    pub(super) is_held_for_lease: bool,
    pub(super) to_resume: Option<Stop>,
    pub(super) client: Option<mpsc::Sender<Output>>,
    /// What a server that saves only on exit has acknowledged since its start.
    pub(crate) unsaved: Option<u32>,
    pub(super) memory: Memory,
    /// It has no network any more, and so no clients.
    pub(crate) is_cut_off: bool,
    next_write: Duration,
    last_write: Option<usize>,
}

impl Container {
    /// The id that status gives its service.
    pub(crate) fn service_id(&self) -> ServiceId {
        self.launch.one_of.map_or(self.launch.service, |instance| instance.service)
    }

    pub(crate) fn is_job(&self) -> bool {
        self.launch.command[0] == "job"
    }

    pub(crate) fn serves(&self) -> bool {
        self.is_ready
            && !self.is_stopping
            && !self.is_fenced
            && !self.is_held_for_lease
            && !self.is_job()
    }

    /// Whether it runs on although a later generation has written to its volume.
    pub(crate) fn is_replaced(&self) -> bool {
        let Launch { volume, epoch, .. } = *self.launch;
        history()
            .writes
            .iter()
            .any(|write| write.volume == volume && write.epoch.generation > epoch.generation)
    }

    pub(super) fn is_unhealthy(&self) -> bool {
        self.bug() == Some(Bug::Unhealthy) && now() >= self.started + HEALTH_CHECK_RETRIES
    }

    /// The directory that it has at `/data`.
    pub(crate) fn data(&self) -> PathBuf {
        self.mounts().remove("/data").unwrap_or_else(|| self.launch.folder.clone())
    }

    /// The directories of its volumes, by their paths in the container.
    pub(crate) fn mounts(&self) -> BTreeMap<&str, PathBuf> {
        let Some(container) = &self.launch.container else { return BTreeMap::new() };
        let parts = container.spec.options.mounts.iter().filter_map(|mount| {
            let member = mount.part()?.member.as_ref().map_or("", |member| member.as_str());
            Some((mount.target.as_str(), self.launch.folder.join(member)))
        });
        let whole = Some(container.volume_path.as_str()).filter(|path| !path.is_empty());
        whole.map(|path| (path, self.launch.folder.clone())).into_iter().chain(parts).collect()
    }

    pub(super) fn instance(&self) -> Instance {
        let port = if self.service.is_singleton() { 0 } else { 80 };
        Instance {
            service: self.launch.service,
            volume: self.launch.volume,
            epoch: self.launch.epoch,
            pid: self.group.leader,
            start_ticks: self.group.start_ticks,
            address: (std::net::Ipv4Addr::from(self.group.leader), port).into(),
            started: self.boot_time,
            frozen: self.is_fenced || self.is_frozen || self.is_held_for_lease,
            one_of: self.launch.one_of,
            wanted_as: self.launch.wanted_as.clone(),
            unhealthy: self.is_unhealthy(),
            may_take: Duration::ZERO,
            to_resume: self.to_resume,
        }
    }

    pub(super) fn note(&self, text: &str) {
        history()
            .note(self.service.project, &format!("  n{}: {} {text}", self.node + 1, self.service));
    }

    /// Most volumes are left to the poll, like those that are written through a memory map. That keeps a run short.
    fn report_write(&self) {
        let volume = self.launch.volume;
        if volume.as_bytes()[15].is_multiple_of(4) {
            let storage = &crate::cluster::machines()[self.node].storage;
            storage.iter().for_each(|backend| backend.report_write(volume));
        }
    }

    /// Creates the files by which the agent recognises PostgreSQL.
    fn create_database(&self) {
        let data = self.data();
        if fs::create_dir(data.join("pg_wal")).is_ok() {
            fs::create_dir(data.join("global")).ok();
            for file in ["pg_wal/segment", "global/pg_control", "PG_VERSION"] {
                fs::write(data.join(file), "18").ok();
            }
        }
    }

    fn write(&mut self) {
        let file = self.data().join(self.service.name);
        let previous = fs::read_to_string(&file).ok().and_then(|text| text.parse().ok());
        let Launch { volume, epoch, .. } = *self.launch;
        let write = Write {
            previous,
            service: self.service,
            release: self.release,
            node: self.node,
            volume,
            epoch,
            started: self.started,
            at: now(),
            is_on_exit: self.is_stopping,
            is_proven: self.is_ready && now() >= self.ready_at + PROOF,
            has_client: self.has_client,
        };
        let number = checks::data::record(write, self.last_write);
        if self.last_write.replace(number).is_none() {
            checks::memory::on_first_write(number, self.load());
        }
        self.remember(number);
        self.next_write = now() + WRITE_INTERVAL;
        if let Err(error) = fs::write(file, number.to_string()) {
            let text = format!("the directory of {} vanished while it ran: {error}", self.service);
            history().violate(checks::Check::NoDataLost, self.service.project, text);
        }
    }
}

pub(crate) struct Containers {
    node: usize,
    pub(super) clock: NodeClock,
    pub(crate) running: BTreeMap<ServiceId, Container>,
    /// Those that the guard knows, and Docker has yet to start.
    pub(super) starting: BTreeMap<ServiceId, ProcessGroup>,
    guard: Table,
    is_disk_full: bool,
    pub(super) exits: broadcast::Sender<Exit>,
    pub(super) changed: watch::Sender<()>,
    pub(super) docker_stops: watch::Sender<BTreeSet<ServiceId>>,
}

impl Containers {
    pub(super) fn new(node: usize) -> Self {
        checks::layers::of(node).exit_all();
        Self {
            node,
            clock: NodeClock::with_uptime(seconds(5.0..100.0)),
            running: BTreeMap::new(),
            starting: BTreeMap::new(),
            guard: Table::default().with_frozen_limit(FROZEN_LIMIT),
            is_disk_full: false,
            exits: broadcast::Sender::new(256),
            changed: watch::Sender::new(()),
            docker_stops: watch::Sender::default(),
        }
    }

    pub(super) fn start(&mut self, launch: Launch, group: ProcessGroup) -> &mut Container {
        let mut container = Container {
            node: self.node,
            service: Service::of(&launch),
            release: launch.environment["RELEASE"].parse().expect("a number"),
            launch: launch.into(),
            group,
            started: now(),
            boot_time: self.clock.boot(),
            is_ready: false,
            ready_at: now() + seconds(0.1..2.0),
            progress: None,
            activity: Activity::default(),
            has_been_ready: false,
            has_client: false,
            exit: None,
            is_stopping: false,
            is_docker_stopped: false,
            is_fenced: false,
            is_frozen: false,
            is_held_for_lease: false,
            to_resume: None,
            client: None,
            unsaved: None,
            memory: Memory::default(),
            is_cut_off: false,
            next_write: now(),
            last_write: None,
        };
        let mounts =
            container.launch.container.iter().flat_map(|container| &container.spec.options.mounts);
        for member in mounts.filter_map(|mount| mount.part()?.member.as_ref()) {
            fs::create_dir(container.launch.folder.join(member.as_str())).ok();
        }
        if container.launch.command[0] == "postgres" {
            container.create_database();
        }
        container.note(&format!("starts release {}", container.release));
        checks::on_start(&container);
        checks::layers::on_start(&container);
        checks::plans::on_start(&container);
        if container.is_job() {
            let fails = matches!(container.bug(), Some(Bug::Exits | Bug::JobFails));
            container.exit = Some((now() + seconds(0.3..6.0), Ended::Code(fails.into())));
        } else {
            container.begin_startup();
        }
        self.docker_stops.send_if_modified(|stops| stops.remove(&group.service));
        self.running.entry(group.service).or_insert(container)
    }

    /// Stops a server as a backup tool does. It stays under the guard.
    pub(crate) fn docker_stop(&mut self) -> Option<ProcessGroup> {
        let servers = self.running.values().filter(|own| own.serves() && !own.is_frozen);
        let group = try_pick(servers.map(|own| own.group))?;
        let container = self.running.get_mut(&group.service)?;
        container.note("is stopped through Docker");
        container.save();
        (container.is_docker_stopped, container.ready_at) = (true, Duration::MAX);
        (container.is_ready, container.has_been_ready) = (false, false);
        self.docker_stops.send_if_modified(|stops| stops.insert(group.service));
        Some(group)
    }

    /// Starts that container if it still exists, whatever has become of its lease.
    pub(crate) fn docker_start(&mut self, group: ProcessGroup) {
        let found = self.running.get_mut(&group.service);
        let Some(container) = found.filter(|own| own.group == group && !own.is_stopping) else {
            return;
        };
        container.note("is started through Docker");
        (container.is_docker_stopped, container.ready_at) = (false, now() + seconds(0.1..2.0));
        (container.started, container.boot_time) = (now(), self.clock.boot());
        self.docker_stops.send_if_modified(|stops| stops.remove(&group.service));
    }

    /// Kills a container from outside. If the agent was stopping it, the agent is not to blame for its memory.
    pub(crate) fn crash(&mut self, service: ServiceId) {
        let last_write = self.running.get(&service).and_then(|container| container.last_write);
        self.end(service, KILLED);
        if let Some(last) = last_write {
            checks::memory::on_crash(last);
        }
    }

    pub(crate) fn end(&mut self, service: ServiceId, how: Ended) {
        let Some(container) = self.running.remove(&service) else { return };
        if container.is_stopping {
            checks::plans::on_stop(&container);
        } else {
            container.note(&format!("exits ({how})"));
        }
        checks::layers::of(self.node).exit(service);
        if container.is_stopping
            && !self.is_disk_full
            && let Some(last) = container.last_write
        {
            checks::memory::on_end_by_agent(last);
        }
        let Instance { volume, epoch, pid, .. } = container.instance();
        self.exits
            .send(Exit { service, volume, epoch, pid, how, asked: container.is_stopping })
            .ok();
        container.client.and_then(|client| client.try_send(Output::Ended(how)).ok());
        self.changed.send_replace(());
        self.step_guard(Event::Gone(container.group));
    }

    /// What the guard does when the agent has died.
    pub(super) fn end_pauses(&mut self) {
        for group in self.guard.unfenced(self.clock.boot()) {
            if let Some(container) = self.running.get_mut(&group.service) {
                container.is_frozen &= container.is_held_for_lease;
            }
        }
    }

    pub(super) fn ask_guard(&mut self, agent: Incarnation, request: &Request) -> Reply {
        self.step_guard(Event::Asked(agent, request))
    }

    pub(super) fn step_guard(&mut self, event: Event<'_>) -> Reply {
        let mut actions = Vec::new();
        let reply = self.guard.step(self.clock.boot(), event, &mut actions);
        for action in actions {
            let (Action::Freeze { protected, .. }
            | Action::Thaw { protected, .. }
            | Action::Kill { protected, .. }) = action;
            let group = protected.group;
            match (
                action,
                self.running.get_mut(&group.service).filter(|container| container.group == group),
            ) {
                (Action::Freeze { .. }, Some(container)) if !container.is_fenced => {
                    container.note("is fenced");
                    checks::members::on_fence(container);
                    container.is_fenced = true;
                }
                (Action::Thaw { keep_frozen, resume, .. }, Some(container)) => {
                    if std::mem::take(&mut container.is_fenced) {
                        container.note("resumes");
                    }
                    container.is_frozen &= keep_frozen || !resume;
                    self.changed.send_replace(());
                }
                (Action::Kill { .. }, Some(_)) => self.end(group.service, Ended::Signal(9)),
                (Action::Kill { .. }, None) => {
                    self.starting.retain(|_, other| *other != group);
                    self.step_guard(Event::Gone(group));
                }
                _ => {}
            }
        }
        reply
    }

    pub(super) fn tick(&mut self, is_disk_full: bool) {
        self.is_disk_full = is_disk_full;
        self.step_guard(Event::Tick);
        let now = now();
        let mut ended = Vec::new();
        for (id, container) in
            self.running.iter_mut().filter(|(_, own)| !own.is_fenced && !own.is_frozen)
        {
            checks::singletons::on_work(container);
            let can_write = !is_disk_full && !container.is_docker_stopped;
            if can_write {
                container.convert();
            }
            let exit = container.exit.filter(|(at, _)| now >= *at);
            if !container.is_ready && now >= container.ready_at {
                container.is_ready = true;
                if !container.is_job() {
                    container.end_startup(can_write);
                }
                self.changed.send_replace(());
            }
            let is_due = now >= container.next_write || exit.is_some();
            if is_due
                && can_write
                && !container.is_cut_off
                && !container.is_converting()
                && ["write", "postgres"].contains(&container.launch.command[0].as_str())
            {
                container.write();
                container.report_write();
            }
            if let Some((_, how)) = exit.filter(|_| can_write) {
                container.save();
                application::on_exit(container, how);
            }
            if can_write {
                checks::layers::write(container, exit.is_some());
            }
            ended.extend(exit.map(|(_, how)| (*id, how)));
        }
        for (id, how) in ended {
            self.end(id, how);
        }
    }
}
