//! Decides whether a restore creates, keeps or replaces each volume, and places the new ones. Pure.

use flocker_api::{ApiError, ErrorCode};
use flocker_base::VolumeId;
use flocker_gossip::model::VolumeSpec;
use flocker_plan::deploy::placing::Placer;
use flocker_plan::deploy::project::unit;
use flocker_protocol::backup::{Action, RestoredItem};

use super::{Input, Plan, PlannedVolume, draft, taken};
use crate::saved::{SavedVolume, volume_owner};

impl Input<'_> {
    pub(super) fn volume(
        &self,
        plan: &mut Plan,
        volume: &SavedVolume,
        placer: &mut Placer,
        new_id: VolumeId,
    ) -> Result<(), ApiError> {
        let (name, backup) = (&volume.name, self.backups.get(&volume.id));
        let old = self.current.volumes.iter().find(|old| old.name == *name);
        let owner = volume_owner(self.current.project_specs(), name);
        let saved_owner = self
            .selected
            .saved
            .repositories
            .get(&volume.id)
            .and_then(|found| found.project.as_ref());
        let is_unused =
            |id| self.current.service_specs().all(|service| service.volume_id() != Some(id));
        let action = match old.map(|old| (old.id, self.unfinished.get(&old.id))) {
            None => Action::Create,
            Some((id, Some(None))) if is_unused(id) => Action::Create,
            Some((id, Some(Some(done))))
                if (is_unused(id) || self.is_resumed)
                    && backup.is_some_and(|backup| backup.id == *done) =>
            {
                Action::Keep
            }
            Some((id, mark))
                if owner != saved_owner
                    && (owner.is_some()
                        || (id != volume.id && mark.is_none() && !self.is_resumed)) =>
            {
                return Err(taken("volume", name, owner));
            }
            Some(_) if backup.is_none() || self.selected.shared_volumes.contains(&volume.id) => {
                Action::Keep
            }
            Some(_) => Action::Replace,
        };
        // Both versions are in the volume for a moment.
        let limit = old.filter(|_| action == Action::Replace).and_then(|old| old.policy.size_limit);
        if backup.zip(limit).is_some_and(|(backup, limit)| backup.bytes > limit / 2) {
            plan.obstacle = Some(
                ApiError::new(
                    ErrorCode::CannotPlace,
                    format!("volume {name} needs a size limit of twice its backup to be replaced"),
                )
                .hint("raise it with 'flocker volume resize', or restore with --as"),
            );
        }
        if backup.is_none() {
            self.report_absence(plan, volume, action);
        }
        let new = old.is_none().then(|| self.place(volume, new_id, placer)).transpose()?;
        let id = old.map_or(new_id, |old| old.id);
        let mut planned = PlannedVolume {
            id,
            saved: volume.id,
            new: new.map(|spec| (spec, volume.backups)),
            kept: Vec::new(),
            emptied: Vec::new(),
            root: None,
        };
        if let Some((backup, owner)) = backup.zip(owner).filter(|_| action == Action::Replace) {
            self.later_members(&mut planned, (owner, name), backup);
        }
        plan.volumes.push(planned);
        let backup = backup.filter(|_| action != Action::Keep).cloned();
        plan.report
            .items
            .push(RestoredItem { backup, ..RestoredItem::new("volume", name, action) });
        Ok(())
    }

    fn report_absence(&self, plan: &mut Plan, volume: &SavedVolume, action: Action) {
        let why = if volume.backups.off {
            "had opted out of backups"
        } else {
            "has no backup from that time"
        };
        let effect = if action == Action::Keep { "keeps its data" } else { "is created empty" };
        plan.warnings.push(format!("volume {} {why}, and {effect}", volume.name));
        if self.selected.saved.needs_backup(volume)
            && !self.selected.shared_volumes.contains(&volume.id)
        {
            plan.report.missing.push(volume.name.clone());
        }
    }

    fn place(
        &self,
        volume: &SavedVolume,
        id: VolumeId,
        placer: &mut Placer,
    ) -> Result<VolumeSpec, ApiError> {
        let services = self
            .selected
            .saved
            .service_specs()
            .filter(|service| service.volume_id() == Some(volume.id));
        let drafts: Vec<_> = services.map(|service| draft(unit(service), service)).collect();
        let users: Vec<_> = drafts.iter().map(|draft| (&draft.name, draft)).collect();
        // The masters of the other members of its set.
        let siblings = drafts
            .first()
            .and_then(|draft| placer.nodes.get(&draft.name))
            .cloned()
            .unwrap_or_default();
        let birth = placer.allocate((&volume.name, &volume.policy), &users, &siblings)?.birth;
        Ok(VolumeSpec { id, name: volume.name.clone(), policy: volume.policy.clone(), birth })
    }
}
