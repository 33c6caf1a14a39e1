//! Database sessions through moves, with real servers and their own client programs.

mod differential;
mod encrypted;
mod mariadb;
mod mysql;
mod postgres;
mod redis;
mod spliced;

use std::io::Write as _;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use flocker_base::{Protocol, ServiceId, VolumeId};
use flocker_network::splice::lab::Lab;
use flocker_proxy::{Callers, Drained, Obstacle, Place, Proxy, ProxyConfig, SessionPolicy};
use futures_util::future::BoxFuture;
use rustix::process::{Pid, Signal, geteuid, kill_process};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::{Child, ChildStdout, Command};
use zeroize::Zeroizing;

use crate::harness::{Mesh, Node, PORT, SERVICE, config, epoch, routes};

const VOLUME: VolumeId = VolumeId::from_bytes([9; 16]);
const NOBODY: u32 = 65_534;
const PATIENCE: Duration = Duration::from_secs(60);

/// Every user's password is `secret`. The nodes know none for `unknown`, and a wrong one for `changed`.
#[derive(Debug)]
pub(crate) struct Policy;

impl SessionPolicy for Policy {
    fn volume(&self, _: ServiceId) -> Option<VolumeId> {
        Some(VOLUME)
    }

    fn password(&self, _: ServiceId, _: Protocol, user: &str) -> Option<Zeroizing<Vec<u8>>> {
        match user {
            "unknown" | "trusted" => None,
            "changed" => Some(b"outdated".to_vec().into()),
            _ => Some(b"secret".to_vec().into()),
        }
    }

    fn users(&self, _: ServiceId, protocol: Protocol) -> Vec<String> {
        let administrator = if protocol == Protocol::Postgres { "postgres" } else { "app" };
        vec!["changed".to_owned(), administrator.to_owned()]
    }

    fn mysql_key(
        &self,
        _: ServiceId,
        directory: String,
    ) -> BoxFuture<'static, Option<Zeroizing<Vec<u8>>>> {
        Box::pin(
            async move { Some(tokio::fs::read(directory + "/server-key.pem").await.ok()?.into()) },
        )
    }
}

/// How a server is run. The scripts run in its data directory, with its port in `$PORT`.
struct Recipe {
    initialize: &'static str,
    serve: &'static str,
    /// The protocol of its route, and the name in it.
    route: Option<(Protocol, &'static str)>,
}

/// Three nodes and a server that moves between them by being restarted.
struct Cluster {
    recipe: &'static Recipe,
    nodes: Vec<Node>,
    /// The port of a link on each node, and then that of the route on each.
    ports: Vec<u16>,
    address: SocketAddr,
    server: Option<Child>,
    master: usize,
    epoch: u64,
    directory: TempDir,
    mesh: Mesh,
    /// If there is one, the server runs in its container.
    lab: Option<Arc<Lab>>,
}

impl Cluster {
    async fn start(recipe: &'static Recipe) -> Self {
        Self::with_policy(recipe, Arc::new(Policy)).await
    }

    async fn with_policy(recipe: &'static Recipe, policy: Arc<dyn SessionPolicy>) -> Self {
        Self::in_lab(recipe, policy, None).await
    }

    async fn in_lab(
        recipe: &'static Recipe,
        policy: Arc<dyn SessionPolicy>,
        lab: Option<Arc<Lab>>,
    ) -> Self {
        // A failing test shows why each session ended.
        let log =
            tracing_subscriber::fmt().with_env_filter("flocker_proxy::protocol::session=debug");
        drop(log.with_test_writer().try_init());
        let (mesh, directory) = (Mesh::new(), tempfile::tempdir().expect("a directory"));
        std::fs::set_permissions(&directory, std::fs::Permissions::from_mode(0o777))
            .expect("chmod");
        // Its own loopback address, so that nobody takes the port between two starts.
        let [.., high, low] = std::process::id().to_be_bytes();
        let listener = TcpListener::bind(SocketAddr::from(([127, 26, high, low | 1], 0))).await;
        let address = listener.expect("bind").local_addr().expect("an address");
        let address = if lab.is_some() { (Lab::ADDRESSES[1], 5432).into() } else { address };
        let (mut nodes, mut links, mut ports) = (Vec::new(), Vec::new(), Vec::new());
        for number in 1..=3 {
            // A real server on busy cores may need all the time that it gets in production.
            let node = mesh.node(number, ProxyConfig::default()).await;
            node.proxy.set_session_policy(Arc::clone(&policy));
            let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind");
            links.push(listener.local_addr().expect("an address").port());
            let (served, shutdown) = (node.clone(), mesh.shutdown.clone());
            mesh.spawn(async move { serve_links(served, &listener, shutdown).await });
            ports.push(node.open_port(&mesh).await.port());
            nodes.push(node);
        }
        let (ports, server, master, epoch) = ([links, ports].concat(), None, 0, 1);
        let mut cluster =
            Self { recipe, nodes, ports, address, server, master, epoch, directory, mesh, lab };
        let initialized = cluster.script(recipe.initialize).output().await.expect("sh");
        assert!(initialized.status.success(), "{initialized:?}");
        cluster.serve().await;
        cluster
    }

    fn script(&self, script: &str) -> Command {
        let mut command = Command::new(if self.lab.is_some() { "nsenter" } else { "sh" });
        if let Some(lab) = &self.lab {
            command.arg(format!("--net={}", lab.namespaces[1].path().display()));
            command.args([format!("--setuid={NOBODY}"), format!("--setgid={NOBODY}")]).arg("sh");
        } else if geteuid().is_root() {
            command.uid(NOBODY).gid(NOBODY);
        }
        command.args(["-ec", script]).current_dir(&self.directory).kill_on_drop(true);
        command.env("HOST", self.address.ip().to_string());
        command.env("PORT", self.address.port().to_string());
        command
    }

    /// Starts the server, and routes to it as soon as it listens.
    async fn serve(&mut self) {
        let script = format!("{} >>log 2>&1", self.recipe.serve);
        self.server = Some(self.script(&script).spawn().expect("sh"));
        let connect = async || match &self.lab {
            Some(lab) => lab.namespaces[1].connect(self.address).await,
            None => TcpStream::connect(self.address).await,
        };
        let listening = async {
            while connect().await.is_err() {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        };
        let listens = tokio::time::timeout(PATIENCE, listening).await;
        assert!(
            listens.is_ok(),
            "{:?}",
            std::fs::read_to_string(self.directory.path().join("log"))
        );
        let local = Place::Local { address: self.address, epoch: epoch(self.epoch) };
        let remote = Place::Remote { node: self.nodes[self.master].id };
        for (index, node) in self.nodes.iter().enumerate() {
            let mut table = routes(if index == self.master { local } else { remote });
            if let Some((protocol, name)) = self.recipe.route {
                let mut callers = Callers::new(protocol);
                callers.names.insert(name.to_owned(), SERVICE);
                table.callers.insert(PORT, callers);
            }
            node.proxy.set_routes(&table);
        }
    }

    /// Moves the server to the next node. With `fails`, the old node dies before it hands the volume over.
    async fn move_on(&mut self, fails: bool) -> Drained {
        self.inspect().await;
        let drained = self.drain_and_stop().await;
        self.take_over(fails).await;
        drained
    }

    fn master(&self) -> &Proxy {
        &self.nodes[self.master].proxy
    }

    /// What a dry run would list: for each connection, its obstacle and whether it is waited for.
    async fn inspect(&self) -> Vec<(Option<Obstacle>, bool)> {
        assert_eq!(self.master().inspect_sessions(SERVICE, PATIENCE).await, Ok(()));
        let groups = self.master().connections(SERVICE).into_iter();
        groups.flat_map(|(status, count)| vec![(status.obstacle, status.is_busy); count]).collect()
    }

    async fn drain_and_stop(&mut self) -> Drained {
        self.master().hold(SERVICE);
        let drained = self.master().drain(SERVICE, PATIENCE).await;
        self.stop();
        self.server.take().expect("a server").wait().await.expect("it ends");
        drained
    }

    async fn take_over(&mut self, fails: bool) {
        let old = self.master().clone();
        (self.master, self.epoch) = ((self.master + 1) % 3, self.epoch + 1);
        if let Some(history) = old.hand_over_history(VOLUME).filter(|_| !fails) {
            self.master().inherit_history(VOLUME, history);
            self.master().expect_sessions(SERVICE, old.returning_sessions(SERVICE));
        }
        self.serve().await;
        old.expect_sessions(SERVICE, None);
        old.release(SERVICE);
    }

    /// Begins a move that has to be refused.
    async fn refuse_move(&self) {
        self.master().hold(SERVICE);
        let drained = self.master().try_drain(SERVICE, Duration::from_secs(1)).await;
        self.master().release(SERVICE);
        assert!(drained.is_err(), "{drained:?}");
        assert_eq!(self.master().connections_ended(SERVICE), [0, 0]);
    }

    fn stop(&self) {
        let id = self.server.as_ref().and_then(Child::id).and_then(|id| id.try_into().ok());
        if let Some(pid) = id.and_then(Pid::from_raw) {
            kill_process(pid, Signal::TERM).expect("a signal");
        }
    }

    /// One of the ways in, each in turn.
    fn port(&self, way: usize) -> u16 {
        self.ports[way % self.ports.len()]
    }

    /// Moves six times while each client repeats its statements without a pause. They have to print `1` each time.
    ///
    /// A client that gets no CPU for 100 ms between two statements is rightly closed. So the clients have the highest
    /// priority, and one may be closed only if the machine was seen to stall. A wrong answer always fails.
    async fn check_repeated(&mut self, clients: &[(String, &str)]) {
        let mut longest_stall = Duration::ZERO;
        let watch = async {
            let mut ticks = tokio::time::interval(Duration::from_millis(5));
            loop {
                longest_stall = longest_stall.max(ticks.tick().await.elapsed());
            }
        };
        let last = tokio::select! {
            last = self.repeat(clients) => last,
            () = watch => unreachable!(),
        };
        let has_stalled = longest_stall >= Duration::from_millis(80);
        assert!(
            last.iter().all(|line| line == "2" || (has_stalled && is_lost(line))),
            "{last:?}, with stalls of up to {longest_stall:?}"
        );
    }

    /// Returns each client's first line other than `1`, which is `2` if it has outlasted the moves.
    async fn repeat(&mut self, clients: &[(String, &str)]) -> Vec<String> {
        let over = self.directory.path().join("over");
        let mut sessions = tokio::task::JoinSet::new();
        for (client, statements) in clients {
            // Long lines keep few statements in the pipe.
            let input =
                format!("until [ -e {} ]; do echo \"{statements:>2000}\"; done", over.display());
            let mut file = tempfile::NamedTempFile::new_in(&self.directory).expect("a file");
            writeln!(file, "({input}; echo 'select 2;') | {client}").expect("a script");
            let mut session = Session::open(&format!("nice -n -20 sh {}", file.path().display()));
            assert_eq!(session.line().await, "1");
            sessions.spawn(async move {
                loop {
                    let line = session.line().await;
                    if line != "1" {
                        return line;
                    }
                }
            });
        }
        for _ in 0..6 {
            assert_eq!(self.move_on(false).await.tunnels_cut, 0);
            // The next move is to find the clients at work.
            tokio::time::sleep(Duration::from_millis(300)).await;
        }
        std::fs::create_dir(over).expect("a directory");
        sessions.join_all().await
    }

    /// Opens a session for each case, moves twice, and checks what each then answers.
    async fn check(&mut self, cases: &[Case], client: impl Fn(u16, &str) -> String) {
        let mut sessions = Vec::new();
        for (way, (user, setup, ..)) in cases.iter().enumerate() {
            let mut session = Session::open(&client(self.port(way), user));
            assert_eq!(session.ask(&format!("{setup} select 'set';")).await, "set", "{setup}");
            sessions.push(session);
        }
        let drained = self.move_on(false).await;
        assert_eq!(drained.tunnels_cut, 0);
        for round in 0..2 {
            for (session, (user, setup, question, expected)) in sessions.iter_mut().zip(cases) {
                let answer = session.ask(question).await;
                match expected {
                    Some(expected) => assert_eq!(answer, *expected, "{user}: {setup}"),
                    None => assert!(is_lost(&answer), "{user}: {setup}: {answer}"),
                }
            }
            if round == 0 {
                self.move_on(false).await;
            }
        }
        self.move_on(true).await;
        for session in &mut sessions {
            let answer = session.ask("select 1;").await;
            assert!(is_lost(&answer), "after a failover: {answer}");
        }
    }
}

async fn serve_links(
    node: Node,
    listener: &TcpListener,
    shutdown: tokio_util::sync::CancellationToken,
) {
    let mut open = tokio::task::JoinSet::new();
    while let Ok((client, from)) = listener.accept().await {
        let (proxy, shutdown) = (node.proxy.clone(), shutdown.clone());
        open.spawn(async move { proxy.serve_link(SERVICE, client, from, &shutdown).await });
    }
}

/// Notes the thread that last asked it.
#[derive(Debug, Default)]
struct ThreadSpy(std::sync::Mutex<Option<String>>);

impl SessionPolicy for ThreadSpy {
    fn volume(&self, _: ServiceId) -> Option<VolumeId> {
        *self.0.lock().expect("lock") = std::thread::current().name().map(str::to_owned);
        None
    }

    fn password(&self, _: ServiceId, _: Protocol, _: &str) -> Option<Zeroizing<Vec<u8>>> {
        None
    }
}

#[tokio::test]
async fn a_link_is_served_on_a_worker_thread() {
    let (mesh, spy) = (Mesh::new(), Arc::new(ThreadSpy::default()));
    let node = mesh.node(1, config()).await;
    let backend = crate::harness::Backend::start(&mesh, Duration::ZERO).await;
    node.proxy.set_session_policy(Arc::<ThreadSpy>::clone(&spy));
    node.local(&backend, 1);
    crate::harness::Client::connect(node.open_link(&mesh, SERVICE).await).await.get("/").await;
    let thread = spy.0.lock().expect("lock").clone().expect("a name");
    assert!(thread.starts_with("clients-"), "{thread}");
}

/// A user, statements that set state, a query for it, and the answer; none if the session is to end.
type Case = (&'static str, &'static str, &'static str, Option<&'static str>);

fn is_lost(answer: &str) -> bool {
    let signs = ["the service is moving", "closed the connection", "ERROR 2006", "ERROR 2013"];
    answer.is_empty() || signs.iter().any(|sign| answer.contains(sign))
}

/// A client program that reads statements and prints bare results.
struct Session {
    program: Child,
    output: Lines<BufReader<ChildStdout>>,
    is_lost: bool,
}

impl Session {
    fn open(command: &str) -> Self {
        let mut program = Command::new("sh");
        program.args(["-c", &format!("exec env {command} 2>&1")]).kill_on_drop(true);
        let mut program = program.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("sh");
        let output = BufReader::new(program.stdout.take().expect("a pipe")).lines();
        Self { program, output, is_lost: false }
    }

    /// The next line of output; empty once the connection is lost.
    async fn ask(&mut self, statements: &str) -> String {
        let input = self.program.stdin.as_mut().expect("a pipe");
        if self.is_lost || input.write_all(format!("{statements}\n").as_bytes()).await.is_err() {
            return String::new();
        }
        self.line().await
    }

    async fn line(&mut self) -> String {
        let line = tokio::time::timeout(PATIENCE, self.output.next_line()).await;
        let line = line.expect("an answer").expect("text").unwrap_or_default();
        self.is_lost = is_lost(&line);
        line
    }
}
