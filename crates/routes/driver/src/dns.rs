//! Keeps the managed names' records at the nodes that can serve. `routing::dns` decides. Nothing is
//! written unless a majority of the nodes has just answered.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use anyhow::{Result, anyhow};
use flocker_agent::context::Context;
use flocker_agent::context::capabilities::{Capability, lacks};
use flocker_agent::context::placement::availability;
use flocker_agent::context::rpc_client::condition_of;
use flocker_agent::node::program::{ProgramCall, retry_pause};
use flocker_agent::state::events::About;
use flocker_documents::finding::{Finding, Kind};
use flocker_gossip::map::Annotation;
use flocker_gossip::model::{Availability, SecretName};
use flocker_routes_core::dns::{self, ADDRESS_LABEL, Damper, Node, Outcome, Schedule};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio_util::sync::CancellationToken;
use zeroize::Zeroizing;

use provider::Provider;

pub(crate) mod provider;
pub mod requests;

use crate::annotations::{DNS_NAME, DNS_OUTCOME, DNS_UNFIT};
use crate::context::RouteContext;

/// The time between two passes while there are names: damping and retries depend on time.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const RPC_TIMEOUT: Duration = Duration::from_secs(2);
const SEALING_NAME: &str = "flocker-dns";
const NO_MAJORITY: &str = "no majority of the nodes can be reached";
pub(crate) const NO_ADDRESS: &str = "no live node has a public address";

pub async fn run(cx: Arc<RouteContext>, stop: CancellationToken) -> Result<()> {
    let mut damper = Damper::default();
    let mut schedules = BTreeMap::<String, Schedule>::new();
    let mut updates = FuturesUnordered::new();
    let mut busy = BTreeSet::<String>::new();
    loop {
        let view = cx.map_view();
        let names = Vec::from_iter(DNS_NAME.keys(&view).filter(|_| !cx.removed.is_set()));
        let has_names = !names.is_empty();
        let nodes = if has_names { nodes(&cx) } else { Vec::new() };
        report_fitness(&cx, has_names);
        let mut former = std::mem::take(&mut schedules);
        let now = cx.now();
        let may_write = damper.observe(&nodes, now);
        if !may_write {
            updates.clear();
            busy.clear();
        }
        for name in names.into_iter().filter(|_| may_write) {
            let last = DNS_OUTCOME.readable(&view, &name);
            let judged = last.clone().map(|last| damper.judge(&nodes, last, now));
            if dns::writer(&nodes, judged.as_ref()) != Some(&cx.name) {
                continue;
            }
            let provider = provider(&cx, &name).map_err(|error| error.to_string());
            let allows_private = provider.as_ref().is_ok_and(|own| own.allows_private);
            let wanted = damper.addresses(&nodes, allows_private);
            let mut schedule = former.remove(&name).unwrap_or(Schedule::new(retry_pause, now));
            if !busy.contains(&name) && schedule.start(&wanted, last, now) {
                busy.insert(name.clone());
                updates.push(update(&cx, name.clone(), provider, wanted));
            }
            schedules.insert(name, schedule);
        }
        // One more pass follows the last name's removal, and resets the damper.
        let round = cx.next_round(POLL_INTERVAL, |view| {
            has_names || DNS_NAME.keys(view).next().is_some() || DNS_UNFIT.contains(view, &cx.me)
        });
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            Some(name) = updates.next() => { busy.remove(&name); }
            () = round => {}
        }
    }
}

pub(crate) fn nodes(cx: &Context) -> Vec<Node> {
    let (view, members) = (cx.map_view(), Arc::clone(&cx.members.borrow()));
    let needs_http = !cx.http_ports().is_empty();
    let full = || view.nodes().filter(|node| !node.witness && cx.is_live(node.store));
    let unfit = full().filter(|node| DNS_UNFIT.contains(&view, &node.store)).count();
    // A fault that most nodes report is not theirs, as when one peer's data port is closed.
    let heeds_reports = unfit * 2 < full().count();
    let listed = view.nodes().map(|node| &node.spec).filter(|spec| !spec.removed);
    let all = listed.map(|spec| {
        let facts = members.nodes.get(&spec.store).map(|member| &member.facts);
        let facts = facts.filter(|facts| !spec.witness && (facts.http.is_some() || !needs_http));
        let label = spec.labels.iter().find(|(key, _)| key.as_str() == ADDRESS_LABEL);
        Node {
            name: spec.name.clone(),
            is_live: cx.is_live(spec.store),
            is_fit: availability(&view, spec.store) < Availability::Drained
                && !(heeds_reports && DNS_UNFIT.contains(&view, &spec.store)),
            can_write: !lacks(cx, spec.store, Capability::Dns),
            address: facts.map(|own| own.public.map_or(own.control, |public| public.control).ip()),
            label: label.map(|(_, value)| value.clone()),
        }
    });
    all.collect()
}

/// Tells the writers whether requests that arrive here could fail.
fn report_fitness(cx: &RouteContext, is_needed: bool) {
    let is_unfit = is_needed
        && (cx.shutting_down.load(Relaxed)
            || !cx.ingress.closed.list().is_empty()
            || cx.health.peers.unreachable().1.iter().any(|peer| cx.is_live(*peer)));
    if is_unfit != DNS_UNFIT.contains(&cx.map_view(), &cx.me) {
        let edit = if is_unfit { DNS_UNFIT.set(&cx.me, &()) } else { DNS_UNFIT.remove(&cx.me) };
        let _tried_again = cx.map.edit_annotated(&[], &[edit]);
    }
}

pub(crate) fn seal(cx: &Context, provider: &Provider) -> Result<Vec<u8>> {
    let key = cx.certificate.sealing_key().map_err(|why| anyhow!(why))?;
    let plain = Zeroizing::new(serde_json::to_vec(provider)?);
    Ok(key.seal(&SecretName::new(SEALING_NAME)?, &plain, cx.random32())?)
}

pub(crate) fn provider(cx: &Context, name: &str) -> Result<Provider> {
    let key = cx.certificate.sealing_key().map_err(|why| anyhow!(why))?;
    let sealed = DNS_NAME.readable(&cx.map_view(), &name.to_owned()).unwrap_or_default();
    let plain = key.open(&SecretName::new(SEALING_NAME)?, &sealed)?;
    serde_json::from_slice(&plain).map_err(|_may_quote| anyhow!("its settings cannot be read"))
}

/// Returns the name.
async fn update(
    cx: &RouteContext,
    name: String,
    provider: Result<Provider, String>,
    addresses: Vec<IpAddr>,
) -> String {
    let error = async { write(cx, provider?.calls(&name, &addresses)?).await }.await.err();
    if DNS_NAME.contains(&cx.map_view(), &name)
        && let Err(error) = cx.map.edit_annotated(&[], &[record(cx, &name, addresses, error)])
    {
        tracing::warn!(name, %error, "cannot record a DNS update");
    }
    name
}

pub(crate) async fn write(cx: &RouteContext, calls: Vec<ProgramCall>) -> Result<(), String> {
    if calls.is_empty() {
        return Err(NO_ADDRESS.to_owned());
    }
    for call in calls {
        if !majority_answers(cx).await {
            return Err(NO_MAJORITY.to_owned());
        }
        cx.programs.run(call).await?;
    }
    Ok(())
}

/// The failure detector learns of a partition only seconds later.
async fn majority_answers(cx: &Context) -> bool {
    let view = cx.map_view();
    let all = Vec::from_iter(view.nodes().filter(|node| !node.removed).map(|node| node.store));
    let (mut missing, mut answers) = (all.len() / 2, FuturesUnordered::new());
    for peer in all {
        if peer != cx.me && cx.is_live(peer) {
            answers.push(condition_of(cx, peer, RPC_TIMEOUT));
        }
    }
    while missing > 0
        && let Some(answer) = answers.next().await
    {
        missing -= usize::from(answer.is_some());
    }
    missing == 0
}

/// Adds an event if the attempt is news, and returns the edit that stores its outcome.
pub(crate) fn record(
    cx: &Context,
    name: &str,
    wanted: Vec<IpAddr>,
    error: Option<String>,
) -> Annotation {
    let (key, at) = (name.to_owned(), cx.clock.wall());
    let last = DNS_OUTCOME.readable(&cx.map_view(), &key);
    let (before, failures) = last.map(|last| (last.addresses, last.failures)).unwrap_or_default();
    let (addresses, failures) = if let Some(why) = &error {
        if failures == 0 {
            cx.events.add(
                at,
                "dns.failed",
                About::Cluster(name),
                format!("cannot update {name}: {why}"),
            );
        }
        (before, failures.saturating_add(1))
    } else {
        if failures > 0 || before != wanted {
            let list = Vec::from_iter(wanted.iter().map(IpAddr::to_string)).join(", ");
            cx.events.add(
                at,
                "dns.updated",
                About::Cluster(name),
                format!("{name} points to {list}"),
            );
        }
        (wanted, 0)
    };
    DNS_OUTCOME.set(&key, &Outcome { node: cx.name.clone(), at, addresses, failures, error })
}

/// Why a name's records are not being updated.
pub(crate) fn obstacle(nodes: &[Node], last: Option<&Outcome>) -> Option<String> {
    if !dns::has_majority(nodes) {
        return Some(NO_MAJORITY.to_owned());
    }
    Some(format!("on {}: {}", last?.node, last?.error.as_ref()?))
}

/// The names for which a retry has failed too, and the labels that are not valid.
pub fn findings(cx: &Context) -> Vec<Finding> {
    let (view, mut found) = (cx.map_view(), Vec::new());
    let nodes = if DNS_NAME.keys(&view).next().is_some() { nodes(cx) } else { Vec::new() };
    for name in DNS_NAME.keys(&view) {
        let last = DNS_OUTCOME.readable(&view, &name).filter(|last| last.failures > 1);
        if let Some(why) = obstacle(&nodes, last.as_ref()) {
            let text = format!("the DNS records of {name} are not being updated");
            found.push(Finding::warning(Kind::DnsUpdate.of_item(name), text).reason(&why));
        }
    }
    for Node { name, .. } in nodes.iter().filter(|node| node.addresses(true).is_none()) {
        let text = format!(
            "node {name} is left out of DNS: its label {ADDRESS_LABEL} must be IP addresses or 'none'"
        );
        found.push(Finding::warning(Kind::DnsUpdate.of_node(name), text));
    }
    found
}
