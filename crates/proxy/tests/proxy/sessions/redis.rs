//! Redis, with a client that never reconnects.

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

use super::{Cluster, PATIENCE, Recipe};

/// It loads its keys slowly, and accepts connections meanwhile.
const REDIS: Recipe = Recipe {
    initialize: "true",
    serve: r#"exec redis-server --bind "$HOST" --port "$PORT" --requirepass secret --save 3600 1 \
        --rdbcompression no --key-load-delay 2000 --loading-process-events-interval-bytes 1024"#,
    route: None,
};

struct Client(BufReader<TcpStream>);

impl Client {
    async fn connect(port: u16, setup: &[&str]) -> Self {
        let stream = TcpStream::connect(("127.0.0.1", port)).await.expect("connect");
        let mut client = Self(BufReader::new(stream));
        for command in ["AUTH secret"].iter().chain(setup) {
            client.send(command, 1).await;
            let last_line = match *command {
                "BLPOP nothing 0" => continue,
                "SUBSCRIBE news" => ":1",
                // The reply's length depends on the server's modules.
                "HELLO 3" => {
                    client.send("PING", 1).await;
                    "+PONG"
                }
                _ => "",
            };
            loop {
                let line = client.reply().await;
                assert_ne!(line, "", "{command}");
                if line.starts_with(last_line) {
                    break;
                }
            }
        }
        client
    }

    async fn send(&mut self, command: &str, times: usize) {
        let words: Vec<_> =
            command.split(' ').map(|it| format!("${}\r\n{it}\r\n", it.len())).collect();
        let command = format!("*{}\r\n{}", words.len(), words.concat());
        // A closed connection shows in the reply.
        drop(self.0.write_all(command.repeat(times).as_bytes()).await);
    }

    /// The next line that is no length; empty if the connection is closed.
    async fn reply(&mut self) -> String {
        loop {
            let mut line = String::new();
            drop(
                tokio::time::timeout(PATIENCE, self.0.read_line(&mut line)).await.expect("a reply"),
            );
            if !line.starts_with(['$', '*']) {
                return line.trim_end().to_owned();
            }
        }
    }

    async fn call(&mut self, command: &str) -> String {
        self.send(command, 1).await;
        self.reply().await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn state_is_carried_or_its_session_ends() {
    let mut cluster = Cluster::start(&REDIS).await;
    let cases: [(&[&str], &str, &str); 13] = [
        (&["SELECT 2", "SELECT 3", "SET k three"], "GET k", "three"),
        (&["SELECT 3", "SELECT 99"], "GET k", "three"),
        (&["CLIENT SETNAME anna"], "CLIENT GETNAME", "anna"),
        (&["WATCH k", "MULTI", "INCR n", "EXEC"], "GET n", "1"),
        (&["HELLO 3"], "GET nothing", "_"),
        (&["SUBSCRIBE news"], "PING", ""),
        (&["BLPOP nothing 0"], "PING", ""),
        (&["WATCH k"], "PING", ""),
        (&["MULTI", "SELECT 3", "EXEC"], "PING", ""),
        (&["CLIENT TRACKING on"], "PING", ""),
        (&[], "SCAN 17", ""),
        (&["CLIENT REPLY ON"], "PING", ""),
        (&["SELECT 3", "RESET", "AUTH secret"], "EXISTS k", ":0"),
    ];
    let mut clients = Vec::new();
    for (way, (setup, ..)) in cases.iter().enumerate() {
        clients.push(Client::connect(cluster.port(way), setup).await);
    }
    let mut silent = Client(BufReader::new(
        TcpStream::connect(("127.0.0.1", cluster.port(1))).await.expect("connect"),
    ));
    for key in 0..100 {
        assert_eq!(clients[0].call(&format!("SET {key} {}", "x".repeat(1024))).await, "+OK");
    }
    assert_eq!(cluster.move_on(false).await.tunnels_cut, 0);
    let mut new = Client::connect(cluster.port(2), &[]).await;
    assert_eq!(new.call("GET n").await, "1", "a new client waits until the data is loaded");
    assert_eq!(silent.call("AUTH secret").await, "+OK");
    for (client, (setup, question, expected)) in clients.iter_mut().zip(cases) {
        assert_eq!(client.call(question).await, expected, "{setup:?}");
    }
    cluster.move_on(true).await;
    assert_eq!(clients[0].call("PING").await, "", "after a failover");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pipelined_commands_run_once_each() {
    let mut cluster = Cluster::start(&REDIS).await;
    let over = tokio_util::sync::CancellationToken::new();
    let clients = [0, 1, 2].map(|way| {
        let (port, over) = (cluster.port(way), over.clone());
        async move {
            let (mut client, mut count) = (Client::connect(port, &[]).await, 0);
            while !over.is_cancelled() {
                client.send(&format!("INCR {way}"), 50).await;
                for _ in 0..50 {
                    count += 1;
                    assert_eq!(client.reply().await, format!(":{count}"));
                }
            }
        }
    });
    let moves = async {
        for _ in 0..3 {
            let mut watcher = Client::connect(cluster.port(0), &[]).await;
            for key in 0..3 {
                let before = watcher.call(&format!("INCRBY {key} 0")).await;
                while watcher.call(&format!("INCRBY {key} 0")).await == before {}
            }
            drop(watcher);
            assert_eq!(cluster.move_on(false).await.tunnels_cut, 0);
        }
        over.cancel();
    };
    tokio::join!(futures_util::future::join_all(clients), moves);
}
