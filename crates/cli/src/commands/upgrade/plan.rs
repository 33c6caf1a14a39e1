//! Matches a cluster's nodes with machines and binaries, and orders those that need an upgrade. It changes
//! nothing.

use std::collections::BTreeMap;
use std::sync::Arc;

use flocker_api::client::Client;
use flocker_api::{ApiError, ErrorCode, NodeInfo, NodeState};
use flocker_base::ClusterId;
use futures_util::{StreamExt as _, stream};

use super::machine::Machine;
use crate::args::remote::Upgrade;
use crate::remote;
use crate::remote::binaries::{self, Binary};
use crate::remote::ssh::Session;

const INSPECTED_AT_ONCE: usize = 8;

/// The machines that could be inspected, and why the others could not.
pub(super) struct Fleet {
    pub(super) machines: Vec<Machine>,
    pub(super) cluster: ClusterId,
    failures: Vec<ApiError>,
}

/// A node whose upgrade has not begun, or is not finished.
pub(super) struct Pending<'a> {
    pub(super) node: NodeInfo,
    pub(super) machine: &'a Machine,
    pub(super) binary: Binary,
}

impl Fleet {
    pub(super) async fn inspect(
        logins: &[Result<Arc<Session>, ApiError>],
        mut cluster: Option<ClusterId>,
        run: &str,
    ) -> Result<Self, ApiError> {
        let inspect = async |login: Result<Arc<Session>, ApiError>| {
            let machine = Machine::inspect(login?, run).await?;
            let id = match (&machine.agent, &machine.journal) {
                (Ok(node), _) if node.state == NodeState::Removed => {
                    return Err(remote::removed(machine.session.host()));
                }
                (Ok(_), _) => remote::cluster_of(&machine.session).await?,
                (Err(_), Some(journal)) => journal.cluster,
                (Err(error), None) => return Err(error.clone()),
            };
            Ok((machine, id))
        };
        let (mut machines, mut failures) = (Vec::new(), Vec::new());
        let found = stream::iter(logins.to_vec()).map(|login| Box::pin(inspect(login)));
        for outcome in found.buffered(INSPECTED_AT_ONCE).collect::<Vec<_>>().await {
            match outcome {
                Ok((machine, id)) => match *cluster.get_or_insert(id) {
                    ours if ours == id => machines.push(machine),
                    ours => failures.push(remote::other_cluster(machine.session.host(), id, ours)),
                },
                Err(error) => failures.push(error),
            }
        }
        match cluster.filter(|_| !machines.is_empty()) {
            Some(cluster) => Ok(Self { machines, cluster, failures }),
            None => Err(no_machine("the cluster", &failures)),
        }
    }

    /// A client of an agent that responded, if possible on another machine than `except`.
    pub(super) fn observer(&self, except: Option<&Machine>) -> Option<Client> {
        let responding = self.machines.iter().filter(|machine| machine.agent.is_ok());
        let except = except.and_then(Machine::store);
        responding
            .min_by_key(|machine| (machine.store() == except, machine.journal.is_some()))
            .map(Machine::client)
    }

    /// An unfinished node comes first, also if it is not selected, so that two are never out of service.
    pub(super) async fn pending(&self, args: &Upgrade) -> Result<Vec<Pending<'_>>, ApiError> {
        let mut nodes = match self.observer(None) {
            Some(client) => client.nodes().await?.nodes,
            None => self
                .machines
                .iter()
                .filter_map(|machine| Some(machine.journal.clone()?.node))
                .collect(),
        };
        nodes.retain(|node| node.state != NodeState::Removed);
        if let Some(name) =
            args.node.iter().find(|name| !nodes.iter().any(|node| node.name == **name))
        {
            return Err(ApiError::not_found(format!("node {name} not found"))
                .hint("'flocker node ls' lists the nodes"));
        }
        let (mut pending, mut chosen) = (Vec::new(), BTreeMap::<&str, Binary>::new());
        for node in nodes {
            let is_selected = args.node.is_empty() || args.node.contains(&node.name);
            let machine =
                match self.machines.iter().find(|machine| machine.store() == Some(node.store)) {
                    Some(machine) if is_selected || machine.journal.is_some() => machine,
                    None if is_selected => {
                        return Err(no_machine(&format!("node {}", node.name), &self.failures));
                    }
                    _ => continue,
                };
            machine.require_unit()?;
            let binary = match chosen.get(machine.arch()) {
                Some(binary) => binary.clone(),
                None => binaries::choose(args.binary.as_deref(), machine.arch())?,
            };
            chosen.insert(machine.arch(), binary.clone());
            if machine.journal.is_some() || !machine.runs(&binary) {
                pending.push(Pending {
                    node: machine.agent.clone().unwrap_or(node),
                    machine,
                    binary,
                });
            }
        }
        pending.sort_by_key(|next| (next.machine.agent.is_ok(), next.machine.journal.is_none()));
        Ok(pending)
    }
}

fn no_machine(subject: &str, failures: &[ApiError]) -> ApiError {
    if failures.is_empty() {
        return ApiError::new(ErrorCode::Usage, format!("no SSH address is known for {subject}"))
            .hint("add it with 'flocker context add', or run 'flocker upgrade HOST...'");
    }
    let reasons: Vec<&str> = failures.iter().map(|error| error.message.as_str()).collect();
    ApiError::new(ErrorCode::NoAgent, format!("cannot reach {subject}: {}", reasons.join("; ")))
        .hint("'flocker doctor' checks the machines")
}
