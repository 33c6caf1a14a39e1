//! `flocker compose config`. It needs no agent.

use std::collections::BTreeSet;
use std::fs::OpenOptions;
use std::io::Write as _;

use serde_json::Value;

use super::args::Config;
use super::files::{Files, items, keys, normalized, text};
use super::{Compose, format};
use crate::commands::deploy::compose::Selection;
use crate::error;
use crate::output::{self, Ended};

pub(super) fn run(compose: &Compose, args: &Config) -> Result<(), Ended> {
    let is_list = args.services || args.volumes || args.networks || args.profiles || args.images;
    let is_whole = !(is_list || args.environment || args.no_env_resolution);
    let files = Files::load(&compose.options, is_whole)?;
    let mut services = files.select(&args.names)?;
    if is_whole && !args.no_consistency && !services.is_empty() {
        Selection::load(&compose.context, &compose.options, &normalized(&args.names)?, &|_| true)?;
    }
    let mut pending = args.names.clone();
    while let Some(service) = pending.pop() {
        let mut needed = keys(&files.service(&service)["depends_on"]);
        needed.retain(|name| !services.contains(name));
        services.extend_from_slice(&needed);
        pending.extend(needed);
    }
    let document = reduced(files.0.document.clone(), &services);
    let lines = if args.quiet {
        return Ok(());
    } else if args.services {
        services
    } else if args.volumes || args.networks {
        keys(&document[if args.volumes { "volumes" } else { "networks" }])
    } else if args.profiles {
        let all = files.all().into_iter().flat_map(|name| items(&files.service(&name)["profiles"]));
        BTreeSet::from_iter(all.map(text)).into_iter().map(str::to_owned).collect()
    } else if args.images {
        services.iter().map(|service| files.image(service)).collect()
    } else if args.environment {
        files.0.variables.iter().map(|(name, value)| format!("{name}={value}")).collect()
    } else {
        let is_json = args.format == "json";
        let whole =
            if is_json { format!("{document:#}") } else { format::yaml(&document).join("\n") };
        // The result is a Compose file, which is interpolated again.
        vec![whole.replace('$', "$$")]
    };
    let result = format::lines(&lines);
    let Some(path) = &args.output else { return output::result(&result) };
    let file = OpenOptions::new().write(true).create(true).truncate(true).open(path);
    file.and_then(|mut file| file.write_all(result.as_bytes()))
        .map_err(|why| error::of_io(format!("cannot write {}: {why}", path.display()), &why).into())
}

/// The document with only these services, and the resources that they use.
fn reduced(mut document: Value, services: &[String]) -> Value {
    // Flocker's own settings can refer to secrets too.
    let has_extension =
        services.iter().any(|name| !document["services"][name]["x-flocker"].is_null());
    for section in ["services", "networks", "volumes", "secrets", "configs"] {
        let mut used = if section == "services" { services.to_vec() } else { Vec::new() };
        for own in services.iter().map(|name| &document["services"][name][section]) {
            used.extend(keys(own));
            used.extend(items(own).iter().map(|item| text(&item["source"]).to_owned()));
        }
        if let Some(defined) = document[section].as_object_mut() {
            defined
                .retain(|name, _| used.contains(name) || (has_extension && section == "secrets"));
        }
        if section != "services" && keys(&document[section]).is_empty() {
            document.as_object_mut().and_then(|all| all.remove(section));
        }
    }
    document
}
