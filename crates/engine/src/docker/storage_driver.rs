//! Refuses the storage drivers on which a restart or a move would discard a container's own files.

use std::path::Path;

/// Docker's classic image store calls it `overlay2`, and its containerd store `overlayfs`.
const OVERLAYS: [&str; 2] = ["overlay2", "overlayfs"];

/// A driver that has no upper directory to pass on.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "Docker's storage driver is {0}, on which containers would lose their files outside volumes"
)]
pub struct Unsupported(String);

impl Unsupported {
    /// What an operator does about it.
    pub const FIX: &str = "set \"storage-driver\": \"overlay2\" in /etc/docker/daemon.json, and \
        restart Docker, which then starts without its images and containers";
}

/// Checks the driver of this name.
pub fn check(driver: &str) -> Result<(), Unsupported> {
    if OVERLAYS.contains(&driver) { Ok(()) } else { Err(Unsupported(driver.to_owned())) }
}

/// The driver of the Docker at this socket. `None` if it does not answer.
pub async fn name(socket: &Path) -> Option<String> {
    super::connect(socket).await.ok()?.info().await.ok()?.driver
}
