//! `flocker notify`. An address is never printed.

use std::io::{self, BufRead as _, IsTerminal as _, Read as _};

use flocker_api::{ApiError, NotifyRequest, ReceiverStatus};
use flocker_manifest::SecretValue;

use super::{CHANGING, Context, MAY_GO_ON, unless_interrupted};
use crate::args::notify::Notify;
use crate::error;
use crate::output::{self, Ended};
use crate::render::values::clean;

/// More than the agent accepts, so that it refuses a longer address.
const MAX_READ: u64 = 4096;

pub(crate) async fn run(context: &Context, command: Notify) -> Result<(), Ended> {
    let request = match command {
        Notify::Add { name, url, kind } => {
            let url = url.filter(|url| url != "-").map_or_else(read_address, Ok)?;
            NotifyRequest::Add { name, kind, url: SecretValue::new(url.into()) }
        }
        Notify::Ls => NotifyRequest::List,
        Notify::Test { name } => NotifyRequest::Test { name },
        Notify::Rm { name } => NotifyRequest::Remove { name },
    };
    let list = unless_interrupted(context.client(CHANGING).notify(&request), MAY_GO_ON).await?;
    let failure = |one: &ReceiverStatus| Some(format!("{}: {}", one.name, one.error.as_ref()?));
    let failures: Vec<_> = list.receivers.iter().filter_map(failure).collect();
    if context.json() {
        output::document(list)?;
    } else {
        output::result(&text(&request, &list.receivers, context.quiet()))?;
    }
    if matches!(request, NotifyRequest::Test { .. }) && !failures.is_empty() {
        let error = ApiError::internal(format!("the test failed for {}", failures.join("; ")));
        return Err(error.hint("to correct an address, add the receiver again").into());
    }
    Ok(())
}

fn read_address() -> Result<String, ApiError> {
    if io::stdin().is_terminal() {
        output::note("Enter the address:");
    }
    let mut line = String::new();
    let read = io::stdin().lock().take(MAX_READ).read_line(&mut line);
    read.map_err(|cause| error::of_io(format!("cannot read the address: {cause}"), &cause))?;
    Ok(line.trim().to_owned())
}

fn text(request: &NotifyRequest, receivers: &[ReceiverStatus], is_quiet: bool) -> String {
    let about = |one: &ReceiverStatus| {
        format!("{} ({} at {})", one.name, one.kind.as_str(), clean(&one.host))
    };
    let all = receivers.iter();
    match request {
        NotifyRequest::List if is_quiet => all.map(|one| format!("{}\n", one.name)).collect(),
        _ if is_quiet => String::new(),
        NotifyRequest::List if receivers.is_empty() => {
            "no receivers; add one with 'flocker notify add NAME URL'\n".to_owned()
        }
        NotifyRequest::List => all
            .map(|one| match &one.error {
                None => format!("{} is notified by {}\n", about(one), one.sender),
                Some(error) => format!("{} is failing: {}\n", about(one), clean(error)),
            })
            .collect(),
        NotifyRequest::Add { name, .. } => all
            .filter(|one| one.name == *name)
            .map(|one| format!("receiver {} added\nNext: flocker notify test {name}\n", about(one)))
            .collect(),
        NotifyRequest::Remove { name } => format!("receiver {name} removed\n"),
        NotifyRequest::Test { .. } => all
            .filter(|one| one.error.is_none())
            .map(|one| format!("{} accepted a test from {}\n", about(one), one.sender))
            .collect(),
    }
}
