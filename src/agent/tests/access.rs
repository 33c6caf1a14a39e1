//! API tokens against whole agents, through the HTTP server that checks them.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use flocker_api::access::{AccessRequest, AuditResult, TokenRole};
use flocker_api::client::{Client, Dialer};
use flocker_api::server::serve_with_tokens;
use flocker_api::{ApiError, ErrorCode, Operations as _, ProjectRequest};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;

use crate::agent::api::AgentOperations;
use crate::agent::api::access::listener::Access;
use crate::agent::wiring::testing::{TestCluster, TestNode, eventually, name};

mod admission;
mod audit;
mod previews;
mod routes;
mod streams;
mod subjects;
mod values;

/// An administrator has deployed it. No word with `other` in it may reach a token of `shop`.
const OTHER: &str = "
services:
  other-db:
    image: other-image
    container_name: central
    environment: {PASSWORD: other-password}
    volumes: ['other-data:/data']
    secrets: [other-key]
    ports: ['8081:80']
    x-flocker: {routes: ['http://other.example.com', 'http://*.other.example.net']}
volumes: {other-data: {name: other-data}}
secrets: {other-key: {external: true}}";

const SHOP: &str = "
services:
  db: {image: app, volumes: ['data:/data'], x-flocker: {routes: ['http://shop.example.com']}}
volumes: {data: }";

/// Connects to a node's listener, without TLS.
struct Connector(AgentOperations);

impl std::fmt::Debug for Connector {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.cx.name.fmt(f)
    }
}

#[async_trait::async_trait]
impl Dialer for Connector {
    async fn dial(&self) -> Result<UnixStream, ApiError> {
        let (near, far) = UnixStream::pair().unwrap();
        let (access, from) =
            (Access::new(&self.0, None).unwrap(), Ipv4Addr::new(192, 0, 2, 7).into());
        self.0.cx.tasks.spawn(serve_with_tokens(
            Box::new(far),
            from,
            access,
            Arc::new(self.0.clone()),
        ));
        Ok(near)
    }
}

impl TestNode {
    fn client_of(&self, token: &str) -> Client {
        let client = Client::new("listener".into(), Duration::from_secs(600));
        client.through(Arc::new(Connector(self.api.clone()))).with_token(token)
    }

    /// The status and the body of a call such as `GET /v1/status`.
    async fn call(&self, token: &str, call: &str, body: &Value) -> (u16, String) {
        let mut stream = Connector(self.api.clone()).dial().await.unwrap();
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let head = format!("Authorization: Bearer {token}\r\nContent-Length: {}", body.len());
        let request =
            format!("{call} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n{head}\r\n\r\n{body}");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = Vec::new();
        stream.read_to_end(&mut response).await.unwrap();
        let response = String::from_utf8_lossy(&response);
        (response[9..12].parse().unwrap(), response.split_once("\r\n\r\n").unwrap().1.to_owned())
    }
}

struct World {
    cluster: TestCluster,
    /// A deploy token for `shop` and `shop-pr-*`, which has deployed `shop`.
    ci: String,
}

impl World {
    async fn start(size: u8) -> Self {
        let cluster = TestCluster::with_containers(size).await;
        let secret = json!({"set": {"name": "other-key", "value": "b3RoZXI="}});
        cluster.nodes[0].api.secret(serde_json::from_value(secret).unwrap()).await.unwrap();
        cluster.try_up_as("other", OTHER, |_| {}).await.unwrap();
        let mut world = Self { cluster, ci: String::new() };
        world.ci =
            world.token("ci --role deploy --projects shop,shop-pr-* --grant image=app*").await;
        world.deploy(&TestCluster::load("shop", SHOP)).await.unwrap();
        world.cluster.settle().await;
        world
    }

    fn node(&self) -> &TestNode {
        &self.cluster.nodes[0]
    }

    async fn run(&self, words: &str) -> String {
        self.node().run(&format!("flocker {words}")).await.unwrap()
    }

    async fn token(&self, options: &str) -> String {
        self.run(&format!("api-token create {options}")).await.trim().to_owned()
    }

    fn client(&self) -> Client {
        self.node().client_of(&self.ci)
    }

    async fn deploy(&self, request: &ProjectRequest) -> Result<(), ApiError> {
        self.client().release_project(request).await?;
        self.cluster.converge().await;
        Ok(())
    }

    /// All that users have defined.
    fn definitions(&self) -> String {
        let view = self.node().cx.map_view();
        let services = json!(Vec::from_iter(view.services().map(|it| &it.spec)));
        let volumes = Vec::from_iter(view.volumes().map(|it| &it.spec));
        let routes = Vec::from_iter(view.routes().map(|it| &it.spec));
        let projects = Vec::from_iter(view.projects().map(|it| &it.spec));
        let secrets = Vec::from_iter(view.secrets().map(|it| (&it.spec.name, &it.spec.sealed)));
        format!("{services} {volumes:?} {routes:?} {projects:?} {secrets:?}")
    }
}

#[track_caller]
fn refusal<T>(result: Result<T, ApiError>) -> ApiError {
    let Err(error) = result else { panic!("it was allowed") };
    assert_eq!(error.code, ErrorCode::NotPermitted, "{error:?}");
    error
}

#[tokio::test]
async fn a_token_expires_on_every_node_and_status_warns_while_it_is_in_use() {
    let world = World::start(2).await;
    let token = world.token("board --expires 60s").await;
    let is_reported = async || {
        let problems = world.node().api.status_report().await.unwrap().problems;
        problems.iter().any(|problem| problem.kind == flocker_api::ProblemKind::TokenExpiring)
    };
    assert!(
        !is_reported().await
            && !world.run("api-token ls").await.lines().last().unwrap().contains("last used")
    );
    let client = world.cluster.nodes[1].client_of(&token);
    client.status().await.unwrap();
    world.cluster.converge().await;
    assert!(
        is_reported().await
            && world.run("api-token ls").await.lines().last().unwrap().contains("last used")
    );
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert!(refusal(client.status().await).message.contains("expired"));
}

#[tokio::test]
async fn a_new_token_inherits_no_grant_from_one_of_its_name() {
    let mut world = World::start(1).await;
    world.run("api-token revoke ci").await;
    refusal(world.client().status().await);
    world.ci = world.token("ci --role deploy --projects shop").await;
    let status = world.node().api.access(AccessRequest::Show).await.unwrap();
    assert_eq!((status.tokens[0].role, status.tokens[0].grants.len()), (TokenRole::Deploy, 0));
    // It keeps what the project has.
    world.deploy(&TestCluster::load("shop", SHOP)).await.unwrap();
    let error =
        refusal(world.deploy(&TestCluster::load("shop", &SHOP.replace("app", "app:2"))).await);
    assert!(error.message.ends_with("grant image=app:2"), "{error}");
}
