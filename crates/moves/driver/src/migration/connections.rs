//! What a move does about open connections: it waits for long requests before it holds new ones, drains
//! the rest, and reports the database sessions that it carried. Only a forced move cuts work in progress.

use std::pin::pin;
use std::time::Duration;

use flocker_agent::context::lookup::remote_master;
use flocker_agent::context::rpc_client::call_peer;
use flocker_agent::context::{Context, sessions};
use flocker_agent::rpc::{AddedRequest, Reply, Request};
use flocker_api::{ApiError, ConnectionGroup, ConnectionOutcome, ErrorCode, StepState};
use flocker_base::{ServiceId, VolumeId};
use flocker_model::DrainOptions;
use flocker_proxy::{
    ConnectionKind, ConnectionStatus, Drained, Obstacle, Returning, Settled, Unfinished, Work,
};
use futures_util::future::{join_all, try_join_all};

use super::estimate::ANSWER_DEADLINE;
use super::{Move, Steps, name_of};

/// A shorter wait is not shown as a step.
const SHOWN_AFTER: Duration = Duration::from_millis(500);
/// The most that overlapping long requests add to a drain. Others are held meanwhile, for at most 30 s.
const MAX_EXTENSION: Duration = Duration::from_secs(15);
/// Time for the target to learn which sessions return first.
const ANNOUNCE_DEADLINE: Duration = Duration::from_secs(2);

/// The most operations that a refusal lists.
const MAX_LISTED: usize = 5;

/// The services of a volume, and how long each wants its long requests waited for.
fn timeouts(cx: &Context, volume: VolumeId) -> Vec<(ServiceId, Duration)> {
    let view = cx.map_view();
    let services = view.services_with(volume).map(|service| {
        let options = service.spec.engine.container().map(|it| &it.options.drain);
        (service.spec.id, options.map_or(DrainOptions::DEFAULT_TIMEOUT, DrainOptions::timeout))
    });
    services.collect()
}

/// Inspects the sessions and waits for the long work in progress, while new work is still served. Unless the move is
/// forced, it fails if some outlasts the wait, or a session's password is out of date. Keep the result until the switch
/// is over.
pub(super) async fn await_long_requests(
    steps: &Steps<'_>,
    volume: VolumeId,
) -> Result<Vec<Settled>, ApiError> {
    let cx = steps.cx;
    let wait = |(id, limit): (ServiceId, Duration)| async move {
        let busy = |work: Vec<Work>, one, many| {
            refusal(cx, id, &(counted(work.len(), one, many) + &listed(&work)), limit)
        };
        let inspected = cx.proxy.inspect_sessions(id, limit.max(sessions::INSPECTION_LIMIT)).await;
        if steps.is_forced() {
            return Ok(cx.proxy.await_long_requests(id, limit).await.unwrap_or_default());
        }
        inspected
            .map_err(|late| busy(late, "session does not respond", "sessions do not respond"))?;
        check_passwords(cx, id)?;
        let settled = cx.proxy.await_long_requests(id, limit).await;
        settled.map_err(|work| busy(work, "operation in progress", "operations in progress"))
    };
    let mut waiting = pin!(try_join_all(timeouts(steps.cx, volume).into_iter().map(wait)));
    match tokio::time::timeout(SHOWN_AFTER, &mut waiting).await {
        Ok(settled) => settled,
        Err(_late) => steps.run("wait", "waiting for long requests", waiting).await,
    }
}

fn check_passwords(cx: &Context, service: ServiceId) -> Result<(), ApiError> {
    let refused = cx
        .proxy
        .connections(service)
        .into_iter()
        .filter(|(status, _)| status.obstacle == Some(Obstacle::Refused));
    let count = refused.map(|(_, count)| count).sum();
    if count == 0 {
        return Ok(());
    }
    let (name, sessions) = (name_of(cx, service), counted(count, "open session", "open sessions"));
    Err(ApiError::new(ErrorCode::Busy, format!("{name} refuses the password that is known for {sessions}"))
        .hint("give the current password in x-flocker.password-files, or close them with 'flocker move --force'"))
}

/// Tells the target which sessions have to reach each service before all others. If it does not learn that, they end.
pub(super) async fn announce(steps: &Steps<'_>, plan: &Move) {
    let cx = steps.cx;
    let all = returning(cx, plan.volume.id);
    if !all.is_empty()
        && let Err(error) =
            call_peer(cx, plan.target, &AddedRequest::ExpectSessions(all), ANNOUNCE_DEADLINE).await
    {
        tracing::info!(%error, "cannot announce returning sessions");
        let text = "closing subscribers and blocked workers, if there are any (the target node runs \
                    an older release, or did not respond)";
        report(steps, "closed", text);
    }
}

/// The target's part in `announce`.
pub fn expect(cx: &Context, all: Vec<(ServiceId, Returning)>) -> Reply {
    let view = cx.map_view();
    for (service, returning) in all.into_iter().filter(|(id, _)| view.service(id).is_some()) {
        cx.proxy.expect_sessions(service, Some(returning));
    }
    Reply::Done
}

fn returning(cx: &Context, volume: VolumeId) -> Vec<(ServiceId, Returning)> {
    let services = timeouts(cx, volume).into_iter();
    services.filter_map(|(id, _)| Some((id, cx.proxy.returning_sessions(id)?))).collect()
}

/// Lets returning sessions follow the volume at once. Another service of it may need theirs in order to start.
pub(super) fn release_returning(cx: &Context, volume: VolumeId) {
    returning(cx, volume).into_iter().for_each(|(id, _)| cx.proxy.release(id));
}

/// The sessions have returned to another node.
pub(super) fn forget_returning(cx: &Context, volume: VolumeId) {
    returning(cx, volume).into_iter().for_each(|(id, _)| cx.proxy.expect_sessions(id, None));
}

pub(super) fn report_abandoned(steps: &Steps<'_>, count: usize) {
    if count > 0 {
        let what = counted(count, "connection", "connections");
        report(
            steps,
            "closed",
            &format!("closing {what} (the server was killed after its stop_grace_period)"),
        );
    }
}

/// How much longer the drain may take because long work keeps overlapping.
pub(super) fn extension(settled: &[Settled]) -> Duration {
    settled.iter().map(|it| it.overlap).max().unwrap_or_default().min(MAX_EXTENSION)
}

/// Waits for a service's work in progress while new work is held, and reports the connections that this closes.
pub(super) async fn drain(steps: &Steps<'_>, service: ServiceId) -> Result<Drained, ApiError> {
    let before = groups_of(steps.cx, service, would_end);
    let drained = await_drained(steps, service).await?;
    if let Some(text) = closing(&before, drained.tunnels_ended) {
        report(steps, "closed", &text);
    }
    Ok(drained)
}

/// Describes `count` closed connections by the reasons that were known before the drain.
fn closing(before: &[ConnectionGroup], count: usize) -> Option<String> {
    if count == 0 {
        return None;
    }
    let (mut unexplained, mut reasons) = (count, Vec::new());
    for group in before {
        let explained = group.count.min(unexplained);
        unexplained -= explained;
        if explained > 0 {
            reasons.push(format!("{explained} {}: {}", group.protocol, group.reason));
        }
    }
    if unexplained > 0 {
        reasons.push(format!("{unexplained} that could not be carried"));
    }
    Some(format!(
        "closing {} ({})",
        counted(count, "connection", "connections"),
        reasons.join("; ")
    ))
}

async fn await_drained(steps: &Steps<'_>, service: ServiceId) -> Result<Drained, ApiError> {
    let (cx, limit) = (steps.cx, steps.drain_within);
    if steps.is_forced() {
        let drained = cx.proxy.drain(service, limit).await;
        // Requests without a response end with the service, and so do the responses beside them.
        return Ok(Drained {
            answers_ended: drained.answers_ended + drained.in_flight_left,
            ..drained
        });
    }
    let drained = cx.proxy.try_drain(service, limit).await;
    drained.map_err(|left| {
        refusal(cx, service, &(summary(left) + &listed(&cx.proxy.work(service))), limit)
    })
}

fn refusal(cx: &Context, service: ServiceId, what: &str, waited: Duration) -> ApiError {
    let (name, seconds) = (name_of(cx, service), waited.as_secs());
    let connections = cx.proxy.connections(service);
    let hint = if connections.iter().any(|(it, _)| it.obstacle == Some(Obstacle::Unobservable)) {
        "the server cannot be asked whether its encrypted sessions are in a transaction: give an \
         administrator's password in x-flocker.password-files, or \
         close them with 'flocker move --force'"
    } else {
        "try again when they have finished, or interrupt them with 'flocker move --force'"
    };
    ApiError::new(ErrorCode::Busy, format!("{name} is still busy after {seconds} s: {what}"))
        .hint(hint)
}

/// The oldest operations, in parentheses.
fn listed(work: &[Work]) -> String {
    let one = |Work { kind, client, detail, age, .. }: &Work| {
        let what = match kind {
            ConnectionKind::Http => format!("request \"{detail}\""),
            ConnectionKind::Postgres | ConnectionKind::Mysql if detail.is_empty() => {
                "database session".to_owned()
            }
            ConnectionKind::Postgres => format!("PostgreSQL session of \"{detail}\""),
            ConnectionKind::Mysql => format!("MySQL session of \"{detail}\""),
            ConnectionKind::Redis => "Redis session".to_owned(),
            _ => "transfer".to_owned(),
        };
        let from = client.map(|ip| format!(" from {ip}")).unwrap_or_default();
        format!("{what}{from} for {} s", age.as_secs())
    };
    let mut items: Vec<_> = work.iter().take(MAX_LISTED).map(one).collect();
    if work.len() > MAX_LISTED {
        items.push(format!("and {} more", work.len() - MAX_LISTED));
    }
    if items.is_empty() { String::new() } else { format!(" ({})", items.join(", ")) }
}

fn summary(Unfinished { requests, responses, connections }: Unfinished) -> String {
    let kinds = [
        (requests, "request is waiting for a response", "requests are waiting for a response"),
        (responses, "response is being sent", "responses are being sent"),
        (
            connections,
            "connection is in a transaction or transfer",
            "connections are in a transaction or transfer",
        ),
    ];
    let found = kinds.into_iter().filter(|(count, ..)| *count > 0);
    found.map(|(count, one, many)| counted(count, one, many)).collect::<Vec<_>>().join(", ")
}

fn counted(count: usize, one: &str, many: &str) -> String {
    format!("{count} {}", if count == 1 { one } else { many })
}

/// How many sessions of a volume's services this node's drains have carried so far.
pub(super) fn carried(cx: &Context, volume: VolumeId) -> usize {
    timeouts(cx, volume).into_iter().map(|(id, _)| cx.proxy.sessions_carried(id)).sum()
}

/// Reports the sessions that were carried since [`carried`] returned `before`.
pub(super) fn report_carried(steps: &Steps<'_>, volume: VolumeId, before: usize) {
    let text = match carried(steps.cx, volume).saturating_sub(before) {
        0 => return,
        1 => "keeping 1 client connection open".to_owned(),
        count => format!("keeping {count} client connections open"),
    };
    report(steps, "sessions", &text);
}

/// Shows a step that takes no time.
fn report(steps: &Steps<'_>, step: &'static str, text: &str) {
    for state in [StepState::Started, StepState::Done] {
        steps.tell(step, text, state);
    }
}

/// What a move would do with the connections to a volume's services, according to its master. `None` if that does
/// not say.
pub async fn of_master(cx: &Context, volume: VolumeId) -> Option<Vec<ConnectionGroup>> {
    let Some(master) = remote_master(cx, volume) else { return Some(inspected(cx, volume).await) };
    match call_peer(cx, master, &Request::Connections(volume), ANSWER_DEADLINE).await {
        Ok(Reply::Connections(groups)) => Some(groups),
        _ => None,
    }
}

/// The same on the master, which asks the sessions' servers first.
pub async fn inspected(cx: &Context, volume: VolumeId) -> Vec<ConnectionGroup> {
    join_all(timeouts(cx, volume).into_iter().map(|(id, _)| sessions::inspect(cx, id))).await;
    preview(cx, volume)
}

/// The same from what is known already.
pub(crate) fn preview(cx: &Context, volume: VolumeId) -> Vec<ConnectionGroup> {
    let mut groups = Vec::new();
    for (id, _) in timeouts(cx, volume) {
        let name = name_of(cx, id);
        let requests = (ConnectionOutcome::Awaited, "a request is in progress");
        let (all, streams) = (cx.proxy.stats(id).in_flight, cx.proxy.streams(id));
        groups.push(ConnectionGroup::new(&name, "http", all.saturating_sub(streams), requests));
        let endless = (ConnectionOutcome::Ended, "an event stream or a streaming gRPC call");
        groups.push(ConnectionGroup::new(&name, "http", streams, endless));
        groups.extend(groups_of(cx, id, |_| true));
    }
    groups.retain(|group| group.count > 0);
    groups.sort_by_key(|group| group.outcome);
    groups
}

/// A service's connections outside HTTP routes.
fn groups_of(
    cx: &Context,
    service: ServiceId,
    is_wanted: fn(ConnectionStatus) -> bool,
) -> Vec<ConnectionGroup> {
    let name = name_of(cx, service);
    let group = |(status, count): (ConnectionStatus, usize)| {
        let protocol = match status.kind {
            ConnectionKind::Postgres => "postgres",
            ConnectionKind::Mysql => "mysql",
            ConnectionKind::Redis => "redis",
            ConnectionKind::Http | ConnectionKind::Stream => "http",
            _ => "other",
        };
        ConnectionGroup::new(&name, protocol, count, outcome(status))
    };
    cx.proxy
        .connections(service)
        .into_iter()
        .filter(|(status, _)| is_wanted(*status))
        .map(group)
        .collect()
}

/// How many connections to a volume's services a move would end.
pub(super) fn count_ended(cx: &Context, volume: VolumeId) -> usize {
    let of_service = |(id, _)| {
        cx.proxy.streams(id)
            + groups_of(cx, id, would_end).iter().map(|group| group.count).sum::<usize>()
    };
    timeouts(cx, volume).into_iter().map(of_service).sum()
}

/// A session that cannot be carried ends too, once its request has finished.
fn would_end(status: ConnectionStatus) -> bool {
    outcome(status).0 == ConnectionOutcome::Ended
        || (status.obstacle.is_some() && !matches!(status.kind, ConnectionKind::Other))
}

const fn outcome(status: ConnectionStatus) -> (ConnectionOutcome, &'static str) {
    use ConnectionOutcome::{Awaited, Carried, Ended};
    match (status.kind, status.is_busy, status.obstacle) {
        (ConnectionKind::Other, true, _) => (Awaited, "a transfer is in progress"),
        (ConnectionKind::Other, ..) => (Ended, "encrypted, or an unsupported protocol"),
        (ConnectionKind::Stream, ..) => (Ended, "a WebSocket or an event stream"),
        (.., Some(Obstacle::Refused)) => {
            (Ended, "the server refuses its known password; the move needs --force")
        }
        (.., Some(Obstacle::Unobservable)) => {
            (Ended, "encrypted, and the server cannot be asked about it; the move needs --force")
        }
        (_, false, Some(Obstacle::Encrypted)) => {
            (Ended, "encrypted or compressed up to the server")
        }
        (_, true, None) => (Awaited, "a request or transaction is in progress; carried afterwards"),
        (_, true, Some(_)) => {
            (Awaited, "a request or transaction is in progress; ended afterwards")
        }
        (ConnectionKind::Mysql, _, None) => {
            (Carried, "unless the server reports state such as temporary tables or locks")
        }
        (.., None) => (Carried, "its state can be restored"),
        (.., Some(Obstacle::Disabled)) => (Ended, "the service does not carry sessions over"),
        (.., Some(Obstacle::Password)) => {
            (Ended, "no password is known for its user: set password-files")
        }
        (.., Some(Obstacle::Login)) => (Ended, "its authentication method is not supported"),
        (.., Some(Obstacle::Volatile)) => {
            (Ended, "the server may not keep all of its data when it restarts")
        }
        (.., Some(_)) => (Ended, "it has state that cannot be restored"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn closed_connections_are_explained_as_far_as_their_reasons_were_known() {
        let before =
            [ConnectionGroup::new("db", "other", 2, (ConnectionOutcome::Ended, "encrypted"))];
        assert_eq!(closing(&before, 0), None);
        assert_eq!(
            closing(&before, 1).expect("a step"),
            "closing 1 connection (1 other: encrypted)"
        );
        assert_eq!(
            closing(&before, 3).expect("a step"),
            "closing 3 connections (2 other: encrypted; 1 that could not be carried)"
        );
    }

    #[test]
    fn a_refusal_lists_the_oldest_work_and_counts_the_rest() {
        let work = |kind, detail: &str| {
            let mut work = Work::default();
            (work.kind, work.detail, work.age) = (kind, detail.to_owned(), Duration::from_secs(31));
            work.client = (!detail.is_empty()).then_some([192, 0, 2, 1].into());
            work
        };
        let mut all =
            vec![work(ConnectionKind::Http, "GET /a"), work(ConnectionKind::Postgres, "app")];
        all.resize(9, work(ConnectionKind::Other, ""));
        let expected = " (request \"GET /a\" from 192.0.2.1 for 31 s, PostgreSQL session of \"app\" from 192.0.2.1 \
            for 31 s, transfer for 31 s, transfer for 31 s, transfer for 31 s, and 4 more)";
        assert_eq!([listed(&all), listed(&[])], [expected, ""]);
    }
}
