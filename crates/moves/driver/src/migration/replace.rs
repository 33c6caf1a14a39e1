//! Replaces a member of an ensemble whose node is gone: without data, or from a replica of its volume.

use std::collections::BTreeSet;
use std::sync::Arc;

use flocker_agent::context::capabilities::{Capability, lacks};
use flocker_agent::context::rpc_client::{call_peer, unexpected_reply};
use flocker_agent::context::{Context, error, lookup, placement};
use flocker_agent::rpc::{AddedRequest, Reply};
use flocker_agent::volume::emptying;
use flocker_api::{ApiError, ErrorCode, PromoteRequest, Promoted, ReplaceRequest};
use flocker_base::{Name, StoreId};
use flocker_gossip::map::MapView;
use flocker_gossip::model::{ServiceSpec, VolumeSpec};
use flocker_placement::eligibility::{Host, Refusal, Role, eligible};
use flocker_placement::takeover::Obstacle;
use flocker_plan::model::Decode as _;
use flocker_records::annotations::START_EMPTY;
use flocker_records::{ensembles, groups};

use super::pinned::EmptyPaths;
use super::{depose, promote, start};

/// The most nodes that an error lists.
const MAX_REFUSALS: usize = 5;

/// One of a member's several volumes that another service mounts too, and that service. It may hold what the other
/// members cannot restore, such as backups or certificates.
fn shared_part<'a>(view: &'a MapView, member: &ServiceSpec) -> Option<(&'a Name, &'a Name)> {
    let own: BTreeSet<_> =
        groups::mounted_by(member).filter(|(_, read_only)| !read_only).map(|(it, _)| it).collect();
    let others = view.services_with(member.volume_id()?).filter(|it| it.id != member.id);
    others
        .flat_map(|it| groups::mounted_by(it).map(|(part, _)| (part, &it.name)))
        .find(|(part, _)| own.len() > 1 && own.contains(part))
}

pub async fn run(cx: &Arc<Context>, mut request: ReplaceRequest) -> Result<Promoted, ApiError> {
    let (view, service) = (cx.map_view(), lookup::find_service(cx, &request.service)?);
    let (name, usage) = (&service.name, |text: String| ApiError::new(ErrorCode::Usage, text));
    let volume =
        view.volume(&start::mounted(&service)?).filter(|_| service.options().ensemble().is_some());
    let volume =
        volume.ok_or_else(|| usage(format!("{name} is not a member of a database cluster")))?;
    if let Some((part, other)) = shared_part(&view, &service).filter(|_| request.empty) {
        return Err(usage(format!(
            "--empty would also empty volume {part}, which {name} shares with {other}"
        ))
        .hint("use --from-snapshot, or first deploy the member with that mount read-only"));
    }
    require_lost(cx, name, &volume.spec)?;
    let target = choose_target(cx, &request, &service, &volume.spec)?;
    if target != cx.me {
        request.node = Some(cx.name_of(target));
        return match call_peer(cx, target, &AddedRequest::Replace(request), promote::RPC_TIMEOUT)
            .await?
        {
            Reply::Promoted(promoted) => Ok(promoted),
            other => Err(unexpected_reply(&other)),
        };
    }
    // Recorded first, so that it does not start on the snapshot after a crash either.
    let record = if request.empty {
        START_EMPTY.set(&service.id, cx.me.as_bytes())
    } else {
        START_EMPTY.remove(&service.id)
    };
    cx.map.edit_annotated(&[], &[record]).map_err(|it| error::of_map(&it))?;
    let promotion = PromoteRequest { volume: volume.name.clone(), node: None, gone: None };
    let paths = if request.empty { EmptyPaths::Allow } else { EmptyPaths::Refuse };
    let promoted = promote::here_with(cx, promotion, paths).await;
    if promoted.is_err() {
        emptying::cancel(cx, volume.id).map_err(|it| error::of_map(&it))?;
    }
    promoted
}

fn require_lost(cx: &Context, member: &Name, volume: &VolumeSpec) -> Result<(), ApiError> {
    let last = depose::last_node(cx, volume);
    if !cx.is_live(last) || cx.lost_copy(volume.id).is_some() {
        return Ok(());
    }
    let view = cx.map_view();
    let node = cx.name_of(last);
    let source = ensembles::handover(&view, volume.id).and(placement::master_of(&view, volume.id));
    // The target may have announced itself while it was taking the vote.
    let source = source.or_else(|| {
        let voters = cx.placement(volume.id)?.voters.members();
        let is_taking_vote = voters.len() == 2;
        voters.into_iter().find(|voter| is_taking_vote && !cx.is_live(*voter))
    });
    let hint = match source {
        Some(source) if !cx.is_live(source) => format!(
            "its move was interrupted, and {node} has all its data: flocker volume promote {} \
             --node {node} --force --gone {}",
            volume.name,
            cx.name_of(source)
        ),
        Some(_) => {
            "if that node cannot start it, return it to its previous node: flocker volume promote"
                .to_owned()
        }
        None => "move it with its data: flocker move".to_owned(),
    };
    Err(ApiError::new(ErrorCode::Usage, format!("{member} is on {node}, which is up")).hint(hint))
}

/// Keeping the members apart matters more than a replica, unless data is needed from that.
fn choose_target(
    cx: &Context,
    request: &ReplaceRequest,
    member: &ServiceSpec,
    volume: &VolumeSpec,
) -> Result<StoreId, ApiError> {
    let view = cx.map_view();
    let unit = placement::unit(&view, volume);
    let cluster = placement::cluster(cx, |id| id == volume.id);
    let needs = cluster.needs(&unit);
    let kept = emptying::kept_part(&view, member);
    let check = |host: &Host| match eligible(host, &needs, Role::Service) {
        _ if !cx.is_live(host.store()) => Err("is down".to_owned()),
        _ if matches!(host.obstacle, Some(Obstacle::Fault(_))) => Err("is unhealthy".to_owned()),
        _ if unit.replicas.contains(&host.store()) => Ok(()),
        _ if !request.empty || kept.is_some() => {
            Err(format!("has no replica of volume {}", volume.name))
        }
        Ok(()) | Err(Refusal::Marked(_) | Refusal::NoRoom(..)) => Ok(()),
        Err(refusal) => Err(refusal.to_string()),
    };
    let meant = cluster
        .hosts
        .iter()
        .filter(|host| request.node.as_ref().is_none_or(|node| *node == host.name));
    let order = placement::takeover_order(cx, volume.id);
    // Release 0.3 cannot take a volume from its only voter.
    // A node that has lost only the data keeps its member.
    let home = cx.lost_copy(volume.id).filter(|_| request.empty).map(|(node, _)| node);
    let rank = |node: &StoreId| {
        (
            lacks(cx, *node, Capability::Operations),
            Some(*node) != home,
            order(*node),
            !unit.replicas.contains(node),
        )
    };
    let able = meant.clone().filter(|host| check(host).is_ok());
    if let Some(best) = able.map(Host::store).min_by_key(rank) {
        return Ok(best);
    }
    let refusals = meant.filter_map(|host| Some(format!("{} {}", host.name, check(host).err()?)));
    let why = refusals.take(MAX_REFUSALS).reduce(|all, one| format!("{all}; {one}"));
    let why = why.unwrap_or_else(|| "there is no such node".to_owned());
    let hint = match kept {
        Some(part) => format!(
            "volume {part} must come from a replica; without any, deploy a new member under another name"
        ),
        None if request.empty => "see flocker node ls".to_owned(),
        None => "see flocker volume ls; --empty needs no replica".to_owned(),
    };
    let text = format!("cannot replace {}: {why}", member.name);
    Err(ApiError::new(ErrorCode::CannotPlace, text).hint(hint))
}
