//! The tree of a deployment file as a [`Deployment`]: every key known, every value checked.
//!
//! A key of Compose that we do not support is refused by name with what to do instead; it is
//! never ignored, because a service that runs without it would not be what was asked for.

use std::collections::BTreeMap;

use flocker_base::{Name, ProxyProtocol};
use flocker_model::{EngineKind, Failover, RouteKey, SecretName};

use super::container;
use super::credentials::{Credentials, check_key};
use super::error::Problem;
use super::instances::instances;
use super::keys::{SERVICE, SERVICE_FLOCKER, TOP, VOLUME, VOLUME_FLOCKER};
use super::links;
use super::mount::mount;
use super::policy::{self, HOOK_TIMES, MAX_REPLICAS, PolicyDraft};
use super::read::{self, Fields};
use super::secrets;
use super::yaml::{Entry, Node, Value};
use super::{Deployment, RouteDraft, SecretDraft, ServiceDraft, VolumeDraft};

/// Most services and most volumes of one file.
pub(super) const MAX_RECORDS: usize = 1_000;
/// Longest stop grace: an hour.
const MAX_GRACE_MS: u64 = 3_600_000;
/// Compose's own default.
pub(super) const DEFAULT_GRACE_MS: u64 = 10_000;
const DAY_MS: u64 = 86_400_000;

/// Reads the whole file's tree.
pub(super) fn deployment(root: Node) -> Result<Deployment, Problem> {
    let mut top = Fields::open(root, "", &TOP)?;
    let _ = (top.take("name"), top.take("version"));
    let volumes = match top.take("volumes") {
        Some(entry) => named(entry, "volumes", volume)?,
        None => BTreeMap::new(),
    };
    let secrets = top.take("secrets").map(secrets::section).transpose()?.unwrap_or_default();
    let Some(services) = top.take("services") else {
        return Err(Problem::new(0, "services", "the file defines no services")
            .hint("add 'services:' with at least one service"));
    };
    let at = services.line;
    let services = named(services, "services", service)?;
    if services.is_empty() {
        return Err(Problem::new(at, "services", "no service is defined")
            .hint("add at least one, such as 'web:' with its 'command'"));
    }
    combine(volumes, services, secrets)
}

/// A service as its own section has it, and where it said what must fit the other sections.
pub(super) struct Service {
    pub(super) draft: ServiceDraft,
    /// Where it names its volume, if it has one.
    pub(super) mount: (usize, String),
    /// Where it names its secrets.
    pub(super) secrets_line: usize,
    pub(super) routes: Vec<(RouteKey, usize, String)>,
    pub(super) credentials: Credentials,
    /// How it is told whose connection each is.
    pub(super) told: Option<ProxyProtocol>,
}

/// Checks what concerns more than one section.
pub(super) fn combine(
    volumes: BTreeMap<Name, VolumeDraft>,
    services: BTreeMap<Name, Service>,
    secrets: Vec<SecretDraft>,
) -> Result<Deployment, Problem> {
    let mut used: BTreeMap<Name, Name> = BTreeMap::new();
    let mut routes: BTreeMap<RouteKey, RouteDraft> = BTreeMap::new();
    let mut drafts = Vec::new();
    for (name, service) in services {
        let (line, path) = &service.mount;
        if let Some(volume) = service.draft.volume.as_ref().filter(|v| !volumes.contains_key(*v)) {
            let names = volumes.keys().map(Name::as_str);
            let what = format!("volume '{volume}' is not defined in 'volumes'");
            return Err(Problem::new(*line, path, what).hint(
                read::did_you_mean(volume.as_str(), names)
                    .unwrap_or_else(|| format!("define it: 'volumes: {{{volume}: {{}}}}'")),
            ));
        }
        if let Some(volume) = &service.draft.volume
            && let Some(other) = used.insert(volume.clone(), name.clone())
        {
            let what = format!("volume '{volume}' is also used by '{other}'");
            return Err(Problem::new(*line, path, what).hint("give each service its own volume"));
        }
        let declared = |secret: &SecretName| secrets.iter().any(|it| it.name == *secret);
        let mut read = service.draft.secrets.iter().map(|it| &it.secret);
        if let Some(secret) = read.find(|secret| !declared(secret)) {
            let names = secrets.iter().map(|it| it.name.as_str());
            let what = format!("secret '{secret}' is not defined in 'secrets'");
            let hint = read::did_you_mean(secret.as_str(), names).unwrap_or_else(|| {
                format!("define it: 'secrets: {{{secret}: {{external: true}}}}'")
            });
            return Err(Problem::new(
                service.secrets_line,
                &format!("services.{name}.secrets"),
                what,
            )
            .hint(hint));
        }
        for (key, line, path) in service.routes {
            check_route(
                &key,
                service.credentials.certificate.as_ref(),
                routes.keys(),
                line,
                &path,
            )?;
            let certificate = service.credentials.of(&key);
            check_key(&key, certificate.as_ref(), routes.values(), (line, &path))?;
            let route = RouteDraft {
                key: key.clone(),
                service: name.clone(),
                certificate,
                told: service.told,
            };
            if let Some(other) = routes.insert(key.clone(), route) {
                let what = format!("route {key} is also assigned to '{}'", other.service);
                return Err(Problem::new(line, &path, what).hint("assign each route once"));
            }
        }
        drafts.push(service.draft);
    }
    Ok(Deployment {
        volumes: volumes.into_values().collect(),
        services: drafts,
        routes: routes.into_values().collect(),
        secrets,
    })
}

/// Refuses a route that would be of no use, or takes the port of another.
fn check_route<'a>(
    key: &RouteKey,
    certificate: Option<&SecretName>,
    others: impl Iterator<Item = &'a RouteKey>,
    line: usize,
    path: &str,
) -> Result<(), Problem> {
    if super::route::needs_certificate(key) && certificate.is_none() {
        let what = format!("route {key} uses TLS but has no certificate");
        return Err(
            Problem::new(line, path, what).hint("add 'certificate: SECRET' next to 'routes'")
        );
    }
    match super::route::contested(key, others) {
        Some(other) => {
            let what = format!("route {key} uses the same port as {other}");
            Err(Problem::new(line, path, what).hint("change the port of one of them"))
        }
        None => Ok(()),
    }
}

/// A section of records by name.
pub(super) fn named<T>(
    section: Entry,
    path: &str,
    read_one: impl Fn(Name, Entry, &str) -> Result<T, Problem>,
) -> Result<BTreeMap<Name, T>, Problem> {
    let line = section.line;
    let entries = match section.value.value {
        Value::Null => Vec::new(),
        Value::Map(entries) => entries,
        other => {
            let what = format!("expected a mapping of names, not {}", other.kind());
            return Err(Problem::new(line, path, what));
        }
    };
    if entries.len() > MAX_RECORDS {
        let what = format!("too many entries for one file: {}", entries.len());
        return Err(
            Problem::new(line, path, what).hint(format!("deploy at most {MAX_RECORDS} at a time"))
        );
    }
    entries
        .into_iter()
        .map(|entry| {
            let path = format!("{path}.{}", read::shown(&entry.key));
            let name = Name::new(entry.key.as_str())
                .map_err(|error| Problem::new(entry.line, &path, error.to_string()))?;
            Ok((name.clone(), read_one(name, entry, &path)?))
        })
        .collect()
}

pub(super) fn volume(name: Name, entry: Entry, path: &str) -> Result<VolumeDraft, Problem> {
    let mut draft = VolumeDraft::with_defaults(name);
    let mut fields = Fields::open(entry.value, path, &VOLUME)?;
    if let Some(given) = fields.take("name") {
        let text = read::text(&given.value, &format!("{path}.name"))?;
        draft.name = Name::new(text).map_err(|error| {
            Problem::new(given.line, &format!("{path}.name"), error.to_string())
        })?;
        if draft.name.as_str() != entry.key {
            let what = "a volume's name must match its key";
            return Err(Problem::new(given.line, &format!("{path}.name"), what)
                .hint(format!("rename the key to '{}' and remove 'name'", draft.name)));
        }
    }
    let Some(flocker) = fields.take("x-flocker") else {
        return Ok(draft);
    };
    let (path, line) = (format!("{path}.x-flocker"), flocker.line);
    let mut fields = Fields::open(flocker.value, &path, &VOLUME_FLOCKER)?;
    draft.policy = policy(&mut fields, &path)?;
    if let Err((what, hint)) = policy::check(&draft.policy()) {
        return Err(Problem::new(line, &path, what).hint(hint));
    }
    Ok(draft)
}

fn policy(fields: &mut Fields, path: &str) -> Result<PolicyDraft, Problem> {
    let mut count = |key: &str| {
        let read = |entry: Entry| read::count(&entry.value, &format!("{path}.{key}"), MAX_REPLICAS);
        fields.take(key).map(read).transpose()
    };
    let (replicas, remote_replicas) = (count("replicas")?, count("remote-replicas")?);
    let (before_snapshot, after_snapshot, snapshot_anyway) = hooks(fields, path)?;
    let mut span = |key: &str, least: u64, most: u64| {
        let read = |entry: Entry| read::span(&entry.value, &format!("{path}.{key}"), least, most);
        fields.take(key).map(read).transpose()
    };
    let failover =
        [("auto", Failover::Auto), ("in-region", Failover::InRegion), ("manual", Failover::Manual)];
    Ok(PolicyDraft {
        before_snapshot,
        after_snapshot,
        snapshot_anyway,
        hook_timeout_ms: span("hook-timeout", *HOOK_TIMES.start(), *HOOK_TIMES.end())?,
        replicas,
        remote_replicas,
        snapshot_every_ms: span("snapshot-every", 100, DAY_MS)?,
        lag_limit_ms: span("lag-limit", 100, 365 * DAY_MS)?,
        keep_all_ms: span("keep-all", 0, 365 * DAY_MS)?,
        keep_hourly_ms: span("keep-hourly", 0, 3650 * DAY_MS)?,
        keep_daily_ms: span("keep-daily", 0, 3650 * DAY_MS)?,
        failover: match fields.take("failover") {
            Some(it) => Some(read::choice(&it.value, &format!("{path}.failover"), &failover)?),
            None => None,
        },
        size: match fields.take("size") {
            Some(entry) => {
                let path = format!("{path}.size");
                let text = read::text(&entry.value, &path)?;
                let what = format!("'{}' is not a valid size", read::shown(text));
                let wrong = |hint| Problem::new(entry.line, &path, what).hint(hint);
                Some(policy::size(text).map_err(wrong)?)
            }
            None => None,
        },
    })
}

fn is_none(value: &Value) -> bool {
    match value {
        Value::List(items) => items.is_empty(),
        other => *other == Value::Null,
    }
}

type Hooks = (Option<Vec<String>>, Option<Vec<String>>, Option<bool>);

/// What is run round each snapshot, and whether one is taken although that fails.
fn hooks(fields: &mut Fields, path: &str) -> Result<Hooks, Problem> {
    let mut command = |key: &str| match fields.take(key) {
        None => Ok(None),
        Some(entry) if is_none(&entry.value.value) => Ok(Some(Vec::new())),
        Some(entry) => words(entry, &format!("{path}.{key}")).map(Some),
    };
    let (before, after) = (command("before-snapshot")?, command("after-snapshot")?);
    let path = format!("{path}.hook-failure");
    let anyway = [("skip", false), ("snapshot", true)];
    let failure =
        fields.take("hook-failure").map(|entry| read::choice(&entry.value, &path, &anyway));
    Ok((before, after, failure.transpose()?))
}

pub(super) fn service(name: Name, entry: Entry, path: &str) -> Result<Service, Problem> {
    let line = entry.line;
    let mut fields = Fields::open(entry.value, path, &SERVICE)?;
    let container = container::read(&mut fields, path)?;
    let command = match fields.take("command") {
        Some(command) => words(command, &format!("{path}.command"))?,
        None if container.is_some() => Vec::new(),
        None => {
            return Err(Problem::new(line, path, "the service has no 'image' and no 'command'")
                .hint("add one, such as: command: [flocker, tally]"));
        }
    };
    let environment = match fields.take("environment") {
        Some(entry) => variables(entry, &format!("{path}.environment"))?,
        None => BTreeMap::new(),
    };
    let mounted = fields.take("volumes").filter(|entry| !is_none(&entry.value.value));
    let mounted = mounted.map(|entry| mount(entry, &format!("{path}.volumes"))).transpose()?;
    let (mount, volume, volume_path) = match mounted {
        Some((line, path, volume, target)) => ((line, path), Some(volume), target),
        None => ((line, path.to_owned()), None, String::new()),
    };
    let links = fields.take("links").map(|entry| links::read(entry, &format!("{path}.links")));
    let secrets = fields.take("secrets");
    let secrets_line = secrets.as_ref().map_or(line, |entry| entry.line);
    let read = |entry| secrets::uses(entry, &format!("{path}.secrets"), container.is_some());
    let secrets = secrets.map(read).transpose()?.unwrap_or_default();
    let deploy = fields.take("deploy");
    let stop_grace_ms = match fields.take("stop_grace_period") {
        Some(entry) => {
            read::span(&entry.value, &format!("{path}.stop_grace_period"), 0, MAX_GRACE_MS)?
        }
        None => DEFAULT_GRACE_MS,
    };
    let mounted = container.is_some().then_some(&secrets[..]);
    let read = |entry| service_extension(entry, &format!("{path}.x-flocker"), mounted);
    let Extension { health: health_path, routes, credentials, told, instances: own, drain } =
        fields.take("x-flocker").map(read).transpose()?.unwrap_or_default();
    let instances = instances(deploy, own, path)?;
    let engine = container.map_or(EngineKind::Process, |mut spec| {
        spec.options.drain = drain;
        EngineKind::Container(Box::new(spec))
    });
    let draft = ServiceDraft {
        name,
        command,
        environment,
        volume,
        volume_path,
        health_path,
        stop_grace_ms,
        engine,
        instances,
        links: links.transpose()?.unwrap_or_default(),
        secrets,
    };
    Ok(Service { draft, mount, secrets_line, routes, credentials, told })
}

/// A service's `x-flocker`.
#[derive(Default)]
struct Extension {
    health: Option<String>,
    routes: Vec<(RouteKey, usize, String)>,
    credentials: Credentials,
    told: Option<ProxyProtocol>,
    instances: Option<Entry>,
    drain: flocker_model::DrainOptions,
}

/// `secrets` are those of a container; a process has none here.
fn service_extension(
    entry: Entry,
    path: &str,
    secrets: Option<&[flocker_model::SecretUse]>,
) -> Result<Extension, Problem> {
    let mut fields = Fields::open(entry.value, path, &SERVICE_FLOCKER)?;
    if let Some(entry) = fields.take("engine") {
        let path = format!("{path}.engine");
        read::choice(&entry.value, &path, &[("process", ())])?;
        if secrets.is_some() {
            let what = "a service with an 'image' is a container";
            return Err(Problem::new(entry.line, &path, what).hint("remove one of the two"));
        }
    }
    let health = match fields.take("health") {
        Some(entry) => Some(health_path(&entry, &format!("{path}.health"))?),
        None => None,
    };
    let mut routes = Vec::new();
    if let Some(entry) = fields.take("routes") {
        let path = format!("{path}.routes");
        for (index, item) in read::list(entry.value, &path)?.into_iter().enumerate() {
            let path = format!("{path}[{index}]");
            let route = super::route::read(&item, &path)?;
            routes.push((route, item.line, path));
        }
    }
    let credentials = Credentials::take(&mut fields, &routes, path)?;
    let told = match fields.take("proxy-protocol") {
        Some(entry) => {
            let versions = [("v1", Some(ProxyProtocol::V1)), ("v2", Some(ProxyProtocol::V2))];
            let choices = [versions[0], versions[1], ("true", versions[1].1), ("false", None)];
            read::choice(&entry.value, &format!("{path}.proxy-protocol"), &choices)?
        }
        None => None,
    };
    let drain = super::drain::take(&mut fields, secrets, path)?;
    Ok(Extension { health, routes, credentials, told, instances: fields.take("instances"), drain })
}

fn health_path(entry: &Entry, path: &str) -> Result<String, Problem> {
    let text = read::text(&entry.value, path)?;
    let good = text.starts_with('/')
        && text.len() <= 1024
        && text.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'#');
    if good {
        Ok(text.to_owned())
    } else {
        let what = format!("'{}' is not a URL path", read::shown(text));
        Err(Problem::new(entry.line, path, what).hint("use a path such as '/healthz'"))
    }
}

/// A command: a list of words, or a string split as a shell would.
pub(super) fn words(entry: Entry, path: &str) -> Result<Vec<String>, Problem> {
    let line = entry.line;
    let words = match entry.value.value {
        Value::Scalar(text) => super::words::split(&text).map_err(|what| {
            Problem::new(line, path, what).hint("close it, or write the command as a list")
        })?,
        value => {
            let items = read::list(Node { line, value }, path)?;
            items
                .iter()
                .enumerate()
                .map(|(index, item)| {
                    read::text_or_empty(item, &format!("{path}[{index}]")).map(str::to_owned)
                })
                .collect::<Result<_, _>>()?
        }
    };
    if words.first().is_none_or(String::is_empty) {
        return Err(Problem::new(line, path, "the command is empty")
            .hint("specify a program, such as: command: [flocker, tally]"));
    }
    Ok(words)
}

/// `environment` as a mapping or as a list of `NAME=value`.
pub(super) fn variables(entry: Entry, path: &str) -> Result<BTreeMap<String, String>, Problem> {
    let line = entry.line;
    let mut found = BTreeMap::new();
    let pairs: Vec<(usize, String, String)> = match entry.value.value {
        Value::Null => Vec::new(),
        Value::Map(entries) => entries
            .iter()
            .map(|entry| {
                let below = format!("{path}.{}", read::shown(&entry.key));
                if entry.value.value == Value::Null {
                    // Docker's Compose takes it from where it is run.
                    let (what, name) =
                        ("the variable has no value".to_owned(), read::shown(&entry.key));
                    return Err(Problem::new(entry.line, &below, what)
                        .hint(format!("write \"{name}: ''\" or '{name}: ${{{name}}}'")));
                }
                let value = read::text(&entry.value, &below)?;
                Ok((entry.line, entry.key.clone(), value.to_owned()))
            })
            .collect::<Result<_, _>>()?,
        value => read::list(Node { line, value }, path)?
            .iter()
            .enumerate()
            .map(|(index, item)| {
                let below = format!("{path}[{index}]");
                let text = read::text(item, &below)?;
                let Some((name, value)) = text.split_once('=') else {
                    let what = format!("'{}' has no '='", read::shown(text));
                    return Err(Problem::new(item.line, &below, what)
                        .hint(format!("write '{text}=value' or '{text}=${{{text}}}'")));
                };
                Ok((item.line, name.to_owned(), value.to_owned()))
            })
            .collect::<Result<_, _>>()?,
    };
    for (line, name, value) in pairs {
        let good = !name.is_empty()
            && !name.starts_with(|first: char| first.is_ascii_digit())
            && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
        if !good {
            let what = format!("'{}' is not a valid variable name", read::shown(&name));
            return Err(Problem::new(line, path, what).hint("use letters, digits and '_'"));
        }
        if RESERVED.contains(&name.as_str()) {
            let what = format!("{name} is set by Flocker");
            return Err(Problem::new(line, path, what).hint("remove it"));
        }
        if found.insert(name.clone(), value).is_some() {
            return Err(Problem::new(line, path, format!("{name} is set twice")));
        }
    }
    Ok(found)
}

/// What the engine sets for every service.
pub(super) const RESERVED: [&str; 5] =
    ["HOST", "PORT", "FLOCKER_VOLUME", "FLOCKER_MEMBER", flocker_model::SECRETS_VARIABLE];
