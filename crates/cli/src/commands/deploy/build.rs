//! Runs `docker build` for a service's `build`. No shell is involved. A remote command builds on its node.

use std::io;
use std::path::Path;
use std::process::{ExitStatus, Stdio};

use flocker_api::ApiError;
use flocker_manifest::loader::Build;
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;

use crate::commands::Context;
use crate::remote;

/// Builds the image, unless this is a plan, and returns its id. A plan gets that of the last build, if any.
pub(super) async fn image_id(
    context: &Context,
    build: &Build,
    is_plan: bool,
) -> Result<Option<String>, ApiError> {
    let Some(remote) = context.remote() else { return image_id_on(None, build, is_plan).await };
    let on_node = async |socket: &Path| image_id_on(Some(socket), build, is_plan).await;
    remote::docker::with_socket(&remote.session, on_node).await
}

/// `docker`, for the daemon on this socket or else the user's own.
fn command(socket: Option<&Path>) -> Command {
    let mut command = Command::new("docker");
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
    is_plan: bool,
) -> Result<Option<String>, ApiError> {
    if !is_plan {
        run(socket, build).await?;
    }
    match output(socket, &["image", "inspect", "--format={{.Id}}", "--", &build.tag]).await {
        Err(why) if !is_plan => {
            let text = format!("the built image {} cannot be inspected: {why}", build.tag);
            Err(ApiError::internal(text).hint("nothing was deployed"))
        }
        id => Ok(id.ok()),
    }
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

async fn run(socket: Option<&Path>, build: &Build) -> Result<(), ApiError> {
    let (what, hint) = match docker(socket, build).await {
        Ok(status) if status.success() => return Ok(()),
        Ok(status) => (format!("'docker build' failed ({status})"), "see its output above"),
        Err(error) => (
            format!("cannot run 'docker': {error}"),
            "install the Docker CLI, or remove 'build' and set 'image' to an existing image",
        ),
    };
    let message = format!("the image {} was not built and nothing was deployed: {what}", build.tag);
    Err(ApiError::internal(message).hint(hint))
}

async fn docker(socket: Option<&Path>, build: &Build) -> io::Result<ExitStatus> {
    // Builders other than the daemon's would keep the image in their cache. The legacy one lacks the flag.
    let help = output(socket, &["build", "--help"]).await.unwrap_or_default();
    let mut child = command(socket)
        .args(build.arguments.first())
        .args(help.split_whitespace().find(|word| *word == "--load"))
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
