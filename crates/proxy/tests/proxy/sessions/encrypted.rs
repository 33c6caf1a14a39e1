//! Sessions with TLS outside routes: a move carries them, or else asks the server for their transactions.

use std::sync::Arc;
use std::time::Duration;

use flocker_proxy::{Drained, Obstacle, SessionPolicy};
use futures_util::future::join_all;

use super::mariadb::{self, MARIADB};
use super::postgres::{POSTGRES, psql};
use super::{Cluster, PATIENCE, Policy, Recipe, Session, ThreadSpy, is_lost};
use crate::harness::SERVICE;

/// A server with these options, and a certificate for this subject in its data directory.
fn with_tls(recipe: &Recipe, subject: &str, options: &str) -> &'static Recipe {
    let made = rcgen::generate_simple_self_signed([subject.to_owned()]).expect("a certificate");
    let pem = made.cert.pem() + &made.signing_key.serialize_pem();
    let initialize =
        format!("{}\numask 077; echo '{pem}' >data/server-key.pem", recipe.initialize).leak();
    let serve = format!("{} {options}", recipe.serve).leak();
    Box::leak(Box::new(Recipe { initialize, serve, route: recipe.route }))
}

async fn start_postgres(policy: Arc<dyn SessionPolicy>) -> Cluster {
    let options = "-l --ssl_cert_file=server-key.pem --ssl_key_file=server-key.pem";
    let cluster = Cluster::with_policy(with_tls(&POSTGRES, "db", options), policy).await;
    // A node cannot hold a client with TLS while the server starts. This asks the server itself.
    let wait = r#"until PGSSLMODE=disable bin/pg_isready -h "$HOST" -p "$PORT" -U postgres; do sleep .02; done"#;
    let ready = tokio::time::timeout(PATIENCE, cluster.script(wait).output()).await;
    assert!(ready.expect("the server starts").expect("sh").status.success());
    cluster
}

/// It claims a release that has TLS by default.
async fn start_mariadb(subject: &str) -> Cluster {
    let options = "--version=11.8.0-MariaDB --ssl-cert=$PWD/data/server-key.pem";
    Cluster::start(with_tls(&MARIADB, subject, options)).await
}

fn mariadb_client(port: u16, user: &str) -> String {
    mariadb::client(port, user).replace("--skip-ssl", "--ssl")
}

async fn drain(cluster: &Cluster) -> Drained {
    cluster.master().await_long_requests(SERVICE, PATIENCE).await.expect("no long work");
    cluster.master().hold(SERVICE);
    let drained = cluster.master().try_drain(SERVICE, PATIENCE).await;
    cluster.master().release(SERVICE);
    drained.expect("it drains")
}

/// Work between `begin` and `end` refuses a move, on the master and through another node.
pub(super) async fn check_open_work(
    cluster: &Cluster,
    client: impl Fn(u16, &str) -> String,
    begin: &str,
    end: &str,
) {
    let ports = [cluster.master, (cluster.master + 1) % 3].map(|way| cluster.port(way));
    let mut sessions = ports.map(|port| Session::open(&client(port, "unknown")));
    for session in &mut sessions {
        assert_eq!(session.ask(&format!("{begin} select 1;")).await, "1");
    }
    let limit = Duration::from_millis(700);
    let left = cluster.master().try_drain(SERVICE, limit).await.expect_err("busy");
    assert_eq!(left.connections, 2);
    let work = cluster.master().await_long_requests(SERVICE, limit).await.expect_err("busy");
    assert_eq!(work.iter().map(|it| &it.detail).collect::<Vec<_>>(), ["unknown"; 2]);
    assert_eq!(cluster.inspect().await, [(Some(Obstacle::Encrypted), true); 2]);
    for session in &mut sessions {
        assert_eq!(session.ask(&format!("{end} select 2;")).await, "2");
    }
    assert_eq!(drain(cluster).await, Drained { tunnels_ended: 2, ..Drained::default() });
}

/// Clients that are nearly always in a transaction lose their connection only at a `BEGIN`.
pub(super) async fn check_busy_pool(cluster: &Cluster, client: impl Fn(u16, &str) -> String) {
    let mut pool = [0, 1, 2].map(|way| Session::open(&client(cluster.port(way), "unknown")));
    for session in &mut pool {
        assert_eq!(session.ask("select 1;").await, "1");
    }
    let work = join_all(pool.iter_mut().map(async |session| {
        // The shell's output confirms a statement without sending another.
        while session.ask("begin;\n\\! echo begun").await == "begun" {
            assert_eq!(session.ask("select count(*) from t;").await, "0");
            assert_eq!(session.ask("commit;\n\\! echo committed").await, "committed");
        }
    }));
    let (drained, _) = tokio::join!(drain(cluster), work);
    assert_eq!(drained, Drained { tunnels_ended: 3, ..Drained::default() });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn postgres_is_asked_for_its_transactions() {
    let cluster = start_postgres(Arc::new(Policy)).await;
    let mut admin = Session::open(&psql(cluster.port(0), "postgres"));
    let setup = "create table t (); grant all on t to public; begin; select 1;";
    assert_eq!(admin.ask(setup).await, "1");
    assert_eq!(cluster.master().drain(SERVICE, Duration::from_millis(700)).await.tunnels_cut, 1);
    check_open_work(&cluster, psql, "begin;", "commit;").await;
    check_busy_pool(&cluster, psql).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_cannot_be_asked_needs_a_forced_move() {
    let cluster = start_postgres(Arc::new(Policy)).await;
    let mut session = Session::open(&psql(cluster.port(1), "postgres"));
    assert_eq!(session.ask("alter role postgres password 'new'; select 1;").await, "1");
    cluster.refuse_move().await;
    assert_eq!(cluster.inspect().await, [(Some(Obstacle::Unobservable), true)]);
    assert_eq!(session.ask("select 2;").await, "2");
    assert_eq!(cluster.master().drain(SERVICE, PATIENCE).await.tunnels_ended, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_policy_without_users_ends_idle_sessions_in_an_unforced_move() {
    let cluster = start_postgres(Arc::new(ThreadSpy::default())).await;
    let mut session = Session::open(&psql(cluster.port(1), "postgres"));
    assert_eq!(session.ask("select 1;").await, "1");
    assert_eq!(drain(&cluster).await.tunnels_ended, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mariadb_with_a_configured_certificate_is_asked_for_transactions_and_locks() {
    let cluster = start_mariadb("db").await;
    check_open_work(&cluster, mariadb_client, "begin; select * from t;", "commit;").await;
    let compressing = |port, user: &str| mariadb::client(port, &format!("{user} --compress"));
    check_open_work(&cluster, compressing, "lock tables t read local;", "unlock tables;").await;
    check_busy_pool(&cluster, mariadb_client).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_generated_certificate_is_presented_unless_an_account_requires_one_of_its_client() {
    let mut cluster = start_mariadb("MySQL_Auto_Generated_Server_Certificate").await;
    let mut carried = [0, 1, 4].map(|way| Session::open(&mariadb_client(cluster.port(way), "app")));
    let tls = "show status like 'Ssl_version';";
    for session in &mut carried {
        assert_eq!(session.ask(tls).await, "Ssl_version\tTLSv1.3");
    }
    assert_eq!(carried[0].ask("create user strict require x509; select 1;").await, "1");
    let mut ended = Session::open(&mariadb_client(cluster.port(2), "app"));
    assert_eq!(ended.ask("select 1;").await, "1");
    cluster.move_on(false).await;
    for session in &mut carried {
        assert_eq!(session.ask(tls).await, "Ssl_version\tTLSv1.3");
    }
    let answer = ended.ask("select 1;").await;
    assert!(is_lost(&answer) || answer.contains("ERROR 2026"), "{answer}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dump_is_awaited_between_its_tables() {
    let cluster = Cluster::start(&MARIADB).await;
    let script = r#"
import pymysql, sys
db = pymysql.connect(host="127.0.0.1", port=int(sys.argv[1]), user="app", password="secret", program_name="mysqldump")
for line in sys.stdin:
    print(db.query(line))"#;
    let mut dump = Session::open(&format!("/usr/bin/python3 -uc '{script}' {}", cluster.port(1)));
    assert_eq!(dump.ask("select 1").await, "1");
    cluster.refuse_move().await;
    assert_eq!(dump.ask("select 1").await, "1");
    drop(dump);
    assert_eq!(drain(&cluster).await.tunnels_cut, 0);
}
