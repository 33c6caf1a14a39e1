//! The documents that the page reads. Nothing here changes the cluster, and a read-only token gets no
//! command, variable or secret of a service. It gets logs only with `--show-values`.

use bytes::Bytes;
use flocker_api::client::Client;
use flocker_api::server::Role;
use flocker_api::{
    ApiError, EventQuery, HttpsRequest, Schema, ServiceReply, ServiceRequest, VolumeReply,
    VolumeRequest,
};
use flocker_base::Name;
use flocker_protocol::backup::{BackupRequest, Selection, Source};
use flocker_protocol::messages::Request;
use serde::Serialize;

use super::{json, log, unexpected};
use crate::commands::projects::lists::Jobs;
use crate::commands::projects::{members, session};
use crate::commands::{Context, READING, transfers};

/// The most snapshots on a volume's timeline.
const MAX_SNAPSHOTS: u32 = 500;

#[derive(Serialize)]
struct Permissions {
    admin: bool,
}

impl Schema for Permissions {
    const SCHEMA: &'static str = "flocker.ui-permissions/1";
}

/// `path` is `/data/KIND`, followed by the names that this kind takes.
pub(super) async fn read(context: &Context, path: &str, role: Role) -> Result<Bytes, ApiError> {
    let client = &context.client(READING);
    let mut parts = path.strip_prefix("/data/").unwrap_or_default().split('/');
    let kind = parts.next().unwrap_or_default();
    let names = parts.map(Name::new).collect::<Result<Vec<_>, _>>();
    let names = names.map_err(|error| ApiError::not_found(error.to_string()))?;
    match (kind, &names[..]) {
        ("permissions", []) => json(Permissions { admin: role == Role::Admin }),
        ("status", []) => json(client.status_report().await?),
        ("names", []) => json(client.names().await?),
        ("backups", []) => json(client.backups().await?),
        ("certificates", []) => {
            let mut https = client.https(&HttpsRequest::Status).await?;
            https.settings = None;
            json(https)
        }
        ("node-usage", [node]) => json(client.node_usage(node).await?),
        ("service-usage", [service]) => json(client.service_usage(service).await?),
        ("history", [project]) => json(client.history(project).await?),
        ("moves", [project]) => {
            let mut log = client.audit().await?;
            log.entries.retain(|entry| {
                entry.project.as_ref() == Some(project) && entry.action.starts_with("move ")
            });
            log.entries.iter_mut().for_each(|entry| entry.origin.clear());
            json(log)
        }
        ("stored-backups", [project]) => {
            let selection = Selection { volume: None, project: Some(project.clone()) };
            let request =
                |reply| Request::Backup(BackupRequest::List(selection, Source::default(), reply));
            json(Box::pin(transfers::ask(context, request)).await?)
        }
        ("jobs", [project]) => json(Box::pin(jobs(context, project)).await?),
        ("events", []) => {
            let mut list = client.events(&EventQuery::default()).await?;
            list.events.retain(|event| !event.is_detail());
            json(list)
        }
        ("stats", []) => of_services(client, ServiceRequest::Stats { services: Vec::new() }).await,
        ("service", [service]) => {
            of_services(client, ServiceRequest::Show { service: service.clone() }).await
        }
        ("revisions", [service]) => {
            let mut list = client.revisions(service).await?;
            let changes = list.revisions.iter_mut().flat_map(|revision| &mut revision.changes);
            for change in changes.filter(|change| role == Role::Read && change.field != "image") {
                (change.before, change.after) = (None, None);
            }
            json(list)
        }
        ("logs", _) if role == Role::Read && !context.shows_values => {
            Err(ApiError::not_found("logs can hold passwords")
                .hint("to see them, run 'flocker ui --show-values'"))
        }
        ("logs", [service] | [service, _]) => {
            json(log::tail(client, service.clone(), names.get(1).cloned()).await?)
        }
        ("snapshots", [volume]) => {
            let request = VolumeRequest::Snapshots { volume: volume.clone(), most: MAX_SNAPSHOTS };
            match client.volume(&request, |_| {}).await? {
                VolumeReply::Snapshots(list) => json(list),
                _ => Err(unexpected()),
            }
        }
        _ => Err(ApiError::not_found("page not found")),
    }
}

async fn jobs(context: &Context, project: &Name) -> Result<Jobs, ApiError> {
    let all = context.client(READING).names().await?;
    let own = all.projects.iter().filter(|own| own.name == *project);
    let services: Vec<Name> =
        own.flat_map(|own| own.services.values()).flat_map(|name| members(&all, name)).collect();
    let inventory = session::inspect_with(context, services, false, Default::default()).await?;
    Ok(Jobs::of(inventory))
}

async fn of_services(client: &Client, request: ServiceRequest) -> Result<Bytes, ApiError> {
    match client.service(&request, |_| {}).await? {
        ServiceReply::Stats(stats) => json(stats),
        ServiceReply::Details(mut details) => {
            details.definition.retain(|setting| setting.name == "image");
            json(*details)
        }
        ServiceReply::Changed(_) => Err(unexpected()),
    }
}
