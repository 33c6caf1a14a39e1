//! Places the new volumes of a set or an ensemble apart from one another. Pure.

use std::collections::{BTreeMap, BTreeSet};

use flocker_base::{Name, StoreId};
use flocker_documents::ApiError;
use flocker_manifest::{ServiceDraft, VolumeDraft};
use flocker_placement::allocate::Allocation;

use super::Existing;
use super::placing::{Placer, Users};
use crate::model::Decode as _;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Family {
    Ensemble(String),
    Set(Name),
}

fn family(users: &Users<'_>) -> Option<Family> {
    let set = users
        .first()
        .filter(|(unit, draft)| **unit != draft.name)
        .map(|(unit, _)| Family::Set((*unit).clone()));
    users
        .iter()
        .find_map(|(_, draft)| draft.engine.options().ensemble())
        .map(Family::Ensemble)
        .or(set)
}

/// The masters of each family's volumes.
#[derive(Clone, Default)]
pub(super) struct Siblings {
    placed: BTreeMap<Family, Vec<StoreId>>,
    /// The same at the end of the deployment. Replicas avoid these nodes too.
    foreseen: BTreeMap<Family, Vec<StoreId>>,
}

impl Siblings {
    pub(super) fn foresee(
        volumes: &[(&VolumeDraft, Vec<(&Name, &ServiceDraft)>)],
        existing: &Existing,
        placer: &Placer,
    ) -> Self {
        let mut siblings = Self::default();
        for (draft, users) in volumes {
            if let Some((old, family)) = existing.volumes.get(&draft.name).zip(family(users)) {
                let master = placer.masters.get(&old.id).unwrap_or(&old.birth.master);
                siblings.placed.entry(family).or_default().push(*master);
            }
        }
        if volumes.iter().any(|(_, users)| family(users).is_some()) {
            let (mut trial, mut placer) = (siblings.clone(), placer.clone());
            for (draft, users) in
                volumes.iter().filter(|(it, _)| !existing.volumes.contains_key(&it.name))
            {
                // The real placement reports a failure.
                drop(trial.allocate(&mut placer, draft, users));
            }
            siblings.foreseen = trial.placed;
        }
        siblings
    }

    pub(super) fn allocate(
        &mut self,
        placer: &mut Placer,
        draft: &VolumeDraft,
        users: &Users<'_>,
    ) -> Result<Allocation, ApiError> {
        let volume = (&draft.name, &draft.policy());
        let Some(family) = family(users) else { return placer.allocate(volume, users, &[]) };
        let (foreseen, placed) =
            (self.foreseen.get(&family), self.placed.entry(family).or_default());
        let later = foreseen.and_then(|it| it.get(placed.len() + 1..)).unwrap_or_default();
        placer
            .allocate_before(volume, users, placed, later)
            .inspect(|it| placed.push(it.birth.master))
    }

    pub(super) fn warnings(&self) -> impl Iterator<Item = String> {
        self.placed.iter().filter_map(|(family, masters)| {
            let Family::Ensemble(name) = family else { return None };
            let (members, nodes) = (masters.len(), BTreeSet::from_iter(masters).len());
            (nodes < members).then(|| format!("the {members} members of {name} are on only {nodes} node(s), so one failure takes several of them"))
        })
    }
}
