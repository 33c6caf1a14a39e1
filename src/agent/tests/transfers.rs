//! Transfers in a cluster in one process. Each node's Docker is a fake whose volumes are real directories.

#![expect(clippy::disallowed_methods, reason = "tests write the files that users would")]

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use flocker_base::sync::locked;
use flocker_base::{BootTime, VolumeId};
use flocker_protocol::lifecycle::Lifecycle;
use flocker_protocol::link::Link;
use flocker_protocol::machine::{Grant, Machine};
use flocker_protocol::messages::{Inspection, Place, Request, Signal, TakeoverOptions};
use flocker_protocol::reply::Reply;
use flocker_transfers::{WORK_TIMEOUT, connect};
use futures_util::FutureExt as _;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::agent::wiring::testing::{TestCluster, eventually, name};
use crate::api::{
    ApiError, DownRequest, ErrorCode, Operations as _, ProjectOutcome, ProjectReply, ProjectRequest,
};
use crate::manifest::loader::{self, Loaded, Options};

mod backups;
mod takeover;
mod volumes;

/// What the command line has seen.
struct Seen<T> {
    outcome: Result<T, ApiError>,
    /// Its notes and warnings, a line each.
    text: String,
}

/// Sends a request through the first node. Ctrl-C is pressed when the step `interrupt_at` begins.
async fn request<T: DeserializeOwned>(
    cluster: &TestCluster,
    request: impl FnOnce(Reply<T>) -> Request,
    grant: Grant,
    interrupt_at: &str,
) -> Seen<T> {
    let ((near, far), mut tasks) = (tokio::io::duplex(1 << 16), JoinSet::new());
    let (link, mut signals) = Link::over(near, "the agent", &mut tasks);
    let agent = link.signaller();
    let reply = Reply::default();
    agent.send(Signal::Request(Box::new(request(reply)))).await;
    let follow = async {
        let mut text = String::new();
        loop {
            match signals.recv().await.expect("the request ends with an outcome") {
                Signal::Done(outcome) => {
                    tasks.abort_all();
                    return Seen { outcome: reply.decode(outcome), text };
                }
                Signal::Note(line) | Signal::Warning(line) => text = text + &line + "\n",
                Signal::Step(step) if step.step == interrupt_at => {
                    agent.send(Signal::Interrupt).await;
                }
                _ => {}
            }
        }
    };
    let machine = Machine::of_client(std::future::ready(None).boxed(), grant).serve(link);
    let serving = cluster.nodes[0].api.transfer(Box::new(far), CancellationToken::new());
    let (seen, ..) = tokio::join!(follow, Box::pin(machine), serving);
    cluster.converge().await;
    seen
}

#[tokio::test]
async fn a_late_request_is_not_blamed_on_the_versions() {
    let cluster = TestCluster::with_containers(1).await;
    let ((near, far), mut tasks) = (tokio::io::duplex(1 << 16), JoinSet::new());
    let (_link, mut signals) = Link::over(near, "the agent", &mut tasks);
    let serving = cluster.nodes[0].api.transfer(Box::new(far), CancellationToken::new());
    let (answer, ()) = tokio::join!(signals.recv(), serving);
    let Some(Signal::Done(Err(error))) = answer else { panic!("the agent gave no error") };
    assert_eq!(error.code, ErrorCode::Busy, "{error:?}");
}

#[tokio::test]
async fn a_restart_of_a_service_that_is_never_ready_gives_way_to_its_repair() {
    let cluster = TestCluster::with_containers(1).await;
    let file =
        |command| format!("services: {{web: {{image: web, expose: [1], command: [{command}]}}}}");
    cluster.up(&file(crate::engine::fake::NEVER_READY)).await;
    let restart = Lifecycle {
        project: name("test"),
        verb: flocker_protocol::lifecycle::Verb::Restart,
        services: Vec::new(),
        timeout_ms: None,
    };
    let restart = |reply| Request::Lifecycle(restart, reply);
    let repair = async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        cluster.up(&file("serve")).await;
    };
    let (seen, ()) = tokio::join!(request(&cluster, restart, Grant::default(), ""), repair);
    assert!(seen.outcome.unwrap_err().message.contains("given way"));
    cluster.settle().await;
    assert!(cluster.nodes[0].api.status_report().await.unwrap().operation_records.is_empty());
}

/// A file of a volume, on its master.
async fn read(cluster: &TestCluster, volume: &str, file: &str) -> Option<String> {
    let id = cluster.nodes[0].volume(volume).id;
    fs::read_to_string(cluster.master_of(id).await.live(id)?.join(file)).ok()
}

fn write(path: &Path, content: &str) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, content).unwrap();
}
