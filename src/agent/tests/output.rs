//! Snapshots of what users read from a simulated cluster: plans, status, history and errors.
//!
//! Only what differs between runs is masked. Names, states, epochs, counts and published ports never are.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::sync::mpsc;

use crate::agent::testing::{TestCluster, TestNode, eventually, name};
use crate::api::{
    ApiError, Destination, DownRequest, MoveRequest, NodeOperations as _, NodeRemove,
    Operations as _, ProjectOutcome, ProjectReply, PromoteRequest, RollbackRequest, ServiceRequest,
    VolumeRequest,
};
use crate::engine::fake::NO_SUCH_PROGRAM;
use crate::style::Style;
use flocker_cli::render;

const PROJECT: &str = "shop";

const SHOP: &str = "
services:
  db:
    image: shop-db:1
    restart: always
    expose: [5432]
    volumes: ['data:/data']
  web:
    image: shop-web:1
    restart: always
    depends_on: [db]
    environment: {THEME: light}
    expose: [8000]
    x-flocker: {routes: ['http://shop.example.com']}
volumes:
  data:
    x-flocker: {replicas: 2, remote-replicas: 0}
";

/// Long enough for every node's reports to reach the others.
const REPORTING_TIME: Duration = Duration::from_secs(20);

#[tokio::test]
async fn the_plan_of_a_first_deployment() {
    let cluster = TestCluster::with_containers(3).await;
    let mut text = section("plan", &plan(&cluster, SHOP).await);
    text += &section("deployment", &deploy(&cluster, SHOP).await);
    cluster.settle().await;
    text += &section("plan of the same file", &plan(&cluster, SHOP).await);
    assert_output("deploy-first", &text);
}

#[tokio::test]
async fn the_plan_of_an_update_and_the_history() {
    let cluster = running_shop().await;
    let update = SHOP
        .replace("shop-web:1", "shop-web:2")
        .replace("THEME: light", "THEME: dark, CACHE: 'on'")
        .replace("'data:/data'", "'data:/data', 'archive:/archive'")
        + "  archive:\n";
    let mut text = section("plan", &plan(&cluster, &update).await);
    text += &section("deployment", &deploy(&cluster, &update).await);
    settle(&cluster).await;
    assert_output("deploy-update", &text);
    assert_output("history", &history(&cluster.nodes[0]).await);
}

#[tokio::test]
async fn the_status_of_an_empty_cluster() {
    let cluster = TestCluster::with_containers(1).await;
    tokio::time::sleep(REPORTING_TIME).await;
    assert_output("status-empty", &status(&cluster.nodes[0]).await);
}

#[tokio::test]
async fn the_status_of_a_healthy_cluster() {
    let cluster = running_shop().await;
    assert_output("status-healthy", &status(&cluster.nodes[0]).await);
}

#[tokio::test]
async fn the_status_with_a_node_down() {
    let cluster = running_shop().await;
    let node = &cluster.nodes[0];
    cluster.isolate(2).await;
    tokio::time::sleep(REPORTING_TIME).await;
    let mut text = section("status", &status(node).await);
    let moved = move_service(node, "db", Destination::Node(name("node-3"))).await;
    text += &section("move db to node-3", &moved);
    assert_output("status-node-down", &text);
}

#[tokio::test]
async fn the_status_after_a_failed_update() {
    let cluster = running_shop().await;
    let node = &cluster.nodes[0];
    let broken = SHOP.replace("shop-db:1", &format!("shop-db:2\n    command: [{NO_SUCH_PROGRAM}]"));
    let mut text = section("deployment", &deploy(&cluster, &broken).await);
    let waiting = ServiceRequest::Await { services: vec![name("db")], within_ms: 30_000 };
    let waited = node.api.service(waiting, mpsc::channel(1).0).await;
    text += &section("waiting for db", &refusal(node, waited));
    settle(&cluster).await;
    text += &section("status", &status(node).await);
    text += &section("history", &history(node).await);
    assert_output("status-failed-update", &text);
}

#[tokio::test]
async fn errors_for_unknown_names() {
    let cluster = running_shop().await;
    let node = &cluster.nodes[0];
    let api = &node.api;
    let progress = || mpsc::channel(1).0;
    let mut text = String::new();

    let shown = api.service(ServiceRequest::Show { service: name("wbe") }, progress()).await;
    text += &section("show the service wbe", &refusal(node, shown));
    let removed = api.remove_service(name("wbe")).await;
    text += &section("remove the service wbe", &refusal(node, removed));
    let shown = api.volume(VolumeRequest::Show { volume: name("date") }, progress()).await;
    text += &section("show the volume date", &refusal(node, shown));
    let promotion = PromoteRequest { volume: name("date"), node: None, gone: None };
    text += &section("promote the volume date", &refusal(node, api.promote(promotion).await));
    let shown = api.node("node-9".to_owned()).await;
    text += &section("show the node node-9", &refusal(node, shown));
    let listed = api.history(name("shpo")).await;
    text += &section("history of the project shpo", &refusal(node, listed));
    let removed =
        api.down(DownRequest { project: name("shpo"), volumes: false, purge: false }).await;
    text += &section("remove the project shpo", &refusal(node, removed));
    assert_output("errors-unknown-names", &text);
}

#[tokio::test]
async fn errors_for_impossible_requests() {
    let cluster = running_shop().await;
    let node = &cluster.nodes[0];
    let api = &node.api;
    let progress = || mpsc::channel(1).0;
    let mut text = String::new();

    for (service, to) in [
        ("wbe", Destination::Node(name("node-2"))),
        ("db", Destination::Node(name("node-9"))),
        ("db", Destination::Node(name("node-1"))),
        ("db", Destination::Region(name("mars"))),
        ("web", Destination::Node(name("node-2"))),
    ] {
        let title = format!("move {service} to {to}");
        text += &section(&title, &move_service(node, service, to).await);
    }
    let scaling = ServiceRequest::Scale { service: name("db"), instances: 2 };
    text += &section("scale db to 2", &refusal(node, api.service(scaling, progress()).await));
    let rollback = RollbackRequest { service: name("db"), to: Some(7), data: false };
    let rolled_back = api.rollback(rollback, progress()).await;
    text += &section("roll db back to revision 7", &refusal(node, rolled_back));
    let removal = VolumeRequest::Remove { volume: name("data"), keep_ms: 60_000, dry_run: false };
    text +=
        &section("remove the volume data", &refusal(node, api.volume(removal, progress()).await));
    let removed = api.remove_node(NodeRemove { node: "node-1".to_owned(), force: false }).await;
    text += &section("remove the node node-1", &refusal(node, removed));
    assert_output("errors-impossible-requests", &text);
}

#[test]
fn the_mask_keeps_what_does_not_vary() {
    assert_eq!(
        mask("Cluster 0a1b2c3d at 2027-01-04T12:00:00Z, data up to 1 min 5 s old (rtt 0 ms)"),
        "Cluster [id] at YYYY-MM-DDThh:mm:ssZ, data up to [duration] old (rtt [duration])\n"
    );
    assert_eq!(mask("  at 198.18.0.7:4523,  1.5 KiB"), "  at [address],  [size]\n");
    assert_eq!(mask("point-3-30c6, snapshot 2/17"), "point-3-[id], snapshot 2/[number]\n");
    let constant = "node-2  epoch 3, 2 services on tcp://:8080, exit code 127\n";
    assert_eq!(mask(constant), constant);
}

/// Three nodes that run [`SHOP`].
async fn running_shop() -> TestCluster {
    let cluster = TestCluster::with_containers(3).await;
    deploy(&cluster, SHOP).await;
    settle(&cluster).await;
    cluster
}

/// Waits until the services are up to date, and the first node knows that all replicas are.
async fn settle(cluster: &TestCluster) {
    cluster.settle().await;
    tokio::time::sleep(REPORTING_TIME).await;
    eventually("the replicas are current", async || {
        let status = cluster.nodes[0].api.status().await.ok()?;
        let mut replicas = status.volumes.iter().flat_map(|volume| &volume.replicas);
        replicas.all(|replica| replica.lag_ms.unwrap_or(0) == 0).then_some(())
    })
    .await;
}

async fn plan(cluster: &TestCluster, file: &str) -> String {
    let reply = cluster.try_up_as(PROJECT, file, |request| request.plan = true).await;
    outcome(&reply.expect("plans"))
}

async fn deploy(cluster: &TestCluster, file: &str) -> String {
    outcome(&cluster.try_up_as(PROJECT, file, |_| {}).await.expect("deploys"))
}

fn outcome(reply: &ProjectReply) -> String {
    let (mut text, warnings) = match &reply.outcome {
        ProjectOutcome::Planned(plan) => (render::plan(plan, &Style::default()), &plan.warnings),
        ProjectOutcome::Deployed(changes) => (render::changes(changes), &changes.warnings),
        ProjectOutcome::Fetching(images) => panic!("still fetching {images:?}"),
    };
    text.extend(reply.notes.iter().map(|note| format!("note: {note}\n")));
    text.extend(warnings.iter().map(|warning| format!("warning: {warning}\n")));
    text
}

async fn status(node: &TestNode) -> String {
    let mut report = node.api.status_report().await.expect("a status");
    // The agent lists services by id, which is random among those of one deployment.
    report.status.services.sort_by(|first, second| first.name.cmp(&second.name));
    without_padding(&render::status_with(&report, "", &Style::default()))
}

async fn history(node: &TestNode) -> String {
    let history = node.api.history(name(PROJECT)).await.expect("a history");
    render::history::history(&history, &Style::default())
}

async fn move_service(node: &TestNode, service: &str, to: Destination) -> String {
    let request = MoveRequest { service: name(service), to };
    refusal(node, node.api.move_service(request, mpsc::channel(1).0).await)
}

/// An error as the API's server sends it.
fn refusal<T>(node: &TestNode, result: Result<T, ApiError>) -> String {
    let Err(error) = result else { return "accepted\n".to_owned() };
    let ApiError { code, message, hint } = node.api.describe(error);
    format!("{code:?} (exit code {}): {message}\nhint: {hint}\n", code.exit_code())
}

fn section(title: &str, text: &str) -> String {
    format!("# {title}\n{text}\n")
}

fn assert_output(name: &str, text: &str) {
    insta::with_settings!({prepend_module_to_snapshot => false, omit_expression => true}, {
        insta::assert_snapshot!(name, mask(text));
    });
}

/// Leaves two spaces between columns, because their widths depend on values that are masked.
fn without_padding(text: &str) -> String {
    let mut result = String::new();
    for line in text.lines() {
        let content = line.trim_start();
        let cells = content.split("  ").map(str::trim).filter(|cell| !cell.is_empty());
        result += &line[..line.len() - content.len()];
        result += &cells.collect::<Vec<_>>().join("  ");
        result += "\n";
    }
    result
}

/// Replaces ids, times, durations, sizes, node addresses, snapshot numbers and the version.
fn mask(text: &str) -> String {
    let mut result = String::new();
    for line in text.lines() {
        let mut words = line.trim_end().split(' ').peekable();
        let mut masked: Vec<String> = Vec::new();
        while let Some(word) = words.next() {
            let value = bare(word);
            let unit = words.peek().copied().filter(|_| value.parse::<f64>().is_ok());
            if let Some(unit) = unit
                && let Some(placeholder) = quantity(bare(unit))
            {
                words.next();
                let whole = format!("{word} {unit}");
                masked.push(whole.replace(&format!("{value} {}", bare(unit)), placeholder));
            } else if let Some(placeholder) = placeholder(value) {
                masked.push(word.replace(value, placeholder));
            } else if let Some((name, _)) = value.rsplit_once('-')
                && name.starts_with("point-")
            {
                // A restore point's name ends in four random digits.
                masked.push(word.replace(value, &format!("{name}-[id]")));
            } else if let Some((epoch, _)) = value.split_once('/')
                && masked.last().is_some_and(|previous| previous == "snapshot")
            {
                masked.push(word.replace(value, &format!("{epoch}/[number]")));
            } else {
                masked.push(word.to_owned());
            }
        }
        // A duration of a minute or more has two units.
        result += &masked.join(" ").replace("[duration] [duration]", "[duration]");
        result += "\n";
    }
    result
}

/// A word without the punctuation around it.
fn bare(word: &str) -> &str {
    word.trim_matches(|character: char| !character.is_alphanumeric())
}

/// The placeholder for a number with this unit.
fn quantity(unit: &str) -> Option<&'static str> {
    match unit {
        "ms" | "s" | "min" | "h" => Some("[duration]"),
        "B" | "KiB" | "MiB" | "GiB" | "TiB" => Some("[size]"),
        _ => None,
    }
}

fn placeholder(word: &str) -> Option<&'static str> {
    if word == env!("CARGO_PKG_VERSION") {
        Some("[version]")
    } else if humantime::parse_rfc3339(word).is_ok() {
        // As wide as a time, so that tables stay aligned.
        Some("YYYY-MM-DDThh:mm:ssZ")
    } else if word.parse::<SocketAddr>().is_ok() {
        Some("[address]")
    } else if word.len() >= 8 && word.chars().all(|character| character.is_ascii_hexdigit()) {
        Some("[id]")
    } else {
        None
    }
}
