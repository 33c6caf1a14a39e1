//! `flocker backup`.

use std::path::Path;

use flocker_api::{ApiError, ErrorCode, Schema};
use flocker_base::Name;
use flocker_documents::isolation::Restrictions;
use flocker_manifest::read_file;
use flocker_protocol::backup::{
    BackupRequest, Enable, Enabled, Policy, Restore, Restored, Selection, Source,
};
use flocker_protocol::messages::Request;
use flocker_protocol::reply::Reply;
use flocker_restic::{Access, Credentials, Key, Location};
use serde::de::DeserializeOwned;

use super::scope::Use;
use super::{
    Context, NOTHING_CHANGED, READING, confirm, require_terminal, transfers, unless_interrupted,
};
use crate::args::backups as args;
use crate::args::backups::Backup;
use crate::error;
use crate::names::{Kind, Scope, Spelled, normalize};
use crate::output::{self, Ended};
use crate::render::backups as render;

pub(crate) async fn run(context: &Context, command: Backup) -> Result<(), Ended> {
    let selected = async |volume, usage| {
        select(context, volume, false, usage).await.map(|(selection, _)| selection)
    };
    let stored = async |args: args::Stored| {
        let source = source(args.source)?;
        Ok::<_, Ended>((
            select(context, args.volumes.volume, source.from.is_some(), Use::Read).await?.0,
            source,
        ))
    };
    let list = match command {
        Backup::Enable(args) => return enable(context, args).await,
        Backup::Restore(args) => return restore(context, args).await,
        Backup::Rm(args) => return remove(context, args).await,
        Backup::Status => return status(context).await,
        Backup::Set(args) => return set(context, args).await,
        Backup::Disable => {
            ask(context, BackupRequest::Disable).await?;
            return status(context).await;
        }
        Backup::Prune(args) => {
            let selection = selected(args.volume, Use::Destroy).await?;
            ask(context, |reply| BackupRequest::Prune(selection, reply)).await?;
            return status(context).await;
        }
        Backup::Create(args) => {
            let selection = selected(args.volume, Use::Change).await?;
            ask(context, |reply| BackupRequest::Create(selection, reply)).await?
        }
        Backup::Ls(args) => {
            let (selection, source) = stored(args).await?;
            ask(context, |reply| BackupRequest::List(selection, source, reply)).await?
        }
        Backup::Verify(args) => {
            let (selection, source) = stored(args).await?;
            ask(context, |reply| BackupRequest::Verify(selection, source, reply)).await?
        }
    };
    show(context, &render::list(&list, &context.style()), list)
}

async fn ask<T: DeserializeOwned>(
    context: &Context,
    request: impl FnOnce(Reply<T>) -> BackupRequest,
) -> Result<T, ApiError> {
    transfers::ask(context, |reply| Request::Backup(request(reply))).await
}

fn show(
    context: &Context,
    text: &str,
    document: impl serde::Serialize + Schema,
) -> Result<(), Ended> {
    if context.json() {
        return output::document(document);
    }
    output::result(if context.quiet() { "" } else { text })
}

fn usage(text: impl Into<String>) -> ApiError {
    ApiError::new(ErrorCode::Usage, text)
}

fn read<T>(path: &Path, parse: fn(&[u8]) -> Result<T, String>) -> Result<T, ApiError> {
    let content = read_file(path).map_err(|cause| error::of_manifest(&cause).hint(""))?;
    parse(content.bytes()).map_err(|why| usage(format!("cannot use {}: {why}", path.display())))
}

fn source(args: args::Source) -> Result<Source, ApiError> {
    let Some((location, key)) = args.from.zip(args.key_file) else {
        return Ok(Source { from: None, at: args.at });
    };
    let access = Access {
        location: location.try_into().map_err(usage)?,
        key: read(&key, Key::parse)?,
        credentials: args
            .credentials
            .map(|path| read(&path, Credentials::parse))
            .transpose()?
            .unwrap_or_default(),
        upload_limit: None,
    };
    Ok(Source { from: Some(access), at: args.at })
}

/// The volume and its member, or else the project of `-p`. A volume that this cluster does not have
/// goes by the name that `backup ls` shows, within the current project.
async fn select(
    context: &Context,
    volume: Option<Spelled>,
    is_foreign: bool,
    usage: Use,
) -> Result<(Selection, Option<Name>), Ended> {
    let project = || {
        Ok::<_, Ended>(match context.scope()? {
            Scope::Named(project) | Scope::Directory { project, .. } => Some(project),
            Scope::Cluster => None,
        })
    };
    let Some(spelled) = volume else {
        let project = if context.global.project_name.is_some() { project()? } else { None };
        return Ok((Selection { volume: None, project }, None));
    };
    if !is_foreign {
        match context.resolve(&spelled, usage).await {
            Ok(found)
                if found.project.is_some()
                    || context.names().await?.volumes.contains(&found.name()?) =>
            {
                return Ok((
                    Selection { volume: Some(found.name()?), project: found.project },
                    found.member,
                ));
            }
            Err(Ended::Failed(error)) if error.code == ErrorCode::NotFound => {}
            other => drop(other?),
        }
    }
    let name = normalize(&spelled.to_string())
        .map_err(|_invalid| ApiError::not_found(format!("there is no volume {spelled}")))?;
    Ok((
        Selection {
            volume: Some(name),
            project: project()?.filter(|_| !spelled.is_cluster_wide()),
        },
        None,
    ))
}

async fn status(context: &Context) -> Result<(), Ended> {
    let mut status = unless_interrupted(context.client(READING).backups(), NOTHING_CHANGED).await?;
    context
        .retain_own(&mut status.repositories, Kind::Volume, |row| {
            row.volume.as_ref().map_or("", Name::as_str)
        })
        .await?;
    show(context, &render::status(&status, &context.style()), status)
}

async fn set(context: &Context, args: args::Set) -> Result<(), Ended> {
    let found = context.resolve(&args.volume, Use::Destroy).await?;
    let volume: Name = found.name()?;
    if found.has_siblings {
        let text = format!(
            "{} is backed up together with the other volumes of group {volume}",
            args.volume
        );
        return Err(usage(text).hint(format!("to change the whole group, name /{volume}")).into());
    }
    let policy = Policy { every: args.schedule.every, keep: args.schedule.keep, off: args.off };
    ask(context, |reply| BackupRequest::Set { volume, policy, reset: args.default, reply }).await?;
    status(context).await
}

async fn enable(context: &Context, args: args::Enable) -> Result<(), Ended> {
    let request = Enable {
        location: args.location.map(Location::try_from).transpose().map_err(usage)?,
        credentials: args.credentials.map(|path| read(&path, Credentials::parse)).transpose()?,
        key: args.key_file.map(|path| read(&path, Key::parse)).transpose()?,
        policy: Policy { every: args.schedule.every, keep: args.schedule.keep, off: false },
        upload_limit: args.limit_upload,
    };
    let done = ask(context, |reply| BackupRequest::Enable(request, reply)).await?;
    show_key(context, done)?;
    Ok(ask(context, BackupRequest::KeyShown).await?)
}

/// Only the key goes to the standard output, so that it can be redirected into a file.
fn show_key(context: &Context, done: Enabled) -> Result<(), Ended> {
    if context.json() {
        return output::document(done);
    }
    if !context.quiet() {
        output::note(&format!(
            "Backups go to {}; {} node(s) can write there.",
            done.location,
            done.nodes.len()
        ));
        output::note(match done.recovery_key {
            Some(_) => {
                "This recovery key is shown once. Store it outside the cluster: no backup opens without it."
            }
            None => "No new recovery key was made: keep the one that you have.",
        });
    }
    done.recovery_key.map_or(Ok(()), |key| output::result(&format!("{}\n", key.reveal())))
}

async fn restore(context: &Context, args: args::Restore) -> Result<(), Ended> {
    let isolation = restrictions(&args)?;
    let source = source(args.source)?;
    let (selection, member) =
        select(context, args.volume, source.from.is_some(), Use::Destroy).await?;
    match (&selection.volume, &selection.project) {
        (None, None) if !args.all => {
            return Err(usage("name a volume, a project with -p, or --all").into());
        }
        (None, Some(project)) => context.announce(args.rename.as_ref().unwrap_or(project))?,
        _ => {}
    }
    if isolation.any() {
        super::isolation::require_support(context).await?;
    }
    let copy = args.rename.clone().filter(|_| isolation.any() && !args.plan);
    let request = Restore {
        selection,
        source,
        member,
        path: args.path,
        rename: args.rename,
        is_plan: args.plan,
        may_replace: args.replace,
        ignores_placement: args.ignore_placement,
        leaves_stopped: args.no_start,
        is_drill: args.drill,
        isolation,
    };
    let request = |reply| {
        if args.no_start {
            BackupRequest::RestoreStopped(request, reply)
        } else {
            BackupRequest::Restore(request, reply)
        }
    };
    let done = ask(context, request).await?;
    let outcome = require_complete(&done);
    show(context, &render::restored(&done, &context.style()), done)?;
    if let Some(copy) = copy.filter(|_| !context.json() && !context.quiet()) {
        let remedy = isolation.how_to_lift(&copy);
        output::note(&format!("note: project {copy} is a copy: {isolation}; {remedy}"));
    }
    if args.all
        && !args.plan
        && !args.drill
        && !context.json()
        && !context.client(READING).backups().await?.enabled
    {
        output::note(
            "note: this cluster makes no backups yet: run 'flocker backup enable' with a new prefix",
        );
    }
    Ok(outcome?)
}

fn restrictions(args: &args::Restore) -> Result<Restrictions, ApiError> {
    if args.drill || (args.rename.is_some() && args.volume.is_none()) {
        Ok(Restrictions { network: !args.allow_network, schedules: !args.allow_schedules })
    } else if args.allow_network || args.allow_schedules {
        Err(usage("--allow-network and --allow-schedules need --drill, or a project with --as"))
    } else {
        Ok(Restrictions::default())
    }
}

fn require_complete(done: &Restored) -> Result<(), ApiError> {
    let faults = [
        (
            &done.stopped,
            "stopped, because the backup lacks their data",
            "provide the data or accept its loss, then run 'flocker service start'",
        ),
        (
            &done.unisolated,
            "stopped, because they cannot be isolated",
            "restore with --allow-network to run them",
        ),
        (&done.missing, "these volumes have no backup", "list the backups: flocker backup ls"),
    ];
    let Some((names, text, hint)) =
        faults.into_iter().find(|(names, ..)| !names.is_empty() && !done.is_plan)
    else {
        return Ok(());
    };
    let names = Vec::from_iter(names.iter().map(Name::as_str)).join(", ");
    Err(ApiError::new(ErrorCode::Degraded, format!("{text}: {names}")).hint(hint))
}

async fn remove(context: &Context, args: args::Rm) -> Result<(), Ended> {
    require_terminal(!args.yes)?;
    let (Selection { volume: Some(volume), project }, None) =
        select(context, Some(args.volume), false, Use::Destroy).await?
    else {
        return Err(usage("that volume is backed up with its group")
            .hint("name the group: flocker backup ls")
            .into());
    };
    if !args.yes {
        confirm(context, &format!("Delete all backups of volume {volume} for good?"))?;
    }
    let list =
        ask(context, |reply| BackupRequest::Remove { volume: volume.clone(), project, reply })
            .await?;
    show(context, &format!("deleted {} backup(s) of volume {volume}\n", list.backups.len()), list)
}
