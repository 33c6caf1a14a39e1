//! Every kind of operation loses its client, and then its agent, at each of its steps.
//!
//! The agents share a process. So one "dies" by losing the operation's task and its network, and "restarts" by losing
//! only the task.

use std::future::pending;

use flocker_agent::state::operation_records::{self, Kind};
use flocker_protocol::backup::{BackupRequest, Enable, Restore, Selection};
use flocker_protocol::lifecycle::Verb;
use flocker_protocol::releases::Rollback;
use flocker_protocol::restore_points::PointRequest;
use flocker_protocol::session;
use flocker_releases_core::restore_points;
use flocker_restic::Key;
use tokio::io::AsyncWriteExt as _;

use super::*;
use crate::agent::wiring::testing::DUAL_STORAGE;
use crate::api::ProblemKind;

const PROJECT: &str = "my-shop";

macro_rules! cases {
    ($($test:ident: $kind:ident,)*) => {
        $(#[tokio::test]
        async fn $test() {
            interrupt_each_step(Kind::$kind).boxed_local().await;
        })*

        // A new kind does not compile until it has a case, or is listed as having no steps.
        const _: fn(Kind) = |kind| match kind {
            $(Kind::$kind)|* | Kind::StorageChange | Kind::Edit | Kind::Names | Kind::Unknown => {}
        };
    };
}

cases! {
    a_deployment_is_finished_or_has_no_effect: Deploy,
    a_down_is_finished_or_has_no_effect: Down,
    a_rollback_with_data_is_finished: Rollback,
    a_restore_is_finished: Restore,
    a_restore_point_is_finished_or_dropped: RestorePoint,
    a_takeover_is_undone_or_continued_by_its_command: TakeOver,
    a_start_is_finished: Start,
    a_stop_is_finished: Stop,
    a_restart_is_finished: Restart,
    an_upgrade_is_continued_by_its_command: Upgrade,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    ClientDies,
    AgentRestarts,
    AgentDiesAndReturns,
}

async fn interrupt_each_step(kind: Kind) {
    let mut steps = Vec::new();
    let case = Case::prepare(kind).boxed_local().await;
    tokio::select! {
        biased;
        () = case.until_step(|step| { steps.push(step); false }) => unreachable!(),
        () = case.run(kind, None).boxed_local() => case.until_finished().await,
    }
    drop(case);
    steps.dedup();
    assert!(!steps.is_empty());
    for step in &steps {
        for fault in [Fault::ClientDies, Fault::AgentRestarts, Fault::AgentDiesAndReturns] {
            println!("{fault:?} at '{step}'");
            let case = Case::prepare(kind).boxed_local().await;
            case.interrupt(step, fault).boxed_local().await;
            case.check(fault).boxed_local().await;
        }
    }
}

/// It records no steps, and the volume's master drives it. So that dies when it has stopped the service, or has
/// copied the files, and the client is gone by then.
#[tokio::test]
async fn a_storage_change_is_finished_by_its_master_or_the_next() {
    for dies_after in [None, Some("stop"), Some("copy")] {
        println!("the master dies after {dies_after:?}");
        let case = Case::prepare(Kind::StorageChange).boxed_local().await;
        let cluster = &case.world.cluster;
        let master = &cluster.nodes[1];
        let volume = master.volume("db-data").id;
        cluster.touch("db", "/data", "table");
        flocker_agent::service::progress::replicate(&master.cx, volume).await;
        let mut exits = master.cx.engine.exits();
        let fault = async {
            let Some(step) = dies_after else { return };
            while exits.recv().await.unwrap().volume != volume {}
            if step == "copy" {
                eventually("it is copied", async || master.cx.backend.outside_pool(volume)).await;
            }
            cluster.isolate(1).await;
            let next =
                async || cluster.nodes[0].cx.serves(volume).or(cluster.nodes[2].cx.serves(volume));
            eventually("it fails over", next).await;
            cluster.heal().await;
        };
        tokio::join!(case.run(Kind::Deploy, Some("release")).boxed_local(), fault);
        case.until_finished().await;
        assert!(cluster.master_of(volume).await.cx.backend.outside_pool(volume).is_some());
        assert_eq!(cluster.files("db", "/data"), ["table"]);
    }
}

/// The cases above call the agent directly. Here the API's server must outlast the connection too.
#[tokio::test]
async fn a_restore_point_outlives_the_connection_to_its_client() {
    let case = Case::prepare(Kind::RestorePoint).boxed_local().await;
    let cluster = &case.world.cluster;
    let client = async {
        let stream = cluster.nodes[0].client().transfer().await.unwrap();
        let mut tasks = JoinSet::new();
        let (link, _signals) = Link::over(stream, "the agent", &mut tasks);
        let create = PointRequest::Create { project: name(PROJECT), name: None };
        link.signaller()
            .send(Signal::Request(Box::new(Request::RestorePoint(create, Reply::default()))))
            .await;
        pending::<()>().await;
    };
    case.client(Some("snapshot"), client.boxed_local()).await;
    let points = || restore_points::all(&cluster.nodes[0].cx.map_view(), &name(PROJECT));
    assert_eq!(points(), []);
    assert!(eventually("it is taken", async || points().pop()).await.is_consistent());
    case.until_finished().await;
}

fn file(version: &str) -> String {
    let common = "image: db, deploy: {update_config: {monitor: 1s}}";
    format!(
        "x-flocker: {{placement: spread}}
services:
  db: {{{common}, environment: {{V: {version}}}, volumes: ['db_data:/data']}}
  web: {{{common}, environment: {{V: {version}}}, depends_on: [db]}}
volumes: {{db_data: }}"
    )
}

fn selection() -> Selection {
    Selection { volume: None, project: Some(name(PROJECT)) }
}

/// The first node drives the operation, and the second has the data.
struct Case {
    kind: Kind,
    world: World,
    began: BootTime,
}

impl Case {
    async fn prepare(kind: Kind) -> Self {
        let region = if kind == Kind::StorageChange { DUAL_STORAGE } else { "test" };
        let mut world = World::on(TestCluster::in_regions(&[region; 3]).await);
        world.cluster.stop_task("backups");
        if kind == Kind::TakeOver {
            world.run_compose(1);
        } else {
            let cluster = &mut world.cluster;
            cluster.try_up_as(PROJECT, &file("old"), |_| {}).await.unwrap();
            cluster.settle().await;
            let master = cluster.running("db").await.0.cx.me;
            let position = cluster.nodes.iter().position(|node| node.cx.me == master).unwrap();
            cluster.nodes.swap(1, position);
        }
        let case = Self { kind, began: world.cluster.nodes[0].cx.now(), world };
        let cluster = &case.world.cluster;
        if kind == Kind::Restore {
            let location = case.world.directory.path().display().to_string().try_into().ok();
            let key = Key::parse(b"a-recovery-key-only-for-tests").ok();
            let enable = BackupRequest::Enable(
                Enable { location, key, ..Enable::default() },
                Reply::default(),
            );
            for request in [enable, BackupRequest::Create(selection(), Reply::default())] {
                case.transfer(Request::Backup(request), None).await;
            }
        }
        match kind {
            Kind::Start => case.run(Kind::Stop, None).boxed_local().await,
            Kind::Rollback | Kind::Restore => {
                case.run(Kind::Deploy, None).boxed_local().await;
                cluster.settle().await;
                cluster.touch("db", "/data", "migrated");
            }
            _ => {}
        }
        case
    }

    async fn interrupt(&self, at: &str, fault: Fault) {
        if fault == Fault::ClientDies {
            return self.run(self.kind, Some(at)).boxed_local().await;
        }
        let mut running = self.run(self.kind, None).boxed_local();
        tokio::select! {
            biased;
            () = self.until_step(|step| step == at) => {}
            () = &mut running => panic!("the step was not reached"),
        }
        let cluster = &self.world.cluster;
        cluster.converge().await;
        let report = cluster.nodes[1].api.status_report().await.unwrap();
        assert!(report.status.operations.iter().any(|shown| shown.step == at), "{report:?}");
        assert!(!report.operation_records[0].interrupted);
        if fault == Fault::AgentDiesAndReturns {
            cluster.isolate(0).await;
        }
    }

    async fn check(&self, fault: Fault) {
        let cluster = &self.world.cluster;
        let command = match self.kind {
            Kind::Upgrade => Some("flocker upgrade"),
            Kind::TakeOver if fault != Fault::ClientDies => {
                Some("flocker deploy -p my-shop --take-over")
            }
            _ => None,
        };
        self.until_status_advises(command).await;
        cluster.heal().await;
        self.until_status_advises(command).await;
        if self.kind == Kind::TakeOver {
            assert!(command.is_some() || self.world.is_empty());
            assert_eq!(locked(&self.world.dockers[1]).containers[0]["State"], "running");
        }
        let is_dropped = fault != Fault::ClientDies
            && match self.kind {
                Kind::Deploy | Kind::Down => self.versions() == ["old"; 2],
                kind => kind == Kind::RestorePoint,
            };
        if is_dropped || matches!(self.kind, Kind::TakeOver | Kind::Upgrade) {
            self.run(self.kind, None).boxed_local().await;
        }
        self.until_finished().await;
    }

    /// Without a command, it waits until status has no operation.
    async fn until_status_advises(&self, command: Option<&str>) {
        let mut records = Vec::new();
        for _ in 0..60 {
            let report = self.world.cluster.nodes[1].api.status_report().await.unwrap();
            let problem =
                report.problems.iter().find(|one| one.kind == ProblemKind::OperationInterrupted);
            if problem.and_then(|problem| problem.entry.command.as_deref()) == command
                && report.operation_records.len() == usize::from(command.is_some())
            {
                return;
            }
            records = operation_records::all(&self.world.cluster.nodes[1].cx.map_view());
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        panic!("expected {command:?}, but found {records:?}");
    }

    async fn until_finished(&self) {
        self.until_status_advises(None).await;
        let cluster = &self.world.cluster;
        if matches!(self.kind, Kind::Stop | Kind::Down) {
            for node in &cluster.nodes {
                let is_idle = async || node.cx.engine.instances().await.is_empty().then_some(());
                eventually("nothing runs", is_idle).await;
            }
        } else {
            cluster.settle().await;
        }
        let view = cluster.nodes[0].cx.map_view();
        let versions = self.versions();
        match self.kind {
            Kind::Down => {
                assert!(versions.is_empty() && view.volume_named(&name("db-data")).is_none());
            }
            Kind::Deploy | Kind::TakeOver | Kind::StorageChange => assert_eq!(versions, ["new"; 2]),
            _ => assert_eq!(versions, ["old"; 2]),
        }
        match self.kind {
            Kind::Rollback | Kind::Restore => {
                assert_eq!(self.world.read("db-data", "migrated").await, None);
            }
            Kind::TakeOver => assert!(self.world.read("db-data", "last").await.is_some()),
            Kind::RestorePoint => {
                assert_eq!(restore_points::all(&view, &name(PROJECT)).len(), 1);
            }
            Kind::Restart => {
                for service in ["db", "web"] {
                    assert!(cluster.running(service).await.1.started > self.began, "{service}");
                }
            }
            _ => {}
        }
    }

    fn versions(&self) -> Vec<String> {
        let view = self.world.cluster.nodes[0].cx.map_view();
        view.services().map(|listed| listed.spec.environment["V"].clone()).collect()
    }

    /// Shows each recorded step to `is_reached`, until that accepts one.
    async fn until_step(&self, mut is_reached: impl FnMut(String) -> bool) {
        let mut map = self.world.cluster.nodes[0].cx.map.watch();
        let reached = map.wait_for(|view| {
            let all = operation_records::all(view).into_iter();
            all.filter_map(|stored| stored.record.step).any(&mut is_reached)
        });
        reached.await.map(drop).unwrap();
    }

    /// Runs a client until it dies at a step, if it is to.
    async fn client(&self, dies_at: Option<&str>, client: impl Future<Output = ()>) {
        tokio::select! {
            biased;
            () = self.until_step(|step| Some(step.as_str()) == dies_at) => {}
            () = client => assert_eq!(dies_at, None, "the step was not reached"),
        }
    }

    /// Does what the operation's command does. If the client lives, the agent's work is part of this future.
    async fn run(&self, kind: Kind, dies_at: Option<&str>) {
        let project = name(PROJECT);
        let lifecycle = |verb| {
            Request::Lifecycle(
                Lifecycle { project: name(PROJECT), verb, services: Vec::new(), timeout_ms: None },
                Reply::default(),
            )
        };
        let request = match kind {
            Kind::Deploy | Kind::Down => return self.call(kind, dies_at).await,
            Kind::Upgrade => return self.upgrade(dies_at).await,
            Kind::Start => lifecycle(Verb::Start),
            Kind::Stop => lifecycle(Verb::Stop),
            Kind::Restart => lifecycle(Verb::Restart),
            Kind::RestorePoint => Request::RestorePoint(
                PointRequest::Create { project, name: None },
                Reply::default(),
            ),
            Kind::Rollback => Request::Rollback(
                Rollback { project, to: None, point: None, data: true, is_plan: false },
                Reply::default(),
            ),
            Kind::Restore => Request::Backup(BackupRequest::Restore(
                Restore { selection: selection(), may_replace: true, ..Restore::default() },
                Reply::default(),
            )),
            Kind::TakeOver => Request::TakeOver {
                request: self.new_release(),
                directory: "/srv/app".to_owned(),
                options: TakeoverOptions { may_stop: true, ..TakeoverOptions::default() },
                local: BTreeSet::new(),
                ready_within_ms: 60_000,
                reply: Reply::default(),
            },
            other => panic!("{other:?} has no command"),
        };
        self.transfer(request, dies_at).await;
    }

    fn new_release(&self) -> ProjectRequest {
        let mut file = file("new");
        if self.kind == Kind::StorageChange {
            file = file.replace("{db_data: }", "{db_data: {x-flocker: {storage: dir}}}");
        }
        write(&self.world.path("My_Shop/compose.yaml"), &file);
        let loaded =
            loader::load(&Options { directory: self.world.path("My_Shop"), ..Options::default() });
        let Ok((Loaded::Project(project, _), _)) = loaded else { panic!("{loaded:?}") };
        ProjectRequest::new(*project)
    }

    async fn call(&self, kind: Kind, dies_at: Option<&str>) {
        let node = &self.world.cluster.nodes[0];
        let client = node.client().on_behalf_of("ada@laptop");
        let down = DownRequest { project: name(PROJECT), volumes: true, purge: false };
        let calling = async {
            match (kind, dies_at) {
                (Kind::Down, None) => drop(node.api.down(down).await.unwrap()),
                (Kind::Down, Some(_)) => drop(client.down(&down).await),
                (_, None) => drop(node.api.deploy_project(self.new_release()).await.unwrap()),
                (_, Some(_)) => drop(client.deploy_project(&self.new_release()).await),
            }
        };
        self.client(dies_at, calling.boxed_local()).await;
        if dies_at.is_some() {
            assert_eq!(operation_records::all(&node.cx.map_view())[0].record.by, "ada@laptop");
            self.world.cluster.converge().await;
        }
    }

    async fn transfer(&self, request: Request, dies_at: Option<&str>) {
        let (near, far) = tokio::io::duplex(1 << 16);
        let client = async {
            let mut tasks = JoinSet::new();
            let (link, mut signals) = Link::over(near, "the agent", &mut tasks);
            link.signaller().send(Signal::Request(Box::new(request))).await;
            let machine = Machine::of_client(std::future::ready(None).boxed(), Grant::default());
            let mut serving = machine.serve(link).then(|_| pending::<()>()).boxed_local();
            loop {
                tokio::select! {
                    () = &mut serving => {}
                    signal = signals.recv() => if let Signal::Done(outcome) = signal.unwrap() {
                        outcome.unwrap();
                        break;
                    }
                }
            }
        };
        let agent =
            self.world.cluster.nodes[0].api.transfer(Box::new(far), CancellationToken::new());
        tokio::join!(self.client(dies_at, client.boxed_local()), agent);
    }

    /// Its client dies without closing the connection, as on a laptop that is suspended.
    async fn upgrade(&self, dies_at: Option<&str>) {
        let (mut near, far) = tokio::io::duplex(1 << 16);
        session::Request::Upgrade { node: Some(name("node-3")), reply: Reply::default() }
            .send(&mut near)
            .await
            .unwrap();
        if dies_at.is_none() {
            near.write_all(&[session::UPGRADE_HEARTBEAT, session::UPGRADE_ENDED]).await.unwrap();
            near.shutdown().await.unwrap();
        }
        self.world.cluster.nodes[0].api.session(Box::new(far)).await;
    }
}
