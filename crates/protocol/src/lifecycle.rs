//! The request and the plan of `flocker start`, `stop` and `restart`. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use flocker_api::ServiceState;
use flocker_base::Name;
use serde::{Deserialize, Serialize};

use crate::session::Definition;

/// The services that are changed at a time: half of the requests that an agent accepts.
pub const MAX_REQUESTS: usize = 16;

pub type Definitions = BTreeMap<Name, Definition>;

#[derive(Debug, Serialize, Deserialize)]
pub struct Lifecycle {
    pub project: Name,
    pub verb: Verb,
    /// Their names in the cluster. If there are none, all are meant.
    pub services: Vec<Name>,
    /// The time for each batch.
    pub timeout_ms: Option<u64>,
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

/// These services and their dependencies, each in a later layer than those that it depends on.
/// For a stop the order is reversed.
pub fn layers(all: &Definitions, mut pending: Vec<Name>, verb: Verb) -> Vec<Vec<Name>> {
    let needs = |name: &Name| all.get(name).map(|own| own.depends_on.clone()).unwrap_or_default();
    let (mut left, mut layers) = (BTreeSet::new(), Vec::new());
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
    use super::*;

    #[test]
    fn dependencies_come_first_and_a_cycle_comes_last() {
        let names = |text: &str| Vec::from_iter(text.chars().map(|one| Name::new(one).unwrap()));
        let needs = ["", "a", "ab", "e", "da"]
            .map(|text| Definition { depends_on: names(text), ..Definition::default() });
        let all = names("abcde").into_iter().zip(needs).collect();
        assert_eq!(layers(&all, names("c"), Verb::Start), ["a", "b", "c"].map(names));
        assert_eq!(layers(&all, names("d"), Verb::Stop), ["de", "a"].map(names));
    }
}
