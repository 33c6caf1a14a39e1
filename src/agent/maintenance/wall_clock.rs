//! Compares this node's wall clock with its peers' clocks, and decides when data may expire by it.
//! A clock that is set a month ahead must not delete a month of snapshots.

use std::cmp::Ordering;
use std::time::Duration;

use flocker_agent::context::Context;
use flocker_agent::context::rpc_client::call_peer;
use flocker_agent::rpc::{Reply, Request};
use flocker_agent::state::events::About;
use flocker_base::clock::millis;
use flocker_base::sync::locked;
use flocker_base::{BootTime, StoreId, WallTime};

use super::{RPC_TIMEOUT, has_peers};

/// Clocks that differ by less agree.
const TOLERANCE: Duration = Duration::from_secs(60);
/// The most peers that are asked. One that agrees is enough.
const MAX_ASKED: usize = 3;
/// How long an agreement holds, unless the clock steps.
const RECHECK: Duration = Duration::from_secs(60);
/// The time to correct a clock that has stepped forward, or that no peer can confirm.
const PROBATION: Duration = Duration::from_secs(3600);

/// Detects steps of the wall clock against the monotonic one. Pure.
#[derive(Debug, Default)]
struct Steps {
    last: Option<(WallTime, BootTime)>,
    last_forward: Option<BootTime>,
}

impl Steps {
    /// Whether the clock has stepped since the last reading.
    fn observe(&mut self, wall: WallTime, boot: BootTime) -> bool {
        let last = self.last.replace((wall, boot));
        let expected = last.map_or(wall, |(was, at)| was + boot.saturating_since(at));
        let is_forward = wall > expected + TOLERANCE;
        if is_forward {
            self.last_forward = Some(boot);
        }
        is_forward || expected > wall + TOLERANCE
    }

    fn is_steady(&self, now: BootTime) -> bool {
        self.last_forward.is_none_or(|at| now >= at + PROBATION)
    }
}

#[derive(Debug, Default)]
pub(super) struct WallClockCheck {
    steps: Steps,
    /// Since when no peer has answered.
    alone: Option<BootTime>,
    agreed_at: Option<BootTime>,
}

impl WallClockCheck {
    /// Whether the clock has not stepped forward lately. Peers cannot vouch for such a step: they
    /// may share a faulty time server.
    pub(super) fn is_steady(&mut self, cx: &Context) -> bool {
        if self.steps.observe(cx.clock.wall(), cx.now()) {
            self.agreed_at = None;
        }
        self.steps.is_steady(cx.now())
    }

    pub(super) async fn look(&mut self, cx: &Context) {
        let wall = cx.clock.wall();
        let boot = cx.now();
        let is_steady = self.is_steady(cx);
        if self.agreed_at.is_some_and(|at| boot < at + RECHECK) {
            return;
        }
        let verdict = compare_with_peers(cx).await;
        report(cx, verdict);
        self.alone = verdict.is_none().then(|| self.alone.unwrap_or(boot));
        let is_on_its_own =
            self.alone.is_some_and(|since| !has_peers(cx) || boot >= since + PROBATION);
        let Some(verdict) = verdict.or(is_on_its_own.then_some(Ordering::Equal)) else { return };
        if verdict.is_eq() {
            self.agreed_at = Some(boot);
            cx.map.trust_clock();
        }
        if verdict.is_le() && is_steady {
            cx.replicator.agree_on_time(wall, boot);
        }
    }
}

/// `Greater` if this clock is ahead of all that were checked; `None` if no peer answers.
async fn compare_with_peers(cx: &Context) -> Option<Ordering> {
    let mut verdicts = Vec::new();
    for peer in cx.live_peers().into_iter().take(MAX_ASKED) {
        match compare(cx, peer).await {
            Some(Ordering::Equal) => return Some(Ordering::Equal),
            verdict => verdicts.extend(verdict),
        }
    }
    verdicts.into_iter().min()
}

async fn compare(cx: &Context, peer: StoreId) -> Option<Ordering> {
    let is_past = |time| async move {
        let reply = call_peer(cx, peer, &Request::IsPast { time }, RPC_TIMEOUT).await;
        reply.ok().map(|reply| matches!(reply, Reply::Done))
    };
    let now = cx.clock.wall();
    if !is_past(WallTime::from_millis(now.as_millis().saturating_sub(millis(TOLERANCE)))).await? {
        return Some(Ordering::Greater);
    }
    Some(if is_past(now + TOLERANCE).await? { Ordering::Less } else { Ordering::Equal })
}

fn report(cx: &Context, verdict: Option<Ordering>) {
    let (kind, relation) = match verdict {
        Some(Ordering::Greater) => ("clock.ahead", "ahead of"),
        Some(Ordering::Less) => ("clock.behind", "behind"),
        Some(Ordering::Equal) | None => {
            *locked(&cx.health.clock_offset) = None;
            return;
        }
    };
    let problem =
        format!("is more than a minute {relation} its peers: synchronize all clocks with NTP");
    if locked(&cx.health.clock_offset).replace(format!("its clock {problem}")).is_none() {
        let text = format!("the clock of {} {problem}", cx.name);
        tracing::warn!("{text}");
        cx.events.add(cx.clock.wall(), kind, About::Cluster(cx.name.as_str()), text);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_expires_for_an_hour_after_a_step_forward() {
        let mut steps = Steps::default();
        for (wall, boot, has_stepped, is_steady) in [
            (9_000, 0, false, true),
            (9_150, 100, false, true),
            (5_000, 102, true, true),
            (90_000, 104, true, false),
            (93_599, 3_703, false, false),
            (93_600, 3_704, false, true),
        ] {
            let now = BootTime::from_millis(boot * 1000);
            assert_eq!(steps.observe(WallTime::from_millis(wall * 1000), now), has_stepped);
            assert_eq!(steps.is_steady(now), is_steady, "at {boot}");
        }
    }
}
