//! `flocker cp`. One end of [`archive`] runs here, and the other in the container.

use std::io::{self, IsTerminal as _};

use flocker_api::attach::{Said, hear, say};
use flocker_api::{ApiError, Duplex, ErrorCode};
use flocker_engine::archive;
use flocker_model::exec::{CopyEnd, Input};
use flocker_protocol::session::{Action, broken};
use flocker_tasks::spawn_blocking;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::net::unix::pipe;

use super::session;
use crate::args::projects::Cp;
use crate::commands::services::{gone, read_input};
use crate::commands::{Context, unless_interrupted};
use crate::error;
use crate::names::Spelled;
use crate::output::Ended;

const MAX_ERROR_BYTES: usize = 8192;
const INCOMPLETE: &str = "the copy may be incomplete";

fn usage(text: impl Into<String>) -> ApiError {
    ApiError::new(ErrorCode::Usage, text.into())
}

/// `SERVICE:PATH`. A local path with a colon has a slash before it, or begins with a dot.
fn in_service(argument: &str) -> Option<(&str, &str)> {
    argument
        .split_once(':')
        .filter(|(service, _)| !service.contains('/') && !service.starts_with('.'))
}

pub(super) async fn run(context: &Context, args: &Cp) -> Result<(), Ended> {
    let ((service, path), local, is_upload) =
        match (in_service(&args.source), in_service(&args.destination)) {
            (Some(remote), None) => (remote, &args.destination, false),
            (None, Some(remote)) => (remote, &args.source, true),
            _ => return Err(usage("exactly one of the two paths must be SERVICE:PATH").into()),
        };
    if path.is_empty() || local.is_empty() {
        return Err(usage("a path is empty").into());
    }
    let (service, is_stream) = (Spelled::service(service).map_err(usage)?, local == "-");
    let targets = session::targets(context, &service, args.index, is_upload).await?;
    if is_stream && targets.len() > 1 {
        return Err(usage("the standard input goes to one instance").hint("add --index").into());
    } else if is_stream && !is_upload && io::stdout().is_terminal() {
        return Err(usage("a tar archive is not written to a terminal").hint("redirect it").into());
    }
    let source = |path: &str| CopyEnd::Source { path: path.to_owned(), follow: args.follow_link };
    let destination =
        |path: &str| CopyEnd::Destination { path: path.to_owned(), owners: args.archive };
    let (here, there) = match (is_upload, is_stream) {
        (true, true) => (None, destination(&format!("{path}/."))),
        (true, false) => (Some(source(local)), destination(path)),
        (false, _) => ((!is_stream).then(|| destination(local)), source(path)),
    };
    for target in targets {
        let copying = async {
            let stream = session::enter(context, target, Action::Copy(there.clone())).await?;
            if is_upload {
                upload(stream, here.clone()).await
            } else {
                download(stream, here.clone()).await
            }
        };
        unless_interrupted(copying, INCOMPLETE).await?;
    }
    Ok(())
}

fn local_error(error: &io::Error) -> ApiError {
    error::of_io(format!("cannot copy: {error}"), error)
}

async fn upload(stream: Box<dyn Duplex>, source: Option<CopyEnd>) -> Result<(), ApiError> {
    let ((from_agent, mut to_agent), (reader, writer)) =
        (tokio::io::split(stream), io::pipe().map_err(broken)?);
    let mut pieces = if source.is_some() { read_input(reader) } else { read_input(io::stdin()) };
    let packing = spawn_blocking(move || {
        source.map_or(Ok(()), |end| archive::run(&end, io::empty(), writer))
    });
    let sending = async move {
        while let Some(piece) = pieces.recv().await {
            if say(&mut to_agent, &Input::Bytes(piece)).await.is_err() {
                break;
            }
        }
        drop(say(&mut to_agent, &Input::End).await);
        std::future::pending().await
    };
    let remote = tokio::select! {
        outcome = receive(from_agent, tokio::io::sink()) => outcome,
        never = sending => never,
    };
    match packing.await.map_err(broken)? {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(local_error(&error)),
        _ => remote,
    }
}

async fn download(stream: Box<dyn Duplex>, destination: Option<CopyEnd>) -> Result<(), ApiError> {
    let (mut reader, writer) = io::pipe().map_err(broken)?;
    let writer = pipe::Sender::from_owned_fd(writer.into()).map_err(broken)?;
    let unpacking = spawn_blocking(move || match destination {
        Some(end) => archive::run(&end, &mut reader, io::sink())
            .and_then(|()| io::copy(&mut reader, &mut io::sink()))
            .map(drop),
        None => io::copy(&mut reader, &mut io::stdout())
            .and_then(|_| io::Write::flush(&mut io::stdout())),
    });
    let remote = receive(stream, writer).await;
    remote.and(unpacking.await.map_err(broken)?.map_err(|error| local_error(&error)))
}

/// Waits for the container's end. If `output` fails, its reader has the reason.
async fn receive(
    mut from: impl AsyncRead + Unpin,
    mut output: impl AsyncWrite + Unpin,
) -> Result<(), ApiError> {
    let mut why = String::new();
    loop {
        match hear(&mut from).await.map_err(broken)? {
            Some(Said::Out(bytes)) => {
                if output.write_all(&bytes).await.is_err() {
                    return Ok(());
                }
            }
            Some(Said::Err(bytes)) if why.len() < MAX_ERROR_BYTES => {
                why += &String::from_utf8_lossy(&bytes);
            }
            Some(Said::Err(_) | Said::Note(_)) => {}
            Some(Said::Ended(0)) => return Ok(()),
            Some(Said::Ended(_)) if why.is_empty() => {
                return Err(ApiError::internal("the container has stopped").hint(INCOMPLETE));
            }
            Some(Said::Ended(_)) => {
                let why = why.trim_start_matches("error: ");
                return Err(ApiError::internal(format!("cannot copy: in the container, {why}")));
            }
            Some(Said::Failed(text)) => return Err(Said::error_of(&text)),
            None => return Err(gone()),
        }
    }
}
