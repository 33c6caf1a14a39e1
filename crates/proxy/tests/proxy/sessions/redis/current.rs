//! What only current servers have. Debian's Redis lacks it: `scripts/test sessions` puts newer ones on the `PATH`.

use std::net::SocketAddr;
use std::sync::Arc;

use flocker_proxy::{Place, ProxyConfig};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;

use super::{Client, REDIS};
use crate::harness::{Mesh, Node, SERVICE, epoch, raw_backend, routes};
use crate::sessions::{Cluster, PATIENCE, Policy, Recipe, VOLUME};

const PLAIN: Recipe = Recipe {
    serve: r#"exec redis-server --bind "$HOST" --port "$PORT" --requirepass secret --save 3600 1"#,
    ..REDIS
};

/// Opens five sessions, and has the first make hashes whose only fields expire one after another.
async fn with_hashes(cluster: &Cluster, count: u32, interval_ms: u32) -> Vec<Client> {
    let mut clients = Vec::new();
    for way in 0..5 {
        clients.push(Client::connect(cluster.port(way), &["PING"]).await);
    }
    let script = format!(
        "for n = 1, {count} do redis.call('HSET', n, 'f', 1) \
         redis.call('HPEXPIRE', n, n * {interval_ms}, 'FIELDS', 1, 'f') end return 1"
    );
    assert_eq!(clients[0].call(&format!("EVAL {} 0", script.replace(' ', "\t"))).await, ":1");
    clients
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run by scripts/test sessions"]
async fn sessions_are_carried_while_the_fields_of_hashes_expire() {
    let mut cluster = Cluster::start(&PLAIN).await;
    let mut clients = with_hashes(&cluster, 10_000, 1).await;
    assert_eq!(clients[0].call("SET permanent 1").await, "+OK");
    for _ in 0..3 {
        assert_eq!(cluster.move_on(false).await.tunnels_ended, 0);
        for client in &mut clients {
            assert_eq!(client.call("GET permanent").await, "1");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run by scripts/test sessions"]
async fn sessions_end_if_hashes_are_lost_before_their_fields_expire() {
    let mut cluster = Cluster::start(&PLAIN).await;
    let mut clients = with_hashes(&cluster, 3, 3_600_000).await;
    cluster.move_on(false).await;
    for client in &mut clients {
        assert_eq!(client.call("DBSIZE").await, ":3");
    }
    cluster.drain_and_stop().await;
    std::fs::remove_file(cluster.directory.path().join("dump.rdb")).expect("a dump");
    cluster.take_over(false).await;
    for client in &mut clients {
        assert_eq!(client.call("DBSIZE").await, "");
    }
}

/// Plays a server whose only blocking command is `BNEW key timeout`. Only its first call has to wait for a job.
async fn serve_new_command(stream: TcpStream, blocked: CancellationToken) {
    let (read, mut write) = stream.into_split();
    let mut lines = BufReader::new(read).lines();
    while let Ok(Some(line)) = lines.next_line().await {
        let reply = match line.as_str() {
            "AUTH" => "+OK",
            "PING" => "+PONG",
            "INFO" => "-ERR",
            "LIST" => "*1 $4 bnew",
            "DOCS" => {
                "*2 $4 bnew *2 $9 arguments *2 *2 $4 type $3 key *4 $4 name $7 timeout $4 type $6 double"
            }
            "BNEW" if blocked.is_cancelled() => "+job",
            "BNEW" => {
                blocked.cancel();
                continue;
            }
            _ => continue,
        };
        write.write_all((reply.replace(' ', "\r\n") + "\r\n").as_bytes()).await.expect("write");
    }
}

/// Moves the service without stopping its server.
async fn hand_over(old: &Node, new: &Node, address: SocketAddr, next_epoch: u64) {
    old.proxy.hold(SERVICE);
    let drained = old.proxy.try_drain(SERVICE, PATIENCE).await.expect("nothing is running");
    assert_eq!(drained.tunnels_ended, 0);
    new.proxy.inherit_history(VOLUME, old.proxy.hand_over_history(VOLUME).expect("a history"));
    new.proxy.expect_sessions(SERVICE, old.proxy.returning_sessions(SERVICE));
    new.proxy.set_routes(&routes(Place::Local { address, epoch: epoch(next_epoch) }));
    old.remote(new.id);
    old.proxy.expect_sessions(SERVICE, None);
    old.proxy.release(SERVICE);
}

#[tokio::test]
async fn a_command_that_only_the_server_knows_to_block_is_carried() {
    for moves_before_command in [0, 1] {
        let mesh = Mesh::new();
        let blocked = CancellationToken::new();
        let token = blocked.clone();
        let serve = move |_, stream| serve_new_command(stream, token.clone());
        let address = raw_backend(&mesh, serve).await;
        let mut master = mesh.node(1, ProxyConfig::default()).await;
        let mut other = mesh.node(2, ProxyConfig::default()).await;
        for node in [&master, &other] {
            node.proxy.set_session_policy(Arc::new(Policy));
        }
        master.proxy.set_routes(&routes(Place::Local { address, epoch: epoch(1) }));
        other.remote(master.id);
        let mut worker = Client::connect(other.open_link(&mesh, SERVICE).await.port(), &[]).await;
        if moves_before_command == 1 {
            hand_over(&master, &other, address, 2).await;
            std::mem::swap(&mut master, &mut other);
        }
        worker.send("BNEW jobs 0", 1).await;
        blocked.cancelled().await;
        hand_over(&master, &other, address, 2 + moves_before_command).await;
        assert_eq!(worker.reply().await, "+job");
    }
}
