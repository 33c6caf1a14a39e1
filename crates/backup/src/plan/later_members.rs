//! Decides what a restore does with the members that a group has gained since its backup. Pure.

use flocker_base::Name;
use flocker_gossip::model::ProjectSpec;
use flocker_plan::deploy::project::set_of;
use flocker_protocol::backup::Backup;
use flocker_releases_core::fates::{Fate, Saved, fate};

use super::{Input, PlannedVolume};

impl Input<'_> {
    /// Decides on the members of a replaced group that its backup lacks.
    pub(super) fn later_members(
        &self,
        planned: &mut PlannedVolume,
        (project, name): (&Name, &Name),
        backup: &Backup,
    ) {
        let Some(now) = self.current.project_specs().find(|own| own.name == *project) else {
            return;
        };
        let then = self.selected.saved.project_specs().find(|own| own.name == *project);
        let set = set_of(name);
        let is_here = |volume: &Name| volume == name || Some(volume) == set.as_ref();
        let members = || {
            let all = now.volume_details.iter();
            all.filter(|(key, own)| own.is_member && now.volumes.get(*key).is_some_and(is_here))
        };
        let root = members().find(|(_, own)| own.was_root && !backup.is_group).map(|it| it.0);
        let has_layout = |then: &&ProjectSpec| {
            backup.is_group || root.and_then(|key| then.volumes.get(key)).is_some_and(is_here)
        };
        for (key, _) in members() {
            let is_saved = backup.members.contains(key) || Some(key) == root;
            let source = if is_saved { Saved::Available } else { Saved::Nothing };
            if fate(source, true, false) != Some(Fate::Kept) {
                continue;
            }
            // The restored project must have a place for it.
            if then.filter(has_layout).is_some_and(|then| then.volumes.get(key).is_none_or(is_here))
            {
                planned.kept.push(key.clone());
                planned.root = root.cloned();
            } else if backup.is_group
                || root.is_some()
                || then.is_none_or(|it| !it.volumes.contains_key(key))
            {
                planned.emptied.push(key.clone());
            }
        }
    }
}
