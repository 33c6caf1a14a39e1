//! `secrets`: their definitions, their values, and the files in which a service finds them.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use flocker_model::SecretUse;

use super::diagnostics::Log;
use super::section::{self, Section};
use super::translate::{Context, Definitions};
use crate::error::Problem;
use crate::secrets::{self, name};
use crate::yaml::{Entry, Node};
use crate::{ManifestError, SecretDraft, SecretSource, read};

/// The most secrets of one project, and of one service.
pub(super) const MAX_SECRETS: usize = 256;
/// The directory of a container's secrets, unless their target is absolute.
const DIRECTORY: &str = "/run/secrets";

/// A secret's owner and mode, where the service names none.
#[derive(Clone, Copy)]
struct Ownership {
    uid: Option<u32>,
    gid: Option<u32>,
    mode: u32,
}

impl Ownership {
    /// As in Compose, a secret without a file belongs to root, and every user of the container may read it.
    const DEFAULT: Self = Self { uid: None, gid: None, mode: 0o444 };

    /// That of the secret's file, which Compose would mount. Docker Desktop lets every user of a container read such
    /// a mount, and the ids of a Mac mean nothing on a node, so only a file on Linux counts.
    fn of_file(definition: &Node, is_container: bool) -> Option<Self> {
        let path = Path::new(definition.get("file")?.as_str()?);
        // Only a project's paths are absolute by now. A lone file's directory is not known here.
        if cfg!(not(target_os = "linux")) || path.is_relative() {
            return None;
        }
        let found = path.metadata().ok().filter(std::fs::Metadata::is_file)?;
        let mode = found.mode() & 0o777;
        let unless_root = |id: u32| (id != 0).then_some(id);
        Some(if is_container {
            Self { uid: unless_root(found.uid()), gid: unless_root(found.gid()), mode }
        } else {
            // A process runs as the agent's user, who must own the file and be able to read it.
            Self { mode: mode | 0o400, ..Self::DEFAULT }
        })
    }
}

/// Reads one entry of the top-level section.
pub(super) fn define(entry: &Entry, log: &mut Log) -> Option<SecretDraft> {
    let (errors, path) = (log.errors(), format!("secrets.{}", read::shown(&entry.key)));
    let name = log.check(name(&entry.key, entry.line, &path));
    let mut fields = Section::open(entry.value.clone(), &path, log);
    fields.ignore(&["labels"], "secrets have no labels", log);
    let hint = "Flocker stores the secret: remove the key";
    fields.refuse(&["driver", "driver_opts", "template_driver"], hint, log);
    let is_external = fields.flag("external", log) == Some(true);
    match fields.located("name", log).filter(|(given, _)| *given != entry.key) {
        Some((_, line)) if is_external => {
            let what = "a secret's name must match its key";
            log.refuse(line, &fields.at("name"), what, "rename the key, and remove 'name'");
        }
        Some((_, line)) => {
            log.ignore(line, &fields.at("name"), "the secret is named after its key");
        }
        None => {}
    }
    let mut sources = Vec::from_iter(is_external.then_some(SecretSource::External));
    sources.extend(fields.text("file", log).map(|file| SecretSource::File(file.into())));
    sources.extend(fields.text("environment", log).map(SecretSource::Environment));
    fields.finish(log);
    if sources.len() != 1 && log.errors() == errors {
        let hint = "use one of: external: true (set with 'flocker secret set'), file: PATH, \
            environment: VARIABLE";
        log.refuse(entry.line, &path, "a secret must have exactly one source", hint);
    }
    Some(SecretDraft { name: name?, source: sources.pop()? })
}

/// Reads the secrets' values from their files and variables.
pub(super) fn resolve(
    drafts: &mut [SecretDraft],
    defined: &Definitions,
    context: &Context,
    log: &mut Log,
) -> Result<(), ManifestError> {
    let lookup = |name: &str| context.variables.get(name).cloned();
    for secret in drafts {
        let line = defined.secrets.get(secret.name.as_str()).map_or(0, |node| node.line);
        if let SecretDraft { name, source: SecretSource::Environment(variable) } = &*secret
            && lookup(variable).is_none()
        {
            let what = format!("the variable {} is not set", read::shown(variable));
            let hint = "the deployment is refused unless an earlier one has stored the secret";
            log.warn(Problem::new(line, &format!("secrets.{name}.environment"), what).hint(hint));
            continue;
        }
        match secrets::resolve(secret, "", &context.directory, &lookup) {
            Ok(()) => {}
            Err(ManifestError::Wrong(fault)) => {
                log.refuse(line, &fault.path, fault.what, &fault.hint);
            }
            Err(error) if log.errors() == 0 => return Err(error),
            Err(error) => log.refuse(line, "secrets", error.to_string(), "check the path"),
        }
    }
    Ok(())
}

/// The secrets of one service, in the short or the long form.
pub(super) fn uses(
    service: &mut Section,
    defined: &Node,
    is_container: bool,
    log: &mut Log,
) -> Vec<SecretUse> {
    let (items, mut uses) = (service.items("secrets", log), Vec::<SecretUse>::new());
    if let Some((item, path)) = items.get(MAX_SECRETS) {
        let what = format!("a service can use at most {MAX_SECRETS} secrets");
        log.refuse(item.line, path, what, "combine several into one");
        return uses;
    }
    for (item, path) in items {
        let line = item.line;
        let mut fields = Section::open(section::long_form(item, "source"), &path, log);
        let (source, file) = (fields.required("source", log), fields.text("target", log));
        let [uid, gid] = ["uid", "gid"].map(|key| fields.value(key, log, id));
        let mode = fields.value("mode", log, mode);
        fields.finish(log);
        let Some(source) = source else { continue };
        let Some(secret) = log.check(name(&source, line, &path)) else { continue };
        let target = target(file.as_ref().unwrap_or(&source), line, &path, is_container);
        let Some(target) = log.check(target) else { continue };
        if defined.get(&source).is_none() {
            log.error(section::undefined("secret", &source, defined, (line, &path)));
        } else if uses.iter().any(|other| other.target == target) {
            let what = format!("two secrets use the file '{}'", read::shown(&target));
            log.refuse(line, &path, what, "change the 'target' of one of them");
        }
        let inherited = defined
            .get(&source)
            .and_then(|definition| Ownership::of_file(definition, is_container))
            .unwrap_or(Ownership::DEFAULT);
        uses.push(SecretUse {
            secret,
            target,
            uid: uid.or(inherited.uid),
            gid: gid.or(inherited.gid),
            mode: mode.unwrap_or(inherited.mode),
        });
    }
    uses
}

/// Where the service finds a secret: a path for a container, a file name for a process.
fn target(text: &str, line: usize, path: &str, is_container: bool) -> Result<String, Problem> {
    let is_valid = !text.is_empty()
        && text.len() <= if is_container { 1024 } else { 255 }
        && !text.chars().any(char::is_control)
        && !text.split('/').skip(1).any(str::is_empty)
        && !text.split('/').any(|part| matches!(part, "." | ".."));
    if !is_valid {
        Err(section::invalid(&Node::scalar(line, text), path, "a valid file name", "db_password"))
    } else if !is_container && text.contains('/') {
        let what = "a process reads its secrets from the directory $FLOCKER_SECRETS";
        Err(Problem::new(line, path, what).hint("use a file name without a directory"))
    } else if is_container && !text.starts_with('/') {
        Ok(format!("{DIRECTORY}/{text}"))
    } else {
        Ok(text.to_owned())
    }
}

fn id(node: &Node, path: &str) -> Result<u32, Problem> {
    // To chown(2), the highest number means "unchanged".
    let id = read::text(node, path)?.parse().ok().filter(|id| *id != u32::MAX);
    id.ok_or_else(|| section::invalid(node, path, "a numeric user or group ID", "999"))
}

fn mode(node: &Node, path: &str) -> Result<u32, Problem> {
    let text = read::text(node, path)?;
    let octal = text.strip_prefix("0o").or_else(|| text.strip_prefix('0'));
    let mode = octal.and_then(|digits| u32::from_str_radix(digits, 8).ok());
    mode.filter(|mode| mode & !0o555 == 0 && *mode != 0).ok_or_else(|| {
        section::invalid(node, path, "a valid file mode", "")
            .hint("use a read-only mode such as 0444 or 0400, with the leading 0")
    })
}
