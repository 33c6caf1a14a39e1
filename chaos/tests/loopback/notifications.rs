//! Each death of a node and each return is notified exactly once, while another receiver hangs. The
//! first to die is the node that sends. `FLOCKER_NOTIFY_KILLS` (1) sets the number of kills.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use flocker_base::{Clock as _, SystemClock};
use flocker_chaos::harness::log::Mark;
use flocker_chaos::harness::mesh::{Mesh, since};
use flocker_chaos::say;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::Value;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

const NODES: [(&str, &str); 3] = [("eu-1", "eu"), ("eu-2", "eu"), ("eu-3", "eu")];
const TIMEOUT: Duration = Duration::from_secs(120);
/// The return of a node that has died before is notified after five minutes.
const FLAPPING_TIMEOUT: Duration = Duration::from_secs(420);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_death_and_each_return_is_notified_once() {
    let mut mesh = Mesh::start(&NODES).await.expect("a mesh");
    if let Err(error) = all(&mut mesh).await {
        mesh.keep();
        panic!("{error:#}\nlogs and state are in {}", mesh.folder().display());
    }
}

/// Adds a receiver that accepts connections only once it is served.
async fn add(mesh: &Mesh, name: &str, kind: &str) -> Result<TcpListener> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("http://{}/hidden-path", listener.local_addr()?);
    mesh.nodes()[1].run(&["notify", "add", name, &url, "--type", kind]).await?;
    Ok(listener)
}

/// The bodies of the requests; null for an empty one.
fn serve(listener: TcpListener, tasks: &mut JoinSet<()>) -> mpsc::Receiver<Value> {
    let (sender, bodies) = mpsc::channel(1000);
    let service = service_fn(move |request: Request<Incoming>| {
        let sender = sender.clone();
        async move {
            let body = request.into_body().collect().await?.to_bytes();
            sender.try_send(serde_json::from_slice::<Value>(&body).unwrap_or_default())?;
            anyhow::Ok(Response::new(String::new()))
        }
    });
    tasks.spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            drop(
                http1::Builder::new().serve_connection(TokioIo::new(stream), service.clone()).await,
            );
        }
    });
    bodies
}

/// The next message. The receiver that hangs, and a killed master's branch, are problems of their own.
async fn next(messages: &mut mpsc::Receiver<Value>, within: Duration) -> Result<Value> {
    loop {
        let message = tokio::time::timeout(within, messages.recv()).await?.context("no server")?;
        let text = message["text"].as_str().unwrap_or_default();
        if !text.starts_with("notifications to hangs") && !text.contains("unreplicated writes") {
            return Ok(message);
        }
    }
}

async fn all(mesh: &mut Mesh) -> Result<()> {
    let kills: u64 = std::env::var("FLOCKER_NOTIFY_KILLS").map_or(Ok(1), |kills| kills.parse())?;
    let (mut tasks, mut random) = (JoinSet::new(), StdRng::seed_from_u64(kills));
    let mut messages = serve(add(mesh, "ops", "webhook").await?, &mut tasks);
    let mut beats = serve(add(mesh, "alive", "heartbeat").await?, &mut tasks);
    let _hanging = add(mesh, "hangs", "slack").await?;
    let warnings = mesh.deploy(Duration::from_secs(1)).await?.warnings;
    ensure!(warnings.is_empty(), "one region is no reason for a warning: {warnings:?}");
    mesh.nodes()[1].run(&["notify", "test", "ops"]).await?;
    ensure!(next(&mut messages, TIMEOUT).await?["state"] == "test");
    next(&mut beats, TIMEOUT).await.context("no heartbeat")?;
    for kill in 0..kills {
        let node =
            mesh.node_mut(if kill == 0 { 0 } else { random.random_range(0..NODES.len()) })?;
        for state in ["firing", "resolved"] {
            let began = SystemClock.boot();
            if state == "firing" { node.kill().await.map(drop) } else { node.start(None) }?;
            let timeout = if kill == 0 { TIMEOUT } else { FLAPPING_TIMEOUT };
            let message = next(&mut messages, timeout).await.context(state)?;
            let text = message["text"].as_str().unwrap_or_default();
            ensure!(
                message["state"] == state && text.starts_with(&format!("node {} ", node.name())),
                "{message}"
            );
            say(&format!("kill {}: {} {state} after {} ms", kill + 1, node.name(), since(began)));
            // A sender that dies while it delivers a message is the one case of a duplicate.
            tokio::time::sleep(Duration::from_millis(random.random_range(500..2000))).await;
        }
    }
    let surplus = next(&mut messages, Duration::from_secs(3 + kills)).await;
    ensure!(surplus.is_err(), "{surplus:?}");
    next(&mut beats, TIMEOUT).await.context("the heartbeat has stopped")?;
    for node in mesh.nodes() {
        ensure!(
            !node.log().since(Mark::START)?.contains("hidden-path"),
            "{} logs an address",
            node.name()
        );
    }
    mesh.judge_logs()
}
