//! `flocker dns`.

use std::fs::File;
use std::io::Read as _;
use std::path::Path;

use flocker_api::ApiError;
use flocker_api::dns::{DnsName, DnsRequest};
use flocker_manifest::SecretValue;

use super::{CHANGING, Context, MAY_GO_ON, unless_interrupted};
use crate::args::dns::Dns;
use crate::error;
use crate::output::{self, Ended};
use crate::render::values::clean;

/// More than the agent accepts, so that it refuses a longer file.
const MAX_READ: u64 = 64 * 1024;

pub(crate) async fn run(context: &Context, command: Dns) -> Result<(), Ended> {
    let request = match command {
        Dns::Add { name, command, credentials, ttl, private, no_private } => {
            let private = (private || no_private).then_some(private);
            let credentials = credentials.as_deref().map(read_secret).transpose()?;
            DnsRequest::Add { name, command, credentials, ttl_seconds: ttl, private }
        }
        Dns::Ls => DnsRequest::List,
        Dns::Rm { name } => DnsRequest::Remove { name },
    };
    let status = unless_interrupted(context.client(CHANGING).dns(&request), MAY_GO_ON).await?;
    if context.json() {
        return output::document(status);
    }
    let all = status.names.iter();
    let text: String = match request {
        DnsRequest::List if context.quiet() => {
            all.map(|one| format!("{}\n", clean(&one.name))).collect()
        }
        _ if context.quiet() => String::new(),
        DnsRequest::Remove { name } => format!("{name} is no longer updated; its records remain\n"),
        _ if status.names.is_empty() => {
            "no names; add one with 'flocker dns add NAME'\n".to_owned()
        }
        _ => all.map(line).collect(),
    };
    output::result(&text)
}

fn line(name: &DnsName) -> String {
    let addresses = Vec::from_iter(name.addresses.iter().map(ToString::to_string)).join(", ");
    let state = match (&name.error, &name.writer) {
        (None, Some(writer)) => format!("updated by {writer}"),
        (error, _) => format!("not updated: {}", clean(error.as_deref().unwrap_or("no node can"))),
    };
    format!("{} points to {addresses} ({state})\n", clean(&name.name))
}

/// Reads a small file whose content must not be shown.
pub(crate) fn read_secret(path: &Path) -> Result<SecretValue, ApiError> {
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| file.take(MAX_READ).read_to_end(&mut bytes));
    read.map_err(|cause| error::of_io(format!("cannot read {}: {cause}", path.display()), &cause))?;
    Ok(SecretValue::new(bytes))
}

/// The values of a repeatable option: `None` if it was left out, and no value for `''`.
pub(super) fn given_list(values: &[String]) -> Option<Vec<String>> {
    let given = values.iter().filter(|value| !value.is_empty()).cloned();
    (!values.is_empty()).then(|| given.collect())
}
