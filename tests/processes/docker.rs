//! The conformance suite on a Docker of the test's own, and what only containers can show.
//!
//! Needs root and the Debian packages docker.io, iproute2 and busybox-static.

use std::io::Write as _;
use std::net::IpAddr;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use flocker::engine::cgroup::{Cgroup, Cgroups};
use flocker::engine::docker::{DockerConfig, label};
use flocker::engine::fake::NO_SUCH_PROGRAM;
use flocker::engine::process::{ProcessConfig, ProcessEngine};
use flocker::engine::{
    Container, Ended, Engine, Hold, Instance, Launch, LaunchGate, ProcessGroup, SecretFile,
};
use flocker::guard::{ClientConfig, Guard, Protected};
use flocker_base::{Incarnation, ServiceId, SystemClock};
use flocker_gossip::model::{ContainerSpec, HealthCheck};
use rustix::process::Signal;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::conformance::{self, Bench};
use crate::engine::{config, launch};
use crate::waiting::{LIMIT, Sandbox, exe, is_stopped, now, reap, signal, state_of, until};

mod health;
mod standby;
mod terminal;

const IMAGE: &str = "busybox:test";
const PORT: u16 = 8080;
/// Whom the image has a folder for.
const USER: u32 = 999;
/// Answers, and ends in order when asked to.
const SERVE: &str = "trap 'exit 0' TERM; httpd -f -p $PORT -h \"$FLOCKER_VOLUME\" & wait";

/// A dockerd with a bridge, images and containers of its own. What it ran ends with it.
struct Dockerd {
    child: Option<Child>,
    folder: tempfile::TempDir,
    bridge: String,
    network: String,
}

impl Dockerd {
    async fn start() -> Self {
        static STARTED: AtomicU8 = AtomicU8::new(0);
        let number = STARTED.fetch_add(1, Ordering::Relaxed);
        let pid = std::process::id();
        let bridge = format!("flk{pid}x{number}");
        let network = format!("10.{}.{}", 100 + number, pid % 256);
        run("ip", &["link", "add", &bridge, "type", "bridge"]);
        run("ip", &["address", "add", &format!("{network}.1/24"), "dev", &bridge]);
        run("ip", &["link", "set", &bridge, "up"]);
        let folder = tempfile::tempdir().expect("folder");
        let mut dockerd = Self { child: None, folder, bridge, network };
        dockerd.run().await;
        dockerd.make_image();
        dockerd
    }

    async fn run(&mut self) {
        let at = |name: &str| self.folder.path().join(name).display().to_string();
        let log = std::fs::OpenOptions::new().create(true).append(true).open(at("log"));
        let child = Command::new("dockerd")
            .args(["--data-root", &at("data"), "--exec-root", &at("exec")])
            .args(["--pidfile", &at("pid"), "--host", &format!("unix://{}", at("docker.sock"))])
            .args(["--containerd-namespace", &self.bridge, "--bridge", &self.bridge])
            .args(["--containerd-plugins-namespace", &format!("{}.plugins", self.bridge)])
            .args(["--iptables=false", "--ip6tables=false", "--ip-forward=false"])
            .args(["--userland-proxy=false", "--exec-opt", "native.cgroupdriver=cgroupfs"])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log.expect("a log"))
            .spawn();
        self.child = Some(child.expect("dockerd runs: install the Debian package docker.io"));
        until("dockerd answers", || self.ask(&["version"]).status.success()).await;
    }

    /// A program alone, and a shell with it.
    fn make_image(&self) {
        let image = self.folder.path().join("image");
        std::fs::create_dir_all(image.join("bin")).expect("folder");
        let busybox = std::fs::copy("/bin/busybox", image.join("bin/busybox"));
        busybox.expect("there is a busybox: install the Debian package busybox-static");
        for name in ["sh", "httpd", "sleep", "touch", "env", "true", "false"] {
            std::os::unix::fs::symlink("busybox", image.join("bin").join(name)).expect("links");
        }
        // What a volume that is new begins with at this place.
        std::fs::create_dir(image.join("srv")).expect("folder");
        put(&image.join("srv/first"), "of the image");
        for path in ["srv", "srv/first"] {
            std::os::unix::fs::chown(image.join(path), Some(USER), Some(USER)).expect("as root");
        }
        let mode = std::fs::Permissions::from_mode(0o700);
        std::fs::set_permissions(image.join("srv"), mode).expect("as root");
        let (image, archive) = (image.display().to_string(), self.folder.path().join("image.tar"));
        let archive = archive.display().to_string();
        run("tar", &["-C", &image, "-cf", &archive, "."]);
        self.docker(&["import", &archive, IMAGE]);
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let host = format!("unix://{}", self.folder.path().join("docker.sock").display());
        let mut command = Command::new("docker");
        command.args(["--host", &host]).args(arguments).stdin(Stdio::null());
        command
    }

    fn ask(&self, arguments: &[&str]) -> Output {
        let asked = self.command(arguments).output();
        asked.expect("docker runs: install the Debian package docker.io")
    }

    fn docker(&self, arguments: &[&str]) -> String {
        told(&self.ask(arguments), "docker", arguments)
    }

    fn pid(&self) -> u32 {
        self.child.as_ref().expect("runs").id()
    }

    fn end(&mut self) {
        if let Some(mut child) = self.child.take() {
            signal(child.id(), Signal::CONT);
            signal(child.id(), Signal::TERM);
            child.wait().expect("ends");
        }
    }

    fn config(&self, folder: &Path) -> ProcessConfig {
        let docker = DockerConfig::new(self.folder.path().join("docker.sock"));
        ProcessConfig { docker: Some(docker), ..config(folder) }
    }

    fn engine(&self, folder: &Path) -> ProcessEngine {
        ProcessEngine::open(self.config(folder), Arc::new(SystemClock), None).expect("opens")
    }

    /// The first process of a service's container, if it runs.
    fn pid_of(&self, service: ServiceId) -> Option<u32> {
        let filter = format!("label={}={service}", label::SERVICE);
        let ids = self.docker(&["ps", "--quiet", "--filter", &filter]);
        // Docker lists a killed container for a moment, and the engine may remove it at any time.
        let inspect = |id| self.ask(&["inspect", "--format", "{{.State.Pid}}", id]).stdout;
        let pids = ids.split_whitespace().map(inspect);
        pids.filter_map(|pid| String::from_utf8_lossy(&pid).trim().parse().ok())
            .find(|pid| *pid > 1 && state_of(*pid).is_some())
    }
}

/// The control groups of the guard in this folder.
fn groups(folder: &Sandbox) -> Vec<Cgroup> {
    Cgroups::open(&folder.path().join("guard")).expect("control groups").all()
}

/// Waits until the engine has cleared everything away.
async fn nothing_is_left(dockerd: &Dockerd, folder: &Sandbox) {
    until("containers and control groups are removed", || {
        dockerd.docker(&["ps", "--all", "--quiet"]).trim().is_empty() && groups(folder).is_empty()
    })
    .await;
}

impl Drop for Dockerd {
    fn drop(&mut self) {
        self.end();
        Command::new("ip").args(["link", "delete", &self.bridge]).status().ok();
    }
}

fn run(program: &str, arguments: &[&str]) {
    let output = Command::new(program).args(arguments).stdin(Stdio::null()).output();
    told(&output.expect("installed"), program, arguments);
}

fn put(file: &Path, text: &str) {
    let mut file = std::fs::File::options().create_new(true).write(true).open(file).expect("opens");
    file.write_all(text.as_bytes()).expect("writes");
}

fn told(output: &Output, program: &str, arguments: &[&str]) -> String {
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{program} {arguments:?}: {error} (this needs root)");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// A container that runs this script.
fn scripted(folder: &Path, service: u8, script: &str) -> Launch {
    contained(folder, service, &["sh", "-c", script])
}

fn contained(folder: &Path, service: u8, command: &[&str]) -> Launch {
    let volume = folder.join(format!("volume-{service}"));
    std::fs::create_dir_all(&volume).expect("folder");
    let spec = ContainerSpec { image: IMAGE.to_owned(), port: Some(PORT), ..Default::default() };
    let container = Some(Container { spec, volume_path: "/data".to_owned() });
    Launch { container, ..launch(&volume, service, command) }
}

fn secret(target: &str, value: &[u8], owner: Option<u32>, mode: u32) -> SecretFile {
    let value = zeroize::Zeroizing::new(value.to_vec());
    SecretFile { target: target.to_owned(), value, uid: owner, gid: owner, mode }
}

struct OnDocker {
    engine: ProcessEngine,
    folder: Sandbox,
    dockerd: Dockerd,
}

impl Bench for OnDocker {
    fn engine(&self) -> &dyn Engine {
        &self.engine
    }
    fn serving(&self, service: u8) -> Launch {
        scripted(self.folder.path(), service, SERVE)
    }
    fn silent(&self, service: u8) -> Launch {
        scripted(self.folder.path(), service, "sleep 1000")
    }
    fn broken(&self, service: u8) -> Launch {
        contained(self.folder.path(), service, &[NO_SUCH_PROGRAM])
    }
    fn crash(&self, instance: &Instance) {
        signal(self.dockerd.pid_of(instance.service).expect("runs"), Signal::KILL);
    }
    fn runs(&self, instance: &Instance) -> bool {
        self.dockerd.pid_of(instance.service).is_some_and(|pid| !is_stopped(pid))
    }
    fn is_home(&self, address: IpAddr, _: &Launch) -> bool {
        address.to_string().starts_with(&self.dockerd.network)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn containers_conform() {
    let (dockerd, folder) = (Dockerd::start().await, Sandbox::new());
    let engine = dockerd.engine(folder.path());
    let strange = dockerd.docker(&["run", "--detach", "--network=none", IMAGE, "sleep", "1000"]);
    let bench = OnDocker { engine, folder, dockerd };
    conformance::run(&bench).await;
    until("nothing is left of ours, and what is not ours runs on", || {
        bench.dockerd.docker(&["ps", "--all", "--quiet", "--no-trunc"]) == strange
    })
    .await;
    bench.dockerd.docker(&["rm", "--force", strange.trim()]);
    nothing_is_left(&bench.dockerd, &bench.folder).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_container_keeps_its_files_until_its_layer_key_changes() {
    let (dockerd, folder) = (Dockerd::start().await, Sandbox::new());
    let script = "echo -n x >>/starts; rm /srv/first && echo -n new >>/starts; \
                  cp /starts /data/next; mv /data/next /data/seen; sleep 1000";
    let run = async |engine: &ProcessEngine, key: &str| {
        let mut wanted = scripted(folder.path(), 1, script);
        let options = &mut wanted.container.as_mut().expect("a container").spec.options;
        options.set_label(label::LAYER, Some(key.to_owned()));
        engine.start(&wanted).await.expect("starts");
        let seen = wanted.folder.join("seen");
        until("it has written", || seen.exists()).await;
        let text = std::fs::read_to_string(&seen).expect("there");
        let written = engine.written_outside_mounts(wanted.service);
        assert_eq!(written, Some(("/".into(), text.len() as u64)));
        engine.kill(wanted.service).await.expect("kills");
        std::fs::remove_file(seen).expect("there");
        text
    };
    let engine = dockerd.engine(folder.path());
    assert_eq!(run(&engine, "a").await, "xnew");
    assert_eq!(run(&engine, "a").await, "xnewx", "a deleted file stays deleted");
    nothing_is_left(&dockerd, &folder).await;
    drop(engine);
    let engine = dockerd.engine(folder.path());
    engine.layers().expect("it keeps layers").retain(&|_| Some(vec!["a".to_owned()]));
    assert_eq!(run(&engine, "a").await, "xnewxx");
    assert_eq!(run(&engine, "b").await, "xnew");
    nothing_is_left(&dockerd, &folder).await;
    engine.layers().expect("it keeps layers").retain(&|_| None);
    assert_eq!(run(&engine, "b").await, "xnew");
    nothing_is_left(&dockerd, &folder).await;
}

async fn until_unhealthy(engine: &ProcessEngine, service: ServiceId, is_so: bool) {
    let began = now();
    loop {
        let found = engine.instances().await.into_iter().find(|found| found.service == service);
        if found.expect("runs").unhealthy == is_so {
            return;
        }
        assert!(now().saturating_since(began) < LIMIT, "it does not become so: {is_so}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Writes to its volume for as long as it runs.
const BEAT: &str = "while :; do echo >> /data/beats; sleep 0.01; done";

fn beats(launch: &Launch) -> u64 {
    std::fs::metadata(launch.folder.join("beats")).map_or(0, |beats| beats.len())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_docker_that_hangs_keeps_no_container_from_being_frozen_and_killed() {
    let (dockerd, folder) = (Dockerd::start().await, Sandbox::new());
    let engine = dockerd.engine(folder.path());
    let wanted = scripted(folder.path(), 1, BEAT);
    let first = engine.start(&wanted).await.expect("starts");
    until("it beats", || beats(&wanted) > 3).await;

    signal(dockerd.pid(), Signal::STOP);
    engine.freeze(wanted.service, Hold::Snapshot).expect("freezes");
    let before = beats(&wanted);
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert_eq!(beats(&wanted), before, "it ran");
    engine.thaw(wanted.service, Hold::Snapshot).expect("thaws");
    until("it beats again", || beats(&wanted) > before).await;
    // Another agent finds it without Docker's help.
    drop(engine);
    let engine = dockerd.engine(folder.path());
    let found = engine.instances().await;
    let to_resume = found.first().and_then(|found| found.to_resume);
    assert!(to_resume.is_some(), "nobody knows whether the agent before was about to stop it");
    assert_eq!(found, [Instance { to_resume, ..first }]);
    engine.kill(wanted.service).await.expect("kills");
    let before = beats(&wanted);

    signal(dockerd.pid(), Signal::CONT);
    nothing_is_left(&dockerd, &folder).await;
    assert_eq!(beats(&wanted), before, "it ran after it was killed");
    engine.start(&wanted).await.expect("starts again");
    until("it beats again", || beats(&wanted) > before).await;
    engine.kill(wanted.service).await.expect("kills");
    nothing_is_left(&dockerd, &folder).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restart_of_docker_ends_its_containers_and_they_can_be_started_again() {
    let (mut dockerd, folder) = (Dockerd::start().await, Sandbox::new());
    let engine = dockerd.engine(folder.path());
    let wanted = scripted(folder.path(), 1, SERVE);
    let mut exits = engine.exits();
    engine.start(&wanted).await.expect("starts");
    dockerd.end();
    let exit = tokio::time::timeout(LIMIT, exits.recv()).await.expect("in time").expect("told");
    assert_eq!((exit.service, exit.asked), (wanted.service, false));
    let error = engine.start(&wanted).await.expect_err("there is no Docker").to_string();
    assert!(error.contains("docker.sock"), "{error}");
    dockerd.run().await;
    engine.start(&wanted).await.expect("starts again");
    engine.ready(wanted.service, LIMIT).await.expect("serves");
    let exit = engine.stop(wanted.service, LIMIT).await.expect("stops");
    assert_eq!(exit.how, Ended::Code(0));
    nothing_is_left(&dockerd, &folder).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_volume_is_as_the_image_has_it_and_an_old_one_stays_as_it_is() {
    let (dockerd, folder) = (Dockerd::start().await, Sandbox::new());
    let engine = dockerd.engine(folder.path());
    let mut wanted = scripted(folder.path(), 1, "touch /srv/mine && sleep 1000");
    let container = wanted.container.as_mut().expect("a container");
    container.volume_path = "/srv".to_owned();
    container.spec.user = Some(USER.to_string());
    let (first, mine) = (wanted.folder.join("first"), wanted.folder.join("mine"));
    engine.start(&wanted).await.expect("starts");
    until("it writes as its own user", || mine.exists()).await;
    let found = std::fs::metadata(&wanted.folder).expect("there");
    assert_eq!((found.uid(), found.gid(), found.mode() & 0o777), (USER, USER, 0o700));
    assert_eq!(std::fs::read(&first).expect("there"), b"of the image");
    engine.kill(wanted.service).await.expect("kills");

    std::fs::remove_file(&first).expect("there");
    std::fs::remove_file(&mine).expect("there");
    put(&wanted.folder.join("kept"), "of the user");
    engine.start(&wanted).await.expect("starts again");
    until("it writes again", || mine.exists()).await;
    assert!(!first.exists(), "the volume was not new");
    engine.kill(wanted.service).await.expect("kills");
    nothing_is_left(&dockerd, &folder).await;
    assert_eq!(dockerd.docker(&["volume", "ls", "--quiet"]), "", "of Docker's own");
    assert!(wanted.folder.join("kept").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_container_reads_its_secrets_as_its_own_user() {
    let (dockerd, folder) = (Dockerd::start().await, Sandbox::new());
    let engine = dockerd.engine(folder.path());
    let script = "cat /run/secrets/db /etc/tls/key > /data/new; stat -c '%u %g %a' /etc/tls/key >> /data/new; \
                  echo x >> /run/secrets/db || echo kept >> /data/new; mv /data/new /data/seen; sleep 1000";
    let mut wanted = scripted(folder.path(), 1, script);
    wanted.container.as_mut().expect("a container").spec.user = Some(USER.to_string());
    std::os::unix::fs::chown(&wanted.folder, Some(USER), Some(USER)).expect("root");
    put(&wanted.folder.join("old"), "so that it is no new volume");
    wanted.secrets = vec![
        secret("/run/secrets/db", b"hunter2\n", None, 0o444),
        secret("/etc/tls/key", b"a key\n", Some(USER), 0o400),
    ];
    engine.start(&wanted).await.expect("starts");
    let seen = wanted.folder.join("seen");
    until("it read them", || seen.exists()).await;
    let expected = format!("hunter2\na key\n{USER} {USER} 400\nkept\n");
    assert_eq!(std::fs::read_to_string(&seen).expect("there"), expected);
    engine.kill(wanted.service).await.expect("kills");
    nothing_is_left(&dockerd, &folder).await;
}

/// Gives a service so long from its first instruction on.
struct Brief(Guard, Duration);

#[async_trait::async_trait]
impl LaunchGate for Brief {
    async fn admit(&self, launch: &Launch, group: ProcessGroup) -> Result<(), String> {
        let deadline = now() + self.1;
        let protected = Protected { group, epoch: launch.epoch, freeze_at: deadline, deadline };
        self.0.protect(protected).await.map_err(|error| error.to_string())
    }
}

/// As if Docker had hung with the word to start it until long after the lease.
#[tokio::test(flavor = "multi_thread")]
async fn a_container_that_starts_after_its_deadline_never_runs() {
    let (dockerd, folder) = (Dockerd::start().await, Sandbox::new());
    let client = ClientConfig::new(exe(), folder.path().join("guard"), Incarnation(1));
    let client = ClientConfig { frozen_limit: Duration::ZERO, ..client };
    let (guard, link) = Guard::connect_or_spawn(client).await.expect("a guard");
    let mut links = JoinSet::new();
    links.spawn(link.run(CancellationToken::new()));
    let gate: Arc<dyn LaunchGate> = Arc::new(Brief(guard.clone(), Duration::from_secs(15)));
    let config = dockerd.config(folder.path());
    let engine = ProcessEngine::open(config, Arc::new(SystemClock), Some(gate)).expect("opens");
    let wanted = scripted(folder.path(), 1, BEAT);
    let instance = engine.start(&wanted).await.expect("starts");
    let pid = dockerd.pid_of(wanted.service).expect("runs");
    // Nobody is left to remove anything, and Docker itself hangs when the lease ends.
    drop(engine);
    let hung = dockerd.child.as_ref().expect("runs").id();
    signal(hung, Signal::STOP);
    until("the guard kills it", || state_of(pid).is_none() && state_of(instance.pid).is_none())
        .await;
    signal(hung, Signal::CONT);
    // An agent's death leaves it to another parent.
    reap(instance.pid);
    let before = beats(&wanted);
    assert!(before > 0, "it ran before");

    let id = dockerd.docker(&["ps", "--all", "--quiet"]);
    let mut late = dockerd.command(&["start", id.trim()]).spawn().expect("docker runs");
    let has_come = |group: Cgroup| group.pids().is_ok_and(|pids| !pids.is_empty());
    until("it comes late", || groups(&folder).into_iter().any(has_come)).await;
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert_eq!(beats(&wanted), before, "it ran after its deadline");
    let engine = dockerd.engine(folder.path());
    nothing_is_left(&dockerd, &folder).await;
    assert_eq!(beats(&wanted), before, "it ran when it was removed");
    assert!(!late.wait().expect("ends").success());
    assert!(engine.instances().await.is_empty());
}
