//! Looks for a project in the Docker of each node and of the client's machine, before it is deployed.

use flocker_plan::deploy::project::identity;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use flocker_agent::context::Context;
use flocker_agent::context::error::of_map;
use flocker_agent::context::nodes::has_docker;
use flocker_api::{ApiError, ErrorCode};
use flocker_base::{Name, StoreId};
use flocker_gossip::map::MapView;
use flocker_manifest::project::{Project, VolumeSource, is_copy_key};
use flocker_plan::deploy::project::unit;
use flocker_plan::model::Decode as _;
use flocker_protocol::compose::{Survey, docker_name, query};
use flocker_protocol::messages::{
    Inspection, MachineCommand, Query, THIS_MACHINE, TakeoverOptions, VolumeCommand,
};
use flocker_records::annotations::{EXCHANGED, TAKEN_OVER};
use flocker_records::projects;
use futures_util::future::join_all;

use super::findings::{
    Case, Machine, Neighbour, Standing, Verdict, pinned_paths, take_blank, writes_shared,
};
use crate::context::TransferContext;
use crate::{ANSWER_TIMEOUT, CLIENT, Coordinator, Site, ask_node, master};

/// Whether a volume, or one member, has data. In doubt it has.
async fn has_data(cx: &Arc<TransferContext>, name: &Name, member: Option<Name>) -> bool {
    let Some(volume) = cx.map_view().volume_named(name).map(|listed| listed.spec.id) else {
        return false;
    };
    let Ok(master) = master(cx, volume) else { return true };
    let command = |reply| VolumeCommand::HasData { volume, member, reply };
    ask_node(cx, master, command).await.unwrap_or(true)
}

/// Whether a volume has data or a service, so that a takeover must leave it alone.
pub(super) async fn is_occupied(cx: &Arc<TransferContext>, name: &Name) -> bool {
    let volume = cx.map_view().volume_named(name).map(|listed| listed.spec.id);
    volume.is_some_and(|volume| cx.service_of(volume).is_some()) || has_data(cx, name, None).await
}

/// Whether the cluster's volume of this name is another project's, and has another name under Compose.
fn is_namesake(view: &MapView, project: &Project, name: &Name) -> bool {
    let mut others =
        view.projects().map(|listed| &listed.spec).filter(|other| other.name != project.name);
    others.any(|other| {
        other.volumes.iter().any(|(key, own)| own == name && identity(other, key) != *name)
    })
}

/// What the cluster has of a project, and the keys of the volumes that Docker is searched for.
async fn standing(cx: &Arc<TransferContext>, project: &Project) -> (Standing, BTreeSet<Name>) {
    let view = cx.map_view();
    let record = view.project(&project.name).map(|listed| &listed.spec);
    let mut keys = BTreeSet::new();
    let is_deployed = record.is_some_and(|record| {
        view.services()
            .any(|service| record.services.values().any(|own| own == unit(&service.spec)))
    });
    for key in project.deployment.volumes.iter().map(|draft| &draft.name) {
        let name = docker_name(project, key);
        let is_known = record.filter(|_| is_deployed).is_some_and(|record| {
            let mut keys = record.volumes.keys();
            keys.any(|own| own == key || name.as_deref() == Some(identity(record, own).as_str()))
        });
        let is_skipped = match project.storage.volumes.get(key) {
            _ if is_known => true,
            Some(VolumeSource::Named(name) | VolumeSource::External(name)) => {
                !is_namesake(&view, project, name) && is_occupied(cx, name).await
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
async fn filled(
    cx: &Arc<TransferContext>,
    project: &Project,
    standing: Standing,
    source: Option<&Name>,
) -> BTreeSet<Name> {
    let (view, mut filled) = (cx.map_view(), BTreeSet::new());
    for name in source.into_iter().chain([&project.name]) {
        let Some(record) = view.project(name).map(|listed| &listed.spec) else { continue };
        // A new project may have the history of a takeover that did not finish.
        let history = projects::history(&view, name).filter(|_| standing != Standing::New);
        let copied = history.unwrap_or_default().copied;
        let is_exchanged = |key: &Name| {
            let volume = record.volumes.get(key).and_then(|name| view.volume_named(name));
            volume.is_some_and(|volume| EXCHANGED.contains(&view, &(volume.spec.id, key.clone())))
        };
        for (key, path) in &project.storage.local_paths {
            // A new member needs the local file, whatever filled the other members' copies.
            let mut candidates = record
                .volume_details
                .iter()
                .filter(|(own, _)| *own == key || !(is_copy_key(key) && is_copy_key(own)));
            let own = candidates.find(|(own, details)| {
                let outer = details.path.as_ref();
                let outer = outer.filter(|_| details.seed.is_none() || is_exchanged(own));
                outer.is_some_and(|outer| Path::new(path).starts_with(outer))
            });
            if let Some((own, _)) = own
                && let Some(volume) = record.volumes.get(own)
                && view.volume_named(volume).is_some()
                && (copied.contains(own)
                    || is_exchanged(own)
                    || has_data(cx, volume, Some(own.clone())).await)
            {
                filled.insert(key.clone());
            }
        }
    }
    filled
}

/// The services of other projects that a host path pins to this node, or that write to shared storage.
fn neighbours(cx: &Context, project: &Name) -> Vec<Neighbour> {
    let view = cx.map_view();
    let pinned =
        view.services().map(|listed| &listed.spec).filter(|spec| spec.options().writes_outside());
    let here = pinned.filter_map(|spec| {
        let mut others =
            view.projects().map(|listed| &listed.spec).filter(|it| it.name != *project);
        let owner = others.find(|other| other.services.values().any(|own| own == unit(spec)))?;
        (spec.options().shared().writes || master(cx, spec.volume_id()?).ok()? == cx.me)
            .then(|| Neighbour { project: owner.name.clone(), service: spec.clone() })
    });
    here.collect()
}

impl Coordinator {
    pub(crate) async fn inspect(
        &mut self,
        project: &Project,
        is_plan: bool,
        options: &TakeoverOptions,
    ) -> Result<Inspection, ApiError> {
        let (standing, verdict) = self.search(project, is_plan, options).await?;
        self.user.warn(verdict.warnings).await;
        let is_watched = TAKEN_OVER.contains(&self.cx.map_view(), &project.name);
        if is_watched && options.is_declined && !is_plan {
            // The user wants Docker Compose left alone, so status no longer reports it.
            let removal = [TAKEN_OVER.remove(&project.name)];
            self.cx.map.edit_annotated(&[], &removal).map_err(|error| of_map(&error))?;
        }
        Ok(Inspection {
            is_first: standing == Standing::New,
            is_found: verdict.machine.is_some(),
            blank: verdict.blank,
            filled: filled(&self.cx, project, standing, options.clone_from.as_ref()).await,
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
        let ((standing, mut keys), here) = (standing(&self.cx, project).await, self.cx.me);
        let project = &options.in_docker(project);
        let query = query(project, &keys);
        let has_containers =
            project.deployment.services.iter().any(|s| s.engine.container().is_some());
        let is_everywhere = has_containers
            && (!options.is_declined || writes_shared(project))
            && (standing != Standing::Deployed || !keys.is_empty() || options.is_asked());
        let view = self.cx.map_view();
        let peers = view.nodes().filter(|node| is_everywhere && !node.removed && !node.witness);
        let own = (is_everywhere || !pinned_paths(project).is_empty()).then_some(here);
        let nodes = peers.map(|node| node.store).filter(|node| *node != here).chain(own).collect();
        let (mut machines, mut warnings) = self.survey_nodes(nodes, &query).await;
        if is_everywhere {
            let survey = |reply| MachineCommand::Survey(query, reply);
            match self.links[CLIENT].ask(survey, ANSWER_TIMEOUT).await {
                Ok(survey) => add_client(&mut machines, survey),
                Err(error) => warnings.push(unsearched("this machine", &error.message)),
            }
        }
        let neighbours = neighbours(&self.cx, &project.name);
        let searched = if options.is_asked() { &[][..] } else { &machines[..] };
        let blank = take_blank(project, &mut keys, searched);
        let case = Case { project, standing, keys: &keys, options, is_plan, here, neighbours };
        let judged = case.judge(&machines).map_err(|error| with_unsearched(error, &warnings));
        let mut verdict = Verdict { blank, ..judged? };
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
                    ask_node(cx, node, |reply| MachineCommand::Survey(query.clone(), reply)).await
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

/// A project that was not found may be on one of the machines in these warnings.
fn with_unsearched(mut error: ApiError, warnings: &[String]) -> ApiError {
    if warnings.is_empty() {
        return error;
    }
    if error.code == ErrorCode::NotFound {
        let hint = format!("try again when Docker responds there, or else {}", error.hint);
        error =
            ApiError::not_found("cannot tell whether Docker Compose has the project").hint(hint);
    }
    error.message = format!("{}; {}", error.message, warnings.join("; "));
    error
}

fn unsearched(machine: &str, why: &str) -> String {
    format!("{machine} was not searched for Docker Compose's containers and volumes: {why}")
}
