//! The limits on the size of a definition. The agent enforces them, and `deploy --check` applies the same. Pure.

use flocker_api::{ApiError, ErrorCode};
use flocker_base::{Name, ServiceId, StoreId, VolumeId};
use flocker_gossip::map::MAX_EDITED;
use flocker_gossip::map::typed::Typed;
use flocker_gossip::model::{EngineKind, ImagePin, ServiceSpec, VolumeMount};
use flocker_manifest::ServiceDraft;

/// It leaves room for what later edits add to a record, such as a higher count of restarts.
const MAX_RECORD_BYTES: usize = MAX_EDITED - 256;
/// While an update waits, a service's progress holds its definition as JSON, which escapes can make much longer.
const MAX_JSON_BYTES: usize = 56 * 1024;

pub fn check_size(kind: &str, name: &Name, record: &impl Typed) -> Result<(), ApiError> {
    let size = record.fields().values().map(Vec::len).sum();
    check_limit(kind, name, size, MAX_RECORD_BYTES)
}

pub fn check_service_size(spec: &ServiceSpec) -> Result<(), ApiError> {
    check_size("service", &spec.name, spec)?;
    if spec.options().depends_on.is_empty() {
        return Ok(());
    }
    let size = serde_json::to_vec(spec).map_or(usize::MAX, |json| json.len());
    check_limit("service", &spec.name, size, MAX_JSON_BYTES)
}

/// Checks a service before it is deployed, with placeholders for the ids and the image that the cluster adds.
pub fn check_draft_size(draft: &ServiceDraft) -> Result<(), ApiError> {
    let mut engine = draft.engine.clone();
    if let EngineKind::Container(container) = &mut engine {
        let id = format!("sha256:{:064}", 0);
        container.pin = Some(ImagePin {
            digest: Some(format!("{}@{id}", container.image)),
            id,
            architecture: "amd64".to_owned(),
            created: u64::from(u32::MAX) * 1000,
            source: Some(StoreId::from_bytes([0; 16])),
        });
    }
    let mount =
        |_| VolumeMount { volume: VolumeId::from_bytes([0; 16]), path: draft.volume_path.clone() };
    check_service_size(&ServiceSpec {
        id: ServiceId::from_bytes([0; 16]),
        name: draft.name.clone(),
        command: draft.command.clone(),
        environment: draft.environment.clone(),
        volume: draft.volume.as_ref().map(mount),
        health_path: draft.health_path.clone(),
        stop_grace: draft.stop_grace(),
        engine,
        instances: 1,
        member: None,
        stopped: false,
        restarts: 0,
        secrets: draft.secrets.clone(),
    })
}

fn check_limit(kind: &str, name: &Name, size: usize, limit: usize) -> Result<(), ApiError> {
    if size <= limit {
        return Ok(());
    }
    let text =
        format!("the definition of {kind} {name} is too large: {size} bytes, of at most {limit}");
    Err(ApiError::new(ErrorCode::BadManifest, text).hint("move large values into files"))
}
