//! One-off containers and scheduled jobs, on nodes whose containers are fakes.

use std::time::Duration;

use flocker_agent::rpc::{self, AddedRequest};
use flocker_agent::state::runs::one_off::{MAX_SESSIONS, SCHEDULED, id_of};
use flocker_agent::volume::one_off::{Slot, exchange};
use flocker_base::sync::locked;
use flocker_base::{Name, StoreId, WallTime};
use flocker_gossip::control::Kind;
use flocker_gossip::map::Annotation;
use flocker_gossip::model::ServiceSpec;
use flocker_protocol::exchange::driver::{Remote as _, receive};
use flocker_protocol::exchange::{Answer, Operation, Piece, Place};
use flocker_records::lifecycle::schedule::{History, Version};
use tokio::sync::mpsc;
use tokio::time::sleep;

use crate::agent::wiring::testing::{TestCluster, TestNode, eventually};
use crate::api::{Destination, Duplex, ErrorCode, MoveRequest, Operations as _};

/// The service `app` has these keys.
async fn cluster(keys: &str) -> (TestCluster, ServiceSpec) {
    let cluster = TestCluster::with_containers(3).await;
    cluster.up(&format!("services: {{app: {{image: app, {keys}}}}}")).await;
    let service = cluster.nodes[0].service("app");
    (cluster, service)
}

fn away(cluster: &TestCluster, service: &ServiceSpec, from: &TestNode) -> MoveRequest {
    let to = cluster.nodes.iter().find(|node| node.cx.me != from.cx.me).unwrap();
    MoveRequest { service: service.name.clone(), to: Destination::Node(to.cx.name.clone()) }
}

#[tokio::test]
async fn a_run_ends_with_its_session_and_only_a_forced_move_interrupts_it() {
    let (cluster, service) = cluster("volumes: [/data]").await;
    let volume = service.volume_id().unwrap();
    let node = cluster.master_of(volume).await;
    let start = async || {
        let slot = Slot::for_command(&node.cx, &service, "run").await.unwrap();
        slot.start_attached(None, |_| {}).await.unwrap();
        slot
    };
    let (exits, slot) = (node.cx.engine.exits(), start().await);
    let abandoned = start().await.id;
    eventually("it is stopped", async || (!node.engine.is_running(abandoned)).then_some(())).await;
    let request = away(&cluster, &service, node);
    let refusal = node.api.move_service(request.clone(), mpsc::channel(1).0).await.unwrap_err();
    assert!(refusal.message.contains("'flocker run' of app") && node.engine.is_running(slot.id));

    node.write(volume, "file", "written");
    node.api.force_move(request, mpsc::channel(1).0).await.unwrap();
    assert!(slot.exit_code(exits).await.unwrap_err().message.contains("was stopped"));
    assert_eq!(slot.commit().await.unwrap_err().code, ErrorCode::Fenced);
    assert_eq!(cluster.master_of(volume).await.read(volume, "file"), "written");
    assert!(Slot::for_command(&node.cx, &service, "run").await.is_err());
}

#[tokio::test]
async fn a_job_that_is_due_runs_on_one_node_and_its_result_moves_with_it() {
    let (cluster, service) = cluster("x-flocker: {schedule: '0 0 29 2 *'}").await;
    let (volume, id) = (service.volume_id().unwrap(), id_of(service.id, SCHEDULED));
    let node = cluster.master_of(volume).await;
    let history = || History::of(&node.cx.map_view(), service.id);
    eventually("the schedule has begun", async || history().version).await;
    assert!(node.cx.engine.instances().await.is_empty());
    let overdue =
        serde_json::to_vec(&History { through: WallTime::default(), ..history() }).unwrap();
    let key = format!("schedule/{}/{}", service.id, node.cx.me);
    node.cx.map.edit_annotated(&[], &[Annotation::set(key, overdue)]).unwrap();

    eventually("it runs", async || node.engine.is_running(id).then_some(())).await;
    let knows = |node: &&TestNode| History::of(&node.cx.map_view(), service.id).runs.len() == 1;
    assert!(cluster.nodes.iter().filter(knows).count() >= 2, "it began before a quorum knew");
    let request = away(&cluster, &service, node);
    let moved = async || node.api.move_service(request.clone(), mpsc::channel(1).0).await.ok();
    assert!(moved().await.is_none());
    node.engine.exit(id, 3);
    eventually("it moves", moved).await;

    let status = cluster.master_of(volume).await.api.status().await.unwrap();
    assert!(status.attention.iter().any(|problem| problem.text == "job app failed: exit code 3"));
    assert_eq!(history().runs.len(), 1);
}

#[tokio::test]
async fn no_node_confirms_the_history_that_an_absent_node_has_of_a_removed_job() {
    let (cluster, service) = cluster("x-flocker: {schedule: '0 0 29 2 *'}").await;
    let (node, voter) = (&cluster.nodes[0], cluster.nodes[1].cx.me);
    let history = || History::of(&node.cx.map_view(), service.id);
    let version = Some(eventually("the schedule has begun", async || history().version).await);
    let key = format!("schedule/{}/{}", service.id, StoreId::from_bytes([9; 16]));
    let absent = Annotation::set(key, serde_json::to_vec(&history()).unwrap());
    node.cx.map.edit_annotated(&[], &[absent]).unwrap();
    let ask = async || {
        cluster.converge().await;
        let request = rpc::encode(&AddedRequest::JobVersion(service.id, version)).unwrap();
        let answer = node.cx.wire.call(voter, Kind::Agent, request, Duration::from_secs(9)).await;
        rpc::decode::<Version>(&answer.unwrap()).unwrap()
    };
    assert_eq!(ask().await, version);
    node.run("flocker service rm app --yes").await.unwrap();
    assert_eq!(ask().await, None);
}

#[tokio::test]
async fn a_change_of_layout_waits_for_a_run() {
    let (cluster, service) = cluster("volumes: [/data]").await;
    let node = cluster.master_of(service.volume_id().unwrap()).await;
    let slot = Slot::for_command(&node.cx, &service, "run").await.unwrap();
    slot.start_attached(None, |_| {}).await.unwrap();
    cluster.up("services: {app: {image: app, restart: always, volumes: [/data, /more]}}").await;
    sleep(Duration::from_secs(5)).await;
    assert!(node.engine.is_running(slot.id) && node.engine.is_running(service.id));
    node.engine.crash(service.id);
    sleep(Duration::from_secs(5)).await;
    assert!(node.engine.is_running(slot.id) && !node.engine.is_running(service.id));
    drop(slot);
    cluster.settle().await;
}

#[tokio::test]
async fn a_detached_run_keeps_its_volume_until_it_exits() {
    let (cluster, service) = cluster("volumes: [/data]").await;
    let node = cluster.master_of(service.volume_id().unwrap()).await;
    Slot::start_detached(&node.cx, &service, |_| {}).await.unwrap();
    // A restarted agent has no sessions.
    locked(&node.cx.services.runs.one_offs.0).clear();
    eventually("it is adopted", async || node.cx.services.runs.one_offs.on(service.volume_id()?))
        .await;
    let (id, request) = (id_of(service.id, MAX_SESSIONS + 1), away(&cluster, &service, node));
    let moved = async || node.api.move_service(request.clone(), mpsc::channel(1).0).await.ok();
    assert!(moved().await.is_none() && node.engine.is_running(id));
    node.engine.exit(id, 0);
    eventually("it moves", moved).await;
}

#[tokio::test]
async fn an_exchange_delays_a_move_and_writes_nothing_after_a_forced_one() {
    let (cluster, service) = cluster("volumes: [/data, /more]").await;
    cluster.settle().await;
    let volume = service.volume_id().unwrap();
    let node = cluster.master_of(volume).await;
    node.write(volume, "member", "old");
    let name = node.cx.map_view().volume(&volume).unwrap().spec.name.clone();
    let place = Place::Member { volume: name, member: Name::new("member").unwrap() };
    let (client, server) = tokio::io::duplex(4096);
    let mut client: Box<dyn Duplex> = Box::new(client);
    let serving = async {
        exchange::serve(&node.cx, &place, &mut (Box::new(server) as Box<dyn Duplex>)).await
    };
    let asking = async {
        receive(&mut client).await.unwrap();
        let Ok(Answer::Page(page)) = client.call(Operation::List).await else { panic!("no page") };
        let (path, entry) = page[0].clone();
        let request = away(&cluster, &service, node);
        let refusal = node.api.move_service(request.clone(), mpsc::channel(1).0).await.unwrap_err();
        assert!(refusal.message.contains("'flocker sync'"), "{refusal}");
        node.api.force_move(request, mpsc::channel(1).0).await.unwrap();
        let piece =
            Piece { path, entry, replaces: Some(entry.version), offset: 0, bytes: "new".into() };
        assert!(client.call(Operation::Write(piece)).await.is_err());
    };
    assert_eq!(tokio::join!(serving, asking).0.unwrap_err().code, ErrorCode::Busy);
    assert_eq!(cluster.master_of(volume).await.read(volume, "member"), "old");
}
