//! Each route with each role, for the token's own project and for another.

use std::collections::BTreeSet;

use flocker_api::server::OPENAPI;

use super::*;

/// Who may make a call.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Who {
    /// Every token. It shows a scoped one only its projects.
    Anyone,
    /// Every token, for a project in its scope.
    Reader,
    /// A token that is not limited to projects.
    Unscoped,
    /// A deploy token for a project in its scope, and an admin token.
    Deployer,
    /// Every deploy token, because the call names no project. `streams` tests the requests in those.
    AnyDeployer,
    Admin,
    Nobody,
}

use Who::{Admin, AnyDeployer, Anyone, Deployer, Nobody, Reader, Unscoped};

/// In paths and bodies, `P`, `S` and `V` stand for a project, its service and its volume. No accepted call may
/// destroy what a later one needs.
fn calls() -> Vec<(&'static str, Value, Who)> {
    let to = json!({"node": "node-1"});
    let plan = |project| ProjectRequest {
        plan: true,
        ..TestCluster::load(project, "services: {a: {image: app}}")
    };
    let mut deployment = json!(plan("shop"));
    deployment["project"]["name"] = json!("P");
    deployment["project"]["endpoints"] = json!({});
    let none = Value::Null;
    let mut all = vec![
        ("GET /v1/projects/P/history", none.clone(), Deployer),
        ("POST /v1/forecasts", json!({"service": "S", "to": to}), Reader),
        ("POST /v1/projects", deployment, Deployer),
        ("POST /v1/bundles", json!({"find": "0".repeat(64)}), AnyDeployer),
        ("POST /v1/services", json!({"show": {"service": "S"}}), Deployer),
        ("POST /v1/services", json!({"start": {"service": "S"}}), Deployer),
        ("POST /v1/services", json!({"stats": {"services": []}}), AnyDeployer),
        ("POST /v1/revisions", json!("S"), Deployer),
        ("POST /v1/rollbacks", json!({"service": "S"}), Deployer),
        ("POST /v1/secrets", json!("list"), AnyDeployer),
        ("POST /v1/secrets", json!({"remove": {"name": "other-key"}}), Admin),
        ("POST /v1/secrets", json!({"set": {"name": "flocker-api.admin.x", "value": ""}}), Admin),
        ("POST /v1/maintenance", json!({"off": {"project": "P"}}), Deployer),
        (
            "POST /v1/routes",
            json!({"add": {"route": "http://P.example.org", "service": "S", "replace": false}}),
            Deployer,
        ),
        ("POST /v1/routes", json!({"remove": {"route": "http://P.example.org"}}), Deployer),
        ("POST /v1/moves", json!({"service": "S", "to": to}), Deployer),
        ("POST /v1/moves/forced", json!({"service": "S", "to": to}), Deployer),
        ("POST /v1/volumes", json!({"snapshot": {"volume": "V"}}), Deployer),
        ("POST /v1/volumes", json!({"branches": {"volume": null}}), Admin),
        (
            "POST /v1/volumes",
            json!({"mount": {"volume": "V", "snapshot": "a", "at": "/mnt"}}),
            Nobody,
        ),
        (
            "POST /v1/volumes/edits",
            json!({"name-snapshot": {"volume": "V", "name": "a"}}),
            Deployer,
        ),
        ("POST /v1/files", json!({"volume": "V", "snapshot": "a", "path": "a"}), Deployer),
        ("POST /v1/exports", none.clone(), Nobody),
    ];
    let lists: [(Who, &[&str]); 4] = [
        (
            Anyone,
            &[
                "GET /v1/status",
                "GET /v1/cluster",
                "GET /v1/version",
                "GET /v1/openapi.json",
                "GET /v1/events",
                "GET /v1/services",
                "GET /v1/volumes",
                "GET /v1/nodes",
                "GET /v1/projects",
                "GET /v1/backups",
                "GET /v1/local-data",
                "GET /v1/names",
            ],
        ),
        (
            Unscoped,
            &[
                "GET /v1/nodes/by/node-1",
                "GET /v1/recovery",
                "GET /v1/usage/nodes/node-1",
                "GET /v1/network",
            ],
        ),
        (AnyDeployer, &["POST /v1/attach", "POST /v1/sessions", "POST /v1/transfers"]),
        (
            Admin,
            &[
                "POST /v1/access",
                "GET /v1/audit",
                "GET /v1/tokens",
                "POST /v1/tokens",
                "POST /v1/tokens/revoke",
                "POST /v1/nodes/remove",
                "POST /v1/nodes/label",
                "POST /v1/placement",
                "POST /v1/deploy",
                "POST /v1/plan",
                "POST /v1/https",
                "POST /v1/https/account",
                "POST /v1/dns",
                "POST /v1/addresses",
                "POST /v1/notifications",
                "POST /v1/network",
                "POST /v1/network/trust",
                "POST /v1/replacements",
                "POST /v1/promotions",
                "POST /v1/promotions/empty",
                "POST /v1/map",
            ],
        ),
    ];
    for (who, calls) in lists {
        all.extend(calls.iter().map(|call| (*call, none.clone(), who)));
    }
    all.push(("GET /v1/usage/services/S", none.clone(), Reader));
    all.push(("DELETE /v1/services/S", none, Deployer));
    all.push(("POST /v1/projects/down", json!({"project": "P"}), Deployer));
    all
}

#[test]
fn the_table_has_every_route() {
    let description: Value = serde_json::from_str(OPENAPI).unwrap();
    let mut routes = BTreeSet::new();
    for (path, methods) in description["paths"].as_object().unwrap() {
        let path = path.replace("{name}/", "P/").replace("{name}", "S").replace("{node}", "node-1");
        routes.extend(
            methods
                .as_object()
                .unwrap()
                .keys()
                .map(|method| format!("{} {path}", method.to_uppercase())),
        );
    }
    assert_eq!(routes, calls().iter().map(|call| call.0.to_owned()).collect());
}

#[tokio::test]
async fn each_role_makes_only_its_calls_and_only_for_its_projects() {
    let world = World::start(1).await;
    let tokens = [
        (world.token("board").await, TokenRole::Read, false),
        (world.token("viewer --projects shop").await, TokenRole::Read, true),
        (world.ci.clone(), TokenRole::Deploy, true),
        (world.token("root --admin --expires 1d").await, TokenRole::Admin, false),
    ];
    for (call, body, who) in calls() {
        assert_eq!(
            world.node().call("flocker-api.admin.root.00", "GET /v1/status", &Value::Null).await.0,
            401
        );
        for [project, service, volume] in
            [["other", "other-db", "other-data"], ["shop", "shop-db", "shop-data"]]
        {
            let call =
                call.replace("/P", &format!("/{project}")).replace("/S", &format!("/{service}"));
            let body = body
                .to_string()
                .replace("\"P\"", &format!("\"{project}\""))
                .replace("/P.", &format!("/{project}."));
            let body = body
                .replace("\"S\"", &format!("\"{service}\""))
                .replace("\"V\"", &format!("\"{volume}\""));
            for (token, role, is_scoped) in &tokens {
                let is_in_scope = !is_scoped || project == "shop";
                let is_allowed = match who {
                    Anyone => true,
                    Reader => is_in_scope,
                    Unscoped => !is_scoped,
                    Deployer => *role >= TokenRole::Deploy && is_in_scope,
                    AnyDeployer => *role >= TokenRole::Deploy,
                    Admin => *role == TokenRole::Admin,
                    Nobody => false,
                };
                let before = world.definitions();
                let (status, reply) =
                    world.node().call(token, &call, &serde_json::from_str(&body).unwrap()).await;
                let case =
                    format!("{role}, scoped: {is_scoped}, {call} {body}: {status} {reply:.900}");
                let is_refused = reply.contains("\"not-permitted\"")
                    && !(status == 200 && call.starts_with("GET"));
                assert_eq!(!is_refused, is_allowed, "{case}");
                assert!(body == "null" || !reply.contains("invalid request"), "{case}");
                assert!(is_allowed || world.definitions() == before, "{case}");
                let shown = reply.replace("another", "").replace("other node", "");
                assert!(
                    !is_scoped || !is_allowed || call.ends_with("json") || !shown.contains("other"),
                    "{case}"
                );
            }
        }
    }
}
