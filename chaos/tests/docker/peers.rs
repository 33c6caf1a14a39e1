//! The networks and published ports of Compose projects on three machines with Docker's default iptables
//! rules. Needs root, docker.io, btrfs-progs, iproute2 and iptables.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::AsFd as _;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use flocker::api::{ServiceState, Status};
use flocker_chaos::harness::fleet::{self, Fleet};
use flocker_chaos::workload::http::HttpClient;
use rustix::process::{Signal, kill_process};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

const HOSTS: [&str; 3] = ["host-1", "host-2", "host-3"];
const WITHIN: Duration = Duration::from_secs(60);
/// How long a packet that must not arrive is waited for.
const SILENCE: Duration = Duration::from_millis(500);
/// The address of this process in the machines' network.
const OUTSIDE: [u8; 4] = [10, 77, 0, 254];

/// Nothing declares port 8002. The nodes' ports 8002 and 54 must not get what is sent to the server's.
const MARKET: &str = "
x-flocker: {placement: spread}
services:
  server:
    image: busybox:debian
    command:
      - sh
      - -c
      - |
        mkdir /data/a /data/b && echo front >/data/a/index.html && echo back >/data/b/index.html
        httpd -p 8002 -h /data/b
        exec httpd -f -p 8001 -h /data/a
    hostname: kiosk
    container_name: booth
    shm_size: 16mb
    environment: {PORT: '1234', VIRTUAL_HOST: market}
    labels: {role: server}
    ports: ['18080-18081:8001-8002', '127.0.0.1:18082:8002', '18053:53/udp', '8002:8001', '54:53/udp']
    networks: {default: , edge: {aliases: [stall]}, inner: }
    stop_grace_period: 200ms
    volumes: ['data:/data']
  visitor:
    image: busybox:debian
    command: [sleep, '1000']
    labels: {role: visitor}
    volumes: ['/var/run/docker.sock:/docker.sock:ro']
    x-flocker: {docker-socket: cluster}
    stop_grace_period: 200ms
  confined:
    image: busybox:debian
    command: [sleep, '1000']
    labels: {role: confined}
    networks: [inner]
    stop_grace_period: 200ms
volumes: {data: }
networks: {edge: {name: edge}, inner: {internal: true}}
";

/// One stranger is always the server's neighbour.
const OTHER: &str = "
x-flocker: {placement: spread}
services:
  stranger:
    image: busybox:debian
    command: [sleep, '1000']
    labels: {role: stranger}
    networks: [default]
    restart: always
    deploy: {replicas: 3}
    stop_grace_period: 200ms
  on-host:
    image: busybox:debian
    command: [httpd, -f, -p, '18090']
    labels: {role: on-host}
    network_mode: host
    expose: [18090]
    stop_grace_period: 200ms
  offline:
    image: busybox:debian
    command: [sleep, '1000']
    labels: {role: offline}
    network_mode: none
    stop_grace_period: 200ms
networks: {edge: {external: true}}
";

#[test]
fn services_of_a_project_reach_each_other_on_any_port() {
    fleet::run(&HOSTS, &["busybox"], async |fleet| all(fleet).await).expect("it holds");
}

async fn all(fleet: &mut Fleet) -> Result<()> {
    fleet.load(&["busybox"])?;
    deploy(fleet, "market", MARKET)?;
    deploy(fleet, "other", OTHER)?;
    let all_run = |status: &Status| {
        let services = &status.services;
        services.len() == 6 && services.iter().all(|it| it.state == ServiceState::Running)
    };
    for host in 0..HOSTS.len() {
        fleet.mesh.until(host, WITHIN, "both projects run", all_run).await?;
    }
    check_server(fleet).await?;

    let kept = address(fleet, "visitor", "server")?;
    // Either before or after the move, server and visitor are on different machines.
    let to = (find(fleet, "server")? + 1) % HOSTS.len();
    flocker(fleet, &["move", "server", "--to", HOSTS[to]])?;
    ensure!(exec_on(fleet, to, "server", "hostname")? == "kiosk\n", "the server did not move");
    check_server(fleet).await?;
    ensure!(address(fleet, "server", "server")? == kept, "the move changed the address");
    check_docker_socket(fleet, kept)?;
    check_modes(fleet)?;
    check_stranger(fleet, to)?;

    let before = container(fleet, to, "stranger")?;
    deploy(fleet, "other", &OTHER.replace("[default]", "[default, edge]"))?;
    let fetch = "timeout 20 sh -c 'until wget -qO- http://stall:8001/; do sleep 0.1; done'";
    ensure!(exec_on(fleet, to, "stranger", fetch)? == "front\n", "the shared network is closed");
    ensure!(container(fleet, to, "stranger")? == before, "joining a network restarted a container");
    let error = deploy(fleet, "third", MARKET).err().context("two projects publish one port")?;
    ensure!(error.to_string().contains("service server of project market"), "{error}");
    for arguments in
        [&["route", "add", "tcp://:18081", "visitor"][..], &["route", "rm", "tcp://:18081"]]
    {
        let error =
            flocker(fleet, arguments).err().context("a route command took a published port")?;
        ensure!(error.to_string().contains("server publishes"), "{error}");
    }
    check_agent_crash(fleet, (to + 1) % HOSTS.len()).await?;
    check_range(fleet).await?;
    fleet.mesh.judge_logs()
}

/// The server has its settings and its names, and is reached by the visitor and through every node.
async fn check_server(fleet: &Fleet) -> Result<()> {
    let script =
        "for at in server:8001 booth:8002 kiosk:8001; do timeout 20 wget -qO- http://$at/; done";
    for role in ["visitor", "confined", "server"] {
        let pages = exec(fleet, role, script)?;
        ensure!(pages == "front\nback\nfront\n", "the {role} reads {pages:?}");
    }
    let script = "hostname; echo $PORT; df -k /dev/shm | awk 'NR == 2 {print $2}'";
    let settings = exec(fleet, "server", script)?;
    ensure!(settings == "kiosk\n1234\n16384\n", "host name, PORT and shm_size are {settings:?}");

    let (first, second) = (udp(fleet, "server", 53)?, udp(fleet, "server", 54)?);
    let (visitor, server) = (udp(fleet, "visitor", 0)?, address(fleet, "visitor", "server")?);
    echo(&visitor, (server, 53).into(), &first)?;
    echo(&visitor, (server, 54).into(), &second)?;
    let outside = UdpSocket::bind("0.0.0.0:0")?;
    for (host, node) in fleet.mesh.nodes().iter().enumerate() {
        let ip = node.http().ip();
        for (port, expected) in [(18080, "front\n"), (18081, "back\n")] {
            let page = HttpClient::new(SocketAddr::new(ip, port), "server").get("/", WITHIN).await;
            let page = page.map_err(|failure| anyhow!("through {}: {failure}", node.name()))?;
            ensure!(page == expected, "{} answers {page:?} on port {port}", node.name());
        }
        ensure!(TcpStream::connect((ip, 18082)).is_err(), "a loopback port is public");
        let machine = fleet.machine(host)?.root().join("proc/1/ns/net");
        for port in [18080, 18082] {
            inside(&machine, || TcpStream::connect(("127.0.0.1", port)))?;
        }
        echo(&outside, (ip, 18053).into(), &first)?;
        // The reply must come from this address, not from that of the bridge.
        echo(&visitor, (ip, 18053).into(), &first)?;
    }
    Ok(())
}

/// The visitor's socket shows the server without its private variables, and no other project.
fn check_docker_socket(fleet: &Fleet, server: IpAddr) -> Result<()> {
    let socket =
        namespace(fleet, find(fleet, "visitor")?, "visitor")?.with_file_name("../root/docker.sock");
    let mut shown = String::new();
    for path in ["json", "market-server-1/json"] {
        let mut stream = UnixStream::connect(&socket)?;
        write!(stream, "GET /containers/{path} HTTP/1.0\r\n\r\n")?;
        stream.read_to_string(&mut shown)?;
    }
    let found = [&server.to_string(), "VIRTUAL_HOST=market", "PORT=", "stranger"]
        .map(|it| shown.contains(it));
    ensure!(found == [true, true, false, false], "the socket shows {shown}");
    Ok(())
}

/// Containers reach outside addresses, unless their networks are internal or they have none.
fn check_modes(fleet: &Fleet) -> Result<()> {
    let listener = TcpListener::bind(SocketAddr::from((OUTSIDE, 0)))?;
    let outside = listener.local_addr()?;
    for (role, expected) in [("visitor", true), ("confined", false), ("offline", false)] {
        let namespace = namespace(fleet, find(fleet, role)?, role)?;
        let reached = inside(&namespace, || TcpStream::connect_timeout(&outside, WITHIN));
        ensure!(reached.is_ok() == expected, "from the {role} to {outside}: {reached:?}");
    }
    let node = fleet.mesh.nodes()[find(fleet, "on-host")?].http().ip();
    TcpStream::connect((node, 18090))
        .context("a container in the host's network is not reached")?;
    Ok(())
}

/// Another project on the server's machine reaches neither its service address nor its bridge address.
fn check_stranger(fleet: &Fleet, host: usize) -> Result<()> {
    let id = container(fleet, host, "server")?.context("no server")?;
    let format = "--format={{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}";
    let bridge: IpAddr = fleet.machine(host)?.docker(&["inspect", format, &id])?.trim().parse()?;
    let service = address(fleet, "visitor", "server")?;
    let fetch = format!("timeout 20 wget -qO- http://{service}:8001/ || echo refused");
    let answer = exec_on(fleet, host, "stranger", &fetch)?;
    ensure!(answer == "refused\n", "another project reaches the server: {answer:?}");
    let stranger = namespace(fleet, host, "stranger")?;
    let (server, client) =
        (udp(fleet, "server", 53)?, inside(&stranger, || UdpSocket::bind("0.0.0.0:0"))?);
    let visitor = address(fleet, "visitor", "visitor")?;
    let forged = inside(&stranger, || {
        Command::new("ip").args(["address", "add", &visitor.to_string(), "dev", "lo"]).status()?;
        UdpSocket::bind((visitor, 0))
    })?;
    for address in [service, bridge] {
        forged.send_to(b"forged", (address, 53))?;
        client.send_to(b"stranger", (address, 53))?;
    }
    let connect = || TcpStream::connect_timeout(&(bridge, 8001).into(), SILENCE);
    ensure!(inside(&stranger, connect).is_err(), "a neighbour reaches the server's bridge address");
    server.set_read_timeout(Some(SILENCE))?;
    ensure!(server.recv(&mut [0; 16]).is_err(), "another project's datagram arrived");
    Ok(())
}

/// Names resolve without an agent, and a routed connection to another node continues with the next one.
async fn check_agent_crash(fleet: &mut Fleet, host: usize) -> Result<()> {
    let other = (host + 1) % HOSTS.len();
    let listener =
        inside(&namespace(fleet, other, "stranger")?, || TcpListener::bind("0.0.0.0:7000"))?;
    let to: IpAddr = exec_on(fleet, other, "stranger", "hostname -i")?.trim().parse()?;
    let mut client =
        inside(&namespace(fleet, host, "stranger")?, || TcpStream::connect((to, 7000)))?;
    let (mut server, from) = listener.accept()?;
    ensure!(from == client.local_addr()?, "the server sees {from}");
    let before = container(fleet, host, "stranger")?;
    kill_process(fleet.agent(host)?, Signal::KILL)?;
    fleet.mesh.node_mut(host)?.died().await?;
    let found = exec_on(fleet, host, "stranger", "busybox nslookup -type=a stranger")?;
    ensure!(found.contains(&to.to_string()), "without an agent, the lookup prints {found}");
    client.write_all(b"!")?;
    fleet.mesh.node_mut(host)?.start(None)?;
    server.set_read_timeout(Some(WITHIN))?;
    server.read_exact(&mut [0]).context("the connection did not survive")?;
    ensure!(container(fleet, host, "stranger")? == before, "the container was restarted");
    Ok(())
}

/// A range that overlaps a route is refused, and another takes effect.
async fn check_range(fleet: &Fleet) -> Result<()> {
    let set = |range| flocker(fleet, &["network", "range", range, "--restart"]);
    let error = set("10.76.0.0/14").err().context("the machines' own network was accepted")?;
    ensure!(error.to_string().contains("overlaps the route to 10.77.0.0"), "{error}");
    set("10.208.0.0/14")?;
    let fetch = "hostname -i | grep ^10.21 && timeout 5 wget -qO- http://server:8001/";
    crate::project::eventually("the new range works", async || exec(fleet, "visitor", fetch))
        .await
        .map(drop)
}

/// Sends a datagram that needs fragments to `to`, and its copy back from the server that must get it.
fn echo(client: &UdpSocket, to: SocketAddr, server: &UdpSocket) -> Result<()> {
    let (sent, mut received) = ([7; 3000], [0; 4000]);
    server.set_read_timeout(Some(WITHIN))?;
    client.set_read_timeout(Some(WITHIN))?;
    client.send_to(&sent, to)?;
    let (length, from) = server.recv_from(&mut received).with_context(|| format!("to {to}"))?;
    server.send_to(&received[..length], from)?;
    let (length, from) = client.recv_from(&mut received).with_context(|| format!("from {to}"))?;
    ensure!(received[..length] == sent && from == to, "{length} bytes from {from}, not from {to}");
    Ok(())
}

/// The address that a name has in a container.
fn address(fleet: &Fleet, role: &str, name: &str) -> Result<IpAddr> {
    let script = format!("busybox nslookup -type=a {name} | awk '/^Name/ {{getline; print $2}}'");
    let found = exec(fleet, role, &script)?;
    found.trim().parse().with_context(|| format!("{name} is {found:?} for the {role}"))
}

/// A socket in a container's network namespace: busybox has no UDP server.
fn udp(fleet: &Fleet, role: &str, port: u16) -> Result<UdpSocket> {
    inside(&namespace(fleet, find(fleet, role)?, role)?, || UdpSocket::bind(("0.0.0.0", port)))
}

fn namespace(fleet: &Fleet, host: usize, role: &str) -> Result<PathBuf> {
    let id =
        container(fleet, host, role)?.with_context(|| format!("no {role} on {}", HOSTS[host]))?;
    let machine = fleet.machine(host)?;
    let pid = machine.docker(&["inspect", "--format", "{{.State.Pid}}", &id])?;
    Ok(machine.root().join(format!("proc/{}/ns/net", pid.trim())))
}

fn inside<T: Send>(namespace: &Path, act: impl FnOnce() -> std::io::Result<T> + Send) -> Result<T> {
    let namespace = File::open(namespace)?;
    let run = || {
        move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?;
        Ok(act()?)
    };
    std::thread::scope(|scope| scope.spawn(run).join()).map_err(|_panic| anyhow!("it panicked"))?
}

#[expect(clippy::disallowed_methods, reason = "a user's file, not a state file")]
fn deploy(fleet: &Fleet, project: &str, text: &str) -> Result<()> {
    let directory = fleet.mesh.folder().join(project);
    std::fs::create_dir_all(&directory)?;
    let file = directory.join("compose.yaml");
    std::fs::write(&file, text)?;
    flocker(fleet, &["deploy", "--wait", file.to_str().context("the path is not UTF-8")?])
}

fn flocker(fleet: &Fleet, arguments: &[&str]) -> Result<()> {
    let socket = fleet.mesh.folder().join(HOSTS[0]).join("api.sock");
    let mut command = Command::new(fleet.mesh.binary());
    let output = command.args(arguments).env("FLOCKER_SOCKET", socket).output()?;
    let error = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "flocker {}: {error}", arguments.join(" "));
    Ok(())
}

/// The id of the running container with this `role` label on one machine.
fn container(fleet: &Fleet, host: usize, role: &str) -> Result<Option<String>> {
    let filter = format!("label=role={role}");
    let found = fleet.machine(host)?.docker(&["ps", "--quiet", "--filter", &filter])?;
    Ok(found.lines().next().map(str::to_owned))
}

/// The machine that runs the container with this `role` label.
fn find(fleet: &Fleet, role: &str) -> Result<usize> {
    for host in 0..HOSTS.len() {
        if container(fleet, host, role)?.is_some() {
            return Ok(host);
        }
    }
    bail!("no container has the label role={role}")
}

fn exec(fleet: &Fleet, role: &str, script: &str) -> Result<String> {
    exec_on(fleet, find(fleet, role)?, role, script)
}

fn exec_on(fleet: &Fleet, host: usize, role: &str, script: &str) -> Result<String> {
    let id = container(fleet, host, role)?;
    let id = id.with_context(|| format!("{role} does not run on {}", HOSTS[host]))?;
    fleet.machine(host)?.docker(&["exec", &id, "sh", "-c", script])
}
