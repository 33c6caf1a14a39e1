//! `flocker start`, `stop` and `restart`, in the order of `depends_on`.

use std::collections::{BTreeMap, BTreeSet};

use flocker_base::Name;
use futures_util::{StreamExt as _, stream};

use super::session::inspect;
use super::{names_of, selected};
use crate::api::{ServiceChanged, ServiceReply, ServiceRequest, ServiceState};
use crate::cli::commands::services::{SETTLING, show_changed};
use crate::cli::commands::{Context, MAY_GO_ON, unless_interrupted};
use crate::cli::names::Spelled;
use crate::cli::output::Ended;
use crate::transfer::session::Definition;

/// Half of the operations that an agent runs at a time.
const MAX_REQUESTS: usize = 16;

type Definitions = BTreeMap<Name, Definition>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verb {
    Start,
    Stop,
    Restart,
}

pub(super) async fn run(context: &Context, verb: Verb, asked: &[Spelled]) -> Result<(), Ended> {
    let chosen = selected(context, asked).await?;
    let all = inspect(context, names_of(&selected(context, &[]).await?), false).await?.definitions;
    context.announce(&context.project().await?.0)?;
    let request = |service: Name| {
        let state = chosen.iter().find(|one| one.name == service).map(|one| one.state);
        let has_exited = matches!(state, Some(ServiceState::Completed | ServiceState::Failed));
        let Definition { stopped, job, .. } = all.get(&service)?;
        match verb {
            Verb::Stop | Verb::Restart if state.is_none() => None,
            Verb::Stop => (!stopped).then_some(ServiceRequest::Stop { service }),
            _ if *stopped => Some(ServiceRequest::Start { service }),
            Verb::Start if !has_exited || job.is_some() => None,
            // A migration is repeated only if it is named.
            _ if asked.is_empty() && state == Some(ServiceState::Completed) => None,
            _ => Some(ServiceRequest::Restart { service }),
        }
    };
    let mut layers = layers(&all, names_of(&chosen));
    if verb == Verb::Stop {
        layers.reverse();
    }
    let services = send(context, layers, request).await?;
    let done = match verb {
        Verb::Start => "started",
        Verb::Stop => "stopped",
        Verb::Restart => "restarted",
    };
    let text = format!("{} service(s) {done}", services.len());
    show_changed(context, ServiceReply::Changed(ServiceChanged { services, text }))
}

pub(super) async fn start_dependencies(
    context: &Context,
    all: &Definitions,
    of: &Name,
) -> Result<(), Ended> {
    let request = |service: Name| {
        (service != *of && all.get(&service)?.stopped).then_some(ServiceRequest::Start { service })
    };
    send(context, layers(all, vec![of.clone()]), request).await.map(drop)
}

/// Returns the services that were changed. A failure ends it after that layer.
async fn send(
    context: &Context,
    layers: Vec<Vec<Name>>,
    request: impl Fn(Name) -> Option<ServiceRequest>,
) -> Result<Vec<Name>, Ended> {
    let (client, steps, mut changed) = (&context.client(SETTLING), &context.steps(), Vec::new());
    for layer in layers {
        let (names, requests): (Vec<_>, Vec<_>) =
            layer.into_iter().filter_map(|name| Some((name.clone(), request(name)?))).unzip();
        let (restarts, others): (Vec<_>, Vec<_>) =
            requests.iter().partition(|one| matches!(one, ServiceRequest::Restart { .. }));
        let sending = async {
            let replies = stream::iter(others).map(|one| client.service(one, steps));
            for reply in replies.buffer_unordered(MAX_REQUESTS).collect::<Vec<_>>().await {
                reply?;
            }
            for restart in restarts {
                client.service(restart, steps).await?;
            }
            Ok(())
        };
        unless_interrupted(sending, MAY_GO_ON).await?;
        changed.extend(names);
    }
    Ok(changed)
}

/// These services and their dependencies, each in a later layer than those that it depends on.
fn layers(all: &Definitions, mut pending: Vec<Name>) -> Vec<Vec<Name>> {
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
        assert_eq!(layers(&all, names("c")), ["a", "b", "c"].map(names));
        assert_eq!(layers(&all, names("d")), ["a", "de"].map(names));
    }
}
