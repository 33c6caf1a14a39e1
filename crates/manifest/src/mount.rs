//! The volume of a service and where it sees it.

use flocker_base::Name;

use super::error::Problem;
use super::keys::MOUNT;
use super::read::{self, Fields};
use super::yaml::{Entry, Node, Value};

/// The one volume of a service: its line, the path to it, its name, where it is mounted.
pub(super) fn mount(entry: Entry, path: &str) -> Result<(usize, String, Name, String), Problem> {
    let line = entry.line;
    let mut items = read::list(entry.value, path)?;
    let (1, Some(item)) = (items.len(), items.pop()) else {
        let what = "a service has exactly one volume";
        return Err(Problem::new(line, path, what).hint("write it as: volumes: [data:/data]"));
    };
    let path = format!("{path}[0]");
    let line = item.line;
    let (source, target) = match item.value {
        Value::Scalar(text) => short_mount(&text, line, &path)?,
        value => long_mount(Node { line, value }, &path)?,
    };
    if source.starts_with(['/', '.', '~']) {
        let what = format!("'{}' is a host directory", read::shown(&source));
        return Err(Problem::new(line, &path, what)
            .hint("use a volume from 'volumes' instead: it follows its service"));
    }
    let name = Name::new(source).map_err(|error| Problem::new(line, &path, error.to_string()))?;
    let target = self::target(&target, line, &path)?;
    Ok((line, path, name, target))
}

/// Where a container sees its volume.
pub(super) fn target(text: &str, line: usize, path: &str) -> Result<String, Problem> {
    let plain = text.starts_with('/')
        && text.len() <= 1024
        && !text.split('/').any(|part| part == "..")
        && !text.chars().any(char::is_control);
    if plain {
        return Ok(text.to_owned());
    }
    let what = format!("'{}' is not an absolute path", read::shown(text));
    Err(Problem::new(line, path, what).hint("use a path such as '/data'"))
}

fn short_mount(text: &str, line: usize, path: &str) -> Result<(String, String), Problem> {
    let parts: Vec<&str> = text.split(':').collect();
    match parts[..] {
        [source, target] | [source, target, "rw"] => Ok((source.to_owned(), target.to_owned())),
        [_, _, mode] => {
            let what = format!("the mode '{}' is not supported", read::shown(mode));
            Err(Problem::new(line, path, what).hint("remove it"))
        }
        _ => {
            let what = format!("'{}' does not specify a volume and a path", read::shown(text));
            Err(Problem::new(line, path, what).hint("write it as: volumes: [data:/data]"))
        }
    }
}

fn long_mount(node: Node, path: &str) -> Result<(String, String), Problem> {
    let line = node.line;
    let mut fields = Fields::open(node, path, &MOUNT)?;
    if let Some(entry) = fields.take("type") {
        read::choice(&entry.value, &format!("{path}.type"), &[("volume", ())])?;
    }
    let mut part = |key: &str| {
        let Some(entry) = fields.take(key) else {
            let what = format!("the mount has no '{key}'");
            return Err(Problem::new(line, path, what)
                .hint("write it as: {type: volume, source: data, target: /data}"));
        };
        read::text(&entry.value, &format!("{path}.{key}")).map(str::to_owned)
    };
    Ok((part("source")?, part("target")?))
}
