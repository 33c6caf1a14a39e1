//! Redis, with a client that never reconnects.

mod current;

use std::time::Duration;

use flocker_proxy::Obstacle;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

use super::{Cluster, PATIENCE, Recipe, VOLUME};
use crate::harness::SERVICE;

/// It loads its keys slowly, and accepts connections meanwhile.
const REDIS: Recipe = Recipe {
    initialize: "true",
    serve: r#"exec redis-server --bind "$HOST" --port "$PORT" --requirepass secret --save 3600 1 \
        --rdbcompression no --key-load-delay 2000 --loading-process-events-interval-bytes 1024"#,
    route: None,
};

const VOLATILE: Recipe = Recipe {
    serve: r#"exec redis-server --bind "$HOST" --port "$PORT" --requirepass secret --save ''"#,
    ..REDIS
};

/// A script and its digest.
const SCRIPT: [&str; 2] =
    ["return(redis.call('INCR',KEYS[1]))", "6a935716be7afd629d740d55c8ec5faf2298e9d5"];

struct Client(BufReader<TcpStream>);

impl Client {
    async fn connect(port: u16, setup: &[&str]) -> Self {
        let stream = TcpStream::connect(("127.0.0.1", port)).await.expect("connect");
        let mut client = Self(BufReader::new(stream));
        for command in ["AUTH secret"].iter().chain(setup) {
            client.send(command, 1).await;
            let last_line = match *command {
                "SUBSCRIBE news" | "SUBSCRIBE __keyevent@0__:expired" => ":1",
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

    /// The next line that is neither a length nor an empty string; empty if the connection is closed.
    async fn reply(&mut self) -> String {
        loop {
            let mut line = String::new();
            drop(
                tokio::time::timeout(PATIENCE, self.0.read_line(&mut line)).await.expect("a reply"),
            );
            if !line.starts_with(['$', '*', '\r']) {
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
        (&["SUBSCRIBE __keyevent@0__:expired"], "PING", ""),
        (&["CONFIG SET slowlog-max-len 9"], "PING", ""),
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

/// Waits until so many clients are blocked.
async fn await_blocked(client: &mut Client, count: usize) {
    let script = "return(redis.call('INFO','clients'):match('blocked_clients:(%d+)'))";
    while client.call(&format!("EVAL {script} 0")).await != count.to_string() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_script_runs_by_its_digest_in_a_transaction_or_its_session_ends() {
    let mut cluster = Cluster::start(&REDIS).await;
    let [text, digest] = SCRIPT;
    let mut sender = Client::connect(cluster.port(1), &[&format!("EVAL {text} 1 n")]).await;
    let mut user = Client::connect(cluster.port(2), &[&format!("EVALSHA {digest} 1 n")]).await;
    cluster.move_on(false).await;
    for (client, expected) in [(&mut user, ":3"), (&mut sender, ":4")] {
        assert_eq!(client.call("MULTI").await, "+OK");
        assert_eq!(client.call(&format!("EVALSHA {digest} 1 n")).await, "+QUEUED");
        assert_eq!(client.call("EXEC").await, expected);
    }
    drop(sender);
    cluster.move_on(false).await;
    assert_eq!(user.call("MULTI").await, "+OK");
    assert_eq!(user.call(&format!("EVALSHA {digest} 1 n")).await, "", "no node has its text");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_held_command_is_dropped_if_its_client_has_gone() {
    let mut cluster = Cluster::start(&REDIS).await;
    let mut watcher = Client::connect(cluster.port(0), &["RPUSH waiting job"]).await;
    let mut clients = Vec::new();
    for way in 0..4 {
        clients.push(Client::connect(cluster.port(way), &["PING"]).await);
    }
    clients[3].send("BLMOVE later taken LEFT LEFT 0", 1).await;
    await_blocked(&mut watcher, 1).await;
    cluster.drain_and_stop().await;
    for (client, command) in
        clients.iter_mut().zip(["BRPOP waiting 2", "RPUSH new job", "LPOP waiting"])
    {
        client.send(command, 1).await;
    }
    drop(clients);
    cluster.take_over(false).await;
    assert_eq!(watcher.call("RPUSH later job").await, ":1");
    // The next move waits for whatever the others have sent.
    cluster.move_on(false).await;
    for (list, length) in [("waiting", ":1"), ("new", ":0"), ("later", ":1")] {
        assert_eq!(watcher.call(&format!("LLEN {list}")).await, length, "{list}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn blocked_workers_and_subscribers_miss_nothing() {
    let mut cluster = Cluster::start(&REDIS).await;
    let (mut workers, mut subscribers) = (tokio::task::JoinSet::new(), tokio::task::JoinSet::new());
    for way in 0..30 {
        let mut worker = Client::connect(cluster.port(way), &[]).await;
        workers.spawn(async move {
            let mut jobs = Vec::new();
            loop {
                assert_eq!(worker.call("BLPOP jobs 0").await, "jobs");
                match worker.reply().await.parse::<u32>() {
                    Ok(job) => jobs.push(job),
                    Err(_) => return jobs,
                }
            }
        });
    }
    for (way, setup) in
        [&["SUBSCRIBE news"][..], &["HELLO 3", "SUBSCRIBE news"]].repeat(2).iter().enumerate()
    {
        let mut subscriber = Client::connect(cluster.port(way), setup).await;
        subscribers.spawn(async move {
            let mut messages = Vec::new();
            loop {
                match &*subscriber.reply().await {
                    "end" | "" => return messages,
                    line => messages.extend(line.parse::<u32>()),
                }
            }
        });
    }
    let (mut producer, over) =
        (Client::connect(cluster.port(1), &[]).await, std::cell::Cell::new(false));
    let produce = async {
        let mut count = 0;
        while !over.get() {
            assert_eq!(producer.call(&format!("PUBLISH news {count}")).await, ":4");
            assert!(producer.call(&format!("RPUSH jobs {count}")).await.starts_with(':'));
            count += 1;
        }
        producer.call("PUBLISH news end").await;
        producer.call(&format!("RPUSH jobs{}", " end".repeat(30))).await;
        Vec::from_iter(0..count)
    };
    let moves = async {
        for _ in 0..4 {
            assert_eq!(cluster.move_on(false).await.tunnels_ended, 0);
        }
        over.set(true);
    };
    let sent = tokio::join!(produce, moves).0;
    let mut done = workers.join_all().await.concat();
    done.sort_unstable();
    assert_eq!(done, sent);
    assert_eq!(subscribers.join_all().await, vec![sent; 4]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refused_move_ends_nothing() {
    let cluster = Cluster::start(&REDIS).await;
    let mut busy = Client::connect(cluster.port(0), &["MULTI"]).await;
    let mut pinned = Client::connect(cluster.port(1), &["MULTI", "SELECT 1", "EXEC"]).await;
    let mut unread = Client::connect(cluster.port(2), &["CLIENT TRACKING on"]).await;
    let mut worker = Client::connect(cluster.port(2), &[]).await;
    worker.send("BLPOP jobs 0", 1).await;
    cluster.refuse_move().await;
    assert_eq!(busy.call("DISCARD").await, "+OK");
    assert_eq!(pinned.call("PING").await, "+PONG");
    assert_eq!(unread.call("RPUSH jobs a").await, ":1");
    assert_eq!(worker.reply().await, "jobs");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_session_ends_when_the_data_goes_back() {
    #[derive(Clone, Copy, Debug)]
    enum Cause {
        Rollback,
        Kill,
        NoPersistence,
        MissingFile,
    }
    for cause in [Cause::Rollback, Cause::Kill, Cause::NoPersistence, Cause::MissingFile] {
        let is_volatile = matches!(cause, Cause::NoPersistence);
        let mut cluster = Cluster::start(if is_volatile { &VOLATILE } else { &REDIS }).await;
        let mut clients = Vec::new();
        for (way, command) in ["INCR n", "INCR n", "INCR n", "SUBSCRIBE news"].iter().enumerate() {
            clients.push(Client::connect(cluster.port(way), &[command]).await);
        }
        assert_eq!(
            cluster.inspect().await,
            [(is_volatile.then_some(Obstacle::Volatile), false); 4]
        );
        let rollback =
            matches!(cause, Cause::Rollback).then(|| cluster.master().discontinue(VOLUME));
        let ended = cluster.drain_and_stop().await.tunnels_ended;
        assert_eq!(ended, if is_volatile || rollback.is_some() { 4 } else { 0 }, "{cause:?}");
        match cause {
            Cause::Kill => assert_eq!(cluster.master().abandon_sessions(SERVICE), 4),
            Cause::MissingFile => {
                std::fs::remove_file(cluster.directory.path().join("dump.rdb")).expect("a dump");
            }
            _ => drop(rollback),
        }
        cluster.take_over(false).await;
        for client in &mut clients {
            assert_eq!(client.call("PING").await, "", "{cause:?}");
        }
        assert_eq!(Client::connect(cluster.port(0), &[]).await.call("PING").await, "+PONG");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_that_times_out_in_the_switch_gets_the_servers_empty_reply() {
    let mut cluster = Cluster::start(&REDIS).await;
    let mut producer = Client::connect(cluster.port(0), &["PING"]).await;
    let line = async |client: &mut Client| {
        let mut line = String::new();
        drop(tokio::time::timeout(PATIENCE, client.0.read_line(&mut line)).await.expect("a reply"));
        line
    };
    let mut workers = Vec::new();
    for (way, setup) in ["PING", "HELLO 3"].into_iter().enumerate() {
        for command in ["BRPOP jobs", "BLMOVE jobs taken LEFT LEFT"] {
            let mut worker = Client::connect(cluster.port(way), &[setup]).await;
            worker.send(&format!("{command} 0.01"), 1).await;
            let empty = line(&mut worker).await;
            workers.push((worker, command, empty));
        }
    }
    for (worker, command, _) in &mut workers {
        worker.send(&format!("{command} 5"), 1).await;
    }
    // A command that is still unsent when the drain begins would be held instead.
    await_blocked(&mut producer, 4).await;
    cluster.drain_and_stop().await;
    producer.send("RPUSH jobs job", 1).await;
    tokio::time::sleep(Duration::from_secs(5)).await;
    cluster.take_over(false).await;
    assert_eq!(producer.reply().await, ":1");
    for (mut worker, _, empty) in workers {
        assert_eq!(line(&mut worker).await, empty);
        assert_eq!(worker.call("LLEN jobs").await, ":1");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_inline_or_split_first_command_waits_for_a_loading_server() {
    const OPEN: Recipe = Recipe {
        serve: r#"exec redis-server --bind "$HOST" --port "$PORT" --protected-mode no --save 3600 1 \
            --rdbcompression no --key-load-delay 10000 --loading-process-events-interval-bytes 1024"#,
        ..REDIS
    };
    let mut cluster = Cluster::start(&OPEN).await;
    let mut filler = Client::connect(cluster.port(0), &[]).await;
    for key in 0..100 {
        assert_eq!(filler.call(&format!("SET {key} {}", "x".repeat(1024))).await, "+OK");
    }
    drop(filler);
    for parts in [["DBSIZE\r\n", ""], ["*1\r\n", "$6\r\nDBSIZE\r\n"]] {
        cluster.move_on(false).await;
        let address = cluster.nodes[0].open_link_to_port(&cluster.mesh, 6379).await;
        let mut client =
            Client(BufReader::new(TcpStream::connect(address).await.expect("connect")));
        for part in parts {
            client.0.write_all(part.as_bytes()).await.expect("write");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        if parts[1].is_empty() {
            // As `nc -N` does.
            client.0.shutdown().await.expect("shut down");
        }
        assert_eq!(client.reply().await, ":100", "{parts:?}");
    }
}
