//! Has an agent show the upgrade in status, and exclude what conflicts with it. An agent that is down or too
//! old for that does not stop the upgrade.

use std::time::Duration;

use flocker_api::attach::{Said, hear};
use flocker_api::client::Client;
use flocker_api::{ApiError, Duplex, ErrorCode, ProblemKind, Status, StatusReport};
use flocker_base::Name;
use flocker_protocol::reply::Reply;
use flocker_protocol::session::{Request, UPGRADE_ENDED, UPGRADE_HEARTBEAT, answer, broken};
use tokio::io::AsyncWriteExt as _;
use tokio::time::{sleep, timeout};

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);
/// The agent may first wait for a short operation.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(40);

/// The session that holds the record. Its reply comes after [`UPGRADE_ENDED`].
struct Held {
    stream: Box<dyn Duplex>,
    reply: Reply<()>,
}

/// Holds the record while a node is upgraded. If this future is dropped, status reports an interruption.
pub(super) async fn during(
    client: &Client,
    node: &Name,
    work: impl Future<Output = Result<(), ApiError>>,
) -> Result<(), ApiError> {
    let mut held = match open(client, Some(node)).await {
        Err(error) if error.code == ErrorCode::Busy => return Err(error),
        opened => opened.ok(),
    };
    let heartbeats = async {
        loop {
            sleep(HEARTBEAT_INTERVAL).await;
            let is_held = match &mut held {
                Some(Held { stream, .. }) => stream.write_u8(UPGRADE_HEARTBEAT).await.is_ok(),
                None => false,
            };
            if !is_held {
                held = open(client, Some(node)).await.ok();
            }
        }
    };
    let result = tokio::select! {
        result = work => result,
        never = heartbeats => never,
    };
    if close(held).await.is_none() {
        clear(client).await;
    }
    result
}

/// Removes the record of an interrupted upgrade.
pub(super) async fn clear(client: &Client) {
    close(open(client, None).await.ok()).await;
}

/// The status without the problem of an interrupted upgrade, which must not keep it from being continued.
/// The same holds for nodes that ignore inherited restrictions until they are upgraded.
pub(super) fn without_own_problem(mut report: StatusReport) -> Status {
    report.problems.retain(|problem| {
        problem.kind != ProblemKind::OperationInterrupted
            || problem
                .subjects
                .iter()
                .any(|subject| subject.item.as_deref() != Some("upgrade/cluster"))
    });
    report.problems.retain(|problem| {
        let mut items = problem.subjects.iter().map(|subject| subject.item.as_deref());
        problem.kind != ProblemKind::RouteCertificate
            || items.all(|item| item != Some("inherited rules"))
    });
    StatusReport::new(report.status, report.problems).status
}

async fn open(client: &Client, node: Option<&Name>) -> Result<Held, ApiError> {
    let mut stream: Box<dyn Duplex> = Box::new(client.session().await?);
    let reply = Reply::default();
    Request::Upgrade { node: node.cloned(), reply }.send(&mut stream).await?;
    let said = timeout(ANSWER_TIMEOUT, hear(&mut stream)).await;
    match said.map_err(broken)?.map_err(broken)? {
        Some(Said::Out(_)) => Ok(Held { stream, reply }),
        Some(Said::Failed(text)) => Err(Said::error_of(&text)),
        _ => Err(broken("the answer is invalid")),
    }
}

/// `None` unless the agent has confirmed the end.
async fn close(held: Option<Held>) -> Option<()> {
    let Held { mut stream, reply } = held?;
    stream.write_u8(UPGRADE_ENDED).await.ok()?;
    timeout(ANSWER_TIMEOUT, answer(stream, reply)).await.ok()?.ok()
}
