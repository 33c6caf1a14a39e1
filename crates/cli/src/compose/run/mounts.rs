//! `compose run -v`. A path is this machine's: it is mounted directly if the container runs here, and otherwise
//! copied to its node and back.

use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};

use flocker_api::{ApiError, ErrorCode};
use flocker_base::Name;
use flocker_protocol::exchange::driver::{Options, Outcome};
use flocker_protocol::exchange::plan::Baseline;
use flocker_protocol::exchange::{Operation, Place};
use flocker_protocol::run::{Defined, Target};
use flocker_protocol::session::broken;

use crate::commands::projects::sync::{self, Directory, Synced};
use crate::commands::{Context, NOTHING_CHANGED, unless_interrupted};
use crate::names::normalize;
use crate::render::values::clean;
use crate::{error, output};

/// These cannot be copied, so they are always the node's.
const NODE_PATHS: [&str; 3] = ["/dev", "/proc", "/sys"];

#[derive(Clone, Debug)]
pub(super) struct Volume {
    pub(super) source: Source,
    pub(super) target: Target,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Source {
    Anonymous,
    Named(Name),
    Path(PathBuf),
}

/// Reads `[SOURCE:]TARGET[:OPTIONS]`.
pub(super) fn parse(text: &str) -> Result<Volume, String> {
    let (source, path, options) = match text.split(':').collect::<Vec<_>>()[..] {
        [path] => (None, path, "rw"),
        [source, path] => (Some(source), path, "rw"),
        [source, path, options] => (Some(source), path, options),
        _ => return Err("it has too many colons".to_owned()),
    };
    if !path.starts_with('/') || Path::new(path).file_name().is_none() {
        return Err("the target must be an absolute path other than '/'".to_owned());
    }
    let mut target = Target { path: path.to_owned(), read_only: false, relabel: None };
    for option in options.split(',') {
        match option {
            "ro" => target.read_only = true,
            "z" | "Z" => target.relabel = option.chars().next(),
            "rw" | "cached" | "delegated" | "consistent" => {}
            _ => return Err(format!("the mount option '{option}' is not supported")),
        }
    }
    let source = match source {
        None => Source::Anonymous,
        Some(path) if path.starts_with(['.', '/']) => Source::Path(path.into()),
        Some(name) => match Path::new(name).strip_prefix("~").ok().zip(std::env::home_dir()) {
            Some((below, home)) => Source::Path(home.join(below)),
            None => Source::Named(normalize(name)?),
        },
    };
    Ok(Volume { source, target })
}

/// What has to be brought back after the run.
#[derive(Default)]
pub(super) struct Mounts<'a> {
    copies: Vec<Temporary>,
    /// The paths that are in an exchange directory.
    exchanged: Vec<(&'a Directory, Options)>,
}

struct Temporary {
    path: PathBuf,
    target: Target,
    node: Name,
    id: Name,
    baseline: Baseline,
}

impl<'a> Mounts<'a> {
    pub(super) async fn add(
        &mut self,
        context: &Context,
        (defined, is_detached): (&mut Defined, bool),
        Volume { source, target }: &Volume,
        directories: &'a [Directory],
    ) -> Result<(), ApiError> {
        let written = match source {
            Source::Path(path) => path,
            Source::Named(_) => return Ok(()),
            Source::Anonymous => {
                target.bind(&mut defined.spec, None);
                return Ok(());
            }
        };
        let path = sync::real_path(written);
        if NODE_PATHS.iter().any(|top| written.starts_with(top))
            || written.ends_with("docker.sock")
            || path.metadata().is_ok_and(|found| found.file_type().is_socket())
        {
            target
                .bind(&mut defined.spec, Some(if written.is_absolute() { written } else { &path }));
            return Ok(());
        }
        let is_direct = defined.is_here && context.remote().is_none();
        if is_detached && !is_direct && !target.read_only {
            let text = format!(
                "a detached container on {} cannot write to {}",
                defined.node,
                path.display()
            );
            return Err(ApiError::new(ErrorCode::Usage, text)
                .hint("omit -d, add ':ro', or run this on that node"));
        }
        self.refresh(context, &path, directories).await?;
        if !path.exists() {
            let created = std::fs::create_dir_all(&path);
            created.map_err(|error| {
                error::of_io(format!("cannot create {}: {error}", path.display()), &error)
            })?;
        }
        if is_direct {
            target.bind(&mut defined.spec, Some(&path));
            return Ok(());
        }
        let id = Name::new(format!("{}-{}", defined.id, self.copies.len())).map_err(broken)?;
        let target = Target { relabel: Some('z'), ..target.clone() };
        let mut copy =
            Temporary { path, target, node: defined.node.clone(), id, baseline: Baseline::new() };
        let sent =
            unless_interrupted(Box::pin(copy.exchange(context, false)), NOTHING_CHANGED).await;
        self.copies.push(copy);
        sent
    }

    /// Under Compose, the container would see what the services have written to this path.
    async fn refresh(
        &mut self,
        context: &Context,
        path: &Path,
        directories: &'a [Directory],
    ) -> Result<(), ApiError> {
        let Some((directory, below)) = sync::containing(directories, path) else {
            for inner in directories.iter().filter(|inner| inner.path.starts_with(path)) {
                let inner = clean(&inner.path.display().to_string());
                output::note(&format!(
                    "warning: -v shows the local files of {inner}, not those of its volume"
                ));
            }
            return Ok(());
        };
        let (options, mut synced) = (Options { below, ..Options::default() }, Synced::default());
        match directory.sync(context, &options, &mut synced).await {
            // No service has mounted it, so the local files are all there is.
            Err(error) if error.code == ErrorCode::NotFound => return Ok(()),
            result => result?,
        }
        if synced.files.iter().any(|line| line.result == Outcome::Database) {
            let text = format!("{} has a database, whose data is in a volume", path.display());
            return Err(ApiError::new(ErrorCode::Usage, text)
                .hint("run the service that mounts it, without this -v"));
        }
        synced.verdict()?;
        self.exchanged.push((directory, options));
        Ok(())
    }

    pub(super) fn temporary(&self) -> Vec<(Name, Target)> {
        self.copies.iter().map(|copy| (copy.id.clone(), copy.target.clone())).collect()
    }

    /// Brings back all that it can, and returns the first error.
    pub(super) async fn finish(self, context: &Context) -> Result<(), ApiError> {
        let (mut result, mut synced) = (Ok(()), Synced::default());
        for mut copy in self.copies {
            let fetched = unless_interrupted(Box::pin(copy.exchange(context, true)), "").await;
            result = result.and(fetched.map_err(|error| {
                error.hint(format!("only some results may be here; {}", copy.whereabouts()))
            }));
        }
        for (directory, options) in self.exchanged {
            result = result.and(directory.sync(context, &options, &mut synced).await);
        }
        result.and(synced.verdict())
    }

    /// The container may still be writing, so its files stay where they are.
    pub(super) fn abandon(&self) {
        for copy in self.copies.iter().filter(|copy| !copy.target.read_only) {
            output::note(&format!("note: {}", clean(&copy.whereabouts())));
        }
    }
}

impl Temporary {
    /// The last exchange removes the copy, unless something could not be brought back.
    async fn exchange(&mut self, context: &Context, is_last: bool) -> Result<(), ApiError> {
        let place = Place::Temporary { node: self.node.clone(), id: self.id.clone() };
        let (mut exchange, _) = sync::open(context, &self.path, place).await?;
        // The command cannot remove its mount, so this must not pass for a removal of all files.
        if is_last && exchange.listings[1].is_empty() {
            return Err(ApiError::internal(format!(
                "{} has lost its copy of {}",
                self.node,
                self.path.display()
            )));
        }
        exchange.baseline = std::mem::take(&mut self.baseline);
        let options =
            Options { delete: is_last, is_temporary: true, is_last, ..Options::default() };
        let mut synced = Synced::default();
        let carried = synced.carry(context, &mut exchange, &self.path, &options).await;
        self.baseline = std::mem::take(&mut exchange.baseline);
        carried.and(synced.verdict())?;
        if is_last {
            exchange.remote.call(Operation::Finish).await?;
        }
        Ok(())
    }

    fn whereabouts(&self) -> String {
        let Self { path, node, id, .. } = self;
        format!(
            "{node} keeps its copy of {} for a week, in run-mounts/{id} of its state directory",
            path.display()
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_is_read_as_compose_reads_it() {
        let read = |text| parse(text).map(|volume| (volume.source, volume.target.read_only));
        assert_eq!(read("/cache"), Ok((Source::Anonymous, false)));
        assert_eq!(read("./a b:/in:z,ro"), Ok((Source::Path("./a b".into()), true)));
        assert_eq!(
            read("db_data:/from"),
            Ok((Source::Named(Name::new("db-data").unwrap()), false))
        );
        for invalid in ["", ":/in", ".:in", ".:/", ".:/in:rshared", ".:/in:ro:z"] {
            assert!(read(invalid).is_err(), "{invalid}");
        }
    }
}
