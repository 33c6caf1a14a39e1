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

const CLIENT: &str = "10.77.0.254";
/// Strict source validation as VPNs set it, and a firewall that admits only replies from containers.
const HARDEN: &str = "cd /proc/sys/net/ipv4/conf/all; echo 1 | tee rp_filter src_valid_mark; \
     iptables -A INPUT -i docker0 -m conntrack ! --ctstate ESTABLISHED,RELATED -j DROP";

#[test]
fn a_server_sees_its_clients_address_through_every_node() {
    fleet::run_with_docker_iptables(&HOSTS[..2], &["python"], async |fleet| check(fleet).await)
        .expect("it holds");
}

async fn check(fleet: &Fleet) -> Result<()> {
    fleet.load(&["python"])?;
    for host in 0..2 {
        let launcher = fleet.machine(host)?.launcher();
        output(Command::new(&launcher[0]).args(&launcher[1..]).args(["sh", "-ec", HARDEN])).await?;
    }
    Project::copy_of(fleet, &fixture("mirror")).await?.deploy().await?;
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
    fleet.mesh.judge_logs()
}
