//! Secrets in a real mesh: given at one node, read by services at others when that one is gone for good, and
//! found in no file of any node.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use flocker::api::{
    ChangeKind, Destination, ErrorCode, MoveRequest, NodeRemove, SecretList, SecretReply,
    SecretRequest, Status,
};
use flocker_base::Name;
use flocker_chaos::harness::mesh::{HOST, Mesh, PATIENCE, VOLUME, settled};
use flocker_chaos::workload::http::HttpClient;
use flocker_gossip::model::SecretName;
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;

const NODES: [(&str, &str); 3] = [("eu-1", "eu"), ("eu-2", "eu"), ("us-1", "us")];
const FIRST: &str = "correct-horse-battery";
const SECOND: &str = "staple-correct-horse";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn services_read_secrets_that_a_node_left_behind() {
    let mut mesh = Mesh::start(&NODES).await.expect("a mesh");
    if let Err(error) = all(&mut mesh).await {
        mesh.keep();
        panic!("{error:#}\nlogs and state are in {}", mesh.folder().display());
    }
}

async fn all(mesh: &mut Mesh) -> Result<()> {
    let error = deploy(mesh, 1).await.err().context("the secret is nowhere")?;
    ensure!(format!("{error:#}").contains("no secret db_password"), "{error:#}");
    let last = NODES.len() - 1;
    ensure!(set_by_hand(mesh, last, FIRST).await? == "secret db_password created\n");
    ensure!(set_by_hand(mesh, last, FIRST).await?.contains("the value is the same"));
    // Another node may not have heard of it yet.
    while ask(mesh, 0, SecretRequest::List).await? == ask_for_none() {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    deploy(mesh, 0).await?;
    let whole = |s: &Status| settled(s, NODES.len());
    mesh.until(0, PATIENCE, "the service runs with all its replicas", whole).await?;
    says(mesh, 0, FIRST).await?;

    let refused = mesh.nodes()[0].client().secret(&SecretRequest::Remove { name: name() }).await;
    ensure!(refused.err().is_some_and(|error| error.code == ErrorCode::Busy), "it is in use");
    // A value that changes restarts who reads it, wherever that is.
    ensure!(set_by_hand(mesh, last, SECOND).await? == "secret db_password changed\n");
    says(mesh, 0, SECOND).await?;

    // The node that knew both first goes for ever; another one starts the service anew.
    let leaving = mesh.nodes()[last].name().to_owned();
    mesh.node_mut(last)?.stop().await?;
    let gone = NodeRemove { node: leaving, force: true };
    mesh.nodes()[0].client().remove_node(&gone).await.context("cannot remove a node")?;
    let host = mesh.master(0).await?;
    let to = Destination::Node(Name::new(NODES[1 - host].0)?);
    let request = MoveRequest { service: Name::new("reader")?, to };
    mesh.nodes()[0].client().move_service(&request, |_| {}).await.context("cannot move it")?;
    says(mesh, host, SECOND).await?;

    for (node, _) in NODES {
        for value in [FIRST, SECOND] {
            nowhere_in(&mesh.folder().join(node), value.as_bytes())?;
        }
    }
    Ok(())
}

fn name() -> SecretName {
    SecretName::new("db_password").expect("a name")
}

fn ask_for_none() -> SecretReply {
    SecretReply::Secrets(SecretList { secrets: Vec::new() })
}

async fn ask(mesh: &Mesh, node: usize, request: SecretRequest) -> Result<SecretReply> {
    mesh.nodes()[node].client().secret(&request).await.context("the agent refuses")
}

/// As a person does, through the standard input; answers what was printed.
async fn set_by_hand(mesh: &Mesh, node: usize, value: &str) -> Result<String> {
    let socket = mesh.folder().join(mesh.nodes()[node].name()).join("api.sock");
    let mut child = Command::new(mesh.binary())
        .args(["secret", "set", "db_password", "--socket"])
        .arg(socket)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;
    let mut input = child.stdin.take().context("no input")?;
    input.write_all(value.as_bytes()).await?;
    drop(input);
    let output = child.wait_with_output().await?;
    ensure!(output.status.success(), "it ended with {}", output.status);
    Ok(String::from_utf8(output.stdout)?)
}

/// The service answers with what it reads.
async fn deploy(mesh: &Mesh, node: usize) -> Result<()> {
    let script = "import http.server, os
secret = open(os.environ['FLOCKER_SECRETS'] + '/password', 'rb').read()
class Answer(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.send_header('Content-Length', str(len(secret)))
        self.end_headers()
        self.wfile.write(secret)
http.server.HTTPServer((os.environ['HOST'], int(os.environ['PORT'])), Answer).serve_forever()
";
    let text = format!(
        "services:
  reader:
    command: [python3, -c, {script:?}]
    volumes: ['{VOLUME}:/data']
    secrets: [{{source: db_password, target: password}}]
    x-flocker: {{health: /, routes: ['http://{HOST}']}}
secrets:
  db_password: {{external: true}}
volumes:
  {VOLUME}: {{x-flocker: {{snapshot-every: 500ms}}}}
"
    );
    let reply = mesh.deploy_text(node, &text).await?;
    ensure!(reply.changes.iter().all(|change| change.change == ChangeKind::Created), "{reply:?}");
    Ok(())
}

async fn says(mesh: &Mesh, node: usize, value: &str) -> Result<()> {
    let mut client = HttpClient::new(mesh.nodes()[node].http(), HOST);
    let read = async {
        loop {
            match client.get("/", PATIENCE).await {
                Ok(answer) if answer == value => return,
                _ => tokio::time::sleep(Duration::from_millis(50)).await,
            }
        }
    };
    tokio::time::timeout(PATIENCE, read).await.context("the service does not read the new value")
}

/// No file below this folder has these bytes in it. Agents that run replace files all the time.
pub(crate) fn nowhere_in(folder: &Path, value: &[u8]) -> Result<()> {
    let is_gone = |error: &std::io::Error| error.kind() == std::io::ErrorKind::NotFound;
    let entries = match std::fs::read_dir(folder) {
        Err(error) if is_gone(&error) => return Ok(()),
        entries => entries?,
    };
    for entry in entries {
        let entry = entry?;
        let path = entry.path();
        if entry.file_type()?.is_dir() {
            nowhere_in(&path, value)?;
        } else if entry.file_type()?.is_file() {
            let bytes = match std::fs::read(&path) {
                Err(error) if is_gone(&error) => continue,
                bytes => bytes.with_context(|| path.display().to_string())?,
            };
            let found = bytes.windows(value.len()).any(|part| part == value);
            ensure!(!found, "the secret stands in {}", path.display());
        }
    }
    Ok(())
}
