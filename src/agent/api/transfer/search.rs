//! Looks for a project in the Docker of each node and of the client's machine, before it is deployed.

use std::collections::BTreeSet;
use std::sync::Arc;

use flocker_base::{Name, StoreId};
use futures_util::future::join_all;

use super::findings::{Case, Machine, Standing, Verdict, pinned_paths};
use super::{ANSWER_TIMEOUT, CLIENT, Coordinator, Site, ask_node, master};
use crate::agent::context::Context;
use crate::agent::context::nodes::has_docker;
use crate::agent::deploy::project::unit;
use crate::api::ApiError;
use crate::manifest::project::{Project, VolumeSource};
use crate::transfer::compose::{Survey, docker_name};
use crate::transfer::messages::{
    Command, Inspection, MachineCommand, Query, THIS_MACHINE, TakeoverOptions, VolumeCommand,
};

/// Whether a volume, or one member, has data. In doubt it has.
async fn has_data(cx: &Arc<Context>, name: &Name, member: Option<Name>) -> bool {
    let Some(volume) = cx.map_view().volume_named(name).map(|listed| listed.spec.id) else {
        return false;
    };
    let Ok(master) = master(cx, volume) else { return true };
    let command = Command::Volume(VolumeCommand::HasData { volume, member });
    ask_node(cx, master, command).await.unwrap_or(true)
}

/// Whether a volume has data or a service, so that a takeover must leave it alone.
pub(super) async fn is_occupied(cx: &Arc<Context>, name: &Name) -> bool {
    let volume = cx.map_view().volume_named(name).map(|listed| listed.spec.id);
    volume.is_some_and(|volume| cx.service_of(volume).is_some()) || has_data(cx, name, None).await
}

/// What the cluster has of a project, and the keys of the volumes that Docker is searched for.
async fn standing(cx: &Arc<Context>, project: &Project) -> (Standing, BTreeSet<Name>) {
    let view = cx.map_view();
    let record = view.project(&project.name).map(|listed| &listed.spec);
    let mut keys = BTreeSet::new();
    let is_deployed = record.is_some_and(|record| {
        view.services()
            .any(|service| record.services.values().any(|own| own == unit(&service.spec)))
    });
    for key in project.deployment.volumes.iter().map(|draft| &draft.name) {
        let is_known = is_deployed && record.is_some_and(|record| record.volumes.contains_key(key));
        let is_skipped = match project.storage.volumes.get(key) {
            _ if is_known => true,
            Some(VolumeSource::Named(name) | VolumeSource::External(name)) => {
                is_occupied(cx, name).await
            }
            Some(_) => true,
            None => false,
        };
        keys.extend((!is_skipped).then(|| key.clone()));
    }
    let Some(record) = record.filter(|_| !is_deployed) else {
        return (if is_deployed { Standing::Deployed } else { Standing::New }, keys);
    };
    let is_own =
        |key: &Name| record.volume_details.get(key).is_none_or(|details| !details.external);
    let own: BTreeSet<&Name> =
        record.volumes.iter().filter(|(key, _)| is_own(key)).map(|(_, name)| name).collect();
    let occupied = join_all(own.into_iter().map(|name| is_occupied(cx, name))).await;
    (if occupied.contains(&true) { Standing::Down } else { Standing::New }, keys)
}

/// The volumes of writable relative paths that got their data otherwise than from a bundle.
async fn filled(cx: &Arc<Context>, project: &Project) -> BTreeSet<Name> {
    let view = cx.map_view();
    let mut filled = BTreeSet::new();
    let Some(record) = view.project(&project.name).map(|listed| &listed.spec) else {
        return filled;
    };
    for key in project.storage.local_paths.keys() {
        if record.volume_details.get(key).is_some_and(|details| details.seed.is_none())
            && let Some(volume) = record.volumes.get(key)
            && has_data(cx, volume, Some(key.clone())).await
        {
            filled.insert(key.clone());
        }
    }
    filled
}

impl Coordinator {
    pub(super) async fn inspect(
        &mut self,
        project: &Project,
        is_plan: bool,
        options: &TakeoverOptions,
    ) -> Result<Inspection, ApiError> {
        let (standing, verdict) = self.search(project, is_plan, options).await?;
        self.user.warn(verdict.warnings).await;
        Ok(Inspection {
            is_first: standing == Standing::New,
            is_found: verdict.machine.is_some(),
            filled: filled(&self.cx, project).await,
        })
    }

    pub(super) async fn search(
        &mut self,
        project: &Project,
        is_plan: bool,
        options: &TakeoverOptions,
    ) -> Result<(Standing, Verdict), ApiError> {
        if let Some(node) = options.from.as_ref().filter(|from| *from != THIS_MACHINE) {
            self.node_named(node)?;
        }
        let ((standing, keys), here) = (standing(&self.cx, project).await, self.cx.me);
        let names = keys.iter().filter_map(|key| docker_name(project, key)).collect();
        let query = Query { project: project.name.clone(), names };
        let has_containers =
            project.deployment.services.iter().any(|s| s.engine.container().is_some());
        let is_everywhere = has_containers
            && !options.is_declined
            && (standing != Standing::Deployed || !keys.is_empty());
        let view = self.cx.map_view();
        let peers = view.nodes().filter(|node| is_everywhere && !node.removed && !node.witness);
        let own = (is_everywhere || !pinned_paths(project).is_empty()).then_some(here);
        let nodes = peers.map(|node| node.store).filter(|node| *node != here).chain(own).collect();
        let (mut machines, mut warnings) = self.survey_nodes(nodes, &query).await;
        if is_everywhere {
            let survey = Command::Machine(MachineCommand::Survey(query));
            match self.links[CLIENT].ask::<Option<Survey>>(survey, ANSWER_TIMEOUT).await {
                Ok(survey) => add_client(&mut machines, survey),
                Err(error) => warnings.push(unsearched("this machine", &error.message)),
            }
        }
        let case = Case { project, standing, keys: &keys, options, is_plan, here };
        let mut verdict = case.judge(&machines)?;
        verdict.warnings.append(&mut warnings);
        Ok((standing, verdict))
    }

    /// Also returns a warning for each node that could not be searched.
    async fn survey_nodes(
        &self,
        nodes: Vec<StoreId>,
        query: &Query,
    ) -> (Vec<Machine>, Vec<String>) {
        let cx = &self.cx;
        let ask = async |node: StoreId| {
            let name = cx.name_of(node).to_string();
            let survey = match (cx.is_live(node), has_docker(cx, node)) {
                (_, false) => Ok(None),
                (false, true) => Err(ApiError::internal("it is down")),
                (true, true) => {
                    ask_node(cx, node, Command::Machine(MachineCommand::Survey(query.clone())))
                        .await
                }
            };
            (Site::Node(node), name, survey)
        };
        let (mut machines, mut warnings) = (Vec::new(), Vec::new());
        for (site, name, survey) in join_all(nodes.into_iter().map(ask)).await {
            match survey {
                Ok(Some(survey)) => {
                    machines.push(Machine { site, name, is_clients: false, survey });
                }
                Ok(None) => {}
                Err(error) => warnings.push(unsearched(&name, &error.message)),
            }
        }
        // Agents on one machine share its Docker. This node, which is last, stands for them.
        let mut daemons = BTreeSet::new();
        machines.reverse();
        machines.retain(|machine| daemons.insert(machine.survey.daemon.clone()));
        machines.sort_by(|a, b| a.name.cmp(&b.name));
        (machines, warnings)
    }
}

/// A node's agent acts for a client on the same machine: it has root's rights.
fn add_client(machines: &mut Vec<Machine>, survey: Option<Survey>) {
    let Some(survey) = survey else { return };
    match machines.iter_mut().find(|machine| machine.survey.daemon == survey.daemon) {
        Some(node) => node.is_clients = true,
        None => {
            let name = "this machine".to_owned();
            machines.push(Machine { site: Site::Client, name, is_clients: true, survey });
        }
    }
}

fn unsearched(machine: &str, why: &str) -> String {
    format!("{machine} was not searched for Docker Compose's containers and volumes: {why}")
}
