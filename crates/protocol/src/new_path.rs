//! Writes an export to a path that does not exist yet.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use flocker_api::ApiError;
use flocker_replicate::transfer::{Totals, TransferError, unpack};
use rustix::fs::{CWD, RenameFlags};

use crate::link::Link;
use crate::messages::Written;
use crate::of_transfer;

pub(crate) async fn receive(path: PathBuf, link: &mut Link) -> Result<Written, ApiError> {
    let totals = link.receive_stream(move |input| create(input, &path)).await?;
    Ok(Written { totals: totals.map_err(|error| of_transfer(&error))?, kept: None })
}

/// Unpacks a stream beside `path`, and gives it that name when it is complete, unless the name is taken.
fn create(input: &mut dyn io::BufRead, path: &Path) -> Result<Totals, TransferError> {
    let failed =
        |source| TransferError::Io { action: "create", path: path.display().to_string(), source };
    let parent = path.parent().unwrap_or(path);
    let staging = tempfile::Builder::new().prefix(".flocker-export-").tempdir_in(parent);
    let staging = staging.map_err(failed)?;
    let totals = unpack(input, staging.path(), "content", &mut |_| Ok(()))?;
    let place = || {
        rustix::fs::syncfs(File::open(staging.path())?)?;
        let content = staging.path().join("content");
        match rustix::fs::renameat_with(CWD, &content, CWD, path, RenameFlags::NOREPLACE) {
            // Some file systems do not know the flag.
            Err(rustix::io::Errno::INVAL) if !path.exists() => std::fs::rename(content, path),
            renamed => Ok(renamed?),
        }
    };
    place().map(|()| totals).map_err(failed)
}
