//! Runs `docker build` for a service's `build`. No shell is involved.

use std::io;
use std::process::{ExitStatus, Stdio};

use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;

use crate::api::ApiError;
use crate::manifest::loader::Build;

pub(super) async fn run(build: &Build) -> Result<(), ApiError> {
    let (what, hint) = match docker(build).await {
        Ok(status) if status.success() => return Ok(()),
        Ok(status) => (format!("'docker build' failed ({status})"), "see its output above"),
        Err(error) => (
            format!("cannot run 'docker': {error}"),
            "install Docker's command line, or name an existing image in 'image' without 'build'",
        ),
    };
    let message = format!("the image {} was not built and nothing was deployed: {what}", build.tag);
    Err(ApiError::internal(message).hint(hint))
}

async fn docker(build: &Build) -> io::Result<ExitStatus> {
    let mut child = Command::new("docker")
        .args(&build.arguments)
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
