//! `flocker snapshot` and the `flocker volume` subcommands that change or inspect one volume.
//! Irreversible commands ask for confirmation.

use std::io::Write as _;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;
use std::sync::Mutex;
use std::time::Duration;

use flocker_api::{
    ApiError, ErrorCode, FilePath, FileRequest, Listing, Progress, VolumeChanged, VolumeEdit,
    VolumeReply, VolumeRequest,
};
use flocker_base::Name;
use flocker_base::sync::locked;
use flocker_manifest::PolicyDraft;

use super::scope::Use;
use super::{
    CHANGING, Context, MAY_GO_ON, NOTHING_CHANGED, confirm, restore_points, unless_interrupted,
    volume_show,
};
use crate::args::snapshots::{
    Branch, BranchDrop, BranchLs, BranchOne, One, Snapshot, SnapshotBrowse, SnapshotChange,
    SnapshotCreate, SnapshotDiff, SnapshotLs, SnapshotMount, SnapshotName, SnapshotRestore,
    SnapshotRm, SnapshotUnmount, Volume, VolumeClone, VolumeCreate, VolumeDiff, VolumeResize,
    VolumeRm, VolumeSet, VolumeUndelete,
};
use crate::names::{Kind, Resolved, Spelled};
use crate::output::{self, Ended};
use crate::remote;
use crate::render::values::clean;

/// Time for what may copy or compare a whole volume.
pub(crate) const LONG: Duration = Duration::from_secs(3600);
/// What takes longer than this says what it is doing.
const SILENT: Duration = Duration::from_secs(1);
/// Entries of a folder asked for at a time.
const PAGE: u32 = 5000;

/// A request to either route about volumes.
enum Request {
    Plain(VolumeRequest),
    Edit(VolumeEdit),
}

impl From<VolumeRequest> for Request {
    fn from(request: VolumeRequest) -> Self {
        Self::Plain(request)
    }
}

/// The path in the replicated volume for one in a Compose volume, with or without a slash at either end.
fn inside(volume: &Resolved, path: Option<PathBuf>) -> Result<FilePath, ApiError> {
    let bytes = path.unwrap_or_default().into_os_string().into_vec();
    let mut parts = Vec::from_iter(volume.member.as_ref().map(|member| member.as_str().as_bytes()));
    for part in bytes.split(|byte| *byte == b'/') {
        match part {
            b"" | b"." => {}
            b".." => {
                return Err(ApiError::new(
                    ErrorCode::Usage,
                    "a path in a volume cannot contain '..'",
                )
                .hint("use a path relative to the volume's root, such as etc/app.conf"));
            }
            part => parts.push(part),
        }
    }
    Ok(parts.join(&b'/').into())
}

/// Asks, and says what is being done if it takes long.
async fn ask(
    context: &Context,
    request: impl Into<Request>,
    after: &str,
) -> Result<VolumeReply, ApiError> {
    let (doing, client) = (Doing::default(), context.client(LONG));
    let asking = async {
        match request.into() {
            Request::Plain(request) => client.volume(&request, |step| doing.is(step)).await,
            Request::Edit(request) => client.edit_volume(&request, |step| doing.is(step)).await,
        }
    };
    doing.said_during(context, unless_interrupted(asking, after)).await
}

/// What the agent is doing, as it says.
#[derive(Default)]
pub(crate) struct Doing(Mutex<String>);

impl Doing {
    pub(crate) fn is(&self, step: &Progress) {
        clean(&step.text).clone_into(&mut locked(&self.0));
    }

    /// Waits for the end, and says what is being done if that takes long.
    pub(crate) async fn said_during<T>(
        &self,
        context: &Context,
        asking: impl Future<Output = T>,
    ) -> T {
        let mut asking = std::pin::pin!(asking);
        let (mut said, bar) = (String::new(), context.bar());
        loop {
            tokio::select! {
                reply = &mut asking => return reply,
                () = tokio::time::sleep(SILENT) => {
                    let now = locked(&self.0).clone();
                    if bar.is_drawn() {
                        bar.show(&now);
                    } else if now != said && !context.quiet() && !context.json() {
                        output::note(&format!("{now} ..."));
                        said = now;
                    }
                }
            }
        }
    }
}

fn nonsense() -> Ended {
    ApiError::internal("unexpected response from the agent")
        .hint("check for a version mismatch with 'flocker version'")
        .into()
}

/// Has something changed and says what was done.
async fn change(context: &Context, request: impl Into<Request>) -> Result<(), Ended> {
    let VolumeReply::Changed(done) = ask(context, request, MAY_GO_ON).await? else {
        return Err(nonsense());
    };
    show_changed(context, done)
}

fn show_changed(context: &Context, done: VolumeChanged) -> Result<(), Ended> {
    if context.json() {
        return output::document(done);
    }
    warn(&done.warnings);
    let text = format!("{}{}\n", crate::render::containers(&done.containers), clean(&done.text));
    if context.quiet() { Ok(()) } else { output::result(&text) }
}

fn warn(warnings: &[String]) {
    for warning in warnings {
        output::note(&format!("warning: {}", clean(warning)));
    }
}

/// The same for what a person should have seen first: tells what would be done, and asks. The request is made for
/// just the snapshot that was told of: what was asked for, such as '10m ago', may be another by then.
async fn change_if_sure(
    context: &Context,
    sure: bool,
    request: impl Fn(bool, Option<String>) -> Request,
) -> Result<(), Ended> {
    let mut seen = None;
    if !sure {
        let VolumeReply::Changed(VolumeChanged { text, snapshot, warnings, containers, .. }) =
            ask(context, request(true, None), NOTHING_CHANGED).await?
        else {
            return Err(nonsense());
        };
        crate::render::containers(&containers).lines().for_each(output::note);
        let warnings: String = warnings.iter().flat_map(|it| ["; ", it]).collect();
        confirm(context, &format!("{}. Continue?", clean(&(text + &warnings))))?;
        seen = snapshot;
    }
    change(context, request(false, seen)).await
}

pub(crate) async fn volume(context: &Context, command: Volume) -> Result<(), Ended> {
    match command {
        Volume::Create(VolumeCreate { name: volume, size, policy }) => {
            change(context, VolumeRequest::Create { volume, policy: policy.draft(size) }).await
        }
        Volume::Set(VolumeSet { volume, policy, dry_run }) => {
            let (volume, policy) =
                (context.name_of(&volume, Use::Change).await?, policy.draft(None));
            change(context, VolumeRequest::Set { volume, policy, dry_run }).await
        }
        Volume::Scrub(One { volume }) => {
            let volume = context.name_of(&volume, Use::Change).await?;
            change(context, VolumeRequest::Scrub { volume }).await
        }
        Volume::Resize(VolumeResize { volume, size }) => {
            let volume = context.name_of(&volume, Use::Change).await?;
            let policy = PolicyDraft { size: Some(size), ..PolicyDraft::default() };
            change(context, VolumeRequest::Set { volume, policy, dry_run: false }).await
        }
        Volume::Rm(args) => remove(context, args).await,
        Volume::Undelete(VolumeUndelete { volume, name }) => {
            // What is not a name may be the end of an id.
            let volume = match Spelled::volume(&volume) {
                Ok(spelled) => context.name_of(&spelled, Use::Change).await?,
                Err(_) => volume,
            };
            change(context, VolumeRequest::Undelete { volume, name }).await
        }
        Volume::Clone(args) => clone(context, args).await,
        Volume::Show(show) => {
            let volume = context.name_of(&show.one.volume, Use::Read).await?;
            match ask(context, VolumeRequest::Show { volume }, NOTHING_CHANGED).await? {
                VolumeReply::Details(details) => {
                    Box::pin(volume_show::run(context, *details)).await
                }
                _ => Err(nonsense()),
            }
        }
        Volume::Diff(VolumeDiff { volume, branch, limit: most }) => {
            let (volume, to) = (context.name_of(&volume, Use::Read).await?, Some(branch));
            diff(context, VolumeRequest::Diff { volume, from: "newest".to_owned(), to, most }).await
        }
        Volume::Branch(command) => branch(context, command).await,
    }
}

async fn remove(context: &Context, args: VolumeRm) -> Result<(), Ended> {
    let found = context.resolve(&args.volume, Use::Destroy).await?;
    let volume: Name = found.name()?;
    change_if_sure(context, args.yes || args.dry_run, |asks, _| {
        let (volume, dry_run) = (volume.clone(), args.dry_run || asks);
        match found.member.clone().filter(|_| found.has_siblings) {
            Some(member) => Request::Edit(VolumeEdit::RemoveMember { volume, member, dry_run }),
            None => VolumeRequest::Remove { volume, keep_ms: args.keep, dry_run }.into(),
        }
    })
    .await
}

async fn clone(context: &Context, args: VolumeClone) -> Result<(), Ended> {
    let (volume, snapshot) = match args.from.split_once('@') {
        Some((volume, snapshot)) => (volume, Some(snapshot.to_owned())),
        None => (args.from.as_str(), None),
    };
    let volume = Spelled::volume(volume).map_err(|error| {
        ApiError::new(ErrorCode::Usage, error)
            .hint("use VOLUME or VOLUME@SNAPSHOT, such as 'data@10m ago'")
    })?;
    let volume = context.name_of(&volume, Use::Change).await?;
    let (names, policy) = (args.names, args.policy.draft(None));
    change(context, VolumeRequest::Clone { volume, snapshot, names, policy }).await
}

async fn branch(context: &Context, command: Branch) -> Result<(), Ended> {
    let (volume, one) = match command {
        Branch::Drop(BranchDrop { one: BranchOne { volume, branch }, yes, dry_run }) => {
            let volume: Name = context.name_of(&volume, Use::Change).await?;
            return change_if_sure(context, yes || dry_run, |asks, _| {
                let (volume, branch) = (volume.clone(), branch.clone());
                VolumeRequest::DropBranch { volume, branch, dry_run: dry_run || asks }.into()
            })
            .await;
        }
        Branch::Ls(BranchLs { volume }) => (volume, None),
        Branch::Show(BranchOne { volume, branch }) => (Some(volume), Some(branch)),
    };
    let volume = match volume {
        Some(volume) => Some(context.name_of(&volume, Use::Read).await?),
        None => None,
    };
    let request = VolumeRequest::Branches { volume };
    let VolumeReply::Branches(mut list) = ask(context, request, NOTHING_CHANGED).await? else {
        return Err(nonsense());
    };
    context.retain_own(&mut list.branches, Kind::Volume, |branch| branch.volume.as_str()).await?;
    if let Some(one) = &one {
        list.branches.retain(|branch| branch.name == *one);
        if list.branches.is_empty() {
            return Err(ApiError::not_found(format!("branch {} not found", clean(one)))
                .hint("list the branches with 'flocker volume branch ls'")
                .into());
        }
    }
    if context.json() {
        output::document(list)
    } else if context.quiet() {
        let lines = list.branches.iter().map(|it| format!("{} {}\n", it.volume, clean(&it.name)));
        output::result(&lines.collect::<String>())
    } else if one.is_some() {
        output::result(&list.branches.iter().map(crate::render::branch).collect::<String>())
    } else {
        output::result(&crate::render::branches(&list, &context.style()))
    }
}

async fn create_snapshot(context: &Context, args: SnapshotCreate) -> Result<(), Ended> {
    let Some(volume) = args.volume.filter(|_| !args.all) else {
        return restore_points::create(context, args.name).await;
    };
    let volume = context.resolve(&volume, Use::Change).await?.name()?;
    let request = match args.name {
        Some(name) => Request::Edit(VolumeEdit::NameSnapshot { volume, snapshot: None, name }),
        None => VolumeRequest::Snapshot { volume }.into(),
    };
    change(context, request).await
}

pub(crate) async fn snapshot(context: &Context, command: Snapshot) -> Result<(), Ended> {
    match command {
        Snapshot::Ls(SnapshotLs { volume, limit: most }) => {
            let volume = context.resolve(&volume, Use::Read).await?.name()?;
            let request = VolumeRequest::Snapshots { volume, most };
            match ask(context, request, NOTHING_CHANGED).await? {
                VolumeReply::Snapshots(list) if context.json() => output::document(list),
                VolumeReply::Snapshots(list) if context.quiet() => {
                    let names = list.snapshots.iter().map(|it| format!("{}\n", it.name));
                    output::result(&names.collect::<String>())
                }
                VolumeReply::Snapshots(list) => {
                    output::result(&crate::render::snapshots(&list, &context.style()))
                }
                _ => Err(nonsense()),
            }
        }
        Snapshot::Create(args) => create_snapshot(context, args).await,
        Snapshot::Name(SnapshotName { volume, snapshot, name }) => {
            let (volume, snapshot) =
                (context.resolve(&volume, Use::Change).await?.name()?, Some(snapshot));
            change(context, Request::Edit(VolumeEdit::NameSnapshot { volume, snapshot, name }))
                .await
        }
        Snapshot::Rm(SnapshotRm {
            volume: Some(volume),
            snapshot: Some(snapshot),
            yes,
            dry_run,
            ..
        }) => {
            let volume: Name = context.name_of(&volume, Use::Change).await?;
            change_if_sure(context, yes || dry_run, |asks, seen| {
                let (volume, snapshot) = (volume.clone(), seen.unwrap_or_else(|| snapshot.clone()));
                VolumeRequest::RemoveSnapshot { volume, snapshot, dry_run: dry_run || asks }.into()
            })
            .await
        }
        Snapshot::Rm(SnapshotRm { all, yes, dry_run, .. }) => {
            restore_points::remove(context, &all.unwrap_or_default(), yes, dry_run).await
        }
        Snapshot::Rollback(args) => roll_back(context, args).await,
        Snapshot::Diff(SnapshotDiff { volume, from, to, limit: most }) => {
            let volume = context.name_of(&volume, Use::Read).await?;
            diff(context, VolumeRequest::Diff { volume, from, to, most }).await
        }
        Snapshot::Browse(args) => browse(context, args).await,
        Snapshot::Restore(args) => restore(context, args).await,
        Snapshot::Mount(_) | Snapshot::Unmount(_) if context.remote().is_some() => {
            let text = "a snapshot can be mounted only on a node";
            let hint = "run this command on a node, or copy files here with 'flocker snapshot \
                 restore --to'";
            Err(ApiError::new(ErrorCode::Usage, text).hint(hint).into())
        }
        Snapshot::Mount(SnapshotMount { volume, snapshot, at }) => {
            let (volume, at) = (context.name_of(&volume, Use::Read).await?, absolute(at)?);
            change(context, VolumeRequest::Mount { volume, snapshot, at }).await
        }
        Snapshot::Unmount(SnapshotUnmount { at }) => {
            change(context, VolumeRequest::Unmount { at: absolute(at)? }).await
        }
    }
}

async fn roll_back(context: &Context, args: SnapshotChange) -> Result<(), Ended> {
    let found = context.resolve(&args.volume, Use::Destroy).await?;
    let volume: Name = found.name()?;
    change_if_sure(context, args.yes || args.dry_run, |asks, seen| {
        let (volume, dry_run) = (volume.clone(), args.dry_run || asks);
        let snapshot = seen.unwrap_or_else(|| args.snapshot.clone());
        match found.member.clone().filter(|_| found.has_siblings) {
            Some(member) => {
                Request::Edit(VolumeEdit::RollBackMember { volume, member, snapshot, dry_run })
            }
            None => VolumeRequest::Rollback { volume, snapshot, dry_run }.into(),
        }
    })
    .await
}

async fn restore(context: &Context, args: SnapshotRestore) -> Result<(), Ended> {
    let SnapshotRestore { volume, snapshot, path, to, dry_run } = args;
    let found =
        context.resolve(&volume, if to.is_some() { Use::Read } else { Use::Change }).await?;
    let (volume, path) = (found.name()?, inside(&found, Some(path))?);
    let to = to.map(absolute).transpose()?;
    let request = |into| VolumeRequest::Restore { volume, snapshot, path, into, dry_run };
    let Some((remote, to)) = context.remote().zip(to.clone()).filter(|_| !dry_run) else {
        return change(context, request(to)).await;
    };
    let write = async |into| ask(context, request(Some(into)), MAY_GO_ON).await;
    let fetched = Box::pin(remote::files::fetch(remote.ssh()?, &to, write)).await?;
    let (VolumeReply::Changed(mut done), there) = fetched else { return Err(nonsense()) };
    done.text = done.text.replace(&*there.to_string_lossy(), &to.to_string_lossy());
    show_changed(context, done)
}

/// The same path for the agent, whose working folder is not the caller's.
fn absolute(path: PathBuf) -> Result<PathBuf, ApiError> {
    std::path::absolute(path)
        .map_err(|error| ApiError::new(ErrorCode::Usage, format!("cannot use that path: {error}")))
}

async fn diff(context: &Context, request: VolumeRequest) -> Result<(), Ended> {
    match ask(context, request, NOTHING_CHANGED).await? {
        VolumeReply::Diff(report) if context.json() => output::document(report),
        VolumeReply::Diff(report) => {
            warn(&report.warnings);
            output::result(&crate::render::diff(&report, context.quiet()))
        }
        _ => Err(nonsense()),
    }
}

async fn browse(context: &Context, args: SnapshotBrowse) -> Result<(), Ended> {
    let SnapshotBrowse { volume, snapshot, path } = args;
    let found = context.resolve(&volume, Use::Read).await?;
    let (volume, path): (Name, _) = (found.name()?, inside(&found, path)?);
    let mut after: Option<FilePath> = None;
    loop {
        let (volume, mut snapshot, path) = (volume.clone(), snapshot.clone(), path.clone());
        let request = VolumeRequest::Browse {
            volume: volume.clone(),
            snapshot: snapshot.clone(),
            path: path.clone(),
            after: after.clone(),
            most: PAGE,
        };
        let VolumeReply::Listing(page) = ask(context, request, NOTHING_CHANGED).await? else {
            return Err(nonsense());
        };
        if after.is_none() && !context.json() {
            warn(&page.warnings);
        }
        if !page.folder && !context.json() {
            page.snapshot.clone_into(&mut snapshot);
            return print(context, FileRequest { volume, snapshot, path }).await;
        }
        let Listing { folder, entries, .. } = &page;
        let first = after.is_none();
        after = entries.last().filter(|_| *folder).map(|last| last.name.clone());
        if context.json() {
            if first || !page.entries.is_empty() {
                output::document(page)?;
            }
        } else {
            output::result(&crate::render::files(&page, context.quiet()))?;
        }
        if after.is_none() {
            return Ok(());
        }
    }
}

/// Prints a file's bytes as they are.
async fn print(context: &Context, request: FileRequest) -> Result<(), Ended> {
    let client = context.client(CHANGING);
    let mut out = std::io::stdout();
    client.file(&request, |piece| output::written(out.write_all(&piece))).await?;
    output::written(out.flush())
}
