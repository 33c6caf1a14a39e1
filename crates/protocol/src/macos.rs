//! Refuses the places that macOS cannot serve. Docker's volumes are inside a virtual machine there, and its
//! file systems cannot hold every name, device and attribute of a volume.

use std::path::PathBuf;

use flocker_api::{ApiError, ErrorCode};
use flocker_engine::docker::inventory::Daemon;

use crate::link::Link;
use crate::messages::Written;

pub(super) async fn receive(_: PathBuf, _: &mut Link) -> Result<Written, ApiError> {
    Err(ApiError::new(ErrorCode::Usage, "on macOS, this export cannot be written to a directory")
        .hint("write an archive with --tar"))
}

pub(super) async fn directory(_: &Daemon, name: &str) -> Result<PathBuf, ApiError> {
    Err(hidden(name))
}

pub(super) async fn require_idle(_: &Daemon, name: &str, _: bool) -> Result<(), ApiError> {
    Err(hidden(name))
}

pub(super) async fn replace(_: &Daemon, name: &str, _: &mut Link) -> Result<Written, ApiError> {
    Err(hidden(name))
}

fn hidden(name: &str) -> ApiError {
    let text = format!("on macOS, the files of Docker volume {name} are inside a virtual machine");
    ApiError::new(ErrorCode::Usage, text).hint(
        "pipe a tar archive through a container that mounts it: see 'flocker volume import --help'",
    )
}
