//! `flocker compose ps`, `ls`, `images` and `port`, with Compose's columns and JSON fields.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::{Duration, UNIX_EPOCH};

use flocker_api::{ApiError, DownReason, ServiceState};
use flocker_base::{Clock as _, SystemClock};
use flocker_manifest::loader::{self, Options};
use flocker_model::{PublishedPort, Transport};
use serde_json::{Value, json};

use super::args::{Listing, Ls, Port, Ps};
use super::files::text;
use super::project::{Project, Replica};
use super::{Compose, format, usage, warn};
use crate::commands::READING;
use crate::names::{Kind, belongs_to};
use crate::output::{self, Ended};
use crate::render::values::clean;

const SHORT_ID: usize = 12;
const SHORT_COMMAND: usize = 20;

impl Listing {
    /// `id` is the field that `--quiet` prints, and `columns` are those of the default table.
    fn print(&self, rows: &[Value], id: &str, columns: &str) -> Result<(), Ended> {
        output::result(&match self.format.as_str() {
            _ if self.quiet => distinct(rows, id),
            "json" => format!("{}\n", json!(rows)),
            "table" | "pretty" | "" => format::template(
                &["table {{.", &columns.replace(' ', "}}\t{{."), "}}"].concat(),
                rows,
            )?,
            template => format::template(template, rows)?,
        })
    }
}

fn distinct(rows: &[Value], field: &str) -> String {
    let mut seen = BTreeSet::from([""]);
    let values = rows.iter().map(|row| text(&row[field])).filter(|value| seen.insert(*value));
    values.flat_map(|value| [value, "\n"]).collect()
}

fn filter<'a>(given: Option<&'a str>, key: &str) -> Result<Option<&'a str>, ApiError> {
    let refusal = || usage(format!("--filter supports only {key}VALUE"));
    given.map(|given| given.strip_prefix(key).ok_or_else(refusal)).transpose()
}

pub(super) async fn ps(compose: &Compose, args: &Ps) -> Result<(), Ended> {
    let mut states = Vec::from_iter(args.status.iter().map(String::as_str));
    states.extend(filter(args.filter.as_deref(), "status=")?);
    let project = Project::open(compose).await?;
    let is_all = args.names.is_empty() && args.orphans;
    let chosen = if is_all { project.names(|_| true) } else { project.select(&args.names)? };
    let found = project.survey(!args.services).await?;
    found.silent.iter().for_each(|node| warn(&format!("{node} did not report its containers")));
    let mut replicas = project.replicas(&found, &chosen);
    replicas.retain(|own| match own.state() {
        state if !states.is_empty() => states.contains(&state),
        state => args.all || (matches!(state, "running" | "restarting") && !own.is_one_off()),
    });
    let is_short = !args.no_trunc && !args.listing.quiet;
    let mut rows: Vec<_> = replicas.iter().map(|own| container(&project, own, is_short)).collect();
    rows.sort_by_key(|row| text(&row["Name"]).to_owned());
    if args.services {
        return output::result(&distinct(&rows, "Service"));
    } else if args.listing.quiet {
        if let Some(row) = rows.iter().find(|row| row["State"] == "running" && row["ID"] == "") {
            let name = text(&row["Name"]);
            return Err(ApiError::internal(format!("{name} runs, but its id is unknown")).into());
        }
        let here = compose.context.client(READING).version().await?.node.to_string();
        for row in rows.iter().filter(|row| row["State"] == "running" && row["Node"] != here) {
            warn(&format!(
                "only the Docker of {} knows {}",
                text(&row["Node"]),
                text(&row["Name"])
            ));
        }
    } else if args.listing.format == "json" {
        return output::result(&format::template("{{json .}}", &rows)?);
    }
    args.listing.print(&rows, "ID", "Name Image Command Service RunningFor Status Ports")
}

/// Each port's address on the nodes, its number in the container, and its protocol.
fn publishers(ports: &[PublishedPort]) -> Vec<(SocketAddr, u16, &'static str)> {
    let each = |port: &PublishedPort| {
        let address = port.host_ip.unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED));
        let protocol = if port.transport == Transport::Tcp { "tcp" } else { "udp" };
        port.pairs().map(move |(own, target)| (SocketAddr::new(address, own), target, protocol))
    };
    ports.iter().flat_map(each).collect()
}

fn container(project: &Project<'_>, replica: &Replica<'_>, is_short: bool) -> Value {
    let (running, code) = (replica.running(), replica.exit_code().unwrap_or(0));
    let docker = replica.container.map_or(&Value::Null, |own| &own.docker);
    let exited_ms = replica.container.and_then(|own| own.last_exit).map(|exit| exit.age_ms);
    let age_ms = running.map(|own| own.age_ms).or(exited_ms).unwrap_or(0);
    let (age, health) = (format::age(age_ms), running.and_then(|own| own.health.as_deref()));
    let status = match (replica.state(), health) {
        ("running", None) => format!("Up {age}"),
        ("running", Some("starting")) => format!("Up {age} (health: starting)"),
        ("running", Some(health)) => format!("Up {age} ({health})"),
        ("exited", _) => format!("Exited ({code}) {age} ago"),
        ("restarting", _) => format!("Restarting ({code}) {age} ago"),
        _ => "Created".to_owned(),
    };
    let (mut id, mut command) = (text(&docker["id"]), clean(text(&docker["command"])));
    if is_short {
        id = id.get(..SHORT_ID).unwrap_or(id);
        if command.chars().count() > SHORT_COMMAND {
            command = command.chars().take(SHORT_COMMAND - 1).chain(['…']).collect();
        }
    }
    let mut published = publishers(&replica.service.ports);
    published.retain(|_| running.is_some_and(|own| !own.one_off));
    let ports =
        published.iter().map(|(own, target, protocol)| format!("{own}->{target}/{protocol}"));
    let publishers = published.iter().map(|(own, target, protocol)| {
        json!({"URL": own.ip(), "TargetPort": target, "PublishedPort": own.port(), "Protocol": protocol})
    });
    let labels = docker["labels"].as_object().into_iter().flatten();
    let labels = labels.map(|(name, value)| format!("{name}={}", text(value)));
    let created = Duration::from_millis(SystemClock.wall().as_millis().saturating_sub(age_ms));
    let created = humantime::format_rfc3339_seconds(UNIX_EPOCH + created).to_string();
    let name = project.container_name(replica);
    json!({
        "Command": format!("{command:?}"),
        "CreatedAt": created.replace('T', " ").replace('Z', " +0000 UTC"),
        "ExitCode": code,
        "Health": health.unwrap_or_default(),
        "ID": id,
        "Image": replica.definition.image.as_deref().unwrap_or_default(),
        "Labels": Vec::from_iter(labels).join(","),
        "Name": name,
        "Names": name,
        "Node": replica.container.map_or("", |own| own.node.as_str()),
        "Ports": Vec::from_iter(ports).join(", "),
        "Project": project.written_name(),
        "Publishers": Vec::from_iter(publishers),
        "RunningFor": format!("{age} ago"),
        "Service": replica.service.written,
        "State": replica.state(),
        "Status": status,
    })
}

pub(super) async fn ls(compose: &Compose, args: &Ls) -> Result<(), Ended> {
    let part = filter(args.filter.as_deref(), "name=")?.unwrap_or_default().replace('_', "-");
    let all = compose.context.names().await?;
    let (services, mut rows) =
        (compose.context.client(READING).services().await?.services, Vec::new());
    for project in all.projects.iter().filter(|own| format!("^{}$", own.name).contains(&part)) {
        let mut counts = BTreeMap::<_, usize>::new();
        for own in services
            .iter()
            .filter(|own| belongs_to(&all, &project.name, Kind::Service, own.name.as_str()))
        {
            let state = match own.state {
                ServiceState::Stopped if own.reason == Some(DownReason::Restarting) => "restarting",
                ServiceState::Stopped if own.reason.is_some() => "created",
                ServiceState::Stopped | ServiceState::Completed | ServiceState::Failed => "exited",
                ServiceState::Waiting => "created",
                ServiceState::Unknown => "unknown",
                _ => "running",
            };
            *counts.entry(state).or_default() += own.instances.len().max(1);
        }
        counts
            .retain(|state, _| args.all || matches!(*state, "running" | "restarting" | "unknown"));
        let status =
            Vec::from_iter(counts.iter().map(|(state, count)| format!("{state}({count})")));
        // The cluster stores only the directory. Its default files count if they name this project.
        let options = project
            .directory
            .as_ref()
            .map(|path| Options { directory: path.into(), ..Options::default() });
        let options =
            options.filter(|own| loader::name(own).is_ok_and(|name| name == project.name));
        let local = options.and_then(|own| loader::canonical(&own, false).ok());
        let name = local.as_ref().map_or(project.name.as_str(), |own| text(&own.document["name"]));
        let files = local.iter().flat_map(|own| &own.files).map(|path| path.to_string_lossy());
        let row = json!({"Name": name, "Status": status.join(", "), "ConfigFiles": Vec::from_iter(files).join(",")});
        rows.extend((!status.is_empty()).then_some(row));
    }
    args.listing.print(&rows, "Name", "Name Status ConfigFiles")
}

pub(super) async fn images(
    compose: &Compose,
    listing: &Listing,
    named: &[String],
) -> Result<(), Ended> {
    let project = Project::open(compose).await?;
    let (found, mut rows) = (project.complete_survey(true).await?, Vec::new());
    for replica in project.replicas(&found, &project.select(named)?) {
        let Some(image) = &replica.definition.image else { continue };
        let docker = replica.container.map_or(&Value::Null, |own| &own.docker);
        let name = image.split('@').next().unwrap_or_default();
        let tagged = name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/'));
        let (repository, tag) = tagged.unwrap_or((name, "latest"));
        let (id, bytes) = (text(&docker["image"]), docker["image_bytes"].as_u64().unwrap_or(0));
        let mut row = json!({
            "ID": id,
            "ContainerName": project.container_name(&replica),
            "Repository": repository,
            "Tag": tag,
            "Platform": format!("linux/{}", text(&docker["architecture"])),
            "Size": bytes,
            "Created": docker["image_created"],
        });
        if listing.quiet || listing.format != "json" {
            let length = if listing.quiet { id.len() } else { SHORT_ID };
            row["ImageID"] = format!("{:.length$}", id.trim_start_matches("sha256:")).into();
            row["Size"] = format!("{}MB", bytes.div_ceil(1_000_000)).into();
        }
        rows.push(row);
    }
    listing.print(&rows, "ImageID", "ContainerName Repository Tag Platform ImageID Size")
}

pub(super) async fn port(compose: &Compose, args: &Port) -> Result<(), Ended> {
    let (project, Port { service, port, protocol, .. }) = (Project::open(compose).await?, args);
    let found = project.survey(false).await?;
    let replicas = project.replicas(&found, &project.select(std::slice::from_ref(service))?);
    let running = replicas.iter().find(|own| own.running().is_some());
    let running = running.ok_or_else(|| usage(format!("service {service} is not running")))?;
    let mut all = publishers(&running.service.ports).into_iter();
    match all.find(|(_, target, own)| target == port && own.eq_ignore_ascii_case(protocol)) {
        Some((address, ..)) => output::result(&format!("{address}\n")),
        None => Err(usage(format!("service {service} does not publish {port}/{protocol}")).into()),
    }
}
