//! The documents that the page reads. Nothing here changes the cluster, and the image is the only
//! setting of a service whose value a read-only token gets.

use bytes::Bytes;
use flocker_api::client::Client;
use flocker_api::server::Role;
use flocker_api::{
    ApiError, EventQuery, Schema, ServiceReply, ServiceRequest, VolumeReply, VolumeRequest,
};
use flocker_base::Name;
use serde::Serialize;

use super::{json, log, unexpected};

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
pub(super) async fn read(client: &Client, path: &str, role: Role) -> Result<Bytes, ApiError> {
    let mut parts = path.strip_prefix("/data/").unwrap_or_default().split('/');
    let kind = parts.next().unwrap_or_default();
    let names = parts.map(Name::new).collect::<Result<Vec<_>, _>>();
    let names = names.map_err(|error| ApiError::not_found(error.to_string()))?;
    match (kind, &names[..]) {
        ("permissions", []) => json(Permissions { admin: role == Role::Admin }),
        ("status", []) => json(client.status_report().await?),
        ("names", []) => json(client.names().await?),
        ("backups", []) => json(client.backups().await?),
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
