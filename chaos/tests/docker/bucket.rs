//! An S3 server (SeaweedFS) beside a fleet, behind a relay that can fail, stall or refuse uploads.

use std::process::Stdio;

use anyhow::{Context, Result};
use serde_json::json;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::{Child, Command};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::project::{Project, eventually, output};

pub(crate) const LOCATION: &str = "s3:http://10.77.0.254:9000/backups/first";
const SERVER: &str = "127.0.0.1:8333";
const ID: &str = "id-only-for-tests";
pub(crate) const SECRET: &str = "secret-only-for-tests";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    Working,
    /// It stalls after this many requests.
    StallsAfter(u32),
    Failing,
    Full,
}

pub(crate) struct Bucket {
    pub(crate) mode: watch::Sender<Mode>,
    _relay: JoinSet<()>,
    _server: Child,
    directory: TempDir,
}

impl Bucket {
    pub(crate) async fn start() -> Result<Self> {
        let (directory, mode, mut relay) =
            (tempfile::tempdir()?, watch::Sender::new(Mode::Working), JoinSet::new());
        let login = json!({"name": "test", "actions": ["Admin"], "credentials": [{"accessKey": ID, "secretKey": SECRET}]});
        save(&directory, "s3.json", &json!({"identities": [login]}).to_string())?;
        let mut server = Command::new("weed");
        server.args([
            "server",
            "-dir=.",
            "-ip=127.0.0.1",
            "-s3",
            "-s3.config=s3.json",
            "-volume.max=100",
            "-master.volumeSizeLimitMB=256",
        ]);
        server
            .args(["-filer.localSocket=filer.sock", "-s3.localSocket=s3.sock"])
            .env("TMPDIR", directory.path());
        server
            .current_dir(&directory)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .kill_on_drop(true);
        let server = server.spawn().context("cannot run weed: scripts/test installs it")?;
        let (listener, shared) = (TcpListener::bind("0.0.0.0:9000").await?, mode.clone());
        relay.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                connections.spawn(forward(client, shared.clone()));
            }
        });
        Ok(Self { mode, _relay: relay, _server: server, directory })
    }

    pub(crate) fn path(&self, name: &str) -> String {
        self.directory.path().join(name).display().to_string()
    }

    /// Enables backups with this secret, and returns the recovery key. The files are `login` and `key`.
    pub(crate) async fn enable(&self, project: &Project, secret: &str) -> Result<String> {
        eventually("SeaweedFS listens", async || Ok(TcpStream::connect(SERVER).await?)).await?;
        save(
            &self.directory,
            "login",
            &format!("AWS_ACCESS_KEY_ID={ID}\nAWS_SECRET_ACCESS_KEY={secret}\n"),
        )?;
        let key = project
            .flocker(&["backup", "enable", LOCATION, "--credentials", &self.path("login")])
            .await?;
        save(&self.directory, "key", &key)?;
        Ok(key.trim().to_owned())
    }

    /// Runs restic on one repository, as a user without Flocker would.
    pub(crate) async fn restic(&self, repository: &str, arguments: &[&str]) -> Result<String> {
        let mut restic = Command::new("restic");
        restic.args([
            "--no-cache",
            "--repo",
            &format!("{LOCATION}/{repository}"),
            "--password-file",
            &self.path("key"),
        ]);
        restic.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        Ok(output(
            restic
                .envs([("AWS_ACCESS_KEY_ID", ID), ("AWS_SECRET_ACCESS_KEY", SECRET)])
                .args(arguments),
        )
        .await?
        .0)
    }
}

/// One volume's line of `backup status`.
pub(crate) async fn status_of(
    project: &Project,
    volume: &str,
) -> Result<flocker::api::BackupRepository> {
    let status: flocker::api::BackupStatus =
        serde_json::from_str(&project.flocker(&["backup", "status", "--json"]).await?)?;
    let mut all = status.repositories.into_iter();
    all.find(|row| row.volume.as_ref().is_some_and(|name| name.as_str() == volume))
        .context("the status lacks the volume")
}

fn save(directory: &TempDir, name: &str, text: &str) -> Result<()> {
    Ok(flocker_base::durable::write_plain(&directory.path().join(name), text.as_bytes(), 0o600)?)
}

async fn forward(mut client: TcpStream, mode: watch::Sender<Mode>) -> Result<()> {
    let (mut server, mut request, mut reply) =
        (TcpStream::connect(SERVER).await?, vec![0; 65536], vec![0; 65536]);
    client.set_nodelay(true).and(server.set_nodelay(true))?;
    loop {
        let (length, is_request) = tokio::select! {
            length = client.read(&mut request) => (length?, true),
            length = server.read(&mut reply) => (length?, false),
        };
        if length == 0 {
            return Ok(());
        }
        if !is_request {
            client.write_all(&reply[..length]).await?;
            continue;
        }
        let is =
            |method: &str| request[..length].starts_with(format!("{method} /backups").as_bytes());
        mode.send_modify(|mode| match mode {
            Mode::StallsAfter(left @ 1..)
                if ["GET", "HEAD", "PUT", "DELETE"].into_iter().any(is) =>
            {
                *left -= 1;
            }
            _ => {}
        });
        let current = *mode.subscribe().wait_for(|mode| *mode != Mode::StallsAfter(0)).await?;
        let status = match current {
            Mode::Failing => "500 Internal Server Error",
            Mode::Full if is("PUT") => "507 Insufficient Storage",
            _ => {
                server.write_all(&request[..length]).await?;
                continue;
            }
        };
        return Ok(client
            .write_all(
                format!("HTTP/1.1 {status}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
                    .as_bytes(),
            )
            .await?);
    }
}
