//! PostgreSQL, with psql and pgbench.

use std::time::Duration;

use flocker_base::Protocol;
use flocker_proxy::{ConnectionKind, Obstacle};
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt};
use tokio::net::TcpStream;

use super::{Case, Cluster, Recipe, Session};

pub(super) const POSTGRES: Recipe = Recipe {
    initialize: r#"
        bin=${FLOCKER_POSTGRES_BIN:-$(printf '%s\n' /usr/lib/postgresql/*/bin | tail -n 1)}
        ln -s "$bin" bin
        bin/initdb --no-sync --username=postgres --locale=C --encoding=UTF8 data
        printf 'host all %s all %s\n' trusted trust hashed md5 clear password all scram-sha-256 >data/pg_hba.conf
        bin/postgres --single -F -D data postgres <<'SQL'
ALTER ROLE postgres PASSWORD 'secret'
CREATE ROLE trusted LOGIN; CREATE ROLE clear LOGIN PASSWORD 'secret'; CREATE ROLE guest
CREATE ROLE altered LOGIN PASSWORD 'secret'; CREATE ROLE replicator LOGIN REPLICATION PASSWORD 'secret'
CREATE SEQUENCE ids; GRANT ALL ON SCHEMA public TO trusted
CREATE ROLE unknown LOGIN PASSWORD 'secret'; CREATE ROLE changed LOGIN PASSWORD 'secret'
SET password_encryption = md5; CREATE ROLE hashed LOGIN PASSWORD 'secret'
CREATE FUNCTION enter(t text) RETURNS text LANGUAGE sql AS $$SELECT set_config('hidden.tenant', t, false)$$
CREATE VIEW entering AS SELECT set_config('viewed.tenant', '8', false); GRANT SELECT ON entering TO PUBLIC
CREATE FUNCTION prose() RETURNS text LANGUAGE sql AS $$SELECT 'It is not set correctly.'$$
SQL"#,
    serve: r#"exec bin/postgres -F -N 200 -D data -h "$HOST" -p "$PORT" -k ''"#,
    route: Some((Protocol::Postgres, "/postgres")),
};

fn environment(port: u16, user: &str) -> String {
    format!("PGHOST=127.0.0.1 PGPORT={port} PGUSER={user} PGPASSWORD=secret PGDATABASE=postgres")
}

pub(super) fn psql(port: u16, user: &str) -> String {
    let mode = if user == "replicator" { "-d replication=database" } else { "" };
    format!("{} psql -XqAt {mode}", environment(port, user))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn state_is_carried_or_its_session_ends() {
    let cases: [Case; 27] = [
        ("postgres", "", "select current_user;", Some("postgres")),
        ("trusted", "", "select current_user;", Some("trusted")),
        ("hashed", "", "select current_user;", Some("hashed")),
        ("clear", "", "select current_user;", Some("clear")),
        ("unknown", "", "select 1;", None),
        ("changed", "", "select 1;", None),
        ("postgres", "set work_mem = '7MB';", "show work_mem;", Some("7MB")),
        ("postgres", "set timezone = 'Asia/Tokyo';", "show timezone;", Some("Asia/Tokyo")),
        (
            "postgres",
            "set log_statement = ddl; set role guest;",
            "select current_user;",
            Some("guest"),
        ),
        ("postgres", "set session authorization guest;", "select session_user;", Some("guest")),
        ("postgres", "set app.tenant = 'it''s';", "show app.tenant;", Some("it's")),
        (
            "postgres",
            "select enter('7') \\gset\n",
            "select current_setting('hidden' || '.tenant');",
            Some("7"),
        ),
        ("postgres", "select set_config('a.' || 'b', '1', false) \\gset\n", "select 1;", None),
        ("postgres", "create temp table t ();", "select 1;", None),
        ("postgres", "create temp table t (); drop table t;", "select 1;", Some("1")),
        ("postgres", "select pg_advisory_lock(1) \\gset\n", "select 1;", None),
        ("postgres", "listen \"News\";", "select pg_listening_channels();", Some("News")),
        (
            "postgres",
            "select * from entering \\gset\n",
            "select current_setting('viewed' || '.tenant');",
            Some("8"),
        ),
        (
            "postgres",
            "select 'Set password.' || 'Lettuces set seed' || 'Das Set prüfen. Danke' as a \\gset\n",
            "select 1;",
            Some("1"),
        ),
        ("postgres", "set statement_timeout = '9s';", "show statement_timeout;", Some("9s")),
        ("postgres", "prepare p as select 1;", "select 1;", None),
        ("postgres", "load 'plpgsql';", "select 1;", None),
        ("postgres", "select setseed(0.5) \\gset\n", "select 1;", None),
        (
            "postgres",
            "select set_config('a.b', repeat('x', 1100000), false) \\gset\n",
            "select 1;",
            None,
        ),
        ("altered", "alter role altered set work_mem = '9MB';", "select 1;", None),
        ("replicator", "", "select 1;", None),
        ("postgres", "select nextval('ids') \\gset\n", "select lastval();", None),
    ];
    Cluster::start(&POSTGRES).await.check(&cases, psql).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_query_of_a_carried_session_can_be_cancelled() {
    let mut cluster = Cluster::start(&POSTGRES).await;
    let [mut by_link, mut by_route, mut watcher] =
        [2, 5, 0].map(|way| Session::open(&psql(cluster.port(way), "postgres")));
    for session in [&mut by_link, &mut by_route, &mut watcher] {
        assert_eq!(session.ask("select 1;").await, "1");
    }
    assert_eq!(cluster.move_on(false).await.tunnels_ended, 0);
    assert_eq!(cluster.nodes[0].proxy.sessions_carried(crate::harness::SERVICE), 3);
    for mut session in [by_link, by_route] {
        let input = session.program.stdin.as_mut().expect("a pipe");
        input.write_all(b"select pg_sleep(600);\n").await.expect("write");
        while watcher
            .ask("select count(*) from pg_stat_activity where wait_event = 'PgSleep';")
            .await
            == "0"
        {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        let id = session.program.id().and_then(|id| id.try_into().ok()).and_then(Pid::from_raw);
        kill_process(id.expect("it runs"), Signal::INT).expect("a signal");
        let said = [session.line().await, session.line().await].concat();
        assert!(said.contains("canceling statement due to user request"), "{said}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn short_sessions_without_a_transaction_never_fail() {
    let mut cluster = Cluster::start(&POSTGRES).await;
    let over = cluster.directory.path().join("over");
    let statements = [r#"-c "select 1""#; 3].join(r#" -c "\! sleep .02" "#);
    let mut clients = [0, 2, 5].map(|way| {
        let (psql, over) = (psql(cluster.port(way), "postgres"), over.display());
        Session::open(&format!("sh -c 'until [ -e {over} ]; do {psql} {statements}; done'"))
    });
    for _ in 0..3 {
        for client in &mut clients {
            assert_eq!(client.line().await, "1");
        }
        assert_eq!(cluster.move_on(false).await.tunnels_cut, 0);
    }
    std::fs::create_dir(over).expect("a directory");
    for mut client in clients {
        while let Some(line) = client.output.next_line().await.expect("text") {
            assert_eq!(line, "1");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pgbench_loses_and_doubles_nothing_in_any_mode() {
    let mut cluster = Cluster::start(&POSTGRES).await;
    let run = |way: usize, command: &str| {
        Session::open(&format!("{} {command}", environment(cluster.port(way), "postgres")))
    };
    let mut watcher = run(0, "psql -XqAt");
    let created = run(1, "sh -c 'pgbench -qi >/dev/null 2>&1; echo $?'").ask("").await;
    assert_eq!(created, "0");
    let modes = ["simple", "extended", "prepared", "simple -C", "extended", "prepared"];
    let mut clients = Vec::new();
    for (way, mode) in modes.into_iter().enumerate() {
        // One run follows another until the moves are over.
        let script = format!(
            "until [ -e {}/over ]; do pgbench -n -c 2 -j 2 -t 40 -M {mode} 2>&1 || echo failed; done",
            cluster.directory.path().display()
        );
        clients.push(run(way, &format!("sh -c '{script}'")));
    }
    let count = "select count(*) from pgbench_history;";
    for _ in 0..3 {
        let before: u32 = watcher.ask(count).await.parse().expect("a number");
        while watcher.ask(count).await.parse::<u32>().expect("a number") < before + 100 {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        assert_eq!(cluster.move_on(false).await.tunnels_cut, 0);
    }
    std::fs::create_dir(cluster.directory.path().join("over")).expect("a directory");
    let mut runs = 0;
    for mut client in clients {
        let mut said = String::new();
        while let Some(line) = client.output.next_line().await.expect("text") {
            said += &format!("{line}\n");
        }
        assert!(!said.contains("error") && !said.contains("\nfailed"), "{said}");
        runs += said.matches("processed: 80/80").count();
    }
    assert_eq!(watcher.ask(count).await, (80 * runs).to_string());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_master_knows_what_each_session_does_and_waits_for_a_long_transaction() {
    let cluster = Cluster::start(&POSTGRES).await;
    let (master, service) = (&cluster.nodes[0].proxy, crate::harness::SERVICE);
    let [mut local, mut remote, mut unknown] = [(0, "postgres"), (1, "postgres"), (5, "unknown")]
        .map(|(way, user)| Session::open(&psql(cluster.port(way), user)));
    let shows = async |expected: &[(Option<Obstacle>, bool, usize)]| {
        let found = || {
            let all = master
                .connections(service)
                .into_iter()
                .filter(|(it, _)| it.kind == ConnectionKind::Postgres);
            all.map(|(it, count)| (it.obstacle, it.is_busy, count)).collect::<Vec<_>>()
        };
        let reported = async {
            while found() != expected {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        assert!(tokio::time::timeout(super::PATIENCE, reported).await.is_ok(), "{:?}", found());
    };
    for session in [&mut local, &mut remote] {
        assert_eq!(session.ask("begin; select 1;").await, "1");
    }
    assert_eq!(unknown.ask("select 1;").await, "1");
    shows(&[(None, true, 2), (Some(Obstacle::Password), false, 1)]).await;
    let left = master.await_long_requests(service, Duration::from_secs(1)).await.expect_err("busy");
    let left: Vec<_> = left.iter().map(|it| (it.kind, it.client, &*it.detail)).collect();
    assert_eq!(left, [(ConnectionKind::Postgres, Some([127, 0, 0, 1].into()), "postgres"); 2]);
    let commits = async {
        assert_eq!(unknown.ask("select 2;").await, "2", "others are served meanwhile");
        for session in [&mut local, &mut remote] {
            assert_eq!(session.ask("commit; select 1;").await, "1");
        }
    };
    assert!(tokio::join!(master.await_long_requests(service, super::PATIENCE), commits).0.is_ok());
    shows(&[(None, false, 2), (Some(Obstacle::Password), false, 1)]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_move_does_not_separate_an_insert_from_the_query_for_its_id() {
    let mut cluster = Cluster::start(&POSTGRES).await;
    let client = |way| psql(cluster.port(way), "postgres");
    assert_eq!(Session::open(&client(0)).ask("create table t (id serial); select 1;").await, "1");
    let clients = [
        (client(0), "insert into t default values; deallocate all; select sign(lastval());"),
        (client(4), "insert into t default values; select sign(currval('t_id_seq'));"),
    ];
    cluster.check_repeated(&clients).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_inspection_finds_what_would_end_a_session_and_a_refused_move_ends_none() {
    let mut cluster = Cluster::start(&POSTGRES).await;
    let mut sessions = Vec::new();
    for (way, (user, setup)) in [
        ("postgres", "declare c cursor with hold for select 7; declare d cursor with hold for select 8; close d;"),
        ("postgres", "create temp table t ();"),
        ("changed", ""),
        ("postgres", "listen news;"),
    ]
    .into_iter()
    .enumerate()
    {
        sessions.push(Session::open(&psql(cluster.port(way + 1), user)));
        assert_eq!(sessions[way].ask(&format!("{setup} select 1;")).await, "1");
    }
    let ending = [(Some(Obstacle::State), false), (Some(Obstacle::Refused), false)];
    assert_eq!(cluster.inspect().await, [[(None, false), (None, true)], ending].concat());
    cluster.refuse_move().await;
    assert_eq!(sessions[0].ask("fetch c;").await, "7");
    for session in &mut sessions {
        assert_eq!(session.ask("close all; select 1;").await, "1");
    }
    assert_eq!(cluster.inspect().await, [[(None, false); 2], ending].concat());
    assert_eq!(cluster.move_on(false).await.tunnels_ended, 2);
    assert_eq!(cluster.nodes[0].proxy.sessions_carried(crate::harness::SERVICE), 2);
    for (session, is_carried) in sessions.iter_mut().zip([true, false, false, true]) {
        assert_eq!(session.ask("select 1;").await == "1", is_carried);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_server_makes_a_move_wait_and_ends_no_session() {
    let mut cluster = Cluster::start(&POSTGRES).await;
    let mut session = Session::open(&psql(cluster.port(1), "postgres"));
    let id = session.ask("select pg_backend_pid();").await.parse().ok().and_then(Pid::from_raw);
    let signal = |signal| kill_process(id.expect("a process"), signal).expect("a signal");
    signal(Signal::STOP);
    let inspected =
        cluster.master().inspect_sessions(crate::harness::SERVICE, Duration::from_secs(1)).await;
    cluster.refuse_move().await;
    signal(Signal::CONT);
    assert_eq!(inspected.expect_err("it is silent").len(), 1);
    assert_eq!(cluster.move_on(false).await.tunnels_ended, 0);
    assert_eq!(session.ask("select 1;").await, "1");
}

/// Sends messages, and returns the types of the replies up to `ReadyForQuery`.
async fn exchange(stream: &mut TcpStream, messages: &[(&str, &str)]) -> String {
    for (kind, body) in messages {
        let length = u32::try_from(body.len() + 4).expect("short").to_be_bytes();
        stream
            .write_all(&[kind.as_bytes(), &length, body.as_bytes()].concat())
            .await
            .expect("sends");
    }
    let mut kinds = String::new();
    while !kinds.ends_with('Z') {
        kinds.push(stream.read_u8().await.expect("a type").into());
        let mut body = vec![0; stream.read_u32().await.expect("a length") as usize - 4];
        stream.read_exact(&mut body).await.expect("a body");
    }
    kinds
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_inspection_does_not_make_a_session_wait_for_another_ones_lock() {
    let cluster = Cluster::start(&POSTGRES).await;
    let mut migration = Session::open(&psql(cluster.port(1), "trusted"));
    assert_eq!(migration.ask("create table t (a int); select 1;").await, "1");
    let mut client = TcpStream::connect(("127.0.0.1", cluster.port(1))).await.expect("connects");
    exchange(&mut client, &[("", "\0\x03\0\0user\0trusted\0database\0postgres\0\0")]).await;
    assert_eq!(exchange(&mut client, &[("P", "s\0select a from t\0\0\0"), ("S", "")]).await, "1Z");
    assert_eq!(migration.ask("begin; lock t; select 1;").await, "1");
    drop(cluster.master().inspect_sessions(crate::harness::SERVICE, Duration::from_secs(1)).await);
    let reply = exchange(&mut client, &[("Q", "select 1\0")]);
    assert_eq!(
        tokio::time::timeout(Duration::from_secs(60), reply).await.expect("no deadlock"),
        "TDCZ"
    );
}
