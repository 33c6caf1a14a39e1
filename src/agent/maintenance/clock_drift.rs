//! Measures this node's clock rate against its peers'. Leases are safe only within a bounded drift,
//! so a node that differs from most peers by half that bound moves its services away and takes none
//! over.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use flocker_agent::context::Context;
use flocker_agent::context::rpc_client::call_peer;
use flocker_agent::rpc::{Reply, Request};
use flocker_agent::state::events::About;
use flocker_base::{BootTime, StoreId};
use flocker_gossip::lease::LeaseConfig;
use flocker_moves::context::MoveContext;
use flocker_moves::migration::evacuate;
use tokio_util::sync::CancellationToken;

/// Time between two rounds of readings. What a reading is late by counts for less the longer it is.
const READ_EVERY: Duration = Duration::from_secs(120);
/// Time for a node to tell what its clock shows.
const RPC_TIMEOUT: Duration = Duration::from_secs(2);
/// So many nodes are asked.
const MAX_ASKED: usize = 3;
/// A machine that is paused is behind all others once. A slow clock falls behind round after round.
const ROUNDS: u32 = 2;

/// What another node's clock showed, between these two instants of this one.
#[derive(Clone, Copy, Debug)]
struct Reading {
    asked: BootTime,
    theirs: BootTime,
    heard: BootTime,
}

impl Reading {
    /// How much faster than this one the other clock ran since an earlier reading, in millionths: at least, and
    /// at most. `None` if it began anew, with its machine.
    fn faster(&self, since: &Self) -> Option<RangeInclusive<i64>> {
        let theirs = i64::try_from(self.theirs.saturating_since(since.theirs).as_micros()).ok()?;
        let rate = |own: Duration| {
            let own = i64::try_from(own.as_micros()).ok().filter(|own| *own > 0)?;
            Some((theirs - own).saturating_mul(1_000_000) / own)
        };
        let least = rate(self.heard.saturating_since(since.asked))?;
        let most = rate(self.asked.saturating_since(since.heard))?;
        (theirs > 0).then_some(least..=most)
    }
}

/// What the rounds of readings show.
#[derive(Debug, Default)]
struct DriftMonitor {
    last: BTreeMap<StoreId, Reading>,
    astray: u32,
}

impl DriftMonitor {
    /// Takes in a round. Answers by how many millionths most others' clocks run faster (or, below zero, slower)
    /// than this one, once that is more than is good. Of two nodes none can tell whose clock is wrong.
    fn judge(&mut self, round: BTreeMap<StoreId, Reading>, most: i64) -> Option<i64> {
        let since = |(store, reading): (&StoreId, &Reading)| reading.faster(self.last.get(store)?);
        let rates: Vec<_> = round.iter().filter_map(since).collect();
        self.last = round;
        let faster: Vec<i64> = rates.iter().map(|r| *r.start()).filter(|r| *r > most).collect();
        let slower: Vec<i64> = rates.iter().map(|r| *r.end()).filter(|r| *r < -most).collect();
        let agreed = [faster, slower].into_iter().find(|all| all.len() * 2 > rates.len());
        let Some(agreed) = agreed.filter(|all| all.len() > 1) else {
            self.astray = 0;
            return None;
        };
        self.astray += 1;
        let by = agreed.into_iter().min_by_key(|by| by.abs());
        by.filter(|_| self.astray >= ROUNDS)
    }
}

/// Compares clocks until told to stop.
pub(crate) async fn watch(cx: Arc<MoveContext>, stop: CancellationToken) -> Result<()> {
    let most = i64::from(LeaseConfig::default().drift_percent) * 10_000 / 2;
    let mut pace = DriftMonitor::default();
    let mut was_astray = false;
    loop {
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            () = tokio::time::sleep(READ_EVERY) => {}
        }
        let round = tokio::select! {
            () = stop.cancelled() => return Ok(()),
            round = read(&cx) => round,
        };
        let astray = pace.judge(round, most).map(described);
        cx.health.set_clock(astray.clone());
        if astray.is_some() != was_astray {
            was_astray = astray.is_some();
            let text = match &astray {
                Some(why) => format!(
                    "{} steps down as master wherever another node can take over: {why}",
                    cx.name
                ),
                None => format!(
                    "the clock of {} runs at the same rate as other nodes' clocks again",
                    cx.name
                ),
            };
            tracing::error!("{text}");
            cx.events.add(cx.clock.wall(), "node.clock", About::Cluster(cx.name.as_str()), text);
            cx.wake.for_all();
        }
        if astray.is_some() {
            evacuate::move_all_away(&cx).await;
        }
    }
}

/// For people.
fn described(millionths: i64) -> String {
    let (way, by) = if millionths > 0 { ("slow", millionths) } else { ("fast", -millionths) };
    format!(
        "its clock runs {}.{:02} % too {way} compared with other nodes (see \
         /sys/devices/system/clocksource; a virtual machine may have moved to another host)",
        by / 10_000,
        by % 10_000 / 100
    )
}

/// What the clocks of a few others show: the same ones each time, as long as they live.
async fn read(cx: &Context) -> BTreeMap<StoreId, Reading> {
    let mut peers = cx.live_peers();
    peers.sort_unstable_by_key(|store| (*store < cx.me, *store));
    let mut round = BTreeMap::new();
    for store in peers.into_iter().take(MAX_ASKED) {
        let asked = cx.now();
        // One of another version does not know the question.
        if let Ok(Reply::Clock(theirs)) = call_peer(cx, store, &Request::Clock, RPC_TIMEOUT).await {
            round.insert(store, Reading { asked, theirs, heard: cx.now() });
        }
    }
    round
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Rounds two minutes apart of three nodes whose clocks run so many millionths faster than this one; each
    /// answer takes so many milliseconds.
    fn rounds(faster: [i64; 3], late: u64, count: u64) -> Vec<BTreeMap<StoreId, Reading>> {
        let reading = |round: u64, ppm: i64| {
            let millis = 1_000_000 + round * 120_000;
            let theirs = i64::try_from(millis).expect("small") * (1_000_000 + ppm) / 1_000_000;
            Reading {
                asked: BootTime::from_millis(millis - late),
                theirs: BootTime::from_millis(u64::try_from(theirs).expect("positive")),
                heard: BootTime::from_millis(millis + late),
            }
        };
        let stores = [1, 2, 3].map(|n| StoreId::from_bytes([n; 16]));
        let round = |round| stores.into_iter().zip(faster.map(|ppm| reading(round, ppm))).collect();
        (0..count).map(round).collect()
    }

    fn last(faster: [i64; 3], late: u64, count: u64) -> Option<i64> {
        let mut pace = DriftMonitor::default();
        rounds(faster, late, count).into_iter().map(|round| pace.judge(round, 5_000)).last()?
    }

    #[test]
    fn a_clock_is_wrong_if_most_others_say_so_for_two_rounds() {
        assert_eq!(last([40, -30, 200], 10, 5), None, "oscillators differ by as much");
        let slow = last([20_000, 19_900, 20_050], 10, 3).expect("two per cent");
        assert!((19_600..=20_000).contains(&slow), "{slow}");
        assert_eq!(last([20_000, 19_900, 20_050], 10, 2), None, "once may be a pause");
        assert!(last([-20_000, -19_900, 0], 10, 3).is_some_and(|fast| fast < -19_000));
        assert_eq!(last([20_000, 0, 0], 10, 5), None, "it is the other one's that is wrong");
        assert_eq!(last([20_000, -20_000, 0], 10, 5), None, "nobody agrees");
        assert_eq!(last([6_000, 6_000, 6_000], 500, 5), None, "answers are too late to be sure");
        assert!(described(12_345).contains("1.23 % too slow"), "{}", described(12_345));
    }

    #[test]
    fn of_two_nodes_none_can_tell_and_a_machine_that_starts_anew_says_nothing() {
        let mut pace = DriftMonitor::default();
        for mut round in rounds([20_000; 3], 10, 5) {
            round.retain(|store, _| store.as_bytes()[0] == 1);
            assert_eq!(pace.judge(round, 5_000), None);
        }
        let rounds = rounds([0; 3], 10, 2);
        let (store, reading) = rounds[1].iter().next().expect("one");
        let rebooted = Reading { theirs: BootTime::from_millis(5), ..*reading };
        assert_eq!(rebooted.faster(&rounds[0][store]), None);
    }
}
