//! `flocker ui` on a real cluster, in headless Chromium.

use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use flocker_chaos::harness::mesh::{Mesh, PATIENCE, running_on};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::Command;

const NODES: [(&str, &str); 3] = [("eu-1", "eu"), ("eu-2", "eu"), ("us-1", "us")];
/// What the service prints, and how a page must show it.
const PRINTED: &str = "<img id=injected src=x><b>&amp;";
const ESCAPED: &str = "&lt;img id=injected src=x&gt;&lt;b&gt;&amp;amp;";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_page_shows_the_cluster_in_chromium_and_a_log_as_text() {
    let mut mesh = Mesh::start(&NODES).await.expect("a mesh");
    if let Err(error) = run(&mesh).await {
        mesh.keep();
        panic!("{error:#}\nlogs and state are in {}", mesh.folder().display());
    }
}

async fn run(mesh: &Mesh) -> Result<()> {
    let script = format!("echo '{PRINTED}'; exec '{}' tally", mesh.binary().display());
    let file = format!(
        "services:
  db: {{command: [sh, -c, {script:?}], volumes: ['data:/data'], x-flocker: {{health: /healthz}}}}
volumes:
  data: {{x-flocker: {{replicas: 1, remote-replicas: 0}}}}
"
    );
    mesh.deploy_text(0, &file).await?;
    mesh.until(2, PATIENCE, "the service runs", |it| running_on(it).is_some()).await?;
    mesh.nodes()[2].run(&["snapshot", "create", "data"]).await?;

    let mut server = Command::new(mesh.binary())
        .args(["ui", "--port", "0"])
        .env("FLOCKER_SOCKET", mesh.nodes()[2].client().socket())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    let mut lines = BufReader::new(server.stdout.take().context("no output")?).lines();
    let url = lines.next_line().await?.context("it printed no address")?;
    let (address, token) = url.split_once('#').context("the address has no token")?;

    let page = render(mesh, &format!("{address}?snapshots=data&logs=db#{token}")).await?;
    for wanted in ["Nodes (3)", "<h3>us</h3>", "data: master", "tick", "Events (", ESCAPED] {
        ensure!(page.contains(wanted), "the page lacks {wanted}: {page}");
    }
    ensure!(!page.contains("<img"), "a log became markup: {page}");

    let page = render(mesh, &format!("{address}?logs=db#wrong")).await?;
    ensure!(page.contains("invalid token") && !page.contains("eu-1"), "{page}");
    Ok(())
}

/// The document after its scripts have run.
async fn render(mesh: &Mesh, url: &str) -> Result<String> {
    let profile = tempfile::tempdir_in(mesh.folder())?;
    let output = Command::new("chromium")
        .args(["--headless", "--disable-gpu", "--no-first-run", "--no-proxy-server"])
        .args(["--disable-background-networking", "--disable-component-update", "--disable-sync"])
        .arg("--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1")
        .args(rustix::process::geteuid().is_root().then_some("--no-sandbox"))
        .arg(format!("--user-data-dir={}", profile.path().display()))
        // Virtual time is paused while a request is pending.
        .args(["--virtual-time-budget=1000", "--dump-dom", url])
        .kill_on_drop(true)
        .output()
        .await
        .context("cannot run chromium: install the Debian package chromium")?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?.replace(" class=\"\"", ""))
}
