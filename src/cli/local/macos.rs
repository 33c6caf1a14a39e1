//! Refuses the commands that need an agent on this machine.

use std::ffi::OsString;
use std::process::ExitCode;

pub(super) use self::{refuse as demo, refuse as repair, refuse as up};
use super::commands::Context;
use super::output::Ended;
use crate::api::{ApiError, ErrorCode};

pub(super) fn require_linux() -> Result<(), ApiError> {
    Err(no_agent())
}

pub(super) const fn own_use(_arguments: &[OsString]) -> Option<anyhow::Result<ExitCode>> {
    None
}

pub(super) fn refuse<A, T>(_context: &Context, _args: A) -> Result<T, Ended> {
    Err(no_agent().into())
}

fn no_agent() -> ApiError {
    ApiError::new(ErrorCode::NoAgent, "this machine cannot be a node: the agent runs only on Linux")
        .hint("set up a server with 'flocker node add', or choose a cluster with 'flocker context'")
}
