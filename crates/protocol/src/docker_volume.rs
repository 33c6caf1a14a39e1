//! Reads and replaces Docker volumes through their directories. What is replaced is kept in another volume.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use flocker_api::{ApiError, ErrorCode};
use flocker_base::{Clock as _, SystemClock};
use flocker_engine::docker::inventory::{Daemon, Volume};
use flocker_replicate::transfer::unpack;
use rustix::fs::{CWD, RenameFlags};

use crate::compose::writes_to;
use crate::link::{Link, on_thread};
use crate::messages::{Place, Written};
use crate::{of_docker, of_transfer};

const MAX_NAME: usize = 200;

async fn find(docker: &Daemon, name: &str) -> Result<Option<Volume>, ApiError> {
    Ok(docker.volumes().await.map_err(of_docker)?.into_iter().find(|volume| volume.name == name))
}

fn unsupported(name: &str) -> ApiError {
    let text = format!("Docker volume {name} has a driver or options that hide its files");
    ApiError::new(ErrorCode::Usage, text).hint(
        "pipe a tar archive through a container that mounts it: see 'flocker volume import --help'",
    )
}

/// The directory that has a volume's files.
pub(crate) async fn directory(docker: &Daemon, name: &str) -> Result<PathBuf, ApiError> {
    let volume = find(docker, name).await?.ok_or_else(|| {
        ApiError::not_found(format!("there is no Docker volume {name}"))
            .hint("list them with 'docker volume ls'; for a volume on a node, add --node")
    })?;
    volume.path.ok_or_else(|| unsupported(name))
}

/// Refuses a volume that a running container writes to, or with `even_reading` one that it mounts at all.
pub(crate) async fn require_idle(
    docker: &Daemon,
    name: &str,
    even_reading: bool,
) -> Result<(), ApiError> {
    let place = Place::DockerVolume(name.to_owned());
    for container in docker.containers().await.map_err(of_docker)? {
        let reads = container.mounts.iter().any(|mount| mount.volume.as_deref() == Some(name));
        if writes_to(&container, &place) || (even_reading && reads && container.is_running) {
            let text = format!("{place} is in use by the container {}", container.name);
            return Err(ApiError::new(ErrorCode::Busy, text)
                .hint(format!("stop it first: docker stop {}", container.name)));
        }
    }
    Ok(())
}

/// Writes the incoming stream into a new volume, and then exchanges the directories of the two.
pub(crate) async fn replace(
    docker: &Daemon,
    name: &str,
    link: &mut Link,
) -> Result<Written, ApiError> {
    let is_valid = (2..=MAX_NAME).contains(&name.len())
        && name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || "_.-".contains(c));
    if !is_valid {
        let text = format!("'{name:.MAX_NAME$}' is not a valid name for a Docker volume");
        return Err(
            ApiError::new(ErrorCode::Usage, text).hint("use letters, digits, '_', '.' and '-'")
        );
    }
    if find(docker, name).await?.is_some_and(|volume| !volume.is_plain) {
        return Err(unsupported(name));
    }
    require_idle(docker, name, true).await?;
    let now =
        std::time::UNIX_EPOCH + std::time::Duration::from_millis(SystemClock.wall().as_millis());
    let time = humantime::format_rfc3339_millis(now).to_string().replace(':', "-");
    let spare = format!("{name}-before-{}", time.trim_end_matches('Z'));
    if find(docker, &spare).await?.is_some() {
        return Err(ApiError::new(
            ErrorCode::Busy,
            format!("Docker volume {spare} already exists"),
        ));
    }
    let staging = docker.create_volume(&spare).await.map_err(of_docker)?.path;
    let staged = async {
        let staging = staging.ok_or_else(|| unsupported(&spare))?;
        let into = staging.clone();
        let unpacking = link.receive_stream(move |input| unpack(input, &into, "", &mut |_| Ok(())));
        let totals = unpacking.await?.map_err(|error| of_transfer(&error))?;
        require_idle(docker, name, true).await?;
        let target = docker.create_volume(name).await.map_err(of_docker)?.path;
        let target = target.ok_or_else(|| unsupported(name))?;
        let had_files = on_thread(move || exchange(&staging, &target)).await?.map_err(|error| {
            ApiError::internal(format!("cannot replace the files of Docker volume {name}: {error}"))
        })?;
        Ok(Written { totals, kept: had_files.then(|| spare.clone()) })
    };
    let outcome: Result<Written, ApiError> = staged.await;
    if !matches!(outcome, Ok(Written { kept: Some(_), .. }))
        && let Err(error) = docker.remove_volume(&spare).await
    {
        tracing::warn!(volume = spare, %error, "cannot remove a temporary Docker volume");
    }
    outcome
}

/// Returns whether `target` had files. After an error it is unchanged.
fn exchange(staging: &Path, target: &Path) -> io::Result<bool> {
    // A takeover has set the volume's directory aside.
    let was_missing = !target.try_exists()?;
    let had_files = !was_missing && std::fs::read_dir(target)?.next().is_some();
    let directory = File::open(staging)?;
    rustix::fs::syncfs(&directory)?;
    let flags = if was_missing { RenameFlags::NOREPLACE } else { RenameFlags::EXCHANGE };
    rustix::fs::renameat_with(CWD, staging, CWD, target, flags)?;
    if let Err(error) = rustix::fs::syncfs(&directory) {
        tracing::warn!(%error, "cannot sync a Docker volume");
    }
    Ok(had_files)
}
