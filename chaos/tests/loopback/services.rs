//! What people do with one service, as real processes and always through a node where it does not run:
//! commands beside it, its log over a move, a restart under load, and a stop that outlasts the death of
//! its node.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use flocker::api::attach::{Said, hear, say as tell};
use flocker::api::{
    AttachRequest, AttachTo, ChangeKind, DeployReply, Destination, Duplex, MoveRequest,
    ServiceReply, ServiceRequest, Status,
};
use flocker::engine::beside::Input;
use flocker::engine::{LogQuery, Order};
use flocker_base::{Clock as _, Name, SystemClock};
use flocker_chaos::harness::mesh::{HOST, Mesh, PATIENCE, VOLUME, running_on, settled, since};
use flocker_chaos::workload::http::{Failure, HttpClient};

const NODES: [(&str, &str); 3] = [("eu-1", "eu"), ("eu-2", "eu"), ("us-1", "us")];
/// A request that is held waits longer than that.
const AT_ONCE: Duration = Duration::from_secs(5);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_service_obeys_people_at_any_node() {
    let mut mesh = Mesh::start(&NODES).await.expect("a mesh");
    if let Err(error) = all(&mut mesh).await {
        mesh.keep();
        panic!("{error:#}\nlogs and state are in {}", mesh.folder().display());
    }
}

async fn all(mesh: &mut Mesh) -> Result<()> {
    deploy(mesh, 0).await?;
    let whole = |s: &Status| settled(s, NODES.len());
    for node in 0..NODES.len() {
        mesh.until(node, PATIENCE, "the service runs with all its replicas", whole).await?;
    }
    let host = mesh.master(0).await?;
    let asked = (host + 1) % NODES.len();
    a_command_runs_beside_it(mesh, asked).await?;
    what_it_takes_is_told(mesh, asked).await?;
    a_restart_fails_no_request(mesh, asked).await?;
    its_log_is_followed_over_a_move(mesh, asked).await?;
    a_stop_outlasts_its_node(mesh).await?;
    mesh.judge_logs()?;
    mesh.stop().await
}

/// The service says something whenever it starts.
async fn deploy(mesh: &Mesh, node: usize) -> Result<DeployReply> {
    let script = format!("echo started; exec '{}' tally", mesh.binary().display());
    let text = format!(
        "services:
  tally:
    command: [sh, -c, {script:?}]
    volumes: ['{VOLUME}:/data']
    x-flocker: {{health: /healthz, routes: ['http://{HOST}']}}
volumes:
  {VOLUME}: {{x-flocker: {{snapshot-every: 500ms}}}}
"
    );
    mesh.deploy_text(node, &text).await
}

fn tally() -> Name {
    Name::new("tally").expect("a name")
}

async fn ask(mesh: &Mesh, node: usize, request: ServiceRequest) -> Result<String> {
    let reply = mesh.nodes()[node].client().service(&request, |_| {}).await;
    match reply.with_context(|| format!("{request:?}"))? {
        ServiceReply::Changed(changed) => Ok(changed.text),
        other => Ok(format!("{other:?}")),
    }
}

/// Asked of a node where it does not run.
async fn what_it_takes_is_told(mesh: &Mesh, asked: usize) -> Result<()> {
    let request = ServiceRequest::Stats { services: vec![tally()] };
    let reply = mesh.nodes()[asked].client().service(&request, |_| {}).await;
    let ServiceReply::Stats(stats) = reply? else { bail!("another answer") };
    let [only] = &stats.instances[..] else { bail!("{stats:?}") };
    let status = mesh.status(asked).await?;
    let at = running_on(&status).context("it runs nowhere")?;
    ensure!(only.node.as_str() == at && only.memory_bytes > 100_000, "{only:?}");
    ensure!(stats.silent.is_empty(), "{stats:?}");
    Ok(())
}

async fn attach(mesh: &Mesh, node: usize, to: AttachTo) -> Result<impl Duplex + use<>> {
    let request = AttachRequest { service: tally(), node: None, to };
    mesh.nodes()[node].client().attach(&request).await.context("cannot attach")
}

async fn a_command_runs_beside_it(mesh: &Mesh, asked: usize) -> Result<()> {
    let script =
        "test -n \"$FLOCKER_VOLUME\" && test \"$PWD\" = \"$FLOCKER_VOLUME\" && cat; exit 9";
    let command = ["sh", "-c", script].map(str::to_owned).into();
    let order = AttachTo::Command(Order { command, terminal: None });
    let mut stream = attach(mesh, asked, order).await?;
    tell(&mut stream, &Input::Bytes("from afar".into())).await?;
    tell(&mut stream, &Input::End).await?;
    let mut out = Vec::new();
    loop {
        match tokio::time::timeout(PATIENCE, hear::<Said>(&mut stream)).await?? {
            Some(Said::Out(bytes)) => out.extend(bytes),
            Some(Said::Ended(code)) => {
                ensure!(out == b"from afar" && code == 9, "{out:?}, {code}");
                return Ok(());
            }
            other => bail!("{other:?}"),
        }
    }
}

async fn a_restart_fails_no_request(mesh: &Mesh, asked: usize) -> Result<()> {
    let pid = |s: &Status| s.services.first().and_then(|s| s.pid);
    let before = pid(&mesh.status(asked).await?);
    let mut client = HttpClient::new(mesh.nodes()[asked].http(), HOST);
    let restart = ask(mesh, asked, ServiceRequest::Restart { service: tally() });
    let mut restart = std::pin::pin!(restart);
    let mut lines = 0;
    loop {
        tokio::select! {
            done = &mut restart => {
                done?;
                break;
            }
            written = client.post("under load", PATIENCE) => {
                written.map_err(|failure| anyhow::anyhow!("after {lines}: {failure}"))?;
                lines += 1;
            }
        }
    }
    let after = pid(&mesh.status(asked).await?);
    ensure!(before.is_some() && after.is_some() && before != after, "{before:?}, {after:?}");
    Ok(())
}

async fn its_log_is_followed_over_a_move(mesh: &Mesh, asked: usize) -> Result<()> {
    let query = LogQuery { follow: true, ..LogQuery::default() };
    let mut stream = attach(mesh, asked, AttachTo::Log(query)).await?;
    let first = tokio::time::timeout(PATIENCE, hear::<Said>(&mut stream)).await??;
    ensure!(matches!(first, Some(Said::Out(_))), "{first:?}");
    let (service, to) = (tally(), Destination::Node(Name::new(NODES[asked].0)?));
    mesh.nodes()[asked].client().move_service(&MoveRequest { service, to }, |_| {}).await?;
    let mut is_told = false;
    loop {
        match tokio::time::timeout(PATIENCE, hear::<Said>(&mut stream)).await?? {
            Some(Said::Note(text)) => is_told |= text.contains(NODES[asked].0),
            Some(Said::Out(_)) if is_told => return Ok(()),
            Some(Said::Out(_)) => {}
            other => bail!("{other:?}"),
        }
    }
}

/// Every node refuses at once what is for the service.
async fn is_refused(mesh: &Mesh, nodes: &[usize]) -> Result<()> {
    for node in nodes {
        let mut client = HttpClient::new(mesh.nodes()[*node].http(), HOST);
        let began = SystemClock.boot();
        match client.get("/", AT_ONCE).await {
            Err(Failure::Refused(why)) => {
                ensure!(why.starts_with("503") && why.contains("is stopped"), "{why}");
            }
            other => bail!("{} answers after {} ms: {other:?}", NODES[*node].0, since(began)),
        }
    }
    Ok(())
}

async fn a_stop_outlasts_its_node(mesh: &mut Mesh) -> Result<()> {
    let host = mesh.master(0).await?;
    let (one, two) = ((host + 1) % NODES.len(), (host + 2) % NODES.len());
    let before = HttpClient::new(mesh.nodes()[one].http(), HOST).get("/", PATIENCE).await;
    let before = before.map_err(|failure| anyhow::anyhow!("{failure}"))?;
    ask(mesh, one, ServiceRequest::Stop { service: tally() }).await?;
    is_refused(mesh, &[one]).await?;
    let has_all = |s: &Status| {
        s.services.iter().all(|s| s.pid.is_none())
            && s.attention.is_empty()
            && s.volumes.iter().all(|v| v.replicas.iter().all(|copy| copy.acked))
    };
    mesh.until(two, PATIENCE, "it is stopped, its volume is replicated, nobody is needed", has_all)
        .await?;
    is_refused(mesh, &[host, two]).await?;
    let epoch = |s: &Status| s.volumes.first().and_then(|v| v.epoch);
    let before_death = epoch(&mesh.status(host).await?);
    mesh.node_mut(host)?.kill().await?;
    // Not one of before, of which a node far away may have heard last.
    let taken = |s: &Status| {
        let away = NODES[host].0;
        epoch(s) > before_death
            && s.volumes.iter().all(|v| v.master.as_ref().is_some_and(|m| m.as_str() != away))
    };
    mesh.until(one, PATIENCE, "its volume has another master", taken).await?;
    let again = deploy(mesh, two).await?;
    ensure!(again.changes.iter().all(|it| it.change == ChangeKind::Unchanged), "{again:?}");
    tokio::time::sleep(Duration::from_secs(1)).await;
    ensure!(running_on(&mesh.status(one).await?).is_none(), "it was started by the failover");
    is_refused(mesh, &[one, two]).await?;
    ask(mesh, two, ServiceRequest::Start { service: tally() }).await?;
    let after = HttpClient::new(mesh.nodes()[one].http(), HOST).get("/", PATIENCE).await;
    let after = after.map_err(|failure| anyhow::anyhow!("{failure}"))?;
    ensure!(before == after, "{before:?} was there, and {after:?} came back");
    mesh.node_mut(host)?.start(None)?;
    mesh.node_mut(host)?.wait_until_up().await?;
    let whole = |s: &Status| settled(s, NODES.len());
    mesh.until(one, PATIENCE, "all is well again", whole).await.map(drop)
}
