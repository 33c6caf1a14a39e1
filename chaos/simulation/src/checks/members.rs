//! Members of a database cluster keep their majority, and each depends only on its own node.

use std::collections::BTreeMap;
use std::time::Duration;

use flocker::api::Status;
use flocker_simulator::now;
use futures_util::future::join_all;
use tokio::time::sleep;

use super::{Check, STOPPING, data, settled};
use crate::cluster::{self, within};
use crate::faults::{POWER_LOSS, PROBE};
use crate::history::{Effect, history};
use crate::machine::Machine;
use crate::machine::containers::{Container, KILLED};
use crate::projects::STORE;
use crate::random::{pick, within as number_in};

/// An agent cannot know of a fault that is younger than this.
const NOTICE: Duration = Duration::from_secs(4);
/// Several times the duration of a lease.
const OUTAGE: Duration = Duration::from_secs(10);
const RESTART_LIMIT: Duration = Duration::from_secs(70);

/// An agent is about to stop a container.
pub(crate) fn on_stop(container: &Container) {
    let is_member = |member: &Container| member.service.project == STORE && member.serves();
    if !is_member(container) || cluster::containers().into_iter().filter(is_member).count() != 2 {
        return;
    }
    let mut history = history();
    let is_unnoticed =
        history.actions.iter().any(|action| action.is_fault() && action.began + NOTICE > now());
    let is_forced = history.has_cause(
        Effect::Stop,
        STORE,
        data::disturbed_since(&history, now()).saturating_sub(STOPPING),
    ) || history.has_cause(Effect::Override, STORE, Duration::ZERO);
    if !is_unnoticed && !is_forced {
        let text = format!("{} was stopped while another member was down", container.service);
        history.violate(Check::MajorityKept, STORE, text);
    }
}

/// The guard has frozen a container, because its lease was ending.
pub(crate) fn on_fence(container: &Container) {
    let service = container.service;
    let mut history = history();
    let may_be_replaced = [Effect::SetBack, Effect::Override]
        .iter()
        .any(|effect| history.has_cause(*effect, service.project, container.started));
    if service.is_member() && !may_be_replaced {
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
    if let Err(why) = outcome {
        history().violate(Check::LiveMembersRun, "", why);
    }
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
        let write = &history.writes[*number];
        let service = write.service;
        let may_be_dropped = history.has_cause(Effect::Override, service.project, Duration::ZERO)
            || history
                .causes(Effect::SetBack, service.project, write.at, now())
                .any(|action| action.name != "promote" && !action.name.starts_with("replace"));
        let was_continued = history.writes.iter().any(|later| later.previous == Some(*number));
        if write.volume == *next_volume
            && nodes.contains(&write.node)
            && !may_be_dropped
            && !was_continued
            && data::stored_writes(write.volume, service).all(|stored| stored != *number)
        {
            let text =
                format!("the replaced {service} has no branch with its write of {:.1?}", write.at);
            history.violate(Check::LostWritesKept, service.project, text);
        }
    }
}
