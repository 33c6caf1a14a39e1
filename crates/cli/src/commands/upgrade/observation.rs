//! Watches which containers stop and start during an upgrade, for its result. It never stops the upgrade.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;

use flocker_api::client::Client;
use flocker_api::{ApiError, ContainerChange};
use flocker_base::Name;
use flocker_base::sync::locked;
use flocker_protocol::control::Extras;
use flocker_protocol::reply::Reply;
use flocker_protocol::session::{Inventory, Request, answer};
use tokio::time::{sleep, timeout};

use super::POLL_INTERVAL;
use super::containers::{Change, Place, on_named_node};
use super::plan::Fleet;
use crate::commands::READING;

pub(super) struct Watch {
    services: Vec<Name>,
    history: Mutex<History>,
}

impl Watch {
    /// `None` unless every live node lists its containers.
    pub(super) async fn begin(fleet: &Fleet) -> Option<Self> {
        let client = fleet.observer(None)?;
        let listed = client.services().await.ok()?.services;
        let services = Vec::from_iter(listed.into_iter().map(|service| service.name));
        let first = inspect(&client, &services).await.filter(|first| first.silent.is_empty())?;
        Some(Self { services, history: Mutex::new(History::new(&first)) })
    }

    /// Looks at the containers of all nodes while the work goes on, and once more after it has succeeded.
    pub(super) async fn during(
        &self,
        client: &Client,
        work: impl Future<Output = Result<(), ApiError>>,
    ) -> Result<(), ApiError> {
        let looks = async {
            loop {
                sleep(POLL_INTERVAL).await;
                self.look(client).await;
            }
        };
        let result = tokio::select! {
            result = work => result,
            never = looks => never,
        };
        result?;
        self.look(client).await;
        Ok(())
    }

    pub(super) fn seen(&self) -> Vec<Change> {
        locked(&self.history).seen()
    }

    /// Records what an undrain will do in the background. `earlier` is what was seen before it was requested.
    pub(super) fn announce(&self, earlier: Vec<Change>, coming: Vec<ContainerChange>) {
        locked(&self.history).announce(earlier, coming);
    }

    pub(super) fn changes(&self) -> Vec<Change> {
        locked(&self.history).changes()
    }

    async fn look(&self, client: &Client) {
        if let Some(inventory) = inspect(client, &self.services).await {
            locked(&self.history).add(&inventory);
        }
    }
}

async fn inspect(client: &Client, services: &[Name]) -> Option<Inventory> {
    let mut stream = client.session().await.ok()?;
    let reply = Reply::default();
    let request = Request::Inspect {
        services: services.to_vec(),
        processes: false,
        extras: Extras::default(),
        reply,
    };
    request.send(&mut stream).await.ok()?;
    timeout(READING, answer(stream, reply)).await.ok()?.ok()
}

/// A container from its start to its stop. Its successor may have the same id, but has another process.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Run {
    service: Name,
    node: Name,
    pid: u32,
}

fn runs(inventory: &Inventory) -> BTreeSet<Run> {
    let lasting = inventory.containers.iter().filter(|one| !one.one_off);
    lasting
        .map(|one| Run { service: one.service.clone(), node: one.node.clone(), pid: one.pid })
        .collect()
}

/// Turns inventories into stops and starts. A container that is missing only for a while has neither. Pure.
struct History {
    first: BTreeSet<Run>,
    all: BTreeSet<Run>,
    last: BTreeSet<Run>,
    /// The totals that will be reached once the latest undrain has taken effect.
    announced: Vec<Change>,
}

impl History {
    fn new(inventory: &Inventory) -> Self {
        let first = runs(inventory);
        Self { all: first.clone(), last: first.clone(), first, announced: Vec::new() }
    }

    fn add(&mut self, inventory: &Inventory) {
        self.last.retain(|run| inventory.silent.contains(&run.node));
        self.last.extend(runs(inventory));
        self.all.extend(self.last.iter().cloned());
    }

    fn announce(&mut self, earlier: Vec<Change>, coming: Vec<ContainerChange>) {
        let coming = coming.into_iter().map(on_named_node);
        self.announced = ContainerChange::sum(earlier.into_iter().chain(coming));
    }

    fn seen(&self) -> Vec<Change> {
        ContainerChange::sum(self.all.iter().map(|run| Change {
            service: run.service.clone(),
            node: Place::Node(run.node.clone()),
            stops: u16::from(!self.last.contains(run)),
            starts: u16::from(!self.first.contains(run)),
        }))
    }

    /// What was seen, and the part of the latest undrain that is still to come.
    fn changes(&self) -> Vec<Change> {
        let mut totals = BTreeMap::new();
        for change in self.seen().iter().chain(&self.announced) {
            let key = (change.service.clone(), change.node.clone());
            let total: &mut Change = totals.entry(key).or_insert_with(|| change.clone());
            total.stops = total.stops.max(change.stops);
            total.starts = total.starts.max(change.starts);
        }
        totals.into_values().collect()
    }
}

#[cfg(test)]
mod tests {
    use flocker_base::ServiceId;
    use serde_json::json;

    use super::*;

    /// Each word is a node and the pid of a container of `web` there. The node is silent if `?` stands for the pid.
    /// The pid 9 belongs to a one-off container.
    fn inventory(words: &str) -> Inventory {
        let mut inventory = Inventory::default();
        for word in words.split_whitespace() {
            let (node, pid) = word.split_at(1);
            let Ok(pid) = pid.parse::<u32>() else {
                inventory.silent.push(Name::new(node).unwrap());
                continue;
            };
            let container = json!({
                "service": "web", "node": node, "id": ServiceId::from_bytes([1; 16]), "pid": pid,
                "one_off": pid == 9, "age_ms": 0, "restarts": 0,
            });
            inventory.containers.push(serde_json::from_value(container).unwrap());
        }
        inventory
    }

    /// The history of these inventories, which are separated by commas.
    fn history(inventories: &str) -> History {
        let mut inventories = inventories.split(',').map(inventory);
        let mut history = History::new(&inventories.next().unwrap());
        inventories.for_each(|next| history.add(&next));
        history
    }

    #[test]
    fn every_container_that_comes_or_goes_is_counted_once() {
        let cases = [
            ("a1 b1, a1 b1", ""),
            ("a1, a2", "restart  web on a\n"),
            ("a1, a1 b1, b1", "stop     web on a\nstart    web on b\n"),
            ("a1, b1, b1, a2", "restart  web on a\nrestart  web on b\n"),
            (
                "a1 b1, b1 c1, a2 b1, a2 c2, a2 b2",
                "restart  web on a\nrestart  web on b\nrestart  web on c (2 containers)\n",
            ),
            ("a1 b1, a1, a1 b1", ""),
            ("a1 b1, a1 b?", ""),
            ("a1 b1, a1 b?, a1", "stop     web on b\n"),
            ("a1, a1 b9, a1", ""),
        ];
        for (inventories, expected) in cases {
            let text = crate::render::containers(&history(inventories).changes());
            assert_eq!(text, expected, "{inventories}");
        }
    }

    #[test]
    fn the_last_undrain_is_named_once_however_far_it_has_come() {
        let change = |node: &str, stops: u16, starts: u16| ContainerChange {
            service: Name::new("web").unwrap(),
            node: Name::new(node).unwrap(),
            stops,
            starts,
        };
        for at_the_end in ["b1", "a2 b1", "a2"] {
            let mut history = history("a1, b1");
            let earlier = history.seen();
            history.announce(earlier, vec![change("a", 0, 1), change("b", 1, 0)]);
            history.add(&inventory(at_the_end));
            let text = crate::render::containers(&history.changes());
            assert_eq!(text, "restart  web on a\nrestart  web on b\n", "{at_the_end}");
        }
    }
}
