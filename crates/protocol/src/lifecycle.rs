//! The order in which services start, stop and restart, for the agent and the command line alike.
//!
//! A plan is a list of [`Batch`]es, each of which must end before the next begins. The caller supplies the change
//! to a service and the wait for it, so this module does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use flocker_api::{ApiError, ContainerChange, ServiceState};
use flocker_base::Name;
use futures_util::{StreamExt as _, stream};
use serde::{Deserialize, Serialize};

use crate::session::Definition;

/// The services that are changed at a time: half of the requests that an agent accepts.
const MAX_REQUESTS: usize = 16;

pub type Definitions = BTreeMap<Name, Definition>;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Lifecycle {
    pub project: Name,
    pub verb: Verb,
    /// Their names in the cluster. If there are none, all are meant.
    pub services: Vec<Name>,
    /// The time for each batch.
    pub timeout_ms: Option<u64>,
}

/// What a restart has changed, or would.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Restarted {
    pub services: Vec<Name>,
    pub containers: Vec<ContainerChange>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Verb {
    Start,
    Stop,
    Restart,
}

impl Verb {
    pub const fn word(self) -> &'static str {
        match self {
            Self::Start => "start",
            Self::Stop => "stop",
            Self::Restart => "restart",
        }
    }
}

/// Services that are changed at the same time. It is stored in the operation's record.
#[derive(Debug, Serialize, Deserialize)]
pub struct Batch {
    pub verb: Verb,
    pub services: Vec<Name>,
}

impl Batch {
    /// Runs `change` for each service, several at a time. A failure is returned once all changes have ended.
    pub async fn apply<F>(&self, change: impl FnMut(Name) -> F) -> Result<(), ApiError>
    where
        F: Future<Output = Result<(), ApiError>>,
    {
        let changes = stream::iter(self.services.clone()).map(change);
        changes.buffer_unordered(MAX_REQUESTS).collect::<Vec<_>>().await.into_iter().collect()
    }
}

impl fmt::Display for Batch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.services[..] {
            [service] => write!(f, "{} {service}", self.verb.word()),
            services => write!(f, "{} {} services", self.verb.word(), services.len()),
        }
    }
}

/// The changes to the chosen services and their dependencies, in order. Services restart one at a time.
pub fn plan(
    verb: Verb,
    all: &Definitions,
    chosen: &BTreeMap<Name, ServiceState>,
    are_named: bool,
) -> Vec<Batch> {
    let change = |service: &Name| {
        let state = chosen.get(service).copied();
        let has_exited = matches!(state, Some(ServiceState::Completed | ServiceState::Failed));
        let Definition { stopped, job, .. } = all.get(service)?;
        match verb {
            Verb::Stop | Verb::Restart if state.is_none() => None,
            Verb::Stop => (!stopped).then_some(Verb::Stop),
            _ if *stopped => Some(Verb::Start),
            Verb::Start if !has_exited || job.is_some() => None,
            // A migration is repeated only if it is named.
            _ if !are_named && state == Some(ServiceState::Completed) => None,
            _ => Some(Verb::Restart),
        }
    };
    let mut batches = Vec::new();
    for layer in layers(all, chosen.keys().cloned().collect(), verb) {
        for (verb, size) in
            [(Verb::Stop, usize::MAX), (Verb::Start, usize::MAX), (Verb::Restart, 1)]
        {
            let names: Vec<_> =
                layer.iter().filter(|name| change(name) == Some(verb)).cloned().collect();
            batches
                .extend(names.chunks(size).map(|names| Batch { verb, services: names.to_vec() }));
        }
    }
    batches
}

/// The batches of exactly these services, whatever their state. Other services only influence the order.
pub fn plan_exactly(verb: Verb, all: &Definitions, services: &[Name]) -> Vec<Batch> {
    let batch = |mut layer: Vec<Name>| {
        layer.retain(|name| services.contains(name) && all.contains_key(name));
        (!layer.is_empty()).then_some(Batch { verb, services: layer })
    };
    layers(all, services.to_vec(), verb).into_iter().filter_map(batch).collect()
}

/// These services and all that they depend on, in the order of a start.
pub fn with_dependencies(all: &Definitions, services: Vec<Name>) -> Vec<Name> {
    layers(all, services, Verb::Start).concat()
}

/// These services and their dependencies, each in a later layer than those that it depends on.
/// For a stop the order is reversed.
fn layers(all: &Definitions, mut pending: Vec<Name>, verb: Verb) -> Vec<Vec<Name>> {
    let needs =
        |name: &Name| all.get(name).map(|service| service.depends_on.clone()).unwrap_or_default();
    let mut left = BTreeSet::new();
    let mut layers = Vec::new();
    while let Some(name) = pending.pop() {
        if left.insert(name.clone()) {
            pending.extend(needs(&name));
        }
    }
    while !left.is_empty() {
        let (free, waiting): (Vec<_>, Vec<_>) = left
            .iter()
            .cloned()
            .partition(|name| needs(name).iter().all(|other| !left.contains(other)));
        // Deployments of single services can leave a cycle.
        let layer = if free.is_empty() { waiting } else { free };
        left.retain(|name| !layer.contains(name));
        layers.push(layer);
    }
    if verb == Verb::Stop {
        layers.reverse();
    }
    layers
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    fn names(letters: &str) -> Vec<Name> {
        letters.chars().map(|letter| Name::new(letter).unwrap()).collect()
    }

    /// `c` needs `b`, which needs `a`. `d` and `e` need each other.
    fn definitions() -> Definitions {
        let needs = ["", "a", "ab", "e", "da"]
            .map(|text| Definition { depends_on: names(text), ..Definition::default() });
        names("abcde").into_iter().zip(needs).collect()
    }

    #[test]
    fn dependencies_come_first_and_a_cycle_comes_last() {
        let all = definitions();
        assert_eq!(layers(&all, names("c"), Verb::Start), ["a", "b", "c"].map(names));
        assert_eq!(layers(&all, names("d"), Verb::Stop), ["de", "a"].map(names));
    }

    #[test]
    fn an_exact_plan_leaves_out_dependencies_and_unknown_services() {
        let batches = plan_exactly(Verb::Stop, &definitions(), &names("acz"));
        assert_eq!(Vec::from_iter(batches.iter().map(Batch::to_string)), ["stop c", "stop a"]);
    }

    #[tokio::test]
    async fn a_failure_does_not_cut_its_batch_short() {
        let batch = Batch { verb: Verb::Start, services: names("abcdefghijklmnopqrstuvwxyz") };
        let ended = &Cell::new(0);
        let change = |service: Name| async move {
            if service.as_str() == "a" {
                return Err(ApiError::internal("a has failed"));
            }
            tokio::task::yield_now().await;
            ended.set(ended.get() + 1);
            Ok(())
        };
        assert_eq!(batch.apply(change).await.unwrap_err().message, "a has failed");
        assert_eq!(ended.get(), 25);
    }
}
