//! Sessions between two containers of one node, which the kernel carries between moves.

use std::io::{self, Write as _};
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use flocker_network::splice::lab::Lab;
use flocker_proxy::{BackendNetwork, Diverting};
use rustix::process::{Pid, Signal, kill_process};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::mariadb::MARIADB;
use super::postgres::POSTGRES;
use super::{Cluster, PATIENCE, Policy, Recipe, Session, is_lost, serve_links};
use crate::harness::SERVICE;

#[path = "../../../../agent/src/state/network/splice.rs"]
mod adapter;

const PSQL: &str = "psql -XqAt";

struct Network(Arc<Lab>);

impl BackendNetwork for Network {
    fn socket(
        &self,
        _: IpAddr,
        client: Option<Ipv4Addr>,
        is_stream: bool,
    ) -> Option<io::Result<(OwnedFd, IpAddr)>> {
        let socket = self.0.router.socket(&self.0.interfaces[1], client, is_stream);
        Some(socket.map(|(socket, to)| (socket, to.into())))
    }

    fn forwards_udp_clients(&self) -> bool {
        true
    }

    fn divert(&self, sockets: [&TcpStream; 2]) -> Option<Diverting> {
        Some(adapter::divert(&self.0.splicer, sockets, self.0.interfaces.each_ref()))
    }
}

/// The client's container is on the first node, where the server starts.
async fn start(recipe: &'static Recipe) -> (Cluster, Arc<Lab>) {
    let lab = Arc::new(Lab::new().await.expect("a router"));
    let cluster = Cluster::in_lab(recipe, Arc::new(Policy), Some(Arc::clone(&lab))).await;
    for node in &cluster.nodes {
        node.proxy.set_backend_network(Arc::new(Network(Arc::clone(&lab))));
    }
    let (node, shutdown) = (cluster.nodes[0].clone(), cluster.mesh.shutdown.clone());
    let served = Arc::clone(&lab);
    cluster.mesh.spawn(async move {
        let (queues, ()) =
            tokio::join!(served.serve(), serve_links(node, &served.router.listener, shutdown));
        queues.expect("its queues");
    });
    (cluster, lab)
}

/// Runs a program in the client's container.
fn open(lab: &Lab, command: &str) -> Session {
    let (host, namespace) = (Lab::ADDRESSES[1], lab.namespaces[0].path());
    Session::open(&format!(
        "PGHOST={host} PGUSER=postgres PGPASSWORD=secret MYSQL_HOST={host} MYSQL_PWD=secret nsenter --net={} {command}",
        namespace.display()
    ))
}

async fn until(what: &str, is_reached: impl Fn() -> bool) {
    let reached = async {
        while !is_reached() {
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(PATIENCE, reached).await.expect(what);
}

/// Keeps the only session busy until the kernel carries it.
async fn splice(lab: &Lab, session: &mut Session) {
    let spliced = async {
        while lab.splicer.count() == 0 {
            assert_eq!(session.ask("select 1;").await, "1");
            sleep(Duration::from_millis(2)).await;
        }
    };
    timeout(PATIENCE, spliced).await.expect("it is spliced");
}

/// Moves the server through all nodes and back to the first.
async fn move_around(cluster: &mut Cluster) {
    for _ in 0..3 {
        assert_eq!(cluster.move_on(false).await.tunnels_cut, 0);
    }
}

async fn rest_of(mut session: Session) -> String {
    let mut said = String::new();
    while let Some(line) = session.output.next_line().await.expect("text") {
        said += &format!("{line}\n");
    }
    said
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pgbench_loses_and_doubles_nothing_as_root() {
    let (mut cluster, lab) = start(&POSTGRES).await;
    assert_eq!(open(&lab, "sh -c 'pgbench -qi >/dev/null 2>&1; echo $?'").line().await, "0");
    let mut script = tempfile::NamedTempFile::new().unwrap();
    let transaction = "\\set n random(1, 100000)
        \\startpipeline
        begin;
        update pgbench_accounts set abalance = abalance + 1 where aid = :n;
        insert into pgbench_history (aid, delta) values (:n, 1);
        select repeat('x', case when :n % 500 = 0 then 2000000 else :n % 3000 end);
        commit;
        \\endpipeline\n";
    script.write_all(transaction.as_bytes()).unwrap();
    let pipelined = format!("prepared -f {}", script.path().display());
    let modes = ["simple", "extended", "prepared", &pipelined];
    let pgbench = |mode: &str| open(&lab, &format!("pgbench -n -T 600 -R 100 -M {mode}"));
    let mut clients = Vec::from(modes.map(pgbench));
    until("all are spliced", || lab.splicer.count() == modes.len()).await;
    move_around(&mut cluster).await;
    clients.extend(modes.map(pgbench));
    until("the new ones are spliced", || lab.splicer.count() == modes.len()).await;
    let mut processed = 0;
    for client in clients {
        // pgbench takes it for the end of its time.
        let id = client.program.id().and_then(|id| Pid::from_raw(id.cast_signed()));
        kill_process(id.unwrap(), Signal::ALARM).unwrap();
        let said = rest_of(client).await;
        assert!(!said.contains("error") && !said.contains("aborted"), "{said}");
        let count = said.split("actually processed: ").nth(1).and_then(|it| it.lines().next());
        processed += count.expect(&said).parse::<u32>().expect(&said);
    }
    let check = "select count(*), sum(delta) = (select sum(abalance) from pgbench_accounts) from pgbench_history;";
    assert_eq!(open(&lab, PSQL).ask(check).await, format!("{processed}|t"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_a_spliced_session_does_is_known_and_carried_as_root() {
    let (mut cluster, lab) = start(&POSTGRES).await;
    let mut session = open(&lab, PSQL);
    splice(&lab, &mut session).await;
    // Only the follower can learn the name of a custom setting.
    assert_eq!(session.ask("set app.tenant = 7; begin; select 1;").await, "1");
    let is_busy = || cluster.master().connections(SERVICE).iter().any(|it| it.0.is_busy);
    until("its transaction is reported", is_busy).await;
    cluster.refuse_move().await;
    assert_eq!(session.ask("commit; select nextval('ids');").await, "1");

    splice(&lab, &mut session).await;
    until("a silent session returns to the proxy", || lab.splicer.count() == 0).await;

    splice(&lab, &mut session).await;
    move_around(&mut cluster).await;
    assert_eq!(session.ask("show app.tenant;").await, "7");
    assert!(is_lost(&session.ask("select currval('ids');").await));

    let mut session = open(&lab, PSQL);
    splice(&lab, &mut session).await;
    cluster.move_on(true).await;
    assert!(is_lost(&session.ask("select 1;").await));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiting_client_learns_of_a_cut_or_of_its_servers_end_as_root() {
    let (cluster, lab) = start(&POSTGRES).await;
    let mut session = open(&lab, PSQL);
    splice(&lab, &mut session).await;
    let answer = session.ask("select pg_terminate_backend(pg_backend_pid());").await;
    assert!(answer.contains("terminating connection"), "{answer}");
    until("it is closed", || cluster.master().connections(SERVICE).is_empty()).await;

    let mut session = open(&lab, PSQL);
    splice(&lab, &mut session).await;
    assert_eq!(session.ask("select 1; select pg_sleep(600);").await, "1");
    cluster.mesh.shutdown.cancel();
    let answer = session.line().await;
    assert!(is_lost(&answer), "{answer}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mariadb_keeps_its_rows_and_the_statements_that_were_prepared_in_a_splice_as_root() {
    let (mut cluster, lab) = start(&MARIADB).await;
    let script = r#"
        $| = 1;
        my $db = DBI->connect("dbi:mysql:shop;host=$ENV{MYSQL_HOST};port=5432;mysql_server_prepare=1", "app", "secret", {RaiseError => 1, mysql_auto_reconnect => 0});
        my $insert;
        while (<STDIN>) {
            if (/^insert (\d+)/) {
                $insert //= $db->prepare("insert into shop.rows (seed, id, note) values (0, ?, ?)");
                print $insert->execute($1, "x" x ($1 * 97 % 60000)), "\n";
            } else {
                print $db->selectrow_array($_), "\n";
            }
        }"#;
    let mut session = open(&lab, &format!("perl -MDBI -e '{script}'"));
    splice(&lab, &mut session).await;
    for row in 0..600 {
        assert_eq!(session.ask(&format!("insert {row}")).await, "1");
        if row == 300 {
            splice(&lab, &mut session).await;
            move_around(&mut cluster).await;
        }
    }
    let check = "select count(*) from shop.rows where length(note) = id * 97 % 60000";
    assert_eq!(session.ask(check).await, "600");
    // Its statements have other ids now.
    assert_eq!(lab.splicer.count(), 0);
}
