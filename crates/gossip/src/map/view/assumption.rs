//! Changes to a private copy of the view, with which a dry run asks what would follow from an operation.
//! They are never stored or sent.

use std::sync::Arc;

use flocker_base::{StoreId, VolumeId};

use super::MapView;
use crate::map::Annotation;
use crate::map::memo::Memo;
use crate::map::stamp::Stamp;
use crate::map::table::Table;
use crate::map::typed::Typed;
use crate::model::{
    Availability, NodeMarks, Placement, ProjectSpec, SecretSpec, ServiceProgress, ServiceSpec,
    VolumeSpec,
};

/// A record that replaces the one with its id, or is new.
#[derive(Clone, Debug)]
pub enum Assumption {
    /// A service has this definition.
    Service(Box<ServiceSpec>),
    /// A service has this whole record of progress.
    Progress(Box<ServiceProgress>),
    /// A project has this record.
    Project(Box<ProjectSpec>),
    /// A volume has this definition.
    Volume(Box<VolumeSpec>),
    /// A secret has this value.
    Secret(SecretSpec),
    /// A volume that has a master has this one instead.
    Master(VolumeId, StoreId),
    /// A node has this mark.
    Availability(StoreId, Availability),
    /// An annotation is set or removed.
    Annotation(Annotation),
}

impl MapView {
    /// Changes this copy as if the map had been edited. Its [`Self::root`] stays the same.
    pub fn assume(&mut self, assumption: Assumption) {
        self.memo = Memo::default();
        match assumption {
            Assumption::Service(service) => {
                if let Some(volume) = self.service(&service.id).and_then(|old| old.volume_id()) {
                    self.mounts.remove_mut(&(volume, service.id));
                }
                if let Some(volume) = service.volume_id() {
                    self.mounts.insert_mut((volume, service.id));
                }
                replace(&mut self.services, *service);
            }
            Assumption::Progress(progress) => replace(&mut self.progress, *progress),
            Assumption::Project(project) => replace(&mut self.projects, *project),
            Assumption::Volume(volume) => replace(&mut self.volumes, *volume),
            Assumption::Secret(secret) => replace(&mut self.secrets, secret),
            Assumption::Master(volume, holder) => {
                let Some(old) = self.placement(&volume) else { return };
                let mut placement = Placement { holder, ..Placement::clone(old) };
                placement.replicas.retain(|node| *node != holder);
                placement.replicas.insert(0, holder);
                self.placements.insert_mut(volume, Arc::new(placement));
            }
            Assumption::Availability(node, availability) => {
                let marks = NodeMarks { availability, ..self.node_marks(&node) };
                self.marks.insert_mut(node, marks);
            }
            Assumption::Annotation(annotation) => match annotation.value {
                Some(value) => self.annotations.insert_mut(annotation.key, value),
                None => drop(self.annotations.remove_mut(&annotation.key)),
            },
        }
    }
}

fn replace<T: Typed>(table: &mut Table<T>, value: T) {
    let named_at = table.get(&value.id()).map_or(Stamp::LATEST, |old| old.named_at);
    table.remove(&value.id());
    table.insert(value, named_at);
}
