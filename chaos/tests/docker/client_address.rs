//! A server behind a published port sees who its client is, as under Docker.

use std::time::Duration;

use anyhow::{Result, ensure};
use flocker_chaos::harness::fleet::{self, Fleet};
use flocker_chaos::harness::netns::address;
use tokio::io::AsyncReadExt as _;
use tokio::net::{TcpStream, UdpSocket};
use tokio::process::Command;
use tokio::time::timeout;

use crate::project::{HOSTS, Project, WITHIN, eventually, fixture, output};

const IMAGES: [&str; 3] = ["busybox", "nginx", "python"];
const CLIENT: &str = "10.77.0.254";
/// Strict source validation as VPNs set it, and a firewall that admits only replies from containers.
const HARDEN: &str = "cd /proc/sys/net/ipv4/conf/all; echo 1 | tee rp_filter src_valid_mark; \
     iptables -A INPUT -i docker0 -m conntrack ! --ctstate ESTABLISHED,RELATED -j DROP";

#[test]
fn a_server_sees_its_clients_address_through_every_node() {
    fleet::run(&HOSTS[..2], &IMAGES, async |fleet| check(fleet).await).expect("it holds");
}

async fn check(fleet: &Fleet) -> Result<()> {
    fleet.load(&IMAGES)?;
    for host in 0..2 {
        let launcher = fleet.machine(host)?.launcher();
        output(Command::new(&launcher[0]).args(&launcher[1..]).args(["sh", "-ec", HARDEN])).await?;
    }
    let mirror = Project::copy_of(fleet, &fixture("mirror")).await?;
    mirror.deploy().await?;
    for host in [0, 1].map(address) {
        let seen = eventually("a datagram is answered", async || {
            let (socket, mut seen) = (UdpSocket::bind((CLIENT, 0)).await?, Vec::with_capacity(100));
            socket.send_to(b"?", (host, 8101)).await?;
            timeout(Duration::from_secs(1), socket.recv_buf(&mut seen)).await??;
            Ok(String::from_utf8(seen)?)
        });
        let seen = seen.await?;
        ensure!(seen == CLIENT, "over UDP through {host}, the client is {seen}");
        // The first is the port of the HTTP listener.
        for port in [8080, 8101] {
            let mut seen = String::new();
            timeout(WITHIN, TcpStream::connect((host, port)).await?.read_to_string(&mut seen))
                .await??;
            ensure!(seen == CLIENT, "through {host}:{port}, the client is {seen}");
        }
    }
    mirror.flocker(&["down"]).await?;
    check_beside_routes(fleet).await?;
    fleet.mesh.judge_logs()
}

/// Neither another service's route nor its own opens a server's private pages.
async fn check_beside_routes(fleet: &Fleet) -> Result<()> {
    let project = Project::copy_of(fleet, &fixture("private-pages")).await?;
    let plan = project.command(&["deploy", "--plan"]).output().await?;
    let notes = String::from_utf8_lossy(&plan.stderr);
    ensure!(notes.contains("site sees the proxy's"), "the plan's notes are {notes}");
    project.deploy().await?;
    for service in ["front", "site"] {
        let route = format!("http://{service}.example");
        let (_, notes) = output(&mut project.command(&["route", "add", &route, service])).await?;
        ensure!(notes.contains("sees the proxy's") == (service == "site"), "{route}: {notes}");
    }
    for node in [0, 1].map(address) {
        let get = async |host: &str, path: &str, version: &str| {
            let mut curl = Command::new("curl");
            curl.args(["--disable", "--noproxy", "*", "-sS", "-m", "20", version]);
            curl.args(["-H", &format!("Host: {host}"), "-H", "X-Real-IP: 192.0.2.1"]);
            output(curl.arg(format!("http://{node}:8080/{path}"))).await.map(|(body, _)| body)
        };
        eventually("the last route works", || get("site.example", "hostname", "--fail")).await?;
        for host in ["unrouted.example", "front.example"] {
            for version in ["--http1.1", "--http2-prior-knowledge"] {
                let seen = get(host, "who", version).await?;
                ensure!(
                    seen == format!("{CLIENT} 192.0.2.1"),
                    "{host} at {node}, {version}: {seen}"
                );
                let page = get(host, "admin", version).await?;
                ensure!(page.contains("403"), "{host} at {node}, {version}: {page}");
            }
        }
    }
    Ok(())
}
