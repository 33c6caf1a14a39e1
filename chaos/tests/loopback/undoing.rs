//! Moves that fail while all nodes live: the service goes on where it was, with all its data.

use std::fs::File;
use std::io::Write as _;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use flocker::api::client::Client;
use flocker::api::{ApiError, Destination, MoveReport, MoveRequest, Progress, Status};
use flocker_base::Name;
use flocker_chaos::harness::mesh::{HOST, Mesh, PATIENCE, settled};
use flocker_chaos::workload::http::HttpClient;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::time::timeout;

const NODES: [(&str, &str); 3] = [("eu-1", "eu"), ("eu-2", "eu"), ("us-1", "us")];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_move_that_fails_leaves_the_service_where_it_was() {
    let mut mesh = Mesh::start(&NODES).await.expect("a mesh");
    if let Err(error) = all(&mut mesh).await {
        mesh.keep();
        panic!("{error:#}\nlogs and state are in {}", mesh.folder().display());
    }
}

async fn all(mesh: &mut Mesh) -> Result<()> {
    // On a forbidden node, it writes a file and exits. It writes only once: the rollback may kill a
    // later attempt between truncating the file and writing it.
    let (folder, binary) = (mesh.folder().display(), mesh.binary().display());
    let program = mesh.folder().join("choosy");
    let script = format!(
        "[ -e {folder}/not-on-$HOST ] || exec {binary} tally
         [ -s $FLOCKER_VOLUME/tried ] || echo $HOST >$FLOCKER_VOLUME/tried
         exit 3"
    );
    File::create_new(&program)?.write_all(script.as_bytes())?;
    mesh.deploy_text(0, &manifest(&program.display().to_string())).await?;
    let well = |s: &Status| settled(s, NODES.len());
    mesh.until(0, PATIENCE, "the service runs with its replicas", well).await?;
    let source = mesh.master(0).await?;
    let (target, other) = ((source + 1) % NODES.len(), (source + 2) % NODES.len());
    let mut client = HttpClient::new(mesh.nodes()[other].http(), HOST);
    client.post("before", PATIENCE).await.map_err(|why| anyhow!("{why}"))?;

    let forbids = mesh.folder().join(format!("not-on-{}", mesh.nodes()[target].http().ip()));
    File::create_new(&forbids)?;
    let failed = fails(mesh, source, target).await?;
    ensure!(failed.message.contains("failed to start on"), "{failed:?}");
    ensure!(failed.message.contains("exit code 3"), "it does not say why: {failed:?}");
    let id = mesh.status(source).await?.volumes[0].id.to_string();
    let live = mesh.nodes()[source].state_dir().join("volumes/volumes").join(id).join("live");
    let tried = std::fs::read_to_string(live.join("tried"))?;
    ensure!(tried.trim() == mesh.nodes()[target].http().ip().to_string(), "it wrote {tried:?}");
    client.post("between", PATIENCE).await.map_err(|why| anyhow!("{why}"))?;
    std::fs::remove_file(forbids)?;
    mesh.until(source, PATIENCE, "all is well again", well).await?;

    // A request whose body has not all arrived is waited for, while others are served.
    let mut slow = TcpStream::connect(mesh.nodes()[source].http()).await?;
    let head = format!("POST / HTTP/1.1\r\nHost: {HOST}\r\nContent-Length: 10\r\n\r\nslow ");
    slow.write_all(head.as_bytes()).await?;
    client.post("earlier", PATIENCE).await.map_err(|why| anyhow!("{why}"))?;
    let waits = Notify::new();
    let finishes = async {
        timeout(PATIENCE, waits.notified()).await?;
        client.post("meanwhile", PATIENCE).await.map_err(|why| anyhow!("{why}"))?;
        anyhow::Ok(slow.write_all(b"entry").await?)
    };
    let on_step = |step: &Progress| {
        if step.step == "wait" {
            waits.notify_one();
        }
    };
    let (report, finished) = tokio::join!(moved(mesh, source, target, on_step), finishes);
    finished?;
    report??;
    let lines = client.get("/entries", PATIENCE).await.map_err(|why| anyhow!("{why}"))?;
    let lines = String::from_utf8_lossy(&lines);
    for line in ["before", "between", "meanwhile", "slow entry"] {
        ensure!(lines.contains(line), "{line} is lost: {lines:?}");
    }
    let status = mesh.until(target, PATIENCE, "all is well after a move that works", well).await?;
    ensure!(status.volumes[0].branches.is_empty(), "{:?}", status.volumes[0].branches);
    mesh.stop().await
}

fn manifest(program: &str) -> String {
    format!(
        "
volumes:
  data:
    x-flocker: {{replicas: 1, remote-replicas: 1, snapshot-every: 500ms}}
services:
  tally:
    command: [/bin/sh, '{program}']
    volumes: ['data:/data']
    x-flocker: {{engine: process, health: /healthz, routes: ['http://{HOST}']}}
"
    )
}

async fn moved(
    mesh: &Mesh,
    from: usize,
    to: usize,
    on_step: impl FnMut(&Progress) + Send,
) -> Result<Result<MoveReport, ApiError>> {
    let to = Destination::Node(Name::new(mesh.nodes()[to].name())?);
    let request = MoveRequest { service: Name::new("tally")?, to };
    let socket = mesh.nodes()[from].client().socket().to_owned();
    Ok(Client::new(socket, Duration::from_secs(90)).move_service(&request, on_step).await)
}

/// Why the move fails, which also says that the service is back.
async fn fails(mesh: &Mesh, from: usize, to: usize) -> Result<ApiError> {
    let failed =
        moved(mesh, from, to, |_| {}).await?.err().ok_or_else(|| anyhow!("it was moved"))?;
    let back = format!("the service is running on {}", mesh.nodes()[from].name());
    ensure!(failed.hint.contains(&back), "{failed:?}");
    ensure!(mesh.master(from).await? == from, "another leads");
    Ok(failed)
}
