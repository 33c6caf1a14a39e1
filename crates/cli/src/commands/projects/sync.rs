//! `flocker sync`: finds a project's writable relative paths, and keeps the baselines of their exchanges.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::path::{Component, Path, PathBuf};

use flocker_api::{ApiError, ErrorCode, ProjectNames, Schema};
use flocker_base::{Name, VolumeId, durable};
use flocker_manifest::project::is_copy_key;
use flocker_protocol::exchange::driver::{self, Exchange, Options, Outcome};
use flocker_protocol::exchange::plan::{self, Baseline};
use flocker_protocol::exchange::tree::{Role, Tree};
use flocker_protocol::exchange::{Answer, Operation, Place};
use flocker_protocol::session::{Request, broken};
use serde::Serialize;

use super::session;
use crate::args::projects::SyncFiles;
use crate::commands::deploy::run::ComposeFile;
use crate::commands::{Context, deploy, unless_interrupted};
use crate::output::{self, Ended};
use crate::render::values::clean;
use crate::{error, names};

/// In the project's directory. It has a baseline for each volume.
const STATE_DIRECTORY: &str = ".flocker-sync";
const BASELINE_VERSION: u8 = 1;
const MAX_BASELINE_BYTES: usize = 1 << 30;

/// A writable relative path that is deployed.
pub(crate) struct Directory {
    /// Absolute, and without links.
    pub(crate) path: PathBuf,
    volume: Name,
    member: Name,
    project_directory: PathBuf,
    /// Whether the project was last deployed from there.
    is_origin: bool,
}

/// What differed.
#[derive(Default, Serialize)]
pub(crate) struct Synced {
    pub(crate) files: Vec<Line>,
}

#[derive(Serialize)]
pub(crate) struct Line {
    path: String,
    pub(crate) result: Outcome,
    #[serde(skip_serializing_if = "String::is_empty")]
    error: String,
}

impl Schema for Synced {
    const SCHEMA: &'static str = "flocker.synced/1";
}

pub(super) async fn run(context: &Context, args: &SyncFiles) -> Result<(), Ended> {
    let file =
        ComposeFile::with_all_profiles(context, &deploy::options_with(context, &args.source)?)?;
    let all = context.names().await?;
    let project =
        file.project_in(&all)?.ok_or_else(|| names::unknown_project(&all, file.name()))?;
    let (directories, mut chosen) = (directories(&file, project), Vec::new());
    for path in &args.paths {
        // A note of `exec` names it from the project's directory.
        let within = |path: &Path| containing(&directories, &real_path(path));
        chosen.push(within(path).or_else(|| within(&file.directory().join(path))).ok_or_else(
            || {
                let text = format!(
                    "{} is in no writable relative path of project {}",
                    path.display(),
                    project.name
                );
                ApiError::not_found(text).hint("'flocker deploy' sends new and read-only paths")
            },
        )?);
    }
    if args.paths.is_empty() {
        chosen.extend(directories.iter().map(|directory| (directory, PathBuf::new())));
    }
    context.announce(&project.name)?;
    let mut synced = Synced::default();
    for (directory, below) in chosen {
        let options =
            Options { below, dry_run: args.dry_run, delete: args.delete, ..Options::default() };
        if let Err(error) = directory.sync(context, &options, &mut synced).await {
            if error.code == ErrorCode::Interrupted {
                return Err(error.into());
            }
            synced.add(&directory.path, Outcome::Failed, error.message);
        }
    }
    let verdict = synced.verdict();
    if context.json() {
        output::document(synced)?;
    } else if !context.quiet() {
        for line in &synced.files {
            output::result(&format!("{}\n", line.text()))?;
        }
        let count = |result| synced.files.iter().filter(|line| line.result == result).count();
        let [sent, fetched] = [Outcome::Sent, Outcome::Fetched].map(count);
        let verb = if args.dry_run { "would be " } else { "" };
        output::result(&format!("{sent} file(s) {verb}sent, {fetched} fetched\n"))?;
    }
    Ok(verdict?)
}

/// The paths come from the local file, so that no agent chooses what is written here.
pub(crate) fn directories(file: &ComposeFile, project: &ProjectNames) -> Vec<Directory> {
    let mut found = Vec::new();
    for (_, location) in project.volumes.iter().filter(|(key, _)| !is_copy_key(key)) {
        let Some((path, member)) = location.path.as_ref().zip(location.member.clone()) else {
            continue;
        };
        let local = real_path(&file.directory().join(path));
        if file.has_writable(path) && found.iter().all(|other: &Directory| other.path != local) {
            found.push(Directory {
                path: local,
                volume: location.volume.clone(),
                member,
                project_directory: file.directory().to_owned(),
                is_origin: project
                    .directory
                    .as_ref()
                    .is_none_or(|own| Path::new(own) == file.directory()),
            });
        }
    }
    found
}

/// The directory that has this path, and the path within it.
pub(crate) fn containing<'a>(
    all: &'a [Directory],
    path: &Path,
) -> Option<(&'a Directory, PathBuf)> {
    all.iter().find_map(|own| Some((own, path.strip_prefix(&own.path).ok()?.to_owned())))
}

/// An absolute path without links. It need not exist.
pub(crate) fn real_path(path: &Path) -> PathBuf {
    let mut real = std::env::current_dir().unwrap_or_default();
    for part in path.components().filter(|part| *part != Component::CurDir) {
        if part == Component::ParentDir {
            real.pop();
        } else {
            real.push(part);
            real = real.canonicalize().unwrap_or(real);
        }
    }
    real
}

/// Lists both sides. Also returns the volume, if the place is in one.
pub(crate) async fn open(
    context: &Context,
    local: &Path,
    place: Place,
) -> Result<(Exchange, Option<VolumeId>), ApiError> {
    let role = if matches!(place, Place::Member { .. }) { Role::Local } else { Role::Source };
    let mut stream =
        session::open(context, &Request::Exchange { place, is_relayed: false }).await?;
    let Answer::Opened(volume) = driver::receive(&mut stream).await? else {
        return Err(broken("the answer is invalid"));
    };
    let tree = Tree::new(local.to_owned(), role, &std::process::id().to_string());
    Ok((Exchange::open(tree, Box::new(stream)).await?, volume))
}

impl Directory {
    pub(crate) async fn sync(
        &self,
        context: &Context,
        options: &Options,
        synced: &mut Synced,
    ) -> Result<(), ApiError> {
        let syncing = async {
            let _lock = (!options.dry_run).then(|| self.prepare()).transpose()?;
            let place = Place::Member { volume: self.volume.clone(), member: self.member.clone() };
            let (mut exchange, volume) = open(context, &self.path, place).await?;
            let volume = volume.ok_or_else(|| broken("the answer is invalid"))?;
            let state = self
                .project_directory
                .join(STATE_DIRECTORY)
                .join(format!("{}.{volume}", self.member));
            exchange.baseline = match read_baseline(&state)? {
                Some(baseline) => baseline,
                None if self.has_populated(volume) => {
                    plan::infer(&exchange.listings, created_ns(volume))
                }
                None => Baseline::new(),
            };
            synced.carry(context, &mut exchange, &self.path, options).await?;
            // A file counts as sent only once it is replicated. Otherwise its loss would pass for a removal.
            exchange.remote.call(Operation::Finish).await?;
            if options.dry_run {
                return Ok(());
            }
            let bytes = postcard::to_stdvec(&exchange.baseline).map_err(broken)?;
            durable::write(&state, BASELINE_VERSION, &bytes)
                .map_err(|error| ApiError::internal(error.to_string()))
        };
        unless_interrupted(Box::pin(syncing), "the next 'flocker sync' continues").await
    }

    /// Creates the directories that it needs, and excludes other exchanges of this checkout.
    fn prepare(&self) -> Result<File, ApiError> {
        let state = self.project_directory.join(STATE_DIRECTORY);
        let failed =
            |error| error::of_io(format!("cannot use {}: {error}", state.display()), &error);
        let lock = fs::create_dir_all(&state).and_then(|()| File::open(&state)).map_err(failed)?;
        if matches!(lock.try_lock(), Err(fs::TryLockError::WouldBlock)) {
            return Err(ApiError::new(
                ErrorCode::Busy,
                "another 'flocker sync' is running in this project",
            ));
        }
        // This also shows that a baseline can be stored, before anything is sent.
        let ignored = durable::write_plain(&state.join(".gitignore"), b"*\n", 0o644);
        ignored.map_err(|error| ApiError::new(ErrorCode::NotPermitted, error.to_string()))?;
        // If this fails, so does the exchange.
        drop(self.path.parent().map(fs::create_dir_all));
        Ok(lock)
    }

    /// The files of a later checkout all look edited, and must not replace the volume's.
    fn has_populated(&self, volume: VolumeId) -> bool {
        self.is_origin
            && birth_ns(&self.project_directory).is_some_and(|born| born < created_ns(volume))
    }
}

fn read_baseline(path: &Path) -> Result<Option<Baseline>, ApiError> {
    let unusable = |why: String| {
        ApiError::internal(format!("{why}; to start afresh, remove {}", path.display()))
    };
    let stored = durable::read(path, BASELINE_VERSION, MAX_BASELINE_BYTES)
        .map_err(|error| unusable(error.to_string()))?;
    stored
        .map(|(_, bytes)| postcard::from_bytes(&bytes).map_err(|error| unusable(error.to_string())))
        .transpose()
}

/// An id is a UUID of version 7, which begins with its time in milliseconds.
fn created_ns(volume: VolumeId) -> i64 {
    let millis =
        volume.as_bytes()[..6].iter().fold(0_i64, |time, byte| (time << 8) | i64::from(*byte));
    millis.saturating_mul(1_000_000)
}

/// With musl, the standard library does not know this time.
#[cfg(target_os = "linux")]
fn birth_ns(path: &Path) -> Option<i64> {
    use rustix::fs::{AtFlags, CWD, StatxFlags};
    let born = rustix::fs::statx(CWD, path, AtFlags::empty(), StatxFlags::BTIME).ok()?.stx_btime;
    born.tv_sec
        .checked_mul(1_000_000_000)?
        .checked_add(born.tv_nsec.into())
        .filter(|time| *time > 0)
}

#[cfg(not(target_os = "linux"))]
fn birth_ns(path: &Path) -> Option<i64> {
    let born = path.metadata().ok()?.created().ok()?;
    born.duration_since(std::time::UNIX_EPOCH).ok()?.as_nanos().try_into().ok()
}

impl Synced {
    pub(crate) async fn carry(
        &mut self,
        context: &Context,
        exchange: &mut Exchange,
        root: &Path,
        options: &Options,
    ) -> Result<(), ApiError> {
        let bar = context.bar();
        let mut report = |path: &OsStr, result, error| {
            self.add(&root.join(path), result, error);
            bar.show(&format!("exchanging files: {}", self.files.len()));
        };
        exchange.run(options, &mut report).await
    }

    fn add(&mut self, path: &Path, result: Outcome, error: String) {
        let here = std::env::current_dir().unwrap_or_default();
        let path = Path::new(".").join(path.strip_prefix(here).unwrap_or(path));
        self.files.push(Line { path: path.display().to_string(), result, error });
    }

    pub(crate) fn verdict(&self) -> Result<(), ApiError> {
        let mut left = self
            .files
            .iter()
            .filter(|line| matches!(line.result, Outcome::Conflict | Outcome::Failed));
        let Some(first) = left.next() else { return Ok(()) };
        let hint = match first.result {
            Outcome::Conflict => {
                "move the local file away to get the service's, or send it with 'flocker cp'"
            }
            _ => "",
        };
        let text =
            format!("{} path(s) were not exchanged, the first: {}", left.count() + 1, first.text());
        Err(ApiError::internal(text).hint(hint))
    }
}

impl Line {
    fn text(&self) -> String {
        let (verb, why) = match self.result {
            Outcome::Sent => ("sent", ""),
            Outcome::Fetched => ("fetched", ""),
            Outcome::Deleted => ("deleted", "it is gone from the volume"),
            Outcome::LocalOnly => ("kept", "it is gone from the volume; touch it to send it again"),
            Outcome::Database => {
                ("skipped", "it is a database's; use a dump or 'flocker volume export'")
            }
            Outcome::Conflict => {
                ("conflict", "either version may have newer data, so both are kept")
            }
            Outcome::Failed => ("failed", self.error.as_str()),
        };
        let colon = if why.is_empty() { "" } else { ": " };
        format!("{verb:8} {}{colon}{}", clean(&self.path), clean(why))
    }
}
