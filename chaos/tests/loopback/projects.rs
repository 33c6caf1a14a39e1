//! Two Compose projects with the same names, deployed from two directories through the command line.

use anyhow::{Context, Result, ensure};
use flocker_chaos::harness::mesh::{Mesh, PATIENCE};
use flocker_chaos::workload::http::HttpClient;
use tokio::process::Command;

const NODE: &str = "eu-1";
/// Appends `$WORD` to a file in its volume at each start, and serves that file.
const SCRIPT: &str = "import http.server, os
with open('words', 'a') as words:
    words.write(os.environ['WORD'] + ' ')
address = (os.environ['HOST'], int(os.environ['PORT']))
http.server.HTTPServer(address, http.server.SimpleHTTPRequestHandler).serve_forever()
";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn projects_stay_apart_and_down_keeps_their_data() {
    let mut mesh = Mesh::start(&[(NODE, "eu")]).await.expect("a mesh");
    if let Err(error) = all(&mesh).await {
        mesh.keep();
        panic!("{error:#}\nlogs and state are in {}", mesh.folder().display());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ten_clones_of_a_project_start_from_its_data_and_leave_it_alone() {
    let mut mesh = Mesh::start(&[(NODE, "eu")]).await.expect("a mesh");
    if let Err(error) = clones(&mesh).await {
        mesh.keep();
        panic!("{error:#}\nlogs and state are in {}", mesh.folder().display());
    }
}

async fn clones(mesh: &Mesh) -> Result<()> {
    deploy(mesh, "orchard", "apple").await?;
    flocker(mesh, "orchard", &["snapshot", "create", "data"]).await?;
    let names = (0..10).map(|number| format!("copy{number}"));
    for name in names.clone() {
        // Plain processes cannot be isolated.
        let line = ["deploy", "--wait", "-p", &name, "--clone-from", "orchard", "--allow-network"];
        flocker(mesh, "orchard", &line).await?;
    }
    for name in names {
        let (route, service) = (format!("http://{name}.chaos"), format!("{name}-db"));
        flocker(mesh, "orchard", &["route", "add", &route, &service]).await?;
        ensure!(words(mesh, &name).await? == "apple apple ", "{name} did not start on the data");
    }
    ensure!(words(mesh, "orchard").await? == "apple ", "the source or its route has changed");
    mesh.judge_logs()
}

async fn all(mesh: &Mesh) -> Result<()> {
    ensure!(deploy(mesh, "orchard", "apple").await? == "apple ");
    ensure!(deploy(mesh, "harbour", "boat").await? == "boat ");
    ensure!(words(mesh, "orchard").await? == "apple ");
    ensure!(flocker(mesh, "orchard", &["ps", "-q"]).await? == "db\n");
    ensure!(flocker(mesh, "orchard", &["ps", "-q", "-p", "harbour"]).await? == "harbour-db\n");
    flocker(mesh, "orchard", &["service", "show", "orchard-db"]).await?;
    let ambiguous = flocker(mesh, ".", &["service", "rm", "db", "--yes"]).await;
    let error = ambiguous.err().context("an ambiguous name is accepted")?.to_string();
    ensure!(error.contains("-p: harbour, orchard"), "{error}");
    let stopped = flocker(mesh, "harbour", &["service", "stop", "DB"]).await?;
    ensure!(stopped.starts_with("Project harbour\nservice harbour-db is stopped"), "{stopped}");
    ensure!(words(mesh, "orchard").await? == "apple ");
    flocker(mesh, "orchard", &["service", "start", "db", "-p", "harbour"]).await?;
    flocker(mesh, "harbour", &["snapshot", "create", "data", "--name", "kept"]).await?;
    let kept = flocker(mesh, "harbour", &["snapshot", "cat", "data", "kept", "words"]).await?;
    ensure!(kept == "boat boat ", "the snapshot has {kept:?}");

    flocker(mesh, "orchard", &["down"]).await?;
    ensure!(flocker(mesh, "orchard", &["service", "ls", "-q"]).await? == "harbour-db\n");
    ensure!(deploy(mesh, "orchard", "pear").await? == "apple pear ");
    ensure!(words(mesh, "harbour").await? == "boat boat ");

    flocker(mesh, "harbour", &["down", "--volumes", "--yes"]).await?;
    let trash = flocker(mesh, "harbour", &["volume", "ls", "--trash", "-q"]).await?;
    ensure!(trash == "harbour-data\n", "the trash has {trash:?}");
    ensure!(words(mesh, "orchard").await? == "apple pear ");
    mesh.judge_logs()
}

/// Deploys a project from its directory, and returns what its volume holds then.
async fn deploy(mesh: &Mesh, project: &str, word: &str) -> Result<String> {
    let text = format!(
        "services:
  db:
    command: [python3, -c, {SCRIPT:?}]
    environment: {{WORD: {word}}}
    volumes: ['data:/data']
    deploy: {{update_config: {{monitor: 200ms}}}}
    x-flocker: {{health: /words, routes: ['http://{project}.chaos']}}
volumes:
  data:
"
    );
    let directory = mesh.folder().join(project);
    std::fs::create_dir_all(&directory)?;
    flocker_base::durable::write_plain(&directory.join("compose.yaml"), text.as_bytes(), 0o600)?;
    flocker(mesh, project, &["deploy", "--wait", "--timeout", "30s"]).await?;
    words(mesh, project).await
}

async fn words(mesh: &Mesh, project: &str) -> Result<String> {
    let mut client = HttpClient::new(mesh.nodes()[0].http(), &format!("{project}.chaos"));
    let body = client.get("/words", PATIENCE).await;
    let body = body.map_err(|failure| anyhow::anyhow!("{project} does not answer: {failure:?}"))?;
    Ok(String::from_utf8(body.to_vec())?)
}

/// Runs a command in a project's directory, and returns its output.
async fn flocker(mesh: &Mesh, project: &str, arguments: &[&str]) -> Result<String> {
    let output = Command::new(mesh.binary())
        .args(arguments)
        .current_dir(mesh.folder().join(project))
        .env("FLOCKER_SOCKET", mesh.folder().join(NODE).join("api.sock"))
        .output()
        .await?;
    ensure!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}
