//! Keeps commands on single services and volumes away from a project that an operation has.

use flocker_api::{ApiError, ServiceRequest, VolumeRequest};
use flocker_base::Name;

use crate::context::lookup::{find_service, find_volume, require_member};
use crate::context::{Context, barrier, operation};
use crate::state::operation_records::Subject;
use crate::volume::pending_edits::starts;

pub async fn subject_of_service(cx: &Context, name: &Name) -> Subject {
    if find_service(cx, name).is_err() {
        barrier::catch_up(cx).await;
    }
    let service = find_service(cx, name);
    Subject::of_service(&cx.map_view(), service.as_ref().map_or(name, |spec| &spec.name))
}

pub async fn subject_of_volume(cx: &Context, name: &Name) -> Subject {
    if find_volume(cx, name).is_err() {
        barrier::catch_up(cx).await;
    }
    let volume = find_volume(cx, name);
    Subject::of_volume(&cx.map_view(), volume.as_ref().map_or(name, |listed| &listed.spec.name))
}

pub async fn service(cx: &Context, name: &Name) -> Result<(), ApiError> {
    operation::admit(cx, &subject_of_service(cx, name).await).await
}

pub async fn volume(cx: &Context, name: &Name) -> Result<(), ApiError> {
    operation::admit(cx, &subject_of_volume(cx, name).await).await
}

pub async fn service_request(cx: &Context, request: &ServiceRequest) -> Result<(), ApiError> {
    let (name, stopped) = match request {
        ServiceRequest::Start { service } => (service, Some(false)),
        ServiceRequest::Stop { service } => (service, Some(true)),
        ServiceRequest::Restart { service } | ServiceRequest::Scale { service, .. } => {
            (service, None)
        }
        ServiceRequest::Show { .. }
        | ServiceRequest::PlanRestart { .. }
        | ServiceRequest::Stats { .. }
        | ServiceRequest::Await { .. } => {
            return Ok(());
        }
    };
    service(cx, name).await?;
    if stopped == Some(false) {
        require_member(cx)?;
        starts::cancel_stops(cx, &[find_service(cx, name)?]).await?;
    }
    if find_service(cx, name).is_ok_and(|spec| Some(spec.stopped) == stopped) {
        require_member(cx)?;
        barrier::require_current(cx).await?;
    }
    Ok(())
}

pub async fn volume_request(cx: &Context, request: &VolumeRequest) -> Result<(), ApiError> {
    match request {
        VolumeRequest::Remove { volume: name, dry_run: false, .. }
        | VolumeRequest::RemoveSnapshot { volume: name, dry_run: false, .. }
        | VolumeRequest::Restore { volume: name, into: None, dry_run: false, .. }
        | VolumeRequest::Rollback { volume: name, dry_run: false, .. } => volume(cx, name).await,
        _ => Ok(()),
    }
}
