//! Replaces a member of an ensemble whose node is gone, from a replica of its volume.

use std::collections::BTreeSet;
use std::sync::Arc;

use flocker_base::Name;
use flocker_gossip::map::MapView;
use flocker_gossip::model::ServiceSpec;

use super::{promote, start};
use crate::agent::context::rpc_client::{call_peer, unexpected_reply};
use crate::agent::context::{Context, error, lookup, placement};
use crate::agent::model::Decode as _;
use crate::agent::rpc::{AddedRequest, Reply};
use crate::agent::state::annotations::START_EMPTY;
use crate::agent::state::{ensembles, groups};
use crate::api::{ApiError, ErrorCode, PromoteRequest, Promoted, ReplaceRequest};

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

pub(crate) async fn run(
    cx: &Arc<Context>,
    mut request: ReplaceRequest,
) -> Result<Promoted, ApiError> {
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
    let unit = placement::unit(&view, volume);
    let handover = ensembles::handover(&view, volume.id).map(|(led, to)| (led.next(), to));
    let last = handover
        .into_iter()
        .chain(cx.masters.of(volume.id))
        .max_by_key(|it| it.0)
        .map_or(unit.master, |(_, node)| node);
    if cx.is_live(last) {
        return Err(usage(format!("{name} is on {}, which is up", cx.name_of(last)))
            .hint(if handover.is_some() {
            "if that node cannot start it, return it to its previous node: flocker volume promote"
        } else {
            "move it with its data: flocker move"
        }));
    }
    let is_meant = |node: &_| {
        cx.is_live(*node) && request.node.as_ref().is_none_or(|it| *it == cx.name_of(*node))
    };
    let order = placement::takeover_order(cx, volume.id);
    let target = unit.replicas.into_iter().filter(is_meant).min_by_key(|it| order(*it)).ok_or_else(|| {
        ApiError::new(ErrorCode::CannotPlace, format!("no such live node has a replica of volume {}", volume.name))
            .hint("see flocker volume ls; without any replica, deploy a new member under another name")
    })?;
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
    // Voters that were removed never return, so their quorum is not waited for.
    let members = view.nodes().filter(|node| !node.removed).map(|node| node.store).collect();
    let stranded = cx.placement(volume.id).filter(|placed| !placed.voters.is_quorum(&members));
    let gone = stranded.map(|placed| cx.name_of(placed.holder));
    let promoted =
        promote::here(cx, PromoteRequest { volume: volume.name.clone(), node: None, gone }).await;
    if promoted.is_err() {
        cx.map
            .edit_annotated(&[], &[START_EMPTY.remove(&service.id)])
            .map_err(|it| error::of_map(&it))?;
    }
    promoted
}
