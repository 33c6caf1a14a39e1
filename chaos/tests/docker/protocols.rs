//! Services that clients ask for by their protocol, with real servers in containers and real clients: through the
//! machine that a service runs on, and through one that it does not. Needs root, docker.io, btrfs-progs,
//! iproute2, curl, nghttp2-client, swaks and libnet-ssleay-perl.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use flocker::api::{SecretRequest, ServiceState, Status};
use flocker::manifest::SecretValue;
use flocker_chaos::harness::fleet::{self, Fleet};
use flocker_chaos::harness::netns::address;
use flocker_chaos::harness::programs::need;
use flocker_chaos::say;
use flocker_gossip::model::SecretName;
use rcgen::{CertifiedKey, generate_simple_self_signed};

mod drains;
mod ftp;
mod http;
mod mail;
mod mysql;
mod postgres;
mod ssh;

const HOSTS: [&str; 2] = ["host-1", "host-2"];
/// The images of the servers; their clients are in them too.
const IMAGES: [&str; 7] = ["mail", "mariadb", "nginx", "openssh", "postgres", "python", "vsftpd"];
/// The name that the nodes' certificate is for.
const NAME: &str = "mesh.test";
const WELL_WITHIN: Duration = Duration::from_secs(120);

#[test]
fn clients_reach_what_they_ask_for_by_their_protocol() {
    fleet::run(&HOSTS, &IMAGES, async |fleet| {
        let ground = Ground::prepare(fleet).await?;
        http::check(&ground).await?;
        mail::check(&ground).await?;
        mysql::check(&ground).await?;
        postgres::check(&ground).await?;
        ftp::check(&ground).await?;
        ssh::check(&ground).await?;
        fleet.mesh.judge_logs()
    })
    .expect("it holds");
}

/// The machines, with all images and the certificate.
struct Ground<'a> {
    fleet: &'a Fleet,
    /// The certificate that clients are to trust, where containers of clients find it too.
    trusted: PathBuf,
}

impl<'a> Ground<'a> {
    async fn prepare(fleet: &'a Fleet) -> Result<Self> {
        fleet.load(&IMAGES)?;
        let CertifiedKey { cert, signing_key } =
            generate_simple_self_signed(vec![NAME.to_owned()])?;
        let trusted = fleet.mesh.folder().join("trusted.pem");
        flocker_base::durable::write_plain(&trusted, cert.pem().as_bytes(), 0o644)?;
        let ground = Self { fleet, trusted };
        ground.secret("tls", &(cert.pem() + &signing_key.serialize_pem())).await?;
        Ok(ground)
    }

    async fn secret(&self, name: &str, value: &str) -> Result<()> {
        let value = SecretValue::new(value.as_bytes().to_vec());
        let set = SecretRequest::Set { name: SecretName::new(name)?, value };
        self.fleet.mesh.nodes()[0].client().secret(&set).await.context("cannot give a secret")?;
        Ok(())
    }

    /// Deploys services and waits until these run.
    async fn deploy(&self, manifest: &str, services: &[&str]) -> Result<()> {
        let manifest = format!("x-flocker: {{placement: spread}}\n{manifest}");
        self.fleet.mesh.deploy_text(0, &manifest).await?;
        let run = |s: &Status| {
            let runs = |name: &&str| {
                let found = s.services.iter().find(|it| it.name.as_str() == *name);
                found.is_some_and(|it| it.state == ServiceState::Running)
            };
            services.iter().all(runs)
        };
        for host in 0..HOSTS.len() {
            self.fleet.mesh.until(host, WELL_WITHIN, "the services run", run).await?;
        }
        Ok(())
    }

    /// Has a client in a container, on another machine than the one that it asks, run a command. What it printed.
    fn client(&self, image: &str, through: usize, command: &[&str]) -> Result<String> {
        let trusted = format!("{}:/trusted.pem:ro", self.trusted.display());
        let known = format!("{NAME}:{}", address(through));
        let image = format!("{image}:debian");
        let run = ["run", "--rm", "--network", "host", "--add-host", &known, "--volume", &trusted];
        let run = [&run[..], &["--entrypoint", command[0], &image], &command[1..]].concat();
        self.fleet.machine((through + 1) % HOSTS.len())?.docker(&run)
    }

    /// The command must fail, and say this.
    fn refused(&self, image: &str, through: usize, command: &[&str], said: &str) -> Result<()> {
        let error = self.client(image, through, command).err().context("it is not refused")?;
        ensure!(format!("{error:#}").contains(said), "it says nothing of '{said}': {error:#}");
        Ok(())
    }
}

/// Has a client that is installed here run to its end. What it printed.
fn here(program: &str, package: &str, arguments: &[&str]) -> Result<String> {
    need(program, package)?;
    let ran = Command::new(program).args(arguments).output();
    let ran = ran.with_context(|| format!("cannot run {program}"))?;
    let printed = String::from_utf8_lossy(&ran.stdout).into_owned();
    let errors = String::from_utf8_lossy(&ran.stderr);
    ensure!(ran.status.success(), "{program} {arguments:?} failed: {printed}{errors}");
    Ok(printed)
}

/// Says that a protocol is done with.
fn done(protocol: &str) {
    say(&format!("{protocol}: reached through every machine"));
}
