//! A service's `configs`: read-only files that travel with the deployment.

use std::path::Path;

use super::diagnostics::Log;
use super::mounts::{Source, Wanted};
use super::section::{self, Section};
use super::{Variables, normalize};
use crate::project::{LocalFiles, Origin};
use crate::read;
use crate::yaml::Node;

/// The configs that a service uses. Definitions that no service uses are not read.
pub(super) fn read(
    service: &mut Section,
    defined: &Node,
    variables: &Variables,
    log: &mut Log,
) -> Vec<Wanted> {
    let one = |(item, path): (Node, String), log: &mut Log| {
        let line = item.line;
        let mut fields = Section::open(section::long_form(item, "source"), &path, log);
        let (name, target) = (fields.required("source", log), fields.text("target", log));
        let ownership = [("uid", 10), ("gid", 10), ("mode", 8)]
            .map(|(key, radix)| number(&mut fields, key, radix, log));
        fields.finish(log);
        let name = name?;
        let Some(definition) = defined.get(&name) else {
            log.error(section::undefined("config", &name, defined, (line, &path)));
            return None;
        };
        let origin = origin(&name, definition, variables, log)?;
        let target = Path::new("/").join(target.unwrap_or(name)).display().to_string();
        let target = log.check(read::target(&target, line, &path))?;
        let source = Source::Config(LocalFiles { ownership, ..LocalFiles::new(origin) });
        Some(Wanted { source, target, read_only: true, line, path })
    };
    service.items("configs", log).into_iter().filter_map(|item| one(item, log)).collect()
}

/// A mode without a leading zero is decimal, as YAML reads it.
fn number(fields: &mut Section, key: &'static str, radix: u32, log: &mut Log) -> Option<u32> {
    let (text, line) = fields.located(key, log)?;
    let radix = if text.starts_with('0') { radix } else { 10 };
    let number = u32::from_str_radix(text.trim_start_matches("0o"), radix).ok();
    let number = number.filter(|number| key != "mode" || *number <= 0o7777);
    if number.is_none() {
        let (kind, example) =
            if key == "mode" { ("a file mode", "0440") } else { ("a numeric id", "1000") };
        log.error(section::invalid(&Node::scalar(line, text), &fields.at(key), kind, example));
    }
    number
}

fn origin(name: &str, definition: &Node, variables: &Variables, log: &mut Log) -> Option<Origin> {
    let (errors, path) = (log.errors(), read::below("configs", &read::shown(name)));
    let mut fields = Section::open(definition.clone(), &path, log);
    fields.refuse(
        &["external", "template_driver"],
        "specify the config in 'file' or 'content'",
        log,
    );
    fields.ignore(&["name", "labels"], "a config belongs to the services that use it", log);
    let mut origins: Vec<Origin> =
        fields.text("content", log).map(Origin::Content).into_iter().collect();
    if let Some((file, line)) = fields.located("file", log) {
        if !Path::new(&file).exists() {
            log.refuse(
                line,
                &fields.at("file"),
                format!("file {file} does not exist"),
                "check the path",
            );
        }
        origins.push(Origin::Path(normalize::clean(Path::new(&file))));
    }
    if let Some((variable, line)) = fields.located("environment", log) {
        let value = variables.get(&variable).cloned();
        if value.is_none() {
            let what = format!("the variable {} is not set", read::shown(&variable));
            log.refuse(line, &fields.at("environment"), what, "set it in the shell or in .env");
        }
        origins.push(Origin::Content(value.unwrap_or_default()));
    }
    fields.finish(log);
    if origins.len() != 1 && log.errors() == errors {
        let what = "a config needs exactly one of 'file', 'content' and 'environment'";
        log.refuse(definition.line, &path, what, "specify one");
    }
    origins.pop()
}
