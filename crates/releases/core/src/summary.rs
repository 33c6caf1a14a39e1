//! Says in a few phrases what a release has changed. It shows no value of a variable or a secret. Pure.

use std::collections::BTreeMap;
use std::fmt::Display;

use flocker_documents::FieldChange;

use crate::definitions::{Definitions, Service};
use crate::spec_diff::{changes, of_service, of_updates, of_volume};

/// The most settings that are named for one record.
const MAX_FIELDS: usize = 6;

/// The settings whose values are shown. They are short, and hold no password.
const SHOWN: [&str; 10] = [
    "image",
    "image_id",
    "instances",
    "cpus",
    "mem_limit",
    "schedule",
    "storage",
    "replicas",
    "snapshot-every",
    "failover",
];

/// What differs between two versions of a project, a line for each record.
pub fn summary(old: &Definitions, new: &Definitions) -> Vec<String> {
    let settings = |own: &Service| [of_service(&own.spec, ""), of_updates(own.updates)].concat();
    let mut lines = compare("service", &old.services, &new.services, |old, new| {
        let mut changed = changes(&settings(old), &settings(new));
        // A service with a volume always stops first, so its order says nothing.
        if old.spec.volume.is_some() || new.spec.volume.is_some() {
            changed.retain(|change| change.field != "update_config.order");
        }
        let mut fields = phrases(&changed);
        fields.extend((old.rules != new.rules).then(|| "placement changed".to_owned()));
        fields.extend(
            (old.spec.volume_id() != new.spec.volume_id())
                .then(|| "uses another volume".to_owned()),
        );
        fields
    });
    lines.extend(compare("volume", &old.volumes, &new.volumes, |old, new| {
        phrases(&changes(&of_volume(&old.policy), &of_volume(&new.policy)))
    }));
    let [before, after] = [old, new].map(|own| {
        BTreeMap::from_iter(own.active_routes().map(|route| (&route.spec.key, &route.spec)))
    });
    lines.extend(compare("route", &before, &after, |_, _| {
        vec!["target or settings changed".to_owned()]
    }));
    lines.extend(compare("secret", &old.secrets, &new.secrets, |_, _| {
        vec!["value changed".to_owned()]
    }));
    for (service, endpoints) in &new.project.endpoints {
        if old.project.endpoints.get(service).is_some_and(|old| old != endpoints) {
            lines.push(format!("service {service}: ports or networks changed"));
        }
    }
    lines
}

/// A phrase for each changed setting.
pub fn phrases(changes: &[FieldChange]) -> Vec<String> {
    changes.iter().map(phrase).collect()
}

fn phrase(FieldChange { field, before, after }: &FieldChange) -> String {
    let has_files = |mount: &str| mount.contains("deployed files");
    match (field.split_once(' ').unwrap_or((field.as_str(), "")), before, after) {
        (_, None, _) => format!("{field} added"),
        (_, _, None) => format!("{field} removed"),
        (("job", _), Some(old), Some(new)) if old.starts_with("run") && new.starts_with("run") => {
            "runs again".to_owned()
        }
        (("mount", target), Some(old), Some(new)) if has_files(old) && has_files(new) => {
            format!("deployed files at {target} changed")
        }
        (_, Some(old), Some(new)) if SHOWN.contains(&field.as_str()) => {
            format!("{field} {old} -> {new}")
        }
        _ => format!("{field} changed"),
    }
}

fn compare<K: Ord + Display, V: PartialEq>(
    kind: &str,
    old: &BTreeMap<K, V>,
    new: &BTreeMap<K, V>,
    differences: impl Fn(&V, &V) -> Vec<String>,
) -> Vec<String> {
    let mut lines = Vec::new();
    for (name, value) in new {
        let mut fields = match old.get(name) {
            None => vec!["created".to_owned()],
            Some(before) if before == value => continue,
            Some(before) => differences(before, value),
        };
        if fields.len() > MAX_FIELDS {
            let more = fields.split_off(MAX_FIELDS).len();
            fields.push(format!("and {more} more"));
        }
        lines.extend((!fields.is_empty()).then(|| format!("{kind} {name}: {}", fields.join(", "))));
    }
    let removed = old.keys().filter(|name| !new.contains_key(name));
    lines.extend(removed.map(|name| format!("{kind} {name}: removed")));
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_says_what_happened_without_a_value_that_could_be_secret() {
        for (field, before, after, expected) in [
            ("image", "app:1", "app:2", "image app:1 -> app:2"),
            ("job", "run 1", "run 2", "runs again"),
            (
                "mount /app",
                "deployed files a",
                "deployed files b",
                "deployed files at /app changed",
            ),
            ("mount /app", "data", "", "mount /app removed"),
            ("environment.A", "", "1", "environment.A added"),
            ("command", "serve -p a", "serve -p b", "command changed"),
        ] {
            let [before, after] =
                [before, after].map(|text| (!text.is_empty()).then(|| text.to_owned()));
            assert_eq!(phrase(&FieldChange { field: field.to_owned(), before, after }), expected);
        }
    }
}
