//! What is said when, how it is worded, and its delivery to a receiver on loopback.

use std::sync::atomic::AtomicU16;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::Result;
use flocker_agent::context::Context;
use flocker_agent::diagnosis::examination::Diagnosis;
use flocker_agent::diagnosis::status::causes::group;
use flocker_base::sync::locked;
use flocker_base::{ClusterId, WallTime};
use flocker_documents::finding::{Finding, Kind};
use flocker_gossip::map::Annotation;
use flocker_gossip::membership::Liveness;
use flocker_notifications::address::Address;
use flocker_notifications::message::Message;
use flocker_notifications::sender::Sender;
use flocker_notifications::{MAX_RECEIVERS, failures, handle, receivers};
use http::{HeaderMap, StatusCode, Uri};
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use serde_json::Value;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

mod incidents;

use crate::agent::wiring::testing::{Profile, TestCluster, name};
use crate::api::{ApiError, NotifyRequest, ReceiverKind, ReceiverList};
use crate::manifest::SecretValue;

fn crash() -> Finding {
    Finding::critical(
        Kind::ServiceDown.of_service(&name("db")),
        "service db is not running".to_owned(),
    )
}

fn diagnosis(findings: Vec<Finding>) -> Diagnosis {
    Diagnosis { problems: group(findings), ..Diagnosis::default() }
}

#[test]
fn a_log_line_stays_text_and_a_message_stays_short() {
    let text = format!("<!channel> *a* & \"}}\r\nClick: x\u{1b}\u{202e}{}", "é".repeat(9000));
    let mut findings = vec![
        Finding::warning(Kind::Unknown.of_cluster(), text.clone())
            .caused_by([crash().id]);
        50
    ];
    findings.push(Finding::warning(crash().id, text.clone()).command(text));
    let message = Message::firing(&group(findings)[0], None);
    let request = |kind| request_to("https://a.test", kind, &message);
    let [slack, webhook] = [ReceiverKind::Slack, ReceiverKind::Webhook]
        .map(|kind| request(kind).body().parse::<Value>().unwrap());
    assert!(
        slack["text"]
            .as_str()
            .unwrap()
            .starts_with("Warning: &lt;!channel&gt; *a* &amp; \"}  Click: x  é")
    );
    assert_eq!(slack["mrkdwn"], false);
    assert!(webhook["text"].as_str().unwrap().starts_with("<!channel> *a* & \"}  Click"));
    let ntfy = request(ReceiverKind::Ntfy);
    assert_eq!((ntfy.headers().len(), ntfy.body().lines().count()), (3, 8));
    assert!(ntfy.body().len() <= 4096);
    let discord =
        request_to(DISCORD, ReceiverKind::Webhook, &message).body().parse::<Value>().unwrap();
    assert!(discord["content"].as_str().unwrap().len() <= 2000);
}

const DISCORD: &str = "https://discord.com/api/webhooks/1/token";

/// Only words the request.
fn request_to(url: &str, kind: ReceiverKind, message: &Message) -> http::Request<String> {
    let address = Address::parse(url.as_bytes()).unwrap();
    message
        .request(kind, &address, ClusterId::from_bytes([1; 16]), &name("n1"), WallTime::default())
        .unwrap()
}

fn warning(text: &str) -> Message {
    Message::firing(&group(vec![Finding::warning(crash().id, text.to_owned())])[0], None)
}

#[test]
fn a_message_mentions_nobody() {
    let message = warning("``` @everyone");
    let discord =
        request_to(DISCORD, ReceiverKind::Webhook, &message).body().parse::<Value>().unwrap();
    assert_eq!(discord["content"].as_str().unwrap().matches("```").count(), 2);
    assert_eq!(discord["allowed_mentions"].to_string(), r#"{"parse":[]}"#);
    let slack = request_to(&format!("{DISCORD}/slack"), ReceiverKind::Slack, &message).into_body();
    assert!(!slack.contains("@everyone") && slack.contains("(n1)"), "{slack}");
}

#[test]
fn the_address_decides_the_default_type() {
    for (url, kind) in [
        ("https://hc-ping.com/id", ReceiverKind::Heartbeat),
        ("https://checks.test/ping/id", ReceiverKind::Heartbeat),
        ("https://kuma.test/api/push/id?status=up", ReceiverKind::Heartbeat),
        ("https://hc-ping.com/id/fail", ReceiverKind::Webhook),
        (&format!("{DISCORD}/slack"), ReceiverKind::Slack),
    ] {
        assert_eq!(Address::parse(url.as_bytes()).unwrap().usual_kind(), kind, "{url}");
    }
}

/// A receiver that keeps its requests.
struct Mock {
    requests: Arc<Mutex<Vec<String>>>,
    status: Arc<AtomicU16>,
    _server: JoinSet<()>,
}

async fn add_receiver(cx: &Context, called: &str, url: &str) -> Result<ReceiverList, ApiError> {
    handle(
        cx,
        NotifyRequest::Add { name: name(called), kind: None, url: SecretValue::new(url.into()) },
    )
    .await
}

async fn mock(cluster: &TestCluster) -> Mock {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://me:p%40ss@{}/hidden?a=b", listener.local_addr().unwrap());
    let (requests, status) = (Arc::new(Mutex::new(Vec::new())), Arc::new(AtomicU16::new(200)));
    let (kept, answer, mut server) = (Arc::clone(&requests), Arc::clone(&status), JoinSet::new());
    let router: axum::Router = axum::Router::new().fallback(
        move |uri: Uri, headers: HeaderMap, body: String| async move {
            locked(&kept).push(format!("{uri} {:?} {body}", headers["authorization"]));
            StatusCode::from_u16(answer.load(SeqCst)).unwrap()
        },
    );
    server.spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let service = TowerToHyperService::new(router.clone());
            drop(
                hyper::server::conn::http1::Builder::new()
                    .serve_connection(TokioIo::new(stream), service)
                    .await,
            );
        }
    });
    add_receiver(&cluster.nodes[0].cx, "ops", &url).await.unwrap();
    cluster.converge().await;
    Mock { requests, status, _server: server }
}

/// Lets a node watch a failed service in steps of ten minutes.
async fn watch(cluster: &TestCluster, node: usize, steps: u32) {
    let cx = &cluster.nodes[node].cx;
    let mut sender = Sender::new(cx, receivers(&cx.map_view()).remove(0));
    for step in 0..steps {
        sender.step(cx.now() + Duration::from_secs(600) * step, &diagnosis(vec![crash()])).await;
    }
    cluster.converge().await;
}

#[tokio::test]
async fn the_next_node_repeats_a_failed_message_and_none_repeats_a_delivered_one() {
    let cluster = TestCluster::in_real_time(&["test"; 3], Profile::Passive).await;
    let (mock, cx) = (mock(&cluster).await, &cluster.nodes[2].cx);
    let turn = || receivers(&cx.map_view())[0].sender(cx);
    for (node, status, warnings) in [(0, 500, 0), (1, 302, 1), (2, 204, 0), (0, 200, 0)] {
        assert_eq!(turn(), cluster.nodes[node].cx.name);
        mock.status.store(status, SeqCst);
        watch(&cluster, node, 2).await;
        assert_eq!(failures(&cx.map_view()).len(), warnings);
        assert!(!format!("{:?}", handle(cx, NotifyRequest::List).await).contains("hidden"));
    }
    let requests = locked(&mock.requests).clone();
    assert_eq!(requests.len(), 3);
    assert!(requests[2].starts_with("/hidden?a=b \"Basic bWU6cEBzcw==\" {"), "{requests:?}");
    cluster.set_liveness(0, Liveness::Suspected);
    assert_eq!(turn(), name("node-2"));
    handle(cx, NotifyRequest::Remove { name: name("ops") }).await.unwrap();
    assert_eq!(cx.map_view().annotations("notify/".to_owned()).count(), 0);
}

#[tokio::test]
async fn a_node_with_a_full_disk_sends_once() {
    let cluster = TestCluster::in_real_time(&["test"], Profile::Passive).await;
    let mock = mock(&cluster).await;
    cluster.nodes[0].fill_disk();
    watch(&cluster, 0, 5).await;
    assert_eq!(locked(&mock.requests).len(), 1);
}

#[tokio::test]
async fn a_bad_address_is_refused_without_being_shown_and_changes_nothing() {
    let cluster = TestCluster::without_controllers(1).await;
    let cx = &cluster.nodes[0].cx;
    for number in 0..MAX_RECEIVERS {
        add_receiver(cx, &format!("r{number}"), "https://[::1]?hidden").await.unwrap();
    }
    let root = cx.map.root();
    for (url, cause) in [
        ("", "must begin"),
        ("ftp://localhost/hidden", "must begin"),
        ("http://localhost/hidden\r\nX: y", "control character"),
        ("http://:80/hidden", "not valid"),
        ("http://a..b/hidden", "its host"),
        ("http://localhost:99999/hidden", "port"),
        ("http://localhost:0/hidden", "port"),
        ("http://me:%hidden@localhost", "%25"),
        (&format!("http://localhost/{}", "hidden".repeat(400)), "2048"),
        ("http://localhost/hidden", "at most 16"),
    ] {
        let error = add_receiver(cx, "ops", url).await.unwrap_err();
        assert!(
            error.message.contains(cause) && !error.message.contains("hidden"),
            "{url}: {error}"
        );
    }
    add_receiver(cx, "r0", "https://[::1]?hidden").await.unwrap();
    assert_eq!(cx.map.root(), root);
}

#[tokio::test]
async fn a_failure_outlasts_its_message_until_the_receiver_can_be_reached() {
    let cluster = TestCluster::in_real_time(&["test"], Profile::Passive).await;
    let (cx, socket) = (&cluster.nodes[0].cx, tokio::net::TcpSocket::new_v4().unwrap());
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    add_receiver(cx, "ops", &format!("http://{}", socket.local_addr().unwrap())).await.unwrap();
    watch(&cluster, 0, 3).await;
    let mut sender = Sender::new(cx, receivers(&cx.map_view()).remove(0));
    sender.step(cx.now() + Duration::from_secs(600), &Diagnosis::default()).await;
    assert_eq!(failures(&cx.map_view()).len(), 1);
    let _listener = socket.listen(1).unwrap();
    sender.step(cx.now() + Duration::from_secs(1200), &Diagnosis::default()).await;
    assert_eq!(failures(&cx.map_view()).len(), 0);
}
