//! A service's variables: its `env_file` entries in order, then `environment`. Label files have the same syntax.

use std::path::Path;

use super::files::Files;
use super::section::Section;
use super::{Variables, dotenv};
use crate::yaml::Value;
use crate::{ManifestError, read};

/// The variables that the engine sets for every service.
const RESERVED: [&str; 5] =
    ["HOST", "PORT", "FLOCKER_VOLUME", "FLOCKER_MEMBER", flocker_model::SECRETS_VARIABLE];

pub(super) fn read(
    service: &mut Section,
    is_container: bool,
    project: &Variables,
    files: &mut Files<'_>,
) -> Variables {
    let path = service.at("environment");
    let written = service.named("environment", files.log);
    let lookup = |name: &str| {
        let own = || written.iter().find(|it| it.key == name)?.value.as_str().map(str::to_owned);
        project.get(name).cloned().or_else(own)
    };
    let mut found = Variables::new();
    for (item, path) in service.items("env_file", files.log) {
        let line = item.line;
        let mut fields = Section::open(item, &path, files.log);
        let file = fields.required("path", files.log);
        let required = fields.flag("required", files.log).unwrap_or(true);
        let raw = fields.choice("format", &[("raw", ())], files.log).is_some();
        fields.finish(files.log);
        let text = match file.map(|file| files.text(Path::new(&file))) {
            None => continue,
            Some(Err(ManifestError::Missing(_))) if !required => continue,
            Some(text) => files.referenced(text, line, &path).flatten(),
        };
        if let Some((text, offset)) = text.filter(|(text, _)| files.spend(line, text.len())) {
            dotenv::read((&text, offset), raw, &lookup, &mut found, files.log);
            files.spend(line, found.values().map(String::len).sum());
        }
    }
    for entry in &written {
        if entry.value.value == Value::Null {
            found.remove(&entry.key);
        } else if let Some(value) =
            files.log.check(read::text(&entry.value, &read::below(&path, &read::shown(&entry.key))))
        {
            found.insert(entry.key.clone(), value.to_owned());
        }
    }
    for (name, value) in &found {
        if let Some((what, hint)) = objection(name, value, is_container) {
            let line = written.iter().find(|it| it.key == *name).map_or(service.line, |it| it.line);
            files.log.refuse(line, &path, format!("'{}' {what}", read::shown(name)), hint);
        }
    }
    found
}

/// The labels in the service's `label_file` entries.
pub(super) fn label_files(
    service: &mut Section,
    project: &Variables,
    files: &mut Files<'_>,
) -> Variables {
    let (line, path) =
        (service.peek("label_file").map_or(0, |it| it.line), service.at("label_file"));
    let mut found = Variables::new();
    for file in service.texts("label_file", files.log) {
        let text = files.text(Path::new(&file));
        let text = files.referenced(text, line, &path).flatten();
        if let Some((text, offset)) = text.filter(|(text, _)| files.spend(line, text.len())) {
            let lookup = |name: &str| project.get(name).cloned();
            dotenv::read((&text, offset), false, &lookup, &mut found, files.log);
            files.spend(line, found.values().map(String::len).sum());
        }
    }
    found
}

/// Why a service cannot have a variable, and what to do.
pub(super) fn objection(
    name: &str,
    value: &str,
    is_container: bool,
) -> Option<(&'static str, &'static str)> {
    if name.is_empty() || name.contains(|c: char| c == '=' || c.is_whitespace() || c.is_control()) {
        Some(("is not a valid variable name", "remove spaces and '=' from the name"))
    } else if value.contains('\0') {
        Some(("has a NUL byte in its value", "remove it"))
    } else if RESERVED.contains(&name) && !(is_container && matches!(name, "HOST" | "PORT")) {
        Some(("is set by Flocker", "remove it"))
    } else {
        None
    }
}
