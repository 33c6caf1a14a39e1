//! Generates `openapi.json` from the API's types. With `FLOCKER_UPDATE=1` the test rewrites it.

use std::collections::BTreeSet;

use schemars::generate::SchemaSettings;
use schemars::{JsonSchema, SchemaGenerator};
use serde_json::{Value, json};

use super::super::OPENAPI;
use super::super::access::{Scope, required};
use crate::access::TokenRole;
use crate::*;

type Generate = fn(&mut SchemaGenerator) -> Value;

enum Reply {
    Json(Generate),
    /// A document on each line; the last is the outcome.
    Lines(Generate),
    Raw(&'static str),
    Upgrade(&'static str),
}

fn request<T: JsonSchema>(generator: &mut SchemaGenerator) -> Value {
    generator.subschema_for::<T>().into()
}

fn reply<T: JsonSchema + Schema>(generator: &mut SchemaGenerator) -> Value {
    let envelope = json!({"properties": {"schema": {"const": T::SCHEMA}}, "required": ["schema"]});
    json!({"allOf": [envelope, generator.subschema_for::<T>()]})
}

#[rustfmt::skip]
const CALLS: &[(&str, &str, &str, Option<Generate>, Reply)] = &[
    ("GET", "/v1/status", "The cluster as this node sees it", None, Reply::Json(reply::<StatusReport>)),
    ("GET", "/v1/cluster", "The id of the cluster", None, Reply::Json(reply::<ClusterStatus>)),
    ("GET", "/v1/version", "The version of the agent", None, Reply::Json(reply::<Version>)),
    ("GET", "/v1/openapi.json", "This description", None, Reply::Raw("application/json")),
    ("GET", "/v1/events", "The events that this node has seen", None, Reply::Json(reply::<EventList>)),
    ("GET", "/v1/services", "List services", None, Reply::Json(reply::<ServiceList>)),
    ("GET", "/v1/volumes", "List volumes", None, Reply::Json(reply::<VolumeList>)),
    ("GET", "/v1/nodes", "List nodes", None, Reply::Json(reply::<NodeList>)),
    ("GET", "/v1/nodes/by/{node}", "Show a node", None, Reply::Json(reply::<NodeDetails>)),
    ("GET", "/v1/usage/nodes/{node}", "A node's resource usage during the last day", None, Reply::Json(reply::<usage::UsageHistory>)),
    ("GET", "/v1/usage/services/{name}", "A service's resource usage during the last day", None, Reply::Json(reply::<usage::UsageHistory>)),
    ("GET", "/v1/recovery", "Plan the recovery from the loss of nodes", None, Reply::Json(reply::<RecoveryPlan>)),
    ("GET", "/v1/projects", "List Compose projects", None, Reply::Json(reply::<ProjectList>)),
    ("GET", "/v1/backups", "The state of the backups", None, Reply::Json(reply::<BackupStatus>)),
    ("GET", "/v1/local-data", "The containers with data outside their volumes", None, Reply::Json(reply::<LocalDataList>)),
    ("GET", "/v1/network", "The containers' addresses", None, Reply::Json(reply::<NetworkStatus>)),
    ("POST", "/v1/network/trust", "Trust a range of nodes' addresses, or take that back", Some(request::<TrustRequest>), Reply::Json(reply::<NetworkStatus>)),
    ("POST", "/v1/network", "Change the containers' address range", Some(request::<RangeRequest>), Reply::Json(reply::<NetworkStatus>)),
    ("POST", "/v1/replacements", "Replace a lost member of a database cluster", Some(request::<ReplaceRequest>), Reply::Json(reply::<Promoted>)),
    ("GET", "/v1/names", "What the names of each project stand for", None, Reply::Json(reply::<ClusterNames>)),
    ("POST", "/v1/forecasts", "Estimate a move", Some(request::<MoveRequest>), Reply::Json(reply::<MovePreview>)),
    ("POST", "/v1/access", "Manage the HTTPS listener and API tokens", Some(request::<access::AccessRequest>), Reply::Json(reply::<access::AccessStatus>)),
    ("GET", "/v1/audit", "The cluster's audit log", None, Reply::Json(reply::<access::AuditLog>)),
    ("GET", "/v1/tokens", "List join tokens", None, Reply::Json(reply::<TokenList>)),
    ("POST", "/v1/tokens", "Create a join token", Some(request::<TokenCreate>), Reply::Json(reply::<TokenCreated>)),
    ("POST", "/v1/tokens/revoke", "Revoke join tokens", Some(request::<TokenRevoke>), Reply::Json(reply::<TokensRevoked>)),
    ("POST", "/v1/nodes/remove", "Remove a node", Some(request::<NodeRemove>), Reply::Json(reply::<NodeRemoved>)),
    ("POST", "/v1/nodes/label", "Label a node", Some(request::<NodeLabel>), Reply::Json(reply::<NodeLabelled>)),
    ("POST", "/v1/placement", "Cordon, drain or rebalance", Some(request::<PlacementRequest>), Reply::Lines(reply::<PlacementEvent>)),
    ("POST", "/v1/projects", "Deploy or plan a Compose project", Some(request::<ProjectRequest>), Reply::Json(reply::<ReleaseReply>)),
    ("POST", "/v1/projects/down", "Remove a Compose project", Some(request::<DownRequest>), Reply::Json(reply::<DeployReply>)),
    ("GET", "/v1/projects/{name}/history", "List a project's releases and restore points", None, Reply::Json(reply::<ProjectHistory>)),
    ("POST", "/v1/bundles", "Upload a project's files", Some(request::<BundleRequest>), Reply::Json(reply::<BundleReply>)),
    ("POST", "/v1/deploy", "Deploy services outside a project", Some(request::<DeployRequest>), Reply::Json(reply::<DeployReply>)),
    ("POST", "/v1/plan", "Plan such a deployment", Some(request::<DeployRequest>), Reply::Json(reply::<PlanReply>)),
    ("POST", "/v1/services", "Show, stop, start or scale a service", Some(request::<ServiceRequest>), Reply::Lines(reply::<ServiceEvent>)),
    ("DELETE", "/v1/services/{name}", "Remove a service", None, Reply::Json(reply::<Removed>)),
    ("POST", "/v1/revisions", "List a service's revisions", Some(request::<Name>), Reply::Json(reply::<RevisionList>)),
    ("POST", "/v1/rollbacks", "Roll a service back", Some(request::<RollbackRequest>), Reply::Lines(reply::<ServiceEvent>)),
    ("POST", "/v1/attach", "Read a log or run a command", Some(request::<AttachRequest>), Reply::Upgrade(attach::PROTOCOL)),
    ("POST", "/v1/secrets", "List, set or remove secrets", Some(request::<SecretRequest>), Reply::Json(reply::<SecretReply>)),
    ("POST", "/v1/addresses", "Add or remove a floating address", Some(request::<AddressRequest>), Reply::Json(reply::<AddressList>)),
    ("POST", "/v1/notifications", "Manage the receivers of notifications", Some(request::<NotifyRequest>), Reply::Json(reply::<ReceiverList>)),
    ("POST", "/v1/https", "Manage automatic HTTPS", Some(request::<HttpsRequest>), Reply::Json(reply::<HttpsStatus>)),
    ("POST", "/v1/https/account", "Enable HTTPS with a DNS challenge or an account binding", Some(request::<https::HttpsAccount>), Reply::Json(reply::<HttpsStatus>)),
    ("POST", "/v1/dns", "Manage the names whose records follow health", Some(request::<dns::DnsRequest>), Reply::Json(reply::<dns::DnsStatus>)),
    ("POST", "/v1/maintenance", "Switch a project's maintenance page on or off", Some(request::<maintenance::MaintenanceRequest>), Reply::Json(reply::<maintenance::MaintenanceStatus>)),
    ("POST", "/v1/routes", "Add or remove a route", Some(request::<RouteRequest>), Reply::Json(reply::<RouteChanged>)),
    ("POST", "/v1/moves", "Move a service", Some(request::<MoveRequest>), Reply::Lines(reply::<MoveEvent>)),
    ("POST", "/v1/moves/forced", "Move a service, cutting unfinished work", Some(request::<MoveRequest>), Reply::Lines(reply::<MoveEvent>)),
    ("POST", "/v1/promotions", "Promote a replica", Some(request::<PromoteRequest>), Reply::Json(reply::<Promoted>)),
    ("POST", "/v1/promotions/empty", "Promote a replica, even on empty host paths", Some(request::<PromoteRequest>), Reply::Json(reply::<Promoted>)),
    ("POST", "/v1/map", "List and resolve conflicts", Some(request::<MapRequest>), Reply::Json(reply::<MapReply>)),
    ("POST", "/v1/volumes", "Manage volumes, snapshots and branches", Some(request::<VolumeRequest>), Reply::Lines(reply::<VolumeEvent>)),
    ("POST", "/v1/volumes/edits", "Name a snapshot, or change a member of a group", Some(request::<VolumeEdit>), Reply::Lines(reply::<VolumeEvent>)),
    ("POST", "/v1/files", "Read a file of a snapshot", Some(request::<FileRequest>), Reply::Raw("application/octet-stream")),
    ("POST", "/v1/exports", "Export a snapshot to a directory of the node", Some(request::<ExportRequest>), Reply::Lines(reply::<ExportEvent>)),
    ("POST", "/v1/transfers", "Import, export or take over files, for the flocker command", None, Reply::Upgrade(TRANSFER_PROTOCOL)),
    ("POST", "/v1/sessions", "Inspect, enter or run containers, for the flocker command", None, Reply::Upgrade(attach::PROTOCOL)),
];

fn operation(
    generator: &mut SchemaGenerator,
    (method, path, summary, body, response): &(&str, &str, &str, Option<Generate>, Reply),
) -> Value {
    let mut content = |kind: &str, schema: &Generate| json!({kind: {"schema": schema(generator)}});
    let (status, success) = match response {
        Reply::Json(it) => {
            ("200", json!({"description": "Success", "content": content("application/json", it)}))
        }
        Reply::Lines(it) => {
            let description = "A document on each line: progress, then success or failure";
            (
                "200",
                json!({"description": description, "content": content("application/x-ndjson", it)}),
            )
        }
        Reply::Raw(kind) => ("200", json!({"description": "Success", "content": {*kind: {}}})),
        Reply::Upgrade(protocol) => {
            ("101", json!({"description": format!("Upgraded to {protocol}")}))
        }
    };
    let error = content("application/json", &(reply::<ApiError> as Generate));
    let access = match required(method, path) {
        Some((TokenRole::Read, Scope::Projects)) => "Over TLS it needs any token.",
        Some((TokenRole::Read, _)) => "Over TLS it needs a token that is not limited to projects.",
        Some((TokenRole::Deploy, _)) => "Over TLS it needs a deploy or an admin token.",
        Some(_) => "Over TLS it needs an admin token.",
        None => "Only on the unix socket.",
    };
    let id = path.replace("/v1/", "_").replace(['/', '.'], "_").replace(['{', '}'], "");
    let mut operation = json!({
        "operationId": method.to_lowercase() + &id,
        "summary": summary,
        "description": access,
        "responses": {status: success, "default": {"description": "An error", "content": error}},
    });
    if let Some(body) = body {
        operation["requestBody"] =
            json!({"required": true, "content": content("application/json", body)});
    }
    if let Some(name) = path.split(['{', '}']).nth(1) {
        let schema = json!({"type": "string"});
        operation["parameters"] =
            json!([{"name": name, "in": "path", "required": true, "schema": schema}]);
    }
    let show_values = json!({"name": "show-values", "in": "query", "schema": {"type": "boolean"}});
    match (*method, *path) {
        ("POST", "/v1/projects") => {
            let directory =
                json!({"name": "directory", "in": "query", "schema": {"type": "string"}});
            let file = json!({"name": "file", "in": "query", "schema": {"type": "string"}});
            operation["parameters"] = json!([directory, file, show_values]);
        }
        ("POST", "/v1/plan" | "/v1/revisions" | "/v1/services" | "/v1/volumes") => {
            operation["parameters"] = json!([show_values]);
        }
        _ => {}
    }
    if *path == "/v1/events" {
        let query = serde_json::to_value(EventQuery::default()).expect("a query");
        let parameter = |name| json!({"name": name, "in": "query", "schema": {"type": "integer"}});
        operation["parameters"] =
            query.as_object().expect("fields").keys().map(parameter).collect();
    }
    operation
}

#[test]
fn the_description_is_that_of_the_types() {
    let settings = SchemaSettings::draft2020_12()
        .with(|it| it.definitions_path = "/components/schemas".into());
    let (mut generator, mut paths) = (settings.into_generator(), json!({}));
    for call in CALLS {
        paths[call.1][call.0.to_lowercase()] = operation(&mut generator, call);
    }
    let document = json!({
        "openapi": "3.1.0",
        "info": {"title": "Flocker", "version": env!("CARGO_PKG_VERSION")},
        "security": [{"token": []}],
        "paths": paths,
        "components": {
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
            "schemas": generator.take_definitions(true),
        },
    });
    let text = format!("{document:#}\n");
    if std::env::var_os("FLOCKER_UPDATE").is_some() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/openapi.json");
        flocker_base::durable::write_plain(path.as_ref(), text.as_bytes(), 0o644).expect("writes");
    }
    assert!(text == OPENAPI, "openapi.json is outdated: run this test with FLOCKER_UPDATE=1");
}

#[test]
fn every_route_is_described_and_has_a_role_unless_it_writes_to_the_node() {
    let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/src/server");
    let files = std::fs::read_dir(directory).expect("lists").map(|it| it.expect("an entry").path());
    let files = files.filter(|path| path.is_file()).chain([format!("{directory}.rs").into()]);
    let sources: Vec<_> = files.map(|path| std::fs::read_to_string(path).expect("reads")).collect();
    let routes = sources.iter().flat_map(|it| it.split(".route(\"").skip(1));
    let routes: BTreeSet<&str> = routes.filter_map(|it| it.split('"').next()).collect();
    assert_eq!(routes, CALLS.iter().map(|it| it.1).collect());
    let local = CALLS.iter().filter(|it| required(it.0, it.1).is_none());
    assert_eq!(local.map(|it| it.1).collect::<Vec<_>>(), ["/v1/exports"]);
}
