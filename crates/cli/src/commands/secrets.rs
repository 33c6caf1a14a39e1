//! `flocker secret`. A value is never printed and never accepted as an argument.

use std::io::{self, BufRead as _, IsTerminal as _, Read as _};
use std::path::Path;

use flocker_api::{
    ApiError, ChangeKind, ErrorCode, SecretChanged, SecretList, SecretReply, SecretRequest,
};
use flocker_gossip::sealing::MAX_SECRET;
use flocker_manifest as manifest;
use flocker_manifest::{ManifestError, SecretValue};
use rustix::termios::{LocalModes, OptionalActions};

use super::scope::Use;
use super::{CHANGING, Context, MAY_GO_ON, NOTHING_CHANGED, READING, unless_interrupted};
use crate::args::secrets::{Secret, Set};
use crate::error;
use crate::names::Kind;
use crate::output::{self, Ended};

/// What Ctrl-C is to a terminal that does not act on it.
const INTERRUPT: u8 = 3;

pub(crate) async fn secret(context: &Context, command: Secret) -> Result<(), Ended> {
    match command {
        Secret::Ls => {
            let asked = context.client(READING);
            let reply = unless_interrupted(asked.secret(&SecretRequest::List), NOTHING_CHANGED);
            match reply.await? {
                SecretReply::Secrets(mut list) => {
                    context
                        .retain_own(&mut list.secrets, Kind::Secret, |own| own.name.as_str())
                        .await?;
                    show(context, list)
                }
                SecretReply::Changed(_) => Err(nonsense()),
            }
        }
        Secret::Set(args) if args.empty => {
            let name = context.name_of(&args.name, Use::Change).await?;
            change(context, SecretRequest::Clear { name }).await
        }
        Secret::Set(args) => {
            let value = value(&args)?;
            let name = context.name_of(&args.name, Use::Change).await?;
            change(context, SecretRequest::Set { name, value }).await
        }
        Secret::Rm(args) => {
            let name = context.name_of(&args.name, Use::Change).await?;
            change(context, SecretRequest::Remove { name }).await
        }
    }
}

fn show(context: &Context, list: SecretList) -> Result<(), Ended> {
    if context.json() {
        output::document(list)
    } else if context.quiet() {
        output::result(&list.secrets.iter().map(|it| format!("{}\n", it.name)).collect::<String>())
    } else {
        output::result(&crate::render::secrets(&list, &context.style()))
    }
}

async fn change(context: &Context, request: SecretRequest) -> Result<(), Ended> {
    let client = context.client(CHANGING);
    let reply = unless_interrupted(client.secret(&request), MAY_GO_ON).await?;
    let SecretReply::Changed(done) = reply else { return Err(nonsense()) };
    if context.json() {
        return output::document(done);
    }
    if context.quiet() {
        return Ok(());
    }
    let SecretChanged { secret, change, services } = done;
    if change == ChangeKind::Changed && !services.is_empty() {
        output::note(&format!("restarting the services that use it: {}", services.join(", ")));
    }
    let what = match change {
        ChangeKind::Created => "created",
        ChangeKind::Changed => "changed",
        ChangeKind::Unchanged => "unchanged: the value is the same",
        ChangeKind::Removed => "removed",
    };
    output::result(&format!("secret {secret} {what}\n"))
}

fn nonsense() -> Ended {
    ApiError::internal("unexpected response from the agent")
        .hint("check for a version mismatch with 'flocker version'")
        .into()
}

fn value(args: &Set) -> Result<SecretValue, ApiError> {
    let from_input = args.file == Path::new("-");
    let value = if from_input && io::stdin().is_terminal() {
        typed(&args.name.to_string())
    } else if from_input {
        let limit = u64::try_from(MAX_SECRET).unwrap_or(u64::MAX).saturating_add(1);
        let mut bytes = Vec::new();
        let read = io::stdin().lock().take(limit).read_to_end(&mut bytes);
        read.map(|_| SecretValue::new(bytes)).map_err(|error| unread(&error))
    } else {
        manifest::read_file(&args.file).map_err(|error| match error {
            ManifestError::Missing(path) => {
                let what = format!("file {} not found", path.display());
                ApiError::new(ErrorCode::FileMissing, what).hint("check the path")
            }
            error => error::of_manifest(&error),
        })
    }?;
    let usage = |what: String, hint| Err(ApiError::new(ErrorCode::Usage, what).hint(hint));
    match value.bytes().len() {
        0 => usage(
            "the secret is empty".to_owned(),
            "provide a value, or remove the secret with 'flocker secret rm'",
        ),
        length if length > MAX_SECRET => usage(
            format!("the secret is larger than {MAX_SECRET} bytes"),
            "store larger data in the service's volume or image",
        ),
        _ => Ok(value),
    }
}

fn unread(error: &io::Error) -> ApiError {
    error::of_io(format!("cannot read the value: {error}"), error)
}

/// A line that is typed without being seen.
fn typed(name: &str) -> Result<SecretValue, ApiError> {
    output::note(&format!("Enter the value of {name} (input is hidden):"));
    let input = io::stdin();
    let before = rustix::termios::tcgetattr(&input).map_err(|error| unread(&error.into()))?;
    let mut unseen = before.clone();
    // Ctrl-C would end the program and leave the terminal blind.
    unseen.local_modes.remove(LocalModes::ECHO | LocalModes::ISIG);
    let set = |modes| rustix::termios::tcsetattr(&input, OptionalActions::Now, modes);
    set(&unseen).map_err(|error| unread(&error.into()))?;
    let mut line = Vec::new();
    let read = input.lock().read_until(b'\n', &mut line);
    let restored = set(&before);
    read.and_then(|_| Ok(restored?)).map_err(|error| unread(&error))?;
    if line.contains(&INTERRUPT) {
        return Err(ApiError::new(ErrorCode::Interrupted, "interrupted").hint(NOTHING_CHANGED));
    }
    while line.last().is_some_and(|last| matches!(last, b'\n' | b'\r')) {
        line.pop();
    }
    Ok(SecretValue::new(line))
}
