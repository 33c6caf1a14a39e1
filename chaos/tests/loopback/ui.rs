//! `flocker ui` on a real cluster, in headless Chromium.

use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use flocker_chaos::harness::mesh::{Mesh, PATIENCE, running_on};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::{Child, Command};

mod browser;

use browser::Browser;

const NODES: [(&str, &str); 3] = [("eu-1", "eu"), ("eu-2", "eu"), ("us-1", "us")];
/// The service prints this, and has it in a variable.
const MARKUP: &str = "<img id=injected src=x><b>&amp;";
const DRAIN: &str = r#"{"drain": {"node": "eu-1"}}"#;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_page_shows_the_cluster_in_chromium_and_only_an_admin_changes_it() {
    let mut mesh = Mesh::start(&NODES).await.expect("a mesh");
    if let Err(error) = Box::pin(run(&mut mesh)).await {
        mesh.keep();
        panic!("{error:#}\nlogs and state are in {}", mesh.folder().display());
    }
}

async fn run(mesh: &mut Mesh) -> Result<()> {
    let mut page = Browser::start(&mesh.folder().join("chromium")).await?;
    deploy(mesh, "first").await?;
    mesh.nodes()[2].run(&["snapshot", "create", "data"]).await?;
    let (_plain, [default, _]) = serve(mesh, &["--show-values"]).await?;
    let (_admin, [admin, read_only]) = serve(mesh, &["--admin"]).await?;

    page.open(&default).await?;
    for text in ["Nodes (3)", "data: master", "Project chaos", "Events (", "read-only"] {
        page.shows("body", text).await?;
    }
    page.shows(".services [data-label=Memory]", "iB").await?;
    page.shows(".log", &format!("first {MARKUP}")).await?;
    deploy(mesh, "second").await?;
    page.shows(".log", "second").await?;
    for (url, status) in [(&read_only, 403), (&default, 405)] {
        page.open(url).await?;
        page.shows("#logs", "environment.WORD").await?;
        page.until("$('.tick') != null && !$('img, button[aria-label]')").await?;
        page.until("!$('#logs table').textContent.includes('first')").await?;
        ensure!(post(&mut page, DRAIN).await? == status, "{url} is not read-only");
    }
    page.open(&read_only).await?;
    page.shows("#logs", "logs can hold passwords").await?;
    page.open(&format!("{admin}0")).await?;
    page.shows("#error", "invalid token").await?;
    page.until("$('main').innerText.trim() === ''").await?;

    page.open("about:blank").await?;
    page.open(&admin).await?;
    Box::pin(act(mesh, &mut page)).await?;

    Box::pin(timeline_routes_and_graphs(mesh, &mut page)).await?;

    mesh.node_mut(0)?.kill().await?;
    page.shows(".node.down", "eu-1").await?;
    page.shows("#problems", "eu-1").await?;
    for width in [1280, 360] {
        page.resize(width).await?;
        page.until(&format!("document.documentElement.scrollWidth <= {width}")).await?;
    }
    Ok(())
}

async fn act(mesh: &Mesh, page: &mut Browser) -> Result<()> {
    page.click("[aria-label='Drain eu-1']").await?;
    page.until("$('.report').textContent !== 'Checking…'").await?;
    page.click("dialog [autofocus]").await?;
    page.until("!$('dialog')").await?;
    for bad in ["{", r#"{"stop": {"service": "db"}}"#, &format!("{DRAIN:5000}")] {
        ensure!(post(page, bad).await? == 400, "{bad} was accepted");
    }
    ensure!(mesh.status(2).await?.nodes.iter().all(|node| node.availability.is_active()));

    page.shows("#logs table", "environment.WORD: (hidden)").await?;
    confirm(page, "Roll back db", "revision 1").await?;
    ensure!(
        mesh.nodes()[2].run(&["service", "show", "db", "--show-values"]).await?.contains("first <")
    );
    confirm(page, "Restart db", "was restarted").await?;
    confirm(page, "Restore data", "branch").await?;
    let before = mesh.master(2).await?;
    confirm(page, "Move db", "db moved").await?;
    let name = NODES[before].0;
    mesh.until(2, PATIENCE, "db has moved", |status| {
        running_on(status).is_some_and(|node| node != name)
    })
    .await?;
    confirm(page, &format!("Drain {name}"), "is drained").await?;
    confirm(page, &format!("Undrain {name}"), "is active").await
}

async fn timeline_routes_and_graphs(mesh: &Mesh, page: &mut Browser) -> Result<()> {
    page.until("$('.services a').href === 'http://db.test/'").await?;
    // Only a container's routes can have rules, and this cluster has no Docker.
    let status = serde_json::json!({
        "routes": [{"route": "javascript:a", "service": "db"}],
        "route_rules": {"javascript:a": {"redirect": {"to": MARKUP}}},
    });
    let drawn =
        format!("import('/routes.js').then((it) => it.routesOf({{name: 'db'}}, {status})[0])");
    let is_text = format!("!row.querySelector('a, img') && row.textContent.endsWith({MARKUP:?})");
    page.until(&format!("{drawn}.then((row) => {is_text})")).await?;
    page.click(".open-machine").await?;
    page.until("$('#machine .graph canvas').width > 0").await?;

    mesh.nodes()[2].run(&["-p", "chaos", "snapshot", "create", "--all", "--name", "safe"]).await?;
    deploy(mesh, "third").await?;
    page.click(".open-timeline").await?;
    for text in ["Release 1", "Restore point", "safe"] {
        page.shows("#timeline", text).await?;
    }
    let cell = |label: &str| format!("row.querySelector('[data-label={label}]').textContent");
    let (what, by) = (cell("What"), cell("By"));
    let rows = "[...$('#timeline tbody').rows]";
    page.until(&format!("{rows}.some((row) => {what} === 'Move' && {by} !== '–')")).await?;
    page.click("[aria-label='Roll back project chaos to restore point safe']").await?;
    page.shows("dialog .report", "volume data gets its earlier data").await?;
    page.click("dialog [autofocus]").await?;
    page.until("!$('dialog')").await?;
    confirm(page, "Roll back project chaos to release 2", "was rolled back to release 2").await?;
    ensure!(
        mesh.nodes()[2]
            .run(&["service", "show", "db", "--show-values"])
            .await?
            .contains("second <")
    );
    Ok(())
}

async fn confirm(page: &mut Browser, button: &str, outcome: &str) -> Result<()> {
    page.click(&format!("[aria-label^='{button}']")).await?;
    page.click("dialog .primary").await?;
    page.shows("dialog h2", ": done").await?;
    page.shows("dialog .report", outcome).await?;
    page.until("!$('img')").await?;
    page.click("dialog button").await?;
    page.until("!$('dialog')").await
}

/// Sends an action with the page's token, and returns the HTTP status.
async fn post(page: &mut Browser, body: &str) -> Result<Value> {
    let headers = "{Authorization: 'Bearer ' + location.hash.slice(1)}";
    let options = format!("{{method: 'POST', headers: {headers}, body: {body:?}}}");
    page.evaluate(&format!("fetch('/apply', {options}).then((reply) => reply.status)")).await
}

async fn deploy(mesh: &Mesh, word: &str) -> Result<()> {
    let script = format!("printenv WORD; exec '{}' tally", mesh.binary().display());
    let file = format!(
        "services:
  db:
    command: [sh, -c, {script:?}]
    environment: {{WORD: '{word} {MARKUP}'}}
    volumes: ['data:/data']
    deploy: {{update_config: {{monitor: 1s}}}}
    x-flocker: {{health: /healthz, routes: ['http://db.test']}}
volumes:
  data: {{x-flocker: {{replicas: 1, remote-replicas: 0}}}}
"
    );
    mesh.deploy_text(0, &file).await?;
    mesh.until(2, PATIENCE, "db runs", |status| running_on(status).is_some()).await.map(drop)
}

/// Starts `flocker ui`. Returns its address and its read-only address, with both panels open.
async fn serve(mesh: &Mesh, flags: &[&str]) -> Result<(Child, [String; 2])> {
    let mut server = Command::new(mesh.binary())
        .args(["ui", "--json"])
        .args(flags)
        .env("FLOCKER_SOCKET", mesh.nodes()[2].client().socket())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    let mut printed = Vec::new();
    BufReader::new(server.stdout.as_mut().context("no output")?)
        .read_until(b'}', &mut printed)
        .await?;
    let document: Value = serde_json::from_slice(&printed)?;
    let url = |field: &str| {
        document[field].as_str().unwrap_or_default().replace('#', "?snapshots=data&logs=db#")
    };
    Ok((server, ["url", "read_only_url"].map(url)))
}
