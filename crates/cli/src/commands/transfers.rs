//! `flocker volume import` and `export`, and the command line's end of any transfer.

use std::fs::File;
use std::io::{self, IsTerminal as _};
use std::os::fd::{AsFd as _, BorrowedFd};
use std::path::{Path, PathBuf};
use std::task::Poll;

use flocker_api::{ApiError, Duplex, ErrorCode, ExportRequest, Exported};
use flocker_base::Name;
use flocker_engine::docker;
use flocker_protocol::backup::BackupRequest;
use flocker_protocol::link::{Link, Signaller};
use flocker_protocol::machine::{Grant, Machine};
use flocker_protocol::messages::{Location, Place, Request, Signal, Transferred};
use flocker_protocol::reply::{Outcome, Reply};
use flocker_protocol::with_hint;
use futures_util::FutureExt as _;
use indicatif::HumanBytes;
use serde::de::DeserializeOwned;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::deploy::local_docker_socket;
use super::scope::Use;
use super::{CHANGING, Context, MAY_GO_ON, NOTHING_CHANGED, snapshots, unless_interrupted};
use crate::args::transfers::{VolumeExport, VolumeImport};
use crate::names::Scope;
use crate::output::{self, Ended};
use crate::render::values::clean;
use crate::{error, remote};

/// Opens a transfer; `None` if the agent is too old for that.
pub(super) async fn open(context: &Context) -> Result<Option<impl Duplex + use<>>, ApiError> {
    // A short `--timeout` is meant for the work, and must not make the agent look absent.
    let deadline = context.timeout().unwrap_or(CHANGING).max(super::READING);
    match context.client_with(deadline).transfer().await {
        Err(error) if error.code == ErrorCode::NotFound => Ok(None),
        opened => opened.map(Some),
    }
}

pub(crate) fn too_old() -> ApiError {
    ApiError::new(ErrorCode::Usage, "the agent is too old for this command")
        .hint("restart it with release 0.3 or later: see 'flocker version'")
}

/// Opens a transfer for a request that involves nothing on this machine, and runs it.
pub(super) async fn ask<T: DeserializeOwned>(
    context: &Context,
    request: impl FnOnce(Reply<T>) -> Request,
) -> Result<T, ApiError> {
    let stream = open(context).await?.ok_or_else(too_old)?;
    Box::pin(run(context, stream, request, Grant::default())).await
}

/// Sends a request, and serves the agent's commands for this machine until the request is done.
pub(super) async fn run<T: DeserializeOwned>(
    context: &Context,
    stream: impl Duplex + 'static,
    request: impl FnOnce(Reply<T>) -> Request,
    grant: Grant,
) -> Result<T, ApiError> {
    let reply = Reply::default();
    reply.decode(exchange(context, stream, request(reply), grant).await)
}

async fn exchange(
    context: &Context,
    stream: impl Duplex + 'static,
    request: Request,
    grant: Grant,
) -> Outcome {
    let mut tasks = JoinSet::new();
    let (link, signals) = Link::over(stream, "the agent", &mut tasks);
    let agent = link.signaller();
    let is_remote = context.remote().is_some();
    let socket = async move {
        let socket = local_docker_socket().await.filter(|socket| socket.exists())?;
        // On a node, the agent searches the same Docker with the rights that this user may lack.
        (is_remote || docker::answers(&socket).await).then_some(socket)
    };
    // The agent undoes nothing of these, so Ctrl-C ends the command at once, with this hint.
    let hint = match request {
        Request::Inspect { .. }
        | Request::PlanServiceRollback(..)
        | Request::Restart { is_plan: true, .. }
        | Request::Backup(BackupRequest::List(..)) => Some(NOTHING_CHANGED),
        Request::Rollback(..) | Request::RestorePoint(..) => Some(MAY_GO_ON),
        _ => None,
    };
    let termination = match hint {
        Some(_) => Termination(Vec::new()),
        None => Termination::listen_with(is_ended_by_hangup(&request))?,
    };
    agent.send(Signal::Request(Box::new(request))).await;
    let following = async {
        let following = follow(context, agent, signals, termination);
        let outcome = if let Some(hint) = hint {
            unless_interrupted(following, hint).await
        } else {
            following.await
        };
        // The link closes, and the machine then undoes what is unfinished.
        tasks.abort_all();
        outcome
    };
    let serving = Box::pin(Machine::of_client(socket.boxed(), grant).serve(link));
    match tokio::join!(following, serving) {
        (Err(error), Err(why)) => {
            Err(with_hint(error, &format!("Docker Compose may be stopped: {why}")))
        }
        (outcome, _) => outcome,
    }
}

/// The agent finishes the other requests when the terminal is lost, as it does when the connection is.
const fn is_ended_by_hangup(request: &Request) -> bool {
    !matches!(
        request,
        Request::Lifecycle(..)
            | Request::Restart { .. }
            | Request::Backup(BackupRequest::Restore(..))
    )
}

/// The signals that ask this process to end. Once they are listened to, none of them ends it by itself.
pub(crate) struct Termination(Vec<tokio::signal::unix::Signal>);

impl Termination {
    pub(super) fn listen() -> Result<Self, ApiError> {
        Self::listen_with(true)
    }

    pub(crate) fn listen_with(hangup: bool) -> Result<Self, ApiError> {
        // Under `nohup`, the end of the terminal session must not end the transfer.
        let kinds = [SignalKind::interrupt(), SignalKind::terminate()].into_iter();
        let all = kinds
            .chain((hangup && !ignores_hangup()).then(SignalKind::hangup))
            .map(signal)
            .collect::<io::Result<_>>();
        all.map(Self).map_err(|error| ApiError::internal(format!("cannot handle signals: {error}")))
    }

    /// Cancel safe.
    pub(crate) async fn requested(&mut self) {
        std::future::poll_fn(|cx| {
            let has_come = self.0.iter_mut().any(|signal| signal.poll_recv(cx).is_ready());
            if has_come { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }
}

fn ignores_hangup() -> bool {
    let Ok(status) = std::fs::read_to_string("/proc/self/status") else {
        // macOS has no /proc. A child inherits an ignored signal, and so survives it.
        let child = std::process::Command::new("/bin/sh").args(["-c", "kill -HUP $$"]).status();
        return child.is_ok_and(|status| status.success());
    };
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    ignored
        .and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok())
        .is_some_and(|mask| mask & 1 == 1)
}

/// Shows the progress. The first signal of `termination` asks the agent to undo its work,
/// and the second stops waiting for that.
async fn follow(
    context: &Context,
    agent: Signaller,
    mut signals: mpsc::Receiver<Signal>,
    mut termination: Termination,
) -> Outcome {
    let (bar, is_shown, mut is_interrupted) =
        (context.bar(), !context.json() && !context.quiet(), false);
    let interrupted = || ApiError::new(ErrorCode::Interrupted, "interrupted").hint(MAY_GO_ON);
    loop {
        let signal = tokio::select! {
            biased;
            () = termination.requested() => Some(Signal::Interrupt),
            signal = signals.recv() => signal,
        };
        match signal {
            Some(Signal::Done(outcome)) => return outcome,
            Some(Signal::Interrupt) | None if is_interrupted => return Err(interrupted()),
            Some(Signal::Interrupt) => {
                is_interrupted = true;
                let asked =
                    tokio::time::timeout(super::READING, agent.send(Signal::Interrupt)).await;
                asked.map_err(|_elapsed| interrupted())?;
            }
            Some(Signal::Step(step)) if is_shown => {
                output::note(&crate::render::step(&step, &context.style()));
                bar.show(&format!("{}: {}", step.step, step.text));
            }
            Some(Signal::Bytes { text, done, total: 0 }) => {
                bar.show(&format!("{text}: {}", HumanBytes(done)));
            }
            Some(Signal::Bytes { text, done, total }) => {
                bar.show_bytes(&text, done.min(total), total);
            }
            Some(Signal::Note(text)) if !context.quiet() => {
                output::note(&format!("note: {}", clean(&text)));
            }
            Some(Signal::Warning(text)) => output::note(&format!("warning: {}", clean(&text))),
            Some(Signal::Step(_) | Signal::Note(_) | Signal::Request(_)) => {}
            None => {
                let text = "the agent disconnected during the request";
                return Err(ApiError::new(ErrorCode::NoAgent, text).hint(
                    "run 'flocker status' to check whether it restarted and what was completed",
                ));
            }
        }
    }
}

fn usage(text: &str, hint: &str) -> ApiError {
    ApiError::new(ErrorCode::Usage, text).hint(hint)
}

fn unusable(path: &Path, cause: &io::Error) -> ApiError {
    error::of_io(format!("cannot use {}: {cause}", path.display()), cause)
}

/// The standard input or output, for an archive.
fn standard(stream: BorrowedFd<'_>) -> Result<File, ApiError> {
    if stream.is_terminal() {
        return Err(usage("a terminal cannot carry a tar archive", "redirect it, or name a file"));
    }
    Ok(stream.try_clone_to_owned().map_err(|cause| unusable(Path::new("-"), &cause))?.into())
}

/// An absolute path that does not exist.
fn new_path(path: &Path) -> Result<PathBuf, ApiError> {
    let path = std::path::absolute(path).map_err(|cause| unusable(path, &cause))?;
    match path.symlink_metadata() {
        Ok(_) => Err(usage(
            &format!("{} already exists", path.display()),
            "specify a path that does not exist",
        )),
        Err(_) => Ok(path),
    }
}

/// Imports into a volume, or into one member of a group.
pub(super) async fn import(context: &Context, args: &VolumeImport) -> Result<(), Ended> {
    let found = context.resolve(&args.volume, Use::Destroy).await?;
    let (volume, member) = (found.name()?, found.member);
    let (place, archive) = match (&args.from, &args.from_docker) {
        (Some(path), _) if path == Path::new("-") => {
            (Place::Archive, Some(standard(io::stdin().as_fd())?))
        }
        (Some(path), _) if path.is_dir() => {
            (Place::Path(std::path::absolute(path).map_err(|cause| unusable(path, &cause))?), None)
        }
        (Some(path), _) => {
            (Place::Archive, Some(File::open(path).map_err(|cause| unusable(path, &cause))?))
        }
        (None, name) => (Place::DockerVolume(name.clone().unwrap_or_default()), None),
    };
    let grant = Grant { readable: vec![place.clone()], archive, ..Grant::default() };
    let from = Location { place, node: args.node.clone() };
    let request = |reply| Request::Import { volume, member, from, restart: args.restart, reply };
    let done = run(context, open(context).await?.ok_or_else(too_old)?, request, grant).await?;
    let kept =
        done.kept.as_ref().map(|branch| format!("; its previous data is kept as branch {branch}"));
    let text = format!("imported {} from {} into {}", size(&done), done.place, subject(&done));
    show(context, done, &(text + &kept.unwrap_or_default()))
}

/// Exports a volume, or one member of a group.
pub(super) async fn export(context: &Context, args: &VolumeExport) -> Result<(), Ended> {
    let found = context.resolve(&args.volume, Use::Read).await?;
    let (volume, member): (Name, _) = (found.name()?, found.member);
    let mut refusal = too_old();
    // In a project, a volume is exported as it is now, like a group's member. That is written by this
    // process, and only root can keep the owners.
    let is_current = found.project.is_some()
        && args.branch.is_none()
        && !args.volume.is_cluster_wide()
        && rustix::process::geteuid().is_root()
        && context.scope()? != Scope::Cluster;
    let stream = if is_current { open(context).await? } else { None };
    if let (Some(to), None, None, None) = (&args.to, &member, &args.snapshot, &stream) {
        match export_on_node(context, &volume, args.branch.clone(), to).await {
            // Another node may have it.
            Err(error) if error.code == ErrorCode::NotFound => refusal = error,
            exported => return show_directory(context, exported?),
        }
    }
    let mut partial = None;
    let (place, archive) = match (&args.to, &args.tar) {
        (Some(path), _) => (Place::Path(new_path(path)?), None),
        (_, Some(path)) if path == Path::new("-") => {
            (Place::Archive, Some(standard(io::stdout().as_fd())?))
        }
        (_, Some(path)) => {
            let path = new_path(path)?;
            let file = tempfile::Builder::new()
                .prefix(".flocker-export-")
                .tempfile_in(path.parent().unwrap_or(&path));
            let opened = file.and_then(|file| Ok((file.as_file().try_clone()?, file)));
            let (archive, file) = opened.map_err(|cause| unusable(&path, &cause))?;
            partial = Some((file, path));
            (Place::Archive, Some(archive))
        }
        (None, None) => (Place::DockerVolume(args.to_docker.clone().unwrap_or_default()), None),
    };
    let grant = Grant { writable: Some(place.clone()), archive, ..Grant::default() };
    let to = Location { place: place.clone(), node: args.node.clone() };
    let snapshot = args.snapshot.clone().or_else(|| args.branch.clone());
    let request = |reply| Request::Export { volume, member, snapshot, to, reply };
    let stream = match stream {
        Some(stream) => stream,
        None => open(context).await?.ok_or(refusal)?,
    };
    let mut done = run(context, stream, request, grant).await?;
    match (place, done.head, partial) {
        (Place::Path(into), Some(head), _) => {
            return show_directory(context, Exported { into, head });
        }
        // The standard output is the archive.
        (Place::Archive, _, None) => return Ok(()),
        (_, _, Some((file, path))) => {
            let placed =
                file.as_file().sync_all().and_then(|()| Ok(file.persist_noclobber(&path)?));
            placed.map_err(|cause| unusable(&path, &cause))?;
            done.place = path.display().to_string();
        }
        _ => {}
    }
    let kept = done
        .kept
        .as_ref()
        .map(|name| format!("; its previous files are kept in Docker volume {name}"));
    let text = format!("exported {} from {} to {}", size(&done), subject(&done), done.place);
    show(context, done, &(text + &kept.unwrap_or_default()))
}

/// Has the agent write its own replica's newest snapshot, or a branch.
async fn export_on_node(
    context: &Context,
    volume: &Name,
    branch: Option<String>,
    to: &Path,
) -> Result<Exported, ApiError> {
    // The agent's working directory is not the caller's.
    let into = std::path::absolute(to)
        .map_err(|error| usage(&format!("cannot use {}: {error}", to.display()), ""))?;
    let is_newest = branch.is_none();
    let write = async |into| {
        let request = ExportRequest { volume: volume.clone(), branch, into };
        let (doing, client) = (snapshots::Doing::default(), context.client(snapshots::LONG));
        let exporting = client.export(&request, |step| doing.is(step));
        let done = doing.said_during(context, unless_interrupted(exporting, MAY_GO_ON)).await;
        if done.is_ok() && is_newest && !context.quiet() && !context.json() {
            output::note("note: this is the node's newest snapshot; --tar includes later writes");
        }
        done
    };
    let Some(remote) = context.remote() else { return write(into).await };
    let (exported, _) = Box::pin(remote::files::fetch(remote.ssh()?, &into, write)).await?;
    Ok(Exported { into, ..exported })
}

fn size(done: &Transferred) -> String {
    format!("{} file(s), {},", done.files, HumanBytes(done.bytes))
}

fn subject(Transferred { volume, member, .. }: &Transferred) -> String {
    member
        .as_ref()
        .map_or_else(|| format!("volume {volume}"), |member| format!("{member} in volume {volume}"))
}

fn show_directory(context: &Context, exported: Exported) -> Result<(), Ended> {
    let text = format!("exported {} to {}", exported.head, exported.into.display());
    show(context, exported, &text)
}

fn show(
    context: &Context,
    document: impl serde::Serialize + flocker_api::Schema,
    text: &str,
) -> Result<(), Ended> {
    if context.json() {
        output::document(document)
    } else if context.quiet() {
        Ok(())
    } else {
        output::result(&format!("{}\n", clean(text)))
    }
}

#[cfg(test)]
mod tests {
    use flocker_protocol::backup::Restore;

    use super::*;

    #[test]
    fn a_lost_terminal_does_not_end_a_restore() {
        let restore = BackupRequest::Restore(Restore::default(), Reply::default());
        assert!(!is_ended_by_hangup(&Request::Backup(restore)));
        assert!(is_ended_by_hangup(&Request::Backup(BackupRequest::Disable(Reply::default()))));
    }
}
