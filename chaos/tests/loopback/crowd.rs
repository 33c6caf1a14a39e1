//! More clients than a node takes, by its own limit and by the system's: those that are in are served, the others
//! hear why not, and the node's own work goes on.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use flocker::api::{ServiceState, Status};
use flocker_base::{Clock as _, SystemClock, durable};
use flocker_chaos::harness::mesh::{HOST, LEASE, Mesh, PATIENCE, running_on, since};
use flocker_chaos::workload::http::{Failure, HttpClient};
use flocker_chaos::{millis, say};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::task::JoinSet;

const NODES: [(&str, &str); 1] = [("eu-1", "eu")];
const SNAPSHOT_EVERY: Duration = Duration::from_millis(500);
/// A node's own limit.
const MOST: usize = 20_000;
/// What a node has in the other test.
const FEW_FILES: usize = 600;
/// How many clients connect at the same time.
const AT_ONCE: usize = 64;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn twenty_thousand_clients_come_at_once() {
    let files = allow_files().expect("the system's limit");
    let mut mesh = Mesh::start(&NODES).await.expect("a mesh");
    if let Err(error) = thousands(&mesh, files).await {
        mesh.keep();
        panic!("{error:#}\nlogs and state are in {}", mesh.folder().display());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_do_not_take_the_last_open_file() {
    let mut mesh = Mesh::start(&NODES).await.expect("a mesh");
    if let Err(error) = short_of_files(&mut mesh).await {
        mesh.keep();
        panic!("{error:#}\nlogs and state are in {}", mesh.folder().display());
    }
}

/// Lets this process and the node that it starts have as many files open as the system grants. How many that is.
fn allow_files() -> Result<usize> {
    let most = getrlimit(Resource::Nofile).maximum;
    let all = Rlimit { current: most, maximum: most };
    setrlimit(Resource::Nofile, all).context("cannot raise the limit of open files")?;
    Ok(most.and_then(|most| usize::try_from(most).ok()).unwrap_or(usize::MAX))
}

async fn thousands(mesh: &Mesh, files: usize) -> Result<()> {
    mesh.deploy(SNAPSHOT_EVERY).await?;
    let (at, began) = (mesh.nodes()[0].http(), SystemClock.boot());
    let crowd = Crowd::connect(at, MOST).await;
    // Each takes a file, and some are kept for the node's own work.
    let (served, expected) = (crowd.served.len(), MOST.min(files / 5 * 4));
    ensure!(served >= expected, "{served} are served, of the others {:?}", crowd.refused.first());
    // Each file that the node closes makes room for a client, but never in the eighth that it reserves.
    let limit = MOST.min(files - files / 8);
    let late = Crowd::connect(at, limit.saturating_sub(served) + 1).await.served.len();
    ensure!(served + late <= limit, "{served} and {late} more are served, with room for {limit}");
    let crowd = crowd.ask_again().await;
    ensure!(crowd.refused.is_empty(), "not all are served again: {}", crowd.refused[0]);
    say(&format!("of {MOST} clients {served} were served twice in {} ms", since(began)));
    drop(crowd);
    welcome(at).await?;
    mesh.judge_logs()
}

async fn short_of_files(mesh: &mut Mesh) -> Result<()> {
    let node = mesh.node_mut(0)?;
    node.stop().await?;
    let limited = format!("ulimit -n {FEW_FILES}; exec \"$0\" \"$@\"");
    node.set_launcher(["sh", "-c", &limited].map(Into::into).to_vec());
    node.start(None)?;
    node.wait_until_up().await?;
    mesh.deploy(SNAPSHOT_EVERY).await?;
    let before = mesh.status(0).await?;
    let at = mesh.nodes()[0].http();
    let crowd = Crowd::connect(at, 2 * FEW_FILES).await;
    let (served, refused) = (crowd.served.len(), crowd.refused.len());
    ensure!(served >= FEW_FILES / 3 && refused > 0, "{served} are served, {refused} are not");
    // Its lease ends meanwhile, unless it is renewed.
    tokio::time::sleep(2 * LEASE).await;
    let crowd = crowd.ask_again().await;
    ensure!(crowd.refused.is_empty(), "who was served is so no more: {}", crowd.refused[0]);
    // A process, its volume and its records: what takes files.
    let binary = mesh.binary().display().to_string();
    let another = format!(
        "services: {{another: {{command: [{binary:?}, tally], volumes: ['more:/data'], \
         x-flocker: {{health: /healthz}}}}}}\nvolumes: {{more: {{}}}}\n"
    );
    // In the same project, this file would end the first service's route.
    let file = mesh.folder().join("another.yaml");
    durable::write_plain(&file, another.as_bytes(), 0o600)?;
    mesh.nodes()[0].run(&["deploy", "-p", "another", "-f", &file.display().to_string()]).await?;
    let run = |s: &Status| {
        s.services.len() == 2 && s.services.iter().all(|s| s.state == ServiceState::Running)
    };
    let after = mesh.until(0, PATIENCE, "another service runs", run).await?;
    let volume = before.volumes.first().context("it has a volume")?;
    let epoch = after.volumes.iter().find(|v| v.id == volume.id).map(|v| v.epoch);
    ensure!(epoch == Some(volume.epoch), "the lease was lost: {:?}, then {epoch:?}", volume.epoch);
    drop(crowd);
    welcome(at).await?;
    ensure!(running_on(&mesh.status(0).await?).is_some(), "it runs no more");
    say(&format!("of {} clients a node with {FEW_FILES} files served {served}", served + refused));
    mesh.judge_logs()
}

/// Clients that are connected, and those that were not let in.
struct Crowd {
    served: Vec<HttpClient>,
    refused: Vec<Failure>,
}

impl Crowd {
    async fn connect(at: SocketAddr, count: usize) -> Self {
        Self::ask((0..count).map(|_| HttpClient::new(at, HOST)).collect()).await
    }

    async fn ask_again(self) -> Self {
        Self::ask(self.served).await
    }

    async fn ask(mut clients: Vec<HttpClient>) -> Self {
        let mut asking = JoinSet::new();
        let share = clients.len().div_ceil(AT_ONCE);
        while !clients.is_empty() {
            let some = clients.split_off(clients.len().saturating_sub(share));
            asking.spawn(async move {
                let mut crowd = Self { served: Vec::new(), refused: Vec::new() };
                for mut client in some {
                    match client.get("/healthz", PATIENCE).await {
                        Ok(_) => crowd.served.push(client),
                        Err(failure) => crowd.refused.push(failure),
                    }
                }
                crowd
            });
        }
        let mut all = Self { served: Vec::new(), refused: Vec::new() };
        while let Some(asked) = asking.join_next().await {
            let asked = asked.expect("it does not panic");
            all.served.extend(asked.served);
            all.refused.extend(asked.refused);
        }
        all
    }
}

/// Once others have gone there is room again.
async fn welcome(at: SocketAddr) -> Result<()> {
    let began = SystemClock.boot();
    loop {
        match HttpClient::new(at, HOST).get("/", PATIENCE).await {
            Ok(_) => return Ok(()),
            Err(failure) if since(began) > millis(PATIENCE) => {
                return Err(anyhow!("nobody is let in any more: {failure}"));
            }
            Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
        }
    }
}
