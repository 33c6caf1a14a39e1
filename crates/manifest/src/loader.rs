//! Loads a Compose project as Docker Compose does, and translates it to a [`Project`].
//!
//! ```text
//!   files, dotenv ─▶ interpolate ─▶ normalize ─▶ merge (extends, include, -f) ─▶ translate ─▶ Project
//! ```
//!
//! One run reports every problem. A key without effect gets a note, and one that cannot be honoured is an
//! error. Loading only reads files: it starts no program and asks no agent.

mod build;
mod canonical;
mod configs;
mod container;
mod diagnostics;
mod dotenv;
mod environment;
mod extension;
mod files;
mod hardware;
mod health;
mod lifecycle;
mod members;
mod merge;
mod mirrors;
mod mounts;
mod networks;
mod normalize;
mod placement;
mod ports;
mod positions;
mod resources;
mod routes;
mod secrets;
mod section;
mod service;
mod settings;
mod shared;
pub(crate) mod single;
mod storage;
mod substitution;
mod translate;
mod update;
pub(crate) mod version1;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use flocker_base::Name;
use flocker_model::PullPolicy;

pub use build::Build;
pub use canonical::{Canonical, canonical};
pub use diagnostics::{Diagnostic, Severity};
pub use mounts::RETIRED_SUFFIX;
pub use positions::Positions;
#[doc(hidden)]
pub use storage::is_system_path;

use crate::error::Problem;
use crate::project::Project;
use crate::yaml::Node;
use crate::{Deployment, ManifestError, interpolate, read};
use diagnostics::Log;
use files::Files;

/// The names of a Compose file, in order of preference.
const DEFAULT_FILES: [&str; 4] =
    ["compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml"];
/// The names of the override file beside it.
const OVERRIDE_FILES: [&str; 4] = [
    "compose.override.yml",
    "compose.override.yaml",
    "docker-compose.override.yml",
    "docker-compose.override.yaml",
];

type Variables = BTreeMap<String, String>;

/// What to load.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// The absolute path of the working directory.
    pub directory: PathBuf,
    /// The Compose files, merged in order; `-` is the standard input. If empty, the default files.
    pub files: Vec<PathBuf>,
    /// The project's name, if the user gave one.
    pub project_name: Option<String>,
    /// The files to read variables from instead of `.env`.
    pub env_files: Vec<PathBuf>,
    /// The active profiles; `*` stands for all.
    pub profiles: Vec<String>,
    /// The variables of the shell. They take precedence over those of files.
    pub environment: BTreeMap<String, String>,
}

/// The entry of [`Options::environment`] for the project's directory. No variable can have this name.
const PROJECT_DIRECTORY: &str = "project=directory";

impl Options {
    /// Sets the project's directory, which is otherwise that of its first file.
    pub fn set_project_directory(&mut self, path: &str) {
        self.environment.insert(PROJECT_DIRECTORY.to_owned(), path.to_owned());
    }

    fn project_directory(&self) -> Option<PathBuf> {
        Some(normalize::clean(&self.directory.join(self.environment.get(PROJECT_DIRECTORY)?)))
    }
}

/// What the files describe.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Loaded {
    /// A Compose project, and the images to build before it is deployed.
    Project(Box<Project>, Vec<Build>),
    /// An `application.yml` of Flocker's first version, which belongs to no project.
    Version1(Deployment),
}

/// What the files say beyond [`Loaded`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Details {
    /// See [`load_with_self_named`].
    pub self_named: BTreeSet<Name>,
    /// The images that are built only if they are neither present nor pulled under this policy.
    pub prebuilt: BTreeMap<String, PullPolicy>,
    /// Where its keys are written.
    pub positions: Positions,
    /// The Compose files, environment files and secrets' files that were read.
    pub inputs: Vec<PathBuf>,
}

/// Why nothing was loaded.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// A file is missing or cannot be read.
    #[error(transparent)]
    File(#[from] ManifestError),
    /// The files have errors. They are listed with the notes and warnings, in file order.
    #[error("the Compose files have errors")]
    Invalid(Vec<Diagnostic>),
}

/// Loads a project, and returns it with its notes and warnings in file order.
///
/// # Errors
/// [`LoadError`].
pub fn load(options: &Options) -> Result<(Loaded, Vec<Diagnostic>), LoadError> {
    load_with_self_named(options).map(|(loaded, diagnostics, _)| (loaded, diagnostics))
}

/// Like [`load`], and also returns the volumes whose `name` is their key. A [`Project`] does not tell
/// them from those without a name, but Docker has them without the project's prefix.
///
/// # Errors
/// [`LoadError`].
pub fn load_with_self_named(
    options: &Options,
) -> Result<(Loaded, Vec<Diagnostic>, BTreeSet<Name>), LoadError> {
    load_with_details(options)
        .map(|(loaded, diagnostics, details)| (loaded, diagnostics, details.self_named))
}

/// Like [`load`], and also returns the [`Details`].
///
/// # Errors
/// [`LoadError`].
pub fn load_with_details(
    options: &Options,
) -> Result<(Loaded, Vec<Diagnostic>, Details), LoadError> {
    let mut log = Log::default();
    let mut details = Details::default();
    let loaded = load_logged(options, &mut details, &mut log)?;
    match loaded.filter(|_| log.errors() == 0) {
        Some(loaded) => Ok((loaded, log.finish(), details)),
        None => Err(LoadError::Invalid(log.finish())),
    }
}

/// The name of the project that [`load`] would load. Its services are not read, and with a name in
/// `options` no file is.
///
/// # Errors
/// [`LoadError`].
pub fn name(options: &Options) -> Result<Name, LoadError> {
    let mut log = Log::default();
    let written = match &options.project_name {
        Some(given) => Some(given.clone()),
        None => {
            let mut files = Files::new(&options.directory, &mut log);
            match parse_all(options, &mut files)? {
                Some((trees, directory)) => {
                    let variables =
                        files.variables(&options.env_files, &directory, &options.environment)?;
                    Some(project_name(options, &variables, &trees, &directory).0)
                }
                None => None,
            }
        }
    };
    let name = written.and_then(|written| log.check(checked_name(&written)));
    name.filter(|_| log.errors() == 0).ok_or_else(|| LoadError::Invalid(log.finish()))
}

/// The directory of the project that these options select: that of its first file.
///
/// # Errors
/// [`ManifestError::Missing`] if there is no Compose file here or above, or why `.env` cannot be read.
pub fn directory(options: &Options) -> Result<PathBuf, ManifestError> {
    Ok(directory_of(&compose_files(options)?, options))
}

fn directory_of(files: &[PathBuf], options: &Options) -> PathBuf {
    let first = files.first().map(|first| options.directory.join(first)).unwrap_or_default();
    let parent = || normalize::clean(first.parent().unwrap_or(&options.directory));
    options.project_directory().unwrap_or_else(parent)
}

/// The trees of the Compose files' documents, and the project's directory; `None` after an error.
fn parse_all(
    options: &Options,
    files: &mut Files<'_>,
) -> Result<Option<(Vec<Node>, PathBuf)>, ManifestError> {
    let paths = compose_files(options)?;
    let directory = directory_of(&paths, options);
    let trees = paths.iter().map(|path| files.parse(path)).collect::<Result<Vec<_>, _>>()?;
    let trees = trees.into_iter().collect::<Option<Vec<_>>>();
    Ok(trees.map(|trees| (trees.into_iter().flatten().collect(), directory)))
}

fn checked_name(written: &str) -> Result<Name, Problem> {
    name_of(written).ok_or_else(|| {
        Problem::new(0, "", format!("'{}' is not a valid project name", read::shown(written)))
            .hint("use 1 to 63 letters, digits, '-' and '_'")
    })
}

fn load_logged(
    options: &Options,
    details: &mut Details,
    log: &mut Log,
) -> Result<Option<Loaded>, ManifestError> {
    let mut files = Files::new(&options.directory, log);
    let Some((trees, directory)) = parse_all(options, &mut files)? else { return Ok(None) };
    if let [tree] = &trees[..]
        && version1::is_it(tree)
    {
        return Ok(log.check(version1::applications(tree.clone())).map(Loaded::Version1));
    }
    let mut variables = files.variables(&options.env_files, &directory, &options.environment)?;
    let (written, explicit_name) = project_name(options, &variables, &trees, &directory);
    let Some(name) = files.log.check(checked_name(&written)) else { return Ok(None) };
    variables.insert("COMPOSE_PROJECT_NAME".to_owned(), written);
    let Some(tree) = files.combine(trees, &directory, &variables) else { return Ok(None) };
    let profiles = profiles(options, &variables);
    let context = translate::Context { name, explicit_name, variables, directory };
    let defined = translate::Definitions::read(tree, &profiles, files.log);
    for volume in defined.volumes.entries() {
        if volume.value.get("name").and_then(Node::as_str) == Some(volume.key.as_str()) {
            details.self_named.extend(name_of(&volume.key));
        }
    }
    let (mut project, builds) = translate::project(&defined, &context, &mut files);
    let secret_files =
        project.deployment.secrets.iter().filter_map(|secret| match &secret.source {
            crate::SecretSource::File(path) => Some(context.directory.join(path)),
            _ => None,
        });
    details.inputs =
        files.paths().chain(secret_files).map(|path| normalize::clean(&path)).collect();
    if defined.is_spread {
        project.spread();
    }
    details.positions = Positions::of(&defined, log);
    details.prebuilt = build::prebuilt(&defined, &builds, log);
    secrets::resolve(&mut project.deployment.secrets, &defined, &context, log)?;
    Ok(Some(Loaded::Project(Box::new(project), builds)))
}

fn profiles(options: &Options, variables: &Variables) -> Vec<String> {
    match variables.get("COMPOSE_PROFILES").filter(|_| options.profiles.is_empty()) {
        Some(listed) => listed.split(',').map(|profile| profile.trim().to_owned()).collect(),
        None => options.profiles.clone(),
    }
}

/// The files to merge: those given, those of `COMPOSE_FILE`, or the default ones of the nearest directory.
fn compose_files(options: &Options) -> Result<Vec<PathBuf>, ManifestError> {
    if !options.files.is_empty() {
        return Ok(options.files.clone());
    }
    let start = options.project_directory().unwrap_or_else(|| options.directory.clone());
    // Problems in these files are reported when the project's variables are read.
    let variables = Files::new(&options.directory, &mut Log::default()).variables(
        &options.env_files,
        &start,
        &options.environment,
    )?;
    if let Some(listed) = variables.get("COMPOSE_FILE").filter(|listed| !listed.is_empty()) {
        let separator = variables.get("COMPOSE_PATH_SEPARATOR").filter(|it| !it.is_empty());
        return Ok(listed
            .split(separator.map_or(":", String::as_str))
            .map(PathBuf::from)
            .collect());
    }
    for directory in start.ancestors() {
        let find = |names: [&str; 4]| {
            names.into_iter().map(|name| directory.join(name)).find(|path| path.is_file())
        };
        if let Some(file) = find(DEFAULT_FILES) {
            return Ok([file].into_iter().chain(find(OVERRIDE_FILES)).collect());
        }
    }
    Err(ManifestError::Missing(DEFAULT_FILES[0].into()))
}

/// The project's name as Compose writes it, and whether the user gave it.
fn project_name(
    options: &Options,
    variables: &Variables,
    trees: &[Node],
    directory: &Path,
) -> (String, bool) {
    let variable = variables.get("COMPOSE_PROJECT_NAME").filter(|name| !name.is_empty());
    if let Some(name) = options.project_name.as_ref().or(variable) {
        return (name.to_ascii_lowercase(), true);
    }
    let sanitized = |text: &str| {
        let kept = text.chars().filter(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_'));
        let kept = kept.skip_while(|c| !c.is_ascii_alphanumeric()).take(Name::MAX_LEN);
        Some(kept.collect::<String>().to_ascii_lowercase()).filter(|name| !name.is_empty())
    };
    let in_file = trees.iter().rev().find_map(|tree| {
        let lookup = |name: &str| variables.get(name).cloned();
        sanitized(&interpolate::lenient(tree.get("name")?.as_str()?, &lookup).ok()?.0)
    });
    match in_file {
        Some(name) => (name, true),
        None => {
            let name = directory.file_name().and_then(|name| sanitized(&name.to_string_lossy()));
            (name.unwrap_or_else(|| "default".to_owned()), false)
        }
    }
}

/// A Compose name as a [`Name`]: in lower case, with `-` for `_` and `.`.
fn name_of(written: &str) -> Option<Name> {
    Name::new(written.to_ascii_lowercase().replace(['_', '.'], "-")).ok()
}

#[cfg(test)]
mod tests;
