//! `flocker https`.

use std::fmt::Write as _;
use std::fs::File;
use std::io::Read as _;
use std::path::Path;

use super::{CHANGING, Context, MAY_GO_ON, confirm, unless_interrupted};
use crate::api::{ApiError, HttpsRequest, HttpsSettings, HttpsStatus};
use crate::cli::args::https::Https;
use crate::cli::error;
use crate::cli::output::{self, Ended};
use crate::render::values::{clean, time};

/// More than the agent accepts, so that it refuses a longer file.
const MAX_ROOTS: u64 = 64 * 1024;

pub(in crate::cli) async fn run(context: &Context, command: Https) -> Result<(), Ended> {
    let request = match command {
        Https::Status => HttpsRequest::Status,
        Https::Enable(args) => HttpsRequest::Enable(HttpsSettings {
            directory: args.directory,
            email: args.email,
            roots: args.roots.as_deref().map(read).transpose()?,
            redirect: !args.no_redirect,
        }),
        Https::Disable { yes } => {
            if !yes {
                confirm(context, "Stop serving HTTPS for the names with automatic certificates?")?;
            }
            HttpsRequest::Disable
        }
    };
    let status = unless_interrupted(context.client(CHANGING).https(&request), MAY_GO_ON).await?;
    match (context.json(), context.quiet()) {
        (true, _) => output::document(status),
        (false, true) => Ok(()),
        (false, false) => output::result(&text(&status)),
    }
}

fn read(path: &Path) -> Result<String, ApiError> {
    let mut text = String::new();
    let read = File::open(path).and_then(|file| file.take(MAX_ROOTS).read_to_string(&mut text));
    read.map(|_| text)
        .map_err(|it| error::of_io(format!("cannot read {}: {it}", path.display()), &it))
}

fn text(status: &HttpsStatus) -> String {
    let Some((settings, node)) = status.settings.as_ref().zip(status.ordered_by.as_ref()) else {
        return "Automatic HTTPS is off; turn it on with 'flocker https enable'.\n".to_owned();
    };
    let directory = clean(&settings.directory);
    let mut text = format!("Automatic HTTPS is on; {node} orders certificates from {directory}\n");
    let width = status.hosts.iter().map(|it| it.host.len()).max().unwrap_or_default();
    for it in &status.hosts {
        let state = it.expires.map_or_else(
            || "no certificate yet; 'flocker status' shows failures".to_owned(),
            |at| format!("expires {}", time(at)),
        );
        let _ = writeln!(text, "  {:<width$}  {state}", clean(&it.host));
    }
    if status.hosts.is_empty() {
        text.push_str("No public name has an http:// route yet.\n");
    }
    text
}
