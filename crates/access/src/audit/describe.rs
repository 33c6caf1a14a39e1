//! How a call appears in the audit log. Only fixed words and the values of listed fields get there, never a
//! variable, a command's arguments or a secret. A call that is not known to change nothing is recorded.

use flocker_base::Name;
use flocker_model::SecretName;
use flocker_protocol::backup::BackupRequest;
use flocker_protocol::control::{Change, NodeTask};
use flocker_protocol::exchange::Place;
use flocker_protocol::image::ImageTask;
use flocker_protocol::messages;
use flocker_protocol::restore_points::PointRequest;
use flocker_protocol::session::{self, Action};
use serde_json::Value;

use super::printable;
use crate::owners::Owners;

const MAX_ACTION_CHARS: usize = 200;

/// Each route with its words, and the variants of its request that change nothing. `*` stands for all.
const ROUTES: &[(&str, &str, &[&str])] = &[
    ("/v1/access", "api", &["show"]),
    ("/v1/addresses", "address", &[]),
    ("/v1/attach", "attach", &[]),
    // Uploaded files have no effect until they are deployed.
    ("/v1/bundles", "upload", &["*"]),
    ("/v1/deploy", "deploy", &[]),
    ("/v1/dns", "dns", &["list"]),
    ("/v1/exports", "volume export", &[]),
    ("/v1/files", "snapshot cat", &["*"]),
    ("/v1/forecasts", "move", &["*"]),
    ("/v1/https", "https", &["status"]),
    ("/v1/https/account", "https enable", &[]),
    ("/v1/maintenance", "maintenance", &["list"]),
    ("/v1/map", "conflict", &["conflicts", "quarantine", "pending"]),
    ("/v1/moves", "move", &[]),
    ("/v1/moves/forced", "move --force", &[]),
    ("/v1/network", "network range", &[]),
    ("/v1/network/trust", "network trust", &[]),
    ("/v1/nodes/label", "node label", &[]),
    ("/v1/nodes/remove", "node rm", &[]),
    ("/v1/notifications", "notify", &["list"]),
    ("/v1/placement", "placement", &["plan-upgrade"]),
    ("/v1/plan", "deploy", &["*"]),
    ("/v1/projects", "deploy", &[]),
    ("/v1/projects/down", "down", &[]),
    ("/v1/promotions", "volume promote", &[]),
    ("/v1/promotions/empty", "volume promote", &[]),
    ("/v1/replacements", "service replace", &[]),
    ("/v1/revisions", "history", &["*"]),
    ("/v1/rollbacks", "rollback", &[]),
    ("/v1/routes", "route", &[]),
    ("/v1/secrets", "secret", &["list"]),
    ("/v1/services", "service", &["show", "stats", "await", "plan-restart"]),
    ("/v1/services/{name}", "service rm", &[]),
    ("/v1/sessions", "session", &[]),
    ("/v1/tokens", "token create", &[]),
    ("/v1/tokens/revoke", "token revoke", &[]),
    ("/v1/transfers", "transfer", &[]),
    ("/v1/volumes", "volume", &["show", "branches", "snapshots", "diff", "browse"]),
    ("/v1/volumes/edits", "volume", &[]),
];

/// The routes whose request is one of several operations.
const WITH_VARIANTS: &[&str] = &[
    "api",
    "address",
    "dns",
    "https",
    "maintenance",
    "conflict",
    "notify",
    "placement",
    "route",
    "secret",
    "service",
    "volume",
];
/// The fields that say what a call is about.
const SUBJECTS: [&str; 12] = [
    "service",
    "volume",
    "name",
    "node",
    "route",
    "address",
    "range",
    "snapshot",
    "role",
    "availability",
    "projects",
    "grants",
];
/// The routes that have a flag which makes a call a plan. Their requests refuse a field that they do not have.
const PLANS: [(&str, &str); 4] = [
    ("/v1/projects", "plan"),
    ("/v1/volumes", "dry_run"),
    ("/v1/volumes/edits", "dry_run"),
    ("/v1/placement", "dry_run"),
];
/// The flags that are part of an action.
const FLAGS: [&str; 5] = ["volumes", "purge", "data", "force", "remove"];

#[derive(Debug, PartialEq, Eq)]
pub struct Description {
    pub action: String,
    pub project: Option<Name>,
}

fn description(action: &str, project: Option<&Name>) -> Option<Description> {
    Some(Description { action: printable(action, MAX_ACTION_CHARS), project: project.cloned() })
}

/// `None` if it changes nothing, or has no such route.
pub fn call(
    route: &str,
    path: &str,
    body: &[u8],
    owners: impl FnOnce() -> Owners,
) -> Option<Description> {
    let unknown = ("", route, &[][..]);
    let (_, words, reading) = ROUTES.iter().find(|own| own.0 == route).unwrap_or(&unknown);
    if reading.contains(&"*") {
        return None;
    }
    let body: Value = serde_json::from_slice(body).unwrap_or_default();
    let first = body.as_object().and_then(|fields| fields.iter().next());
    let (variant, fields) = match (&body, first) {
        _ if !WITH_VARIANTS.contains(words) => ("", &body),
        (Value::String(word), _) => (word.as_str(), &Value::Null),
        (_, Some((word, fields))) => (word.as_str(), fields),
        _ => ("", &body),
    };
    if reading.contains(&variant)
        || PLANS.iter().any(|(own, flag)| *own == route && fields[flag] == true)
    {
        return None;
    }
    let in_path = route.ends_with("{name}").then(|| path.rsplit('/').next()).flatten();
    let mut parts =
        vec![(*words).to_owned(), variant.to_owned(), in_path.unwrap_or_default().to_owned()];
    for value in SUBJECTS.iter().map(|field| &fields[field]) {
        let items = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
        parts.extend(items.iter().filter_map(Value::as_str).map(str::to_owned));
    }
    parts
        .extend(FLAGS.iter().filter(|flag| fields[**flag] == true).map(|flag| format!("--{flag}")));
    parts.retain(|part| !part.is_empty());

    let (owners, name) = (owners(), |value: &Value| Name::new(value.as_str()?).ok());
    let service = name(&fields["service"]).or_else(|| Name::new(in_path?).ok());
    let secret = || SecretName::new(fields["name"].as_str().filter(|_| *words == "secret")?).ok();
    let project = name(&fields["project"])
        .or_else(|| name(&fields["project"]["name"]))
        .or_else(|| owners.services.get(&service?).cloned())
        .or_else(|| owners.volumes.get(&name(&fields["volume"])?).cloned())
        .or_else(|| owners.routes.get(fields["route"].as_str()?).cloned())
        .or_else(|| owners.secrets.get(&secret()?).cloned());
    description(&parts.join(" "), project.as_ref())
}

fn list(names: &[Name]) -> String {
    names.iter().map(|name| format!(" {name}")).collect()
}

pub fn session(request: &session::Request, owners: impl FnOnce() -> Owners) -> Option<Description> {
    use session::Request;
    let of_service = |verb: &str, service: &Name, owners: Owners| {
        description(&format!("{verb} {service}"), owners.services.get(service))
    };
    match request {
        Request::Inspect { .. }
        | Request::InspectNode { .. }
        | Request::Log { .. }
        | Request::NodeLog { .. }
        | Request::OnNode {
            task: NodeTask::Log(..) | NodeTask::AwaitRemoval(..) | NodeTask::StopTimeout(..),
            ..
        }
        | Request::Exchange { place: Place::Temporary { .. }, .. }
        | Request::Image { task: ImageTask::Find(_), .. } => None,
        Request::Control { services, .. } if services.is_empty() => None,
        Request::Isolation { lift, .. } if !lift.any() => None,
        Request::Pull { project, image, .. } => {
            description(&format!("pull {image}"), project.as_ref())
        }
        Request::Enter { service, action, .. } => match action {
            Action::Exec(..) => of_service("exec", service, owners()),
            Action::Copy(_) => of_service("cp", service, owners()),
            Action::Run { .. } => of_service("run", service, owners()),
        },
        Request::Control { project, services, change, .. } => {
            let verb = match change {
                Change::Resume | Change::Start | Change::SkipDependencies => "start",
                Change::Restart => "restart",
                Change::Remove { volumes: false } => "rm",
                Change::Remove { volumes: true } => "rm --volumes",
            };
            description(&format!("{verb}{}", list(services)), Some(project))
        }
        Request::OnNode { node, task: NodeTask::Signal(_, signal, _) } => {
            description(&format!("kill --signal {signal} on {node}"), None)
        }
        Request::Define(define, _) => {
            description(&format!("prepare run {}", define.service), Some(&define.project))
        }
        Request::Run(start) => of_service("run", &start.spec.name, owners()),
        Request::Exchange { place: Place::Member { volume, .. }, .. } => {
            description(&format!("sync {volume}"), owners().volumes.get(volume))
        }
        Request::Isolation { project, .. } => description("isolation lift", project.as_ref()),
        Request::Image { project, image, task, .. } => {
            let verb = if matches!(task, ImageTask::Load) { "upload" } else { "remove" };
            description(&format!("{verb} image {image}"), Some(project))
        }
        Request::Upgrade { node, .. } => {
            description(&format!("upgrade{}", list(node.as_slice())), None)
        }
    }
}

/// The description of a transfer's request, and whether it is recorded also if it is accepted.
pub fn transfer(request: &messages::Request, owners: &Owners) -> Option<(Description, bool)> {
    use messages::Request;
    let of_volume = |verb: &str, volume: &Name| {
        description(&format!("{verb} {volume}"), owners.volumes.get(volume))
    };
    let described = match request {
        // It is the first call of a deployment, and so the one at which that is refused.
        Request::Inspect { project, is_plan: false, .. } => {
            return Some((description("deploy", Some(&project.name))?, false));
        }
        Request::Inspect { .. } | Request::Copies(..) | Request::PlanServiceRollback(..) => None,
        Request::TakeOver { request, .. } if request.plan => None,
        Request::Rollback(rollback, _) if rollback.is_plan => None,
        Request::FromReplica(request, _) if request.dry_run => None,
        Request::RestorePoint(PointRequest::Remove { dry_run: true, .. }, _) => None,
        Request::TakeOver { request, .. } => description("deploy", Some(&request.project.name)),
        Request::Import { volume, .. } => of_volume("volume import", volume),
        Request::Export { volume, .. } => of_volume("volume export", volume),
        Request::Rollback(rollback, _) => description(
            if rollback.data { "rollback --data" } else { "rollback" },
            Some(&rollback.project),
        ),
        Request::RestorePoint(PointRequest::Create { project, .. }, _) => {
            description("snapshot create", Some(project))
        }
        Request::RestorePoint(PointRequest::Remove { project, name, .. }, _) => {
            description(&format!("snapshot rm {name}"), Some(project))
        }
        Request::Restart { is_plan: true, .. } => None,
        Request::Lifecycle(change, _) | Request::Restart { change, .. } => description(
            &format!("{}{}", change.verb.word(), list(&change.services)),
            Some(&change.project),
        ),
        Request::FromReplica(request, _) => description(
            &format!("service replace {}", request.primary),
            owners.services.get(&request.primary),
        ),
        Request::Backup(request) => backup(request, owners),
    };
    Some((described?, true))
}

fn backup(request: &BackupRequest, owners: &Owners) -> Option<Description> {
    let (verb, volume, project) = match request {
        BackupRequest::List(..) | BackupRequest::Verify(..) | BackupRequest::KeyShown(_) => {
            return None;
        }
        BackupRequest::Enable(..) => ("enable", None, None),
        BackupRequest::Disable(_) => ("disable", None, None),
        BackupRequest::Set { volume, .. } => ("set", Some(volume), None),
        BackupRequest::Remove { volume, project, .. } => ("rm", Some(volume), project.as_ref()),
        BackupRequest::Create(chosen, _) => {
            ("create", chosen.volume.as_ref(), chosen.project.as_ref())
        }
        BackupRequest::Prune(chosen, _) => {
            ("prune", chosen.volume.as_ref(), chosen.project.as_ref())
        }
        BackupRequest::Restore(restore, _) | BackupRequest::RestoreStopped(restore, _) => {
            ("restore", restore.selection.volume.as_ref(), restore.selection.project.as_ref())
        }
    };
    let project = project.or_else(|| owners.volumes.get(volume?));
    let volume = volume.map(|name| format!(" {name}")).unwrap_or_default();
    description(&format!("backup {verb}{volume}"), project)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_is_described_by_its_subject_and_never_by_its_values() {
        let name = |text: &str| Name::new(text).expect("a name");
        let owners =
            || Owners { services: [(name("web"), name("shop"))].into(), ..Owners::default() };
        for (route, body, expected) in [
            (
                "/v1/secrets",
                r#"{"set": {"name": "key", "value": "aHVudGVyMg=="}}"#,
                Some(("secret set key", None)),
            ),
            ("/v1/secrets", r#""list""#, None),
            (
                "/v1/services",
                r#"{"stop": {"service": "web"}}"#,
                Some(("service stop web", Some("shop"))),
            ),
            ("/v1/services/{name}", "", Some(("service rm web", Some("shop")))),
            (
                "/v1/projects",
                r#"{"project": {"name": "a"}, "logins": {"r": "x"}}"#,
                Some(("deploy", Some("a"))),
            ),
            ("/v1/projects", r#"{"project": {"name": "a"}, "plan": true}"#, None),
            (
                "/v1/projects/down",
                r#"{"project": "a", "volumes": true}"#,
                Some(("down --volumes", Some("a"))),
            ),
            (
                "/v1/notifications",
                r#"{"add": {"name": "n", "url": "https://a/b"}}"#,
                Some(("notify add n", None)),
            ),
            ("/v1/https", r#"{"enable": {"plan": true}}"#, Some(("https enable", None))),
            ("/v1/volumes", "[1", Some(("volume", None))),
            ("/v1/later", "{}", Some(("/v1/later", None))),
        ] {
            let found = call(route, &route.replace("{name}", "web"), body.as_bytes(), owners);
            let found = found
                .as_ref()
                .map(|it| (it.action.as_str(), it.project.as_ref().map(Name::as_str)));
            assert_eq!(found, expected, "{route} {body}");
        }
    }
}
