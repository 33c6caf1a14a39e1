//! Both sides of the question that precedes every handover: can the target take the volume over?
//! It is asked while the service still runs, because a target that refuses after the release keeps
//! every other node out for a while.

use std::collections::BTreeSet;
use std::time::Duration;

use flocker_api::{ApiError, ErrorCode};
use flocker_base::{StoreId, VolumeId};
use flocker_gossip::model::VoterConfig;
use flocker_placement::takeover::{Contender, Occasion, VolumeCondition, can_take_over};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;

use super::emptying;
use crate::context::Context;
use crate::context::error::of_map;
use crate::context::host_paths::read_only;
use crate::context::nodes::is_old_release;
use crate::context::rpc_client::{call_peer, condition_of};
use crate::context::takeover::{own_condition, refusal, require_shared_storage, volume_condition};
use crate::rpc::Request;

/// Time for the target to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for a voter to answer the target.
const VOTER_TIMEOUT: Duration = Duration::from_secs(1);

/// Asks a node whether it can take a volume over from this one.
pub async fn check_can_lead(
    cx: &Context,
    volume: VolumeId,
    target: StoreId,
) -> Result<(), ApiError> {
    let request =
        if is_old_release(cx, target) { Request::MayLead } else { Request::CanTakeOver { volume } };
    call_peer(cx, target, &request, ANSWER_TIMEOUT).await.map(drop)
}

/// Answers the master of a volume.
pub async fn answer(cx: &Context, master: StoreId, volume: VolumeId) -> Result<(), ApiError> {
    require_shared_storage(cx, volume, cx.me)?;
    Box::pin(read_only::require_for_volume(cx, volume)).await.map_err(|lack| {
        ApiError::new(ErrorCode::CannotPlace, lack.to_string())
            .hint("copy the files there, or choose another node")
    })?;
    if cx.holds(volume).is_none() {
        // A member that moves here must keep its data.
        emptying::cancel(cx, volume).map_err(|error| of_map(&error))?;
    }
    let voters = cx.placement(volume).map(|placement| placement.voters);
    let votes = match &voters {
        Some(voters) => reachable_voters(cx, voters, master).await,
        None => BTreeSet::new(),
    };
    let (node, condition) = (own_condition(cx), volume_condition(cx, volume));
    let votes = voters.as_ref().map(|voters| (voters, &votes));
    let contender = Contender { votes, ..Contender::new(Some(&node), &condition) };
    can_take_over(&contender, Occasion::Handover).map_err(|obstacle| refusal(cx, &obstacle))
}

/// The same without the votes, and without Docker, which an accepted volume can wait for. With no
/// volume, this is the question of release 0.1.0.
pub fn accept(cx: &Context, volume: Option<VolumeId>) -> Result<(), ApiError> {
    let abstains_for = volume.and_then(|volume| volume_condition(cx, volume).abstains_for);
    let condition = VolumeCondition { abstains_for, ..VolumeCondition::default() };
    can_take_over(&Contender::new(Some(&own_condition(cx)), &condition), Occasion::Handover)
        .map_err(|obstacle| refusal(cx, &obstacle))
}

/// Asks voters until a quorum has answered. The master has just shown that it is reachable.
async fn reachable_voters(
    cx: &Context,
    voters: &VoterConfig,
    master: StoreId,
) -> BTreeSet<StoreId> {
    let mut votes = BTreeSet::from([cx.me, master]);
    let ask = |voter| async move {
        condition_of(cx, voter, VOTER_TIMEOUT).await.filter(|it| it.votes()).map(|_| voter)
    };
    let others = voters.members().into_iter().filter(|voter| !votes.contains(voter));
    let mut answers: FuturesUnordered<_> = others.map(ask).collect();
    while !voters.is_quorum(&votes)
        && let Some(answer) = answers.next().await
    {
        votes.extend(answer);
    }
    votes
}
