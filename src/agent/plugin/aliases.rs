//! Finds a project's volume by its alias: the name that Docker Compose would give it, such as `shop_data`. Pure.

use flocker_base::Name;
use flocker_gossip::map::MapView;
use flocker_gossip::model::ProjectSpec;
use flocker_protocol::compose::normalized;

/// What an alias stands for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Target {
    pub(super) project: Name,
    /// The cluster's volume, or the stem of a set's volumes.
    pub(super) volume: Name,
    /// Its directory, if that volume is a group.
    pub(super) directory: Option<Name>,
}

/// The existing volumes with this alias. Project `a` with `b_c` and project `a_b` with `c` share one.
pub(super) fn find(view: &MapView, alias: &str) -> Vec<Target> {
    let exists = |name: &Name| view.volume_named(name).is_some();
    let mut all: Vec<Target> =
        view.projects().flat_map(|project| in_project(&project.spec, alias)).collect();
    all.retain(|Target { volume, .. }| {
        exists(volume) || Name::new(format!("{volume}-1")).is_ok_and(|first| exists(&first))
    });
    all.dedup_by(|a, b| a.volume == b.volume && a.directory == b.directory);
    all
}

fn in_project(project: &ProjectSpec, alias: &str) -> Vec<Target> {
    let (whole, length) = (normalized(alias), project.name.as_str().len());
    let is_prefixed =
        whole.starts_with(project.name.as_str()) && alias.as_bytes().get(length) == Some(&b'_');
    let mut found = Vec::new();
    for (key, volume) in &project.volumes {
        let details = project.volume_details.get(key);
        let is_meant = match details.and_then(|details| details.name.as_ref()) {
            Some(name) => name.as_str() == whole,
            None => is_prefixed && whole.get(length + 1..) == Some(key.as_str()),
        };
        if is_meant && details.is_none_or(|details| details.path.is_none()) {
            let directory = details.filter(|details| details.is_member).map(|_| key.clone());
            found.push(Target { project: project.name.clone(), volume: volume.clone(), directory });
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_the_names_of_compose_are_aliases() {
        let project: ProjectSpec = serde_json::from_value(json!({
            "name": "my-shop", "services": {}, "secrets": {},
            "volumes": {"db-data": "db", "media": "group", "local": "group"},
            "volume_details": {
                "media": {"is_member": true, "name": "all-photos"},
                "local": {"is_member": true, "path": "./local"},
            },
        }))
        .unwrap();
        for (alias, expected) in [
            ("my_shop_db_data", Some(("db", None))),
            ("my-shop_DB.data", Some(("db", None))),
            ("all_photos", Some(("group", Some("media")))),
            ("my-shop-db-data", None),
            ("my-shop_media", None),
            ("my-shop_local", None),
            ("my-shop", None),
            ("my-shopé", None),
        ] {
            let found = in_project(&project, alias);
            let first = found.first();
            let found =
                first.map(|own| (own.volume.as_str(), own.directory.as_ref().map(Name::as_str)));
            assert_eq!(found, expected, "{alias}");
        }
    }
}
