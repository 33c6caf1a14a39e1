//! Coordinates `flocker backup`. This node only reads repositories; their writers change them.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use flocker_agent::context::capabilities::{self, Capability};
use flocker_agent::context::lookup::find_volume;
use flocker_api::{ApiError, ErrorCode, StepState};
use flocker_base::{Name, StoreId};
use flocker_protocol::backup::{
    Backup, BackupCommand, BackupList, BackupRequest, Selection, Source,
};
use flocker_protocol::link::Link;
use flocker_protocol::messages::Signal;
use flocker_protocol::reply::{Outcome, Reply};
use flocker_records::restores;
use flocker_restic::Update;
use flocker_transfers::{connect, master, unless};
use serde::de::DeserializeOwned;
use tokio::task::JoinSet;

mod create;
mod restore;
mod settings;

use crate::archive::Archive;
use crate::context::BackupContext;
use crate::job;
use crate::records::{self, Subject};
use crate::saved::volume_owner;
pub use restore::resume;

/// The most volumes that one command backs up at a time, on all nodes together.
const MAX_AT_ONCE: usize = 16;
/// Together, the time for a move or a failover.
const MASTER_RETRIES: u32 = 8;
const MASTER_RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Carries out one request, over the links of a transfer.
pub(crate) struct Coordinator<'a> {
    pub(crate) cx: Arc<BackupContext>,
    user: Reporter,
    transfer: &'a mut flocker_transfers::Coordinator,
}

/// Runs commands on nodes, and shows their progress to the user.
#[derive(Clone)]
struct Reporter {
    cx: Arc<BackupContext>,
    client: flocker_transfers::Reporter,
}

impl Deref for Reporter {
    type Target = flocker_transfers::Reporter;

    fn deref(&self) -> &Self::Target {
        &self.client
    }
}

impl<'a> Coordinator<'a> {
    pub(crate) fn new(
        cx: Arc<BackupContext>,
        transfer: &'a mut flocker_transfers::Coordinator,
    ) -> Self {
        let user = Reporter { cx: Arc::clone(&cx), client: transfer.user.clone() };
        Self { cx, user, transfer }
    }

    pub(crate) async fn backup(&mut self, request: BackupRequest) -> Outcome {
        if !matches!(request, BackupRequest::Disable(_) | BackupRequest::List(..)) {
            capabilities::require(&self.cx, Capability::Backups)?;
        }
        let user = self.user.clone();
        let abandoned = self.transfer.abandoned.clone();
        let is_restore =
            matches!(request, BackupRequest::Restore(..) | BackupRequest::RestoreStopped(..));
        let work = Box::pin(async {
            match request {
                BackupRequest::Restore(request, reply)
                | BackupRequest::RestoreStopped(request, reply) => {
                    reply.encode(Box::pin(self.restore(request)).await?)
                }
                BackupRequest::Enable(request, reply) => {
                    reply.encode(settings::enable(&user, request).await?)
                }
                BackupRequest::KeyShown(reply) => {
                    reply.encode(settings::key_shown(&user.cx).await?)
                }
                BackupRequest::Disable(reply) => reply.encode(settings::disable(&user.cx).await?),
                BackupRequest::Set { volume, policy, reset, reply } => {
                    reply.encode(settings::set(&user.cx, &volume, policy, reset).await?)
                }
                BackupRequest::Create(selection, reply) => {
                    let backups = Box::pin(create::run(&user, &selection)).await?;
                    reply.encode(BackupList { backups })
                }
                BackupRequest::Prune(selection, reply) => {
                    reply.encode(BackupList { backups: prune(&user, &selection).await? })
                }
                BackupRequest::List(selection, source, reply) => {
                    reply.encode(BackupList { backups: list(&user, &selection, source).await? })
                }
                BackupRequest::Verify(selection, source, reply) => {
                    reply.encode(BackupList { backups: verify(&user, &selection, source).await? })
                }
                BackupRequest::Remove { volume, project, reply } => {
                    reply.encode(BackupList { backups: remove(&user, volume, project).await? })
                }
            }
        });
        // A restore chooses where it can be interrupted.
        if is_restore { work.await } else { unless(abandoned, work).await }
    }
}

impl Reporter {
    /// Runs a command with a progress bar.
    async fn follow<T: DeserializeOwned>(
        &self,
        link: &mut Link,
        command: impl FnOnce(Reply<T>) -> BackupCommand,
        text: &str,
    ) -> Result<T, ApiError> {
        let report = |update| {
            self.signals.offer(match update {
                Update::Bytes { done, total } => {
                    Signal::Bytes { text: text.to_owned(), done, total }
                }
                Update::Retrying(why) => Signal::Warning(format!("retrying a request: {why}")),
            });
        };
        link.follow(command, report).await
    }

    async fn run_on<T: DeserializeOwned>(
        &self,
        node: StoreId,
        command: impl FnOnce(Reply<T>) -> BackupCommand,
        text: &str,
    ) -> Result<T, ApiError> {
        let mut tasks = JoinSet::new();
        self.follow(&mut connect(&self.cx, node, &mut tasks).await?, command, text).await
    }

    /// Reports the outcome for one repository as a step.
    async fn conclude<T: Sync>(
        &self,
        step: &str,
        name: &str,
        outcome: Result<T, ApiError>,
    ) -> Result<T, ApiError> {
        let outcome = outcome.map_err(|error| ApiError {
            message: format!("{name}: {}", self.cx.with_names(&error.message)),
            ..error
        });
        match &outcome {
            Ok(_) => self.step(step, StepState::Done, name.to_owned()).await,
            Err(error) => self.step(step, StepState::Failed, error.message.clone()).await,
        }
        outcome
    }

    /// Has a repository's writer run a job.
    async fn job(
        &self,
        step: &str,
        subject: Subject,
        command: impl Fn(Subject, Reply<Option<Backup>>) -> BackupCommand + Send + Sync,
    ) -> Result<Option<Backup>, ApiError> {
        let cx = &self.cx;
        let settings = crate::settings(cx)?;
        let name = subject.map_or_else(
            || "the definitions".to_owned(),
            |volume| cx.with_names(&format!("volume {volume}")),
        );
        let attempt = || async {
            let writer = subject
                .map_or_else(|| Ok(job::definitions_writer(cx)), |volume| master(cx, volume))?;
            let before = settings.record(&cx.map_view(), subject);
            let done = self.run_on(writer, |reply| command(subject, reply), &name).await;
            // The scheduler may have made this backup already.
            if !matches!(&done, Ok(Some(backup)) if before.backup.last_success == Some(backup.taken))
            {
                cx.until_map(|view| settings.record(view, subject) != before).await;
            }
            done.map_err(|error| {
                if cx.is_live(writer) {
                    error
                } else {
                    ApiError { code: ErrorCode::Fenced, ..error }
                }
            })
        };
        let mut done = Box::pin(attempt()).await;
        // The next master continues from the same restore point.
        let is_upload = matches!(command(subject, Reply::default()), BackupCommand::Upload(..));
        let retries = if is_upload { MASTER_RETRIES } else { 0 };
        for _ in 0..retries {
            if !done.as_ref().is_err_and(|error| error.code == ErrorCode::Fenced) {
                break;
            }
            tokio::time::sleep(MASTER_RETRY_INTERVAL).await;
            done = Box::pin(attempt()).await;
        }
        self.conclude(step, &name, done).await
    }
}

/// The selected volumes of this cluster. One that has opted out counts only if it is named.
fn subjects(user: &Reporter, selection: &Selection) -> Result<Vec<Subject>, ApiError> {
    let view = user.cx.map_view();
    let named = selection.volume.as_ref().map(|name| find_volume(&user.cx, name)).transpose()?;
    if let Some(project) =
        selection.project.as_ref().filter(|project| view.project(project).is_none())
    {
        return Err(ApiError::not_found(format!("project {project} not found")));
    }
    let is_in_project = |volume: &Name| {
        let owner = volume_owner(view.projects().map(|listed| &listed.spec), volume);
        selection.project.as_ref().is_none_or(|project| Some(project) == owner)
    };
    if let Some(volume) = named {
        if !is_in_project(&volume.name) {
            return Err(ApiError::not_found(format!("the project has no volume {}", volume.name)));
        }
        if restores::awaits_restore(&view, volume.id) {
            return Err(ApiError::new(
                ErrorCode::Busy,
                format!("volume {} is not restored yet", volume.name),
            ));
        }
        return Ok(vec![Some(volume.id)]);
    }
    let selected = records::volumes(&view)
        .filter(|volume| !records::own_policy(&view, volume.id).off && is_in_project(&volume.name));
    Ok(selected.map(|volume| Some(volume.id)).collect())
}

async fn prune(user: &Reporter, selection: &Selection) -> Result<Vec<Backup>, ApiError> {
    let (settings, mut all, mut done) =
        (crate::settings(&user.cx)?, subjects(user, selection)?, Vec::new());
    all.extend((selection.volume.is_none() && selection.project.is_none()).then_some(None));
    all.retain(|subject| {
        settings.record(&user.cx.map_view(), *subject).backup.last_success.is_some()
    });
    for subject in all {
        done.push(user.job("prune", subject, BackupCommand::Prune).await);
    }
    done.into_iter().filter_map(Result::transpose).collect()
}

async fn list(
    user: &Reporter,
    selection: &Selection,
    source: Source,
) -> Result<Vec<Backup>, ApiError> {
    let archive = Archive::open(Arc::clone(&user.cx), source, selection).await?;
    let mut all: Vec<_> =
        archive.find(&archive.catalog().await?, selection).await?.into_values().flatten().collect();
    all.sort_by(|a, b| (&a.volume, a.taken).cmp(&(&b.volume, b.taken)));
    Ok(all)
}

async fn verify(
    user: &Reporter,
    selection: &Selection,
    source: Source,
) -> Result<Vec<Backup>, ApiError> {
    let (cx, archive) = (&user.cx, Archive::open(Arc::clone(&user.cx), source, selection).await?);
    let (catalog, mut done) = (archive.catalog().await?, Vec::new());
    if selection.volume.is_none() {
        let read = archive.verify_definitions(selection.project.as_ref()).await;
        done.push(user.conclude("verify", "the definitions", read.map(|()| None)).await);
    }
    for (volume, mut backups) in archive.find(&catalog, selection).await? {
        let is_expected =
            catalog.volumes.iter().any(|saved| saved.id == volume && catalog.needs_backup(saved));
        let name = format!("volume {}", catalog.repositories[&volume].volume);
        let verified = match backups.pop() {
            Some(backup) => {
                let command =
                    |reply| BackupCommand::Verify(archive.access(), backup.clone(), reply);
                let node = master(cx, volume).unwrap_or_else(|_| job::definitions_writer(cx));
                user.run_on(node, command, &name).await.map(|()| Some(backup))
            }
            None if is_expected || selection.volume.is_some() => Err(archive.no_backup("it")),
            None => continue,
        };
        done.push(user.conclude("verify", &name, verified).await);
    }
    done.into_iter().filter_map(Result::transpose).collect()
}

/// Deletes the backups of the volumes of this name that are removed or have opted out.
async fn remove(
    user: &Reporter,
    volume: Name,
    project: Option<Name>,
) -> Result<Vec<Backup>, ApiError> {
    let (cx, archive) = (
        &user.cx,
        Archive::open(Arc::clone(&user.cx), Source::default(), &Selection::default()).await?,
    );
    let (catalog, name) = (archive.catalog().await?, format!("volume {volume}"));
    let hint = format!("remove it first, or run 'flocker backup set {volume} --off'");
    let mut found = archive.find(&catalog, &Selection { volume: Some(volume), project }).await?;
    found.retain(|id, _| catalog.volumes.iter().all(|saved| saved.id != *id || saved.backups.off));
    if found.is_empty() {
        return Err(
            ApiError::new(ErrorCode::Busy, format!("{name} is still being backed up")).hint(hint)
        );
    }
    for id in found.keys().copied() {
        let node = master(cx, id).unwrap_or_else(|_| job::definitions_writer(cx));
        user.run_on(node, |reply| BackupCommand::Remove(id, reply), &name).await?;
    }
    Ok(found.into_values().flatten().collect())
}
