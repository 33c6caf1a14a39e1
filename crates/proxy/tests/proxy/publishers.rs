//! A server that publishes the HTTP port gets its clients' addresses, headers and long requests, whatever
//! other routes there are. Each test runs through the server's node and through another.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use flocker_base::ServiceId;
use flocker_proxy::{BackendNetwork, DefaultRoute, Place, ProxyConfig, Publisher};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};

use crate::harness::{HOST, Mesh, Node, SERVICE, config, epoch, raw_backend, read_on, routes};

const OTHER: ServiceId = ServiceId::from_bytes([99; 16]);
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(100);
const FORWARDED: &str = "x-forwarded-for: 192.0.2.1\r\nx-real-ip: 192.0.2.2\r\n";

/// Any process may connect from any loopback address.
struct Loopback;

impl BackendNetwork for Loopback {
    fn socket(
        &self,
        instance: IpAddr,
        client: Option<Ipv4Addr>,
        _: bool,
    ) -> Option<io::Result<(OwnedFd, IpAddr)>> {
        Some(bound(client?).as_fd().try_clone_to_owned().map(|socket| (socket, instance)))
    }

    fn forwards_udp_clients(&self) -> bool {
        true
    }
}

fn bound(address: Ipv4Addr) -> TcpSocket {
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.bind((address, 0).into()).expect("binds");
    socket
}

/// Answers each request with its own name, its peer and the request's head.
async fn mirror(mesh: &Mesh, name: &'static str) -> SocketAddr {
    raw_backend(mesh, move |_, mut stream: TcpStream| async move {
        let mut head = String::new();
        while let Ok(byte) = stream.read_u8().await {
            head.push(byte.into());
            if head.ends_with("\r\n\r\n") && !head.contains("silent") {
                if head.contains("slow") {
                    tokio::time::sleep(6 * RESPONSE_TIMEOUT).await;
                }
                let body = format!("{name} {} {head}END", stream.peer_addr().expect("a peer"));
                let response =
                    format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len());
                stream.write_all(response.as_bytes()).await.expect("writes");
                head.clear();
            }
        }
    })
    .await
}

async fn nodes(mesh: &Mesh, config: ProxyConfig, kind: Publisher) -> [Node; 2] {
    let nodes = [mesh.node(1, config.clone()).await, mesh.node(2, config).await];
    let front = mirror(mesh, "front").await;
    let other = mirror(mesh, "other").await;
    let local = |address| Place::Local { address, epoch: epoch(1) };
    for (node, place) in nodes.iter().zip([local(front), Place::Remote { node: nodes[0].id }]) {
        let mut table = routes(place);
        table.hosts.insert("other".to_owned(), OTHER);
        table.services.insert(OTHER, local(other));
        node.proxy.set_backend_network(Arc::new(Loopback));
        node.proxy.set_publishers([(SERVICE, kind)].into());
        node.proxy.set_default_routes(vec![default_route(node.address)]);
        node.proxy.set_routes(&table);
    }
    nodes
}

const fn default_route(listener: SocketAddr) -> DefaultRoute {
    DefaultRoute {
        published: listener.port(),
        address: None,
        service: SERVICE,
        target: 80,
        is_main: true,
    }
}

async fn client(number: u8, to: SocketAddr) -> TcpStream {
    bound(Ipv4Addr::new(127, 0, 0, number)).connect(to).await.expect("connects")
}

fn request(host: &str, headers: &str) -> String {
    format!("GET / HTTP/1.1\r\nhost: {host}\r\n{headers}\r\n")
}

async fn send(client: &mut TcpStream, request: &str) -> String {
    client.write_all(request.as_bytes()).await.expect("writes");
    let mut response = String::new();
    read_on(client, &mut response, "END").await;
    response.split_once("\r\n\r\n").expect("a body").1.to_owned()
}

#[tokio::test]
async fn one_connection_may_alternate_between_the_publisher_and_a_route() {
    let mesh = Mesh::new();
    for node in &nodes(&mesh, config(), Publisher::Direct).await {
        for hosts in [["any", "other", "any"], ["other", "any", "other"]] {
            let mut client = client(7, node.address).await;
            for host in hosts {
                let seen = send(&mut client, &request(host, FORWARDED)).await;
                let (peer, forwarded) = match host {
                    "any" => ("front 127.0.0.7:", "192.0.2.1"),
                    _ => ("other 127.0.0.1:", "127.0.0.7"),
                };
                assert!(seen.starts_with(peer) && !seen.contains("flocker"), "{seen}");
                assert!(seen.contains(&format!("x-forwarded-for: {forwarded}\r\n")), "{seen}");
                let real = if host == "any" { "192.0.2.2" } else { forwarded };
                assert!(seen.contains(&format!("x-real-ip: {real}\r\n")), "{seen}");
            }
        }
    }
}

#[tokio::test]
async fn a_pipelined_request_for_a_route_waits_for_the_publishers_response() {
    let mesh = Mesh::new();
    for node in &nodes(&mesh, config(), Publisher::Direct).await {
        let mut client = client(7, node.address).await;
        let mut seen = send(&mut client, &(request("any", "") + &request("other", ""))).await;
        assert!(seen.starts_with("front "), "{seen}");
        read_on(&mut client, &mut seen, "other 127.0.0.1:").await;
    }
}

#[tokio::test]
async fn what_the_listeners_would_refuse_reaches_the_publisher_unchanged() {
    let mesh = Mesh::new();
    let large = request("any", &format!("Cookie: {}\r\n", "a".repeat(40_000)));
    for node in &nodes(&mesh, config(), Publisher::Direct).await {
        let listeners = [node.address, node.open_tls(&mesh).await];
        node.proxy.set_default_routes(listeners.map(default_route).into());
        for listener in listeners {
            for request in ["GET / HTTP/1.0\r\n\r\n", "PROXY UNKNOWN\r\n\r\n", &large] {
                let seen = send(&mut client(7, listener).await, request).await;
                assert!(seen.starts_with("front 127.0.0.7:") && seen.contains(request), "{seen}");
            }
        }
    }
}

#[tokio::test]
async fn on_its_route_a_pooled_connection_serves_only_one_address() {
    for kind in [Publisher::Direct, Publisher::Proxied] {
        let mesh = Mesh::new();
        for node in &nodes(&mesh, config(), kind).await {
            // The last one takes the general path.
            for headers in ["", FORWARDED, "flocker-published: 1\r\n"] {
                for number in [7, 8, 7] {
                    let seen =
                        send(&mut client(number, node.address).await, &request(HOST, headers))
                            .await;
                    let is_kept = kind == Publisher::Direct && headers == FORWARDED;
                    let earlier = if is_kept { "192.0.2.1, " } else { "" };
                    assert!(seen.starts_with(&format!("front 127.0.0.{number}:")), "{seen}");
                    assert!(
                        seen.contains(&format!("-for: {earlier}127.0.0.{number}\r\n")),
                        "{seen}"
                    );
                }
            }
        }
    }
}

#[tokio::test]
async fn only_other_services_have_a_response_timeout() {
    let mesh = Mesh::new();
    // Deadlines are checked at the interval of the shortest one.
    let header_timeout = 3 * RESPONSE_TIMEOUT;
    let config = ProxyConfig {
        response_timeout: RESPONSE_TIMEOUT,
        header_timeout,
        body_stall: RESPONSE_TIMEOUT,
        ..config()
    };
    for node in &nodes(&mesh, config, Publisher::Direct).await {
        let mut client = client(7, node.address).await;
        for host in [HOST, "any"] {
            assert!(send(&mut client, &request(host, "slow: 1\r\n")).await.starts_with("front "));
        }
        client.write_all(request("other", "silent: 1\r\n").as_bytes()).await.expect("writes");
        read_on(&mut client, &mut String::new(), "HTTP/1.1 504").await;
    }
}
