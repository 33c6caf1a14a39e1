//! Runs `docker build` for a service's `build`. No shell is involved. Through SSH it builds on the node. Over
//! HTTPS it builds here, and sends the image.
//!
//! Other projects may build under the same tag at the same time, so a build is found by a temporary tag of its own.

use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::process::{ExitStatus, Stdio};

use flocker_api::ApiError;
use flocker_base::Name;
use flocker_engine::docker::images::LocalImages;
use flocker_manifest::loader::Build;
use flocker_model::ImagePin;
use flocker_protocol::image::{ImageTask, PRIVATE_REGISTRY};
use rand::TryRng as _;
use rand::rngs::SysRng;
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;

use super::upload;
use crate::commands::Context;
use crate::remote;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// Nothing is built.
    Plan,
    Build,
    /// The image also gets its pinned name, under which the agent looks for it.
    Deploy,
}

/// Builds the image, unless this is a plan, and returns its id. A plan gets that of the last build, if any.
pub(super) async fn image_id(
    context: &Context,
    project: &Name,
    build: &Build,
    purpose: Purpose,
) -> Result<Option<String>, ApiError> {
    let Some(remote) = context.remote() else { return image_id_on(None, build, purpose).await };
    if let Ok(session) = remote.ssh() {
        let on_node = async |socket: &Path| image_id_on(Some(socket), build, purpose).await;
        return remote::docker::with_socket(session, on_node).await;
    }
    if purpose == Purpose::Plan {
        // Without a pin, the agent would look for the image in a registry.
        let found = upload::ask(context, project, &build.tag, ImageTask::Find(Vec::new())).await?;
        return Ok(Some(found.id.unwrap_or_default()));
    }
    let temporary = run(None, build).await?;
    let send = async |socket: &Path| {
        let local = LocalImages(socket.to_owned());
        upload::send(context, project, &local, &temporary, &build.tag).await
    };
    let sent = with_own_docker(send).await;
    untag(None, &temporary).await;
    sent
}

/// Works with a socket that leads to the daemon of the user's `docker` command, wherever that is.
pub(super) async fn with_own_docker<T>(
    work: impl AsyncFnOnce(&Path) -> Result<T, ApiError>,
) -> Result<T, ApiError> {
    if let Some(socket) = super::local_docker_socket().await {
        return work(&socket).await;
    }
    // CI services often have it on TCP, with client certificates.
    let failed = |error: io::Error| ApiError::internal(format!("cannot reach Docker: {error}"));
    let directory = tempfile::tempdir().map_err(failed)?;
    let dial = async || {
        let (near, far) = std::os::unix::net::UnixStream::pair().map_err(failed)?;
        let (input, output) = (OwnedFd::from(far.try_clone().map_err(failed)?), OwnedFd::from(far));
        // It ends with its input.
        command(None)
            .args(["system", "dial-stdio"])
            .stdin(input)
            .stdout(output)
            .spawn()
            .map_err(failed)?;
        near.set_nonblocking(true)
            .and_then(|()| tokio::net::UnixStream::from_std(near))
            .map_err(failed)
    };
    remote::docker::forward(&directory.path().join("docker.sock"), dial, work).await
}

/// `docker`, for the daemon on this socket or else the user's own.
fn command(socket: Option<&Path>) -> Command {
    let mut command = Command::new("docker");
    command.env_remove(remote::https::TOKEN);
    if let Some(socket) = socket {
        command.env("DOCKER_HOST", format!("unix://{}", socket.display()));
        for name in ["DOCKER_CONTEXT", "DOCKER_TLS", "DOCKER_TLS_VERIFY", "BUILDX_BUILDER"] {
            command.env_remove(name);
        }
    }
    command
}

async fn image_id_on(
    socket: Option<&Path>,
    build: &Build,
    purpose: Purpose,
) -> Result<Option<String>, ApiError> {
    if purpose == Purpose::Plan {
        return Ok(id_of(socket, &build.tag).await.ok());
    }
    let temporary = run(socket, build).await?;
    let id = match id_of(socket, &temporary).await {
        Ok(id) if purpose == Purpose::Deploy => {
            let pin = ImagePin { id, ..ImagePin::default() };
            let name = pin.name(&build.tag);
            output(socket, &["image", "tag", "--", &temporary, &name]).await.map(|_| pin.id)
        }
        id => id,
    };
    untag(socket, &temporary).await;
    id.map(Some).map_err(|why| {
        let text = format!("the built image {} cannot be inspected or tagged: {why}", build.tag);
        ApiError::internal(text).hint("nothing was deployed")
    })
}

async fn id_of(socket: Option<&Path>, image: &str) -> Result<String, String> {
    output(socket, &["image", "inspect", "--format={{.Id}}", "--", image]).await
}

/// If this fails on a node, its agent removes the tag later, as the private image of no project.
async fn untag(socket: Option<&Path>, temporary: &str) {
    drop(output(socket, &["image", "rm", "--no-prune", "--", temporary]).await);
}

pub(super) async fn output(socket: Option<&Path>, arguments: &[&str]) -> Result<String, String> {
    let output = command(socket)
        .args(arguments)
        .kill_on_drop(true)
        .output()
        .await
        .map_err(|it| it.to_string())?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
}

/// Returns the image's temporary tag.
async fn run(socket: Option<&Path>, build: &Build) -> Result<String, ApiError> {
    let number = SysRng
        .try_next_u64()
        .map_err(|error| ApiError::internal(format!("cannot generate a tag: {error}")))?;
    let temporary = format!("{PRIVATE_REGISTRY}/flocker.build/image:{number:016x}");
    let (what, hint) = match docker(socket, build, &temporary).await {
        Ok(status) if status.success() => return Ok(temporary),
        Ok(status) => (format!("'docker build' failed ({status})"), "see its output above"),
        Err(error) => (
            format!("cannot run 'docker': {error}"),
            "install the Docker CLI, or remove 'build' and set 'image' to an existing image",
        ),
    };
    let message = format!("the image {} was not built and nothing was deployed: {what}", build.tag);
    Err(ApiError::internal(message).hint(hint))
}

async fn docker(socket: Option<&Path>, build: &Build, temporary: &str) -> io::Result<ExitStatus> {
    // Builders other than the daemon's would keep the image in their cache. The legacy one lacks the flag.
    let help = output(socket, &["build", "--help"]).await.unwrap_or_default();
    let mut child = command(socket)
        .args(build.arguments.first())
        .args(help.split_whitespace().find(|word| *word == "--load"))
        .arg(format!("--tag={temporary}"))
        .args(build.arguments.iter().skip(1))
        // They would give the same image another id in every build.
        .env("BUILDX_NO_DEFAULT_ATTESTATIONS", "1")
        .stdin(if build.dockerfile.is_some() { Stdio::piped() } else { Stdio::null() })
        // The standard output is for the deployment's result.
        .stdout(io::stderr())
        .kill_on_drop(true)
        .spawn()?;
    if let Some((mut input, dockerfile)) = child.stdin.take().zip(build.dockerfile.as_ref()) {
        match input.write_all(dockerfile.as_bytes()).await {
            // If Docker has exited, its status tells more.
            Err(error) if error.kind() != io::ErrorKind::BrokenPipe => return Err(error),
            _ => {}
        }
    }
    child.wait().await
}
