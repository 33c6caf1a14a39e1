//! The API over TLS, with `curl` as its client: a token that is created or revoked on one node counts on another.

use anyhow::{Result, ensure};
use flocker_base::durable::write_plain;
use flocker_chaos::harness::mesh::{Mesh, PATIENCE};
use tokio::process::Command;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_works_on_another_node_until_it_is_revoked() -> Result<()> {
    let mut mesh = Mesh::start(&[("eu-1", "eu"), ("eu-2", "eu")]).await?;
    let (ip, pem) = (mesh.nodes()[1].http().ip(), mesh.folder().join("api.pem"));
    let renew = || -> Result<()> {
        let own = rcgen::generate_simple_self_signed([ip.to_string()])?;
        let text = own.cert.pem() + &own.signing_key.serialize_pem();
        Ok(write_plain(&pem, text.as_bytes(), 0o600)?)
    };
    renew()?;
    let node = mesh.node_mut(1)?;
    node.stop().await?;
    let listen = format!("--api-listen={ip}:4525");
    node.set_options(vec![listen.into(), "--api-cert".into(), pem.clone().into()]);
    node.start(None)?;
    node.wait_until_up().await?;
    let status = async |token: &str, path: &str| -> Result<String> {
        let mut curl = Command::new("curl");
        curl.args([
            "-q",
            "--silent",
            "--noproxy",
            "*",
            "--max-time",
            "20",
            "--output",
            "/dev/null",
        ]);
        curl.args(["--write-out", "%{http_code}", "--oauth2-bearer", token.trim(), "--cacert"]);
        let output = curl.arg(&pem).arg(format!("https://{ip}:4525{path}")).output().await?;
        Ok(String::from_utf8(output.stdout)?)
    };
    let until = async |token: &str, wanted: &str| -> Result<()> {
        let polling = async {
            while status(token, "/v1/status").await? != wanted {}
            Ok(())
        };
        tokio::time::timeout(PATIENCE, polling).await?
    };
    let first = &mesh.nodes()[0];
    let read = first.run(&["api-token", "create", "board"]).await?;
    let admin = first.run(&["api-token", "create", "ci", "--admin"]).await?;
    ensure!(first.run(&["api-token", "create", "ci"]).await.is_err(), "the name is taken");
    ensure!(first.run(&["api-token", "ls"]).await? == "admin  ci\nread   board\n");
    until(&read, "200").await?;
    until(&admin, "200").await?;
    renew()?;
    ensure!(status(&admin, "/v1/tokens").await? == "200", "with the renewed certificate");
    ensure!(status(&read, "/v1/tokens").await? == "403");
    ensure!(status(&read.replace("read.board", "admin.ci"), "/v1/status").await? == "401");
    first.run(&["api-token", "revoke", "ci"]).await?;
    until(&admin, "401").await?;
    ensure!(status(&read, "/v1/status").await? == "200");
    mesh.judge_logs()
}
