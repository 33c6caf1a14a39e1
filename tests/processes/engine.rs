//! The conformance suite on both engines, and what only real processes can show.

use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flocker::engine::beside::{Input, Output, Window};
use flocker::engine::fake::{FakeEngine, NEVER_READY, NO_SUCH_PROGRAM};
use flocker::engine::process::{ProcessConfig, ProcessEngine};
use flocker::engine::{
    Attached, Ended, Engine, EngineError, Hold, Instance, Launch, LaunchGate, LogQuery, Order,
    ProcessGroup, SecretFile,
};
use flocker_base::{Epoch, Name, ServiceId, SystemClock, VolumeId};
use rustix::process::Signal;
use zeroize::Zeroizing;

use crate::conformance::{self, Bench, order};
use crate::waiting::{LIMIT, Sandbox, exe, is_stopped, signal, state_of, until};

pub(crate) fn launch(folder: &Path, service: u8, command: &[&str]) -> Launch {
    Launch {
        service: service_id(service),
        name: Name::new(format!("service-{service}")).expect("name"),
        volume: VolumeId::from_bytes([service; 16]),
        epoch: Epoch::new(0, 7),
        command: command.iter().map(|c| (*c).to_owned()).collect(),
        environment: [("COLOUR".to_owned(), "blue".to_owned())].into(),
        folder: folder.to_owned(),
        host: IpAddr::from([127, 0, 0, 1]),
        health_path: None,
        stop_grace: Duration::from_secs(5),
        container: None,
        one_of: None,
        wanted_as: None,
        secrets: Vec::new(),
    }
}

fn service_id(service: u8) -> ServiceId {
    let pid = std::process::id().to_le_bytes();
    let mut bytes = [service; 16];
    bytes[..4].copy_from_slice(&pid);
    ServiceId::from_bytes(bytes)
}

pub(crate) fn config(folder: &Path) -> ProcessConfig {
    // A busy machine takes its time to stop what it is told to.
    let limit = LIMIT;
    ProcessConfig {
        freeze_limit: limit,
        ..ProcessConfig::new(folder.join("engine"), exe(), folder.join("guard"))
    }
}

fn open(folder: &Path) -> ProcessEngine {
    ProcessEngine::open(config(folder), Arc::new(SystemClock), None).expect("opens")
}

struct OnProcesses {
    folder: Sandbox,
    engine: ProcessEngine,
}

impl Bench for OnProcesses {
    fn engine(&self) -> &dyn Engine {
        &self.engine
    }
    fn serving(&self, service: u8) -> Launch {
        let volume = self.folder.path().join(format!("volume-{service}"));
        std::fs::create_dir_all(&volume).expect("folder");
        let exe = exe();
        let command = [exe.to_str().expect("text"), "tally"];
        Launch { health_path: Some("/healthz".to_owned()), ..launch(&volume, service, &command) }
    }
    fn silent(&self, service: u8) -> Launch {
        launch(self.folder.path(), service, &["sleep", "1000"])
    }
    fn broken(&self, service: u8) -> Launch {
        launch(self.folder.path(), service, &[NO_SUCH_PROGRAM])
    }
    fn crash(&self, instance: &Instance) {
        signal(instance.pid, Signal::KILL);
    }
    fn runs(&self, instance: &Instance) -> bool {
        state_of(instance.pid).is_some_and(|s| s != b'T')
    }
}

struct OnFake {
    engine: FakeEngine,
}

impl Bench for OnFake {
    fn engine(&self) -> &dyn Engine {
        &self.engine
    }
    fn serving(&self, service: u8) -> Launch {
        launch(Path::new("/v"), service, &["serve"])
    }
    fn silent(&self, service: u8) -> Launch {
        launch(Path::new("/v"), service, &[NEVER_READY])
    }
    fn broken(&self, service: u8) -> Launch {
        launch(Path::new("/v"), service, &[NO_SUCH_PROGRAM])
    }
    fn crash(&self, instance: &Instance) {
        self.engine.crash(instance.service);
    }
    fn runs(&self, instance: &Instance) -> bool {
        self.engine.is_running(instance.service)
    }
}

#[tokio::test]
async fn the_fake_conforms() {
    conformance::run(&OnFake { engine: FakeEngine::new(Arc::new(SystemClock)) }).await;
}

#[tokio::test]
async fn the_process_engine_conforms() {
    let folder = Sandbox::new();
    let engine = open(folder.path());
    conformance::run(&OnProcesses { folder, engine }).await;
}

#[tokio::test]
async fn a_service_sees_its_own_environment_and_not_the_agents() {
    let folder = Sandbox::new();
    let engine = open(folder.path());
    let script =
        "env > env.new; readlink /proc/self/fd/0 >> env.new; mv env.new env; exec sleep 1000";
    let mut wanted = launch(folder.path(), 1, &["sh", "-c", script]);
    wanted.environment.insert("FLOCKER_EPOCH".to_owned(), "forged".to_owned());
    let instance = engine.start(&wanted).await.expect("starts");
    until("it wrote its environment", || folder.path().join("env").exists()).await;
    let seen = std::fs::read_to_string(folder.path().join("env")).expect("reads");
    let (service, port) = (wanted.service.to_string(), instance.address.port().to_string());
    for (name, value) in [
        ("HOST", "127.0.0.1"),
        ("PORT", &port),
        ("FLOCKER_SERVICE", &service),
        ("FLOCKER_VOLUME", folder.path().to_str().expect("text")),
        ("FLOCKER_EPOCH", "7"),
        ("COLOUR", "blue"),
    ] {
        assert!(seen.lines().any(|l| l == format!("{name}={value}")), "{name} in {seen}");
    }
    assert!(!seen.contains("CARGO"), "{seen}");
    assert!(seen.ends_with("/dev/null\n"), "{seen}");
    engine.kill(wanted.service).await.expect("kills");
}

#[tokio::test]
async fn secrets_are_files_that_end_with_their_service() {
    let folder = Sandbox::new();
    let engine = open(folder.path());
    let script = "stat -c %a \"$FLOCKER_SECRETS/db\" > seen.new; cat \"$FLOCKER_SECRETS/db\" >> seen.new; \
                  echo \"$FLOCKER_SECRETS\" > where; mv seen.new seen; exec sleep 1000";
    let value = Zeroizing::new(b"hunter2\0\xff".to_vec());
    let file = SecretFile { target: "db".to_owned(), value, uid: None, gid: None, mode: 0o400 };
    let mut wanted = launch(folder.path(), 1, &["sh", "-c", script]);
    wanted.secrets = vec![file];
    let seen = || std::fs::read(folder.path().join("seen"));
    engine.start(&wanted).await.expect("starts");
    until("it read its secret", || seen().is_ok()).await;
    assert_eq!(seen().expect("there"), b"400\nhunter2\0\xff");
    let place = std::fs::read_to_string(folder.path().join("where")).expect("there");
    let place = Path::new(place.trim());
    let records = folder.path().join("engine/instances");
    for entry in std::fs::read_dir(records).expect("records") {
        let record = std::fs::read(entry.expect("an entry").path()).expect("a record");
        assert!(!record.windows(7).any(|part| part == b"hunter2"), "it was written down");
    }
    // The next agent leaves it alone, and takes it away at the end.
    drop(engine);
    let engine = open(folder.path());
    assert!(place.join("db").exists());
    std::fs::create_dir(place.with_file_name("left")).expect("as if of one that is gone");
    engine.kill(wanted.service).await.expect("kills");
    assert!(!place.exists());
    drop(engine);
    let engine = open(folder.path());
    assert!(!place.with_file_name("left").exists());
    // One that can't be started leaves none.
    wanted.command = vec![NO_SUCH_PROGRAM.to_owned()];
    engine.start(&wanted).await.expect_err("refused");
    assert!(!place.exists());
    drop(std::fs::remove_dir(place.parent().expect("its engine's")));
}

#[tokio::test]
async fn every_process_of_the_group_is_frozen_and_killed_and_strays_too() {
    let folder = Sandbox::new();
    let engine = open(folder.path());
    let script = "sleep 1000 & echo $! > a; setsid sleep 1000 & echo $! > b; mv b c; wait";
    let wanted = launch(folder.path(), 1, &["sh", "-c", script]);
    let instance = engine.start(&wanted).await.expect("starts");
    let read = |name: &str| -> Option<u32> {
        std::fs::read_to_string(folder.path().join(name)).ok()?.trim().parse().ok()
    };
    until("its children run", || read("a").is_some() && read("c").is_some()).await;
    let (child, stray) = (read("a").expect("pid"), read("c").expect("pid"));
    until("the stray left the group", || {
        let stat = flocker::engine::group::Stat::read(stray).expect("runs");
        stat.group == stray
    })
    .await;
    engine.freeze(wanted.service, Hold::Lease).expect("freezes");
    assert!(is_stopped(instance.pid) && is_stopped(child));
    engine.kill(wanted.service).await.expect("kills");
    for pid in [instance.pid, child] {
        assert_eq!(state_of(pid), None, "nothing is left when kill returns");
    }
    until("the stray is gone", || state_of(stray).is_none()).await;
}

#[tokio::test]
async fn one_that_ignores_sigterm_is_killed_after_the_grace() {
    let folder = Sandbox::new();
    let engine = open(folder.path());
    let script = "trap '' TERM; touch trapped; while :; do sleep 1000; done";
    let wanted = launch(folder.path(), 1, &["sh", "-c", script]);
    engine.start(&wanted).await.expect("starts");
    until("it ignores SIGTERM", || folder.path().join("trapped").exists()).await;
    let exit = engine.stop(wanted.service, Duration::from_millis(100)).await.expect("ends");
    assert_eq!((exit.how, exit.asked), (Ended::Signal(9), true));
}

#[tokio::test]
async fn a_service_outlives_its_agent_and_is_adopted() {
    let folder = Sandbox::new();
    let first = open(folder.path());
    let wanted = launch(folder.path(), 1, &["sleep", "1000"]);
    let held = launch(folder.path(), 2, &["sleep", "1000"]);
    let instance = first.start(&wanted).await.expect("starts");
    first.start(&held).await.expect("starts");
    first.freeze(held.service, Hold::Lease).expect("freezes");
    drop(first);
    assert!(state_of(instance.pid).is_some(), "it runs on without an engine");
    let second = open(folder.path());
    let adopted = second.instances().await;
    assert_eq!(adopted.len(), 2);
    let found = adopted.iter().find(|i| i.service == wanted.service).expect("adopted");
    assert!(
        found.to_resume.is_some(),
        "nobody knows whether the agent before was about to stop it"
    );
    assert_eq!(*found, Instance { to_resume: found.to_resume, ..instance });
    assert!(adopted.iter().any(|i| i.service == held.service && i.frozen));
    second.thaw(held.service, Hold::Lease).expect("thaws");
    let again = second.start(&wanted).await;
    assert!(matches!(again, Err(EngineError::AlreadyRuns { .. })), "{again:?}");
    let exit = second.stop(wanted.service, LIMIT).await.expect("stops");
    assert!(exit.asked);
    second.kill(held.service).await.expect("kills");
    drop(second);
    assert!(open(folder.path()).instances().await.is_empty(), "no record is left");
}

#[tokio::test]
async fn the_next_agent_knows_which_services_have_been_ready() {
    let folder = Sandbox::new();
    let first = open(folder.path());
    let served = launch(folder.path(), 1, &[exe().to_str().expect("text"), "tally"]);
    let starting = launch(folder.path(), 2, &["sleep", "1000"]);
    first.start(&starting).await.expect("starts");
    first.start(&served).await.expect("starts");
    first.ready(served.service, LIMIT).await.expect("it is ready");
    let marker = format!("instances/{}.ready", served.service);
    let marker = config(folder.path()).state_dir.join(marker);
    until("the marker is written", || marker.exists()).await;
    drop(first);
    let second = open(folder.path());
    assert_eq!([&served, &starting].map(|it| second.has_been_ready(it.service)), [true, false]);
    for service in [served.service, starting.service] {
        second.kill(service).await.expect("kills");
    }
}

#[tokio::test]
async fn a_record_whose_pid_was_used_again_touches_nothing() {
    let folder = Sandbox::new();
    let first = open(folder.path());
    let wanted = launch(folder.path(), 1, &["sleep", "1000"]);
    first.start(&wanted).await.expect("starts");
    let records = config(folder.path()).state_dir.join("instances");
    let file = std::fs::read_dir(&records).expect("lists").next().expect("one").expect("entry");
    let (_, content) =
        flocker_base::durable::read(&file.path(), 1, 1 << 20).expect("reads").expect("is there");
    first.kill(wanted.service).await.expect("kills");
    let mut stranger = std::process::Command::new("sleep").arg("1000").spawn().expect("runs");
    let mut record: serde_json::Value = serde_json::from_slice(&content).expect("json");
    record["pid"] = stranger.id().into();
    let content = serde_json::to_vec(&record).expect("json");
    flocker_base::durable::write(&file.path(), 1, &content).expect("writes");
    let second = open(folder.path());
    assert!(second.instances().await.is_empty());
    assert!(!file.path().exists(), "the record is gone");
    assert!(stranger.try_wait().expect("asks").is_none(), "the stranger runs on");
    stranger.kill().expect("kills");
    stranger.wait().expect("ends");
}

struct Refuses;

#[async_trait::async_trait]
impl LaunchGate for Refuses {
    async fn admit(&self, launch: &Launch, group: ProcessGroup) -> Result<(), String> {
        assert!(group.leader_stands(), "the group is there to be guarded");
        assert!(!launch.folder.join("ran").exists(), "and has run nothing");
        Err("no guard".to_owned())
    }
}

#[tokio::test]
async fn a_command_that_the_gate_refuses_never_runs() {
    let folder = Sandbox::new();
    let gate: Arc<dyn LaunchGate> = Arc::new(Refuses);
    let engine = ProcessEngine::open(config(folder.path()), Arc::new(SystemClock), Some(gate))
        .expect("opens");
    let wanted = launch(folder.path(), 1, &["touch", "ran"]);
    let error = engine.start(&wanted).await.expect_err("refused").to_string();
    assert!(error.contains("no guard"), "{error}");
    assert!(!folder.path().join("ran").exists());
    let records = config(folder.path()).state_dir.join("instances");
    assert_eq!(std::fs::read_dir(records).expect("lists").count(), 0);
}

/// A command's standard output and error, and how it ended.
pub(crate) async fn heard(attached: &mut Attached) -> (String, String, Option<Ended>) {
    let (mut out, mut err) = (Vec::new(), Vec::new());
    loop {
        match tokio::time::timeout(LIMIT, attached.output.recv()).await.expect("in time") {
            Some(Output::Out(bytes)) => out.extend(bytes),
            Some(Output::Err(bytes)) => err.extend(bytes),
            last => {
                let text = |bytes| String::from_utf8(bytes).expect("text");
                let ended = last.map(|it| match it {
                    Output::Ended(how) => how,
                    other => panic!("{other:?}"),
                });
                return (text(out), text(err), ended);
            }
        }
    }
}

#[tokio::test]
async fn a_command_beside_a_service_speaks_with_somebody() {
    let folder = Sandbox::new();
    let engine = open(folder.path());
    let wanted = launch(folder.path(), 1, &["sleep", "1000"]);
    engine.start(&wanted).await.expect("starts");
    let script = "echo $COLOUR $PWD >&2; cat /dev/stdin; exit 7";
    let mut attached =
        engine.attach(wanted.service, &order(&["sh", "-c", script])).await.expect("runs");
    let (much, input) = ("x".repeat(300_000), attached.input.clone());
    let saying = async {
        for piece in much.as_bytes().chunks(10_000) {
            let piece = Input::Bytes(Bytes::copy_from_slice(piece));
            input.send(piece).await.expect("it listens");
        }
        input.send(Input::End).await.expect("it listens");
    };
    let ((), (out, err, ended)) = tokio::join!(saying, heard(&mut attached));
    assert_eq!(err, format!("blue {}\n", folder.path().display()));
    assert!(out == much, "{} bytes came back", out.len());
    assert_eq!(ended, Some(Ended::Code(7)));
    engine.kill(wanted.service).await.expect("kills");
}

#[tokio::test]
async fn a_command_can_have_a_terminal() {
    let folder = Sandbox::new();
    let engine = open(folder.path());
    let wanted = launch(folder.path(), 1, &["sleep", "1000"]);
    engine.start(&wanted).await.expect("starts");
    let terminal = Some(Window { rows: 33, columns: 99 });
    let script = "stty size < /dev/tty; read line; echo got $line; stty size; kill -9 $$";
    let order = Order { terminal, ..order(&["sh", "-c", script]) };
    let mut attached = engine.attach(wanted.service, &order).await.expect("runs");
    let mut size = Vec::new();
    // A terminal may give a line in pieces.
    while !size.ends_with(b"\r\n") {
        let Some(Output::Out(piece)) = attached.output.recv().await else { panic!("{size:?}") };
        size.extend(piece);
    }
    assert_eq!(size, b"33 99\r\n");
    attached.input.send(Input::Window(Window { rows: 5, columns: 6 })).await.expect("listens");
    attached.input.send(Input::Bytes("hi\n".into())).await.expect("listens");
    let (out, err, ended) = heard(&mut attached).await;
    assert_eq!((out.as_str(), err.as_str()), ("hi\r\ngot hi\r\n5 6\r\n", ""));
    assert_eq!(ended, Some(Ended::Signal(9)));
    engine.kill(wanted.service).await.expect("kills");
}

#[tokio::test]
async fn a_command_ends_with_who_listens_and_with_its_service() {
    let folder = Sandbox::new();
    let engine = open(folder.path());
    let wanted = launch(folder.path(), 1, &["sleep", "1000"]);
    engine.start(&wanted).await.expect("starts");
    for kills_service in [false, true] {
        let command = order(&["sh", "-c", "echo $$; sleep 1000"]);
        let mut attached = engine.attach(wanted.service, &command).await.expect("runs");
        let Some(Output::Out(pid)) = attached.output.recv().await else { panic!("no pid") };
        let pid: u32 = std::str::from_utf8(&pid).expect("text").trim().parse().expect("a pid");
        if kills_service {
            engine.kill(wanted.service).await.expect("kills");
            assert_eq!(heard(&mut attached).await.2, Some(Ended::Signal(9)));
        }
        drop(attached);
        until("it is gone", || state_of(pid).is_none()).await;
    }
}

#[tokio::test]
async fn a_log_is_followed_over_its_rotation_and_a_restart() {
    let folder = Sandbox::new();
    let config = ProcessConfig { log_limit_bytes: 50_000, ..config(folder.path()) };
    let engine = ProcessEngine::open(config, Arc::new(SystemClock), None).expect("opens");
    let script = "i=0; while [ $i -lt 20000 ]; do i=$((i+1)); echo $i; done; exec sleep 1000";
    let wanted = launch(folder.path(), 1, &["sh", "-c", script]);
    let nothing = engine.logs(wanted.service, LogQuery::default()).await.recv().await;
    assert!(nothing.is_none(), "it never ran here");
    let query = LogQuery { follow: true, ..LogQuery::default() };
    let mut pieces = engine.logs(wanted.service, query).await;
    engine.start(&wanted).await.expect("starts");
    let mut all = Vec::new();
    while !all.ends_with(b"\n20000\n") {
        let piece = tokio::time::timeout(LIMIT, pieces.recv()).await.expect("in time");
        all.extend(piece.expect("it goes on").expect("reads"));
    }
    engine.kill(wanted.service).await.expect("kills");
    engine.start(&launch(folder.path(), 1, &["echo", "again"])).await.expect("starts");
    let piece = tokio::time::timeout(LIMIT, pieces.recv()).await.expect("in time");
    assert_eq!(piece.expect("it goes on").expect("reads"), "again\n");
    let query = LogQuery { tail: Some(2), ..LogQuery::default() };
    let (mut pieces, mut tail) = (engine.logs(wanted.service, query).await, Vec::new());
    while let Some(piece) = pieces.recv().await {
        tail.extend(piece.expect("reads"));
    }
    assert_eq!(tail, b"20000\nagain\n");
}

#[tokio::test]
async fn a_log_stays_small_while_its_service_writes() {
    let folder = Sandbox::new();
    let config = ProcessConfig { log_limit_bytes: 4096, ..config(folder.path()) };
    let engine = ProcessEngine::open(config, Arc::new(SystemClock), None).expect("opens");
    let wanted =
        launch(folder.path(), 1, &["sh", "-c", "while :; do echo line; sleep 0.001; done"]);
    engine.start(&wanted).await.expect("starts");
    let log = engine.log_path(wanted.service);
    let older = log.with_extension("log.1");
    until("it was rotated", || older.exists()).await;
    until("and goes on", || std::fs::metadata(&log).is_ok_and(|m| m.len() > 0)).await;
    engine.kill(wanted.service).await.expect("kills");
}
