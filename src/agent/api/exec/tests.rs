//! A node's answers to its peers, with an engine that runs nothing.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use flocker_base::{BootTime, Epoch, ManualClock, VolumeId, WallTime};
use proptest::prelude::*;

use super::*;
use crate::agent::wiring::testing::{TestCluster, eventually};
use crate::api::{Operations as _, ServiceRequest};
use crate::engine::fake::{FakeEngine, Operation};
use crate::engine::{Hold, Launch};

const SERVICE: ServiceId = ServiceId::from_bytes([1; 16]);

async fn engine() -> FakeEngine {
    let clock = ManualClock::new(BootTime::ZERO, WallTime::from_millis(0));
    let engine = FakeEngine::new(Arc::new(clock));
    let launch = Launch {
        service: SERVICE,
        name: Name::new("tally").expect("a name"),
        volume: VolumeId::from_bytes([2; 16]),
        epoch: Epoch::new(0, 1),
        command: vec!["serve".to_owned()],
        environment: BTreeMap::new(),
        folder: "/v".into(),
        host: IpAddr::from(Ipv4Addr::LOCALHOST),
        health_path: None,
        stop_grace: Duration::ZERO,
        container: None,
        one_of: None,
        wanted_as: None,
        secrets: Vec::new(),
    };
    engine.start(&launch).await.expect("starts");
    engine
}

/// What the node answers to these bytes.
async fn answers(engine: &FakeEngine, request: &[u8]) -> Vec<Said> {
    let (mut here, there) = tokio::io::duplex(1 << 16);
    let asking = async {
        let sent = flocker_quic::frame::write_frame(&mut here, request).await;
        let mut words = Vec::new();
        while let Ok(Some(word)) = hear::<Said>(&mut here).await {
            words.push(word);
        }
        drop(sent);
        words
    };
    tokio::join!(serve(engine, None, there), asking).1
}

fn command(words: &[&str]) -> Vec<u8> {
    let command = words.iter().map(|word| (*word).to_owned()).collect();
    let to = AttachTo::Command(Order { command, terminal: None });
    serde_json::to_vec(&PeerRequest { service: SERVICE, instance: None, to })
        .expect("it has a form")
}

fn error(words: &[Said]) -> ApiError {
    let [Said::Failed(text)] = words else { panic!("{words:?}") };
    Said::error_of(text)
}

#[tokio::test(start_paused = true)]
async fn a_command_ends_with_its_code_and_a_refused_one_with_a_reason() {
    let engine = engine().await;
    assert_eq!(answers(&engine, &command(&["true"])).await, [Said::Ended(0)]);
    assert_eq!(answers(&engine, &command(&["false"])).await, [Said::Ended(1)]);
    let refused = error(&answers(&engine, &command(&["nonsense"])).await);
    assert!(refused.message.contains("cannot run 'nonsense'"), "{refused}");
    engine.freeze(SERVICE, Hold::Snapshot).expect("freezes");
    let request = command(&["true"]);
    let (thawed, ()) = tokio::join!(answers(&engine, &request), async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        engine.thaw(SERVICE, Hold::Snapshot).expect("thaws");
    });
    assert_eq!(thawed, [Said::Ended(0)], "a snapshot is waited for");
    engine.freeze(SERVICE, Hold::Lease).expect("freezes");
    assert_eq!(error(&answers(&engine, &command(&["true"])).await).code, ErrorCode::Fenced);
}

#[tokio::test]
async fn a_log_has_an_end() {
    let to = AttachTo::Log(LogQuery::default());
    let request =
        serde_json::to_vec(&PeerRequest { service: SERVICE, instance: None, to }).expect("a form");
    let engine = engine().await;
    assert_eq!(answers(&engine, &request).await, [Said::Ended(0)]);
}

#[tokio::test]
async fn the_log_of_a_crashed_instance_is_shown_while_none_runs() {
    const OUTPUT: &str = "a setting is missing\n";
    let cluster = TestCluster::with_containers(1).await;
    cluster.up("services: {app: {image: app, expose: [1]}}").await;
    let (node, instance) = cluster.running("app").await;
    node.engine.fail_next(Operation::Start, u32::MAX);
    node.engine.print(instance.service, OUTPUT);
    node.engine.exit(instance.service, 1);
    let spec = node.service("app");
    eventually("the crash is noticed", async || last_place(&node.cx, &spec).await.ok()).await;

    let (said, mut heard) = mpsc::channel(QUEUE);
    logs(&node.cx, spec, None, (LogQuery::default(), false), said).await.expect("a log");
    assert_eq!(heard.recv().await, Some(Said::Out(OUTPUT.into())));
}

#[tokio::test]
async fn the_log_of_an_update_that_was_rolled_back_comes_before_that_of_the_old_instance() {
    let file = |command, monitor| {
        format!(
            "services: {{app: {{image: app, command: [{command}], expose: [1], deploy: {{update_config: {{monitor: {monitor}}}}}}}}}"
        )
    };
    let cluster = TestCluster::with_containers(2).await;
    cluster.up(&file("v1", "0s")).await;
    let wait = async || {
        let services = vec![cluster.nodes[0].service("app").name];
        let request = ServiceRequest::Await { services, within_ms: 60_000 };
        cluster.nodes[0].api.service(request, mpsc::channel(1).0).await
    };
    wait().await.expect("it runs");
    let (host, old) = cluster.running("app").await;
    host.engine.print(old.service, "serving\n");
    cluster.up(&file("v2", "1h")).await;
    let new = eventually("a new instance is ready", async || {
        let state = flocker_base::sync::locked(&host.cx.services.stateless.state);
        state.own.iter().find(|(id, it)| **id != old.service && it.is_ready()).map(|(id, _)| *id)
    })
    .await;
    host.engine.print(new, "a setting is missing\n");
    host.engine.exit(new, 1);
    wait().await.expect_err("it is rolled back");
    let is_alone = async || (cluster.instances("app").await.len() == 1).then_some(());
    eventually("only the old instance is left", is_alone).await;
    cluster.converge().await;

    for node in &cluster.nodes {
        let (said, mut heard) = mpsc::channel(QUEUE);
        logs(&node.cx, node.service("app"), None, (LogQuery::default(), false), said)
            .await
            .expect("a log");
        let mut output = Vec::new();
        while let Some(word) = heard.recv().await {
            if let Said::Out(bytes) = word {
                output.extend(bytes);
            }
        }
        assert_eq!(output, b"a setting is missing\nserving\n");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn a_hostile_request_is_refused(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let refused = runtime.block_on(async { error(&answers(&engine().await, &bytes).await) });
        prop_assert_eq!(refused.code, ErrorCode::Usage);
    }
}
