//! Orders and renews certificates. The live node with the lowest name does it, so another takes over when
//! that one is lost. During a partition each side may order: that wastes a certificate and nothing else.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use flocker_agent::context::Context;
use flocker_agent::context::capabilities::{Capability, lacks};
use flocker_agent::state::events::About;
use flocker_base::sync::locked;
use flocker_base::{BootTime, Name, WallTime};
use flocker_gossip::map::Edit;
use flocker_gossip::membership::Liveness;
use flocker_gossip::model::{SecretName, SecretSpec};
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio_util::sync::CancellationToken;

use client::RetryAfter;
use records::{Account, Issued};

pub(crate) mod client;
pub(crate) mod lego;
pub mod records;
pub mod requests;

use crate::context::RouteContext;

/// The time between two steps while there is an account: renewals and retries are due by time.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a node waits before it orders: for its map and its view of the members to be current, and
/// for a new route or account to reach the nodes that may be challenged.
const SETTLE: Duration = Duration::from_secs(3);
/// The first and the longest pause after a failure. Let's Encrypt allows five failures an hour.
const MIN_BACKOFF: Duration = Duration::from_secs(120);
const MAX_BACKOFF: Duration = Duration::from_secs(6 * 3600);
/// The longest `Retry-After` that is obeyed: the window of Let's Encrypt's limits.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(7 * 86_400);
const AFTER_RETURN: Duration = Duration::from_secs(15 * 60);
/// How long the first node has for a new certificate before the next one tries, and so on. It may lack a
/// route to the authority.
const HEAD_START: Duration = Duration::from_secs(5 * 60);
/// The first pause of the other nodes, whose failures count against the same limit.
const DEPUTY_BACKOFF: Duration = Duration::from_secs(3600);
const MAX_ORDERERS: u32 = 3;
/// The most orders that a node has under way. One may wait half an hour for its DNS record.
const MAX_ORDERS: usize = 4;
/// The most failures that a node reports, and the characters of each reason.
const MAX_REPORTED: usize = 20;
const MAX_REASON: usize = 400;

/// When each host that needs a certificate may be tried. Pure.
#[derive(Debug, Default)]
struct Schedule {
    /// The `enabled` of the account that this is for.
    account: Option<WallTime>,
    hosts: BTreeMap<String, Attempts>,
    /// The number of live nodes at the last step.
    nodes: usize,
    /// This node's place among those that order; the first has 0.
    rank: u32,
    /// Since when each host has been without a certificate of the account's authority.
    missing: BTreeMap<String, BootTime>,
    /// The hosts whose orders are under way.
    ordering: BTreeSet<String>,
}

#[derive(Debug)]
struct Attempts {
    next: BootTime,
    /// The authority has asked for no attempt before this.
    earliest: BootTime,
    count: u32,
    error: Option<String>,
}

impl Schedule {
    /// Forgets all attempts. The orders that are under way go on.
    fn reset(&mut self) {
        *self = Self { ordering: std::mem::take(&mut self.ordering), ..Self::default() };
    }

    /// Takes the hosts that are due now, and returns one to try. It counts as tried at once, so that an
    /// authority whose certificates are due on arrival is not asked in a loop.
    fn next(&mut self, account: WallTime, due: &[String], now: BootTime) -> Option<String> {
        if self.account.replace(account) != Some(account) {
            self.hosts.clear();
        }
        self.hosts.retain(|host, _| due.contains(host));
        for host in due {
            let first = Attempts { next: now + SETTLE, earliest: now, count: 0, error: None };
            self.hosts.entry(host.clone()).or_insert(first);
        }
        // A domain and its wildcard are validated through the same record.
        let ordering = &self.ordering;
        let is_free = |host: &str| {
            let domain = host.trim_start_matches("*.");
            ordering.len() < MAX_ORDERS
                && ordering.iter().all(|own| own.trim_start_matches("*.") != domain)
        };
        let mut ready =
            self.hosts.iter_mut().filter(|(host, attempts)| attempts.next <= now && is_free(host));
        // The first node may only be busy with a long list, so the others begin at its end.
        let (host, attempts) = if self.rank == 0 { ready.next() } else { ready.next_back() }?;
        let backoff = if self.rank == 0 { MIN_BACKOFF } else { DEPUTY_BACKOFF };
        attempts.next = now + (backoff * (1 << attempts.count.min(10))).min(MAX_BACKOFF);
        attempts.count += 1;
        Some(host.clone())
    }

    /// Takes the hosts without a certificate, and returns those that a node of this rank is to order.
    fn note_missing(&mut self, rank: u32, mut hosts: Vec<String>, now: BootTime) -> Vec<String> {
        if std::mem::replace(&mut self.rank, rank) != rank {
            self.hosts.clear();
        }
        self.missing.retain(|host, _| hosts.contains(host));
        hosts.retain(|host| {
            *self.missing.entry(host.clone()).or_insert(now) + HEAD_START * rank <= now
        });
        hosts
    }

    /// A dead node in DNS fails most validations, so a node that returns shortens long pauses.
    fn note_nodes(&mut self, nodes: usize, now: BootTime) {
        if std::mem::replace(&mut self.nodes, nodes) < nodes {
            self.hosts
                .values_mut()
                .for_each(|host| host.next = host.next.min(now + AFTER_RETURN).max(host.earliest));
        }
    }

    fn postpone(&mut self, host: &str, retry_after: Duration, now: BootTime) {
        if let Some(attempts) = self.hosts.get_mut(host) {
            attempts.earliest = now + retry_after.min(MAX_RETRY_AFTER);
            attempts.next = attempts.next.max(attempts.earliest);
        }
    }

    fn record(&mut self, host: &str, error: Option<String>) {
        if let Some(attempts) = self.hosts.get_mut(host) {
            attempts.error = error;
        }
    }

    fn failures(&self, now: BootTime) -> Vec<(String, String)> {
        let failure = |(host, it): (&String, &Attempts)| {
            let minutes = it.next.saturating_since(now).as_secs().div_ceil(60);
            let text = format!("{host} (next attempt in {minutes} min): {}", it.error.as_ref()?);
            Some((host.clone(), text))
        };
        self.hosts.iter().filter_map(failure).take(MAX_REPORTED).collect()
    }
}

/// The node that orders certificates, as far as this one knows.
pub(crate) fn orderer(cx: &RouteContext) -> Name {
    orderers(cx).into_iter().next().unwrap_or_else(|| cx.name.clone())
}

/// The nodes that can order, by name. The next ones obtain what the first has failed to.
fn orderers(cx: &RouteContext) -> Vec<Name> {
    let (members, view) = (Arc::clone(&cx.members.borrow()), cx.map_view());
    let uses_dns = locked(&cx.ingress.acme).account().is_some_and(|account| account.dns.is_some());
    let needed = if uses_dns { Capability::Dns } else { Capability::Format2 };
    let able = members.nodes.iter().filter(|(store, member)| {
        member.liveness == Liveness::Live
            && !lacks(cx, **store, needed)
            && view.node(store).is_none_or(|node| !node.spec.removed)
    });
    let names = able.map(|(_, member)| &member.facts.name).chain([&cx.name]);
    names.collect::<BTreeSet<_>>().into_iter().cloned().collect()
}

pub async fn run(cx: Arc<RouteContext>, stop: CancellationToken) -> Result<()> {
    let work = async {
        let mut schedule = Schedule::default();
        let mut orders = FuturesUnordered::<BoxFuture<'_, (String, _)>>::new();
        loop {
            // One more step follows the account's removal, and forgets its failures.
            let had_account = schedule.account.is_some();
            tokio::select! {
                () = cx.next_round(POLL_INTERVAL, |view| had_account || records::has_account(view)) => {}
                Some((host, outcome)) = orders.next() => conclude(&cx, &mut schedule, &host, outcome),
            }
            if let Some((account, host)) = next_order(&cx, &mut schedule) {
                schedule.ordering.insert(host.clone());
                orders.push(Box::pin(order(&cx, account, host)));
            }
            *locked(&cx.ingress.acme_failures) = schedule.failures(cx.now());
        }
    };
    stop.run_until_cancelled(work).await;
    Ok(())
}

/// The host for which this node is to begin an order now.
fn next_order(cx: &RouteContext, schedule: &mut Schedule) -> Option<(Arc<Account>, String)> {
    let account = locked(&cx.ingress.acme).account();
    let Some(account) = account else {
        schedule.reset();
        return None;
    };
    let order = orderers(cx);
    schedule.note_nodes(order.len(), cx.now());
    let Some((rank, _)) = (0..MAX_ORDERERS).zip(&order).find(|(_, node)| **node == cx.name) else {
        schedule.reset();
        return None;
    };
    let now = cx.clock.wall();
    let directory = &account.settings.directory;
    let mut due = Vec::new();
    let mut missing = Vec::new();
    for (host, issued) in locked(&cx.ingress.acme).hosts() {
        match issued.filter(|issued| issued.directory == *directory) {
            None => missing.push(host.clone()),
            Some(issued)
                if issued.is_overdue(now) || (rank == 0 && issued.is_due(directory, now)) =>
            {
                due.push(host.clone());
            }
            Some(_) => {}
        }
    }
    due.extend(schedule.note_missing(rank, missing, cx.now()));
    let host = schedule.next(account.enabled, &due, cx.now())?;
    Some((account, host))
}

/// The outcome is `None` if the settings have changed meanwhile.
async fn order(
    cx: &RouteContext,
    account: Arc<Account>,
    host: String,
) -> (String, Option<Result<()>>) {
    // An order may wait long for a DNS record, and must not keep corrected settings waiting.
    let mut changes = cx.local_changes();
    let changed = changes.wait_for(|| {
        let current = locked(&cx.ingress.acme).account();
        current.is_none_or(|current| current.dns != account.dns).then_some(())
    });
    let outcome = tokio::select! {
        outcome = obtain(cx, &account, &host) => Some(outcome),
        () = changed => None,
    };
    (host, outcome)
}

fn conclude(cx: &RouteContext, schedule: &mut Schedule, host: &str, outcome: Option<Result<()>>) {
    schedule.ordering.remove(host);
    let Some(error) = outcome.map(Result::err) else { return };
    if let Some(error) = &error {
        let pause = RetryAfter::pause(error, cx.clock.wall()).unwrap_or_default();
        // A slow failure outlasts its back-off.
        schedule.postpone(host, pause.max(MIN_BACKOFF), cx.now());
    }
    let error = error.map(|it| it.to_string().chars().take(MAX_REASON).collect::<String>());
    let (kind, text) = match &error {
        None => ("certificate.issued", format!("{} obtained a certificate for {host}", cx.name)),
        Some(why) => ("certificate.failed", format!("no certificate for {host}: {why}")),
    };
    tracing::info!("{text}");
    cx.events.add(cx.clock.wall(), kind, About::Cluster(host), text);
    schedule.record(host, error);
}

async fn obtain(cx: &RouteContext, account: &Account, host: &str) -> Result<()> {
    ensure!(account.can_validate(host), "a wildcard needs 'flocker https enable --dns PROVIDER'");
    let secret = match account.dns_for(host) {
        Some(dns) => lego::order(&cx.programs, account, dns, host).await?,
        None => client::order(account, host).await?,
    };
    Issued::parse(host, secret.as_bytes())
        .map_err(|why| anyhow!("the certificate issued by the CA is not usable: {why}"))?;
    let name = records::host_secret(host).context("the name is not valid")?;
    cx.map.edit(vec![put(cx, name, secret.as_bytes())?]).map_err(|error| anyhow!("{error}"))?;
    cx.refresh_routes();
    Ok(())
}

/// The edit that stores one of the secrets of automatic HTTPS.
pub(crate) fn put(cx: &Context, name: SecretName, value: &[u8]) -> Result<Edit> {
    let key = cx.certificate.sealing_key().map_err(|why| anyhow!(why))?;
    let sealed = key.seal(&name, value, cx.random32()).map_err(|error| anyhow!("{error}"))?;
    Ok(Edit::PutSecret(SecretSpec { name, sealed, changed: cx.clock.wall() }))
}

#[cfg(test)]
mod tests {
    use super::*;

    const ACCOUNT: WallTime = WallTime::from_millis(1);

    fn at(seconds: u64) -> BootTime {
        BootTime::from_millis(seconds * 1000)
    }

    #[test]
    fn a_node_that_returns_shortens_a_long_pause() {
        let (mut schedule, due) = (Schedule::default(), ["a.example".to_owned()]);
        schedule.note_nodes(2, at(0));
        (0..=10).for_each(|day| drop(schedule.next(ACCOUNT, &due, at(day * 86_400))));
        for (nodes, is_tried) in [(2, false), (3, true)] {
            schedule.note_nodes(nodes, at(864_000));
            assert_eq!(schedule.next(ACCOUNT, &due, at(864_900)).is_some(), is_tried);
        }
    }

    #[test]
    fn retry_after_outlasts_the_return_of_a_node_but_not_a_week() {
        for (asked, expected) in [(5, 123), (7200, 7203), (u64::MAX, 604_803)] {
            let (mut schedule, due) = (Schedule::default(), ["a".to_owned()]);
            (0..=3).for_each(|now| drop(schedule.next(ACCOUNT, &due, at(now))));
            schedule.postpone("a", Duration::from_secs(asked), at(3));
            schedule.note_nodes(3, at(4));
            assert_eq!(schedule.hosts["a"].next, at(expected));
        }
    }

    #[test]
    fn a_failing_host_is_tried_five_times_in_the_first_hour_and_then_ever_more_rarely() {
        let (mut schedule, due) = (Schedule::default(), ["a".to_owned()]);
        let tried: Vec<u64> =
            (0..86_400).filter(|now| schedule.next(ACCOUNT, &due, at(*now)).is_some()).collect();
        assert_eq!(tried[..6], [3, 123, 363, 843, 1803, 3723]);
        assert_eq!(tried.windows(2).map(|it| it[1] - it[0]).max(), Some(MAX_BACKOFF.as_secs()));
    }

    #[test]
    fn a_failure_delays_no_other_host_and_ends_when_the_user_asks_again() {
        let (mut schedule, due) = (Schedule::default(), ["a".to_owned(), "b".to_owned()]);
        assert_eq!(schedule.next(ACCOUNT, &due, at(0)), None);
        assert_eq!(schedule.next(ACCOUNT, &due, at(3)).as_deref(), Some("a"));
        schedule.record("a", Some("refused".to_owned()));
        assert_eq!(schedule.next(ACCOUNT, &due, at(4)).as_deref(), Some("b"));
        assert_eq!(
            schedule.failures(at(4)),
            [("a".into(), "a (next attempt in 2 min): refused".into())]
        );
        let again = WallTime::from_millis(2);
        assert_eq!(schedule.next(again, &due, at(5)), None);
        assert_eq!(schedule.next(again, &due, at(8)).as_deref(), Some("a"));
    }

    #[test]
    fn an_order_under_way_delays_only_the_wildcard_of_its_host() {
        let (mut schedule, due) = (Schedule::default(), ["*.a", "a", "b"].map(str::to_owned));
        schedule.ordering.insert("a".to_owned());
        let tried = (0..10).filter_map(|now| schedule.next(ACCOUNT, &due, at(now)));
        assert_eq!(Vec::from_iter(tried), ["b"]);
    }

    #[test]
    fn the_next_nodes_order_a_first_certificate_later_and_rarely() {
        for (rank, expected) in [(0, [3, 123]), (1, [303, 3903]), (2, [603, 4203])] {
            let mut schedule = Schedule::default();
            let tried = (0..5000).filter(|now| {
                let due = schedule.note_missing(rank, vec!["a".to_owned()], at(*now));
                schedule.next(ACCOUNT, &due, at(*now)).is_some()
            });
            assert_eq!(Vec::from_iter(tried.take(2)), expected);
        }
    }
}
