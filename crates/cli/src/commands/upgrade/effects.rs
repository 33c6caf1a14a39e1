//! Finds what the new release will do differently with routes and secrets. An agent of 0.5.0 does not say where a
//! route came from, so the new binary reads a copy of a node's map. It compares that with the user's Compose files.

use std::io::{self, Seek as _};
use std::path::Path;

use flocker_api::{ApiError, ErrorCode};
use flocker_manifest::loader::{self, LoadError, Loaded};
use flocker_protocol::upgrade::{Effects, ProjectFile, Question};

use super::plan::Pending;
use crate::LocalAgent;
use crate::commands::deploy;
use crate::output::{self, Ended};

/// The largest question that a node reads.
const MAX_INPUT_BYTES: u64 = 16 << 20;

/// Loads the values of `--project-directory`, or else the project in the working directory, if there is one.
pub(super) fn load_files(directories: &[String]) -> Result<Vec<ProjectFile>, ApiError> {
    if directories.is_empty() {
        return Ok(Vec::from_iter(load(".").ok()));
    }
    directories.iter().map(|directory| load(directory)).collect()
}

fn load(argument: &str) -> Result<ProjectFile, ApiError> {
    let (name, directory) = match argument.split_once('=') {
        Some((name, directory)) if !name.contains('/') => (Some(name), directory),
        _ => (None, argument),
    };
    let mut options = deploy::options(name)?;
    let refusal = |why: &str| {
        ApiError::new(
            ErrorCode::BadManifest,
            format!("cannot read the project in {directory}: {why}"),
        )
        .hint("run 'flocker deploy --check' there, with the variables of its deployment")
    };
    options.directory =
        std::fs::canonicalize(directory).map_err(|why| refusal(&why.to_string()))?;
    match loader::load(&options) {
        Ok((Loaded::Project(project, _), _)) => Ok(ProjectFile::from(*project)),
        Ok((Loaded::Version1(_), _)) => Err(refusal("it has no Compose file")),
        Err(LoadError::File(_)) => Err(refusal("a file is missing or unreadable")),
        Err(LoadError::Invalid(_)) => Err(refusal("its files have errors")),
    }
}

/// Asks the new binary on this node's machine.
pub(super) async fn find(next: &Pending<'_>, files: &[ProjectFile]) -> Result<Effects, ApiError> {
    let rules = next.machine.client().status_report().await?.route_rules;
    let question = Question { files: files.to_vec(), rules };
    let input = || -> io::Result<std::fs::File> {
        let mut file = tempfile::tempfile()?;
        serde_json::to_writer(&mut file, &question)?;
        file.rewind()?;
        Ok(file)
    };
    let input =
        input().map_err(|why| ApiError::internal(format!("cannot describe the files: {why}")))?;
    let answer = next.machine.read_map(&next.binary, input.into()).await?;
    serde_json::from_str(&answer).map_err(|_why| ApiError::internal("the answer is unreadable"))
}

/// The node's end of [`find`].
pub(crate) fn answer(map: &Path, agent: &dyn LocalAgent) -> Result<(), Ended> {
    let input = io::Read::take(io::stdin().lock(), MAX_INPUT_BYTES);
    let question: Question = serde_json::from_reader(input)
        .map_err(|_why| ApiError::new(ErrorCode::Usage, "this command is for internal use"))?;
    output::document(agent.upgrade_effects(map, &question)?)
}
