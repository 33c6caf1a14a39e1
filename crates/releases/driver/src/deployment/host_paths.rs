//! Brings the services of a deployment to the nodes that have their host paths. The planner places new volumes;
//! this module finds the paths, and checks the volumes that exist.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flocker_agent::context::Context;
use flocker_agent::context::host_paths::{ASK_TIMEOUT, candidates, promotion, survey};
use flocker_agent::context::placement::{hosts, master_of};
use flocker_agent::context::rpc_client::call_peer;
use flocker_agent::rpc::AddedRequest;
use flocker_api::{ApiError, ErrorCode};
use flocker_base::sync::locked;
use flocker_base::{Name, StoreId, VolumeId};
use flocker_gossip::model::{Failover, ProjectSpec, VolumeSpec};
use flocker_manifest::project::Project;
use flocker_manifest::{Deployment, ServiceDraft};
use flocker_moves::migration::relocate::move_idle;
use flocker_placement::eligibility::{Host, combined};
use flocker_placement::host_paths::{Content, Survey};
use flocker_plan::deploy::project::mounts::{self, MountChange};
use flocker_plan::model::{Decode, host_paths_of};

use super::rules::Rules;
use crate::context::ReleaseContext;

/// The most paths that are remembered.
const MAX_REMEMBERED: usize = 1024;
const MOVE_TIMEOUT: Duration = Duration::from_secs(50);

/// The nodes on which a deployment's host paths may be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    ThisNode,
    AllNodes,
}

/// Records what the nodes have in a deployment's host paths.
pub async fn inspect(cx: &ReleaseContext, deployment: &Deployment, scope: Scope) {
    let all = || deployment.services.iter().map(|draft| draft.engine.options());
    let read_only = all().flat_map(Decode::read_only_paths);
    let paths: BTreeSet<String> = read_only.chain(host_paths_of(all())).collect();
    let paths = Vec::from_iter(paths);
    let Some(first) = paths.first() else { return };
    let nodes = if scope == Scope::ThisNode { Vec::new() } else { candidates(cx) };
    let mut found = survey(cx, &paths, &nodes, ASK_TIMEOUT).await;
    // Without a survey, the paths count as this node's. They may well be if it cannot read them.
    if nodes.contains(&cx.me) && found.content(first, cx.me).is_none() {
        found = Survey::default();
    }
    let mut known = locked(&cx.fetches.host_paths);
    if known.0.len() > MAX_REMEMBERED {
        known.0.clear();
    }
    known.0.retain(|path, _| !paths.contains(path));
    known.0.append(&mut found.0);
}

/// What the nodes that are still live had when they were last asked. A restore or a rollback does not ask again.
pub(super) fn known(cx: &ReleaseContext) -> Survey {
    let mut known = locked(&cx.fetches.host_paths).clone();
    known.0.values_mut().for_each(|nodes| nodes.retain(|node, _| cx.is_live(*node)));
    known
}

/// What a deployment says and does about the services that it pins.
#[derive(Default)]
pub(super) struct Pins {
    pub(super) notes: Vec<String>,
    pub(super) warnings: Vec<String>,
    /// Volumes without services, each with the node that it must go to first.
    pub(super) moves: Vec<(VolumeId, StoreId)>,
}

impl Pins {
    pub(super) fn require_no_moves(&self, cx: &Context) -> Result<(), ApiError> {
        let Some((_, node)) = self.moves.first() else { return Ok(()) };
        let text = format!("the host paths are on {}, but their volume is not", cx.name_of(*node));
        Err(ApiError::new(ErrorCode::CannotPlace, text).hint("deploy the project first"))
    }
}

/// Checks each volume that the deployment pins to a node.
pub(super) fn check(
    cx: &ReleaseContext,
    deployment: &Deployment,
    rules: &Rules,
) -> Result<Pins, ApiError> {
    let view = cx.map_view();
    let mut pins = Pins::default();
    let mut seen = BTreeSet::new();
    for service in deployment.services.iter().filter(|draft| draft.engine.options().pinned) {
        let volume = service.volume.as_ref().and_then(|name| view.volume_named(name));
        if !seen.insert(&service.volume) || volume.is_some_and(|it| cx.pinned_by(it.id).is_some()) {
            continue;
        }
        let group = || deployment.services.iter().filter(|draft| draft.volume == service.volume);
        let paths = host_paths_of(group().map(|draft| draft.engine.options()));
        let rules = combined(group().filter_map(|draft| rules.get(&draft.name)));
        let found = known(cx);
        let hosts = hosts(cx, |_| true);
        let best = found.best_hosts(&paths, &hosts, &rules);
        let pin = Pin { service: &service.name, paths: &paths, found: &found, best: &best };
        pin.note_if_empty(&hosts, &mut pins);
        if let Some(volume) = volume {
            pin.check_volume(cx, volume, &mut pins)?;
        }
    }
    pins.notes.extend(unread_paths(&known(cx), deployment));
    Ok(pins)
}

/// A note on each read-only path in which no node that has answered has files.
fn unread_paths(found: &Survey, deployment: &Deployment) -> Vec<String> {
    let is_empty = |path: &String| {
        found
            .0
            .get(path)
            .is_some_and(|nodes| nodes.values().all(|content| *content != Content::Files))
    };
    let of_service = |draft: &ServiceDraft| {
        let mut paths = draft.engine.options().read_only_paths();
        paths.retain(is_empty);
        (!paths.is_empty()).then(|| {
            format!(
                "no live node has files in {}, which service {} reads",
                paths.join(", "),
                draft.name
            )
        })
    };
    deployment.services.iter().filter_map(of_service).collect()
}

/// Refuses a new, empty volume for an absolute path in the project's directory, if a node has files at that path.
pub(super) async fn require_nothing_hidden(
    cx: &Context,
    project: &Project,
    record: &ProjectSpec,
    changes: &[MountChange],
) -> Result<(), ApiError> {
    let written = |change: &MountChange| {
        change.after.as_ref().filter(|(_, content)| *content == mounts::Content::Empty)?;
        let (key, _) = record.services.iter().find(|(_, name)| **name == change.service)?;
        let path = project.storage.respelt.get(key)?.get(&change.target)?;
        path.starts_with('/').then(|| path.clone())
    };
    let paths: Vec<String> = changes.iter().filter_map(written).collect();
    let found = survey(cx, &paths, &candidates(cx), ASK_TIMEOUT).await;
    for (path, nodes) in &found.0 {
        if let Some((node, _)) = nodes.iter().find(|(_, content)| **content == Content::Files) {
            let node = cx.name_of(*node);
            let text = format!(
                "{path} is in the project's directory, and has no files on this machine, but has some on node {node}"
            );
            return Err(ApiError::new(ErrorCode::BadManifest, text).hint(format!(
                "to fill a replicated volume with them, deploy on {node}; to use them in place, mount \
                 a volume with 'driver_opts: {{type: none, o: bind, device: {path}}}'"
            )));
        }
    }
    Ok(())
}

/// The host paths of one volume's services.
struct Pin<'a> {
    service: &'a Name,
    paths: &'a [String],
    found: &'a Survey,
    /// The nodes that have most of them, this one first. Empty without a survey.
    best: &'a [&'a Host],
}

impl Pin<'_> {
    fn note_if_empty(&self, hosts: &[Host], pins: &mut Pins) {
        let Some(best) = self.best.first() else { return };
        let empty = self.found.without_files(self.paths, best.store());
        let Some(first) = empty.first() else { return };
        let text = format!("service {} starts with no files in {}", self.service, empty.join(", "));
        let silent = hosts.iter().filter(|host| {
            host.candidate.docker && self.found.content(first, host.store()).is_none()
        });
        let silent: Vec<&str> = silent.map(|host| host.name.as_str()).collect();
        if silent.is_empty() {
            pins.notes.push(text);
        } else {
            pins.warnings.push(format!("{text}; these nodes may have some: {}", silent.join(", ")));
        }
    }

    /// The services run on their volume's master, so that must be a node with the paths.
    fn check_volume(
        &self,
        cx: &Context,
        volume: &VolumeSpec,
        pins: &mut Pins,
    ) -> Result<(), ApiError> {
        let view = cx.map_view();
        let master = master_of(&view, volume.id).unwrap_or(volume.birth.master);
        let target = self.best.first().map_or(cx.me, |host| host.store());
        let has_files = self.found.has_files(self.paths, target);
        // If both have files, the user means this node's, unless the volume has been pinned before.
        let means_here = target == cx.me && has_files && volume.policy.failover != Failover::Manual;
        let is_as_good = self.best.iter().any(|host| host.store() == master);
        if master == target || (is_as_good && !means_here) {
            return Ok(());
        }
        let (name, paths) = (self.service, self.paths.join(", "));
        let (from, to) = (cx.name_of(master), cx.name_of(target));
        let has_answered = self.paths.iter().all(|path| self.found.content(path, master).is_some());
        let is_certain = has_answered && (target == cx.me || self.best.len() == 1);
        let hint = if !cx.is_live(master) {
            let (command, _) = promotion(cx, volume, target);
            let caution = if has_files { "" } else { ", which has no files there" };
            format!(
                "{from} is down; if it is lost for good, bring the volume to {to}{caution}: {command}"
            )
        } else if let Some(user) = view.service_with(&volume.id) {
            format!(
                "add the constraint 'node.hostname == {from}', or move the volume first: flocker \
                 move {} --to {to}",
                user.name
            )
        } else if is_certain {
            pins.notes.push(format!("volume {} moves to {to}, which has {paths}", volume.name));
            pins.moves.push((volume.id, target));
            return Ok(());
        } else {
            format!("deploy on {from}, or on the node whose files are meant")
        };
        let text =
            format!("service {name} would write to {paths} on {to}, but its volume is on {from}");
        Err(ApiError::new(ErrorCode::CannotPlace, text).hint(hint))
    }
}

pub(super) async fn move_volumes(
    cx: &Arc<Context>,
    moves: &[(VolumeId, StoreId)],
) -> Result<(), ApiError> {
    for &(volume, to) in moves {
        match master_of(&cx.map_view(), volume).filter(|master| *master != cx.me) {
            Some(master) => {
                call_peer(cx, master, &AddedRequest::MoveVolume(volume, to), MOVE_TIMEOUT).await?;
            }
            None => move_idle(cx, volume, to).await?,
        }
        cx.until_map(|view| master_of(view, volume) == Some(to)).await;
    }
    Ok(())
}
