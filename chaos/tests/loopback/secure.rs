//! HTTPS that ends at the nodes: with a certificate from the mesh's secrets, through every node, by `curl`,
//! over a change of the certificate and a move of the service.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use flocker::api::{Destination, MoveRequest, SecretRequest, Status};
use flocker::manifest::SecretValue;
use flocker_base::Name;
use flocker_chaos::harness::mesh::{HOST, Mesh, PATIENCE, VOLUME, settled};
use flocker_gossip::model::SecretName;
use rcgen::{CertifiedKey, generate_simple_self_signed};
use tokio::process::Command;

const NODES: [(&str, &str); 3] = [("eu-1", "eu"), ("eu-2", "eu"), ("us-1", "us")];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_ends_tls_with_the_certificate_that_there_is_now() {
    let mut mesh = Mesh::start(&NODES).await.expect("a mesh");
    if let Err(error) = all(&mesh).await {
        mesh.keep();
        panic!("{error:#}\nlogs and state are in {}", mesh.folder().display());
    }
}

async fn all(mesh: &Mesh) -> Result<()> {
    let trusted = mesh.folder().join("trusted.pem");
    let refused = deploy(mesh).await.err().context("the certificate is nowhere")?;
    ensure!(format!("{refused:#}").contains("no secret shop-tls"), "{refused:#}");
    set(mesh, &certificate("other.example.com", &trusted)?).await?;
    let refused = deploy(mesh).await.err().context("the certificate is another's")?;
    ensure!(format!("{refused:#}").contains("is not valid for"), "{refused:#}");

    set(mesh, &certificate(HOST, &trusted)?).await?;
    deploy(mesh).await?;
    let whole = |s: &Status| settled(s, NODES.len());
    mesh.until(0, PATIENCE, "the service runs with all its replicas", whole).await?;
    for (node, protocol) in (0..NODES.len()).flat_map(|n| [(n, "--http1.1"), (n, "--http2")]) {
        write(mesh, node, protocol, &trusted).await?;
    }
    // What is none for a route that needs it changes nothing.
    let refused = set(mesh, "a password").await.err().context("no certificate is taken for one")?;
    ensure!(format!("{refused:#}").contains("secret shop-tls"), "{refused:#}");
    // Another certificate, given at one node, is soon everywhere. The first is trusted no more.
    set(mesh, &certificate(HOST, &trusted)?).await?;
    for node in 0..NODES.len() {
        write(mesh, node, "--http1.1", &trusted).await?;
    }
    let host = mesh.master(0).await?;
    let to = Destination::Node(Name::new(NODES[1 - host.min(1)].0)?);
    let request = MoveRequest { service: Name::new("tally")?, to };
    mesh.nodes()[0].client().move_service(&request, |_| {}).await.context("the move failed")?;
    for node in 0..NODES.len() {
        write(mesh, node, "--http2", &trusted).await?;
    }
    let count = curl(mesh, 2, &["--http2"], &trusted).await?;
    ensure!(count.contains("\"count\":12"), "twelve lines were written, the service says {count}");
    mesh.judge_logs()
}

/// A new certificate with its key in PEM. Clients that are given `trusted` trust it alone.
fn certificate(host: &str, trusted: &Path) -> Result<String> {
    let CertifiedKey { cert, signing_key } = generate_simple_self_signed(vec![host.to_owned()])?;
    flocker_base::durable::write_plain(trusted, cert.pem().as_bytes(), 0o600)?;
    Ok(cert.pem() + &signing_key.serialize_pem())
}

async fn set(mesh: &Mesh, value: &str) -> Result<()> {
    let name = SecretName::new("shop-tls")?;
    let value = SecretValue::new(value.as_bytes().to_vec());
    let set = SecretRequest::Set { name, value };
    mesh.nodes()[0].client().secret(&set).await.context("cannot set the certificate")?;
    Ok(())
}

async fn deploy(mesh: &Mesh) -> Result<()> {
    let binary = mesh.binary().display().to_string();
    let text = format!(
        "services:
  tally:
    command: [{binary:?}, tally]
    volumes: ['{VOLUME}:/data']
    x-flocker: {{health: /healthz, routes: ['https://{HOST}'], certificate: shop-tls}}
volumes:
  {VOLUME}: {{x-flocker: {{snapshot-every: 500ms}}}}
"
    );
    mesh.deploy_text(0, &text).await.map(drop)
}

/// Writes a line through a node, once it has heard of the certificate.
async fn write(mesh: &Mesh, node: usize, protocol: &str, trusted: &Path) -> Result<()> {
    let written = async {
        // A client that does not trust the node says nothing to it.
        while curl(mesh, node, &[protocol, "--data", "a line"], trusted).await.is_err() {
            tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        }
    };
    let written = tokio::time::timeout(PATIENCE, written).await;
    written.with_context(|| format!("{} serves no {protocol}", NODES[node].0))
}

async fn curl(mesh: &Mesh, node: usize, options: &[&str], trusted: &Path) -> Result<String> {
    // The agent's default HTTPS port depends on its user.
    let port = if rustix::process::geteuid().is_root() { 443 } else { 8443 };
    let at = format!("{HOST}:443:{}:{port}", mesh.nodes()[node].http().ip());
    let output = Command::new("curl")
        .args(["--silent", "--show-error", "--fail", "--max-time", "20", "--connect-to", &at])
        .arg("--cacert")
        .arg(trusted)
        .args(options)
        .arg(format!("https://{HOST}/"))
        .output()
        .await
        .context("cannot run curl")?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}
