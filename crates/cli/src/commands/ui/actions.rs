//! The changes that the page can ask for, and their previews. Nothing here forces an operation.

use std::time::Duration;

use flocker_api::client::Client;
use flocker_api::{
    ApiError, Availability, Destination, MarkRequest, MoveRequest, PlacementRequest,
    RollbackRequest, Schema, ServiceReply, ServiceRequest, VolumeEdit, VolumeReply, VolumeRequest,
};
use flocker_base::Name;
use flocker_base::clock::millis;
use flocker_protocol::messages::Request;
use flocker_protocol::releases::Rollback;
use serde::{Deserialize, Serialize};

use crate::commands::{Context, transfers};
use crate::render;

/// How long the page waits for a drain, which continues afterwards.
const DRAIN_WAIT: Duration = Duration::from_secs(600);

#[derive(Debug, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub(super) enum Action {
    Restart {
        service: Name,
    },
    Move {
        service: Name,
        to: Name,
    },
    Drain {
        node: Name,
    },
    Undrain {
        node: Name,
    },
    RollBack {
        service: Name,
        revision: u32,
        data: bool,
    },
    Restore {
        volume: Name,
        member: Option<Name>,
        snapshot: String,
    },
    /// To a release's definitions, or to a restore point with its data.
    RollBackProject {
        project: Name,
        release: Option<u32>,
        point: Option<String>,
    },
}

/// What an action did, or would do.
#[derive(Default, Serialize)]
pub(super) struct Report {
    text: String,
    warnings: Vec<String>,
    /// Why the action is impossible or incomplete.
    obstacles: Vec<String>,
}

impl Schema for Report {
    const SCHEMA: &'static str = "flocker.ui-action/1";
}

impl Action {
    pub(super) async fn run(
        self,
        context: &Context,
        timeout: Duration,
        dry_run: bool,
    ) -> Result<Report, ApiError> {
        let client = &context.client(timeout);
        match self {
            Self::RollBackProject { project, release: to, point } => {
                let request =
                    Rollback { project, to, data: point.is_some(), point, is_plan: dry_run };
                let done =
                    Box::pin(transfers::ask(context, |reply| Request::Rollback(request, reply)))
                        .await?;
                let lines = done.lines().into_iter().chain((!dry_run).then(|| done.text()));
                Ok(Report {
                    text: render::containers(&done.containers) + &Vec::from_iter(lines).join("\n"),
                    warnings: done.warnings,
                    ..Report::default()
                })
            }
            // The HTTP API has no dry run for it.
            Self::RollBack { .. } if dry_run => Ok(Report::default()),
            Self::Restart { service } if dry_run => {
                of_service(client.service(&ServiceRequest::PlanRestart { service }, |_| {}).await?)
            }
            Self::Restart { service } => {
                of_service(client.service(&ServiceRequest::Restart { service }, |_| {}).await?)
            }
            Self::RollBack { service, revision, data } => {
                let request = RollbackRequest { service, to: Some(revision), data };
                of_service(client.rollback(&request, |_| {}).await?)
            }
            Self::Move { service, to } => {
                relocate(client, &MoveRequest { service, to: Destination::Node(to) }, dry_run).await
            }
            Self::Drain { node } => mark(client, &node, Availability::Drained, dry_run).await,
            Self::Undrain { node } => mark(client, &node, Availability::Active, dry_run).await,
            Self::Restore { volume, member: Some(member), snapshot } => {
                let request = VolumeEdit::RollBackMember { volume, member, snapshot, dry_run };
                of_volume(client.edit_volume(&request, |_| {}).await?)
            }
            Self::Restore { volume, member: None, snapshot } => {
                let request = VolumeRequest::Rollback { volume, snapshot, dry_run };
                of_volume(client.volume(&request, |_| {}).await?)
            }
        }
    }
}

async fn relocate(
    client: &Client,
    request: &MoveRequest,
    dry_run: bool,
) -> Result<Report, ApiError> {
    if !dry_run {
        let text = render::moved(&client.move_service(request, |_| {}).await?);
        return Ok(Report { text, ..Report::default() });
    }
    let text = render::move_preview(&client.preview_move(request).await?);
    Ok(Report { text, ..Report::default() })
}

async fn mark(
    client: &Client,
    node: &Name,
    availability: Availability,
    dry_run: bool,
) -> Result<Report, ApiError> {
    let (nodes, within_ms) = (vec![node.to_string()], millis(DRAIN_WAIT));
    let request = MarkRequest { nodes, availability, dry_run, partial: false, within_ms };
    let report = client.placement(&PlacementRequest::Mark(request), |_| {}).await?;
    let verb = if dry_run || availability.is_active() { "moves" } else { "moved" };
    let moves = report.moves.iter().map(|unit| format!("{} {verb} to {}", unit.name, unit.to));
    let lines = (!dry_run).then_some(report.summary).into_iter().chain(moves).chain(report.notes);
    let text = render::containers(&report.containers) + &Vec::from_iter(lines).join("\n");
    Ok(Report { text, obstacles: report.obstacles, ..Report::default() })
}

fn of_service(reply: ServiceReply) -> Result<Report, ApiError> {
    let ServiceReply::Changed(done) = reply else { return Err(super::unexpected()) };
    Ok(Report { text: render::containers(&done.containers) + &done.text, ..Report::default() })
}

fn of_volume(reply: VolumeReply) -> Result<Report, ApiError> {
    let VolumeReply::Changed(done) = reply else { return Err(super::unexpected()) };
    Ok(Report {
        text: render::containers(&done.containers) + &done.text,
        warnings: done.warnings,
        ..Report::default()
    })
}
