//! An implementation of restic's commands inside this process, as a simulation has it.

use std::io;
use std::path::Path;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::TryStreamExt as _;

use crate::output::Output;
use crate::{Call, ResticError};

/// One command of restic.
#[derive(Debug)]
#[non_exhaustive]
pub struct BackupCall<'a> {
    /// The repository's URL.
    pub repository: &'a str,
    /// Such as `backup` or `restore`.
    pub command: &'a str,
    /// Each is `--NAME` or `--NAME=VALUE`.
    pub options: &'a [String],
    /// The other arguments.
    pub operands: &'a [String],
    /// The working directory.
    pub directory: &'a Path,
    /// All of its standard input.
    pub input: &'a [u8],
}

/// Takes the place of restic and its repositories.
#[async_trait]
pub trait BackupStore: Send + Sync {
    /// Returns the JSON that restic would print.
    ///
    /// # Errors
    /// restic's exit code and message.
    async fn run(&self, call: BackupCall<'_>) -> Result<Bytes, (i32, String)>;
}

pub(crate) async fn run(
    store: &dyn BackupStore,
    url: &str,
    mut call: Call,
) -> Result<Bytes, ResticError> {
    let failed = |error: io::Error| ResticError::Other(error.to_string());
    let mut input = Vec::new();
    while let Some(stream) = &mut call.input
        && let Some(chunk) = stream.try_next().await.map_err(failed)?
    {
        input.extend(chunk);
    }
    let Call { command, options, operands, directory, .. } = &call;
    let call = BackupCall { repository: url, command, options, operands, directory, input: &input };
    store.run(call).await.or_else(|(code, message)| {
        let mut output = Output::default();
        output.error(&message).map_err(failed)?;
        output.finish(Ok(code), url, str::to_owned)
    })
}
