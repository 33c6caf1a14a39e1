//! What goes wrong. Each fault hits one machine for a while, and then ends.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::Mutex;
use std::time::Duration;

use flocker_base::sync::locked;
use flocker_replicate::backend::memory::Operation;
use flocker_simulator::now;
use tokio::time::sleep;

pub(crate) mod lasting;

use crate::cluster::machines;
use crate::effects::{Effect, Effects};
use crate::history::{Outcome, history};
use crate::machine::{Machine, Shortage};
use crate::random::{chance, pick, seconds, try_pick};

pub(crate) const PARTITION: &str = "partition";
pub(crate) const KILLED_CLIENT: &str = "killed client";
/// The loss of a node while status shows no problem.
pub(crate) const PROBE: &str = "failover probe";

/// The machines that have a fault now.
static AFFECTED: Mutex<BTreeSet<usize>> = Mutex::new(BTreeSet::new());

/// The links that lose all datagrams now.
static BROKEN: Mutex<BTreeSet<(Ipv4Addr, Ipv4Addr)>> = Mutex::new(BTreeSet::new());

/// Begins a fault, and returns what ends it.
type Inject = fn(&'static Machine) -> Box<dyn FnOnce()>;

#[derive(Clone, Copy)]
pub(crate) struct Fault {
    pub(crate) name: &'static str,
    effects: &'static [Effect],
    inject: Inject,
}

const fn fault(name: &'static str, inject: Inject) -> Fault {
    Fault { name, effects: &[Effect::Fault, Effect::Outage], inject }
}

/// A fault that leaves replication and leases alone, and so explains no loss of data.
const fn mishap(name: &'static str, inject: Inject) -> Fault {
    Fault { name, effects: &[Effect::Fault], inject }
}

pub(crate) const POWER_LOSS: Fault = fault("power loss", |machine| {
    machine.reboot();
    keep_down(machine)
});
pub(crate) const ISOLATION: Fault = fault("isolation", |machine| cut(&[machine], &machines(), 1.0));
pub(crate) const AGENT_CRASH: Fault = fault("agent crash", |machine| {
    machine.kill_agent();
    keep_down(machine)
});
pub(crate) const FULL_DISK: Fault = fault("full disk", |machine| run_out(machine, Shortage::Bytes));
pub(crate) const NO_INODES: Fault =
    fault("no inodes", |machine| run_out(machine, Shortage::Inodes));
pub(crate) const STALLED_REPLICATION: Fault = fault("stalled replication", |machine| {
    let fail = |times| machine.storage.iter().for_each(|it| it.fail(Operation::Send, times));
    fail(u32::MAX);
    Box::new(move || fail(0))
});
const AGENT_PAUSE: Fault = fault("agent pause", |machine| {
    let agent = machine.state().agent.clone();
    agent.iter().for_each(|agent| agent.process.set_paused(true));
    Box::new(move || agent.iter().for_each(|agent| agent.process.set_paused(false)))
});
pub(crate) const SLOW_DOCKER: Fault = mishap("slow Docker", |machine| {
    machine.state().docker_delay = seconds(0.5..12.0);
    Box::new(|| machine.state().docker_delay = Duration::ZERO)
});

pub(crate) const ALL: [Fault; 18] = [
    POWER_LOSS,
    ISOLATION,
    AGENT_CRASH,
    Fault {
        name: "agent restart",
        effects: &[Effect::Fault, Effect::Outage, Effect::Interrupt],
        inject: |machine| {
            machine.state().agent.iter().for_each(|agent| agent.shutdown.cancel());
            keep_down(machine)
        },
    },
    AGENT_PAUSE,
    fault(PARTITION, |machine| cut(&[machine, partner(machine)], &machines(), 1.0)),
    fault("broken link", |machine| cut(&[machine], &[partner(machine)], 1.0)),
    fault("one-way link", |machine| {
        let to = partner(machine).address();
        set_loss(machine.address(), to, 1.0);
        Box::new(move || set_loss(machine.address(), to, 0.0))
    }),
    fault("packet loss", |machine| cut(&[machine], &machines(), 0.2)),
    mishap("clock jump", |machine| {
        let offset = pick([5, 90, 7200]) * if chance(0.7) { 1 } else { -1 };
        history().note("", &format!("  by {offset} s"));
        machine.host.set_clock_offset(offset * 1000);
        Box::new(|| machine.host.set_clock_offset(0))
    }),
    FULL_DISK,
    NO_INODES,
    STALLED_REPLICATION,
    fault("slow disk", |machine| {
        machine.host.set_slow_disk(true);
        Box::new(|| machine.host.set_slow_disk(false))
    }),
    SLOW_DOCKER,
    mishap("registry outage", |machine| {
        machine.state().is_registry_down = true;
        Box::new(|| machine.state().is_registry_down = false)
    }),
    mishap("docker stop", |machine| {
        let stopped = machine.containers().docker_stop();
        Box::new(move || {
            if let Some(own) = stopped {
                machine.containers().docker_start(own);
            }
        })
    }),
    mishap("container crash", |machine| {
        let mut containers = machine.containers();
        if let Some(id) = try_pick(containers.running.keys().copied()) {
            containers.crash(id);
        }
        Box::new(|| ())
    }),
];

pub(crate) fn names() -> impl Iterator<Item = &'static str> {
    ALL.into_iter().map(|fault| fault.name).chain([KILLED_CLIENT])
}

fn set_loss(from: Ipv4Addr, to: Ipv4Addr, loss: f64) {
    flocker_simulator::set_loss(from, to, loss);
    if loss < 1.0 {
        locked(&BROKEN).remove(&(from, to));
    } else {
        locked(&BROKEN).insert((from, to));
    }
}

/// Whether containers on these two machines reach each other. Their agents carry the packets.
pub(crate) fn are_connected(one: usize, other: usize) -> bool {
    let all = machines();
    let sends = |from: &Machine, to: &Machine| {
        let link = (from.address(), to.address());
        from.state().agent.is_some() && !locked(&BROKEN).contains(&link)
    };
    one == other || (sends(all[one], all[other]) && sends(all[other], all[one]))
}

fn run_out(machine: &'static Machine, shortage: Shortage) -> Box<dyn FnOnce()> {
    machine.set_shortage(Some(shortage));
    Box::new(|| machine.set_shortage(None))
}

fn keep_down(machine: &'static Machine) -> Box<dyn FnOnce()> {
    machine.state().down_until = Duration::MAX;
    Box::new(|| machine.state().down_until = now())
}

fn partner(machine: &Machine) -> &'static Machine {
    let other = pick(machines().into_iter().filter(|other| other.index != machine.index));
    let mut history = history();
    history.note("", &format!("  with {}", other.name));
    history.actions.last_mut().expect("the fault has begun").effects.nodes.push(other.index);
    other
}

/// Loses a share of the datagrams between a group and those of the others that are not in it.
fn cut(group: &[&Machine], others: &[&Machine], loss: f64) -> Box<dyn FnOnce()> {
    let outside = others.iter().filter(|other| group.iter().all(|own| own.index != other.index));
    let links: Vec<_> = outside
        .flat_map(|other| group.iter().map(|own| (own.address(), other.address())))
        .collect();
    let set = move |loss| {
        for (a, b) in &links {
            set_loss(*a, *b, loss);
            set_loss(*b, *a, loss);
        }
    };
    set(loss);
    Box::new(move || set(0.0))
}

impl Fault {
    pub(crate) const fn named(self, name: &'static str) -> Self {
        Self { name, ..self }
    }

    pub(crate) fn loses_storage(self) -> bool {
        self.effects.contains(&Effect::LoseStorage)
    }

    /// Lets the fault last while `work` runs.
    pub(crate) async fn during<T>(
        self,
        machine: &'static Machine,
        work: impl Future<Output = T>,
    ) -> T {
        locked(&AFFECTED).insert(machine.index);
        let number = history().begin(
            self.name,
            "",
            Effects::on(machine.index, self.effects),
            format!("{}: FAULT {}", machine.name, self.name),
        );
        let heal = (self.inject)(machine);
        let result = work.await;
        heal();
        history().end(number, Outcome::Done, "ends");
        locked(&AFFECTED).remove(&machine.index);
        result
    }
}

/// Whether this machine has a fault now.
pub(crate) fn affects(machine: &Machine) -> bool {
    locked(&AFFECTED).contains(&machine.index)
}

/// Pauses an agent while it waits for Docker, so that its requests have long timed out when it resumes.
pub(crate) async fn pause_during_docker_requests(machine: &'static Machine) {
    SLOW_DOCKER.during(machine, sleep(seconds(8.0..12.0))).await;
    AGENT_PAUSE.during(machine, sleep(seconds(30.0..45.0))).await;
    // What the agent concludes has to reach the others' status before that is judged.
    sleep(Duration::from_secs(8)).await;
}
