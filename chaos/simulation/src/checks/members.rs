//! Members of a database cluster keep their majority, and each depends only on its own node.

use std::collections::BTreeMap;
use std::time::Duration;

use flocker::api::Status;
use flocker_simulator::now;
use futures_util::future::join_all;
use tokio::time::sleep;

use super::{Check, STOPPING, data, expected, settled};
use crate::cluster::{self, within};
use crate::effects::Effect;
use crate::faults::{POWER_LOSS, PROBE};
use crate::history::history;
use crate::machine::Machine;
use crate::machine::containers::{Container, KILLED};
use crate::projects::{STORE, servers};
use crate::random::{pick, within as number_in};

/// An agent cannot know of a fault, a crash or a forced stop that is younger than this.
const NOTICE: Duration = Duration::from_secs(4);
/// Several times the duration of a lease.
const OUTAGE: Duration = Duration::from_secs(10);
const RESTART_LIMIT: Duration = Duration::from_secs(70);

/// An agent is about to stop a container.
pub(crate) fn on_stop(container: &Container) {
    let is_member = |member: &Container| member.service.project == STORE && member.serves();
    if !is_member(container) {
        return;
    }
    let serving: Vec<Container> = cluster::containers().into_iter().filter(is_member).collect();
    let is_smaller = servers(STORE).any(expected::may_be_removed);
    let mut history = history();
    let since = data::disturbed_since(&history, &[container.node], now()).saturating_sub(STOPPING);
    let is_forced =
        history.causes_on(Effect::Interrupt, container.service, since).any(|it| !it.is_fault());
    // A stop that the user has demanded, and one in a store that has no majority to lose, are not this check's business.
    if is_forced || serving.len() < 2 {
        return;
    }
    let is_unnoticed = history.actions.iter().any(|action| {
        (action.is_fault() || action.effects.has(Effect::Interrupt))
            && action.began + NOTICE > now()
    }) || history.crashes.get(STORE).is_some_and(|at| *at + NOTICE > now());
    let is_shutdown = history
        .causes(Effect::Interrupt, "", now().saturating_sub(STOPPING), now())
        .any(|action| action.is_fault() && action.effects.nodes.contains(&container.node));
    let has_gone_member = serving.iter().any(|member| history.is_gone(member.node, now()))
        || servers(STORE).any(|member| {
            let last = history.writes.iter().rfind(|write| write.service == member);
            last.is_some_and(|write| history.is_gone(write.node, now()))
        });
    // While the store grows or shrinks, only its own protocol knows who votes.
    let is_resizing =
        serving.len() == 3 && serving.iter().any(|own| servers(STORE).all(|it| it != own.service));
    if serving.len() > 2 && !is_resizing {
        history.hold(Check::MajorityKept);
    } else if is_unnoticed || is_shutdown || has_gone_member || is_smaller || is_resizing {
        history.excuse(Check::MajorityKept);
    } else {
        let text = format!("{} was stopped while another member was down", container.service);
        history.violate(Check::MajorityKept, STORE, text);
    }
}

/// The guard has frozen a container, because its lease was ending.
pub(crate) fn on_fence(container: &Container) {
    let service = container.service;
    if !service.is_member() {
        return;
    }
    let mut history = history();
    let may_be_replaced = history.is_gone(container.node, now())
        || [Effect::SetBack, Effect::Delete]
            .into_iter()
            .any(|effect| history.causes_on(effect, service, container.started).next().is_some());
    if may_be_replaced {
        history.excuse(Check::LiveMembersRun);
    } else {
        history.violate(Check::LiveMembersRun, service.project, format!("{service} was fenced"));
    }
}

/// Takes the power from all nodes but one or two. Their members must go on, and survive a crash or a reboot.
pub(crate) async fn probe_independence(status: &Status) {
    let mut lost = settled::members(status);
    let survivors: Vec<_> =
        (0..number_in(1..=2)).map(|_| lost.swap_remove(number_in(0..lost.len()))).collect();
    let outages = lost
        .into_iter()
        .map(|machine| POWER_LOSS.named(PROBE).during(machine, std::future::pending::<()>()));
    let outcome = tokio::select! {
        biased;
        _ = join_all(outages) => return,
        outcome = survive(&survivors) => outcome,
    };
    history().judge(Check::LiveMembersRun, "", outcome);
}

async fn survive(survivors: &[&'static Machine]) -> Result<(), String> {
    let serving = || {
        cluster::containers().into_iter().filter(|own| {
            own.service.is_member()
                && own.serves()
                && survivors.iter().any(|machine| machine.index == own.node)
        })
    };
    let before: Vec<_> = serving().collect();
    let all_serve = |when: &str| {
        let down = before.iter().find(|old| serving().all(|own| own.service != old.service));
        down.map_or(Ok(()), |old| Err(format!("{} does not serve {when}", old.service)))
    };
    sleep(OUTAGE).await;
    all_serve("without the other nodes")?;
    let machine = pick(survivors);
    let fault = pick(["a reboot", "its crash", "its crash and the agent's"]);
    history().note("", &format!("{}: {fault}", machine.name));
    match fault {
        "a reboot" => machine.reboot(),
        "its crash" => {}
        _ => machine.kill_agent(),
    }
    for old in &before {
        machine.containers().end(old.group.service, KILLED);
    }
    within(RESTART_LIMIT, async || all_serve(&format!("after {fault}"))).await
}

/// What an instance on one of these nodes wrote until it learned of its replacement is in a branch.
pub(crate) fn verify_replaced(nodes: &[usize]) {
    let mut history = history();
    let writes = history.writes.iter().enumerate().filter(|(_, write)| write.service.is_member());
    let last: BTreeMap<_, _> =
        writes.map(|(number, write)| ((write.volume, write.epoch.generation), number)).collect();
    for (number, (next_volume, _)) in last.values().zip(last.keys().skip(1)) {
        let write = history.writes[*number].clone();
        let service = write.service;
        let was_continued = history.writes.iter().any(|later| later.previous == Some(*number));
        if write.volume != *next_volume || was_continued {
            continue;
        }
        if data::is_stored(&history, write.volume, service, *number) {
            history.hold(Check::LostWritesKept);
        } else if !nodes.contains(&write.node) || data::may_be_dropped(&history, &write) {
            history.excuse(Check::LostWritesKept);
        } else {
            let text =
                format!("the replaced {service} has no branch with its write of {:.1?}", write.at);
            history.violate(Check::LostWritesKept, service.project, text);
        }
    }
}
