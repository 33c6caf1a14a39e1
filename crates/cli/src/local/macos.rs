//! Refuses the commands that need an agent on this machine.

use std::ffi::OsString;
use std::process::ExitCode;

use flocker_api::ApiError;

use super::commands::Context;
use super::output::Ended;
use crate::{LocalAgent, args, no_agent};

pub(super) fn require_linux() -> Result<(), ApiError> {
    Err(no_agent())
}

pub(super) const fn own_use(_arguments: &[OsString]) -> Option<anyhow::Result<ExitCode>> {
    None
}

pub(super) fn up(
    _context: &Context,
    _args: args::Up,
    _agent: &dyn LocalAgent,
) -> Result<(), Ended> {
    Err(no_agent().into())
}

pub(super) fn demo(_context: &Context, _args: args::Demo) -> Result<ExitCode, Ended> {
    Err(no_agent().into())
}
